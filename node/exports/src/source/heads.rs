//! The record of a node's heads in the metadata store, from which its survivors learn where to fence it.

use std::{collections::HashMap, time::Duration};

use async_trait::async_trait;
use forebay_meta::{
    Command, MetadataStore,
    state::{self as stored, NodeId, State},
};
use forebay_sources::{Head, HeadLog};
use parking_lot::Mutex;

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A later attempt to fence the same process is about another failure.
const FENCING_MAX_MS: u64 = 16 * 60_000;

/// The head of one client owner.
#[derive(Debug)]
pub(super) struct StoredHead {
    pub(super) metadata: MetadataStore,
    pub(super) node: NodeId,
    pub(super) owner: String,
}

fn head_of(state: &State, node: NodeId, owner: &str) -> Option<Head> {
    let stored::Head { address, server, lease_seconds } = state.nodes.head(node, owner)?;
    Some(Head { address, server, lease: Duration::from_secs(lease_seconds.into()) })
}

#[async_trait]
impl HeadLog for StoredHead {
    fn head(&self) -> Option<Head> {
        self.metadata.read(|state| head_of(state, self.node, &self.owner))
    }

    async fn set_head(&self, Head { address, server, lease }: Head) {
        let head = stored::Head { address, server, lease_seconds: u32::try_from(lease.as_secs()).unwrap_or(u32::MAX) };
        let command = Command::SetHead { node: self.node, owner: self.owner.clone(), head };
        while self.metadata.propose(command.clone()).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// When this node began to fence each process, in metadata store time. The lease of a node that is back no longer shows
/// when it failed.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<HashMap<(NodeId, u32), u64>>);

impl Failures {
    /// The heads that a failed node has used under any of these client owners, each with what remains of its lease there.
    pub(super) fn heads(&self, state: &State, node: NodeId, owners: &[String]) -> Vec<Head> {
        let Some(record) = state.nodes.node(node) else { return Vec::new() };
        let mut failures = self.0.lock();
        failures.retain(|_, began_ms| state.now_ms.saturating_sub(*began_ms) < FENCING_MAX_MS);
        let failed_at_ms = record.lease_until_ms.min(*failures.entry((node, record.epoch)).or_insert(state.now_ms));
        let silence = Duration::from_millis(state.now_ms.saturating_sub(failed_at_ms));
        let mut heads: Vec<_> = owners.iter().filter_map(|owner| head_of(state, node, owner)).collect();
        heads.sort_by_key(|head| head.address);
        heads.dedup_by_key(|head| head.address);
        heads.into_iter().map(|head| Head { lease: head.lease.saturating_sub(silence), ..head }).collect()
    }
}
