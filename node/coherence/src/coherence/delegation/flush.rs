//! Flushes write delegations before another client accesses the file.
//!
//! A client with a write delegation may have dirty data that the source has not seen. Before serving the file, a node
//! asks the file's registry replicas ([`super::table`]) to recall the delegation, and waits for its return.
//!
//! During a ring change the replicas of every ring since the last converged one are queried, oldest first. A replica
//! hands its records over before dropping them, so this order misses a record only if all its replicas fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::control::CallError;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::delegation::DelegationRecord;
use futures_util::future::join_all;

use super::{
    messages::{Message, PAGE_MAX, Response},
    table::RecordKey,
};
use crate::coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT};

/// How long a call waits for a flush before its client has to retry.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a flush request to a peer, which itself waits briefly for its clients.
const FLUSH_RPC_TIMEOUT: Duration = RPC_TIMEOUT.saturating_mul(2);

/// A file's registry replicas in each ring since the last converged one, oldest first.
type ReplicaSets = Vec<Vec<NodeId>>;

impl Coherence {
    /// Notifies all other nodes that write delegations are in use. Returns whether all have acknowledged.
    pub(super) async fn announce_write_delegations(&self) -> bool {
        self.registry.write_hint.mark_in_use();
        let unnotified = self.registry.write_hint.unnotified(self.active_peers()).into_iter();
        let acks = join_all(unnotified.map(|node| async move {
            let is_acked = self.send(node, &Message::WriteDelegationsInUse, RPC_TIMEOUT).await == Ok(Response::Done);
            (node, is_acked)
        }));
        let (acked, unacked): (Vec<_>, Vec<_>) = acks.await.into_iter().partition(|(_, is_acked)| *is_acked);
        self.registry.write_hint.mark_notified(acked.into_iter().map(|(node, _)| node));
        unacked.is_empty()
    }

    /// Asks all other nodes whether write delegations are in use, unless that is already known. If they are, it notifies
    /// the nodes that have entered the ring, which may have asked before the first one was granted.
    pub(crate) async fn refresh_write_hint(self: Arc<Self>) {
        if self.registry.write_hint.is_in_use() {
            self.announce_write_delegations().await;
            return;
        }
        if !self.registry.write_hint.may_be_in_use() {
            return;
        }
        // This cursor is past the last record, so the replies carry only the flags.
        let message = Message::CatchUp { epoch: self.epoch(), after: Some(RecordKey::LAST) };
        let others = self.active_peers().into_iter().filter(|node| !self.registry.legacy_nodes.lock().contains(node));
        let replies = join_all(others.map(|node| self.send(node, &message, RPC_TIMEOUT))).await;
        let is_in_use =
            |reply: &Result<Response, CallError>| matches!(reply, Ok(Response::Records { write_hint: true, .. }));
        if replies.iter().any(is_in_use) {
            self.registry.write_hint.mark_in_use();
        } else if replies.iter().all(|reply| matches!(reply, Ok(Response::Records { .. }))) {
            self.registry.write_hint.mark_known();
        }
    }

    /// Recalls the write delegations of these files, except those of client `requester`. Returns the files not yet
    /// flushed.
    async fn request_flush(&self, files: &[FileKey], requester: Option<u64>) -> Vec<FileKey> {
        let mut groups: BTreeMap<ReplicaSets, Vec<FileKey>> = BTreeMap::new();
        let mut unflushed = Vec::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            // A file with a valid grant has no write delegation.
            for file in files.iter().filter(|file| !inner.holder.has_valid_grant(**file, now)) {
                match inner.rings.replicas_since_converged(*file) {
                    Some(replica_sets) => groups.entry(replica_sets).or_default().push(*file),
                    None => unflushed.push(*file),
                }
            }
            inner.owner.epoch()
        };
        let pages = groups
            .iter()
            .flat_map(|(replica_sets, files)| files.chunks(PAGE_MAX).map(move |page| (replica_sets, page)));
        let requests =
            join_all(pages.map(|(replica_sets, files)| self.flush_at_replicas(epoch, replica_sets, files, requester)));
        unflushed.extend(requests.await.into_iter().flatten());
        unflushed
    }

    async fn flush_at_replicas(
        &self,
        epoch: u64,
        replica_sets: &ReplicaSets,
        files: &[FileKey],
        requester: Option<u64>,
    ) -> Vec<FileKey> {
        let mut unflushed = BTreeSet::new();
        let mut responded = BTreeMap::new();
        // A node that was a replica in every ring has all records.
        let includes_me = |replicas: &Vec<NodeId>| replicas.contains(&self.me);
        let rings = if replica_sets.iter().all(includes_me) { &replica_sets[..1] } else { &replica_sets[..] };
        for replicas in rings {
            let others = self.active_peers();
            let is_active = |node: &NodeId| *node == self.me || others.contains(node);
            let mut replicas: Vec<NodeId> = replicas.iter().copied().filter(is_active).collect();
            // Try this node first, which needs no RPC, and then the file owner.
            replicas.sort_by_key(|node| *node != self.me);
            let mut has_response = false;
            for node in &replicas {
                if !responded.contains_key(node) {
                    let reply = self.flush_at(*node, epoch, files, requester).await;
                    unflushed.extend(reply.iter().flatten().copied());
                    responded.insert(*node, reply.is_some());
                }
                has_response |= responded[node];
                if has_response {
                    break;
                }
            }
            if !has_response && !replicas.is_empty() {
                return files.to_vec();
            }
        }
        unflushed.into_iter().collect()
    }

    /// Runs [`Coherence::flush_local`] on `node`. Returns `None` if the node refuses or does not respond.
    async fn flush_at(
        &self,
        node: NodeId,
        epoch: u64,
        files: &[FileKey],
        requester: Option<u64>,
    ) -> Option<Vec<FileKey>> {
        if node == self.me {
            return self.flush_local(epoch, files, requester).await;
        }
        let message = Message::Flush { epoch, files: files.to_vec(), requester };
        match self.send(node, &message, FLUSH_RPC_TIMEOUT).await {
            Ok(Response::Files(unflushed)) => Some(unflushed),
            _ => None,
        }
    }

    /// Like [`Coherence::request_flush`], using only this node's records. Returns `None` if they may be incomplete: the
    /// node has not fetched them yet, or uses a newer ring than `epoch`.
    pub(super) async fn flush_local(
        &self,
        epoch: u64,
        files: &[FileKey],
        requester: Option<u64>,
    ) -> Option<Vec<FileKey>> {
        let delegations: Vec<DelegationRecord> = {
            let table = self.registry.table.lock();
            if table.is_unfetched() {
                return None;
            }
            files.iter().flat_map(|file| table.write_delegations(*file, requester)).cloned().collect()
        };
        if self.epoch() > epoch {
            return None;
        }
        let requests = delegations.iter().map(|record| async move {
            self.registry.table.lock().start_cooldown(record.file, self.now());
            (!self.recall_at_home(self.home_node(record), record).await).then_some(record.file)
        });
        Some(join_all(requests).await.into_iter().flatten().collect())
    }

    /// Waits until all clients except `requester` have flushed these files to the source. Returns `false` on timeout.
    pub(super) async fn wait_for_flush(&self, files: &[FileKey], requester: Option<u64>) -> bool {
        let (deadline, mut unflushed) = (Instant::now() + FLUSH_TIMEOUT, files.to_vec());
        while self.registry.write_hint.may_be_in_use() && !unflushed.is_empty() {
            unflushed = self.request_flush(&unflushed, requester).await;
            if !unflushed.is_empty() {
                if Instant::now() >= deadline || self.stop.is_cancelled() {
                    return false;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        true
    }

    /// Returns the files that a client other than `requester` may have, or recently had, a write delegation of.
    /// Attributes that were just fetched for them may be out of date.
    pub(super) async fn recently_written(&self, files: &[FileKey], requester: Option<u64>) -> Vec<FileKey> {
        if !self.registry.write_hint.may_be_in_use() {
            return Vec::new();
        }
        let mut by_owner: BTreeMap<NodeId, Vec<FileKey>> = BTreeMap::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            if !inner.owner.is_converged() {
                // During a ring change the current file owner may not have the records.
                return files.to_vec();
            }
            for file in files.iter().filter(|file| !inner.holder.has_valid_grant(**file, now)) {
                match inner.rings.owner_of(*file) {
                    Some(node) => by_owner.entry(node).or_default().push(*file),
                    None => return files.to_vec(),
                }
            }
            inner.owner.epoch()
        };
        let pages = by_owner.iter().flat_map(|(node, files)| files.chunks(PAGE_MAX).map(|page| (*node, page)));
        let requests = pages.map(|(node, page)| async move {
            if node == self.me {
                return self.recently_written_local(epoch, page, requester).unwrap_or_else(|| page.to_vec());
            }
            match self
                .send(node, &Message::RecentlyWritten { epoch, files: page.to_vec(), requester }, RPC_TIMEOUT)
                .await
            {
                Ok(Response::Files(written)) => written,
                _ => page.to_vec(),
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Like [`Coherence::recently_written`], for files that this node owns. Returns `None` if its ring is not that of
    /// `epoch`.
    pub(super) fn recently_written_local(
        &self,
        epoch: u64,
        files: &[FileKey],
        requester: Option<u64>,
    ) -> Option<Vec<FileKey>> {
        let written = {
            let (now, table) = (self.now(), self.registry.table.lock());
            files.iter().filter(|file| table.is_recently_written(**file, requester, now)).copied().collect()
        };
        (self.epoch() == epoch).then_some(written)
    }
}
