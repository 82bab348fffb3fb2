//! Delegations: what a client may do with a file without asking (RFC 8881 §10.4).
//!
//! Owns: who has which, whose are asked back, whose were taken away. Never does: callbacks, clocks.
//! Invariants: beside a delegation no other client has an open that it excludes; nothing is delegated while somebody changes the file without an
//! open, nor soon after one was asked back.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use forebay_proto::cluster;
use forebay_vfs::Credentials;

use super::*;
use crate::{files::FileNode, state::Now};

/// Beside the shard in a stateid's first byte: the stateid is a delegation's.
pub(super) const OF_DELEGATION: u8 = 0x40;
/// After one was asked back nobody gets one of that file for so long: whoever works on it with others would only wait for them.
const REST_MS: u64 = 30_000;
/// Of all clients together, and of one; at about 250 bytes each.
const ALL_MAX: usize = (512 << 10) / SHARDS;
const CLIENT_MAX: u32 = (32 << 10) / SHARDS as u32;
/// Where there is no room for one more, the oldest are asked back, one in so many, and no others for a second.
const OLDEST: usize = 16;
const OLDEST_MS: u64 = 1_000;

/// What a delegation allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelegationKind {
    /// To open and read what nobody changes.
    Read,
    /// To do as if nobody else had the file.
    Write,
}

/// For whom a delegation is, and of what.
#[derive(Clone, Debug)]
pub struct Applicant {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub node: FileNode,
    pub kind: DelegationKind,
    /// Bytes that it may keep to itself.
    pub ahead: u64,
    /// It is to have the file's times too.
    pub keeps_times: bool,
    /// The change attribute that the client knows.
    pub change: u64,
}

/// What somebody is about to do with a file that others may have a delegation of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// See what is in it, or how large it is.
    Look,
    /// Change it, or keep others from it.
    Change,
}

impl Need {
    /// Of an open.
    pub fn of_open(access: ShareBits, deny: ShareBits) -> Self {
        if access & open::ACCESS_WRITE != 0 || deny != 0 { Self::Change } else { Self::Look }
    }
}

/// A delegation as whoever asks its holder for something must name it.
#[derive(Clone, Debug)]
pub struct Delegated {
    pub client: ClientId,
    /// Who opened the file.
    pub user: Credentials,
    pub stateid: Stateid,
    pub node: FileNode,
    pub kind: DelegationKind,
    /// Bytes that the holder may keep to itself.
    pub ahead: u64,
    /// The file's times are what the holder says.
    pub keeps_times: bool,
    /// The change attribute that the holder was told with it.
    pub change: u64,
    /// In a cluster: what others know it by.
    pub kept_as: Option<KeptAs>,
}

/// What other nodes know a delegation by: the file, and the number to return it by.
pub type KeptAs = (cluster::FileKey, u64);

#[derive(Debug)]
struct Delegation {
    held: Delegated,
    is_recalled: bool,
    /// Higher than those that were given before.
    number: u64,
    /// The version of the file when it was last looked at; `None`: the holder has changed the file since.
    seen: Option<u64>,
    /// Its holder has sent changes since the last look: more may be under way.
    is_busy: bool,
    /// How often others were told of changes that only the holder has.
    told: u64,
}

impl Delegation {
    fn excludes(&self, by: Option<ClientId>, need: Need) -> bool {
        Some(self.held.client) != by && (self.held.kind == DelegationKind::Write || need == Need::Change)
    }
}

/// Delegations of all shards: each call asks whether there are any.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) all: AtomicUsize,
    pub(super) to_write: AtomicUsize,
    /// Bytes that their holders may keep to themselves.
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

/// Those of one shard.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    files: HashMap<FileKey, Vec<Delegation>>,
    /// How many each client has.
    counts: HashMap<ClientId, u32>,
    count: usize,
    /// Taken away, and not freed by their clients yet.
    revoked: HashMap<Other, ClientId>,
    /// Files that somebody is changing without an open, and directories; who does.
    changing: HashMap<FileKey, Vec<Option<ClientId>>>,
    /// Files of which none is given until then.
    resting: HashMap<FileKey, Now>,
    /// How many there ever were.
    given: u64,
    /// None is asked back to make room before then.
    full_until: Now,
    tally: Arc<Tally>,
}

impl Delegations {
    pub(super) fn new(tally: Arc<Tally>) -> Self {
        Self { tally, ..Self::default() }
    }

    /// Whether somebody else's delegation is in the way.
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

    /// Takes out those that `goes` says.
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

    /// Somebody has changed a file: if he has a delegation, what the source tells of it next is what he knows.
    pub(super) fn changed_by(&mut self, file: FileKey, by: Option<ClientId>) {
        let held = self.files.get_mut(&file).into_iter().flatten();
        held.filter(|one| Some(one.held.client) == by).for_each(|one| one.seen = None);
    }

    /// A client has closed an open to write. With a delegation to write, each of its changes was noted.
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
    /// A client gets a delegation of a file that it has open, unless it has one; else why not.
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

    /// Where a client could not get one more since there are too many: the oldest, to be asked back.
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
        // One to write may come from another node, with changes that nobody here has seen.
        let (seen, number) = ((held.kind == DelegationKind::Read).then_some(held.change), delegations.given);
        delegations.files.entry(file).or_default().push(Delegation {
            held,
            is_recalled: false,
            number,
            seen,
            is_busy: false,
            told: 0,
        });
    }

    /// A client that goes on here has this delegation of its former home.
    pub fn take_in_delegation(&mut self, file: FileKey, held: Delegated) {
        if !self.stateids.contains_key(&held.stateid.other) {
            self.insert_delegation(file, held);
        }
    }

    /// Others know of a delegation now, by this. `false`: it has been asked back meanwhile.
    pub fn is_known_as(&mut self, file: FileKey, stateid: &Stateid, kept_as: KeptAs) -> bool {
        let one = self.delegations.find_mut(file, stateid);
        one.is_some_and(|one| {
            one.held.kept_as = Some(kept_as);
            !one.is_recalled
        })
    }

    /// Whose delegations are in the way of what `by` is about to do, and are to be asked back now; `None`: nobody's.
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

    /// Whether somebody else would have to return one before a change.
    pub fn is_delegated_to_another(&self, file: FileKey, by: Option<ClientId>) -> bool {
        self.delegations.exclude(file, by, Need::Change)
    }

    /// Whether a client here has a delegation that other nodes know of.
    pub fn is_known_of(&self, file: FileKey) -> bool {
        self.delegations.files.get(&file).is_some_and(|held| held.iter().any(|one| one.held.kept_as.is_some()))
    }

    /// A delegation that a client has.
    pub fn delegation(&self, file: FileKey, client: ClientId, stateid: &Stateid) -> Option<Delegated> {
        self.delegations.find(file, client, &stateid.other).map(|one| one.held.clone())
    }

    /// Whether a delegation that was asked back is still held.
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

    /// A client does not return a delegation: it is taken away, and the client will hear of it. `None`: it had returned it.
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

    /// FREE_STATEID of a delegation that was taken away; whether it is one.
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

    /// Whether the holder of a delegation says what the file's times are.
    pub fn keeps_times(&self, file: FileKey, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.granted_by_delegation(file, client, stateid)?;
        let held = self.delegations.find(file, client, &stateid.other).filter(|one| one.held.keeps_times);
        held.map(|_| ()).ok_or(Status::BadStateid)
    }

    /// A delegation's stateid, whatever it is of (TEST_STATEID).
    pub(super) fn test_delegation(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        self.judge_revoked(client, stateid)?;
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        self.granted_by_delegation(file, client, stateid).map(|_| ())
    }

    /// Whether a client has a delegation of a file that others change, or may: one that it brought from another home.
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

    /// Somebody changes a file without an open: until [`FileTable::end_change`] nobody gets a delegation of it.
    pub fn begin_change(&mut self, file: FileKey, by: Option<ClientId>) {
        self.delegations.changing.entry(file).or_default().push(by);
    }

    /// The change is over. What `by` holds itself it knows.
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

    /// Delegations whose files the source is to be asked about: those that their holders have not open to write.
    pub fn to_watch(&mut self) -> Vec<Delegated> {
        let mut watched = Vec::new();
        for (file, held) in &mut self.delegations.files {
            let opens = self.files.get(file).map_or(&[][..], |state| &state.opens);
            for one in held.iter_mut().filter(|one| !one.is_recalled) {
                let writes = |open: &Open| open.client == one.held.client && open.access & open::ACCESS_WRITE != 0;
                if opens.iter().any(writes) {
                    one.seen = one.seen.filter(|_| one.held.kind == DelegationKind::Write);
                } else {
                    watched.push(one.held.clone());
                }
            }
        }
        watched
    }

    /// The holder of a delegation to write is changing the file; its version now, if that is known.
    pub(crate) fn note_sent(&mut self, file: FileKey, stateid: &Stateid, change: Option<u64>) {
        if let Some(one) = self.delegations.find_mut(file, stateid) {
            (one.seen, one.is_busy) = (change, true);
        }
    }

    /// The version of a delegated file as it is now; whether it is what its holder knows.
    pub fn is_as_known(&mut self, file: FileKey, stateid: &Stateid, change: u64) -> bool {
        self.delegations.find_mut(file, stateid).is_none_or(|one| {
            let was_busy = std::mem::take(&mut one.is_busy);
            *one.seen.get_or_insert(change) == change || was_busy
        })
    }

    /// Another client's delegation to write: it may have changes that nobody else knows.
    pub fn written_by_another(&self, file: FileKey, by: Option<ClientId>) -> Option<Delegated> {
        let held = self.delegations.files.get(&file)?;
        held.iter()
            .find(|one| one.held.kind == DelegationKind::Write && Some(one.held.client) != by)
            .map(|one| one.held.clone())
    }

    /// Others are told of a change that only the holder has; how often they were.
    pub fn tells_ahead(&mut self, file: FileKey, stateid: &Stateid) -> u64 {
        self.delegations.find_mut(file, stateid).map_or(0, |one| {
            one.told += 1;
            one.told
        })
    }
}
