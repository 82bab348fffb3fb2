//! Begins and ends the [`Grace`] period in step with the metadata store.

use forebay_meta::{
    Command, MetadataStore,
    state::{Home, NodeId},
};
use forebay_proto::nfs4::{ClientId, Status};

use super::Server;
use crate::state::{
    Now,
    clients::ClientShared,
    grace::{Grace, LockingRequest},
    recovery::Recovery,
};

/// The grace period with which the server of `node` starts.
pub(super) fn at_start(metadata: &MetadataStore, node: NodeId, grace_ms: u64) -> Grace {
    // The clients of an earlier process of this node.
    let expected: Vec<_> = metadata.read(|state| {
        let local = state.clients.iter().filter(|record| record.home.node == node);
        local.map(|record| record.owner.0.clone()).collect()
    });
    // Restored clients may reclaim at any node.
    let restored = metadata.read(|state| state.awaits_restored_clients().then(|| state.clients.reclaiming()));
    let recovery = Recovery::new(expected, Now(grace_ms));
    if recovery.in_grace() {
        let (clients, seconds) = (recovery.expected(), grace_ms / 1000);
        tracing::info!(clients, seconds, "grace period: clients from before the restart may reclaim");
    }
    if let Some(clients) = restored {
        tracing::info!(clients, "grace period: orphaned clients may reclaim");
    }
    Grace::new(recovery, restored.is_some())
}

impl Server {
    /// Whether ordinary opens and locks must wait.
    pub fn in_grace(&self) -> bool {
        self.grace.is_active()
    }

    /// Whether the grace period blocks a client's opens and locks.
    ///
    /// In a cluster the metadata store reserves reclaimable locks. Grace then blocks only clients that are still
    /// reclaiming, and opens with a `deny` mode, since other opens are not known yet. After a restore from backup it
    /// blocks all clients.
    pub(crate) fn in_grace_for(&self, client: &ClientShared, deny: bool) -> bool {
        self.in_grace()
            && self.grace.blocks(LockingRequest {
                has_deny_mode: deny,
                is_reclaiming: !client.reclaim_complete(),
                are_locks_reserved: self.locks().are_stored(),
            })
    }

    /// As [`Server::in_grace_for`], for the locks of NFSv3 clients.
    pub(crate) fn in_grace_for_hosts(&self) -> bool {
        self.grace.blocks(LockingRequest { are_locks_reserved: self.locks().are_stored(), ..LockingRequest::default() })
    }

    /// Returns the number of clients that may still reclaim, and the milliseconds of grace left.
    pub fn grace_left(&self) -> (usize, u64) {
        let (orphans, left) = self.plane.read(|state| {
            let until = state.clients.iter().filter_map(|record| record.reclaim_until_ms);
            (state.clients.reclaiming(), until.max().map_or(0, |until| until.saturating_sub(state.now_ms)))
        });
        let local = self.grace.remaining(self.now());
        (local.clients + orphans, local.ms.max(left))
    }

    /// Whether orphaned clients may still reclaim at any node. The metadata store ends this for all nodes at once.
    fn has_reclaiming_orphans(&self) -> bool {
        self.plane.read(|state| state.clients.reclaiming() > 0)
    }

    /// Releases the locks that the metadata store reserved for a client and that it did not reclaim.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub(crate) async fn release_unreclaimed(&self, client: ClientId) -> Result<(), Status> {
        let reserves = self.locks().may_show(self, &|state| {
            let record = state.clients.client(client.0);
            let awaited = record.is_some_and(|record| record.reclaim_until_ms.is_some());
            awaited || state.locks.previous_clientid(client.0).is_some()
        });
        let is_done = !reserves || self.propose_or_log(Command::ReclaimComplete { clientid: client.0 }).await;
        if is_done { Ok(()) } else { Err(Status::Delay) }
    }

    /// Records that a client has finished reclaiming or will never reclaim, and ends the grace period after the last.
    pub(crate) async fn reclaim_done(&self, owner: &[u8]) {
        let obsolete = self.plane.read(|state| {
            let record = state.clients.of_owner(owner).filter(|record| record.reclaim_until_ms.is_some());
            record.filter(|record| record.home != self.home()).map(|record| record.clientid)
        });
        if let Some(clientid) = obsolete {
            // The client was never recorded at this node, and its record at the former home node is obsolete.
            self.propose_or_log(Command::ForgetClient { clientid }).await;
        }
        if self.grace.finish_reclaim(owner) && !self.has_reclaiming_orphans() {
            self.end_grace("all clients have reclaimed").await;
        }
    }

    /// Ends the grace period if no client can reclaim any more.
    pub(super) async fn end_grace_if_due(&self, now: Now) {
        if self.grace.tick(now) && !self.has_reclaiming_orphans() {
            self.end_grace("timed out").await;
        }
    }

    async fn end_grace(&self, reason: &str) {
        // Clients that did not return must not reclaim after the next restart, since others may use their files from
        // now on. The metadata store therefore has to record this first. If that fails, the timer retries.
        if self.propose_or_log(Command::ForgetUnreclaimed { home: self.home() }).await {
            self.grace.end();
            tracing::info!(reason, "grace period over");
        }
    }

    /// Starts a grace period in which the clients of a failed home node may reclaim at any node.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub(crate) async fn open_reclaim(&self, home: Home) -> Result<(), Status> {
        let until_ms = self.plane.read(|state| state.now_ms).saturating_add(self.options.grace_ms());
        self.plane.propose(Command::OpenReclaim { home, until_ms }).await.map_err(|_| Status::Delay)?;
        // This replica must show the reclaiming clients before grace begins, or grace would end at once.
        self.plane.catch_up().await.map_err(|_| Status::Delay)?;
        self.grace.begin_for_orphans();
        Ok(())
    }
}
