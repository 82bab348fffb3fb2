//! The records of the delegation registry, as a pure state machine.
//!
//! A client keeps using a delegation even if its home node fails. Each delegation is therefore recorded at the file
//! owner, its two successors and the home node, and survives the loss of any two of them. After a recall a file is not
//! delegated for a cooldown period, so that clients that share it do not wait for one recall after another.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
};

use ahash::{HashMap, HashSet, RandomState};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::Ring as Placement;
use forebay_vfs::delegation::{DelegationRecord, DelegationReturn, RecallCooldown};
use serde::{Deserialize, Serialize};

use crate::ring_history::replicas;

/// Maximum number of records, at about 400 bytes each.
const RECORDS_MAX: usize = 1 << 20;
/// How long a mutation waits for a client whose home node has failed or does not respond for it.
pub(crate) const ORPHAN_REVOKE_MS: u64 = forebay_vfs::delegation::UNREACHABLE_HOLDER_WAIT_MS;
/// If a client was not found missing for this long, it may have been reachable meanwhile, and the wait restarts.
const ORPHAN_RESET_MS: u64 = 5_000;
/// How long records count as incomplete after a possible loss: the longest client lease, four minutes.
const INCOMPLETE_MS: u64 = 240_000;

/// The highest possible file key.
const LAST_FILE: FileKey = FileKey { fsid: u32::MAX, fileid: u64::MAX };

/// Identifies a record. Keys are ordered by client first, so that a client's records are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordKey {
    pub client: u64,
    pub file: FileKey,
}

impl RecordKey {
    pub fn of(record: &DelegationRecord) -> Self {
        Self { client: record.client, file: record.file }
    }
}

/// A pagination cursor: the key of the last record returned.
pub type Cursor = Option<RecordKey>;

/// The keys of all records at one time.
#[derive(Debug)]
pub(crate) struct KeySnapshot {
    pub keys: Vec<RecordKey>,
    /// The count of records received until then, for [`DelegationTable::remove_moved`].
    pub received: u64,
}

/// A period in which no home node responded for a client.
#[derive(Clone, Copy, Debug)]
struct Absence {
    since: u64,
    last_checked: u64,
}

#[derive(Debug)]
struct Record {
    delegation: DelegationRecord,
    absence: Option<Absence>,
    /// The value of `DelegationTable::received` when this record was last received.
    received_at: u64,
    /// The nodes that had the record when this one adopted its client. Former home nodes are among them.
    copies: Vec<NodeId>,
}

/// This node's delegation records.
#[derive(Debug, Default)]
pub(crate) struct DelegationTable {
    records: BTreeMap<RecordKey, Record>,
    files: HashMap<FileKey, Vec<u64>>,
    cooldown: RecallCooldown<FileKey, RandomState>,
    /// Clients that were not in the metadata store at the last sweep. This node's replica may have been lagging.
    unknown: HashSet<u64>,
    completeness: Completeness,
    /// The highest delegation number seen.
    number: u64,
    /// Counts the records received.
    received: u64,
}

/// Whether records may be missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Completeness {
    /// This process has not fetched its records from the other nodes yet.
    #[default]
    Unfetched,
    Complete,
    /// Records may have been lost at this time.
    LostAt(u64),
}

/// The records that a ring change moves.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HandoverPlan {
    /// The records to send to each new replica.
    pub transfers: BTreeMap<NodeId, Vec<RecordKey>>,
    /// The records for which this node is no longer a replica.
    pub dropped: Vec<RecordKey>,
}

impl HandoverPlan {
    /// Compares two rings. The nodes in `restarted` have just started and have no records.
    pub fn new(
        keys: &[RecordKey],
        previous: Option<&Placement>,
        current: &Placement,
        restarted: &BTreeSet<NodeId>,
        me: NodeId,
    ) -> Self {
        let mut plan = Self::default();
        for key in keys {
            let old_replicas = previous.into_iter().flat_map(|ring| replicas(ring, key.file));
            let old_replicas: Vec<NodeId> = old_replicas.filter(|node| !restarted.contains(node)).collect();
            let mut is_replica = false;
            for node in replicas(current, key.file) {
                is_replica |= node == me;
                if node != me && !old_replicas.contains(&node) {
                    plan.transfers.entry(node).or_default().push(*key);
                }
            }
            if !is_replica {
                plan.dropped.push(*key);
            }
        }
        plan
    }
}

impl DelegationTable {
    /// Creates an empty registry whose delegation numbers start above `number`.
    pub fn new(number: u64) -> Self {
        Self { number, ..Self::default() }
    }

    /// Returns the number for a new delegation, higher than any that the client had before at any node.
    pub fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// The highest delegation number seen.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Raises the highest delegation number to one that another node has seen.
    pub fn advance_number(&mut self, number: u64) {
        self.number = self.number.max(number);
    }

    /// Records a delegation. Returns `false` if the registry is full.
    pub fn insert(&mut self, record: DelegationRecord) -> bool {
        let key = RecordKey::of(&record);
        self.advance_number(record.number);
        self.received += 1;
        if let Some(existing) =
            self.records.get_mut(&key).filter(|existing| existing.delegation.number >= record.number)
        {
            existing.received_at = self.received;
            return true;
        }
        if self.records.len() >= RECORDS_MAX {
            return false;
        }
        let record = Record { delegation: record, absence: None, received_at: self.received, copies: Vec::new() };
        if self.records.insert(key, record).is_none() {
            self.files.entry(key.file).or_default().push(key.client);
        }
        true
    }

    /// Removes a returned delegation or marks a revoked one, unless a newer delegation has replaced it.
    pub fn apply_return(&mut self, DelegationReturn { file, client, number, is_revoked }: DelegationReturn) {
        let key = RecordKey { client, file };
        let Some(existing) = self.records.get_mut(&key).filter(|existing| existing.delegation.number <= number) else {
            return;
        };
        if is_revoked {
            existing.delegation.is_revoked = true;
        } else {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: RecordKey) {
        self.records.remove(&key);
        if let Some(clients) = self.files.get_mut(&key.file) {
            clients.retain(|client| *client != key.client);
            if clients.is_empty() {
                self.files.remove(&key.file);
            }
        }
    }

    /// Whether a file is not in cooldown.
    pub fn can_delegate(&self, file: FileKey, now: u64) -> bool {
        !self.cooldown.contains(&file, now)
    }

    /// Starts a file's cooldown.
    pub fn start_cooldown(&mut self, file: FileKey, now: u64) {
        self.cooldown.insert(file, now);
    }

    /// The unrevoked delegations of a file.
    pub fn delegations(&self, file: FileKey) -> Vec<DelegationRecord> {
        self.iter_file(file).cloned().collect()
    }

    fn iter_file(&self, file: FileKey) -> impl Iterator<Item = &DelegationRecord> {
        let clients = self.files.get(&file).into_iter().flatten();
        let records = clients.filter_map(move |client| self.records.get(&RecordKey { client: *client, file }));
        records.map(|record| &record.delegation).filter(|record| !record.is_revoked)
    }

    /// Records that a home node has responded for the client.
    pub fn mark_reachable(&mut self, file: FileKey, client: u64) {
        if let Some(record) = self.records.get_mut(&RecordKey { client, file }) {
            record.absence = None;
        }
    }

    /// Records that no node answers for the holder of a recalled delegation, and returns whether it is now revoked.
    pub fn revoke_if_overdue(&mut self, file: FileKey, client: u64, now: u64) -> bool {
        // The delegation was returned meanwhile, or its record has moved to other replicas.
        let Some(record) = self.records.get_mut(&RecordKey { client, file }) else { return false };
        let ongoing = record.absence.filter(|absence| now < absence.last_checked + ORPHAN_RESET_MS);
        let since = ongoing.map_or(now, |absence| absence.since);
        record.absence = Some(Absence { since, last_checked: now });
        let is_overdue = now >= since.saturating_add(ORPHAN_REVOKE_MS);
        record.delegation.is_revoked |= is_overdue;
        is_overdue
    }

    /// Returns up to `limit` of a client's records following `after`, and sets their home node to `home`.
    pub fn claim(&mut self, client: u64, home: NodeId, after: Option<FileKey>, limit: usize) -> Vec<DelegationRecord> {
        let from = match after {
            Some(file) => Excluded(RecordKey { client, file }),
            None => Included(RecordKey { client, file: FileKey { fsid: 0, fileid: 0 } }),
        };
        if after == Some(LAST_FILE) {
            return Vec::new();
        }
        let to = Included(RecordKey { client, file: LAST_FILE });
        let records = self.records.range_mut((from, to)).take(limit);
        records
            .map(|(_, record)| {
                (record.delegation.home, record.absence) = (home, None);
                record.delegation.clone()
            })
            .collect()
    }

    pub(super) fn set_copies(&mut self, key: RecordKey, nodes: Vec<NodeId>) {
        if let Some(record) = self.records.get_mut(&key) {
            record.copies = nodes;
        }
    }

    /// The nodes that had a record when this one adopted its client.
    pub(super) fn copies(&self, key: RecordKey) -> &[NodeId] {
        self.records.get(&key).map_or(&[], |record| &record.copies)
    }

    /// Drops the records of clients that are unknown now and were also unknown at the previous call.
    pub fn prune_clients(&mut self, is_known: impl Fn(u64) -> bool) {
        let clients: HashSet<u64> = self.records.keys().map(|key| key.client).collect();
        let unknown: HashSet<u64> = clients.into_iter().filter(|client| !is_known(*client)).collect();
        let is_gone = |client: &u64| unknown.contains(client) && self.unknown.contains(client);
        let keys: Vec<_> = self.records.keys().filter(|key| is_gone(&key.client)).copied().collect();
        keys.into_iter().for_each(|key| self.remove(key));
        self.unknown = unknown;
    }

    pub fn snapshot(&self) -> KeySnapshot {
        KeySnapshot { keys: self.records.keys().copied().collect(), received: self.received }
    }

    pub fn get(&self, key: RecordKey) -> Option<&DelegationRecord> {
        self.records.get(&key).map(|record| &record.delegation)
    }

    /// Drops records that have moved to other replicas. Those of this node's clients stay, as do those received after
    /// the count `received`, because the ring may have changed back.
    pub fn remove_moved(&mut self, keys: &[RecordKey], received: u64, me: NodeId) {
        for key in keys {
            if self
                .records
                .get(key)
                .is_some_and(|record| record.delegation.home != me && record.received_at <= received)
            {
                self.remove(*key);
            }
        }
    }

    /// Returns up to `limit` of the records following `after` for which `node` is a replica.
    pub fn replica_page(&self, ring: &Placement, node: NodeId, after: Cursor, limit: usize) -> Vec<DelegationRecord> {
        let from = after.map_or(Unbounded, Excluded);
        let records = self.records.range((from, Unbounded)).map(|(_, record)| &record.delegation);
        records
            .filter(|record| replicas(ring, record.file).any(|replica| replica == node))
            .take(limit)
            .cloned()
            .collect()
    }

    /// Marks the records as incomplete until all client leases from before `now` have expired.
    pub fn mark_incomplete(&mut self, now: u64) {
        self.completeness = Completeness::LostAt(now);
    }

    /// Marks the records as complete.
    pub fn mark_complete(&mut self) {
        self.completeness = Completeness::Complete;
    }

    /// Whether this process has yet to fetch its records from the other nodes.
    pub fn is_unfetched(&self) -> bool {
        self.completeness == Completeness::Unfetched
    }

    /// Whether no records are missing.
    pub fn is_complete(&self, now: u64) -> bool {
        match self.completeness {
            Completeness::Unfetched => false,
            Completeness::Complete => true,
            Completeness::LostAt(since) => now >= since + INCOMPLETE_MS,
        }
    }

    /// Whether mutations must wait for orphaned clients, which may have unrecorded delegations.
    pub fn waits_for_orphans(&self, now: u64) -> bool {
        matches!(self.completeness, Completeness::LostAt(since) if now < since + ORPHAN_REVOKE_MS)
    }

    /// The number of records.
    pub fn len(&self) -> usize {
        self.records.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_proto::cluster::{RingEpoch, Weight};
    use forebay_vfs::delegation::RECALL_COOLDOWN_MS;

    use super::*;

    const HOME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const CLIENT: u64 = 7;

    fn file(fileid: u64) -> FileKey {
        FileKey { fsid: 0, fileid }
    }

    fn delegation(fileid: u64, number: u64) -> DelegationRecord {
        let (file, payload) = (file(fileid), Bytes::new());
        DelegationRecord {
            file,
            client: CLIENT,
            home: HOME,
            number,
            what: payload,
            reserved: Default::default(),
            is_revoked: false,
        }
    }

    fn returned(fileid: u64, number: u64) -> DelegationReturn {
        DelegationReturn { file: file(fileid), client: CLIENT, number, is_revoked: false }
    }

    fn ring(nodes: &[u64]) -> Placement {
        let members: Vec<_> = nodes.iter().map(|node| (NodeId(*node), Weight::STANDARD)).collect();
        Placement::new(RingEpoch(1), &members).unwrap()
    }

    #[test]
    fn regranted_delegation_survives_return_of_the_earlier_one() {
        let mut table = DelegationTable::default();
        assert!(table.insert(delegation(1, 5)) && table.next_number() > 5, "numbers advance past those of other nodes");
        table.apply_return(returned(1, 4));
        assert_eq!(table.delegations(file(1)), [delegation(1, 5)]);
        table.apply_return(returned(1, 5));
        assert_eq!((table.delegations(file(1)).len(), table.len(), table.files.len()), (0, 0, 0));
        table.start_cooldown(file(1), 100);
        let can_delegate = |now| table.can_delegate(file(1), now);
        assert!(!can_delegate(100 + RECALL_COOLDOWN_MS - 1) && can_delegate(100 + RECALL_COOLDOWN_MS));
    }

    #[test]
    fn orphaned_delegation_is_revoked_and_reported_to_the_next_home_node() {
        let mut table = DelegationTable::default();
        table.insert(delegation(1, 1));
        let revoke = |table: &mut DelegationTable, now| table.revoke_if_overdue(file(1), CLIENT, now);
        assert!(!revoke(&mut table, 1_000));
        assert!(!revoke(&mut table, 99_000), "the client may have been reachable in between");
        for since in 1..ORPHAN_REVOKE_MS / 1_000 {
            assert!(!revoke(&mut table, 99_000 + since * 1_000));
        }
        table.mark_reachable(file(1), CLIENT);
        for since in 0..ORPHAN_REVOKE_MS / 1_000 {
            assert!(!revoke(&mut table, 114_000 + since * 1_000));
        }
        assert!(revoke(&mut table, 114_000 + ORPHAN_REVOKE_MS));
        assert!(!table.revoke_if_overdue(file(2), CLIENT, 60_000), "other replicas may have the record");
        assert_eq!(table.delegations(file(1)), []);
        let claimed = table.claim(CLIENT, OTHER, None, 9);
        assert_eq!(claimed, [DelegationRecord { home: OTHER, is_revoked: true, ..delegation(1, 1) }]);
    }

    #[test]
    fn claim_pages_resume_after_the_last_file() {
        let mut table = DelegationTable::default();
        (0..10).for_each(|fileid| assert!(table.insert(delegation(fileid, fileid + 1))));
        table.insert(DelegationRecord { client: CLIENT + 1, ..delegation(3, 1) });
        let (mut after, mut claimed) = (None, Vec::new());
        loop {
            let page = table.claim(CLIENT, OTHER, after, 3);
            let Some(last) = page.last() else { break };
            after = Some(last.file);
            claimed.extend(page.iter().map(|record| record.file.fileid));
        }
        assert_eq!(claimed, (0..10).collect::<Vec<_>>());
        let homes: Vec<NodeId> = table.delegations(file(3)).iter().map(|record| record.home).collect();
        assert_eq!(homes, [OTHER, HOME], "the other client's home node is unchanged");
        table.prune_clients(|client| client != CLIENT);
        assert_eq!(table.len(), 11, "the client may have just registered");
        table.prune_clients(|client| client != CLIENT);
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn re_received_record_survives_cleanup_for_an_earlier_ring() {
        let mut table = DelegationTable::default();
        [1, 2].into_iter().for_each(|fileid| assert!(table.insert(delegation(fileid, 1))));
        let KeySnapshot { keys, received } = table.snapshot();
        assert!(table.insert(delegation(2, 1)));
        table.remove_moved(&keys, received, OTHER);
        assert_eq!(table.snapshot().keys, [RecordKey { client: CLIENT, file: file(2) }]);
    }

    #[test]
    fn restarted_replica_receives_records_without_a_ring_change() {
        let ring = ring(&[1, 2, 3]);
        let keys = [1, 2, 3, 4, 5, 6, 7, 8].map(|fileid| RecordKey { client: CLIENT, file: file(fileid) });
        let plan = |restarted: &[u64]| {
            let restarted = restarted.iter().copied().map(NodeId).collect();
            HandoverPlan::new(&keys, Some(&ring), &ring, &restarted, NodeId(1)).transfers
        };
        assert!(plan(&[]).is_empty());
        let expected = keys.into_iter().filter(|key| replicas(&ring, key.file).any(|node| node == OTHER)).collect();
        assert_eq!(plan(&[2]), BTreeMap::from([(OTHER, expected)]));
    }

    /// Whichever nodes fail or join, every record ends up at exactly its replicas if all nodes carry out the handover.
    #[test]
    fn ring_change_hands_each_record_to_exactly_its_replicas() {
        let memberships: [&[u64]; 5] = [&[1, 2, 3], &[1, 3], &[1, 3, 4], &[1, 3, 4, 5, 6], &[3, 4, 5, 6]];
        let mut nodes: BTreeMap<u64, DelegationTable> =
            (1..=6).map(|node| (node, DelegationTable::default())).collect();
        let first = ring(memberships[0]);
        for fileid in 0..300 {
            replicas(&first, file(fileid)).for_each(|node| {
                nodes.get_mut(&node.0).unwrap().insert(delegation(fileid, 1));
            });
        }
        for pair in memberships.windows(2) {
            let (previous, current) = (ring(pair[0]), ring(pair[1]));
            // A node that has left hands nothing over.
            let plans: Vec<_> = pair[1]
                .iter()
                .map(|node| {
                    (
                        *node,
                        HandoverPlan::new(
                            &nodes[node].snapshot().keys,
                            Some(&previous),
                            &current,
                            &BTreeSet::new(),
                            NodeId(*node),
                        ),
                    )
                })
                .collect();
            for (from, plan) in &plans {
                for (to, keys) in &plan.transfers {
                    for key in keys {
                        let record = nodes[from].get(*key).unwrap().clone();
                        assert!(nodes.get_mut(&to.0).unwrap().insert(record));
                    }
                }
            }
            for (node, plan) in &plans {
                let table = nodes.get_mut(node).unwrap();
                let received = table.received;
                table.remove_moved(&plan.dropped, received, NodeId(*node));
            }
            let departed = (1..=6).filter(|node| !pair[1].contains(node));
            departed.for_each(|node| drop(nodes.insert(node, DelegationTable::default())));
            for fileid in 0..300 {
                // The home node also has the record while it is a member.
                let has_record = |node: &u64| nodes[node].files.contains_key(&file(fileid)) && NodeId(*node) != HOME;
                let actual: Vec<u64> = (1..=6).filter(has_record).collect();
                let expected = replicas(&current, file(fileid)).filter(|node| *node != HOME);
                let mut expected: Vec<u64> = expected.map(|node| node.0).collect();
                expected.sort_unstable();
                assert_eq!(actual, expected, "file {fileid} after {pair:?}");
            }
        }
    }
}
