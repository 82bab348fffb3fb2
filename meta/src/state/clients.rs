//! The client recovery database: each client that holds state, its home node, and whether it may reclaim.
//!
//! Invariants: there is one record per client owner and per client ID; a client moves only if the command names its
//! current home.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::changes::{Bytes, Changes, Damaged, Table, decode_row, key_number, number_key};
use super::nodes::NodeId;

/// The node process that holds a client's sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Home {
    pub node: NodeId,
    /// The boot epoch of the process.
    pub epoch: u32,
}

impl Home {
    /// No home: the previous home released the client gracefully, and any node may adopt it.
    pub const NONE: Self = Self { node: NodeId(0), epoch: 0 };
}

/// The replicated record of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// `co_ownerid`, which is stable across client restarts.
    pub owner: Bytes,
    /// The client ID. Its upper 32 bits are the boot epoch that issued it.
    pub clientid: u64,
    /// `co_verifier`. It changes when the client restarts, which leaves nothing to reclaim.
    pub verifier: [u8; 8],
    /// The principal that the home node authenticated. No other principal may replace the client.
    pub principal: Bytes,
    /// The process that holds the client's sessions.
    pub home: Home,
    /// `csa_sequence` of the next CREATE_SESSION.
    pub sequence: u32,
    /// Deadline, in metadata store time, for reclaiming state held at a failed home.
    pub reclaim_until_ms: Option<u64>,
}

/// Maximum number of clients: above the intended size of a cluster, but low enough to bound memory use.
pub const CLIENTS_MAX: usize = 1 << 17;
/// RFC 8881 §3.3: `client_owner4` has at most NFS4_OPAQUE_LIMIT bytes; principals are shorter.
const OPAQUE_MAX: usize = 1_024;

/// The outcome of recording a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recorded {
    New,
    /// The client was recorded and replaced this client ID, an earlier incarnation of the same client owner.
    Replaced(u64),
    /// The client was not recorded, because a possibly later incarnation of the same client owner is.
    Superseded,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    records: BTreeMap<u64, ClientRecord>,
    by_owner: BTreeMap<Bytes, u64>,
    pub(super) hosts: super::Hosts,
}

impl Clients {
    /// Returns the number of recorded clients.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns all records in client ID order.
    pub fn iter(&self) -> impl Iterator<Item = &ClientRecord> {
        self.records.values()
    }

    /// The client with this id.
    pub fn client(&self, clientid: u64) -> Option<&ClientRecord> {
        self.records.get(&clientid)
    }

    /// Returns the record of a client owner, if there is one.
    pub fn of_owner(&self, owner: &[u8]) -> Option<&ClientRecord> {
        self.by_owner.get(owner).and_then(|clientid| self.records.get(clientid))
    }

    /// Whether the client owner has a record.
    pub fn may_reclaim(&self, owner: &[u8]) -> bool {
        self.of_owner(owner).is_some()
    }

    /// Whether this exact client ID has a record.
    pub fn is_recorded(&self, clientid: u64) -> bool {
        self.records.contains_key(&clientid)
    }

    /// Returns the number of clients that may reclaim state from a failed home.
    pub fn reclaiming(&self) -> usize {
        self.records.values().filter(|record| record.reclaim_until_ms.is_some()).count()
    }

    /// Records a client. An existing incarnation of the same client owner is replaced only if its client ID is `known`,
    /// because any other might be newer than `record`.
    pub(super) fn record(
        &mut self,
        record: ClientRecord,
        known: Option<u64>,
        changes: &mut Changes,
    ) -> Result<Recorded, &'static str> {
        if record.owner.0.len() > OPAQUE_MAX || record.principal.0.len() > OPAQUE_MAX {
            return Err("the client owner or principal is longer than 1024 bytes");
        }
        let earlier = self.by_owner.get(&record.owner).copied().filter(|&clientid| clientid != record.clientid);
        if earlier.is_none() && self.records.len() >= CLIENTS_MAX && !self.records.contains_key(&record.clientid) {
            return Err("the cluster has reached its limit of 131072 clients");
        }
        if self.records.get(&record.clientid).is_some_and(|existing| existing.owner != record.owner) {
            return Err("the client ID belongs to another client owner");
        }
        if earlier.is_some() && earlier != known {
            return Ok(Recorded::Superseded);
        }
        if let Some(clientid) = earlier {
            self.remove(clientid, changes);
        }
        changes.put(Table::Clients, number_key(record.clientid), &record);
        self.insert(record);
        Ok(earlier.map_or(Recorded::New, Recorded::Replaced))
    }

    pub(super) fn remove(&mut self, clientid: u64, changes: &mut Changes) -> bool {
        let Some(record) = self.records.remove(&clientid) else { return false };
        self.by_owner.remove(&record.owner);
        changes.remove(Table::Clients, number_key(clientid));
        true
    }

    /// Returns the clients whose home is an earlier process of the same node.
    pub(super) fn of_earlier_epochs(&self, home: Home) -> Vec<u64> {
        let is_earlier = |record: &&ClientRecord| record.home.node == home.node && record.home.epoch < home.epoch;
        self.records.values().filter(is_earlier).map(|record| record.clientid).collect()
    }

    /// Returns the clients whose home is exactly this process.
    pub(super) fn of_home(&self, home: Home) -> Vec<u64> {
        self.records.values().filter(|record| record.home == home).map(|record| record.clientid).collect()
    }

    pub(super) fn update(
        &mut self,
        clientid: u64,
        changes: &mut Changes,
        update: impl FnOnce(&mut ClientRecord) -> bool,
    ) -> bool {
        let Some(record) = self.records.get_mut(&clientid) else { return false };
        if !update(record) {
            return false;
        }
        changes.put(Table::Clients, number_key(clientid), record);
        true
    }

    /// Returns the clients that have a reclaim deadline and whose home satisfies `matches_home`.
    pub(super) fn with_deadline(&self, matches_home: impl Fn(Home) -> bool) -> Vec<u64> {
        let has_deadline = |record: &&ClientRecord| record.reclaim_until_ms.is_some() && matches_home(record.home);
        self.records.values().filter(has_deadline).map(|record| record.clientid).collect()
    }

    /// Returns the clients whose reclaim deadline has passed.
    pub(super) fn past_deadline(&self, now_ms: u64) -> Vec<u64> {
        let is_late = |record: &&ClientRecord| record.reclaim_until_ms.is_some_and(|until| until <= now_ms);
        self.records.values().filter(is_late).map(|record| record.clientid).collect()
    }

    fn insert(&mut self, record: ClientRecord) {
        self.by_owner.insert(record.owner.clone(), record.clientid);
        self.records.insert(record.clientid, record);
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        for record in self.records.values() {
            changes.put(Table::Clients, number_key(record.clientid), record);
        }
        self.hosts.rows(changes);
    }

    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let record: ClientRecord = decode_row(Table::Clients, value)?;
        if key_number(Table::Clients, key)? != record.clientid {
            return Err(Damaged::Row { table: Table::Clients, what: "the key does not match the client ID".into() });
        }
        self.insert(record);
        Ok(())
    }
}

impl std::borrow::Borrow<[u8]> for Bytes {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}
