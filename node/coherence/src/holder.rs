//! The grant holder's state machine: which files of other owners this node may serve from its cache.
//!
//! Invariants: a grant is valid only while its peer lease lasts, under the same incarnation, and while its issuer is
//! the file owner in this node's ring. A response that was in flight during an invalidation is used once and not
//! cached.

use std::collections::BTreeMap;

use ahash::HashMap;
use forebay_meta::state::{FileKey, NodeId};

use super::{
    HEARTBEAT_MS,
    owner::{Heartbeat, HeartbeatReply},
    ownership::Ownership,
};

/// Maximum number of grants, at about 64 bytes each. At the limit some are dropped, which costs a request on next use.
const GRANTS_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
struct PeerLease {
    incarnation: u64,
    until: u64,
}

#[derive(Debug, Clone, Copy)]
struct HeldGrant {
    owner: NodeId,
    incarnation: u64,
    /// The number of the request that obtained the grant.
    number: u64,
}

/// The attribute requests and mutations in flight for one file.
#[derive(Clone, Debug, Default)]
struct InFlight {
    requests: u32,
    mutations: u32,
    /// Incremented by each invalidation.
    invalidations: u64,
}

/// An attribute request in flight to a file owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrantRequest {
    pub file: FileKey,
    /// From one sequence for all requests and mutations of this node.
    pub number: u64,
    /// The ring epoch under which the request was sent.
    pub epoch: u64,
    invalidations: u64,
}

/// Counters that change whenever one of a holder's grants may have become invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrantGeneration {
    /// Changes with each invalidation.
    pub invalidations: u64,
    /// Changes with each new incarnation of a peer lease.
    pub incarnations: u64,
}

/// One node's state as a grant holder.
#[derive(Clone, Debug)]
pub struct GrantHolder {
    me: NodeId,
    ring: Option<Ownership>,
    leases: BTreeMap<NodeId, PeerLease>,
    grants: HashMap<FileKey, HeldGrant>,
    in_flight: HashMap<FileKey, InFlight>,
    number: u64,
    /// Counts invalidations, including those for this node's own mutations.
    invalidations: u64,
    /// When the next heartbeats are due.
    next_heartbeat: u64,
}

impl GrantHolder {
    /// Creates a holder without grants. `number` must exceed all that earlier processes of the node used.
    pub fn new(me: NodeId, number: u64) -> GrantHolder {
        GrantHolder {
            me,
            ring: None,
            leases: BTreeMap::new(),
            grants: HashMap::default(),
            in_flight: HashMap::default(),
            number,
            invalidations: 0,
            next_heartbeat: 0,
        }
    }

    /// The epoch of the ring in use, or 0 if there is none yet.
    pub fn epoch(&self) -> u64 {
        self.ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Switches to a new ring and drops the grants of moved files, or all grants if a ring was skipped. Only afterwards
    /// may a heartbeat acknowledge the ring.
    pub(crate) fn ring_changed(&mut self, ring: Ownership) {
        if ring.epoch <= self.epoch() {
            return;
        }
        if ring.epoch > self.epoch() + 1 {
            self.grants.clear();
        }
        self.grants.retain(|file, grant| (ring.placement)(*file) == Some(grant.owner));
        self.ring = Some(ring);
        // Send heartbeats at once, because handoffs wait for this acknowledgement.
        self.next_heartbeat = 0;
    }

    /// Returns the file owners to send a heartbeat to, or `None` if heartbeats are not due yet.
    pub fn heartbeats_due(&mut self, now: u64) -> Option<Vec<NodeId>> {
        if now < self.next_heartbeat {
            return None;
        }
        self.next_heartbeat = now + HEARTBEAT_MS;
        let members = self.ring.iter().flat_map(|ring| ring.members.iter());
        Some(members.copied().filter(|node| *node != self.me).collect())
    }

    /// The heartbeat to send to an owner now.
    pub fn heartbeat(&self, owner: NodeId) -> Heartbeat {
        let incarnation = self.leases.get(&owner).map(|lease| lease.incarnation);
        Heartbeat { from: self.me, incarnation, epoch: self.epoch() }
    }

    /// Applies the reply to the heartbeat that was sent at `sent`.
    pub fn on_heartbeat_reply(&mut self, owner: NodeId, sent: u64, reply: HeartbeatReply) {
        let HeartbeatReply::Lease { incarnation, valid_ms } = reply else { return };
        let until = sent + valid_ms;
        match self.leases.get_mut(&owner) {
            // Ignore a reply that was overtaken by one with a newer incarnation.
            Some(lease) if lease.incarnation > incarnation => {}
            Some(lease) if lease.incarnation == incarnation => lease.until = lease.until.max(until),
            _ => drop(self.leases.insert(owner, PeerLease { incarnation, until })),
        }
    }

    /// Returns the number of the request that obtained the file's grant, if the grant is valid.
    pub(crate) fn valid_grant(&self, file: FileKey, now: u64) -> Option<u64> {
        let grant = self.grants.get(&file)?;
        let lease = self.leases.get(&grant.owner)?;
        (lease.incarnation == grant.incarnation && now < lease.until).then_some(grant.number)
    }

    /// Whether this node has an unexpired peer lease from `owner`.
    pub(crate) fn has_peer_lease(&self, owner: NodeId, now: u64) -> bool {
        self.leases.get(&owner).is_some_and(|lease| now < lease.until)
    }

    /// Returns the current generation, or `None` unless this node has a peer lease from every other member.
    pub fn generation(&self, now: u64) -> Option<GrantGeneration> {
        let mut others = self.ring.as_ref()?.members.iter().filter(|node| **node != self.me);
        let incarnations = self.leases.values().fold(0_u64, |sum, lease| sum.wrapping_add(lease.incarnation));
        let generation = GrantGeneration { invalidations: self.invalidations, incarnations };
        others.all(|node| self.has_peer_lease(*node, now)).then_some(generation)
    }

    /// Begins an attribute request. Returns `None` while this node is mutating the file.
    pub fn begin_request(&mut self, file: FileKey) -> Option<GrantRequest> {
        let epoch = self.epoch();
        let state = self.in_flight.entry(file).or_default();
        if state.mutations > 0 {
            return None;
        }
        state.requests += 1;
        let invalidations = state.invalidations;
        Some(GrantRequest { file, number: self.next_number(), epoch, invalidations })
    }

    /// Completes an attribute request and records the grant, if there is one.
    ///
    /// Returns `false` if the response must not be cached: it has no grant, or an invalidation, a local mutation or a
    /// ring change happened while the request was in flight.
    pub fn finish_request(&mut self, request: GrantRequest, grant: Option<(NodeId, u64)>) -> bool {
        let Some(state) = self.in_flight.get_mut(&request.file) else { return false };
        state.requests = state.requests.saturating_sub(1);
        let overtaken = state.invalidations != request.invalidations || state.mutations > 0;
        self.remove_if_idle(request.file);
        let Some((owner, incarnation)) = grant else { return false };
        if overtaken || request.epoch != self.epoch() || self.owner_of(request.file) != Some(owner) {
            return false;
        }
        if self.grants.len() >= GRANTS_MAX {
            let victims: Vec<FileKey> = self.grants.keys().take(GRANTS_MAX / 16).copied().collect();
            for file in victims {
                self.grants.remove(&file);
            }
        }
        let new = HeldGrant { owner, incarnation, number: request.number };
        let entry = self.grants.entry(request.file).or_insert(new);
        // If responses were reordered, the later request wins.
        if entry.number <= new.number {
            *entry = new;
        }
        true
    }

    /// Invalidates a file's grant, at the file owner's request or before a local mutation.
    pub fn invalidate(&mut self, file: FileKey) {
        self.invalidations += 1;
        self.grants.remove(&file);
        if let Some(state) = self.in_flight.get_mut(&file) {
            state.invalidations += 1;
        }
    }

    /// Invalidates a file's grant. Returns a number higher than that of every request whose grant is now void.
    pub(crate) fn drop_grant(&mut self, file: FileKey) -> u64 {
        self.invalidate(file);
        self.next_number()
    }

    /// Begins a local mutation and returns its number. The grant is dropped before the file owner is contacted.
    pub fn begin_mutation(&mut self, file: FileKey) -> u64 {
        self.in_flight.entry(file).or_default().mutations += 1;
        self.drop_grant(file)
    }

    /// Returns a number that is unique among this node's requests and mutations.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Ends a local mutation.
    pub fn end_mutation(&mut self, file: FileKey) {
        if let Some(state) = self.in_flight.get_mut(&file) {
            state.mutations = state.mutations.saturating_sub(1);
        }
        self.remove_if_idle(file);
    }

    /// Whether this node is mutating the file.
    pub fn is_changing(&self, file: FileKey) -> bool {
        self.in_flight.get(&file).is_some_and(|state| state.mutations > 0)
    }

    /// The file owner in the ring that this node uses.
    pub fn owner_of(&self, file: FileKey) -> Option<NodeId> {
        self.ring.as_ref().and_then(|ring| (ring.placement)(file))
    }

    /// The number of grants.
    pub fn len(&self) -> usize {
        self.grants.len()
    }

    /// Whether there are no grants.
    pub fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    fn remove_if_idle(&mut self, file: FileKey) {
        if self.in_flight.get(&file).is_some_and(|state| state.requests == 0 && state.mutations == 0) {
            self.in_flight.remove(&file);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    #[test]
    fn coherence_stamp_changes_on_every_possible_invalidation() {
        let mut holder = GrantHolder::new(ME, 0);
        assert_eq!(holder.generation(0), None, "there is no ring");
        holder.ring_changed(Ownership { epoch: 1, members: [ME, OTHER].into(), placement: Arc::new(|_| Some(OTHER)) });
        assert_eq!(holder.generation(0), None, "there is no peer lease yet");
        let lease = |incarnation| HeartbeatReply::Lease { incarnation, valid_ms: 100 };
        holder.on_heartbeat_reply(OTHER, 0, lease(7));
        let first = holder.generation(99).expect("there is a peer lease");
        let file = FileKey { fsid: 1, fileid: 2 };
        let request = holder.begin_request(file).expect("no mutation is in flight");
        assert!(holder.finish_request(request, Some((OTHER, 7))));
        holder.on_heartbeat_reply(OTHER, 50, lease(7));
        assert_eq!(
            (holder.generation(100), holder.generation(150)),
            (Some(first), None),
            "valid only while the peer lease lasts"
        );
        holder.invalidate(file);
        let invalidated = holder.generation(100);
        assert!(invalidated.is_some() && invalidated != Some(first));
        holder.begin_mutation(file);
        let changed = holder.generation(100);
        assert!(changed.is_some() && changed != invalidated);
        holder.on_heartbeat_reply(OTHER, 60, lease(8));
        assert!(
            holder.generation(100).is_some() && holder.generation(100) != changed,
            "the peer may have lost its grants"
        );
    }
}
