//! Samples of the fleet: its nodes, their clients and resources, and the source's traffic.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use forebay_chaos::harness::Harness;

use super::models::Placement;
use crate::{
    process::{peak_resident_bytes, resident_bytes},
    server_metrics::ServerMetrics,
};

/// What one node uses.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(super) struct Usage {
    pub(super) resident_bytes: f64,
    pub(super) peak_resident_bytes: f64,
    pub(super) descriptors: f64,
    pub(super) tasks: f64,
    pub(super) data_directory_bytes: f64,
    pub(super) panics: f64,
}

#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) placement: Placement,
    /// Of the nodes that responded.
    pub(super) usage: BTreeMap<usize, Usage>,
    /// File data of the farm's export that the source has sent since the start.
    pub(super) source_bytes: f64,
}

#[derive(Debug)]
pub(super) struct Monitor {
    pub(super) samples: Vec<Sample>,
    /// What each process of a node has read of the harness's own export.
    other_bytes: BTreeMap<u32, f64>,
    /// Where each node's latest metrics are saved.
    directory: PathBuf,
}

impl Monitor {
    pub(super) fn new(directory: &Path) -> Self {
        Self { samples: Vec::new(), other_bytes: BTreeMap::new(), directory: directory.into() }
    }

    pub(super) fn sample(&mut self, harness: &Harness<'_>) {
        let (until_us, nodes) = (harness.recorder.now_us(), harness.cluster.running());
        let clients_of = |node: &usize| harness.clients_at(&[*node]).into_iter().zip(std::iter::repeat(*node));
        let homes = nodes.iter().flat_map(clients_of).collect();
        let usage = nodes.iter().filter_map(|node| Some((*node, self.usage(harness, *node)?))).collect();
        let source_bytes = harness.source_bytes() as f64 - self.other_bytes.values().sum::<f64>();
        self.samples.push(Sample { placement: Placement { until_us, nodes, homes }, usage, source_bytes });
    }

    fn usage(&mut self, harness: &Harness<'_>, node: usize) -> Option<Usage> {
        let (cluster, process) = (&harness.cluster, harness.cluster.pid(node)?);
        let metrics = ServerMetrics(cluster.admin_get(cluster.address(node), "/metrics").ok()?);
        fs::write(self.directory.join(format!("node-{node}.metrics")), &metrics.0).ok()?;
        self.other_bytes.insert(process, metrics.sum("forebay_source_read_bytes_total", "/data"));
        Some(Usage {
            resident_bytes: resident_bytes(process).ok()? as f64,
            peak_resident_bytes: peak_resident_bytes(process).ok()? as f64,
            descriptors: fs::read_dir(format!("/proc/{process}/fd")).ok()?.count() as f64,
            tasks: metrics.sum("forebay_tasks", ""),
            data_directory_bytes: size_of_tree(&cluster.data_dir(node)) as f64,
            panics: metrics.sum("forebay_panics_total", ""),
        })
    }
}

fn size_of_tree(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of_tree(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}
