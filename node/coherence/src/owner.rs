//! The file owner's state machine: grants, peer leases, invalidation before mutations, and handoffs.
//!
//! Invariants: no grant is issued during a mutation, and a mutation is ready only when all grants are invalidated.
//! Neither a grant nor a mutation is accepted without a node lease, for another node's file, or for a moved file before
//! its former owners have completed the handoff.

mod admission;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ahash::HashMap;
use forebay_meta::state::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

use self::admission::Intent;
pub(crate) use self::admission::{Admission, IntentId, IntentRequest, PendingInvalidation, Readiness};
use super::{DRIFT_MS, PEER_LEASE_MS, last_change::LastChangeTimes, ownership::Ownership, writer::Writer};

/// Maximum number of grants over all holders, at about 200 bytes each. Beyond it, responses carry no grant.
const GRANTS_MAX: usize = 512 << 10;

/// A grant holder's request to renew its peer lease, sent once per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub from: NodeId,
    /// The incarnation of the sender's peer lease, if it has one.
    pub incarnation: Option<u64>,
    /// The sender's ring epoch.
    pub epoch: u64,
}

/// The reply to a [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatReply {
    /// The peer lease is renewed. Only grants that were issued under this incarnation are valid.
    Lease {
        /// Increases when earlier grants are void.
        incarnation: u64,
        /// The duration, counted from when the heartbeat was sent.
        valid_ms: u64,
    },
    Refused(Refusal),
}

/// Why a node refuses to act as the file owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Its node lease has expired.
    NoLease,
    /// The caller's ring is older than the owner's, which has this epoch.
    StaleRing(u64),
    /// The owner's own ring is older than the caller's.
    Behind,
    /// The file is another node's.
    NotOwner,
    /// Former owners have not completed the handoff.
    Settling,
    /// The file is being mutated. Retry afterwards.
    Busy,
}

/// Whether a response about a file carries a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// The response is valid until invalidated, while the peer lease with this incarnation lasts.
    Believe {
        /// The incarnation of the peer lease.
        incarnation: u64,
    },
    Once,
    /// The request is refused.
    Refused(Refusal),
}

/// Identifies a mutation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MutationId(pub u64);

/// The result of [`Owner::begin`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BeginOutcome {
    /// No grant exists, so the mutation may proceed.
    Ready(MutationId),
    /// These nodes' grants must be invalidated. [`Owner::acknowledged`] or [`Owner::tick`] reports when all are.
    Recall(MutationId, Vec<NodeId>),
    /// The mutation was not started.
    Refused(Refusal),
}

#[derive(Clone, Debug, Default)]
struct PeerLease {
    incarnation: u64,
    until: u64,
    /// The ring epoch that the holder has acknowledged.
    epoch: u64,
    /// The holder's grants, each with the number of the latest request that obtained it.
    files: HashMap<FileKey, u64>,
}

#[derive(Clone, Debug, Default)]
struct FileState {
    holders: BTreeSet<NodeId>,
    mutation: Option<MutationId>,
}

/// The period in which a file has no new grants. All concurrent write intents on the file share it.
#[derive(Clone, Debug)]
struct Mutation {
    file: FileKey,
    waiting: BTreeSet<NodeId>,
    ready: bool,
    /// Another node may have owned the file since the mutation began.
    moved: bool,
    intents: Vec<Intent>,
}

/// One node's state as a file owner.
#[derive(Clone, Debug)]
pub struct Owner {
    me: NodeId,
    /// When this process started. Peer leases from an earlier process may last for one more lease period.
    started: u64,
    /// There may have been earlier processes of this node.
    has_earlier_boot: bool,
    lease_until: u64,
    ring: Ownership,
    /// Former owners that have not completed the handoff.
    pending_handoffs: BTreeSet<NodeId>,
    /// The last converged ring and those since. A file that this node owned in all of them needs no handoff.
    recent_rings: Vec<Ownership>,
    leases: BTreeMap<NodeId, PeerLease>,
    /// All grant holders use the current ring. This stays true until the next ring change, because new peer leases
    /// start with the current ring.
    is_ring_acked: bool,
    files: HashMap<FileKey, FileState>,
    mutations: BTreeMap<MutationId, Mutation>,
    writer: Writer,
    last_change: LastChangeTimes,
    grants: usize,
    next_incarnation: u64,
    next_mutation: u64,
    next_intent: u64,
    /// The number of handovers of delegation records in progress.
    handovers: u32,
}

impl Owner {
    /// Creates the state of a new process, without a ring. `incarnation` must exceed all that earlier processes of the
    /// node issued.
    pub fn new(me: NodeId, incarnation: u64, now: u64) -> Owner {
        let ring = Ownership { epoch: 0, members: BTreeSet::new(), placement: Arc::new(|_| None) };
        Owner {
            me,
            started: now,
            has_earlier_boot: true,
            lease_until: 0,
            ring,
            pending_handoffs: BTreeSet::new(),
            recent_rings: Vec::new(),
            leases: BTreeMap::new(),
            is_ring_acked: false,
            files: HashMap::default(),
            mutations: BTreeMap::new(),
            writer: Writer::default(),
            last_change: LastChangeTimes::default(),
            grants: 0,
            next_incarnation: incarnation,
            next_mutation: 1,
            next_intent: 1,
            handovers: 0,
        }
    }

    /// Records a renewal of the node lease for `valid_ms`, counted from `sent`, when the request was sent.
    pub fn renew_lease(&mut self, sent: u64, valid_ms: u64) {
        self.lease_until = self.lease_until.max(sent + valid_ms);
        self.writer.lease_renewed(sent, self.lease_until);
    }

    /// Ends the node lease, because the metadata store declared the node failed or the node gave the lease up.
    pub(crate) fn lease_lost(&mut self) {
        self.lease_until = 0;
        self.writer.lease_lost();
    }

    /// Whether the node lease is valid.
    pub fn has_lease(&self, now: u64) -> bool {
        now < self.lease_until
    }

    /// The epoch of the ring in use.
    pub fn epoch(&self) -> u64 {
        self.ring.epoch
    }

    /// Switches to a new ring. If rings were skipped, every file counts as moved.
    ///
    /// `former` are the possible former owners whose leases may still last: all nodes that have neither failed nor
    /// left. This node also waits for itself, because its grant holders may have missed that a file moved away and
    /// back.
    pub(crate) fn ring_changed(&mut self, ring: Ownership, former: &BTreeSet<NodeId>) {
        if ring.epoch <= self.ring.epoch {
            return;
        }
        if self.pending_handoffs.is_empty() {
            self.recent_rings.clear();
        }
        self.recent_rings.push(self.ring.clone());
        let skipped = ring.epoch > self.ring.epoch + 1;
        if skipped {
            self.recent_rings.push(Ownership {
                epoch: ring.epoch - 1,
                members: BTreeSet::new(),
                placement: Arc::new(|_| None),
            });
        }
        self.pending_handoffs.extend(former.iter().copied());
        self.pending_handoffs.insert(self.me);
        self.ring = ring;
        self.is_ring_acked = false;
        self.last_change.ring_changed();
        let (me, owner_of) = (self.me, self.ring.placement.clone());
        self.writer.ring_changed(&self.ring, skipped);
        for mutation in self.mutations.values_mut() {
            mutation.moved |= skipped || owner_of(mutation.file) != Some(me);
        }
        // Holders drop these grants when they switch rings. Until they have, the handoff is not complete.
        self.files.retain(|file, state| {
            let stays = !skipped && owner_of(*file) == Some(me) || state.mutation.is_some();
            if !stays {
                self.grants -= state.holders.len();
                for holder in &state.holders {
                    self.leases.get_mut(holder).map(|lease| lease.files.remove(file));
                }
            }
            stays
        });
    }

    /// Records that a former owner has completed the handoff for `epoch`. An epoch older than the ring's is ignored.
    pub fn handoff_completed_by(&mut self, node: NodeId, epoch: u64) {
        if epoch >= self.ring.epoch {
            self.pending_handoffs.remove(&node);
        }
    }

    /// Stops waiting for a node that the metadata store declared failed. None of its grants is valid.
    pub(crate) fn node_failed(&mut self, node: NodeId) {
        self.pending_handoffs.remove(&node);
    }

    /// The other nodes whose handoff is outstanding.
    pub fn pending_handoffs(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.pending_handoffs.iter().copied().filter(|node| *node != self.me)
    }

    /// Whether the ring has converged: no handoff is outstanding.
    pub fn is_converged(&self) -> bool {
        self.pending_handoffs.is_empty()
    }

    /// Whether this node may serve a file from its cache as the file owner: it has a lease, and no mutation is in
    /// flight.
    pub fn can_serve(&self, file: FileKey, now: u64) -> bool {
        self.has_lease(now)
            && self.owns_in_ring(file)
            && self.files.get(&file).is_none_or(|state| state.mutation.is_none())
    }

    /// Whether this node has a lease, owns the file, and knows of all grants for it.
    pub(crate) fn acts_as_owner(&self, file: FileKey, now: u64) -> bool {
        self.has_lease(now) && self.check_ownership(file).is_ok()
    }

    /// Returns for how many milliseconds a file of this node has been unchanged, or `None` if it cannot be delegated
    /// now.
    pub(crate) fn can_delegate(&mut self, file: FileKey, now: u64) -> Option<u64> {
        let is_eligible = self.can_serve(file, now) && self.check_ownership(file).is_ok();
        match is_eligible {
            // Before the ring has converged, another node may have owned the file recently.
            true if self.is_converged() => Some(self.last_change.unchanged_ms(file, now)),
            true => Some(0),
            false => None,
        }
    }

    /// Whether another node has a valid grant for the file.
    pub(crate) fn has_grants(&self, file: FileKey, now: u64) -> bool {
        let has_lease = |node: &NodeId| self.leases.get(node).is_some_and(|lease| now < lease.until);
        self.files.get(&file).is_some_and(|state| state.holders.iter().any(has_lease))
    }

    /// Records the start of a handover of delegation records, for which the handoff waits.
    pub(crate) fn begin_handover(&mut self) {
        self.handovers = self.handovers.saturating_add(1);
    }

    /// Records the end of a handover of delegation records.
    pub(crate) fn end_handover(&mut self) {
        self.handovers = self.handovers.saturating_sub(1);
    }

    /// The mutation of a file that is in flight.
    pub(crate) fn mutation_in_flight(&self, file: FileKey) -> Option<MutationId> {
        self.files.get(&file).and_then(|state| state.mutation)
    }

    /// Withdraws a holder's grant if it came from a request before `number`. The holder has dropped those itself.
    pub fn grant_dropped(&mut self, holder: NodeId, file: FileKey, number: u64) {
        if self.leases.get(&holder).and_then(|lease| lease.files.get(&file)).is_some_and(|granted| *granted < number) {
            self.withdraw(holder, file);
        }
    }

    /// This node's state as a writer.
    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    /// This node's state as a writer, for recording its clients' mutations.
    pub fn writer_mut(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// Whether this node has completed the handoff: no grant or write intent remains for a file that it no longer owns,
    /// its delegation records are handed over, and the source has executed its clients' mutations under former owners.
    pub fn is_handoff_complete(&self, now: u64) -> bool {
        let owns = |file: FileKey| (self.ring.placement)(file) == Some(self.me);
        self.earlier_leases_expired(now)
            && self.handovers == 0
            && self.writer.is_handoff_ready(now)
            && (self.is_ring_acked || self.all_acked_ring(now))
            && self.mutations.values().all(|mutation| owns(mutation.file))
    }

    fn all_acked_ring(&self, now: u64) -> bool {
        !self.leases.values().any(|lease| lease.epoch < self.ring.epoch && now < lease.until)
    }

    /// Whether all peer leases from an earlier process of this node have expired.
    fn earlier_leases_expired(&self, now: u64) -> bool {
        !self.has_earlier_boot || now >= self.started + PEER_LEASE_MS + DRIFT_MS
    }

    /// Whether this is the node's first process.
    pub(crate) fn is_first_boot(&self) -> bool {
        !self.has_earlier_boot
    }

    /// Records that this is the node's first process, so the handoff need not wait for earlier peer leases.
    pub fn mark_first_boot(&mut self) {
        self.has_earlier_boot = false;
    }

    /// Records that `node` uses the ring of `epoch` and has thus dropped the grants of moved files. A node that has
    /// left the ring receives no heartbeats and learns this only here.
    pub fn ring_acked_by(&mut self, node: NodeId, epoch: u64) {
        if let Some(lease) = self.leases.get_mut(&node) {
            lease.epoch = lease.epoch.max(epoch);
        }
    }

    /// Handles a heartbeat. An unexpired peer lease keeps its incarnation whatever the heartbeat says, because the
    /// heartbeat may be delayed and the grants may still be in use.
    pub fn heartbeat(&mut self, heartbeat: Heartbeat, now: u64) -> HeartbeatReply {
        if let Err(refusal) = self.check_lease_and_epoch(heartbeat.epoch, now) {
            return HeartbeatReply::Refused(refusal);
        }
        let valid_ms = PEER_LEASE_MS.min(self.lease_until - now);
        if self.leases.get(&heartbeat.from).is_none_or(|lease| lease.until <= now) {
            self.remove_holder(heartbeat.from);
            self.next_incarnation += 1;
        }
        let incarnation = self.next_incarnation;
        let new_lease = || PeerLease { incarnation, ..PeerLease::default() };
        let lease = self.leases.entry(heartbeat.from).or_insert_with(new_lease);
        lease.until = lease.until.max(now + valid_ms + DRIFT_MS);
        lease.epoch = lease.epoch.max(heartbeat.epoch);
        HeartbeatReply::Lease { incarnation: lease.incarnation, valid_ms }
    }

    /// Decides whether `from`, which uses the ring of `epoch`, gets a grant for a file. The response MUST contain the
    /// attributes that the file owner has at this very moment. `number` is the request's, from [`super::GrantRequest`].
    pub fn grant(&mut self, from: NodeId, epoch: u64, file: FileKey, number: u64, now: u64) -> Grant {
        let checked = self.check_lease_and_epoch(epoch, now).and_then(|()| self.check_ownership(file));
        if let Err(refusal) = checked {
            return Grant::Refused(refusal);
        }
        let state = self.files.entry(file).or_default();
        if state.mutation.is_some() {
            return Grant::Refused(Refusal::Busy);
        }
        match self.leases.get_mut(&from).filter(|lease| now < lease.until) {
            Some(lease) if from != self.me && self.grants < GRANTS_MAX => {
                if state.holders.insert(from) {
                    self.grants += 1;
                }
                let latest = lease.files.entry(file).or_insert(number);
                *latest = number.max(*latest);
                Grant::Believe { incarnation: lease.incarnation }
            }
            _ => {
                self.remove_if_idle(file);
                Grant::Once
            }
        }
    }

    /// Begins a mutation for node `writer`, which has dropped its grants from requests before `number`. Also used for
    /// an out-of-band change that the file owner has just detected.
    pub fn begin(&mut self, writer: NodeId, epoch: u64, file: FileKey, number: u64, now: u64) -> BeginOutcome {
        let checked = self.check_lease_and_epoch(epoch, now).and_then(|()| self.check_ownership(file));
        if let Err(refusal) = checked {
            return BeginOutcome::Refused(refusal);
        }
        if self.files.get(&file).is_some_and(|state| state.mutation.is_some()) {
            return BeginOutcome::Refused(Refusal::Busy);
        }
        self.grant_dropped(writer, file, number);
        let id = MutationId(self.next_mutation);
        self.next_mutation += 1;
        let state = self.files.entry(file).or_default();
        state.mutation = Some(id);
        let has_lease = |holder: &&NodeId| self.leases.get(holder).is_some_and(|lease| now < lease.until);
        let waiting: BTreeSet<NodeId> = state.holders.iter().filter(has_lease).copied().collect();
        let holders: Vec<NodeId> = waiting.iter().copied().collect();
        self.mutations
            .insert(id, Mutation { file, ready: waiting.is_empty(), waiting, moved: false, intents: Vec::new() });
        if holders.is_empty() { BeginOutcome::Ready(id) } else { BeginOutcome::Recall(id, holders) }
    }

    /// Whether a mutation still waits for this holder to acknowledge the invalidation.
    pub(crate) fn waits_for(&self, id: MutationId, holder: NodeId) -> bool {
        self.mutations.get(&id).is_some_and(|mutation| mutation.waiting.contains(&holder))
    }

    /// Records that a holder has acknowledged the invalidation. Returns whether that made the mutation ready.
    pub fn acknowledged(&mut self, id: MutationId, from: NodeId) -> bool {
        let Some(mutation) = self.mutations.get_mut(&id) else { return false };
        let file = mutation.file;
        if !mutation.waiting.remove(&from) {
            return false;
        }
        let ready = mutation.waiting.is_empty();
        mutation.ready |= ready;
        self.withdraw(from, file);
        ready
    }

    /// Expires peer leases and checks this node's own handoff. Returns the mutations that became ready.
    pub fn tick(&mut self, now: u64) -> Vec<MutationId> {
        let expired: Vec<NodeId> =
            self.leases.iter().filter(|(_, lease)| lease.until <= now).map(|(node, _)| *node).collect();
        let ready = expired.into_iter().flat_map(|node| self.departed(node)).collect();
        // Cached, because hundreds of nodes poll for it at once.
        self.is_ring_acked = self.is_ring_acked || self.all_acked_ring(now);
        if self.is_handoff_complete(now) {
            self.pending_handoffs.remove(&self.me);
        }
        ready
    }

    /// Drops all grants of a holder whose peer lease expired or that has left. Returns the mutations that became ready.
    pub fn departed(&mut self, node: NodeId) -> Vec<MutationId> {
        self.remove_holder(node);
        let mut ready = Vec::new();
        for (id, mutation) in &mut self.mutations {
            if mutation.waiting.remove(&node) && mutation.waiting.is_empty() {
                mutation.ready = true;
                ready.push(*id);
            }
        }
        ready
    }

    /// Whether a mutation may go to the source: it is ready, and this node is still the file owner.
    pub fn may_proceed(&self, id: MutationId, now: u64) -> bool {
        self.has_lease(now) && self.mutations.get(&id).is_some_and(|mutation| mutation.ready && !mutation.moved)
    }

    /// Ends a mutation, whatever its outcome. Returns `true` if this node was the file owner throughout, so that the
    /// mutation may be acknowledged and the source's reply cached.
    pub fn finish(&mut self, id: MutationId, now: u64) -> bool {
        let Some(mutation) = self.mutations.remove(&id) else { return false };
        self.last_change.record_change(mutation.file, now);
        if let Some(state) = self.files.get_mut(&mutation.file) {
            state.mutation = None;
        }
        let owns = self.owns_in_ring(mutation.file);
        if !owns {
            let holders = self.files.get(&mutation.file).map(|state| state.holders.clone()).unwrap_or_default();
            holders.into_iter().for_each(|holder| self.withdraw(holder, mutation.file));
        }
        self.remove_if_idle(mutation.file);
        mutation.ready && !mutation.moved && self.has_lease(now)
    }

    fn check_lease_and_epoch(&self, epoch: u64, now: u64) -> Result<(), Refusal> {
        if !self.has_lease(now) {
            return Err(Refusal::NoLease);
        }
        match epoch.cmp(&self.ring.epoch) {
            std::cmp::Ordering::Less => Err(Refusal::StaleRing(self.ring.epoch)),
            std::cmp::Ordering::Greater => Err(Refusal::Behind),
            std::cmp::Ordering::Equal => Ok(()),
        }
    }

    fn check_ownership(&self, file: FileKey) -> Result<(), Refusal> {
        if !self.owns_in_ring(file) {
            return Err(Refusal::NotOwner);
        }
        let stayed = || self.recent_rings.iter().all(|ring| (ring.placement)(file) == Some(self.me));
        if self.pending_handoffs.is_empty() || stayed() { Ok(()) } else { Err(Refusal::Settling) }
    }

    fn owns_in_ring(&self, file: FileKey) -> bool {
        (self.ring.placement)(file) == Some(self.me)
    }

    fn withdraw(&mut self, holder: NodeId, file: FileKey) {
        if self.files.get_mut(&file).is_some_and(|state| state.holders.remove(&holder)) {
            self.grants -= 1;
        }
        self.leases.get_mut(&holder).map(|lease| lease.files.remove(&file));
        self.remove_if_idle(file);
    }

    fn remove_holder(&mut self, holder: NodeId) {
        let Some(lease) = self.leases.remove(&holder) else { return };
        for file in lease.files.into_keys() {
            if self.files.get_mut(&file).is_some_and(|state| state.holders.remove(&holder)) {
                self.grants -= 1;
            }
            self.remove_if_idle(file);
        }
    }

    fn remove_if_idle(&mut self, file: FileKey) {
        if self.files.get(&file).is_some_and(|state| state.holders.is_empty() && state.mutation.is_none()) {
            self.files.remove(&file);
        }
    }
}
