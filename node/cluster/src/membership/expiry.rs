//! The leader's expiry of orphaned clients and failed nodes.
//!
//! The voter loop calls this module only when no Raft membership change is due. Each call proposes at most one command,
//! and a later round retries a failed proposal.

use std::time::Duration;

use forebay_meta::{Command, node_expiry, state::ClientRecord, voters};

use super::leader::Leader;

/// How long the clients of a failed node have to fail over. This exceeds a client lease, and the longest time that a
/// Linux client waits for an unreachable server before it reconnects.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(240);

impl Leader {
    /// Sets a reclaim deadline for the orphaned clients of one vacant home node. They lose their state unless they fail
    /// over within [`ORPHAN_TIMEOUT`].
    pub(super) async fn start_orphan_expiry(&self) {
        let (home, now_ms) = self.metadata.read(|state| {
            let is_orphan = |record: &&ClientRecord| record.reclaim_until_ms.is_none() && state.is_vacant(record.home);
            (state.clients.iter().find(is_orphan).map(|record| record.home), state.now_ms)
        });
        let Some(home) = home else { return };
        let until_ms = now_ms + ORPHAN_TIMEOUT.as_millis() as u64;
        if let Err(error) = self.metadata.propose(Command::OpenReclaim { home, until_ms }).await {
            tracing::debug!(%error, "cannot set the reclaim deadline of orphaned clients; retrying");
        }
    }

    /// Removes at most one node from the cluster: one that failed long ago, or that joined long ago and never started.
    pub(super) async fn remove_next_expired_node(&self, group: &voters::GroupView) {
        let failed = self.metadata.read(|state| node_expiry::next(state, group));
        if let Some(node) = failed
            && self.metadata.propose(Command::Leave { node }).await.is_ok()
        {
            tracing::info!(node = node.0, "node removed from the cluster after a long outage");
        }
    }
}
