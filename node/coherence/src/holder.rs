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
    ring::Ring,
};

/// Maximum number of grants, at about 64 bytes each. At the limit some are dropped, which costs a request on next use.
const BELIEVED_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
struct PairLease {
    incarnation: u64,
    until: u64,
}

#[derive(Debug, Clone, Copy)]
struct Believed {
    owner: NodeId,
    incarnation: u64,
    /// The number of the request that obtained the grant.
    number: u64,
}

/// The attribute requests and mutations in flight for one file.
#[derive(Clone, Debug, Default)]
struct UnderWay {
    asks: u32,
    changes: u32,
    /// Incremented by each invalidation.
    recalls: u64,
}

/// An attribute request in flight to a file owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ask {
    pub file: FileKey,
    /// From one sequence for all requests and mutations of this node.
    pub number: u64,
    /// The ring epoch under which the request was sent.
    pub epoch: u64,
    recalls: u64,
}

/// One node's state as a grant holder.
#[derive(Clone, Debug)]
pub struct Holder {
    me: NodeId,
    ring: Option<Ring>,
    pairs: BTreeMap<NodeId, PairLease>,
    believed: HashMap<FileKey, Believed>,
    under_way: HashMap<FileKey, UnderWay>,
    number: u64,
    /// Counts invalidations, including those for this node's own mutations.
    recalls: u64,
    /// When the next heartbeats are due.
    beat_at: u64,
}

impl Holder {
    /// Creates a holder without grants. `number` must exceed all that earlier processes of the node used.
    pub fn new(me: NodeId, number: u64) -> Holder {
        Holder {
            me,
            ring: None,
            pairs: BTreeMap::new(),
            believed: HashMap::default(),
            under_way: HashMap::default(),
            number,
            recalls: 0,
            beat_at: 0,
        }
    }

    /// The epoch of the ring in use, or 0 if there is none yet.
    pub fn epoch(&self) -> u64 {
        self.ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Switches to a new ring and drops the grants of moved files, or all grants if a ring was skipped. Only afterwards
    /// may a heartbeat acknowledge the ring.
    pub fn ring_changed(&mut self, ring: Ring) {
        if ring.epoch <= self.epoch() {
            return;
        }
        if ring.epoch > self.epoch() + 1 {
            self.believed.clear();
        }
        self.believed.retain(|file, believed| (ring.placement)(*file) == Some(believed.owner));
        self.ring = Some(ring);
        // Send heartbeats at once, because handoffs wait for this acknowledgement.
        self.beat_at = 0;
    }

    /// Returns the file owners to send a heartbeat to, or `None` if heartbeats are not due yet.
    pub fn beat(&mut self, now: u64) -> Option<Vec<NodeId>> {
        if now < self.beat_at {
            return None;
        }
        self.beat_at = now + HEARTBEAT_MS;
        let members = self.ring.iter().flat_map(|ring| ring.members.iter());
        Some(members.copied().filter(|node| *node != self.me).collect())
    }

    /// The heartbeat to send to an owner now.
    pub fn heartbeat(&self, owner: NodeId) -> Heartbeat {
        let incarnation = self.pairs.get(&owner).map(|pair| pair.incarnation);
        Heartbeat { from: self.me, incarnation, epoch: self.epoch() }
    }

    /// Applies the reply to the heartbeat that was sent at `sent`.
    pub fn heartbeat_answered(&mut self, owner: NodeId, sent: u64, reply: HeartbeatReply) {
        let HeartbeatReply::Lease { incarnation, valid_ms } = reply else { return };
        let until = sent + valid_ms;
        match self.pairs.get_mut(&owner) {
            // Ignore a reply that was overtaken by one with a newer incarnation.
            Some(pair) if pair.incarnation > incarnation => {}
            Some(pair) if pair.incarnation == incarnation => pair.until = pair.until.max(until),
            _ => drop(self.pairs.insert(owner, PairLease { incarnation, until })),
        }
    }

    /// Whether this node has a valid grant for the file.
    pub fn believes(&self, file: FileKey, now: u64) -> bool {
        self.believed(file, now).is_some()
    }

    /// Returns the number of the request that obtained the file's grant, if the grant is valid.
    pub fn believed(&self, file: FileKey, now: u64) -> Option<u64> {
        let believed = self.believed.get(&file)?;
        let pair = self.pairs.get(&believed.owner)?;
        (pair.incarnation == believed.incarnation && now < pair.until).then_some(believed.number)
    }

    /// Whether this node has an unexpired peer lease from `owner`.
    pub fn is_paired(&self, owner: NodeId, now: u64) -> bool {
        self.pairs.get(&owner).is_some_and(|pair| now < pair.until)
    }

    /// Returns two counters: one changes with each invalidation, the other with each new peer lease incarnation.
    /// Returns `None` unless this node has a peer lease from every other member.
    pub fn since(&self, now: u64) -> Option<(u64, u64)> {
        let mut others = self.ring.as_ref()?.members.iter().filter(|node| **node != self.me);
        let incarnations = self.pairs.values().fold(0_u64, |sum, pair| sum.wrapping_add(pair.incarnation));
        others.all(|node| self.is_paired(*node, now)).then_some((self.recalls, incarnations))
    }

    /// Begins an attribute request. Returns `None` while this node is mutating the file.
    pub fn ask(&mut self, file: FileKey) -> Option<Ask> {
        let epoch = self.epoch();
        let state = self.under_way.entry(file).or_default();
        if state.changes > 0 {
            return None;
        }
        state.asks += 1;
        let recalls = state.recalls;
        Some(Ask { file, number: self.next_number(), epoch, recalls })
    }

    /// Completes an attribute request and records the grant, if there is one.
    ///
    /// Returns `false` if the response must not be cached: it has no grant, or an invalidation, a local mutation or a
    /// ring change happened while the request was in flight.
    pub fn asked(&mut self, ask: Ask, grant: Option<(NodeId, u64)>) -> bool {
        let Some(state) = self.under_way.get_mut(&ask.file) else { return false };
        state.asks = state.asks.saturating_sub(1);
        let overtaken = state.recalls != ask.recalls || state.changes > 0;
        self.forget_if_idle(ask.file);
        let Some((owner, incarnation)) = grant else { return false };
        if overtaken || ask.epoch != self.epoch() || self.owner_of(ask.file) != Some(owner) {
            return false;
        }
        if self.believed.len() >= BELIEVED_MAX {
            let some: Vec<FileKey> = self.believed.keys().take(BELIEVED_MAX / 16).copied().collect();
            for file in some {
                self.believed.remove(&file);
            }
        }
        let news = Believed { owner, incarnation, number: ask.number };
        let known = self.believed.entry(ask.file).or_insert(news);
        // If responses were reordered, the later request wins.
        if known.number <= news.number {
            *known = news;
        }
        true
    }

    /// Invalidates a file's grant, at the file owner's request or before a local mutation.
    pub fn recall(&mut self, file: FileKey) {
        self.recalls += 1;
        self.believed.remove(&file);
        if let Some(state) = self.under_way.get_mut(&file) {
            state.recalls += 1;
        }
    }

    /// Invalidates a file's grant. Returns a number higher than that of every request whose grant is now void.
    pub fn forgets(&mut self, file: FileKey) -> u64 {
        self.recall(file);
        self.next_number()
    }

    /// Begins a local mutation and returns its number. The grant is dropped before the file owner is contacted.
    pub fn change_begins(&mut self, file: FileKey) -> u64 {
        self.under_way.entry(file).or_default().changes += 1;
        self.forgets(file)
    }

    /// Returns a number that is unique among this node's requests and mutations.
    pub fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Ends a local mutation.
    pub fn change_ends(&mut self, file: FileKey) {
        if let Some(state) = self.under_way.get_mut(&file) {
            state.changes = state.changes.saturating_sub(1);
        }
        self.forget_if_idle(file);
    }

    /// Whether this node is mutating the file.
    pub fn is_changing(&self, file: FileKey) -> bool {
        self.under_way.get(&file).is_some_and(|state| state.changes > 0)
    }

    /// The file owner in the ring that this node uses.
    pub fn owner_of(&self, file: FileKey) -> Option<NodeId> {
        self.ring.as_ref().and_then(|ring| (ring.placement)(file))
    }

    /// The number of grants.
    pub fn len(&self) -> usize {
        self.believed.len()
    }

    /// Whether there are no grants.
    pub fn is_empty(&self) -> bool {
        self.believed.is_empty()
    }

    fn forget_if_idle(&mut self, file: FileKey) {
        if self.under_way.get(&file).is_some_and(|state| state.asks == 0 && state.changes == 0) {
            self.under_way.remove(&file);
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
        let mut holder = Holder::new(ME, 0);
        assert_eq!(holder.since(0), None, "there is no ring");
        holder.ring_changed(Ring { epoch: 1, members: [ME, OTHER].into(), placement: Arc::new(|_| Some(OTHER)) });
        assert_eq!(holder.since(0), None, "there is no peer lease yet");
        let lease = |incarnation| HeartbeatReply::Lease { incarnation, valid_ms: 100 };
        holder.heartbeat_answered(OTHER, 0, lease(7));
        let first = holder.since(99).expect("there is a peer lease");
        let file = FileKey { fsid: 1, fileid: 2 };
        let ask = holder.ask(file).expect("no mutation is in flight");
        assert!(holder.asked(ask, Some((OTHER, 7))));
        holder.heartbeat_answered(OTHER, 50, lease(7));
        assert_eq!(
            (holder.since(100), holder.since(150)),
            (Some(first), None),
            "valid only while the peer lease lasts"
        );
        holder.recall(file);
        let recalled = holder.since(100);
        assert!(recalled.is_some() && recalled != Some(first));
        holder.change_begins(file);
        let changed = holder.since(100);
        assert!(changed.is_some() && changed != recalled);
        holder.heartbeat_answered(OTHER, 60, lease(8));
        assert!(holder.since(100).is_some() && holder.since(100) != changed, "the peer may have lost its grants");
    }
}
