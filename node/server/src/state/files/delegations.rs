//! This node's table of delegations (RFC 8881 §10.4): granted, recalled and revoked. It sends no callbacks.
//!
//! Invariants: no other client has an open that conflicts with a delegation. No delegation is granted during a mutation
//! without an open, or in the cooldown after a recall.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use forebay_proto::cluster;
use forebay_vfs::Credentials;

use super::*;
use crate::{
    files::FileNode,
    state::{Now, write_watch::WriteWatch},
};

/// Flag in a stateid's first byte for delegation stateids.
pub(super) const OF_DELEGATION: u8 = 0x40;
/// The cooldown after a recall, in which a file is not delegated. Clients that share it would only wait for recalls.
const REST_MS: u64 = 30_000;
/// The limits per shard for all clients and for one client, at about 250 bytes per delegation.
const ALL_MAX: usize = (512 << 10) / SHARDS;
const CLIENT_MAX: u32 = (32 << 10) / SHARDS as u32;
/// At a limit, the oldest one in `OLDEST` delegations is recalled, at most once per `OLDEST_MS`.
const OLDEST: usize = 16;
const OLDEST_MS: u64 = 1_000;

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
pub struct Applicant {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub node: FileNode,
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
pub struct Delegated {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub stateid: Stateid,
    pub node: FileNode,
    pub kind: DelegationKind,
    /// The space limit in bytes.
    pub ahead: u64,
    /// The delegation includes the timestamps.
    pub keeps_times: bool,
    /// The change attribute at the time of the grant.
    pub change: u64,
    /// In a cluster: its ID in the delegation registry.
    pub kept_as: Option<KeptAs>,
}

/// A delegation's ID in the registry: the file and the delegation number.
pub type KeptAs = (cluster::FileKey, u64);

#[derive(Debug)]
struct Delegation {
    held: Delegated,
    is_recalled: bool,
    /// The order in which delegations were granted.
    number: u64,
    /// Of a read delegation: the change attribute at the last check. `None`: the holder has changed the file since.
    seen: Option<u64>,
    /// Set for a write delegation.
    watch: Option<WriteWatch>,
    /// How many change attributes were synthesized for the holder's dirty data.
    told: u64,
}

impl Delegation {
    fn excludes(&self, by: Option<ClientId>, need: Need) -> bool {
        Some(self.held.client) != by && (self.held.kind == DelegationKind::Write || need == Need::Change)
    }
}

/// Delegation counts over all shards, which every call checks without a lock.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) all: AtomicUsize,
    pub(super) to_write: AtomicUsize,
    /// The sum of the space limits.
    pub(super) ahead: AtomicU64,
}

impl Tally {
    fn add(&self, held: &Delegated) {
        self.all.fetch_add(1, Ordering::AcqRel);
        self.ahead.fetch_add(held.ahead, Ordering::AcqRel);
        if held.kind == DelegationKind::Write {
            self.to_write.fetch_add(1, Ordering::AcqRel);
        }
    }

    fn take(&self, held: &Delegated) {
        self.all.fetch_sub(1, Ordering::AcqRel);
        self.ahead.fetch_sub(held.ahead, Ordering::AcqRel);
        if held.kind == DelegationKind::Write {
            self.to_write.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// The delegations of one shard.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    files: HashMap<FileKey, Vec<Delegation>>,
    /// How many each client has.
    counts: HashMap<ClientId, u32>,
    count: usize,
    /// Revoked delegations that their clients have not freed yet.
    revoked: HashMap<Other, ClientId>,
    /// Objects being mutated without an open, with the mutating clients.
    changing: HashMap<FileKey, Vec<Option<ClientId>>>,
    /// Files in cooldown, with its end.
    resting: HashMap<FileKey, Now>,
    /// The number of delegations granted so far.
    given: u64,
    /// No delegation is recalled to make room before this time.
    full_until: Now,
    tally: Arc<Tally>,
}

impl Delegations {
    pub(super) fn new(tally: Arc<Tally>) -> Self {
        Self { tally, ..Self::default() }
    }

    /// Whether another client has a conflicting delegation.
    pub(super) fn exclude(&self, file: FileKey, by: Option<ClientId>, need: Need) -> bool {
        self.files.get(&file).is_some_and(|held| held.iter().any(|one| one.excludes(by, need)))
    }

    fn find(&self, file: FileKey, client: ClientId, other: &Other) -> Option<&Delegation> {
        let held = self.files.get(&file)?;
        held.iter().find(|one| one.held.stateid.other == *other && one.held.client == client)
    }

    fn find_mut(&mut self, file: FileKey, stateid: &Stateid) -> Option<&mut Delegation> {
        self.files.get_mut(&file)?.iter_mut().find(|one| one.held.stateid.other == stateid.other)
    }

    /// Removes and returns a file's delegations for which `goes` is true.
    fn remove(&mut self, file: FileKey, goes: impl Fn(&Delegation) -> bool) -> Vec<Delegation> {
        let Some(held) = self.files.get_mut(&file) else { return Vec::new() };
        let gone: Vec<Delegation> = held.extract_if(.., |one| goes(one)).collect();
        if held.is_empty() {
            self.files.remove(&file);
        }
        for one in &gone {
            self.count -= 1;
            self.tally.take(&one.held);
            if let Some(count) = self.counts.get_mut(&one.held.client) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&one.held.client);
                }
            }
        }
        gone
    }

    pub(super) fn release_client(&mut self, client: ClientId) -> Vec<Other> {
        self.revoked.retain(|_, holder| *holder != client);
        if !self.counts.contains_key(&client) {
            return Vec::new();
        }
        let of_client = |held: &Vec<Delegation>| held.iter().any(|one| one.held.client == client);
        let files: Vec<FileKey> =
            self.files.iter().filter(|(_, held)| of_client(held)).map(|(file, _)| *file).collect();
        let gone = files.into_iter().flat_map(|file| self.remove(file, |one| one.held.client == client));
        gone.map(|one| one.held.stateid.other).collect()
    }

    /// Records a mutation by `by`. If it has a delegation, the next change attribute from the source is the new
    /// baseline.
    pub(super) fn changed_by(&mut self, file: FileKey, by: Option<ClientId>) {
        let held = self.files.get_mut(&file).into_iter().flatten();
        held.filter(|one| Some(one.held.client) == by).for_each(|one| one.seen = None);
    }

    /// Treats the close of an open for writing as a mutation. A write delegation tracks each mutation itself.
    pub(super) fn closed_by(&mut self, file: FileKey, by: ClientId) {
        if self.files.get(&file).is_some_and(|held| held.iter().all(|one| one.held.kind == DelegationKind::Read)) {
            self.changed_by(file, Some(by));
        }
    }

    fn has_too_many(&self, client: ClientId) -> bool {
        self.counts.get(&client).is_some_and(|count| *count >= CLIENT_MAX)
    }

    fn rest(&mut self, file: FileKey, now: Now) {
        const ENOUGH: usize = 4096;
        if self.resting.len() >= ENOUGH {
            self.resting.retain(|_, until| *until > now);
        }
        self.resting.insert(file, Now(now.0 + REST_MS));
    }
}

/// Whether a stateid is, or was, a delegation's.
pub(super) fn is_delegation(other: &Other) -> bool {
    other[0] & OF_DELEGATION != 0
}

impl FileTable {
    /// Grants a delegation, or returns why not. A client can have only one per file.
    pub fn delegate(&mut self, file: FileKey, to: Applicant, now: Now) -> Result<Stateid, NoDelegation> {
        let Applicant { client, user, node, kind, ahead, keeps_times, change } = to;
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let need = if kind == DelegationKind::Write { Need::Change } else { Need::Look };
        let is_in_the_way = |open: &&Open| {
            open.client != client && (need == Need::Change || Need::of_open(open.access, open.deny) == Need::Change)
        };
        let delegations = &self.delegations;
        if delegations.files.get(&file).is_some_and(|held| held.iter().any(|one| one.held.client == client)) {
            return Err(NoDelegation::NotSupportedUpgrade);
        }
        let is_resting = delegations.resting.get(&file).is_some_and(|until| *until > now);
        let is_changing = delegations.changing.contains_key(&file);
        if is_resting
            || is_changing
            || opens.iter().any(|open| is_in_the_way(&open))
            || delegations.exclude(file, Some(client), need)
        {
            return Err(NoDelegation::Contention(false));
        }
        if delegations.has_too_many(client) || delegations.count >= ALL_MAX {
            return Err(NoDelegation::Resource(false));
        }
        let mut other = self.fresh();
        other[0] |= OF_DELEGATION;
        let stateid = Stateid { seqid: 1, other };
        let held = Delegated { client, user, stateid, node, kind, ahead, keeps_times, change, kept_as: None };
        self.insert_delegation(file, held);
        Ok(stateid)
    }

    /// If a limit on delegations is reached, marks the oldest as recalled and returns them.
    pub fn make_room(&mut self, client: ClientId, now: Now) -> Vec<Delegated> {
        let delegations = &mut self.delegations;
        let its_own = delegations.has_too_many(client);
        if !its_own && delegations.count < ALL_MAX || now < delegations.full_until {
            return Vec::new();
        }
        delegations.full_until = Now(now.0 + OLDEST_MS);
        let all = delegations.files.values_mut().flatten();
        let mut old: Vec<_> = all.filter(|one| !one.is_recalled && (!its_own || one.held.client == client)).collect();
        let most = old.len().div_ceil(OLDEST);
        old.sort_unstable_by_key(|one| one.number);
        old.truncate(most);
        old.into_iter()
            .map(|one| {
                one.is_recalled = true;
                one.held.clone()
            })
            .collect()
    }

    fn insert_delegation(&mut self, file: FileKey, held: Delegated) {
        self.stateids.insert(held.stateid.other, file);
        let delegations = &mut self.delegations;
        delegations.count += 1;
        *delegations.counts.entry(held.client).or_default() += 1;
        delegations.tally.add(&held);
        delegations.given += 1;
        let (seen, number) = (Some(held.change), delegations.given);
        let watch = (held.kind == DelegationKind::Write).then(|| WriteWatch::new(held.change));
        delegations.files.entry(file).or_default().push(Delegation {
            held,
            is_recalled: false,
            number,
            seen,
            watch,
            told: 0,
        });
    }

    /// Imports a delegation of an adopted client.
    pub fn take_in_delegation(&mut self, file: FileKey, held: Delegated) {
        if !self.stateids.contains_key(&held.stateid.other) {
            self.insert_delegation(file, held);
        }
    }

    /// Stores a delegation's ID in the registry. Returns `false` if it was recalled or removed during registration.
    pub fn is_known_as(&mut self, file: FileKey, stateid: &Stateid, kept_as: KeptAs) -> bool {
        let one = self.delegations.find_mut(file, stateid);
        one.is_some_and(|one| {
            one.held.kept_as = Some(kept_as);
            !one.is_recalled
        })
    }

    /// Marks other clients' conflicting delegations as recalled, and starts the cooldown. Returns those that were not
    /// recalled before, or `None` if there is no conflict.
    pub fn ask_back(&mut self, file: FileKey, by: Option<ClientId>, need: Need, now: Now) -> Option<Vec<Delegated>> {
        let held = self.delegations.files.get_mut(&file)?;
        let mut in_the_way = held.iter_mut().filter(|one| one.excludes(by, need)).peekable();
        in_the_way.peek()?;
        let first_asked = |one: &mut Delegation| {
            let was_asked = std::mem::replace(&mut one.is_recalled, true);
            (!was_asked).then(|| one.held.clone())
        };
        let asked = in_the_way.filter_map(first_asked).collect();
        self.delegations.rest(file, now);
        Some(asked)
    }

    /// Whether a client other than `by` has a delegation of the file.
    pub fn is_delegated_to_another(&self, file: FileKey, by: Option<ClientId>) -> bool {
        self.delegations.exclude(file, by, Need::Change)
    }

    /// Whether a client of this node has a delegation of the file that is in the registry.
    pub fn is_known_of(&self, file: FileKey) -> bool {
        self.delegations.files.get(&file).is_some_and(|held| held.iter().any(|one| one.held.kept_as.is_some()))
    }

    /// Finds a client's delegation by stateid.
    pub fn delegation(&self, file: FileKey, client: ClientId, stateid: &Stateid) -> Option<Delegated> {
        self.delegations.find(file, client, &stateid.other).map(|one| one.held.clone())
    }

    /// Whether a client still holds a delegation.
    pub fn is_delegated(&self, file: FileKey, client: ClientId, stateid: &Stateid) -> bool {
        self.delegations.find(file, client, &stateid.other).is_some()
    }

    /// DELEGRETURN.
    pub fn return_delegation(&mut self, client: ClientId, stateid: &Stateid, now: Now) -> Result<Delegated, Status> {
        self.judge_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        let one = self.take_delegation(file, client, stateid).ok_or(Status::BadStateid)?;
        if one.is_recalled {
            self.delegations.rest(file, now);
        }
        Ok(one.held)
    }

    /// Revokes a delegation. Returns `None` if the client has returned it.
    pub fn revoke(&mut self, file: FileKey, client: ClientId, stateid: &Stateid) -> Option<Delegated> {
        let taken = self.take_delegation(file, client, stateid)?;
        self.delegations.revoked.insert(stateid.other, client);
        Some(taken.held)
    }

    fn take_delegation(&mut self, file: FileKey, client: ClientId, stateid: &Stateid) -> Option<Delegation> {
        let is_it = |one: &Delegation| one.held.client == client && one.held.stateid.other == stateid.other;
        let one = self.delegations.remove(file, is_it).pop()?;
        self.stateids.remove(&stateid.other);
        Some(one)
    }

    /// FREE_STATEID for a revoked delegation. Returns whether the stateid was one.
    pub fn free_revoked(&mut self, client: ClientId, stateid: &Stateid) -> bool {
        let is_revoked = self.delegations.revoked.get(&stateid.other) == Some(&client);
        is_revoked && self.delegations.revoked.remove(&stateid.other).is_some()
    }

    fn judge_revoked(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        let is_revoked = self.delegations.revoked.get(&stateid.other) == Some(&client);
        if is_revoked { Err(Status::DelegRevoked) } else { Ok(()) }
    }

    /// What a delegation's stateid allows.
    pub(super) fn granted_by_delegation(
        &self,
        file: FileKey,
        client: ClientId,
        stateid: &Stateid,
    ) -> Result<Granted, Status> {
        self.judge_revoked(client, stateid)?;
        let one = self.delegations.find(file, client, &stateid.other).ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, one.held.stateid.seqid)?;
        let access = if one.held.kind == DelegationKind::Write { open::ACCESS_BOTH } else { open::ACCESS_READ };
        Ok(Granted { access, uid: one.held.user.uid })
    }

    /// Checks that a stateid is that of a delegation which includes the timestamps.
    pub fn keeps_times(&self, file: FileKey, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.granted_by_delegation(file, client, stateid)?;
        let held = self.delegations.find(file, client, &stateid.other).filter(|one| one.held.keeps_times);
        held.map(|_| ()).ok_or(Status::BadStateid)
    }

    /// TEST_STATEID for a delegation stateid.
    pub(super) fn test_delegation(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.judge_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        self.granted_by_delegation(file, client, stateid).map(|_| ())
    }

    /// Whether a client has a delegation of a file that another client is mutating or may mutate. That can happen only
    /// after an adoption.
    pub fn is_changed_by_another(&self, file: FileKey, client: ClientId) -> bool {
        let held = self.delegations.files.get(&file);
        if !held.is_some_and(|held| held.iter().any(|one| one.held.client == client)) {
            return false;
        }
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let writes = |open: &Open| open.client != client && Need::of_open(open.access, open.deny) == Need::Change;
        let changing = self.delegations.changing.get(&file).map_or(&[][..], |changing| changing);
        opens.iter().any(writes) || changing.iter().any(|by| *by != Some(client))
    }

    /// Begins a mutation without an open. No delegation of the file is granted until [`FileTable::end_change`].
    pub fn begin_change(&mut self, file: FileKey, by: Option<ClientId>) {
        self.delegations.changing.entry(file).or_default().push(by);
    }

    /// Ends the mutation. It does not count as an out-of-band change for a delegation of `by`.
    pub fn end_change(&mut self, file: FileKey, by: Option<ClientId>) {
        if let Some(changing) = self.delegations.changing.get_mut(&file) {
            if let Some(place) = changing.iter().position(|one| *one == by) {
                changing.swap_remove(place);
            }
            if changing.is_empty() {
                self.delegations.changing.remove(&file);
            }
        }
        self.delegations.changed_by(file, by);
    }

    /// Returns the delegations to revalidate. Recalled ones are skipped, as are read delegations whose holder has the
    /// file open for writing.
    pub fn to_watch(&mut self) -> Vec<Delegated> {
        let mut watched = Vec::new();
        for (file, held) in &mut self.delegations.files {
            let opens = self.files.get(file).map_or(&[][..], |state| &state.opens);
            for one in held.iter_mut().filter(|one| !one.is_recalled) {
                let writes = |open: &Open| open.client == one.held.client && open.access & open::ACCESS_WRITE != 0;
                if one.watch.is_none() && opens.iter().any(writes) {
                    one.seen = None;
                } else {
                    watched.push(one.held.clone());
                }
            }
        }
        watched
    }

    pub(crate) fn write_watch(&mut self, file: FileKey, stateid: &Stateid) -> Option<&mut WriteWatch> {
        self.delegations.find_mut(file, stateid)?.watch.as_mut()
    }

    /// Whether the file's current change attribute matches the baseline of a read delegation.
    pub fn is_as_known(&mut self, file: FileKey, stateid: &Stateid, change: u64) -> bool {
        self.delegations.find_mut(file, stateid).is_none_or(|one| *one.seen.get_or_insert(change) == change)
    }

    /// Returns the write delegation of a client other than `by`.
    pub fn written_by_another(&self, file: FileKey, by: Option<ClientId>) -> Option<Delegated> {
        let held = self.delegations.files.get(&file)?;
        held.iter()
            .find(|one| one.held.kind == DelegationKind::Write && Some(one.held.client) != by)
            .map(|one| one.held.clone())
    }

    /// Counts a synthesized change attribute for the holder's dirty data, and returns the count.
    pub fn tells_ahead(&mut self, file: FileKey, stateid: &Stateid) -> u64 {
        self.delegations.find_mut(file, stateid).map_or(0, |one| {
            one.told += 1;
            one.told
        })
    }
}
