//! The parameters of a scenario run.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The parameters of a run. The harness makes the same random choices for the same plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// The scenario's name.
    pub scenario: String,
    /// The seed for all random choices.
    pub seed: u64,
    /// How long to inject faults. At least one is always injected.
    pub seconds: u64,
    pub clients: u16,
    /// Mean pause between a client's operations.
    pub pause_ms: u64,
    /// Number of Linux kernel clients, in addition to the light clients.
    pub kernels: u16,
    /// Connections of each kernel.
    pub nconnect: u16,
    /// Multiplies every latency limit, for slow machines and debug builds.
    pub patience: f64,
    /// Extra options for every node.
    pub node_options: Vec<String>,
    /// Whether light clients use TLS.
    #[serde(default)]
    pub encrypted: bool,
    /// Whether kernel clients use TLS. They then run Linux 6.12 on emulated machines.
    #[serde(default)]
    pub kernel_tls: bool,
    /// How many of the kernel clients mount NFSv3.
    #[serde(default)]
    pub nfs3_kernels: u16,
    /// Floating addresses replace the balancer and pNFS.
    #[serde(default)]
    pub floating: bool,
    /// The binary that nodes run initially. `None` selects the one from the same build.
    #[serde(default)]
    pub old: Option<PathBuf>,
}

impl Plan {
    /// One fault under a light load. Latency limits are multiplied by four, for debug builds on a shared machine.
    pub fn short(scenario: &str, seed: u64) -> Self {
        Self {
            scenario: scenario.to_owned(),
            seed,
            seconds: 1,
            clients: 40,
            pause_ms: 200,
            kernels: 0,
            nconnect: 1,
            patience: 4.0,
            node_options: Vec::new(),
            encrypted: false,
            kernel_tls: false,
            nfs3_kernels: 0,
            floating: false,
            old: None,
        }
    }

    pub(crate) fn has_layouts(&self) -> bool {
        !self.floating && self.old.is_none()
    }
}
