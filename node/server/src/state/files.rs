//! Opens and locks by file: share reservations, stateids and byte ranges (RFC 8881 §9).
//!
//! [`StateTable`] is sharded by file into [`FileTable`]s, so calls on different files rarely contend. Invariants: a
//! stateid's first byte names its shard, and a file without opens has no entry.

mod aliases;
mod delegations;
mod pins;
mod unresolved;

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
};

use ahash::HashMap;
use bytes::Bytes;
use forebay_proto::nfs4::{ClientId, Stateid, Status, open, ops::open::NoDelegation};
use forebay_vfs::remote::OpenPin;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::aliases::Requested;
pub use self::delegations::{DelegationInfo, DelegationKind, DelegationRequest, Need, RegistryId};
use self::delegations::{Delegations, Totals, is_delegation};
use super::{
    StateKey,
    locks::{LockConflict, LockOwner, Range, Ranges},
};
#[doc(hidden)]
pub use crate::compat::state_files::*;
use crate::state::reports::{FileLabel, Held, StateKind};

/// Number of shards, enough for little contention on a busy machine. A stateid's first byte has the shard number.
const SHARDS: usize = 64;
/// Flag in a stateid's first byte for lock stateids. Their last bytes are a hash of the lock-owner, by which another
/// node finds its locks in the metadata store.
const LOCK_FLAG: u8 = 0x80;
/// The uid of an open from a former home node. It matches no user, so each call is checked against the permissions.
const NO_UID: u32 = u32::MAX;

/// Access or deny bits: 1 read, 2 write.
pub type ShareBits = u32;

/// The access and deny bits of an open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShareMode {
    pub access: ShareBits,
    pub deny: ShareBits,
}

type Other = [u8; 12];

#[derive(Debug)]
struct Open {
    other: Other,
    seqid: u32,
    client: ClientId,
    owner: Bytes,
    access: ShareBits,
    deny: ShareBits,
    /// Bit `access * 4 + deny` for each OPEN since the last downgrade: what OPEN_DOWNGRADE may go back to.
    history: u16,
    /// The user who opened the file. As with a file descriptor, that user's calls need no further permission check.
    uid: u32,
    /// A placeholder for the open of an imported lock, until the client uses the real open stateid here.
    is_placeholder: bool,
}

#[derive(Debug)]
struct LockState {
    other: Other,
    seqid: u32,
    owner: Arc<LockOwner>,
    open: Other,
}

/// Maximum number of in-doubt lock-owners per file. The locks of further ones are released with their clients.
const IN_DOUBT_MAX: usize = 1_024;

#[derive(Debug, Default)]
struct FileState {
    /// The index of the file system that it is on.
    fsid: u32,
    /// Its inode number, once it has been locked.
    inode: Option<u64>,
    opens: Vec<Open>,
    locks: Vec<LockState>,
    ranges: Ranges,
    /// Lock-owners whose requests are in doubt: the metadata store may have granted locks that this table lacks.
    in_doubt: Vec<Arc<LockOwner>>,
    pin: Option<Box<dyn OpenPin>>,
}

/// Why an open or a lock is refused.
#[derive(Debug)]
pub enum Conflict {
    /// A client has conflicting state. If its lease has expired, free it and retry.
    Held(ClientId, Denied),
    /// Another client has a delegation that must be returned first.
    Delegated,
    /// An error to return to the client.
    Status(Status),
}

/// The kind of conflicting state.
#[derive(Debug, Clone)]
pub enum Denied {
    Share,
    /// A byte-range lock.
    Lock(LockConflict),
}

impl From<Status> for Conflict {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

/// What a stateid allows, for READ and WRITE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateidAccess {
    /// Access bits of the open.
    pub access: ShareBits,
    /// Who opened the file.
    pub uid: u32,
}

/// The parts of an OPEN that the state table needs.
#[derive(Clone, Debug)]
pub struct OpenRequest {
    pub client: ClientId,
    /// The open-owner.
    pub owner: Bytes,
    /// 1 read, 2 write, 3 both.
    pub access: ShareBits,
    /// 0 none, 1 read, 2 write, 3 both.
    pub deny: ShareBits,
    /// The caller's uid.
    pub uid: u32,
    /// The index of the file's file system.
    pub fsid: u32,
}

/// The state that was freed for a file of a removed export.
#[derive(Debug)]
pub struct Freed {
    pub file: StateKey,
    /// How many opens there were.
    pub opens: usize,
    /// The open-owners that had share reservations.
    pub denials: Vec<(ClientId, Bytes)>,
    /// The lock-owners that may have had locks.
    pub owners: Vec<Arc<LockOwner>>,
}

/// All opens, locks and delegations of this node.
#[derive(Debug)]
pub struct StateTable {
    shards: Box<[Mutex<FileTable>]>,
    delegated: Arc<Totals>,
    pub(crate) unresolved: unresolved::UnresolvedDelegations,
    /// Locked before a shard, never after.
    aliases: Mutex<aliases::Aliases>,
    /// Notified when a delegation is returned or revoked.
    pub returned: Notify,
}

impl StateTable {
    /// Creates empty tables. Stateids contain the boot epoch `epoch`.
    pub fn new(epoch: u32) -> Self {
        let delegated = Arc::new(Totals::default());
        let table = |shard| {
            let delegations = Delegations::new(delegated.clone());
            Mutex::new(FileTable { delegations, ..FileTable::new(shard as u8, epoch) })
        };
        Self {
            shards: (0..SHARDS).map(table).collect(),
            delegated,
            unresolved: Default::default(),
            aliases: Mutex::default(),
            returned: Notify::new(),
        }
    }

    /// The shard of a file.
    pub fn of(&self, file: StateKey) -> MutexGuard<'_, FileTable> {
        self.shards[file.0 as usize % SHARDS].lock()
    }

    /// The shard a stateid names.
    pub fn of_stateid(&self, stateid: &Stateid) -> Result<MutexGuard<'_, FileTable>, Status> {
        let shard = stateid.other[0] & !LOCK_FLAG & !delegations::DELEGATION_FLAG;
        self.shards.get(usize::from(shard)).map(Mutex::lock).ok_or(Status::BadStateid)
    }

    /// Whether any client has a delegation.
    pub fn has_delegations(&self) -> bool {
        self.delegated.all.load(Ordering::Acquire) > 0
    }

    /// Whether any client has a write delegation.
    pub fn has_write_delegations(&self) -> bool {
        self.delegated.writes.load(Ordering::Acquire) > 0
    }

    /// Returns the delegations to revalidate in one of `parts` groups of shards.
    pub fn delegated(&self, part: usize, parts: usize) -> Vec<DelegationInfo> {
        self.shards.iter().skip(part % parts).step_by(parts).flat_map(|shard| shard.lock().to_revalidate()).collect()
    }

    /// The sum of the space limits of all write delegations.
    pub fn reserved_space(&self) -> u64 {
        self.delegated.reserved_space.load(Ordering::Acquire)
    }

    /// The numbers of read and of write delegations, for metrics.
    pub fn delegations(&self) -> (usize, usize) {
        let Totals { all, writes, .. } = &*self.delegated;
        let writes = writes.load(Ordering::Acquire);
        (all.load(Ordering::Acquire).saturating_sub(writes), writes)
    }

    /// Whether a client has any open, and thus possibly locks. Delegations do not count.
    pub fn has_state(&self, client: ClientId) -> bool {
        self.shards.iter().any(|shard| shard.lock().has_state(client))
    }

    /// Those of `clients` that have no open. It takes one pass over the opens, however many clients there are.
    pub(crate) fn without_state(&self, mut clients: HashSet<ClientId>) -> HashSet<ClientId> {
        for shard in &self.shards {
            if clients.is_empty() {
                break;
            }
            for open in shard.lock().files.values().flat_map(|state| &state.opens) {
                clients.remove(&open.client);
            }
        }
        clients
    }

    /// Frees everything a client holds.
    pub fn release_client(&self, client: ClientId) {
        self.unresolved.release_client(client);
        for shard in &self.shards {
            let pins = shard.lock().release_client(client);
            drop(pins);
        }
        self.returned.notify_waiters();
    }

    /// Frees all opens and locks on these file systems, and returns what was freed.
    pub fn release_file_systems(&self, fsids: &HashSet<u32>) -> Vec<Freed> {
        let mut all = Vec::new();
        for shard in &self.shards {
            let (freed, pins) = shard.lock().release_file_systems(fsids);
            all.extend(freed);
            drop(pins);
        }
        all
    }

    /// Opens of files on these file systems.
    pub fn opens_on(&self, fsids: &HashSet<u32>) -> usize {
        let on = |shard: &Mutex<FileTable>| {
            let shard = shard.lock();
            let files = shard.files.values().filter(|state| fsids.contains(&state.fsid));
            files.map(|state| state.opens.len()).sum::<usize>()
        };
        self.shards.iter().map(on).sum()
    }

    /// Calls `visit` for each open and each byte-range lock. It must not use the table.
    pub(crate) fn visit(&self, mut visit: impl FnMut(StateKey, FileLabel, Held)) {
        for shard in &self.shards {
            for (key, state) in &shard.lock().files {
                let opens = state.opens.iter().map(|open| Held {
                    kind: StateKind::Open,
                    client: open.client,
                    is_write: open.access & forebay_proto::nfs4::open::ACCESS_WRITE != 0,
                    range: None,
                });
                let locks = state.ranges.iter().map(|(client, range, is_write)| Held {
                    kind: StateKind::Lock,
                    client,
                    is_write,
                    range: Some(range),
                });
                opens
                    .chain(locks)
                    .for_each(|held| visit(*key, FileLabel { fsid: state.fsid, inode: state.inode }, held));
            }
        }
    }

    /// Records the inode number of a file that has state, for operators.
    pub(crate) fn set_inode(&self, file: StateKey, inode: Option<u64>) {
        if let Some(state) = self.of(file).files.get_mut(&file) {
            state.inode = inode.or(state.inode);
        }
    }

    /// Opens and locks held, for metrics.
    pub fn counts(&self) -> (usize, usize) {
        self.shards.iter().map(|shard| shard.lock().counts()).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

/// Opens and locks of the files of one shard.
#[derive(Debug)]
pub struct FileTable {
    shard: u8,
    epoch: u32,
    next: u64,
    files: HashMap<StateKey, FileState>,
    stateids: HashMap<Other, StateKey>,
    delegations: Delegations,
}

impl FileTable {
    fn new(shard: u8, epoch: u32) -> Self {
        let (files, stateids) = (HashMap::default(), HashMap::default());
        Self { shard, epoch, next: 1, files, stateids, delegations: Delegations::default() }
    }

    /// Returns the `other` field of a new stateid: shard, boot epoch and a unique number.
    fn new_other(&mut self) -> Other {
        let mut other = [0; 12];
        other[0] = self.shard;
        other[1..5].copy_from_slice(&self.epoch.to_be_bytes());
        other[5..].copy_from_slice(&self.next.to_be_bytes()[1..]);
        self.next += 1;
        other
    }

    /// Returns the `other` field of a new lock stateid: shard, boot epoch, a number and the lock-owner's hash.
    fn new_lock_other(&mut self, owner: &[u8]) -> Other {
        loop {
            let mut other = self.new_other();
            other[0] |= LOCK_FLAG;
            // Only three bytes of the number fit, so skip values that are still in use.
            other.copy_within(9.., 5);
            other[8..].copy_from_slice(&owner_hash(owner));
            if !self.stateids.contains_key(&other) {
                return other;
            }
        }
    }

    /// Imports an adopted client's stateid from its former home node, and returns whether it was new. The resulting
    /// open allows whatever the file's permissions do. For a lock, `owners` returns the client's lock-owners in the
    /// metadata store.
    pub fn adopt_stateid(
        &mut self,
        (file, fsid): (StateKey, u32),
        client: ClientId,
        stateid: &Stateid,
        owners: impl FnOnce() -> Vec<Bytes>,
    ) -> bool {
        if is_delegation(&stateid.other) {
            // Delegations were imported when the client was adopted.
            return false;
        }
        if self.stateids.contains_key(&stateid.other) {
            self.learn_seqid(file, stateid);
            return false;
        }
        let is_lock = stateid.other[0] & LOCK_FLAG != 0;
        let placeholder = self.new_other();
        let state = self.files.entry(file).or_default();
        state.fsid = fsid;
        let opened = |other: Other, seqid, is_placeholder| Open {
            other,
            seqid,
            client,
            owner: Bytes::copy_from_slice(&other),
            access: open::ACCESS_BOTH,
            deny: 0,
            history: 1 << 4 | 1 << 8 | 1 << 12,
            uid: NO_UID,
            is_placeholder,
        };
        if !is_lock {
            state.opens.push(opened(stateid.other, stateid.seqid, false));
        } else {
            let existing = state.opens.iter().find(|open| open.client == client).map(|open| open.other);
            let open = existing.unwrap_or(placeholder);
            if existing.is_none() {
                // The client has not used its open stateid here yet, so create a placeholder.
                state.opens.push(opened(placeholder, 1, true));
                self.stateids.insert(placeholder, file);
            }
            let matching = owners().into_iter().find(|owner| owner_hash(owner) == stateid.other[8..]);
            let owner = matching.unwrap_or_else(|| Bytes::copy_from_slice(&stateid.other));
            let owner = Arc::new(LockOwner { client, owner });
            state.locks.push(LockState { other: stateid.other, seqid: stateid.seqid, owner, open });
        }
        self.stateids.insert(stateid.other, file);
        true
    }

    /// Sets the seqid of an imported stateid from the first call that has one. READ and WRITE send 0.
    fn learn_seqid(&mut self, file: StateKey, stateid: &Stateid) {
        let Some(state) = self.files.get_mut(&file) else { return };
        let open = state.opens.iter_mut().filter(|open| open.other == stateid.other).map(|open| &mut open.seqid);
        let lock = state.locks.iter_mut().filter(|lock| lock.other == stateid.other).map(|lock| &mut lock.seqid);
        open.chain(lock).filter(|seqid| **seqid == 0).for_each(|seqid| *seqid = stateid.seqid);
    }

    /// Whether this is the client's last open of a file, not counting placeholders.
    pub fn is_last_open(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> bool {
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        !opens.iter().any(|open| open.client == client && open.other != stateid.other && !open.is_placeholder)
    }

    /// OPEN: creates an open, or upgrades the open-owner's existing one (RFC 8881 §9.7).
    pub fn open(&mut self, file: StateKey, request: OpenRequest) -> Result<Stateid, Conflict> {
        let other = self.new_other();
        let state = self.files.entry(file).or_default();
        state.fsid = request.fsid;
        if let Some(pin) = self.delegations.pins.remove(&file) {
            state.pin = Some(pin);
        }
        let is_own = |open: &Open| open.client == request.client && open.owner == request.owner;
        let conflicts = |open: &&Open| request.access & open.deny != 0 || request.deny & open.access != 0;
        let conflict = state.opens.iter().filter(|open| !is_own(open)).find(conflicts).map(|open| open.client);
        if let Some(holder) = conflict {
            self.prune(file);
            return Err(Conflict::Held(holder, Denied::Share));
        }
        if self.delegations.has_conflict(file, Some(request.client), Need::of_open(request.access, request.deny)) {
            self.prune(file);
            return Err(Conflict::Delegated);
        }
        let history = 1_u16 << (request.access * 4 + request.deny);
        if let Some(open) = state.opens.iter_mut().find(|open| is_own(open)) {
            open.access |= request.access;
            open.deny |= request.deny;
            open.history |= history;
            open.seqid = next_seqid(open.seqid);
            open.uid = request.uid;
            return Ok(Stateid { seqid: open.seqid, other: open.other });
        }
        // The owner's bytes are copied: a slice would keep the whole call's record in memory as long as the open.
        let OpenRequest { client, owner, access, deny, uid, fsid: _ } = request;
        let owner = Bytes::copy_from_slice(&owner);
        state.opens.push(Open { other, seqid: 1, client, owner, access, deny, history, uid, is_placeholder: false });
        self.stateids.insert(other, file);
        Ok(Stateid { seqid: 1, other })
    }

    /// The access and deny bits of an open-owner's open of a file.
    pub fn open_bits(&self, file: StateKey, client: ClientId, owner: &[u8]) -> (ShareBits, ShareBits) {
        let opens = self.files.get(&file).map_or(&[][..], |state| &state.opens);
        let own = opens.iter().find(|open| open.client == client && open.owner == owner);
        own.map_or((0, 0), |open| (open.access, open.deny))
    }

    /// Returns a client with an open by another open-owner that conflicts with these bits.
    pub fn conflicting_open(
        &self,
        file: StateKey,
        (client, owner): (ClientId, &[u8]),
        access: ShareBits,
        deny: ShareBits,
    ) -> Option<ClientId> {
        let opens = &self.files.get(&file)?.opens;
        let mut others = opens.iter().filter(|open| open.client != client || open.owner != owner);
        others.find(|open| access & open.deny != 0 || deny & open.access != 0).map(|open| open.client)
    }

    /// Records that the outcome of a lock-owner's request to the metadata store is unknown. Does nothing if the file
    /// has no state or already has `IN_DOUBT_MAX` such owners.
    pub fn mark_in_doubt(&mut self, file: StateKey, owner: &Arc<LockOwner>) {
        let Some(state) = self.files.get_mut(&file) else { return };
        if state.in_doubt.len() < IN_DOUBT_MAX && !state.in_doubt.contains(owner) {
            state.in_doubt.push(owner.clone());
        }
    }

    /// Returns an open's owner, its deny bits, and the lock-owners to release with it, including those in doubt.
    pub fn of_open(
        &self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
    ) -> Result<(Bytes, ShareBits, Vec<Arc<LockOwner>>), Status> {
        let state = self.files.get(&file).ok_or(Status::BadStateid)?;
        let open = state.opens.iter().find(|open| open.other == stateid.other && open.client == client);
        let open = open.ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, open.seqid)?;
        let held = state.locks.iter().filter(|lock| lock.open == open.other && state.ranges.holds(&lock.owner));
        let in_doubt = state.in_doubt.iter().filter(|owner| owner.client == client && !state.ranges.holds(owner));
        let lockers = held.map(|lock| &lock.owner).chain(in_doubt).cloned().collect();
        Ok((open.owner.clone(), open.deny, lockers))
    }

    /// Returns the lock-owner of a lock stateid. Unless `write` is `None`, the open must allow that kind of lock.
    pub fn lock_owner(
        &self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
        write: Option<bool>,
    ) -> Result<Arc<LockOwner>, Status> {
        let state = self.files.get(&file).ok_or(Status::BadStateid)?;
        let lock = state.locks.iter().find(|lock| lock.other == stateid.other && lock.owner.client == client);
        let lock = lock.ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, lock.seqid)?;
        let open = state.opens.iter().find(|open| open.other == lock.open).ok_or(Status::BadStateid)?;
        if write.is_some_and(|write| open.access & lock_access(write) == 0) {
            return Err(Status::OpenMode);
        }
        Ok(lock.owner.clone())
    }

    /// CLOSE: removes the open and its locks. After the last open it returns the file's pin. Dropping that may wait for
    /// the disk, so the caller must unlock the table first.
    pub fn close(
        &mut self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
    ) -> Result<Option<Box<dyn OpenPin>>, Status> {
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        let index = state.opens.iter().position(|open| open.other == stateid.other && open.client == client);
        let index = index.ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, state.opens[index].seqid)?;
        let closed = state.opens.swap_remove(index);
        if closed.access & open::ACCESS_WRITE != 0 {
            self.delegations.closed_by(file, client);
        }
        state.in_doubt.retain(|owner| owner.client != client);
        let mut removed = vec![stateid.other];
        let is_own = |open: &&Open| open.client == client;
        if state.opens.iter().filter(is_own).all(|open| open.is_placeholder) {
            removed.extend(state.opens.iter().filter(is_own).map(|open| open.other));
            state.opens.retain(|open| open.client != client);
        }
        let (stateids, ranges) = (&mut self.stateids, &mut state.ranges);
        for other in &removed {
            stateids.remove(other);
        }
        state.locks.retain(|lock| {
            let remains = !removed.contains(&lock.open);
            if !remains {
                stateids.remove(&lock.other);
                ranges.release(&lock.owner);
            }
            remains
        });
        Ok(self.prune(file))
    }

    /// OPEN_DOWNGRADE. The new bits must be the union of some earlier OPENs (RFC 8881 §18.18.3).
    pub fn downgrade(
        &mut self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
        access: ShareBits,
        deny: ShareBits,
    ) -> Result<Stateid, Status> {
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        let open = state.opens.iter_mut().find(|open| open.other == stateid.other && open.client == client);
        let open = open.ok_or(Status::BadStateid)?;
        check_seqid(stateid.seqid, open.seqid)?;
        let within = |bits: u32| (bits / 4) & !access == 0 && (bits % 4) & !deny == 0;
        let parts = (0..16_u32).filter(|&bits| open.history & (1 << bits) != 0 && within(bits));
        let (mut union, mut history) = ((0, 0), 0);
        for bits in parts {
            union = (union.0 | (bits / 4), union.1 | (bits % 4));
            history |= 1 << bits;
        }
        if union != (access, deny) {
            return Err(Status::Inval);
        }
        (open.access, open.deny, open.history) = (access, deny, history);
        open.seqid = next_seqid(open.seqid);
        Ok(Stateid { seqid: open.seqid, other: open.other })
    }

    /// What a stateid allows on a file: the open's access, also through a lock's stateid.
    pub fn granted(&self, file: StateKey, client: ClientId, stateid: &Stateid) -> Result<StateidAccess, Status> {
        if is_delegation(&stateid.other) {
            return self.granted_by_delegation(file, client, stateid);
        }
        let state = self.files.get(&file).ok_or(Status::BadStateid)?;
        let open = match state.locks.iter().find(|lock| lock.other == stateid.other && lock.owner.client == client) {
            Some(lock) => {
                check_seqid(stateid.seqid, lock.seqid)?;
                state.opens.iter().find(|open| open.other == lock.open)
            }
            None => {
                let open = state.opens.iter().find(|open| open.other == stateid.other && open.client == client);
                check_seqid(stateid.seqid, open.ok_or(Status::BadStateid)?.seqid)?;
                open
            }
        };
        open.map(|open| StateidAccess { access: open.access, uid: open.uid }).ok_or(Status::BadStateid)
    }

    /// Returns a client whose deny mode forbids this access without an open.
    pub fn denied(&self, file: StateKey, access: ShareBits) -> Option<ClientId> {
        let state = self.files.get(&file)?;
        state.opens.iter().find(|open| open.deny & access != 0).map(|open| open.client)
    }

    /// LOCK by an owner that has no lock stateid for this open yet.
    pub fn lock_new(
        &mut self,
        file: StateKey,
        open: &Stateid,
        owner: LockOwner,
        range: Range,
        write: bool,
    ) -> Result<Stateid, Conflict> {
        self.check_lock_open(file, owner.client, open, write)?;
        let other = self.new_lock_other(&owner.owner);
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        if let Some(held) = state.ranges.conflict(&owner, range, write) {
            return Err(Conflict::Held(held.owner.client, Denied::Lock(held)));
        }
        let existing = state.locks.iter_mut().find(|lock| *lock.owner == owner && lock.open == open.other);
        let lock = match existing {
            Some(lock) => {
                lock.seqid = next_seqid(lock.seqid);
                lock
            }
            None => {
                let owner = LockOwner { owner: Bytes::copy_from_slice(&owner.owner), ..owner };
                self.stateids.insert(other, file);
                let lock = LockState { other, seqid: 1, owner: Arc::new(owner), open: open.other };
                state.locks.push(lock);
                state.locks.last_mut().expect("pushed in the line above")
            }
        };
        state.ranges.lock(&lock.owner, range, write);
        Ok(Stateid { seqid: lock.seqid, other: lock.other })
    }

    /// LOCK by an owner that has a lock stateid.
    pub fn lock_more(
        &mut self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
        range: Range,
        write: bool,
    ) -> Result<Stateid, Conflict> {
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        let lock = find_lock(&mut state.locks, client, stateid)?;
        let open = state.opens.iter().find(|open| open.other == lock.open).ok_or(Status::BadStateid)?;
        if open.access & lock_access(write) == 0 {
            return Err(Conflict::Status(Status::OpenMode));
        }
        if let Some(held) = state.ranges.conflict(&lock.owner, range, write) {
            return Err(Conflict::Held(held.owner.client, Denied::Lock(held)));
        }
        lock.seqid = next_seqid(lock.seqid);
        state.ranges.lock(&lock.owner, range, write);
        Ok(Stateid { seqid: lock.seqid, other: lock.other })
    }

    /// Removes local locks that conflict with one that the metadata store has granted, since they are obsolete.
    pub fn drop_conflicting(&mut self, file: StateKey, owner: &LockOwner, range: Range, write: bool) {
        if let Some(state) = self.files.get_mut(&file) {
            state.ranges.drop_conflicting(owner, range, write);
        }
    }

    /// Whether a lock-owner holds any part of a range, according to this table.
    pub fn holds_any_of(&self, file: StateKey, owner: &LockOwner, range: Range) -> bool {
        self.files.get(&file).is_some_and(|state| state.ranges.holds_any_of(owner, range))
    }

    /// Checks that an open stateid is valid and allows this kind of lock.
    pub fn check_lock_open(&self, file: StateKey, client: ClientId, open: &Stateid, write: bool) -> Result<(), Status> {
        let state = self.files.get(&file).ok_or(Status::BadStateid)?;
        let found = state.opens.iter().find(|found| found.other == open.other && found.client == client);
        let found = found.ok_or(Status::BadStateid)?;
        check_seqid(open.seqid, found.seqid)?;
        if found.access & lock_access(write) == 0 { Err(Status::OpenMode) } else { Ok(()) }
    }

    /// LOCKT: returns a conflicting lock, if any.
    pub fn test_lock(&self, file: StateKey, owner: &LockOwner, range: Range, write: bool) -> Option<LockConflict> {
        self.files.get(&file)?.ranges.conflict(owner, range, write)
    }

    pub fn unlock(
        &mut self,
        file: StateKey,
        client: ClientId,
        stateid: &Stateid,
        range: Range,
    ) -> Result<Stateid, Status> {
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        let lock = find_lock(&mut state.locks, client, stateid)?;
        lock.seqid = next_seqid(lock.seqid);
        state.ranges.unlock(&lock.owner, range);
        Ok(Stateid { seqid: lock.seqid, other: lock.other })
    }

    /// FREE_STATEID. Only a lock stateid without locks can be freed (RFC 8881 §18.38.3).
    pub fn free(&mut self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        if is_delegation(&stateid.other) {
            return Err(Status::LocksHeld);
        }
        let state = self.files.get_mut(&file).ok_or(Status::BadStateid)?;
        if state.opens.iter().any(|open| open.other == stateid.other && open.client == client) {
            return Err(Status::LocksHeld);
        }
        let owner = find_lock(&mut state.locks, client, stateid)?.owner.clone();
        if state.ranges.holds(&owner) {
            return Err(Status::LocksHeld);
        }
        state.locks.retain(|lock| lock.other != stateid.other);
        self.stateids.remove(&stateid.other);
        self.prune(file);
        Ok(())
    }

    /// Whether a stateid may be from a former home node and not imported yet.
    pub fn is_unseen(&self, stateid: &Stateid) -> bool {
        !is_delegation(&stateid.other) && !self.stateids.contains_key(&stateid.other)
    }

    pub fn test(&self, client: ClientId, stateid: &Stateid) -> Result<(), Status> {
        if is_delegation(&stateid.other) {
            return self.test_delegation(client, stateid);
        }
        let file = *self.stateids.get(&stateid.other).ok_or(Status::BadStateid)?;
        self.granted(file, client, stateid).map(|_| ())
    }

    /// Whether any client has the file open.
    pub fn is_open(&self, file: StateKey) -> bool {
        self.files.get(&file).is_some_and(|state| !state.opens.is_empty())
    }

    pub(crate) fn is_open_by(&self, file: StateKey, client: ClientId) -> bool {
        self.files.get(&file).is_some_and(|state| state.opens.iter().any(|open| open.client == client))
    }

    fn has_state(&self, client: ClientId) -> bool {
        self.files.values().any(|state| state.opens.iter().any(|open| open.client == client))
    }

    fn release_client(&mut self, client: ClientId) -> Vec<Box<dyn OpenPin>> {
        let mut pins = Vec::new();
        for delegation in self.delegations.release_client(client) {
            self.stateids.remove(&delegation);
        }
        let stateids = &mut self.stateids;
        self.files.retain(|_, state| {
            state.locks.retain(|lock| lock.owner.client != client || stateids.remove(&lock.other).is_none());
            state.opens.retain(|open| open.client != client || stateids.remove(&open.other).is_none());
            state.ranges.release_client(client);
            state.in_doubt.retain(|owner| owner.client != client);
            let remains = !state.opens.is_empty();
            if !remains {
                pins.extend(state.pin.take());
            }
            remains
        });
        pins
    }

    fn release_file_systems(&mut self, fsids: &HashSet<u32>) -> (Vec<Freed>, Vec<Box<dyn OpenPin>>) {
        let (mut freed, mut pins) = (Vec::new(), Vec::new());
        for (file, state) in self.files.extract_if(|_, state| fsids.contains(&state.fsid)) {
            let opened = state.opens.iter().map(|open| open.other);
            for other in opened.chain(state.locks.iter().map(|lock| lock.other)) {
                self.stateids.remove(&other);
            }
            let denying = state.opens.iter().filter(|open| open.deny != 0);
            freed.push(Freed {
                file,
                opens: state.opens.len(),
                denials: denying.map(|open| (open.client, open.owner.clone())).collect(),
                owners: state.locks.into_iter().map(|lock| lock.owner).chain(state.in_doubt).collect(),
            });
            pins.extend(state.pin);
        }
        (freed, pins)
    }

    fn counts(&self) -> (usize, usize) {
        let count = |state: &FileState| (state.opens.len(), state.ranges.len());
        self.files.values().map(count).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

fn find_lock<'a>(locks: &'a mut [LockState], client: ClientId, stateid: &Stateid) -> Result<&'a mut LockState, Status> {
    let is_match = |lock: &&mut LockState| lock.other == stateid.other && lock.owner.client == client;
    let lock = locks.iter_mut().find(is_match).ok_or(Status::BadStateid)?;
    check_seqid(stateid.seqid, lock.seqid)?;
    Ok(lock)
}

fn lock_access(write: bool) -> ShareBits {
    if write { open::ACCESS_WRITE } else { open::ACCESS_READ }
}

/// Checks a seqid (RFC 8881 §8.2.2). 0 means the current one, and older and newer ones get different errors.
fn check_seqid(seqid: u32, current: u32) -> Result<(), Status> {
    match seqid {
        0 => Ok(()),
        // The stateid was imported, and its seqid is not known yet.
        _ if current == 0 => Ok(()),
        seqid if seqid == current => Ok(()),
        seqid if seqid < current => Err(Status::OldStateid),
        _ => Err(Status::BadStateid),
    }
}

/// The hash of a lock-owner in its lock stateids.
fn owner_hash(owner: &[u8]) -> [u8; 4] {
    xxh3_64(owner).to_be_bytes()[4..].try_into().expect("four of eight bytes")
}

/// Increments a stateid's seqid. Wraps around to 1, because 0 is reserved.
fn next_seqid(seqid: u32) -> u32 {
    seqid.checked_add(1).unwrap_or(1)
}

#[cfg(test)]
mod tests;
