//! The protocol of the delegation registry: registration, delegation recall, and handover after a ring change.
//!
//! A delegation is recorded at the file's registry replicas before the client gets it, and a mutation waits for its
//! return. [`super::delegation_table`] stores the records, and a [`DelegationHost`] sends the callbacks to clients. No
//! delegation is granted while a node runs a release without the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    codec::{decode, encode},
    control::{CallError, Handler, MESSAGE_MAX, Topic},
};
use forebay_meta::state::{FileKey, NodeId, NodeState};
use forebay_proto::cluster::Ring as Placement;
use forebay_vfs::delegation::{
    ClaimedDelegations, ClientLocation, DelegationHost, DelegationRecord, DelegationRegistry, DelegationReturn,
    RecallStatus, Registration,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT, Route},
    delegation_table::{Cursor, DelegationTable, HandoverPlan, REGISTRY_REPLICAS, replicas},
    messages,
};

/// Maximum number of files or records in one message.
pub(super) const PAGE_MAX: usize = 1_000;
/// Maximum size of a record's opaque part, which gives the home node a filehandle and the user.
const PAYLOAD_MAX: usize = 1_024;
/// How long a registry request is retried, for example to a node that has just started or become a replica.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a lock request waits for the recall of a file's delegations.
const RECALL_ALL_TIMEOUT: Duration = Duration::from_secs(4);
/// If as many nodes as there are replicas fail within this time, records may have been lost.
const FAILURE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// Registers a delegation under the ring of `epoch`.
    Register {
        epoch: u64,
        record: DelegationRecord,
        /// The sender has dropped the file's grants from requests with a lower number than this.
        dropped_before: u64,
    },
    /// Hands over records for which the receiver is a replica in the ring of `epoch`.
    Replicate {
        epoch: u64,
        records: Vec<DelegationRecord>,
    },
    Returned(Vec<DelegationReturn>),
    /// Recalls a delegation from a client of the receiver.
    Recall(DelegationRecord),
    /// Asks the receiver, which is mutating the file, whether it has dealt with its own client's delegation.
    ConfirmRecall(DelegationRecord),
    /// Requests the records of a client that the sender is adopting.
    Claim {
        client: u64,
        after: Option<FileKey>,
    },
    /// Requests the records for which the newly started sender is a replica in the ring of `epoch`.
    CatchUp {
        epoch: u64,
        after: Cursor,
    },
    /// Recalls all delegations of a file before a lock, and starts a cooldown.
    RecallAll {
        epoch: u64,
        file: FileKey,
    },
    /// Announces that the sender grants write delegations from now on.
    WriteDelegationsInUse,
    /// Flushes the write delegations of these files, except those of client `requester`, that the receiver has recorded
    /// under the ring of `epoch` or an earlier one.
    Flush {
        epoch: u64,
        files: Vec<FileKey>,
        requester: Option<u64>,
    },
    /// Asks the file owner which of these files have, or recently had, a write delegation of a client other than
    /// `requester`.
    RecentlyWritten {
        epoch: u64,
        files: Vec<FileKey>,
        requester: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    Done,
    /// The request cannot be completed now.
    Refused,
    /// The client is not at this node.
    ClientAbsent,
    Records {
        records: Vec<DelegationRecord>,
        /// The responder has lost no records.
        is_complete: bool,
        /// Write delegations are or were in use.
        write_hint: bool,
        /// The highest delegation number that the responder has seen. A return by the client may still be in flight.
        number: u64,
    },
    /// A subset of the files in the request.
    Files(Vec<FileKey>),
    /// The delegation is registered, and the file has been unchanged for at least this many milliseconds.
    Registered(u64),
}

impl Response {
    fn done(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Refused }
    }

    fn from_status(status: RecallStatus) -> Self {
        match status {
            RecallStatus::Returned => Self::Done,
            RecallStatus::Asked => Self::Refused,
            RecallStatus::NotHere => Self::ClientAbsent,
        }
    }

    fn into_status(self) -> RecallStatus {
        match self {
            Self::Done => RecallStatus::Returned,
            Self::Refused => RecallStatus::Asked,
            _ => RecallStatus::NotHere,
        }
    }
}

/// Why a node does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoResponse {
    /// It responds on other topics, so its release has no delegation registry.
    Legacy,
    Unreachable,
}

impl Coherence {
    /// Sets the host through which this node's clients are recalled.
    pub fn set_delegation_host(&self, host: Arc<dyn DelegationHost>) {
        // Called once, before the node serves.
        let _ = self.host.set(host);
    }

    /// The handler for [`Topic::Kept`].
    pub fn delegation_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        Arc::new(DelegationHandler(self.clone()))
    }

    async fn recall_all_for(&self, writer: NodeId, file: FileKey) -> bool {
        self.delegations.lock().start_cooldown(file, self.now());
        self.recall_delegations((file, writer), &mut Vec::new(), Instant::now() + RECALL_ALL_TIMEOUT).await
    }

    /// Recalls the delegations of a file that node `writer` is about to mutate. Returns `false` if some remain at
    /// `deadline`. `confirmed` collects the clients that `writer` has dealt with itself.
    pub(super) async fn recall_delegations(
        &self,
        (file, writer): (FileKey, NodeId),
        confirmed: &mut Vec<u64>,
        deadline: Instant,
    ) -> bool {
        while self.delegations.lock().waits_for_orphans(self.now())
            && self.host.get().is_some_and(|host| host.are_strays())
        {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        loop {
            let mut records = self.delegations.lock().delegations(file);
            records.retain(|record| !confirmed.contains(&record.client));
            if records.is_empty() {
                return true;
            }
            let homes = records.into_iter().map(|record| (self.home_node(&record), record));
            let (at_writer, others): (Vec<_>, Vec<_>) = homes.partition(|(home, _)| *home == writer);
            if !others.is_empty() {
                self.delegations.lock().start_cooldown(file, self.now());
            }
            let confirmations = join_all(at_writer.iter().map(|(_, record)| self.confirm_local_recall(writer, record)));
            let recalls = join_all(others.iter().map(|(home, record)| self.recall_at_home(*home, record)));
            let (confirmations, recalls) = futures_util::future::join(confirmations, recalls).await;
            let cleared = at_writer.iter().zip(&confirmations).filter(|(_, is_confirmed)| **is_confirmed);
            confirmed.extend(cleared.map(|((_, record), _)| record.client));
            if confirmations.into_iter().chain(recalls).all(|is_done| is_done) {
                continue;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// The node that receives a recall: the client's current home node, or else the one in the record.
    pub(super) fn home_node(&self, record: &DelegationRecord) -> NodeId {
        match self.host.get().map(|host| host.whereabouts(record.client)) {
            Some(ClientLocation::At(node)) => node,
            _ => record.home,
        }
    }

    /// Whether the mutating node has recalled its own client's delegation, or that client is the writer. A client that
    /// has just begun to migrate from there briefly has no home node.
    async fn confirm_local_recall(&self, writer: NodeId, record: &DelegationRecord) -> bool {
        let status = match self.host.get() {
            Some(host) if writer == self.me => host.sees_to(record),
            _ => self
                .send(writer, &Message::ConfirmRecall(record.clone()), RPC_TIMEOUT)
                .await
                .map_or(RecallStatus::NotHere, Response::into_status),
        };
        self.resolve_recall(record, status)
    }

    /// Recalls a delegation. Returns whether it has been returned or revoked.
    pub(super) async fn recall_at_home(&self, home: NodeId, record: &DelegationRecord) -> bool {
        let status = match self.host.get() {
            Some(host) if home == self.me => host.take_back(record).await,
            _ => self
                .send(home, &Message::Recall(record.clone()), RPC_TIMEOUT)
                .await
                .map_or(RecallStatus::NotHere, Response::into_status),
        };
        if status == RecallStatus::Returned {
            self.remove_record(record);
        }
        self.resolve_recall(record, status)
    }

    fn remove_record(&self, record: &DelegationRecord) {
        let DelegationRecord { file, client, number, .. } = *record;
        let now = self.now();
        self.delegations.lock().apply_return(DelegationReturn { file, client, number, is_revoked: false }, now);
    }

    /// Whether the wait for a recalled delegation is over: its home node reports it returned, or the client has been
    /// removed or has been unreachable for too long.
    fn resolve_recall(&self, record: &DelegationRecord, status: RecallStatus) -> bool {
        let DelegationRecord { file, client, number, .. } = *record;
        if status != RecallStatus::NotHere {
            self.delegations.lock().mark_reachable(file, client);
            return status == RecallStatus::Returned;
        }
        if self.host.get().is_some_and(|host| host.whereabouts(client) == ClientLocation::Gone) {
            self.remove_record(record);
            return true;
        }
        let (now, lease_ms) = (self.now(), self.host.get().map_or(0, |host| host.lease_ms()));
        // Without a quorum no node can adopt the client, so its delegation is not revoked.
        let is_revoked = self.inner.read().owner.has_lease(now)
            && self.delegations.lock().revoke_if_overdue(file, client, lease_ms, now);
        if is_revoked {
            self.returned(DelegationReturn { file, client, number, is_revoked: true });
        }
        is_revoked
    }

    /// Registers a delegation at this replica. Returns for how many milliseconds the file has been unchanged, or `None`
    /// if the delegation is refused.
    fn register_local(&self, epoch: u64, record: DelegationRecord, dropped_before: u64) -> Option<u64> {
        let now = self.now();
        let mut inner = self.inner.write();
        inner.owner.grant_dropped(record.home, record.file, dropped_before);
        let is_owner = inner.rings.owner_of(record.file) == Some(self.me);
        // A write delegation must not coexist with a grant.
        let has_grants = record.is_to_write && inner.owner.has_grants(record.file, now);
        if inner.owner.epoch() != epoch || is_owner && has_grants {
            return None;
        }
        let unchanged = if is_owner { inner.owner.can_delegate(record.file, now)? } else { 0 };
        // Still under `inner`, so that a mutation that begins afterwards finds the record.
        let mut table = self.delegations.lock();
        (table.can_delegate(&record, now) && table.insert(record)).then_some(unchanged)
    }

    pub(super) fn live_peers(&self) -> Vec<NodeId> {
        let inner = self.inner.read();
        let nodes = inner.view.iter().flat_map(|view| view.nodes.iter());
        let live = nodes.filter(|(_, node)| matches!(node.state, NodeState::Serving | NodeState::Draining));
        live.map(|(node, _)| *node).filter(|node| *node != self.me).collect()
    }

    pub(super) async fn send(&self, to: NodeId, message: &Message, timeout: Duration) -> Result<Response, CallError> {
        let response = self.control.call(to, Topic::Kept, encode(message), timeout).await?;
        self.legacy_nodes.lock().remove(&to);
        decode(&response, MESSAGE_MAX).ok_or_else(|| CallError::Unknown("cannot decode the response".into()))
    }

    /// Like [`Coherence::send`], but retries until the node responds or leaves, or the timeout expires.
    async fn send_with_retry(&self, to: NodeId, message: &Message) -> Result<Response, NoResponse> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.send(to, message, RPC_TIMEOUT).await {
                Ok(Response::Refused) => {}
                Ok(response) => return Ok(response),
                Err(CallError::NotSent(_)) if self.probe_legacy(to).await => return Err(NoResponse::Legacy),
                Err(_) => {}
            }
            if Instant::now() >= deadline || !self.live_peers().contains(&to) {
                return Err(NoResponse::Unreachable);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Probes whether a node responds on other topics but not on the registry's, and records it if so.
    async fn probe_legacy(&self, node: NodeId) -> bool {
        let probe = messages::Message::Released { epoch: 0 };
        let is_legacy = self.call(node, &probe, RPC_TIMEOUT).await.is_ok()
            && self
                .send(node, &Message::Returned(Vec::new()), RPC_TIMEOUT)
                .await
                .is_err_and(|error| error.is_unknown_topic());
        if is_legacy {
            self.legacy_nodes.lock().insert(node);
        }
        is_legacy
    }

    /// Fetches all pages of records from a peer. Also returns whether the list is complete.
    async fn fetch_all_pages(
        &self,
        node: NodeId,
        request: impl Fn(Option<&DelegationRecord>) -> Message,
    ) -> (Vec<DelegationRecord>, bool) {
        let mut records = Vec::new();
        loop {
            let response = self.send_with_retry(node, &request(records.last())).await;
            let Ok(Response::Records { records: page, is_complete, number, .. }) = response else {
                return (records, response == Err(NoResponse::Legacy));
            };
            self.delegations.lock().advance_number(number);
            let is_last = page.len() < PAGE_MAX;
            records.extend(page);
            if is_last {
                return (records, is_complete);
            }
        }
    }

    /// Notifies the replicas of returned delegations. A lost notification only costs a needless recall.
    pub(super) fn send_returns(self: &Arc<Self>) {
        let returned = std::mem::take(&mut *self.pending_returns.lock());
        if returned.is_empty() {
            return;
        }
        let Some(ring) = self.ring() else { return };
        let (now, mut by_node) = (self.now(), BTreeMap::<NodeId, Vec<DelegationReturn>>::new());
        for entry in returned {
            self.delegations.lock().apply_return(entry, now);
            let others = replicas(&ring, entry.file).filter(|node| *node != self.me);
            others.for_each(|node| by_node.entry(node).or_default().push(entry));
        }
        for (node, returns) in by_node {
            let this = self.clone();
            tokio::spawn(async move {
                for page in returns.chunks(PAGE_MAX) {
                    let _ = this.send(node, &Message::Returned(page.to_vec()), RPC_TIMEOUT).await;
                }
            });
        }
    }

    /// Drops the records of clients that are no longer in the metadata store.
    pub(super) fn prune_clients(&self) {
        if let Some(host) = self.host.get() {
            self.delegations.lock().prune_clients(|client| host.whereabouts(client) != ClientLocation::Gone);
        }
    }

    /// Sends records to their new replicas after a ring change. The handoff is not complete until this returns.
    ///
    /// Calls must be sequential. `was_complete` is the result of the previous call, and `restarted` are the nodes that
    /// have started since. Returns `false` if the ring changed again, in which case the next call sends all records.
    pub(super) async fn hand_over(
        &self,
        (previous, current): (Option<&Placement>, &Placement),
        restarted: &BTreeSet<NodeId>,
        was_complete: bool,
    ) -> bool {
        let (others, is_new) = (self.live_peers(), previous.is_none());
        if is_new && !others.is_empty() {
            self.catch_up(current.epoch().0, &others).await;
        } else if is_new && self.inner.read().owner.is_first_boot() {
            self.delegations.lock().mark_complete();
        } else if is_new || self.record_failures(previous, current) {
            // Failed nodes or earlier processes may have left clients with unrecorded delegations.
            self.delegations.lock().mark_incomplete(self.now());
        }
        let (keys, received) = self.delegations.lock().keys();
        let moved = HandoverPlan::new(&keys, (previous.filter(|_| was_complete), current), restarted, self.me);
        let epoch = current.epoch().0;
        let results = join_all(moved.transfers.iter().map(|(node, keys)| self.replicate_to(*node, keys, epoch))).await;
        if results.contains(&false) {
            return false;
        }
        for keys in moved.dropped.chunks(PAGE_MAX) {
            self.delegations.lock().remove_moved(keys, received, self.me);
        }
        true
    }

    /// Whether all replicas of a record may be lost because several nodes failed at about the same time.
    fn record_failures(&self, previous: Option<&Placement>, current: &Placement) -> bool {
        let inner = self.inner.read();
        let has_failed = |node: &&NodeId| {
            let record = inner.view.as_ref().and_then(|view| view.nodes.get(node));
            !current.contains(**node) && record.is_none_or(|record| record.state != NodeState::Draining)
        };
        let members = previous.into_iter().flat_map(|ring| ring.members().iter().map(|(node, _)| node));
        let mut failed = self.failed_nodes.lock();
        failed.retain(|(at, _)| at.elapsed() < FAILURE_WINDOW);
        let recorded: Vec<NodeId> = failed.iter().map(|(_, node)| *node).collect();
        let newly_failed = members.filter(has_failed).filter(|node| !recorded.contains(node));
        failed.extend(newly_failed.map(|node| (Instant::now(), *node)));
        failed.len() >= REGISTRY_REPLICAS
    }

    /// Sends records to one new replica. Returns `false` if the ring changed again.
    async fn replicate_to(&self, node: NodeId, keys: &[(u64, FileKey)], epoch: u64) -> bool {
        for page in keys.chunks(PAGE_MAX) {
            let records: Vec<DelegationRecord> = {
                let table = self.delegations.lock();
                page.iter().filter_map(|key| table.get(*key).cloned()).collect()
            };
            let message = Message::Replicate { epoch, records: records.clone() };
            let mut ring_epoch = self.ring_epoch.subscribe();
            let is_acked = tokio::select! {
                biased;
                response = self.send_with_retry(node, &message) => response == Ok(Response::Done),
                _ = ring_epoch.wait_for(|current| *current != epoch) => return false,
            };
            if is_acked {
                continue;
            }
            // That replica would allow mutations without a recall, so recall the delegations of this node's clients.
            let own = records.iter().filter(|record| record.home == self.me);
            let deadline = Instant::now() + RETRY_TIMEOUT;
            join_all(own.map(|record| async move {
                let is_recorded = || self.delegations.lock().get((record.client, record.file)).is_some();
                while self.live_peers().contains(&node) && is_recorded() && Instant::now() < deadline {
                    if !self.recall_at_home(self.me, record).await {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }))
            .await;
        }
        true
    }

    /// Fetches this node's records from the other nodes after a start.
    async fn catch_up(&self, epoch: u64, others: &[NodeId]) {
        let after = |last: Option<&DelegationRecord>| last.map(|record| (record.client, record.file));
        let requests = others.iter().map(|node| async move {
            let (records, is_complete) =
                self.fetch_all_pages(*node, |last| Message::CatchUp { epoch, after: after(last) }).await;
            let mut table = self.delegations.lock();
            for record in records {
                table.insert(record);
            }
            is_complete
        });
        let all_complete = join_all(requests).await.into_iter().all(|is_complete| is_complete);
        let mut table = self.delegations.lock();
        if all_complete { table.mark_complete() } else { table.mark_incomplete(self.now()) }
    }

    fn records_response(&self, table: &DelegationTable, records: Vec<DelegationRecord>) -> Response {
        let (is_complete, write_hint) = (table.is_complete(self.now()), self.write_hint.is_in_use());
        Response::Records { records, is_complete, write_hint, number: table.number() }
    }

    async fn handle_delegation_message(&self, from: NodeId, message: Message) -> Response {
        self.legacy_nodes.lock().remove(&from);
        match message {
            Message::Register { epoch, record, dropped_before } => {
                self.wait_for_ring(epoch).await;
                let unchanged =
                    if record.home == from { self.register_local(epoch, record, dropped_before) } else { None };
                unchanged.map_or(Response::Refused, Response::Registered)
            }
            Message::Replicate { epoch, records } => {
                // Under `inner`, so that the next ring change hands these records on. If the ring has changed already,
                // they belong to other replicas.
                let inner = self.inner.read();
                let mut table = self.delegations.lock();
                Response::done(inner.owner.epoch() <= epoch && records.into_iter().all(|record| table.insert(record)))
            }
            Message::Returned(returns) => {
                let (now, mut table) = (self.now(), self.delegations.lock());
                returns.into_iter().for_each(|entry| table.apply_return(entry, now));
                Response::Done
            }
            Message::Recall(record) => match self.host.get() {
                Some(host) => Response::from_status(host.take_back(&record).await),
                None => Response::ClientAbsent,
            },
            Message::ConfirmRecall(record) => {
                self.host.get().map_or(Response::ClientAbsent, |host| Response::from_status(host.sees_to(&record)))
            }
            Message::Claim { client, after } => {
                let mut table = self.delegations.lock();
                let records = table.claim(client, from, after, PAGE_MAX);
                self.records_response(&table, records)
            }
            Message::CatchUp { epoch, after } => {
                self.wait_for_ring(epoch).await;
                match self.ring().filter(|ring| ring.epoch().0 >= epoch) {
                    Some(ring) => {
                        let table = self.delegations.lock();
                        self.records_response(&table, table.replica_page(&ring, from, after, PAGE_MAX))
                    }
                    None => Response::Refused,
                }
            }
            Message::WriteDelegationsInUse => {
                self.write_hint.mark_in_use();
                Response::Done
            }
            Message::Flush { epoch, files, requester } => {
                self.flush_local(epoch, &files, requester).await.map_or(Response::Refused, Response::Files)
            }
            Message::RecentlyWritten { epoch, files, requester } => {
                self.recently_written_local(epoch, &files, requester).map_or(Response::Refused, Response::Files)
            }
            Message::RecallAll { epoch, file } => {
                Response::done(self.owns(epoch, [file]).await && self.recall_all_for(from, file).await)
            }
        }
    }
}

#[async_trait]
impl DelegationRegistry for Coherence {
    async fn keep(&self, file: FileKey, client: u64, payload: Bytes, is_write: bool) -> Option<Registration> {
        if !self.legacy_nodes.lock().is_empty()
            && self.live_peers().iter().any(|node| self.legacy_nodes.lock().contains(node))
        {
            return None;
        }
        let (epoch, nodes) = {
            let inner = self.inner.read();
            (inner.owner.epoch(), replicas(inner.rings.latest()?, file).collect::<Vec<_>>())
        };
        // This covers the members of the current ring. A node that joins later asks the others.
        if is_write && !self.announce_write_delegations().await {
            return None;
        }
        let dropped_before = if is_write { self.inner.write().holder.drop_grant(file) } else { 0 };
        let record = {
            let mut table = self.delegations.lock();
            let number = table.next_number();
            let record = DelegationRecord {
                file,
                client,
                home: self.me,
                number,
                what: payload,
                is_to_write: is_write,
                is_revoked: false,
            };
            if !nodes.contains(&self.me) && !table.insert(record.clone()) {
                return None;
            }
            record
        };
        let number = record.number;
        let requests = nodes.into_iter().map(|node| {
            let record = record.clone();
            async move {
                if node == self.me {
                    return self.register_local(epoch, record, dropped_before);
                }
                let message = Message::Register { epoch, record, dropped_before };
                match self.send(node, &message, RPC_TIMEOUT).await {
                    Ok(Response::Registered(unchanged)) => Some(unchanged),
                    // An earlier release does not report the time.
                    Ok(Response::Done) => Some(0),
                    _ => None,
                }
            }
        });
        let replies: Option<Vec<u64>> = join_all(requests).await.into_iter().collect();
        if let Some(replies) = replies.filter(|_| self.epoch() == epoch) {
            // Only the file owner reports a time other than 0.
            let unchanged = Duration::from_millis(replies.into_iter().max().unwrap_or(0));
            let now = Instant::now();
            return Some(Registration { number, unchanged_since: now.checked_sub(unchanged).unwrap_or(now) });
        }
        self.returned(DelegationReturn { file, client, number, is_revoked: false });
        None
    }

    fn returned(&self, returned: DelegationReturn) {
        self.pending_returns.lock().push(returned);
    }

    async fn claim(&self, client: u64) -> ClaimedDelegations {
        let others = self.live_peers().into_iter().map(|node| {
            self.fetch_all_pages(node, move |last| Message::Claim { client, after: last.map(|record| record.file) })
        });
        let others = join_all(others).await;
        let mut table = self.delegations.lock();
        let own = (table.claim(client, self.me, None, usize::MAX), table.is_complete(self.now()));
        let mut claimed = ClaimedDelegations { is_whole: true, ..ClaimedDelegations::default() };
        let mut by_file: BTreeMap<FileKey, DelegationRecord> = BTreeMap::new();
        for (records, is_complete) in others.into_iter().chain([own]) {
            claimed.is_whole &= is_complete;
            for record in records {
                let latest = by_file.entry(record.file).or_insert_with(|| record.clone());
                if record.number > latest.number || record.number == latest.number && record.is_revoked {
                    *latest = record;
                }
            }
        }
        claimed.kept = by_file.into_values().collect();
        for record in &claimed.kept {
            table.insert(record.clone());
        }
        claimed
    }

    fn are_written(&self) -> bool {
        self.write_hint.may_be_in_use()
    }

    fn is_written(&self, file: FileKey, requester: Option<u64>) -> bool {
        self.write_delegations.load(Ordering::Acquire) > 0
            && self.delegations.lock().write_delegations(file, requester).next().is_some()
    }

    async fn sent(&self, files: &[FileKey], requester: Option<u64>) -> bool {
        self.wait_for_flush(files, requester).await
    }

    async fn were_written(&self, files: &[FileKey], requester: Option<u64>) -> Vec<FileKey> {
        Coherence::recently_written(self, files, requester).await
    }

    async fn clear(&self, file: FileKey) -> bool {
        let node = match self.route(file) {
            Route::Mine => return self.recall_all_for(self.me, file).await,
            Route::At(node) => node,
            Route::Nobody => return false,
        };
        match self.send(node, &Message::RecallAll { epoch: self.epoch(), file }, RECALL_ALL_TIMEOUT + RPC_TIMEOUT).await
        {
            Ok(response) => response == Response::Done,
            // No delegations exist while a node runs a release without the registry.
            Err(CallError::NotSent(_)) => self.probe_legacy(node).await,
            Err(CallError::Unknown(_)) => false,
        }
    }
}

impl Message {
    fn is_in_bounds(&self) -> bool {
        match self {
            Message::Replicate { records: record, .. } => {
                record.len() <= PAGE_MAX && record.iter().all(|record| record.what.len() <= PAYLOAD_MAX)
            }
            Message::Register { record, .. } | Message::Recall(record) | Message::ConfirmRecall(record) => {
                record.what.len() <= PAYLOAD_MAX
            }
            Message::Flush { files, .. } | Message::RecentlyWritten { files, .. } => files.len() <= PAGE_MAX,
            Message::Returned(returns) => returns.len() <= PAGE_MAX,
            _ => true,
        }
    }
}

/// The handler for [`Topic::Kept`].
struct DelegationHandler(Arc<Coherence>);

#[async_trait]
impl Handler for DelegationHandler {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let message = decode(&message, MESSAGE_MAX).filter(Message::is_in_bounds)?;
        Some(encode(&self.0.handle_delegation_message(from, message).await))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of two releases exchange these responses during an upgrade.
    #[test]
    fn response_variant_numbers_are_stable() {
        let records = Response::Records { records: Vec::new(), is_complete: true, write_hint: false, number: 0 };
        let responses = [
            Response::Done,
            Response::Refused,
            Response::ClientAbsent,
            records,
            Response::Files(Vec::new()),
            Response::Registered(0),
        ];
        let at = encode(&()).len();
        assert_eq!(responses.map(|response| encode(&response)[at]), [0, 1, 2, 3, 4, 5]);
    }
}
