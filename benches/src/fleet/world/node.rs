//! A simulated node's lifecycle and periodic tasks.
//!
//! It drives the real state machines in the same order and at the same intervals as `forebay_coherence::coherence` and
//! `forebay_cluster::life`, and leaves all decisions to them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::Instant,
};

use forebay_cluster::{View, life};
use forebay_meta::{
    Command, Reply,
    state::{NODE_LEASE_MS, NodeId, NodeState},
};
use forebay_node::ring::{Ask, DRIFT_MS, HOLD_MAX_MS, Holder, MutationId, Owner, Rings, TICK_MS};
use forebay_proto::cluster::FileKey;

use super::{Event, World, millis};
use crate::fleet::{said::Said, store::LEADER};

/// A write intent registered at this file owner.
pub struct Change {
    pub file: FileKey,
    pub by: NodeId,
    pub operation: u64,
    pub since: u64,
}

pub struct Node {
    pub process: u32,
    pub owner: Owner,
    pub holder: Holder,
    pub rings: Rings,
    /// When each owned file was last revalidated.
    pub known: HashMap<FileKey, Instant>,
    pub changes: BTreeMap<MutationId, Change>,
    /// Client operations waiting for a peer, with the peer and any attribute request.
    pub waiting: BTreeMap<u64, (NodeId, Option<Ask>)>,
}

impl World {
    /// Starts the first process of a node that has caught up with the metadata store.
    pub fn begin(&mut self, node: NodeId) {
        let Reply::Epoch(process) = self.propose(node, Command::StartEpoch { node }) else { panic!("no epoch") };
        let first = u64::from(process) << 32;
        let mut owner = Owner::new(node, first, self.now);
        owner.is_first();
        let (holder, rings) = (Holder::new(node, first), Rings::default());
        let (known, changes, waiting) = (HashMap::new(), BTreeMap::new(), BTreeMap::new());
        self.nodes.insert(node, Node { process, owner, holder, rings, known, changes, waiting });
        // Stagger the nodes' timers.
        let (tick, life) = (self.random.below(TICK_MS), self.random.below(millis(life::HEARTBEAT)));
        self.at(tick, Event::Tick(node));
        self.at(life, Event::Life(node));
        if let Some(view) = self.store.view.clone() {
            self.at(0, Event::See(node, view));
        }
    }

    pub fn live(&mut self, node: NodeId) {
        let Some(process) = self.nodes.get(&node).map(|node| node.process) else { return };
        self.at(millis(life::HEARTBEAT), Event::Life(node));
        match node {
            LEADER => self.store.waiting.push((node, process, self.now)),
            _ => self.send(node, LEADER, Said::Renew { sent: self.now }),
        }
    }

    pub fn renewed(&mut self, id: NodeId, sent: u64, is_held: bool) {
        let Some(node) = self.nodes.get_mut(&id).filter(|_| is_held) else { return };
        node.owner.leased(sent, NODE_LEASE_MS - DRIFT_MS);
        let epoch = node.process;
        let state = self.store.state.nodes.node(id).map(|record| record.state);
        if matches!(state, Some(NodeState::Joining | NodeState::Lost)) {
            self.propose(id, Command::SetNodeState { node: id, epoch, state: NodeState::Serving });
        }
        self.round(id);
    }

    /// Applies a new view of the metadata store to a node.
    pub fn see(&mut self, id: NodeId, view: &View) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let view = View { me: id, epoch: node.process, ..view.clone() };
        let rings = &mut self.rings;
        let turned = Rings::turned(node.owner.epoch(), &view, |record| {
            if let Some(ring) = rings.get(&record.epoch).and_then(Weak::upgrade) {
                return Some(ring);
            }
            let ring = Rings::make(record)?;
            rings.retain(|_, ring| ring.strong_count() > 0);
            rings.insert(record.epoch, Arc::downgrade(&ring));
            Some(ring)
        });
        self.most_rings = self.most_rings.max(rings.len());
        let (has_turned, before) = (!turned.is_empty(), node.owner.epoch());
        self.tally.left_out += u64::from(before > 0 && view.ring.epoch > before + turned.len() as u64);
        let ready = node.rings.follow(&view, turned, &mut node.owner, &mut node.holder);
        let is_lost = |by: NodeId| view.nodes.get(&by).is_none_or(|record| record.state == NodeState::Lost);
        let lost: Vec<MutationId> =
            node.changes.iter().filter(|(_, change)| is_lost(change.by)).map(|(held, _)| *held).collect();
        for held in lost {
            node.changes.remove(&held);
            node.owner.finish(held, self.now);
        }
        let waiting: Vec<u64> = if has_turned { node.waiting.keys().copied().collect() } else { Vec::new() };
        ready.into_iter().for_each(|held| self.ready(id, held));
        self.round(id);
        // A pending request may have gone to a former file owner.
        waiting.into_iter().for_each(|operation| self.anew(operation));
    }

    /// Expires write intents, and sends the heartbeats and handoff requests that are due.
    pub fn round(&mut self, id: NodeId) {
        let (now, instant) = (self.now, self.instant());
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let ready = node.owner.tick(now);
        let is_over = |(held, change): (&MutationId, &Change)| (now > change.since + HOLD_MAX_MS).then_some(*held);
        let over: Vec<MutationId> = node.changes.iter().filter_map(is_over).collect();
        for held in over {
            // The write intent has timed out.
            node.changes.remove(&held);
            node.owner.finish(held, now);
        }
        if node.owner.is_settled() {
            node.rings.settled(instant);
        }
        let epoch = node.owner.epoch();
        let owners = node.holder.beat(now).unwrap_or_default();
        let beats: Vec<_> = owners.into_iter().map(|owner| (owner, node.holder.heartbeat(owner))).collect();
        let former: Vec<NodeId> = node.owner.settling().collect();
        ready.into_iter().for_each(|held| self.ready(id, held));
        for (owner, heartbeat) in beats {
            self.send(id, owner, Said::Heartbeat { heartbeat, sent: now });
        }
        former.into_iter().for_each(|former| self.send(id, former, Said::Release { epoch }));
    }
}
