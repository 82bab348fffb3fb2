//! The file owner's state machine: grants, peer leases, invalidation before mutations, and handoffs.
//!
//! Invariants: no grant is issued during a mutation, and a mutation is ready only when all grants are invalidated.
//! Neither a grant nor a mutation is accepted without a node lease, for another node's file, or for a moved file before
//! its former owners have completed the handoff.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ahash::HashMap;
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

use super::{DRIFT_MS, PAIR_LEASE_MS, own::OwnChanges, quiet::Quiet, ring::Ring};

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
pub enum Begun {
    /// No grant exists, so the mutation may proceed.
    Ready(MutationId),
    /// These nodes' grants must be invalidated. [`Owner::acknowledged`] or [`Owner::tick`] reports when all are.
    Recall(MutationId, Vec<NodeId>),
    /// The mutation was not started.
    Refused(Refusal),
}

#[derive(Clone, Debug, Default)]
struct Pair {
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

#[derive(Clone, Debug)]
struct Mutation {
    file: FileKey,
    waiting: BTreeSet<NodeId>,
    ready: bool,
    /// Another node may have owned the file since the mutation began.
    moved: bool,
}

/// One node's state as a file owner.
#[derive(Clone, Debug)]
pub struct Owner {
    me: NodeId,
    /// When this process started. Peer leases from an earlier process may last for one more lease period.
    began: u64,
    /// There may have been earlier processes of this node.
    has_past: bool,
    lease_until: u64,
    ring: Ring,
    /// Former owners that have not completed the handoff.
    settling: BTreeSet<NodeId>,
    /// The last converged ring and those since. A file that this node owned in all of them needs no handoff.
    unsettled: Vec<Ring>,
    pairs: BTreeMap<NodeId, Pair>,
    /// All grant holders use the current ring. This stays true until the next ring change, because new peer leases
    /// start with the current ring.
    is_seen: bool,
    files: HashMap<FileKey, FileState>,
    mutations: BTreeMap<MutationId, Mutation>,
    /// The mutations of this node's clients, at any file owner.
    own: OwnChanges,
    quiet: Quiet,
    grants: usize,
    next_incarnation: u64,
    next_mutation: u64,
    /// The number of handovers of delegation records in progress.
    handing_over: u32,
}

impl Owner {
    /// Creates the state of a new process, without a ring. `incarnation` must exceed all that earlier processes of the
    /// node issued.
    pub fn new(me: NodeId, incarnation: u64, now: u64) -> Owner {
        let ring = Ring { epoch: 0, members: BTreeSet::new(), placement: Arc::new(|_| None) };
        Owner {
            me,
            began: now,
            has_past: true,
            lease_until: 0,
            ring,
            settling: BTreeSet::new(),
            unsettled: Vec::new(),
            pairs: BTreeMap::new(),
            is_seen: false,
            files: HashMap::default(),
            mutations: BTreeMap::new(),
            own: OwnChanges::default(),
            quiet: Quiet::default(),
            grants: 0,
            next_incarnation: incarnation,
            next_mutation: 1,
            handing_over: 0,
        }
    }

    /// Records a renewal of the node lease for `valid_ms`, counted from `sent`, when the request was sent.
    pub fn leased(&mut self, sent: u64, valid_ms: u64) {
        if sent >= self.lease_until {
            self.own.lapse();
        }
        self.lease_until = self.lease_until.max(sent + valid_ms);
    }

    /// Ends the node lease, because the metadata store declared the node failed or the node gave the lease up.
    pub fn lease_lost(&mut self) {
        self.lease_until = 0;
        self.own.lapse();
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
    pub fn ring_changed(&mut self, ring: Ring, former: &BTreeSet<NodeId>) {
        if ring.epoch <= self.ring.epoch {
            return;
        }
        if self.settling.is_empty() {
            self.unsettled.clear();
        }
        self.unsettled.push(self.ring.clone());
        let left_out = ring.epoch > self.ring.epoch + 1;
        if left_out {
            self.unsettled.push(Ring {
                epoch: ring.epoch - 1,
                members: BTreeSet::new(),
                placement: Arc::new(|_| None),
            });
        }
        self.settling.extend(former.iter().copied());
        self.settling.insert(self.me);
        self.ring = ring;
        self.is_seen = false;
        self.quiet.ring_changed();
        let (me, placement) = (self.me, self.ring.placement.clone());
        self.own.ring_changed(&self.ring, left_out);
        for mutation in self.mutations.values_mut() {
            mutation.moved |= left_out || placement(mutation.file) != Some(me);
        }
        // Holders drop these grants when they switch rings. Until they have, the handoff is not complete.
        self.files.retain(|file, state| {
            let stays = !left_out && placement(*file) == Some(me) || state.mutation.is_some();
            if !stays {
                self.grants -= state.holders.len();
                for holder in &state.holders {
                    self.pairs.get_mut(holder).map(|pair| pair.files.remove(file));
                }
            }
            stays
        });
    }

    /// Records that a former owner has completed the handoff for `epoch`. An epoch older than the ring's is ignored.
    pub fn released_by(&mut self, node: NodeId, epoch: u64) {
        if epoch >= self.ring.epoch {
            self.settling.remove(&node);
        }
    }

    /// Stops waiting for a node that the metadata store declared failed. None of its grants is valid.
    pub fn lost(&mut self, node: NodeId) {
        self.settling.remove(&node);
    }

    /// The other nodes whose handoff is outstanding.
    pub fn settling(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.settling.iter().copied().filter(|node| *node != self.me)
    }

    /// Whether the ring has converged: no handoff is outstanding.
    pub fn is_settled(&self) -> bool {
        self.settling.is_empty()
    }

    /// Whether this node may serve a file from its cache as the file owner: it has a lease, and no mutation is in
    /// flight.
    pub fn may_tell(&self, file: FileKey, now: u64) -> bool {
        self.has_lease(now)
            && self.owns_in_ring(file)
            && self.files.get(&file).is_none_or(|state| state.mutation.is_none())
    }

    /// Whether this node has a lease, owns the file, and knows of all grants for it.
    pub(crate) fn acts_as_owner(&self, file: FileKey, now: u64) -> bool {
        self.has_lease(now) && self.owns(file).is_ok()
    }

    /// Returns for how many milliseconds a file of this node has been unchanged, or `None` if it cannot be delegated
    /// now.
    pub fn may_be_kept(&mut self, file: FileKey, now: u64) -> Option<u64> {
        let may = self.may_tell(file, now) && self.owns(file).is_ok();
        match may {
            // Before the ring has converged, another node may have owned the file recently.
            true if self.is_settled() => Some(self.quiet.lasts(file, now)),
            true => Some(0),
            false => None,
        }
    }

    /// Whether another node has a valid grant for the file.
    pub fn is_believed(&self, file: FileKey, now: u64) -> bool {
        let believes = |node: &NodeId| self.pairs.get(node).is_some_and(|pair| now < pair.until);
        self.files.get(&file).is_some_and(|state| state.holders.iter().any(believes))
    }

    /// Counts the start (1) or end (-1) of a handover of delegation records, for which the handoff waits.
    pub fn hands_over(&mut self, more: i32) {
        self.handing_over = self.handing_over.saturating_add_signed(more);
    }

    /// The mutation of a file that is in flight.
    pub fn under_way(&self, file: FileKey) -> Option<MutationId> {
        self.files.get(&file).and_then(|state| state.mutation)
    }

    /// Withdraws a holder's grant if it came from a request before `number`. The holder has dropped those itself.
    pub fn forgot(&mut self, holder: NodeId, file: FileKey, number: u64) {
        if self.pairs.get(&holder).and_then(|pair| pair.files.get(&file)).is_some_and(|asked| *asked < number) {
            self.withdraw(holder, file);
        }
    }

    /// Records that a local client's mutation goes to the source under a write intent at `owner`.
    pub fn change_goes_out(&mut self, number: u64, what: (FileKey, Vec<Bytes>), owner: NodeId, now: u64) {
        self.own.begin(number, what, owner, now);
    }

    /// Records that a mutation's write intent was requested no earlier than `asked`.
    pub fn change_is_held_since(&mut self, number: u64, asked: u64) {
        self.own.held_since(number, asked);
    }

    /// Whether a local mutation's write intent is still valid, so that the client may get its reply before the release.
    pub fn change_is_held(&self, number: u64, now: u64) -> bool {
        self.has_lease(now) && self.own.is_held(number, now)
    }

    /// Reuses a write intent for another mutation of the same object. Returns `false` if that needs a new intent.
    pub fn change_goes_out_again(&mut self, number: u64, now: u64) -> bool {
        self.has_lease(now) && self.own.again(number, now)
    }

    /// Records that the source has replied to a local mutation.
    pub fn change_is_made(&mut self, number: u64) {
        self.own.made(number);
    }

    /// Records that the file owner has learned of the end of a local mutation.
    pub fn change_is_known(&mut self, number: u64) {
        self.own.end(number);
    }

    /// Whether the source's state of an object, or of a name in a directory, may be served to this node's clients. It
    /// may not while it could reflect a local mutation whose write intent the file owner has dropped.
    pub fn may_show(&self, file: FileKey, name: Option<&[u8]>, now: u64) -> bool {
        let now = if self.has_lease(now) { now } else { u64::MAX };
        self.own.are_known(file, name, now)
    }

    /// Whether this node has completed the handoff: no grant or write intent remains for a file that it no longer owns,
    /// its delegation records are handed over, and the source has executed its clients' mutations under former owners.
    pub fn has_released(&self, now: u64) -> bool {
        let owns = |file: FileKey| (self.ring.placement)(file) == Some(self.me);
        self.outlasts_its_past(now)
            && self.handing_over == 0
            && self.own.have_settled(now)
            && (self.is_seen || self.is_seen_by_all(now))
            && self.mutations.values().all(|mutation| owns(mutation.file))
    }

    fn is_seen_by_all(&self, now: u64) -> bool {
        !self.pairs.values().any(|pair| pair.epoch < self.ring.epoch && now < pair.until)
    }

    /// Whether all peer leases from an earlier process of this node have expired.
    fn outlasts_its_past(&self, now: u64) -> bool {
        !self.has_past || now >= self.began + PAIR_LEASE_MS + DRIFT_MS
    }

    /// Whether this is the node's first process.
    pub fn has_no_past(&self) -> bool {
        !self.has_past
    }

    /// Records that this is the node's first process, so the handoff need not wait for earlier peer leases.
    pub fn is_first(&mut self) {
        self.has_past = false;
    }

    /// Records that `node` uses the ring of `epoch` and has thus dropped the grants of moved files. A node that has
    /// left the ring receives no heartbeats and learns this only here.
    pub fn seen_by(&mut self, node: NodeId, epoch: u64) {
        if let Some(pair) = self.pairs.get_mut(&node) {
            pair.epoch = pair.epoch.max(epoch);
        }
    }

    /// Handles a heartbeat. An unexpired peer lease keeps its incarnation whatever the heartbeat says, because the
    /// heartbeat may be delayed and the grants may still be in use.
    pub fn heartbeat(&mut self, heartbeat: Heartbeat, now: u64) -> HeartbeatReply {
        if let Err(refusal) = self.may_act(heartbeat.epoch, now) {
            return HeartbeatReply::Refused(refusal);
        }
        let valid_ms = PAIR_LEASE_MS.min(self.lease_until - now);
        if self.pairs.get(&heartbeat.from).is_none_or(|pair| pair.until <= now) {
            self.forget_holder(heartbeat.from);
            self.next_incarnation += 1;
        }
        let incarnation = self.next_incarnation;
        let fresh = || Pair { incarnation, ..Pair::default() };
        let pair = self.pairs.entry(heartbeat.from).or_insert_with(fresh);
        pair.until = pair.until.max(now + valid_ms + DRIFT_MS);
        pair.epoch = pair.epoch.max(heartbeat.epoch);
        HeartbeatReply::Lease { incarnation: pair.incarnation, valid_ms }
    }

    /// Decides whether `from`, which uses the ring of `epoch`, gets a grant for a file. The response MUST contain the
    /// attributes that the file owner has at this very moment. `number` is the request's, from [`super::Ask`].
    pub fn grant(&mut self, from: NodeId, epoch: u64, file: FileKey, number: u64, now: u64) -> Grant {
        let acting = self.may_act(epoch, now).and_then(|()| self.owns(file));
        if let Err(refusal) = acting {
            return Grant::Refused(refusal);
        }
        let state = self.files.entry(file).or_default();
        if state.mutation.is_some() {
            return Grant::Refused(Refusal::Busy);
        }
        match self.pairs.get_mut(&from).filter(|pair| now < pair.until) {
            Some(pair) if from != self.me && self.grants < GRANTS_MAX => {
                if state.holders.insert(from) {
                    self.grants += 1;
                }
                let latest = pair.files.entry(file).or_insert(number);
                *latest = number.max(*latest);
                Grant::Believe { incarnation: pair.incarnation }
            }
            _ => {
                self.forget_if_idle(file);
                Grant::Once
            }
        }
    }

    /// Begins a mutation for node `by`, which has dropped its grants from requests before `number`. Also used for an
    /// out-of-band change that the file owner has just detected.
    pub fn begin(&mut self, by: NodeId, epoch: u64, file: FileKey, number: u64, now: u64) -> Begun {
        let acting = self.may_act(epoch, now).and_then(|()| self.owns(file));
        if let Err(refusal) = acting {
            return Begun::Refused(refusal);
        }
        if self.files.get(&file).is_some_and(|state| state.mutation.is_some()) {
            return Begun::Refused(Refusal::Busy);
        }
        self.forgot(by, file, number);
        let id = MutationId(self.next_mutation);
        self.next_mutation += 1;
        let state = self.files.entry(file).or_default();
        state.mutation = Some(id);
        let believes = |holder: &&NodeId| self.pairs.get(holder).is_some_and(|pair| now < pair.until);
        let waiting: BTreeSet<NodeId> = state.holders.iter().filter(believes).copied().collect();
        let recall: Vec<NodeId> = waiting.iter().copied().collect();
        self.mutations.insert(id, Mutation { file, ready: waiting.is_empty(), waiting, moved: false });
        if recall.is_empty() { Begun::Ready(id) } else { Begun::Recall(id, recall) }
    }

    /// Whether a mutation still waits for this holder to acknowledge the invalidation.
    pub fn waits_for(&self, id: MutationId, holder: NodeId) -> bool {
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
        let over: Vec<NodeId> =
            self.pairs.iter().filter(|(_, pair)| pair.until <= now).map(|(node, _)| *node).collect();
        let ready = over.into_iter().flat_map(|node| self.departed(node)).collect();
        // Cached, because hundreds of nodes poll for it at once.
        self.is_seen = self.is_seen || self.is_seen_by_all(now);
        if self.has_released(now) {
            self.settling.remove(&self.me);
        }
        ready
    }

    /// Drops all grants of a holder whose peer lease expired or that has left. Returns the mutations that became ready.
    pub fn departed(&mut self, node: NodeId) -> Vec<MutationId> {
        self.forget_holder(node);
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
        self.quiet.changed(mutation.file, now);
        if let Some(state) = self.files.get_mut(&mutation.file) {
            state.mutation = None;
        }
        let owns = self.owns_in_ring(mutation.file);
        if !owns {
            let holders = self.files.get(&mutation.file).map(|state| state.holders.clone()).unwrap_or_default();
            holders.into_iter().for_each(|holder| self.withdraw(holder, mutation.file));
        }
        self.forget_if_idle(mutation.file);
        mutation.ready && !mutation.moved && self.has_lease(now)
    }

    fn may_act(&self, epoch: u64, now: u64) -> Result<(), Refusal> {
        if !self.has_lease(now) {
            return Err(Refusal::NoLease);
        }
        match epoch.cmp(&self.ring.epoch) {
            std::cmp::Ordering::Less => Err(Refusal::StaleRing(self.ring.epoch)),
            std::cmp::Ordering::Greater => Err(Refusal::Behind),
            std::cmp::Ordering::Equal => Ok(()),
        }
    }

    fn owns(&self, file: FileKey) -> Result<(), Refusal> {
        if !self.owns_in_ring(file) {
            return Err(Refusal::NotOwner);
        }
        let stayed = || self.unsettled.iter().all(|ring| (ring.placement)(file) == Some(self.me));
        if self.settling.is_empty() || stayed() { Ok(()) } else { Err(Refusal::Settling) }
    }

    fn owns_in_ring(&self, file: FileKey) -> bool {
        (self.ring.placement)(file) == Some(self.me)
    }

    fn withdraw(&mut self, holder: NodeId, file: FileKey) {
        if self.files.get_mut(&file).is_some_and(|state| state.holders.remove(&holder)) {
            self.grants -= 1;
        }
        self.pairs.get_mut(&holder).map(|pair| pair.files.remove(&file));
        self.forget_if_idle(file);
    }

    fn forget_holder(&mut self, holder: NodeId) {
        let Some(pair) = self.pairs.remove(&holder) else { return };
        for file in pair.files.into_keys() {
            if self.files.get_mut(&file).is_some_and(|state| state.holders.remove(&holder)) {
                self.grants -= 1;
            }
            self.forget_if_idle(file);
        }
    }

    fn forget_if_idle(&mut self, file: FileKey) {
        if self.files.get(&file).is_some_and(|state| state.holders.is_empty() && state.mutation.is_none()) {
            self.files.remove(&file);
        }
    }
}
