//! Client migration: adopting the clients of a failed or draining node, and releasing this node's own.

use std::time::Duration;

use forebay_meta::{
    Command, MetadataError, Reply,
    state::{ClientRecord, Home},
};
use forebay_proto::nfs4::ClientId;

use super::{Failover, Server};
use crate::{
    shared::delegations::{self, Taken},
    state::clients::{Ahead, Stay},
};

/// The polling interval while another call adopts the client.
const SOON: Duration = Duration::from_millis(5);

/// Marks a client as being adopted until dropped.
struct Coming<'a> {
    server: &'a Server,
    client: ClientId,
}

impl Drop for Coming<'_> {
    fn drop(&mut self) {
        self.server.coming.lock().remove(&self.client);
    }
}

impl Server {
    /// Drops all local state of a client whose record another node has replaced. The metadata store has already
    /// released its locks.
    pub fn supersede(&self, client: ClientId) {
        self.clients.lock().remove(client);
        self.sessions.remove_client(client);
        self.files.release_client(client);
    }

    /// Like [`Server::supersede`], for a client that has migrated. Its connections here are closed.
    fn let_go(&self, client: ClientId) {
        let shared = self.clients.lock().shared(client).cloned();
        // Set this first, so that a call which finds the client gone knows why.
        if let Some(shared) = shared {
            shared.set_stay(Stay::Gone);
        }
        self.supersede(client);
    }

    /// Drops the clients that other nodes have adopted, for example while this node was stalled and declared failed.
    pub fn let_go_of_moved(&self) {
        let (mut moved, home) = (self.clients.lock().ids(), self.home());
        // Include the clients whose records could not be removed in time.
        moved.extend(self.unfreed.lock().iter());
        self.plane.read(|state| {
            moved.retain(|client| state.clients.client(client.0).is_some_and(|record| record.home != home));
        });
        for client in moved {
            tracing::warn!(client = client.0, "client adopted by another node");
            self.unfreed.lock().remove(&client);
            self.let_go(client);
        }
    }

    /// Whether the metadata store assigns a client to this node that is not in its tables. That happens if the leader
    /// fails between committing a migration and replying.
    pub fn was_given(&self, unknown: &ClientRecord) -> bool {
        unknown.home == self.home() && !self.unfreed.lock().contains(&ClientId(unknown.clientid))
    }

    /// Adopts an orphaned client with its state. This takes one write to the metadata store, which fences the former
    /// home node. Does nothing if there is no such client or it has to reclaim.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable. After any result the caller must route the call again, since another node may
    /// have been faster.
    pub async fn take_over(&self, client: ClientId) -> Result<(), MetadataError> {
        if self.options.failover == Failover::Reclaim {
            return Ok(());
        }
        if self.clients.lock().shared(client).is_some() {
            return Ok(());
        }
        let record = self.plane.read(|state| {
            let may_come = |record: &&ClientRecord| state.is_vacant(record.home) || self.was_given(record);
            let record = state.clients.client(client.0).filter(may_come);
            // A client with locks still to reclaim cannot be adopted.
            record.filter(|_| state.locks.inherits(client.0).is_none()).cloned()
        });
        let Some(record) = record else { return Ok(()) };
        if !self.coming.lock().insert(client) {
            // Another call of this client is already adopting it.
            while self.is_coming(client) {
                tokio::time::sleep(SOON).await;
            }
            return Ok(());
        }
        let _coming = Coming { server: self, client };
        if let Some(fencing) = self.fencing.get() {
            // The former home may be back before this client's first mutation.
            fencing.observe();
        }
        if self.bring(client, &record).await? {
            tracing::info!(client = client.0, from = record.home.node.0, "client adopted by this node");
            self.metrics.taken_over.increment(1);
            self.reclaim_done(&record.owner.0).await;
        }
        Ok(())
    }

    async fn bring(&self, client: ClientId, record: &ClientRecord) -> Result<bool, MetadataError> {
        if record.home != self.home() {
            let command = Command::MoveClient { clientid: client.0, from: record.home, to: self.home() };
            let moved = self.plane.propose(command).await?;
            // Make this node's replica show the move.
            let caught_up = self.plane.catch_up().await;
            if moved != Reply::Done {
                // Another node was faster, or an earlier attempt by this node succeeded without a reply.
                caught_up?;
                let now = self.plane.read(|state| state.clients.client(client.0).map(|record| record.home));
                if now != Some(self.home()) {
                    return Ok(false);
                }
            }
        }
        let Taken { is_all, may } = match self.keepers() {
            Some(keepers) => delegations::take_over(&**keepers, &self.namespace, &self.files, client).await,
            None => Taken { is_all: true, may: Ahead::default() },
        };
        let mut clients = self.clients.lock();
        let is_here = clients.take_over_with(record, may, self.now());
        if let Some(shared) = clients.shared(client).filter(|_| !is_all) {
            shared.may_lack_delegations();
        }
        Ok(is_here)
    }

    /// Whether a client is being adopted at this moment.
    pub fn is_coming(&self, client: ClientId) -> bool {
        self.coming.lock().contains(&client)
    }

    /// Migrates a client away: finishes its running calls, marks it in the metadata store as free for adoption, and
    /// closes its connections. Returns `false` if it stays, because the store is unavailable or a call did not end in
    /// time.
    pub async fn release(&self, client: ClientId, within: Duration) -> bool {
        let Some(shared) = self.clients.lock().shared(client).cloned() else { return true };
        if !self.may_change() {
            // Without a node lease the proposal would hang, and block the client's calls meanwhile.
            return false;
        }
        shared.set_stay(Stay::Leaving);
        let quiet = async {
            while self.sessions.of_client(client).iter().any(|session| session.busy(None)) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let released = Command::MoveClient { clientid: client.0, from: self.home(), to: Home::NONE };
        let is_quiet = tokio::time::timeout(within, quiet).await.is_ok();
        // The proposal has no timeout here. A late commit would move a client whose calls have resumed.
        let is_released = is_quiet && self.plane.propose(released).await.is_ok();
        if is_released {
            self.let_go(client);
        } else {
            shared.stays_after_all();
        }
        is_released
    }
}
