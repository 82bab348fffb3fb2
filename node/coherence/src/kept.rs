//! The records of the delegation registry, as a pure state machine.
//!
//! A client keeps using a delegation even if its home node fails. Each delegation is therefore recorded at the file
//! owner, its two successors and the home node, and survives the loss of any two of them. After a recall a file is not
//! delegated for a cooldown period, so that clients that share it do not wait for one recall after another.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use ahash::{HashMap, HashSet};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::Ring as Placement;
use forebay_vfs::delegation::{DelegationRecord, DelegationReturn};

/// Maximum number of records, at about 400 bytes each.
const KEPT_MAX: usize = 1 << 20;
const REST_MS: u64 = 30_000;
/// How long a file counts as recently written after its write delegation ended.
const SENT_MS: u64 = 10_000;
/// Size at which a [`Noted`] starts to prune expired entries. It prunes again at each higher power of two.
const NOTED: usize = 4_096;
/// How long a mutation waits for a client whose home node has failed or does not respond for it.
pub const PATIENCE_MS: u64 = 15_000;
/// If a client was not found missing for this long, it may have been reachable meanwhile, and the wait restarts.
const MISSED_MS: u64 = 5_000;
/// How long records count as incomplete after a possible loss: the longest client lease, four minutes.
const DOUBT_MS: u64 = 240_000;

/// Number of registry replicas, in addition to the home node. Several Spot instances can be reclaimed at once.
pub const KEEPERS: usize = 3;
/// The highest possible key.
pub const LAST: FileKey = FileKey { fsid: u32::MAX, fileid: u64::MAX };

/// A pagination cursor: the client and file of the last record returned.
pub type After = Option<(u64, FileKey)>;

#[derive(Debug)]
struct Record {
    kept: DelegationRecord,
    /// When the client was first and last found to have no responding home node.
    missing: Option<(u64, u64)>,
    /// The value of `KeptFiles::told` when this record was last received.
    told: u64,
}

/// A set of files whose entries expire.
#[derive(Debug, Default)]
struct Noted(HashMap<FileKey, u64>);

impl Noted {
    fn until(&mut self, file: FileKey, until: u64, now: u64) {
        if self.0.len() >= NOTED && self.0.len().is_power_of_two() {
            self.0.retain(|_, until| *until > now);
        }
        self.0.insert(file, until);
    }

    fn holds(&self, file: FileKey, now: u64) -> bool {
        self.0.get(&file).is_some_and(|until| now < *until)
    }
}

/// This node's delegation records.
#[derive(Debug, Default)]
pub struct KeptFiles {
    records: BTreeMap<(u64, FileKey), Record>,
    files: HashMap<FileKey, Vec<u64>>,
    /// Files in cooldown, which are not delegated.
    resting: Noted,
    /// Files whose write delegation ended recently.
    sent: Noted,
    /// Number of write delegations, shared so that callers can check it without the lock.
    written: Arc<AtomicUsize>,
    /// Clients that were not in the metadata store at the last sweep. This node's replica may have been lagging.
    unknown: HashSet<u64>,
    doubts: Doubts,
    /// The highest delegation number seen.
    number: u64,
    /// Counts the records received.
    told: u64,
}

/// Whether records may be missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Doubts {
    /// This process has not fetched its records from the other nodes yet.
    #[default]
    New,
    None,
    /// Records may have been lost at this time.
    Since(u64),
}

/// The records that a ring change moves.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// The records to send to each new replica.
    pub to: BTreeMap<NodeId, Vec<(u64, FileKey)>>,
    /// The records for which this node is no longer a replica.
    pub away: Vec<(u64, FileKey)>,
}

impl Moved {
    /// Compares two rings. The nodes in `anew` have just started and have no records.
    pub fn of(
        places: &[(u64, FileKey)],
        (before, now): (Option<&Placement>, &Placement),
        anew: &BTreeSet<NodeId>,
        me: NodeId,
    ) -> Self {
        let mut moved = Self::default();
        for place in places {
            let knew = before.into_iter().flat_map(|ring| keepers(ring, place.1));
            let knew: Vec<NodeId> = knew.filter(|node| !anew.contains(node)).collect();
            let mut is_mine = false;
            for node in keepers(now, place.1) {
                is_mine |= node == me;
                if node != me && !knew.contains(&node) {
                    moved.to.entry(node).or_default().push(*place);
                }
            }
            if !is_mine {
                moved.away.push(*place);
            }
        }
        moved
    }
}

/// The registry replicas of a file: its file owner and that node's successors.
pub fn keepers(ring: &Placement, file: FileKey) -> impl Iterator<Item = NodeId> {
    std::iter::once(ring.file_owner(file)).chain(ring.successors(file).take(KEEPERS - 1))
}

impl KeptFiles {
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
    pub fn goes_on_from(&mut self, number: u64) {
        self.number = self.number.max(number);
    }

    /// Records a delegation. Returns `false` if the registry is full.
    pub fn put(&mut self, kept: DelegationRecord) -> bool {
        let place = (kept.client, kept.file);
        self.goes_on_from(kept.number);
        self.told += 1;
        if let Some(known) = self.records.get_mut(&place).filter(|known| known.kept.number >= kept.number) {
            known.told = self.told;
            return true;
        }
        if self.records.len() >= KEPT_MAX {
            return false;
        }
        self.written.fetch_add(usize::from(kept.is_to_write), Ordering::AcqRel);
        match self.records.insert(place, Record { kept, missing: None, told: self.told }) {
            Some(before) => self.is_over(&before.kept),
            None => self.files.entry(place.1).or_default().push(place.0),
        }
        true
    }

    fn is_over(&self, kept: &DelegationRecord) {
        self.written.fetch_sub(usize::from(kept.is_to_write), Ordering::AcqRel);
    }

    /// Removes a returned delegation or marks a revoked one, unless a newer delegation has replaced it.
    pub fn returned(&mut self, DelegationReturn { file, client, number, is_revoked }: DelegationReturn, now: u64) {
        let place = (client, file);
        let Some(known) = self.records.get_mut(&place).filter(|known| known.kept.number <= number) else { return };
        if known.kept.is_to_write {
            self.sent.until(file, now + SENT_MS, now);
        }
        if is_revoked {
            known.kept.is_revoked = true;
        } else {
            self.remove(place);
        }
    }

    fn remove(&mut self, place: (u64, FileKey)) {
        let Some(record) = self.records.remove(&place) else { return };
        self.is_over(&record.kept);
        if let Some(clients) = self.files.get_mut(&place.1) {
            clients.retain(|client| *client != place.0);
            if clients.is_empty() {
                self.files.remove(&place.1);
            }
        }
    }

    /// Whether a delegation may be granted: the file is not in cooldown, and a write delegation would be exclusive.
    pub fn may_be_kept(&self, wanted: &DelegationRecord, now: u64) -> bool {
        let is_in_the_way =
            |other: &DelegationRecord| other.client != wanted.client && (other.is_to_write || wanted.is_to_write);
        !self.resting.holds(wanted.file, now) && !self.kept_of(wanted.file).any(is_in_the_way)
    }

    /// Starts a file's cooldown.
    pub fn rest(&mut self, file: FileKey, now: u64) {
        self.resting.until(file, now + REST_MS, now);
    }

    /// The number of write delegations, readable without locking the registry.
    pub fn written(&self) -> Arc<AtomicUsize> {
        self.written.clone()
    }

    /// The write delegations of a file, except that of client `by`.
    pub fn writers(&self, file: FileKey, by: Option<u64>) -> impl Iterator<Item = &DelegationRecord> {
        self.kept_of(file).filter(move |kept| kept.is_to_write && Some(kept.client) != by)
    }

    /// Whether a client other than `by` has a write delegation of the file, or one ended in the last few seconds.
    pub fn is_written_of_late(&self, file: FileKey, by: Option<u64>, now: u64) -> bool {
        self.sent.holds(file, now) || self.writers(file, by).next().is_some()
    }

    /// The unrevoked delegations of a file.
    pub fn of_file(&self, file: FileKey) -> Vec<DelegationRecord> {
        self.kept_of(file).cloned().collect()
    }

    fn kept_of(&self, file: FileKey) -> impl Iterator<Item = &DelegationRecord> {
        let clients = self.files.get(&file).into_iter().flatten();
        let records = clients.filter_map(move |client| self.records.get(&(*client, file)));
        records.map(|record| &record.kept).filter(|kept| !kept.is_revoked)
    }

    /// Records that a home node has responded for the client.
    pub fn is_answered_for(&mut self, file: FileKey, client: u64) {
        if let Some(record) = self.records.get_mut(&(client, file)) {
            record.missing = None;
        }
    }

    /// Records that no node answers for the holder of a recalled delegation, and returns whether it is now revoked.
    ///
    /// A write delegation lasts for `lease_ms`: its holder may have buffered writes, and an idle client notices the
    /// failure of its node only when it renews its lease.
    pub fn revoke_if_overdue(&mut self, file: FileKey, client: u64, lease_ms: u64, now: u64) -> bool {
        // The delegation was returned meanwhile, or its record has moved to other replicas.
        let Some(record) = self.records.get_mut(&(client, file)) else { return false };
        let since = record.missing.filter(|(_, last)| now < last + MISSED_MS).map_or(now, |(since, _)| since);
        record.missing = Some((since, now));
        let patience = if record.kept.is_to_write { lease_ms.max(PATIENCE_MS) } else { PATIENCE_MS };
        let is_over = now >= since.saturating_add(patience);
        record.kept.is_revoked |= is_over;
        is_over
    }

    /// Returns up to `most` of a client's records following `after`, and sets their home node to `home`.
    pub fn claim(&mut self, client: u64, home: NodeId, after: Option<FileKey>, most: usize) -> Vec<DelegationRecord> {
        let from = match after {
            Some(file) => Excluded((client, file)),
            None => Included((client, FileKey { fsid: 0, fileid: 0 })),
        };
        if after == Some(LAST) {
            return Vec::new();
        }
        let theirs = self.records.range_mut((from, Included((client, LAST)))).take(most);
        theirs
            .map(|(_, record)| {
                (record.kept.home, record.missing) = (home, None);
                record.kept.clone()
            })
            .collect()
    }

    /// Drops the records of clients that are unknown now and were also unknown at the previous call.
    pub fn forget_clients(&mut self, is_known: impl Fn(u64) -> bool) {
        let clients: HashSet<u64> = self.records.keys().map(|(client, _)| *client).collect();
        let unknown: HashSet<u64> = clients.into_iter().filter(|client| !is_known(*client)).collect();
        let is_gone = |client: &u64| unknown.contains(client) && self.unknown.contains(client);
        let places: Vec<_> = self.records.keys().filter(|(client, _)| is_gone(client)).copied().collect();
        places.into_iter().for_each(|place| self.remove(place));
        self.unknown = unknown;
    }

    /// Returns the keys of all records, and the count of records received so far.
    pub fn places(&self) -> (Vec<(u64, FileKey)>, u64) {
        (self.records.keys().copied().collect(), self.told)
    }

    pub fn get(&self, place: (u64, FileKey)) -> Option<&DelegationRecord> {
        self.records.get(&place).map(|record| &record.kept)
    }

    /// Drops records that have moved to other replicas. Those of this node's clients stay, as do those received after
    /// the count `told`, because the ring may have changed back.
    pub fn forget(&mut self, places: &[(u64, FileKey)], told: u64, me: NodeId) {
        for place in places {
            if self.records.get(place).is_some_and(|record| record.kept.home != me && record.told <= told) {
                self.remove(*place);
            }
        }
    }

    /// Returns up to `most` of the records following `after` for which `node` is a replica.
    pub fn of_newcomer(&self, ring: &Placement, node: NodeId, after: After, most: usize) -> Vec<DelegationRecord> {
        let from = after.map_or(Unbounded, Excluded);
        let records = self.records.range((from, Unbounded)).map(|(_, record)| &record.kept);
        records.filter(|kept| keepers(ring, kept.file).any(|keeper| keeper == node)).take(most).cloned().collect()
    }

    /// Marks the records as incomplete until all client leases from before `now` have expired.
    pub fn may_lack_some(&mut self, now: u64) {
        self.doubts = Doubts::Since(now);
    }

    /// Marks the records as complete.
    pub fn lacks_none(&mut self) {
        self.doubts = Doubts::None;
    }

    /// Whether this process has yet to fetch its records from the other nodes.
    pub fn is_new(&self) -> bool {
        self.doubts == Doubts::New
    }

    /// Whether no records are missing.
    pub fn is_whole(&self, now: u64) -> bool {
        match self.doubts {
            Doubts::New => false,
            Doubts::None => true,
            Doubts::Since(since) => now >= since + DOUBT_MS,
        }
    }

    /// Whether mutations must wait for orphaned clients, which may have unrecorded delegations.
    pub fn waits_for_strays(&self, now: u64) -> bool {
        matches!(self.doubts, Doubts::Since(since) if now < since + PATIENCE_MS)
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

    use super::*;

    const HOME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const CLIENT: u64 = 7;

    fn file(fileid: u64) -> FileKey {
        FileKey { fsid: 0, fileid }
    }

    fn kept(fileid: u64, number: u64) -> DelegationRecord {
        let (file, what) = (file(fileid), Bytes::new());
        DelegationRecord { file, client: CLIENT, home: HOME, number, what, is_to_write: false, is_revoked: false }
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
        let mut files = KeptFiles::default();
        assert!(files.put(kept(1, 5)) && files.next_number() > 5, "numbers advance past those of other nodes");
        files.returned(returned(1, 4), 0);
        assert_eq!(files.of_file(file(1)), [kept(1, 5)]);
        files.returned(returned(1, 5), 0);
        assert_eq!((files.of_file(file(1)).len(), files.len(), files.files.len()), (0, 0, 0));
        files.rest(file(1), 100);
        let may_be_kept = |now| files.may_be_kept(&kept(1, 6), now);
        assert!(!may_be_kept(100 + REST_MS - 1) && may_be_kept(100 + REST_MS));
    }

    #[test]
    fn write_delegation_is_exclusive() {
        let mut files = KeptFiles::default();
        let written = files.written();
        let (to_read, to_write) = (kept(1, 1), DelegationRecord { is_to_write: true, ..kept(1, 1) });
        let others = |kept: &DelegationRecord| DelegationRecord { client: CLIENT + 1, ..kept.clone() };
        assert!(files.put(to_read.clone()));
        assert!(files.may_be_kept(&others(&to_read), 0) && !files.may_be_kept(&others(&to_write), 0));
        assert!(files.may_be_kept(&to_write, 0), "the same client may upgrade");
        assert!(files.put(DelegationRecord { number: 2, ..to_write }) && !files.may_be_kept(&others(&to_read), 0));
        let writers = |files: &KeptFiles, by| (files.writers(file(1), by).count(), written.load(Ordering::Relaxed));
        assert_eq!((writers(&files, None), writers(&files, Some(CLIENT))), ((1, 1), (0, 1)));
        files.returned(returned(1, 2), 1_000);
        assert_eq!(writers(&files, None), (0, 0));
        let late =
            [1_000, 1_000 + SENT_MS - 1, 1_000 + SENT_MS].map(|now| files.is_written_of_late(file(1), None, now));
        assert_eq!(late, [true, true, false], "an earlier reply of the source may predate the flush");
    }

    #[test]
    fn orphaned_delegation_is_revoked_and_reported_to_the_next_home_node() {
        let mut files = KeptFiles::default();
        files.put(kept(1, 1));
        let is_given_up = |files: &mut KeptFiles, now| files.revoke_if_overdue(file(1), CLIENT, 60_000, now);
        assert!(!is_given_up(&mut files, 1_000));
        assert!(!is_given_up(&mut files, 99_000), "the client may have been reachable in between");
        for since in 1..PATIENCE_MS / 1_000 {
            assert!(!is_given_up(&mut files, 99_000 + since * 1_000));
        }
        files.is_answered_for(file(1), CLIENT);
        for since in 0..PATIENCE_MS / 1_000 {
            assert!(!is_given_up(&mut files, 114_000 + since * 1_000));
        }
        assert!(is_given_up(&mut files, 114_000 + PATIENCE_MS));
        assert!(!files.revoke_if_overdue(file(2), CLIENT, 60_000, 0), "other replicas may have the record");
        assert_eq!(files.of_file(file(1)), []);
        let claimed = files.claim(CLIENT, OTHER, None, 9);
        assert_eq!(claimed, [DelegationRecord { home: OTHER, is_revoked: true, ..kept(1, 1) }]);
    }

    #[test]
    fn orphaned_write_delegation_is_revoked_only_after_the_lease() {
        let mut files = KeptFiles::default();
        files.put(DelegationRecord { is_to_write: true, ..kept(1, 1) });
        let revoked_at = (0..100).find(|second| files.revoke_if_overdue(file(1), CLIENT, 60_000, second * 1_000));
        assert_eq!(revoked_at, Some(60));
    }

    #[test]
    fn claim_pages_resume_after_the_last_file() {
        let mut files = KeptFiles::default();
        (0..10).for_each(|fileid| assert!(files.put(kept(fileid, fileid + 1))));
        files.put(DelegationRecord { client: CLIENT + 1, ..kept(3, 1) });
        let (mut after, mut told) = (None, Vec::new());
        loop {
            let page = files.claim(CLIENT, OTHER, after, 3);
            let Some(last) = page.last() else { break };
            after = Some(last.file);
            told.extend(page.iter().map(|kept| kept.file.fileid));
        }
        assert_eq!(told, (0..10).collect::<Vec<_>>());
        let homes: Vec<NodeId> = files.of_file(file(3)).iter().map(|kept| kept.home).collect();
        assert_eq!(homes, [OTHER, HOME], "the other client's home node is unchanged");
        files.forget_clients(|client| client != CLIENT);
        assert_eq!(files.len(), 11, "the client may have just registered");
        files.forget_clients(|client| client != CLIENT);
        assert_eq!(files.len(), 1);
    }

    #[test]
    fn re_received_record_survives_cleanup_for_an_earlier_ring() {
        let mut files = KeptFiles::default();
        [1, 2].into_iter().for_each(|fileid| assert!(files.put(kept(fileid, 1))));
        let (places, told) = files.places();
        assert!(files.put(kept(2, 1)));
        files.forget(&places, told, OTHER);
        assert_eq!(files.places().0, [(CLIENT, file(2))]);
    }

    #[test]
    fn restarted_replica_receives_records_without_a_ring_change() {
        let (ring, files) = (ring(&[1, 2, 3]), [1, 2, 3, 4, 5, 6, 7, 8].map(|fileid| (CLIENT, file(fileid))));
        let moved = |anew: &[u64]| {
            let anew = anew.iter().copied().map(NodeId).collect();
            Moved::of(&files, (Some(&ring), &ring), &anew, NodeId(1)).to
        };
        assert!(moved(&[]).is_empty());
        let its = files.into_iter().filter(|place| keepers(&ring, place.1).any(|node| node == OTHER)).collect();
        assert_eq!(moved(&[2]), BTreeMap::from([(OTHER, its)]));
    }

    /// Whichever nodes fail or join, every record ends up at exactly its replicas if all nodes carry out the handover.
    #[test]
    fn ring_change_hands_each_record_to_exactly_its_replicas() {
        let turns: [&[u64]; 5] = [&[1, 2, 3], &[1, 3], &[1, 3, 4], &[1, 3, 4, 5, 6], &[3, 4, 5, 6]];
        let mut nodes: BTreeMap<u64, KeptFiles> = (1..=6).map(|node| (node, KeptFiles::default())).collect();
        let first = ring(turns[0]);
        for fileid in 0..300 {
            keepers(&first, file(fileid)).for_each(|node| {
                nodes.get_mut(&node.0).unwrap().put(kept(fileid, 1));
            });
        }
        for pair in turns.windows(2) {
            let (before, now) = (ring(pair[0]), ring(pair[1]));
            // A node that has left hands nothing over.
            let plans: Vec<_> = pair[1]
                .iter()
                .map(|node| {
                    (*node, Moved::of(&nodes[node].places().0, (Some(&before), &now), &BTreeSet::new(), NodeId(*node)))
                })
                .collect();
            for (from, moved) in &plans {
                for (to, places) in &moved.to {
                    for place in places {
                        let kept = nodes[from].get(*place).unwrap().clone();
                        assert!(nodes.get_mut(&to.0).unwrap().put(kept));
                    }
                }
            }
            for (node, moved) in &plans {
                let files = nodes.get_mut(node).unwrap();
                let told = files.told;
                files.forget(&moved.away, told, NodeId(*node));
            }
            let gone = (1..=6).filter(|node| !pair[1].contains(node));
            gone.for_each(|node| drop(nodes.insert(node, KeptFiles::default())));
            for fileid in 0..300 {
                // The home node also has the record while it is a member.
                let knows = |node: &u64| nodes[node].files.contains_key(&file(fileid)) && NodeId(*node) != HOME;
                let known: Vec<u64> = (1..=6).filter(knows).collect();
                let wanted = keepers(&now, file(fileid)).filter(|node| *node != HOME);
                let mut wanted: Vec<u64> = wanted.map(|node| node.0).collect();
                wanted.sort_unstable();
                assert_eq!(known, wanted, "file {fileid} after {pair:?}");
            }
        }
    }
}
