//! This node's table of delegations (RFC 8881 §10.4): granted, recalled and revoked. It sends no callbacks.
//!
//! Invariants: no other client has an open that conflicts with a delegation. No delegation is granted during a mutation
//! without an open, or in the cooldown after a recall.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use forebay_proto::cluster;
use forebay_vfs::{Credentials, FileAttributes, delegation::RecallCooldown};

use super::*;
use crate::{
    files::ExportObject,
    state::{Now, write_watch::WriteWatch},
};

/// Flag in a stateid's first byte for delegation stateids.
pub(super) const DELEGATION_FLAG: u8 = 0x40;
/// The limits per shard for all clients and for one client, at about 250 bytes per delegation.
const ALL_MAX: usize = (512 << 10) / SHARDS;
const CLIENT_MAX: u32 = (32 << 10) / SHARDS as u32;
/// At a limit, the oldest one in `RECALL_ONE_IN` delegations is recalled, at most once per `RECALL_INTERVAL_MS`.
const RECALL_ONE_IN: usize = 16;
const RECALL_INTERVAL_MS: u64 = 1_000;

/// What a delegation allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelegationKind {
    /// The client may open and read the file locally.
    Read,
    /// The client may use the file as if it had exclusive access.
    Write,
}

/// A request for a delegation.
#[derive(Clone, Debug)]
pub struct DelegationRequest {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub node: ExportObject,
    pub kind: DelegationKind,
    /// The space limit in bytes.
    pub ahead: u64,
    /// The delegation includes the timestamps.
    pub keeps_times: bool,
    /// The change attribute that the client knows.
    pub change: u64,
}

/// The access that a caller needs to a file that others may have a delegation of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Reading data or attributes, which conflicts with write delegations.
    Look,
    /// Mutating the file or denying access to it, which conflicts with all delegations.
    Change,
}

impl Need {
    /// The access that an open needs.
    pub fn of_open(access: ShareBits, deny: ShareBits) -> Self {
        if access & open::ACCESS_WRITE != 0 || deny != 0 { Self::Change } else { Self::Look }
    }
}

/// A delegation, with all that a callback to its holder needs.
#[derive(Clone, Debug)]
pub struct DelegationInfo {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub stateid: Stateid,
    pub node: ExportObject,
    pub kind: DelegationKind,
    /// The space limit in bytes.
    pub ahead: u64,
    /// The delegation includes the timestamps.
    pub keeps_times: bool,
    /// The change attribute at the time of the grant.
    pub change: u64,
    /// In a cluster: its ID in the delegation registry.
    pub kept_as: Option<RegistryId>,
}

/// A delegation's ID in the registry: the file and the delegation number.
pub type RegistryId = (cluster::FileKey, u64);

#[derive(Debug)]
struct Delegation {
    info: DelegationInfo,
    is_recalled: bool,
    /// It came from the registry with an adopted client, which has not claimed an open with it since.
    is_unconfirmed: bool,
    /// The order in which delegations were granted.
    number: u64,
    /// Of a read delegation: the change attribute at the last check. `None`: the holder has changed the file since.
    baseline: Option<u64>,
    /// Set for a write delegation.
    watch: Option<WriteWatch>,
    /// How many change attributes were synthesized for the holder's dirty data.
    change_offset: u64,
}

impl Delegation {
    fn conflicts_with(&self, by: Option<ClientId>, need: Need) -> bool {
        Some(self.info.client) != by && (self.info.kind == DelegationKind::Write || need == Need::Change)
    }
}

/// Delegation counts over all shards, which every call checks without a lock.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) all: AtomicUsize,
    pub(super) writes: AtomicUsize,
    /// The sum of the space limits.
    pub(super) reserved_space: AtomicU64,
}

impl Totals {
    fn add(&self, info: &DelegationInfo) {
        self.all.fetch_add(1, Ordering::AcqRel);
        self.reserved_space.fetch_add(info.ahead, Ordering::AcqRel);
        if info.kind == DelegationKind::Write {
            self.writes.fetch_add(1, Ordering::AcqRel);
        }
    }

    fn subtract(&self, info: &DelegationInfo) {
        self.all.fetch_sub(1, Ordering::AcqRel);
        self.reserved_space.fetch_sub(info.ahead, Ordering::AcqRel);
        if info.kind == DelegationKind::Write {
            self.writes.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// The delegations of one shard.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    files: HashMap<StateKey, Vec<Delegation>>,
    /// How many each client has.
    counts: HashMap<ClientId, u32>,
    count: usize,
    /// Revoked delegations that their clients have not freed yet.
    revoked: HashMap<Other, ClientId>,
    /// The pins of delegated files without an open. A holder opens such a file without a call.
    pub(super) pins: HashMap<StateKey, Box<dyn OpenPin>>,
    /// Objects being mutated without an open, with the mutating clients.
    changing: HashMap<StateKey, Vec<Option<ClientId>>>,
    cooldown: RecallCooldown<StateKey, ahash::RandomState>,
    /// The number of delegations granted so far.
    granted: u64,
    /// No delegation is recalled to make room before this time.
    full_until: Now,
    totals: Arc<Totals>,
}

impl Delegations {
    pub(super) fn new(totals: Arc<Totals>) -> Self {
        Self { totals, ..Self::default() }
    }

    /// Whether another client has a conflicting delegation.
    pub(super) fn has_conflict(&self, file: StateKey, by: Option<ClientId>, need: Need) -> bool {
        self.files.get(&file).is_some_and(|entries| entries.iter().any(|entry| entry.conflicts_with(by, need)))
    }

    pub(super) fn is_delegated(&self, file: StateKey) -> bool {
        self.files.contains_key(&file)
    }

    pub(super) fn is_holder(&self, client: ClientId) -> bool {
        self.counts.contains_key(&client)
    }

    pub(super) fn of_client(&self, client: ClientId) -> impl Iterator<Item = (StateKey, &DelegationInfo)> {
        let files = self.is_holder(client).then_some(&self.files).into_iter().flatten();
        let all = files.flat_map(|(file, entries)| entries.iter().map(move |entry| (*file, &entry.info)));
        all.filter(move |(_, info)| info.client == client)
    }

    fn find(&self, file: StateKey, client: ClientId, other: &Other) -> Option<&Delegation> {
        let entries = self.files.get(&file)?;
        entries.iter().find(|entry| entry.info.stateid.other == *other && entry.info.client == client)
    }

    fn find_mut(&mut self, file: StateKey, stateid: &Stateid) -> Option<&mut Delegation> {
        self.files.get_mut(&file)?.iter_mut().find(|entry| entry.info.stateid.other == stateid.other)
    }

    /// Removes and returns a file's delegations for which `filter` is true.
    fn remove(&mut self, file: StateKey, filter: impl Fn(&Delegation) -> bool) -> Vec<Delegation> {
        let Some(entries) = self.files.get_mut(&file) else { return Vec::new() };
        let removed: Vec<Delegation> = entries.extract_if(.., |entry| filter(entry)).collect();
        if entries.is_empty() {
            self.files.remove(&file);
            self.pins.remove(&file);
        }
        for entry in &removed {
            self.count -= 1;
            self.totals.subtract(&entry.info);
            if let Some(count) = self.counts.get_mut(&entry.info.client) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&entry.info.client);
                }
            }
        }
        removed
    }

    pub(super) fn release_client(&mut self, client: ClientId) -> Vec<Other> {
        self.revoked.retain(|_, holder| *holder != client);
        if !self.counts.contains_key(&client) {
            return Vec::new();
        }
        let of_client = |entries: &Vec<Delegation>| entries.iter().any(|entry| entry.info.client == client);
        let files: Vec<StateKey> =
            self.files.iter().filter(|(_, entries)| of_client(entries)).map(|(file, _)| *file).collect();
        let removed = files.into_iter().flat_map(|file| self.remove(file, |entry| entry.info.client == client));
        removed.map(|entry| entry.info.stateid.other).collect()
    }

    /// Records a mutation by `by`. If it has a delegation, the next change attribute from the source is the new
    /// baseline.
    pub(super) fn changed_by(&mut self, file: StateKey, by: Option<ClientId>) {
        let entries = self.files.get_mut(&file).into_iter().flatten();
        entries.filter(|entry| Some(entry.info.client) == by).for_each(|entry| entry.baseline = None);
    }

    /// Treats the close of an open for writing as a mutation. A write delegation tracks each mutation itself.
    pub(super) fn closed_by(&mut self, file: StateKey, by: ClientId) {
        if self
            .files
            .get(&file)
            .is_some_and(|entries| entries.iter().all(|entry| entry.info.kind == DelegationKind::Read))
        {
            self.changed_by(file, Some(by));
        }
    }

    fn has_too_many(&self, client: ClientId) -> bool {
        self.counts.get(&client).is_some_and(|count| *count >= CLIENT_MAX)
    }
}

/// Whether a stateid is, or was, a delegation's.
pub(super) fn is_delegation(other: &Other) -> bool {
    other[0] & DELEGATION_FLAG != 0
}

impl FileTable {
    /// Grants a delegation, or returns why not. A client can have only one per file.
    pub fn delegate(&mut self, file: StateKey, request: DelegationRequest, now: Now) -> Result<Stateid, NoDelegation> {
        let DelegationRequest { client, user, node, kind, ahead: limit, keeps_times: delegates_times, change } =
            request;
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let need = if kind == DelegationKind::Write { Need::Change } else { Need::Look };
        let conflicts = |open: &&Open| {
            open.client != client && (need == Need::Change || Need::of_open(open.access, open.deny) == Need::Change)
        };
        let delegations = &self.delegations;
        if delegations.files.get(&file).is_some_and(|entries| entries.iter().any(|entry| entry.info.client == client)) {
            return Err(NoDelegation::NotSupportedUpgrade);
        }
        let in_cooldown = delegations.cooldown.contains(&file, now.0);
        let is_changing = delegations.changing.contains_key(&file);
        if in_cooldown
            || is_changing
            || opens.iter().any(|open| conflicts(&open))
            || delegations.has_conflict(file, Some(client), need)
        {
            return Err(NoDelegation::Contention(false));
        }
        if delegations.has_too_many(client) || delegations.count >= ALL_MAX {
            return Err(NoDelegation::Resource(false));
        }
        let mut other = self.new_other();
        other[0] |= DELEGATION_FLAG;
        let stateid = Stateid { seqid: 1, other };
        let info = DelegationInfo {
            client,
            user,
            stateid,
            node,
            kind,
            ahead: limit,
            keeps_times: delegates_times,
            change,
            kept_as: None,
        };
        self.insert_delegation(file, info, false);
        Ok(stateid)
    }

    /// If a limit on delegations is reached, marks the oldest as recalled and returns them.
    pub fn recall_oldest(&mut self, client: ClientId, now: Now) -> Vec<DelegationInfo> {
        let delegations = &mut self.delegations;
        let is_client_limit = delegations.has_too_many(client);
        if !is_client_limit && delegations.count < ALL_MAX || now < delegations.full_until {
            return Vec::new();
        }
        delegations.full_until = Now(now.0 + RECALL_INTERVAL_MS);
        let all = delegations.files.values_mut().flatten();
        let mut old: Vec<_> =
            all.filter(|entry| !entry.is_recalled && (!is_client_limit || entry.info.client == client)).collect();
        let count = old.len().div_ceil(RECALL_ONE_IN);
        old.sort_unstable_by_key(|entry| entry.number);
        old.truncate(count);
        old.into_iter()
            .map(|entry| {
                entry.is_recalled = true;
                entry.info.clone()
            })
            .collect()
    }

    fn insert_delegation(&mut self, file: StateKey, info: DelegationInfo, is_unconfirmed: bool) {
        self.stateids.insert(info.stateid.other, file);
        let delegations = &mut self.delegations;
        delegations.count += 1;
        *delegations.counts.entry(info.client).or_default() += 1;
        delegations.totals.add(&info);
        delegations.granted += 1;
        let (baseline, number) = (Some(info.change), delegations.granted);
        let watch = (info.kind == DelegationKind::Write).then(|| WriteWatch::new(info.change));
        delegations.files.entry(file).or_default().push(Delegation {
            info,
            is_recalled: false,
            is_unconfirmed,
            number,
            baseline,
            watch,
            change_offset: 0,
        });
    }

    /// Imports a delegation of an adopted client.
    pub fn adopt_delegation(&mut self, file: StateKey, info: DelegationInfo) {
        if !self.stateids.contains_key(&info.stateid.other) {
            self.insert_delegation(file, info, true);
        }
    }

    /// Stores a delegation's ID in the registry. Returns `false` if it was recalled or removed during registration.
    pub fn set_registration(&mut self, file: StateKey, stateid: &Stateid, id: RegistryId) -> bool {
        let entry = self.delegations.find_mut(file, stateid);
        entry.is_some_and(|entry| {
            entry.info.kept_as = Some(id);
            !entry.is_recalled
        })
    }

    /// Marks other clients' conflicting delegations as recalled, and starts the cooldown. Returns those that were not
    /// recalled before, or `None` if there is no conflict.
    pub fn begin_recall(
        &mut self,
        file: StateKey,
        by: Option<ClientId>,
        need: Need,
        now: Now,
    ) -> Option<Vec<DelegationInfo>> {
        let entries = self.delegations.files.get_mut(&file)?;
        let mut conflicting = entries.iter_mut().filter(|entry| entry.conflicts_with(by, need)).peekable();
        conflicting.peek()?;
        let mark_recalled = |entry: &mut Delegation| {
            let was_recalled = std::mem::replace(&mut entry.is_recalled, true);
            (!was_recalled).then(|| entry.info.clone())
        };
        let recalled = conflicting.filter_map(mark_recalled).collect();
        self.delegations.cooldown.insert(file, now.0);
        Some(recalled)
    }

    /// Whether a client other than `by` has a delegation of the file.
    pub fn is_delegated_to_another(&self, file: StateKey, by: Option<ClientId>) -> bool {
        self.delegations.has_conflict(file, by, Need::Change)
    }

    /// Whether a client of this node has a delegation of the file that is in the registry.
    pub fn is_registered(&self, file: StateKey) -> bool {
        self.delegations
            .files
            .get(&file)
            .is_some_and(|entries| entries.iter().any(|entry| entry.info.kept_as.is_some()))
    }

    /// Finds a client's delegation by stateid.
    pub fn delegation(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> Option<DelegationInfo> {
        self.delegations.find(file, client, &stateid.other).map(|entry| entry.info.clone())
    }

    /// Whether a client still holds a delegation.
    pub fn is_delegated(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> bool {
        self.delegations.find(file, client, &stateid.other).is_some()
    }

    /// Records that the client has claimed an open with a delegation, as it does while it returns one.
    pub(crate) fn confirm_delegation(&mut self, stateid: &Stateid) {
        let file = self.stateids.get(&stateid.other).copied();
        if let Some(entry) = file.and_then(|file| self.delegations.find_mut(file, stateid)) {
            entry.is_unconfirmed = false;
        }
    }

    /// Whether only the registry says that the client has a delegation.
    pub(crate) fn is_unconfirmed(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> bool {
        self.delegations.find(file, client, &stateid.other).is_some_and(|entry| entry.is_unconfirmed)
    }

    /// DELEGRETURN.
    pub fn return_delegation(
        &mut self,
        client: ClientId,
        stateid: &Stateid,
        now: Now,
    ) -> Result<DelegationInfo, Status> {
        self.check_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        let entry = self.take_delegation(file, client, stateid).ok_or(Status::BadStateid)?;
        if entry.is_recalled {
            self.delegations.cooldown.insert(file, now.0);
        }
        Ok(entry.info)
    }

    /// Revokes a delegation. Returns `None` if the client has returned it.
    pub fn revoke(&mut self, file: StateKey, client: ClientId, stateid: &Stateid) -> Option<DelegationInfo> {
        let entry = self.take_delegation(file, client, stateid)?;
        self.delegations.revoked.insert(stateid.other, client);
        Some(entry.info)
    }

    fn take_delegation(&mut self, file: StateKey, client: ClientId, stateid: &Stateid) -> Option<Delegation> {
        let is_match = |entry: &Delegation| entry.info.client == client && entry.info.stateid.other == stateid.other;
        let entry = self.delegations.remove(file, is_match).pop()?;
        self.stateids.remove(&stateid.other);
        Some(entry)
    }

    pub(super) fn write_holders(&self) -> Vec<ClientId> {
        let all = self.delegations.files.values().flatten().map(|entry| &entry.info);
        all.filter(|info| info.kind == DelegationKind::Write).map(|info| info.client).collect()
    }

    /// FREE_STATEID for a revoked delegation. Returns whether the stateid was one.
    pub fn free_revoked(&mut self, client: ClientId, stateid: &Stateid) -> bool {
        let is_revoked = self.delegations.revoked.get(&stateid.other) == Some(&client);
        is_revoked && self.delegations.revoked.remove(&stateid.other).is_some()
    }

    fn check_revoked(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        let is_revoked = self.delegations.revoked.get(&stateid.other) == Some(&client);
        if is_revoked { Err(Status::DelegRevoked) } else { Ok(()) }
    }

    /// What a delegation's stateid allows.
    pub(super) fn granted_by_delegation(
        &self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
    ) -> Result<StateidAccess, Status> {
        self.check_revoked(client, stateid)?;
        let entry = self.delegations.find(file, client, &stateid.other).ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, entry.info.stateid.seqid)?;
        let access = if entry.info.kind == DelegationKind::Write { open::ACCESS_BOTH } else { open::ACCESS_READ };
        Ok(StateidAccess { access, uid: entry.info.user.uid })
    }

    /// Checks that a stateid is that of a delegation which includes the timestamps.
    pub fn check_delegated_times(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.granted_by_delegation(file, client, stateid)?;
        let found = self.delegations.find(file, client, &stateid.other).filter(|entry| entry.info.keeps_times);
        found.map(|_| ()).ok_or(Status::BadStateid)
    }

    /// TEST_STATEID for a delegation stateid.
    pub(super) fn test_delegation(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.check_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        self.granted_by_delegation(file, client, stateid).map(|_| ())
    }

    /// Whether a client has a delegation of a file that another client is mutating or may mutate. That can happen only
    /// after an adoption.
    pub fn is_changed_by_another(&self, file: StateKey, client: ClientId) -> bool {
        let entries = self.delegations.files.get(&file);
        if !entries.is_some_and(|entries| entries.iter().any(|entry| entry.info.client == client)) {
            return false;
        }
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let writes = |open: &Open| open.client != client && Need::of_open(open.access, open.deny) == Need::Change;
        let changing = self.delegations.changing.get(&file).map_or(&[][..], |changing| changing);
        opens.iter().any(writes) || changing.iter().any(|by| *by != Some(client))
    }

    /// Begins a mutation without an open. No delegation of the file is granted until [`FileTable::end_change`].
    pub fn begin_change(&mut self, file: StateKey, by: Option<ClientId>) {
        self.delegations.changing.entry(file).or_default().push(by);
    }

    /// Ends the mutation. It does not count as an out-of-band change for a delegation of `by`.
    pub fn end_change(&mut self, file: StateKey, by: Option<ClientId>) {
        if let Some(changing) = self.delegations.changing.get_mut(&file) {
            if let Some(index) = changing.iter().position(|entry| *entry == by) {
                changing.swap_remove(index);
            }
            if changing.is_empty() {
                self.delegations.changing.remove(&file);
            }
        }
        self.delegations.changed_by(file, by);
    }

    /// Returns the delegations to revalidate. Recalled ones are skipped, as are read delegations whose holder has the
    /// file open for writing.
    pub fn to_revalidate(&mut self) -> Vec<DelegationInfo> {
        let mut watched = Vec::new();
        for (file, entries) in &mut self.delegations.files {
            let opens = self.files.get(file).map_or(&[][..], |state| &state.opens);
            for entry in entries.iter_mut().filter(|entry| !entry.is_recalled) {
                let writes = |open: &Open| open.client == entry.info.client && open.access & open::ACCESS_WRITE != 0;
                if entry.watch.is_none() && opens.iter().any(writes) {
                    entry.baseline = None;
                } else {
                    watched.push(entry.info.clone());
                }
            }
        }
        watched
    }

    pub(crate) fn write_watch(&mut self, file: StateKey, stateid: &Stateid) -> Option<&mut WriteWatch> {
        self.delegations.find_mut(file, stateid)?.watch.as_mut()
    }

    /// Whether the file's current change attribute matches the baseline of a read delegation.
    pub fn check_unchanged(&mut self, file: StateKey, stateid: &Stateid, change: u64) -> bool {
        self.delegations.find_mut(file, stateid).is_none_or(|entry| *entry.baseline.get_or_insert(change) == change)
    }

    /// The change attribute to report to `client` if it has a delegation of the file, and `attributes` may show a change
    /// that it has not made.
    ///
    /// A holder takes every new change attribute for the result of its own work, and keeps its pages. It must therefore
    /// meet the new value only after it has returned the delegation.
    pub(crate) fn change_for_holder(
        &self,
        file: StateKey,
        client: ClientId,
        attributes: &FileAttributes,
    ) -> Option<u64> {
        let entry = self.delegations.files.get(&file)?.iter().find(|entry| entry.info.client == client)?;
        if let Some(watch) = &entry.watch {
            return watch.may_be_foreign(attributes).then_some(entry.info.change);
        }
        let writes = |open: &Open| open.client == client && open.access & open::ACCESS_WRITE != 0;
        let may_write = || self.files.get(&file).is_some_and(|state| state.opens.iter().any(writes));
        entry.baseline.filter(|baseline| *baseline != attributes.change && !may_write())
    }

    /// Returns the write delegation of a client other than `by`.
    pub fn other_writer(&self, file: StateKey, by: Option<ClientId>) -> Option<DelegationInfo> {
        let entries = self.delegations.files.get(&file)?;
        entries
            .iter()
            .find(|entry| entry.info.kind == DelegationKind::Write && Some(entry.info.client) != by)
            .map(|entry| entry.info.clone())
    }

    /// Counts a synthesized change attribute for the holder's dirty data, and returns the count.
    pub fn next_change_offset(&mut self, file: StateKey, stateid: &Stateid) -> u64 {
        self.delegations.find_mut(file, stateid).map_or(0, |entry| {
            entry.change_offset += 1;
            entry.change_offset
        })
    }
}
