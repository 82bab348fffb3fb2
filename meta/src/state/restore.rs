//! Selects the rows of a backup and transforms them into the initial state of a restored cluster.
//!
//! Invariants:
//!
//! - Handles, file system indices and the cluster identity are preserved.
//! - Boot epochs and node IDs are not reused, including those issued after the backup was taken.
//! - No node record, ring member or lock of the old cluster is restored.

use std::collections::BTreeMap;

use super::{
    Identity, State, TIME,
    changes::{Bytes, Change, Changes, Damaged, Table, decode_row},
    clients::{ClientRecord, Home},
    fsids::{FSIDS_MAX, FsidKey},
    nodes::{NodeId, RingRecord},
    tables::SOURCE_HANDLE_MAX,
};

/// Boot epochs skipped to cover node starts after the backup. With 32-bit epochs, this allows tens of thousands of
/// restores.
pub(crate) const EPOCHS_SKIPPED: u32 = 1 << 16;
/// Node IDs skipped to cover admissions after the backup.
pub const NODES_SKIPPED: u64 = 1_000;

/// File system indices skipped to cover assignments after the backup. Filehandles contain them, so they must not be
/// reused.
pub(crate) const FSIDS_SKIPPED: usize = 1_024;

/// The key of the current ring. The restored ring keeps its epoch and has no members.
const RING: [u8; 8] = 1_u64.to_be_bytes();
/// The node ID of a standalone node.
const STANDALONE_ID: NodeId = NodeId(1);
const EPOCH: &[u8] = super::EPOCH;

/// Whether a row belongs in a backup, which holds the identities that clients and sources rely on and the operator's
/// configuration. `omitted_secrets` names secrets that are omitted because a restored cluster regenerates them.
pub(crate) fn is_backed_up(table: u8, key: &[u8], omitted_secrets: &[&str]) -> bool {
    match Table::from_number(table) {
        Some(Table::Nodes | Table::Locks) | None => false,
        Some(Table::Rings) => key == RING,
        Some(Table::Facts) => {
            use super::{addresses::FLOATING, heads::HEADS, journals::JOURNAL, nodes};
            ![FLOATING, nodes::DRAIN, nodes::STOP, HEADS, JOURNAL].iter().any(|prefix| key.starts_with(prefix))
        }
        Some(Table::Secrets) => omitted_secrets.iter().all(|name| name.as_bytes() != key),
        Some(_) => true,
    }
}

/// How the restored store starts.
#[derive(Clone, Debug)]
pub enum RestoreMode {
    /// As a standalone node.
    Alone,
    /// As the first node of a cluster.
    Cluster {
        public_key: Vec<u8>,
        /// Newly generated secrets.
        secrets: Vec<(String, Vec<u8>)>,
        /// How long clients may reclaim their state, in metadata store time.
        reclaim_ms: u64,
    },
}

/// How many numbers a restore skips.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gaps {
    /// The factor for boot epochs and node IDs.
    multiple: u32,
    fsids: usize,
}

impl Gaps {
    /// For a final backup, after which nothing was assigned. File system indices are too few to skip some each night.
    pub const AFTER_FINAL: Self = Self { multiple: 1, fsids: 0 };

    /// The usual gaps, once for this restore and once for each earlier one from the same state.
    pub const fn times(multiple: u32) -> Self {
        Self { multiple, fsids: FSIDS_SKIPPED.saturating_mul(multiple as usize) }
    }
}

/// The reason why a backup cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBackup {
    #[error(transparent)]
    Row(#[from] Damaged),
    /// The backup contains a row that backups never include.
    #[error("it contains a row of table {0}, which backups never include")]
    Foreign(u8),
    /// The backup contains no cluster identity.
    #[error("it has no cluster identity, because it was written before the bootstrap")]
    Nobody,
    #[error("the cluster has run out of boot epochs")]
    Epochs,
}

/// A summary of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    pub identity: Identity,
    pub founder: NodeId,
    /// Number of file systems.
    pub fsids: usize,
    /// Number of clients that may reclaim.
    pub clients: usize,
    pub exports: usize,
    /// Number of rows in the handle table.
    pub handles: u64,
}

/// Transforms the rows of a backup into those of the restored cluster, preserving their order.
#[derive(Debug)]
pub struct Restore {
    mode: RestoreMode,
    gaps: Gaps,
    /// Resident rows are loaded into this state to validate them.
    state: State,
    handles: u64,
    secrets: BTreeMap<Vec<u8>, Vec<u8>>,
    last_node: u64,
    /// Number of file systems in the backup. Set once the skipped indices have been emitted.
    fsids: Option<usize>,
}

impl Restore {
    pub fn new(mode: RestoreMode) -> Self {
        Self::with_gaps(mode, Gaps::times(1))
    }

    pub(crate) fn with_gaps(mode: RestoreMode, gaps: Gaps) -> Self {
        Self {
            mode,
            gaps,
            state: State::default(),
            handles: 0,
            secrets: BTreeMap::new(),
            last_node: STANDALONE_ID.0,
            fsids: None,
        }
    }

    /// Transforms one row and returns it, preceded by any generated rows that sort before it. The row is omitted if it
    /// is dropped or deferred to [`Self::finish`].
    ///
    /// # Errors
    /// Fails if the row is corrupt or does not belong in a backup, or if boot epochs are exhausted.
    pub fn row(&mut self, table: u8, key: &[u8], value: &[u8]) -> Result<Vec<Change>, InvalidBackup> {
        let kind = Table::from_number(table).ok_or(InvalidBackup::Foreign(table))?;
        if !is_backed_up(table, key, &[]) {
            return Err(InvalidBackup::Foreign(table));
        }
        let mut rows = if kind > Table::Fsids { self.skip_fsids()? } else { Vec::new() };
        let mut changes = Changes::default();
        match kind {
            Table::Handles => {
                if key.len() != 16 || value.len() > SOURCE_HANDLE_MAX {
                    return Err(Damaged::Row { table: kind, what: "invalid key or filehandle length".into() }.into());
                }
                self.handles += 1;
                changes.put_bytes(kind, key, value.to_vec());
            }
            Table::Facts if key == EPOCH => {
                let epoch: u32 = decode_row(kind, value)?;
                let skipped = EPOCHS_SKIPPED.checked_mul(self.gaps.multiple);
                let epoch = skipped.and_then(|skipped| epoch.checked_add(skipped)).ok_or(InvalidBackup::Epochs)?;
                changes.put(kind, key, &epoch);
            }
            Table::Rings => {
                let ring: RingRecord = decode_row(kind, value)?;
                changes.put(kind, key, &RingRecord { epoch: ring.epoch, members: Vec::new(), since_ms: 0 });
            }
            Table::Clients => changes.put(kind, key, &self.client(decode_row(kind, value)?)),
            Table::Secrets => drop(self.secrets.insert(key.to_vec(), value.to_vec())),
            // A pending reclaim refers to locks, which a backup does not contain.
            Table::Inherited => {}
            Table::Facts if key.starts_with(super::machines::MACHINE) => {}
            Table::Facts if key.starts_with(super::hosts::HOST) => {
                super::hosts::restore(value, (self.state.epoch, self.state.now_ms), &mut changes)?;
            }
            Table::Facts if key.starts_with(super::source_locks::LOCK_CLIENT) => {
                super::source_locks::restore(value, &mut changes)?;
            }
            Table::NodeKeys => self.last_node = self.last_node.max(decode_row::<NodeId>(kind, value)?.0),
            _ => changes.put_bytes(kind, key, value.to_vec()),
        }
        // Validate each row in the way that the restored nodes will at startup.
        match kind {
            Table::Handles => {}
            Table::Secrets | Table::NodeKeys => self.state.load(table, key, value)?,
            _ => changes
                .rows()
                .iter()
                .try_for_each(|row| self.state.load(table, &row.key, row.value.as_deref().unwrap_or_default()))?,
        }
        rows.extend(changes.take());
        Ok(rows)
    }

    /// Emits placeholders for the skipped indices. Their source name is empty, so no real file system matches them.
    fn skip_fsids(&mut self) -> Result<Vec<Change>, InvalidBackup> {
        if self.fsids.is_some() {
            return Ok(Vec::new());
        }
        let count = self.state.fsids.len();
        // Earlier restores have left placeholders.
        let keys = (1..=count as u32).filter_map(|index| self.state.fsids.key(index));
        self.fsids = Some(keys.filter(|key| !key.source.is_empty()).count());
        let mut changes = Changes::default();
        for index in count + 1..=count.saturating_add(self.gaps.fsids).min(FSIDS_MAX) {
            changes.put(Table::Fsids, (index as u64).to_be_bytes(), &FsidKey::new("", index as u64));
        }
        let rows = changes.take();
        for row in &rows {
            self.state.load(Table::Fsids as u8, &row.key, row.value.as_deref().unwrap_or_default())?;
        }
        Ok(rows)
    }

    fn client(&self, mut record: ClientRecord) -> ClientRecord {
        match &self.mode {
            // Treat the restore as an ordinary restart of the standalone node.
            RestoreMode::Alone => {
                (record.home, record.reclaim_until_ms) = (Home { node: STANDALONE_ID, ..record.home }, None)
            }
            // The client's home is gone, so it may reclaim at any node.
            RestoreMode::Cluster { reclaim_ms, .. } => {
                if record.home == Home::NONE {
                    // A drain has released it. No node may adopt it now, because its locks are not restored.
                    record.home.node = STANDALONE_ID;
                }
                record.reclaim_until_ms = Some(self.state.now_ms.saturating_add(*reclaim_ms));
            }
        }
        record
    }

    /// Returns the remaining rows and a summary.
    ///
    /// # Errors
    /// Fails if the backup contains no cluster identity.
    pub fn finish(mut self) -> Result<(Vec<Change>, RestoreSummary), InvalidBackup> {
        let identity = self.state.identity.clone().ok_or(InvalidBackup::Nobody)?;
        let skipped = self.skip_fsids()?;
        let mut changes = Changes::default();
        let founder = match &self.mode {
            RestoreMode::Alone => STANDALONE_ID,
            RestoreMode::Cluster { .. } => {
                NodeId(self.last_node.saturating_add(NODES_SKIPPED * u64::from(self.gaps.multiple)))
            }
        };
        if let RestoreMode::Cluster { public_key, secrets, .. } = &self.mode {
            for (name, secret) in secrets {
                let mut one = Changes::default();
                one.put(Table::Secrets, name.as_bytes(), &Bytes(secret.clone()));
                self.secrets.extend(one.take().into_iter().filter_map(|row| Some((row.key, row.value?))));
            }
            self.secrets.into_iter().for_each(|(name, secret)| changes.put_bytes(Table::Secrets, name, secret));
            changes.put(Table::NodeKeys, public_key.clone(), &founder);
        } else {
            self.secrets.into_iter().for_each(|(name, secret)| changes.put_bytes(Table::Secrets, name, secret));
        }
        let summary = RestoreSummary {
            identity,
            founder,
            fsids: self.fsids.unwrap_or_default(),
            clients: self.state.clients.len(),
            exports: self.state.exports.iter().count(),
            handles: self.handles,
        };
        Ok((skipped.into_iter().chain(changes.take()).collect(), summary))
    }
}

/// Facts sort before clients, so the time is known when client rows are transformed.
const _: () = assert!((Table::Facts as u8) < (Table::Clients as u8) && !TIME.is_empty());

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Reply};

    fn original_state() -> State {
        let mut state = State::default();
        let mut apply = |command| state.apply(&command, &mut Changes::default());
        apply(Command::Initialise(Identity { cluster: "c".into(), handle_key: [9; 16] }));
        apply(Command::Tick { now_ms: 5_000 });
        for key in [b"one".as_slice(), b"two"] {
            apply(Command::AdmitNode { key: key.into() });
        }
        apply(Command::StartEpoch { node: NodeId(2) });
        let (nfs, peer, control, zone) = Default::default();
        let description = crate::state::NodeDescription { nfs, peer, control, zone, weight: 1, may_vote: true };
        apply(Command::Join { node: NodeId(2), description });
        assert_eq!(apply(Command::SetMachine { node: NodeId(2), name: None }), Reply::Done);
        apply(Command::AssignFsid(FsidKey::new("s", 7)));
        let record = ClientRecord {
            owner: b"owner".as_slice().into(),
            clientid: 1 << 32,
            verifier: [1; 8],
            principal: b"p".as_slice().into(),
            home: Home { node: NodeId(2), epoch: 1 },
            sequence: 1,
            reclaim_until_ms: None,
        };
        apply(Command::RecordClientAfter { record, known: None });
        apply(Command::PutSecret { name: "authority.key".into(), secret: b"old".as_slice().into() });
        apply(Command::PutSecret { name: "other".into(), secret: b"kept".as_slice().into() });
        state
    }

    fn restore(mode: RestoreMode) -> (State, RestoreSummary) {
        let (mut restore, mut state) = (Restore::new(mode), State::default());
        let mut last = None;
        let mut load = |row: Change| {
            let position = Some((row.table, row.key.clone()));
            assert!(last < position, "a snapshot needs its rows in order: {last:?}, then {position:?}");
            last = position;
            state.load(row.table as u8, &row.key, &row.value.unwrap()).unwrap();
        };
        let (mut rows, mut pending_reclaim) = (original_state().rows(), Changes::default());
        pending_reclaim.put(Table::Inherited, (1_u64 << 32).to_be_bytes(), &vec![7_u64]);
        rows.extend(pending_reclaim.take());
        let missing = Table::ALL.into_iter().filter(|table| rows.iter().all(|row| row.table != *table));
        let late: Vec<_> = missing.filter(|table| *table > Table::Secrets).collect();
        assert_eq!(late, [], "the tables after the deferred secrets need a row in this test");
        rows.sort_by(|a, b| (a.table, &a.key).cmp(&(b.table, &b.key)));
        for row in rows.into_iter().filter(|row| is_backed_up(row.table as u8, &row.key, &["authority.key"])) {
            let rows = restore.row(row.table as u8, &row.key, &row.value.unwrap()).unwrap();
            rows.into_iter().for_each(&mut load);
        }
        let (rows, summary) = restore.finish().unwrap();
        rows.into_iter().for_each(load);
        (state, summary)
    }

    #[test]
    fn restored_cluster_has_the_same_identity_and_reuses_no_ids() {
        let secrets = vec![("authority.key".to_owned(), b"new".to_vec())];
        let mode = RestoreMode::Cluster { public_key: b"new".to_vec(), secrets, reclaim_ms: 1_000 };
        let (mut state, summary) = restore(mode);
        assert_eq!((state.identity.clone(), state.now_ms), (original_state().identity, 5_000));
        assert_eq!((state.fsids.key(1), state.fsids.len()), (original_state().fsids.key(1), 1 + FSIDS_SKIPPED));
        assert_eq!(state.secrets.secret("authority.key"), Some(b"new".as_slice()));
        assert_eq!(state.secrets.secret("other"), Some(b"kept".as_slice()));
        assert_eq!((summary.founder, summary.clients, summary.fsids), (NodeId(2 + NODES_SKIPPED), 1, 1));
        assert_eq!((state.nodes.iter().count(), state.nodes.machines().len()), (0, 0));
        let mut apply = |command| state.apply(&command, &mut Changes::default());
        assert_eq!(apply(Command::AdmitNode { key: b"new".as_slice().into() }), Reply::Node(summary.founder));
        assert_eq!(
            apply(Command::AdmitNode { key: b"one".as_slice().into() }),
            Reply::Node(NodeId(summary.founder.0 + 1)),
            "an old key gets a new node ID"
        );
        let fsid = apply(Command::AssignFsid(FsidKey::new("t", 8)));
        assert_eq!(fsid, Reply::Fsid(2 + FSIDS_SKIPPED as u32), "an fsid assigned after the backup is not reused");
        let epoch = apply(Command::StartEpoch { node: summary.founder });
        assert_eq!(epoch, Reply::Epoch(1 + EPOCHS_SKIPPED + 1));
        let reclaims = |state: &State| state.clients.reclaiming();
        assert_eq!(reclaims(&state), 1);
        state.apply(&Command::Tick { now_ms: 5_999 }, &mut Changes::default());
        assert_eq!(reclaims(&state), 1);
        state.apply(&Command::Tick { now_ms: 6_000 }, &mut Changes::default());
        assert!(reclaims(&state) == 0 && state.clients.is_empty(), "clients that did not reclaim are removed");
    }

    #[test]
    fn standalone_restore_behaves_like_a_restart() {
        let (state, summary) = restore(RestoreMode::Alone);
        let record = state.clients.of_owner(b"owner").unwrap();
        assert_eq!((record.home.node, record.reclaim_until_ms), (NodeId(1), None));
        assert_eq!(summary.founder, NodeId(1));
    }

    #[test]
    fn unexpected_rows_in_a_backup_are_rejected() {
        let mut restore = Restore::new(RestoreMode::Alone);
        for table in [Table::Nodes as u8, Table::Locks as u8, 200] {
            assert_eq!(restore.row(table, b"k", b"v"), Err(InvalidBackup::Foreign(table)));
        }
        restore.row(Table::Handles as u8, &[1; 15], b"v").expect_err("a short key");
        restore.row(Table::Facts as u8, b"epoch", &[1, 0xff]).expect_err("an invalid number");
        assert_eq!(Restore::new(RestoreMode::Alone).finish().expect_err("an empty backup"), InvalidBackup::Nobody);
    }
}
