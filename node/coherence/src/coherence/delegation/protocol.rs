//! The protocol of the delegation registry: registration, delegation recall, and the handling of peer messages.
//!
//! A delegation is recorded at the file's registry replicas before the client gets it, and a mutation waits for its
//! return. [`super::table`] stores the records, and a [`DelegationHost`] sends the callbacks to clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{CallError, Handler},
    peer_set::PeerSet,
    rpc::{self, Service},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::delegation::{
    ClaimedDelegations, ClientLocation, DelegationRecord, DelegationRegistry, DelegationReturn, RecallStatus,
    Registration,
};
use futures_util::future::join_all;

use super::{
    messages::{Message, PAGE_MAX, Response},
    table::{DelegationTable, RecordKey},
};
use crate::{
    coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT, Route},
    ring_history::replicas,
};

/// How long a registry request is retried, for example to a node that has just started or become a replica.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a lock request waits for the recall of a file's delegations.
const RECALL_ALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The records that one node has returned for a request.
pub(super) struct FetchedRecords {
    pub(super) records: Vec<DelegationRecord>,
    /// All pages arrived, and the node has lost no records.
    pub(super) is_complete: bool,
}

impl Coherence {
    /// The handler for [`Topic::Kept`](forebay_cluster::control::Topic::Kept).
    pub fn delegation_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        rpc::handler::<Message, _>(Arc::new(DelegationService(self.clone())))
    }

    async fn recall_all_for(&self, writer: NodeId, file: FileKey) -> bool {
        let deadline = Instant::now() + RECALL_ALL_TIMEOUT;
        // Without a lease, or before the handoff of the file, this node may lack records.
        while !self.inner.read().owner.acts_as_owner(file, self.now()) {
            if Instant::now() >= deadline || self.route(file) != Route::Mine {
                return false;
            }
            self.wait_to_retry().await;
        }
        self.registry.table.lock().start_cooldown(file, self.now());
        self.recall_delegations(file, writer, &mut Vec::new(), deadline).await
    }

    /// Recalls the delegations of a file that node `writer` is about to mutate. Returns `false` if some remain at
    /// `deadline`. `confirmed` collects the clients that `writer` has dealt with itself.
    pub(crate) async fn recall_delegations(
        &self,
        file: FileKey,
        writer: NodeId,
        confirmed: &mut Vec<u64>,
        deadline: Instant,
    ) -> bool {
        while self.registry.table.lock().waits_for_orphans(self.now()) && self.registry.host.are_strays() {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        loop {
            let mut records = self.registry.table.lock().delegations(file);
            records.retain(|record| !confirmed.contains(&record.client));
            if records.is_empty() {
                return true;
            }
            let homes = records.into_iter().map(|record| (self.home_node(&record), record));
            let (at_writer, others): (Vec<_>, Vec<_>) = homes.partition(|(home, _)| *home == writer);
            if !others.is_empty() {
                self.registry.table.lock().start_cooldown(file, self.now());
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
        match self.registry.host.whereabouts(record.client) {
            ClientLocation::At(node) => node,
            _ => record.home,
        }
    }

    /// Whether the mutating node has recalled its own client's delegation, or that client is the writer. A client that
    /// has just begun to migrate from there briefly has no home node.
    async fn confirm_local_recall(&self, writer: NodeId, record: &DelegationRecord) -> bool {
        let status = match writer == self.me {
            true => self.registry.host.sees_to(record),
            false => self
                .send(writer, &Message::ConfirmRecall(record.clone()), RPC_TIMEOUT)
                .await
                .map_or(RecallStatus::NotHere, Response::into_status),
        };
        self.resolve_recall(record, status)
    }

    /// Recalls a delegation. Returns whether it has been returned or revoked.
    pub(super) async fn recall_at_home(&self, home: NodeId, record: &DelegationRecord) -> bool {
        let status = match home == self.me {
            true => self.registry.host.take_back(record).await,
            false => self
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
        self.registry.table.lock().apply_return(DelegationReturn { file, client, number, is_revoked: false });
    }

    /// Whether the wait for a recalled delegation is over: its home node reports it returned, or the client has been
    /// removed or has been unreachable for too long.
    fn resolve_recall(&self, record: &DelegationRecord, status: RecallStatus) -> bool {
        let DelegationRecord { file, client, number, .. } = *record;
        if status != RecallStatus::NotHere {
            self.registry.table.lock().mark_reachable(file, client);
            return status == RecallStatus::Returned;
        }
        if self.registry.host.whereabouts(client) == ClientLocation::Gone {
            self.remove_record(record);
            return true;
        }
        let now = self.now();
        // Without a quorum no node can adopt the client, so its delegation is not revoked.
        let is_revoked =
            self.inner.read().owner.has_lease(now) && self.registry.table.lock().revoke_if_overdue(file, client, now);
        if is_revoked {
            tracing::warn!(client, "delegation revoked: no node has had its client while a mutation waited for it");
            self.returned(DelegationReturn { file, client, number, is_revoked: true });
        }
        is_revoked
    }

    /// Registers a delegation at this replica. Returns for how many milliseconds the file has been unchanged, or `None`
    /// if the delegation is refused.
    fn register_local(&self, epoch: u64, record: DelegationRecord) -> Option<u64> {
        let now = self.now();
        let mut inner = self.inner.write();
        let is_owner = inner.rings.owner_of(record.file) == Some(self.me);
        if inner.owner.epoch() != epoch {
            return None;
        }
        let unchanged = if is_owner { inner.owner.can_delegate(record.file, now)? } else { 0 };
        // Still under `inner`, so that a mutation that begins afterwards finds the record.
        let mut table = self.registry.table.lock();
        (table.can_delegate(record.file, now) && table.insert(record)).then_some(unchanged)
    }

    /// The other nodes that are serving or draining.
    pub(super) fn active_peers(&self) -> Vec<NodeId> {
        let inner = self.inner.read();
        let Some(view) = &inner.view else { return Vec::new() };
        PeerSet::Active.in_view(view).map(|(node, _)| node).collect()
    }

    pub(super) async fn send(&self, to: NodeId, message: &Message, timeout: Duration) -> Result<Response, CallError> {
        let response = self.exchange(to, message, timeout).await?;
        response.ok_or_else(|| CallError::Unknown("cannot decode the response".into()))
    }

    /// Like [`Coherence::send`], but retries until the node responds or leaves, or the timeout expires.
    pub(super) async fn send_with_retry(&self, to: NodeId, message: &Message) -> Option<Response> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.send(to, message, RPC_TIMEOUT).await {
                Ok(Response::Refused) | Err(_) => {}
                Ok(response) => return Some(response),
            }
            if Instant::now() >= deadline || !self.active_peers().contains(&to) {
                return None;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Fetches all pages of records from a peer.
    pub(super) async fn fetch_all_pages(
        &self,
        node: NodeId,
        request: impl Fn(Option<&DelegationRecord>) -> Message,
    ) -> FetchedRecords {
        let mut records = Vec::new();
        loop {
            let response = self.send_with_retry(node, &request(records.last())).await;
            let Some(Response::Records { records: page, is_complete, number, .. }) = response else {
                return FetchedRecords { records, is_complete: false };
            };
            self.registry.table.lock().advance_number(number);
            let is_last = page.len() < PAGE_MAX;
            records.extend(page);
            if is_last {
                return FetchedRecords { records, is_complete };
            }
        }
    }

    /// Notifies the nodes that have the records of returned delegations. A lost notification costs a needless recall, which
    /// reaches the client if it has migrated since.
    pub(crate) fn send_returns(self: &Arc<Self>) {
        let Some(batch) = self.registry.pending_returns.lock().take() else { return };
        let Some(ring) = self.ring() else { return };
        let mut by_node = BTreeMap::<NodeId, Vec<DelegationReturn>>::new();
        for &(entry, ref copies) in &batch.returns {
            self.registry.table.lock().apply_return(entry);
            let nodes: BTreeSet<_> = replicas(&ring, entry.file).chain(copies.iter().copied()).collect();
            let others = nodes.into_iter().filter(|node| *node != self.me);
            others.for_each(|node| by_node.entry(node).or_default().push(entry));
        }
        for (node, returns) in by_node {
            let (this, batch) = (self.clone(), batch.clone());
            tokio::spawn(async move {
                let _pending = batch;
                for page in returns.chunks(PAGE_MAX) {
                    let _ = this.send(node, &Message::Returned(page.to_vec()), RPC_TIMEOUT).await;
                }
            });
        }
    }

    /// Drops the records of clients that are no longer in the metadata store.
    pub(crate) fn prune_clients(&self) {
        let host = &self.registry.host;
        self.registry.table.lock().prune_clients(|client| host.whereabouts(client) != ClientLocation::Gone);
    }

    fn records_response(&self, table: &DelegationTable, records: Vec<DelegationRecord>) -> Response {
        Response::Records {
            records,
            is_complete: table.is_complete(self.now()),
            reserved: Default::default(),
            number: table.number(),
        }
    }

    async fn handle_delegation_message(&self, from: NodeId, message: Message) -> Response {
        match message {
            Message::Register { epoch, record, .. } => {
                self.wait_for_ring(epoch).await;
                let unchanged = if record.home == from { self.register_local(epoch, record) } else { None };
                unchanged.map_or(Response::Refused, Response::Registered)
            }
            Message::Replicate { epoch, records } => {
                // Under `inner`, so that the next ring change hands these records on. If the ring has changed already,
                // they belong to other replicas.
                let inner = self.inner.read();
                let mut table = self.registry.table.lock();
                Response::done(inner.owner.epoch() <= epoch && records.into_iter().all(|record| table.insert(record)))
            }
            Message::Returned(returns) => {
                let mut table = self.registry.table.lock();
                returns.into_iter().for_each(|entry| table.apply_return(entry));
                Response::Done
            }
            Message::Recall(record) => Response::from_status(self.registry.host.take_back(&record).await),
            Message::ConfirmRecall(record) => Response::from_status(self.registry.host.sees_to(&record)),
            Message::Claim { client, after } => {
                let mut table = self.registry.table.lock();
                let records = table.claim(client, from, after, PAGE_MAX);
                self.records_response(&table, records)
            }
            Message::CatchUp { epoch, after } => {
                self.wait_for_ring(epoch).await;
                match self.ring().filter(|ring| ring.epoch().0 >= epoch) {
                    Some(ring) => {
                        let is_new = self.inner.read().owner.is_first_boot();
                        let table = self.registry.table.lock();
                        let mut response =
                            self.records_response(&table, table.replica_page(&ring, from, after, PAGE_MAX));
                        // A node that is joining too has never had records, and so has lost none.
                        if let Response::Records { is_complete, .. } = &mut response {
                            *is_complete |= is_new && table.is_unfetched();
                        }
                        response
                    }
                    None => Response::Refused,
                }
            }
            Message::RecallAll { epoch, file } => {
                Response::done(self.owns(epoch, [file]).await && self.recall_all_for(from, file).await)
            }
        }
    }
}

#[async_trait]
impl DelegationRegistry for Coherence {
    async fn keep(&self, file: FileKey, client: u64, payload: Bytes) -> Option<Registration> {
        let (epoch, nodes) = {
            let inner = self.inner.read();
            (inner.owner.epoch(), replicas(inner.rings.latest()?, file).collect::<Vec<_>>())
        };
        let record = {
            let mut table = self.registry.table.lock();
            let number = table.next_number();
            let record = DelegationRecord {
                file,
                client,
                home: self.me,
                number,
                what: payload,
                reserved: Default::default(),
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
                    return self.register_local(epoch, record);
                }
                let message = Message::Register { epoch, record, reserved: Default::default() };
                match self.send(node, &message, RPC_TIMEOUT).await {
                    Ok(Response::Registered(unchanged)) => Some(unchanged),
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
        // A recall may remove the record before the return is sent.
        let copies =
            self.registry.table.lock().copies(RecordKey { client: returned.client, file: returned.file }).to_vec();
        self.registry.pending_returns.lock().push(returned, copies);
    }

    fn has_pending_returns(&self, client: u64) -> bool {
        !self.registry.pending_returns.lock().of(client).is_empty()
    }

    async fn flush_returns(&self, client: u64) {
        let batches = self.registry.pending_returns.lock().of(client);
        for batch in batches {
            self.returns_due.notify_one();
            batch.cancelled().await;
        }
    }

    async fn claim(&self, client: u64) -> ClaimedDelegations {
        let peers = self.active_peers();
        let others = peers.iter().map(|&node| {
            self.fetch_all_pages(node, move |last| Message::Claim { client, after: last.map(|record| record.file) })
        });
        let others = join_all(others).await;
        let mut table = self.registry.table.lock();
        let records = table.claim(client, self.me, None, usize::MAX);
        let own = FetchedRecords { records, is_complete: table.is_complete(self.now()) };
        let mut claimed = ClaimedDelegations { is_whole: true, ..ClaimedDelegations::default() };
        let mut by_file: BTreeMap<FileKey, (DelegationRecord, Vec<NodeId>)> = BTreeMap::new();
        for (node, FetchedRecords { records, is_complete }) in peers.into_iter().zip(others).chain([(self.me, own)]) {
            claimed.is_whole &= is_complete;
            for record in records {
                let (latest, copies) = by_file.entry(record.file).or_insert_with(|| (record.clone(), Vec::new()));
                copies.push(node);
                if record.number > latest.number || record.number == latest.number && record.is_revoked {
                    *latest = record;
                }
            }
        }
        for (record, copies) in by_file.into_values() {
            table.insert(record.clone());
            table.set_copies(RecordKey::of(&record), copies);
            claimed.kept.push(record);
        }
        claimed
    }

    async fn clear(&self, file: FileKey) -> bool {
        let node = match self.route(file) {
            Route::Mine => return self.recall_all_for(self.me, file).await,
            Route::At(node) => node,
            Route::Nobody => return false,
        };
        let message = Message::RecallAll { epoch: self.epoch(), file };
        self.send(node, &message, RECALL_ALL_TIMEOUT + RPC_TIMEOUT).await == Ok(Response::Done)
    }
}

struct DelegationService(Arc<Coherence>);

#[async_trait]
impl Service<Message> for DelegationService {
    async fn handle(&self, from: NodeId, message: Message) -> Option<Response> {
        if !message.is_in_bounds() {
            return None;
        }
        Some(self.0.handle_delegation_message(from, message).await)
    }
}
