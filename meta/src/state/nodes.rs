//! The cluster's nodes, their leases, and the ring of serving nodes.
//!
//! Invariants: a ring epoch always denotes the same members. A node is in the ring only while it is serving and its
//! lease is valid. A lease expires later in metadata store time than on the node's own clock.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

pub use forebay_proto::cluster::NodeId;
use serde::{Deserialize, Serialize};

use super::changes::{Bytes, Changes, Damaged, Table, decode_row, key_number, number_key};

/// The lifecycle state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// Registered and catching up, but not yet in the ring.
    Joining,
    Serving,
    /// Out of the ring, but still responding while it hands over its files and clients.
    Draining,
    /// The node's lease has expired. The node may return.
    Lost,
}

/// The information that a node registers when it joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    /// The NFS address, for clients and relaying peers.
    pub nfs: String,
    /// The address from which peers fetch chunks.
    pub peer: String,
    /// The address for all other peer requests, such as Raft and leases.
    pub control: String,
    /// The availability zone, or empty if there are no zones.
    pub zone: String,
    /// The node's share of the ring: its cache size in MiB.
    pub weight: u32,
    /// Whether the node is eligible to vote. Instances that can be reclaimed at short notice are not.
    pub may_vote: bool,
}

/// The replicated record of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub description: NodeDescription,
    pub state: NodeState,
    /// The boot epoch of the latest start, or 0 before the first.
    pub epoch: u32,
    /// Expiry of the node lease, in metadata store time.
    pub lease_until_ms: u64,
}

/// A ring, which assigns files to nodes: the serving nodes and their weights, in node ID order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingRecord {
    /// The ring epoch, incremented at each change of members.
    pub epoch: u64,
    /// Members and their weights.
    pub members: Vec<(NodeId, u32)>,
    /// When the ring took effect, in metadata store time.
    pub since_ms: u64,
}

/// The duration of a node lease, from the node's last contact with the leader.
pub const NODE_LEASE_MS: u64 = 3_000;
/// Maximum number of registered nodes.
pub const NODES_MAX: usize = 1_024;
/// Maximum number of stored node keys. Before cluster version 2 none is removed, so this limits the total admissions.
pub(crate) const ADMITTED_MAX: usize = 64 << 10;
/// The keys of this many of the newest nodes stay, since a node may be admitted and not have joined yet.
const RECENT_KEYS: u64 = 1_024;
/// Maximum length of a public key, larger than any in use.
const KEY_MAX: usize = 512;
/// Maximum length of an address, enough for any host name with a port.
const ADDRESS_MAX: usize = 300;

/// The prefixes of the keys of announced drains and stops in [`Table::Facts`].
pub(super) const DRAIN: &[u8] = b"drain/";
pub(super) const STOP: &[u8] = b"stop/";

fn fact_key(prefix: &[u8], id: NodeId) -> Vec<u8> {
    [prefix, &id.0.to_be_bytes()].concat()
}

/// Number of rings retained before the two latest.
const EARLIER_RINGS_MAX: usize = 14;

/// The rings before the two latest that this replica has seen, for readers that missed a ring change. They are neither
/// replicated nor stored on disk.
#[derive(Clone, Debug, Default)]
struct EarlierRings(VecDeque<Arc<RingRecord>>);

impl PartialEq for EarlierRings {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl Eq for EarlierRings {}

/// The node table and the two latest rings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    nodes: BTreeMap<NodeId, NodeRecord>,
    ring: RingRecord,
    previous: RingRecord,
    earlier: EarlierRings,
    /// IDs of admitted nodes, by public key.
    keys: BTreeMap<Vec<u8>, NodeId>,
    /// The nodes whose latest process has announced its drain.
    drains: BTreeSet<NodeId>,
    /// Those of them that will return with their data directories.
    stops: BTreeSet<NodeId>,
    /// The finalised cluster version.
    pub(super) version: Option<u32>,
    pub(super) floating: super::addresses::FloatingAddresses,
    pub(super) machines: super::machines::Machines,
    pub(crate) heads: super::heads::Heads,
    pub(crate) ring_tokens: super::ring_tokens::RingTokens,
}

impl Nodes {
    /// All nodes, in order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.nodes.iter().map(|(&id, record)| (id, record))
    }

    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&id)
    }

    /// Whether the node serves, and has not announced a drain.
    pub fn takes_clients(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|record| record.state == NodeState::Serving) && !self.has_announced_drain(id)
    }

    pub(crate) fn has_announced_drain(&self, id: NodeId) -> bool {
        self.drains.contains(&id)
    }

    /// Whether the node's latest process has drained, and has not announced its return.
    pub fn has_left(&self, id: NodeId) -> bool {
        let is_lost = self.node(id).is_some_and(|record| record.state == NodeState::Lost);
        is_lost && self.has_announced_drain(id) && !self.has_announced_stop(id)
    }

    pub fn has_announced_stop(&self, id: NodeId) -> bool {
        self.stops.contains(&id)
    }

    /// The name of each member's instance in its Auto Scaling group, or `None` if it is in no group.
    pub fn machines(&self) -> &BTreeMap<NodeId, Option<String>> {
        &self.machines.0
    }

    /// Returns the current ring.
    pub fn ring(&self) -> &RingRecord {
        &self.ring
    }

    /// Returns the previous ring, which identifies the former owners of files that have moved.
    pub fn previous_ring(&self) -> &RingRecord {
        &self.previous
    }

    /// Returns the rings before the previous one that this replica has seen, oldest first.
    pub fn earlier_rings(&self) -> impl Iterator<Item = &Arc<RingRecord>> {
        self.earlier.0.iter()
    }

    pub(super) fn join(
        &mut self,
        id: NodeId,
        description: NodeDescription,
        changes: &mut Changes,
    ) -> Result<(), &'static str> {
        let NodeDescription { nfs, peer, control, zone, .. } = &description;
        if [nfs, peer, control, zone].into_iter().any(|text| text.len() > ADDRESS_MAX) {
            return Err("an address is longer than 300 bytes");
        }
        if let Some(record) = self.nodes.get_mut(&id) {
            record.description = description;
        } else if self.nodes.len() < NODES_MAX {
            let record = NodeRecord { description, state: NodeState::Joining, epoch: 0, lease_until_ms: 0 };
            self.nodes.insert(id, record);
        } else {
            return Err("the cluster has reached its limit of 1024 nodes");
        }
        self.put(id, changes);
        Ok(())
    }

    /// Removes the keys of nodes that are no longer registered, except the `RECENT_KEYS` newest.
    pub(super) fn remove_old_keys(&mut self, changes: &mut Changes) {
        let newest = self.keys.values().max().map_or(0, |node| node.0);
        let is_old = |node: &NodeId| node.0 + RECENT_KEYS <= newest && !self.nodes.contains_key(node);
        for (key, _) in self.keys.extract_if(.., |_, node| is_old(node)) {
            changes.remove(Table::NodeKeys, key);
        }
    }

    /// Returns the ID of the node with this public key, assigning one if the key is new.
    pub(super) fn admit(&mut self, key: &Bytes, changes: &mut Changes) -> Result<NodeId, &'static str> {
        if let Some(node) = self.keys.get(&key.0) {
            return Ok(*node);
        }
        if key.0.len() > KEY_MAX {
            return Err("a public key is longer than 512 bytes");
        }
        if self.keys.len() >= ADMITTED_MAX {
            return Err("the limit of 65536 admitted nodes is reached; run `forebay upgrade finalize` to lift it");
        }
        // The newest key is never removed, so no id is given twice.
        let highest = self.keys.values().chain(self.nodes.keys()).max();
        let node = NodeId(highest.map_or(1, |node| node.0 + 1));
        changes.put(Table::NodeKeys, key.0.clone(), &node);
        self.keys.insert(key.0.clone(), node);
        Ok(node)
    }

    /// Records the start of a new process. The node leaves the ring until that process serves.
    pub(super) fn start(&mut self, id: NodeId, epoch: u32, now_ms: u64, changes: &mut Changes) {
        if let Some(record) = self.nodes.get_mut(&id) {
            self.floating.withdraw(id, changes);
            record.epoch = epoch;
            record.state = NodeState::Joining;
            // This bounds the grants of an earlier process, even if the new process fails.
            record.lease_until_ms = now_ms.saturating_add(NODE_LEASE_MS);
            self.put(id, changes);
            self.end_drain(id, changes);
            self.update_ring(now_ms, changes);
        }
    }

    /// Returns `false` unless `epoch` is the node's latest boot epoch.
    pub(super) fn announce_drain(&mut self, id: NodeId, epoch: u32, changes: &mut Changes) -> bool {
        let is_latest = self.node(id).is_some_and(|record| record.epoch == epoch);
        if is_latest && self.drains.insert(id) {
            changes.put(Table::Facts, fact_key(DRAIN, id), &id);
        }
        is_latest
    }

    /// As [`Nodes::announce_drain`], for a node that will return.
    pub(super) fn announce_stop(&mut self, id: NodeId, epoch: u32, changes: &mut Changes) -> bool {
        let is_latest = self.announce_drain(id, epoch, changes);
        if is_latest && self.stops.insert(id) {
            changes.put(Table::Facts, fact_key(STOP, id), &id);
        }
        is_latest
    }

    fn end_drain(&mut self, id: NodeId, changes: &mut Changes) {
        for (prefix, announced) in [(DRAIN, &mut self.drains), (STOP, &mut self.stops)] {
            if announced.remove(&id) {
                changes.remove(Table::Facts, fact_key(prefix, id));
            }
        }
    }

    /// Returns `false` if the node is not registered.
    pub(super) fn set_stores(&mut self, id: NodeId, stores: &[u64], now_ms: u64, changes: &mut Changes) -> bool {
        let is_registered = self.nodes.contains_key(&id);
        if is_registered {
            self.ring_tokens.set_stores(id, stores, now_ms, changes);
            self.ring_tokens.prune(|node| self.nodes.contains_key(&node), changes);
        }
        is_registered
    }

    /// Makes each node's ID its ring token for good, since it may have served.
    pub(super) fn fix_ring_tokens(&mut self, now_ms: u64, changes: &mut Changes) {
        self.nodes.keys().for_each(|id| self.ring_tokens.set_stores(*id, &[], now_ms, changes));
    }

    /// Sets a node's state. Returns `false` unless `epoch` is the node's latest boot epoch.
    pub(super) fn set_state(
        &mut self,
        id: NodeId,
        epoch: u32,
        state: NodeState,
        now_ms: u64,
        changes: &mut Changes,
    ) -> bool {
        let Some(record) = self.nodes.get_mut(&id).filter(|record| record.epoch == epoch) else { return false };
        record.state = state;
        if state == NodeState::Serving {
            record.lease_until_ms = now_ms.saturating_add(NODE_LEASE_MS);
        }
        self.put(id, changes);
        self.update_ring(now_ms, changes);
        true
    }

    /// Renews leases. An expired lease is not renewed: that node must request the serving state again.
    pub(super) fn renew(&mut self, nodes: &[(NodeId, u32)], now_ms: u64, changes: &mut Changes) {
        for &(id, epoch) in nodes {
            let Some(record) = self.nodes.get_mut(&id) else { continue };
            if record.epoch == epoch && record.state != NodeState::Lost {
                record.lease_until_ms = now_ms.saturating_add(NODE_LEASE_MS);
                self.put(id, changes);
            }
        }
    }

    /// Marks nodes with expired leases as lost and removes them from the ring.
    pub(super) fn expire(&mut self, now_ms: u64, changes: &mut Changes) {
        let has_lease = |record: &NodeRecord| record.epoch != 0 && record.state != NodeState::Lost;
        let expired = self.nodes.iter().filter(|(_, record)| has_lease(record) && record.lease_until_ms <= now_ms);
        let expired: Vec<NodeId> = expired.map(|(&id, _)| id).collect();
        for &id in &expired {
            self.nodes.get_mut(&id).expect("the ID came from this map").state = NodeState::Lost;
            self.put(id, changes);
        }
        if !expired.is_empty() {
            self.update_ring(now_ms, changes);
        }
    }

    pub(super) fn leave(&mut self, id: NodeId, now_ms: u64, changes: &mut Changes) {
        if self.nodes.remove(&id).is_some() {
            changes.remove(Table::Nodes, number_key(id.0));
            self.floating.withdraw(id, changes);
            self.machines.remove(id, changes);
            self.heads.remove(id, changes);
            self.ring_tokens.retire(id, now_ms, changes);
            self.end_drain(id, changes);
            self.update_ring(now_ms, changes);
        }
    }

    /// Starts a new ring epoch if the serving nodes or their weights differ from the current ring.
    pub(super) fn update_ring(&mut self, now_ms: u64, changes: &mut Changes) {
        let serving = self.nodes.iter().filter(|(_, record)| record.state == NodeState::Serving);
        let members: Vec<_> = serving.map(|(&id, record)| (id, record.description.weight)).collect();
        if members == self.ring.members {
            return;
        }
        let epoch = self.ring.epoch + 1;
        let before = std::mem::replace(&mut self.ring, RingRecord { epoch, members, since_ms: now_ms });
        self.earlier.0.push_back(Arc::new(std::mem::replace(&mut self.previous, before)));
        if self.earlier.0.len() > EARLIER_RINGS_MAX {
            self.earlier.0.pop_front();
        }
        changes.put(Table::Rings, number_key(1), &self.ring);
        changes.put(Table::Rings, number_key(0), &self.previous);
    }

    fn put(&self, id: NodeId, changes: &mut Changes) {
        changes.put(Table::Nodes, number_key(id.0), &self.nodes[&id]);
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.nodes.keys().for_each(|&id| self.put(id, changes));
        self.keys.iter().for_each(|(key, node)| changes.put(Table::NodeKeys, key.clone(), node));
        self.floating.rows(changes);
        self.machines.rows(changes);
        self.heads.rows(changes);
        self.ring_tokens.rows(changes);
        self.drains.iter().for_each(|id| changes.put(Table::Facts, fact_key(DRAIN, *id), id));
        self.stops.iter().for_each(|id| changes.put(Table::Facts, fact_key(STOP, *id), id));
        if let Some(version) = &self.version {
            changes.put(Table::Facts, super::version::VERSION, version);
        }
        if self.ring.epoch > 0 {
            changes.put(Table::Rings, number_key(0), &self.previous);
            changes.put(Table::Rings, number_key(1), &self.ring);
        }
    }

    pub(super) fn load_node(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let id = NodeId(key_number(Table::Nodes, key)?);
        self.nodes.insert(id, decode_row(Table::Nodes, value)?);
        Ok(())
    }

    pub(super) fn load_key(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        self.keys.insert(key.to_vec(), decode_row(Table::NodeKeys, value)?);
        Ok(())
    }

    pub(super) fn load_drain(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.drains.insert(decode_row(Table::Facts, value)?);
        Ok(())
    }

    pub(super) fn load_stop(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.stops.insert(decode_row(Table::Facts, value)?);
        Ok(())
    }

    pub(super) fn load_ring(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let ring = decode_row(Table::Rings, value)?;
        match key_number(Table::Rings, key)? {
            0 => self.previous = ring,
            1 => self.ring = ring,
            other => return Err(Damaged::Row { table: Table::Rings, what: format!("unknown ring key {other}") }),
        }
        Ok(())
    }

    /// The head at which a node sends mutations under a client owner.
    pub fn head(&self, node: NodeId, owner: &str) -> Option<super::heads::Head> {
        self.heads.of(node, owner)
    }

    /// The number from which a node's points in the ring derive.
    pub fn ring_token(&self, node: NodeId) -> u64 {
        self.ring_tokens.of(node)
    }
}
