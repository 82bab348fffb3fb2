//! The settings of a node, and the parts of a running one that clients and rules use.

use std::{fs, path::Path, sync::Arc};

use forebay_cluster::membership::Cluster;
use forebay_coherence::coherence::Coherence;
use forebay_config::{ClusterFlags, Options, Settings};
use forebay_recovery::backup::RecoveryKey;

use crate::{
    drive::NAME,
    filer::LEASE,
    network::{address, ip},
    sockets::NFS_PORT,
    wire::Wire,
};

pub(crate) const VOTERS: usize = 3;
/// Longer than a client takes to notice that it must reclaim.
const GRACE_SECONDS: u32 = 10;

pub(crate) const TOKEN: &str = "a token for the simulation";

/// What the operator has configured on a machine.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) may_vote: bool,
    pub(crate) zone: &'static str,
    pub(crate) has_persistent_disks: bool,
    pub(crate) token: &'static str,
    pub(crate) key: Option<RecoveryKey>,
    pub(crate) export: String,
}

/// The defaults of `forebay serve`, with a cluster, one export and a store.
pub(crate) fn settings(machine: usize, data_dir: &Path, setup: Setup) -> Settings {
    let token_file = data_dir.with_file_name("token");
    fs::write(&token_file, setup.token).expect("the directory is the run's own");
    let flags = Options {
        listen: Some((ip(machine), NFS_PORT).into()),
        data_dir: Some(data_dir.into()),
        export: vec![setup.export.as_str().into()],
        balancer: Some("any".into()),
        lease_seconds: Some(LEASE.as_secs() as u32),
        ram_cache: Some("64MiB".into()),
        cache: vec!["nvme".into()],
        grace_seconds: Some(GRACE_SECONDS),
        port_mapper: Some("off".into()),
        persistent_disks: Some(setup.has_persistent_disks),
        cluster: ClusterFlags {
            cluster: Some(NAME.into()),
            join: vec![address(0).to_string()],
            bootstrap_expect: Some(VOTERS as u32),
            token_file: Some(token_file),
            control: Some(address(machine)),
            vote: Some(setup.may_vote),
            zone: Some(setup.zone.into()),
            ..ClusterFlags::default()
        },
        ..Options::default()
    };
    let mut settings = Settings::resolve(flags).expect("the options are valid");
    settings.stated.refuses_backups = setup.key.is_none();
    settings.backup.key = setup.key;
    settings
}

pub(crate) struct Node {
    pub(crate) assembled: forebay_assembly::Node,
    pub(crate) wire: Wire,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) coherence: Arc<Coherence>,
}

impl Node {
    pub(crate) fn new(assembled: forebay_assembly::Node, wire: Wire) -> Self {
        let services = &assembled.services;
        let (cluster, coherence) =
            services.cluster.clone().zip(services.network.coherence().cloned()).expect("it is in a cluster");
        Self { assembled, wire, cluster, coherence }
    }

    /// The result of `/healthz`.
    pub(crate) fn is_healthy(&self) -> bool {
        let services = &self.assembled.services;
        services.health.is_serving() && services.server.may_mutate()
    }
}
