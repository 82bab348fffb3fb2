//! This node's table of delegations (RFC 8881 §10.4): granted, recalled and revoked. It sends no callbacks.
//!
//! Invariants: no other client has an open that conflicts with a delegation. No delegation is granted during a mutation
//! without an open, or in the cooldown after a recall.

use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_proto::cluster;
use forebay_vfs::{Credentials, FileAttributes, delegation::RecallCooldown};

use super::*;
use crate::{files::ExportObject, state::Now};

/// Flag in a stateid's first byte for delegation stateids.
pub(super) const DELEGATION_FLAG: u8 = 0x40;
/// The limits per shard for all clients and for one client, at about 250 bytes per delegation.
const ALL_MAX: usize = (512 << 10) / SHARDS;
const CLIENT_MAX: u32 = (32 << 10) / SHARDS as u32;
/// At a limit, the oldest one in `RECALL_ONE_IN` delegations is recalled, at most once per `RECALL_INTERVAL_MS`.
const RECALL_ONE_IN: usize = 16;
const RECALL_INTERVAL_MS: u64 = 1_000;

/// A request for a delegation.
#[derive(Clone, Debug)]
pub struct DelegationRequest {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub node: ExportObject,
    /// The change attribute that the client knows.
    pub change: u64,
}

/// Whether an open conflicts with the delegations of other clients.
pub(super) fn conflicts(access: ShareBits, deny: ShareBits) -> bool {
    access & open::ACCESS_WRITE != 0 || deny != 0
}

/// A delegation, with all that a callback to its holder needs.
#[derive(Clone, Debug)]
pub struct DelegationInfo {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub stateid: Stateid,
    pub node: ExportObject,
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
    /// The change attribute at the last check. `None`: the holder has changed the file since.
    baseline: Option<u64>,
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
    total: Arc<AtomicUsize>,
}

impl Delegations {
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { total, ..Self::default() }
    }

    /// Whether a client other than `by` has a delegation.
    pub(super) fn has_conflict(&self, file: StateKey, by: Option<ClientId>) -> bool {
        self.files.get(&file).is_some_and(|entries| entries.iter().any(|entry| Some(entry.info.client) != by))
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
            self.total.fetch_sub(1, Ordering::AcqRel);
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
        let DelegationRequest { client, user, node, change } = request;
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let delegations = &self.delegations;
        if delegations.files.get(&file).is_some_and(|entries| entries.iter().any(|entry| entry.info.client == client)) {
            return Err(NoDelegation::NotSupportedUpgrade);
        }
        let in_cooldown = delegations.cooldown.contains(&file, now.0);
        let is_changing = delegations.changing.contains_key(&file);
        if in_cooldown
            || is_changing
            || opens.iter().any(|open| open.client != client && conflicts(open.access, open.deny))
        {
            return Err(NoDelegation::Contention(false));
        }
        if delegations.has_too_many(client) || delegations.count >= ALL_MAX {
            return Err(NoDelegation::Resource(false));
        }
        let mut other = self.new_other();
        other[0] |= DELEGATION_FLAG;
        let stateid = Stateid { seqid: 1, other };
        let info = DelegationInfo { client, user, stateid, node, change, kept_as: None };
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
        delegations.total.fetch_add(1, Ordering::AcqRel);
        delegations.granted += 1;
        let (baseline, number) = (Some(info.change), delegations.granted);
        delegations.files.entry(file).or_default().push(Delegation {
            info,
            is_recalled: false,
            is_unconfirmed,
            number,
            baseline,
        });
    }

    /// Imports a delegation of an adopted client.
    pub fn adopt_delegation(&mut self, file: StateKey, info: DelegationInfo) {
        if !self.stateids.contains_key(&info.stateid.other) {
            self.insert_delegation(file, info, true);
        }
    }

    /// Stores a delegation's ID in the registry. Returns `false` if it was recalled or removed during registration.
    pub(crate) fn set_registration(&mut self, file: StateKey, stateid: &Stateid, id: RegistryId) -> bool {
        let entry = self.delegations.find_mut(file, stateid);
        entry.is_some_and(|entry| {
            entry.info.kept_as = Some(id);
            !entry.is_recalled
        })
    }

    /// Marks other clients' delegations as recalled, and starts the cooldown. Returns those that were not
    /// recalled before, or `None` if there is no conflict.
    pub(crate) fn begin_recall(
        &mut self,
        file: StateKey,
        by: Option<ClientId>,
        now: Now,
    ) -> Option<Vec<DelegationInfo>> {
        let entries = self.delegations.files.get_mut(&file)?;
        let mut conflicting = entries.iter_mut().filter(|entry| Some(entry.info.client) != by).peekable();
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
    pub(crate) fn is_delegated_to_another(&self, file: StateKey, by: Option<ClientId>) -> bool {
        self.delegations.has_conflict(file, by)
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
        Ok(StateidAccess { access: open::ACCESS_READ, uid: entry.info.user.uid })
    }

    /// TEST_STATEID for a delegation stateid.
    pub(super) fn test_delegation(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.check_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        self.granted_by_delegation(file, client, stateid).map(|_| ())
    }

    /// Whether a client has a delegation of a file that another client is mutating or may mutate. That can happen only
    /// after an adoption.
    pub(crate) fn is_changed_by_another(&self, file: StateKey, client: ClientId) -> bool {
        let entries = self.delegations.files.get(&file);
        if !entries.is_some_and(|entries| entries.iter().any(|entry| entry.info.client == client)) {
            return false;
        }
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let writes = |open: &Open| open.client != client && conflicts(open.access, open.deny);
        let changing = self.delegations.changing.get(&file).map_or(&[][..], |changing| changing);
        opens.iter().any(writes) || changing.iter().any(|by| *by != Some(client))
    }

    /// Begins a mutation without an open. No delegation of the file is granted until [`FileTable::end_change`].
    pub(crate) fn begin_change(&mut self, file: StateKey, by: Option<ClientId>) {
        self.delegations.changing.entry(file).or_default().push(by);
    }

    /// Ends the mutation. It does not count as an out-of-band change for a delegation of `by`.
    pub(crate) fn end_change(&mut self, file: StateKey, by: Option<ClientId>) {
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

    /// Returns the delegations to revalidate. Recalled ones are skipped, as are those whose holder has the
    /// file open for writing.
    pub fn to_revalidate(&mut self) -> Vec<DelegationInfo> {
        let mut watched = Vec::new();
        for (file, entries) in &mut self.delegations.files {
            let opens = self.files.get(file).map_or(&[][..], |state| &state.opens);
            for entry in entries.iter_mut().filter(|entry| !entry.is_recalled) {
                let writes = |open: &Open| open.client == entry.info.client && open.access & open::ACCESS_WRITE != 0;
                if opens.iter().any(writes) {
                    entry.baseline = None;
                } else {
                    watched.push(entry.info.clone());
                }
            }
        }
        watched
    }

    /// Whether the file's current change attribute matches the delegation's baseline.
    pub(crate) fn check_unchanged(&mut self, file: StateKey, stateid: &Stateid, change: u64) -> bool {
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
        let writes = |open: &Open| open.client == client && open.access & open::ACCESS_WRITE != 0;
        let may_write = || self.files.get(&file).is_some_and(|state| state.opens.iter().any(writes));
        entry.baseline.filter(|baseline| *baseline != attributes.change && !may_write())
    }
}
