//! The table of files that are open at the source, and their stateids. `opens` sends the OPENs and CLOSEs.
//!
//! An open is either held, because a client has the file open, or cached for I/O. At most [`OPENS_MAX`] are cached. All
//! opens of a held file last until its last holder is gone, and no longer.

use std::collections::{HashMap, hash_map::Entry};

use forebay_proto::nfs4::Stateid;
use forebay_vfs::{Credentials, ObjectId, SourceHandle};
use parking_lot::Mutex;

/// Maximum number of opens that clients hold. With the cached ones it stays below 32,768, the lowest limit of Amazon EFS.
const HELD_MAX: usize = 30_000;
/// A held file gets further opens only below this number, so that they leave room for the first opens of others.
const FURTHER_BELOW: usize = HELD_MAX / 4;
/// Maximum number of cached opens that no client holds.
const OPENS_MAX: usize = 1024;

/// Identifies an open by file, user and access mode.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Key {
    pub file: ObjectId,
    pub user: Credentials,
    /// `open::ACCESS_READ` or `open::ACCESS_WRITE`.
    pub access: u32,
}

/// An open to be closed.
#[derive(Debug)]
pub(super) struct Closing {
    pub(super) file: SourceHandle,
    pub(super) stateid: Stateid,
    /// Who has opened the file.
    pub(super) user: Credentials,
}

/// A cached open that no client holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedOpen {
    pub(super) stateid: Stateid,
    pub(super) used: u64,
}

/// An open that clients hold.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeldOpen {
    /// `None` while the OPEN is in flight, or after the source has lost the state.
    pub(super) stateid: Option<Stateid>,
}

/// A file that has held opens.
#[derive(Debug, Default)]
struct HeldFile {
    /// The holders of all its opens.
    holders: u32,
    keys: Vec<Key>,
}

/// Stateids are stored with their seqid, so that a CLOSE cannot close a later open of the same file.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) cached: HashMap<Key, CachedOpen>,
    pub(super) held: HashMap<Key, HeldOpen>,
    held_files: HashMap<ObjectId, HeldFile>,
    /// Opens that still have to be closed. They accumulate while the source is unreachable.
    pub(super) to_close: Vec<Closing>,
    pub(super) closing: usize,
    pub(super) clock: u64,
    /// `clock` at the last sweep for idle opens.
    swept: u64,
    /// The number of READs and WRITEs in progress for each file.
    busy: HashMap<ObjectId, u32>,
}

impl Table {
    pub(super) fn find(&self, key: &Key) -> Option<Stateid> {
        match self.held.get(key) {
            Some(held_open) => held_open.stateid,
            None => self.cached.get(key).map(|cached| cached.stateid),
        }
    }

    pub(super) fn invalidate(&mut self, key: &Key) {
        match self.held.get_mut(key) {
            Some(held_open) => held_open.stateid = None,
            None => drop(self.cached.remove(key)),
        }
    }

    /// The entry of an open among the held ones. `None` if its file is not held, or too many opens are.
    fn hold(&mut self, key: &Key) -> Option<&mut HeldOpen> {
        let file = self.held_files.get_mut(&key.file)?;
        if !self.held.contains_key(key) && self.held.len() < if file.keys.is_empty() { HELD_MAX } else { FURTHER_BELOW }
        {
            file.keys.push(key.clone());
            self.held.insert(key.clone(), HeldOpen { stateid: self.cached.remove(key).map(|cached| cached.stateid) });
        }
        self.held.get_mut(key)
    }

    /// Removes a holder of a file. After the last one, returns the file's opens to be closed.
    fn release(&mut self, file: ObjectId) -> Vec<(Key, Stateid)> {
        let Entry::Occupied(mut held) = self.held_files.entry(file) else { return Vec::new() };
        held.get_mut().holders -= 1;
        if held.get().holders > 0 {
            return Vec::new();
        }
        let keys = held.remove().keys;
        let mut unused = self.take_unused(|key, _| key.file == file);
        unused.extend(keys.into_iter().filter_map(|key| self.held.remove(&key)?.stateid.map(|stateid| (key, stateid))));
        unused
    }

    /// Removes the cached opens that `select` picks, and returns them to be closed. A file keeps all its opens while a
    /// client has it open or a request uses it: after a `chmod` or an unlink, the source may refuse a new one.
    fn take_unused(&mut self, select: impl Fn(&Key, &CachedOpen) -> bool) -> Vec<(Key, Stateid)> {
        let is_in_use = |file| self.held_files.contains_key(&file) || self.busy.contains_key(&file);
        let unused = self.cached.extract_if(|key, open| select(key, open) && !is_in_use(key.file));
        unused.map(|(key, open)| (key, open.stateid)).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Opens {
    pub(super) table: Mutex<Table>,
}

impl Opens {
    /// The stateid for I/O: that of a held or cached open, or else the anonymous stateid.
    pub fn stateid(&self, key: &Key) -> Stateid {
        let mut table = self.table.lock();
        if let Some(stateid) = table.held.get(key).and_then(|held_open| held_open.stateid) {
            return current(stateid);
        }
        if table.cached.is_empty() {
            return Stateid::ANONYMOUS;
        }
        table.clock += 1;
        let clock = table.clock;
        table.cached.get_mut(key).map_or(Stateid::ANONYMOUS, |cached| {
            cached.used = clock;
            current(cached.stateid)
        })
    }

    /// Adds a holder to a file, and holds this open of it. Returns `false` if too many opens are held.
    pub(super) fn add_holder(&self, key: &Key) -> bool {
        let mut table = self.table.lock();
        let has_room = table.held.len() < HELD_MAX || table.held_files.contains_key(&key.file);
        if has_room {
            table.held_files.entry(key.file).or_default().holders += 1;
            table.hold(key);
        }
        has_room
    }

    /// Removes a holder of a file, and returns the opens to close.
    pub(super) fn release(&self, file: ObjectId) -> Vec<(Key, Stateid)> {
        self.table.lock().release(file)
    }

    /// Whether the source has an open of this held file for which `is_wanted` holds.
    pub(super) fn has_held(&self, file: &ObjectId, is_wanted: impl Fn(&Key) -> bool) -> bool {
        let table = self.table.lock();
        let is_open = |key: &Key| is_wanted(key) && table.find(key).is_some();
        table.held_files.get(file).is_some_and(|held| held.keys.iter().any(is_open))
    }

    pub(super) fn takes_further_opens(&self) -> bool {
        self.table.lock().held.len() < FURTHER_BELOW
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.table.lock().held.len() >= HELD_MAX / 8 * 7
    }

    /// Removes a file's opens unless it is in use, and returns them to be closed.
    pub(super) fn take_unused(&self, file: &ObjectId) -> Vec<(Key, Stateid)> {
        self.table.lock().take_unused(|key, _| key.file == *file)
    }

    /// Records an open. If the cache is full, evicts the least recently used open and returns it to be closed.
    pub(super) fn insert(&self, key: Key, stateid: Stateid) -> Option<(Key, Stateid)> {
        let mut table = self.table.lock();
        if let Some(held_open) = table.hold(&key) {
            held_open.stateid = Some(newer(held_open.stateid, stateid));
            return None;
        }
        let stateid = newer(table.cached.get(&key).map(|cached| cached.stateid), stateid);
        table.clock += 1;
        let used = table.clock;
        let is_full = table.cached.len() >= OPENS_MAX && !table.cached.contains_key(&key);
        let oldest = is_full.then(|| table.cached.iter().min_by_key(|(_, cached)| cached.used)).flatten();
        let oldest = oldest.map(|(key, _)| key.clone());
        let evicted =
            oldest.and_then(|oldest| table.cached.remove_entry(&oldest)).map(|(key, cached)| (key, cached.stateid));
        table.cached.insert(key, CachedOpen { stateid, used });
        evicted
    }

    /// Keeps a file's opens for a request. Returns whether the request has become one of its holders.
    pub(super) fn begin_request(&self, file: ObjectId) -> bool {
        let mut table = self.table.lock();
        *table.busy.entry(file).or_default() += 1;
        table.held_files.get_mut(&file).map(|held| held.holders += 1).is_some()
    }

    /// Returns the opens to close.
    pub(super) fn end_request(&self, file: ObjectId, is_holder: bool) -> Vec<(Key, Stateid)> {
        let mut table = self.table.lock();
        if let Entry::Occupied(mut requests) = table.busy.entry(file) {
            *requests.get_mut() -= 1;
            if *requests.get() == 0 {
                requests.remove();
            }
        }
        if is_holder { table.release(file) } else { Vec::new() }
    }

    /// Removes the unheld opens that have not been used since the previous call, and returns them to be closed.
    pub(super) fn take_idle(&self) -> Vec<(Key, Stateid)> {
        let table = &mut *self.table.lock();
        let previous = std::mem::replace(&mut table.swept, table.clock);
        table.take_unused(|_, open| open.used <= previous)
    }

    pub(super) fn all(&self) -> Vec<(Key, Stateid)> {
        let table = self.table.lock();
        let held = table.held.iter().filter_map(|(key, held_open)| Some((key.clone(), held_open.stateid?)));
        held.chain(table.cached.iter().map(|(key, cached)| (key.clone(), cached.stateid))).collect()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.all().len()
    }

    /// Up to `max` opens for a closing task to close. `None` also deregisters the task, which must then exit.
    pub(super) fn next_to_close(&self, max: usize) -> Option<Vec<Closing>> {
        let mut table = self.table.lock();
        let kept = table.to_close.len().saturating_sub(max);
        let next = Some(table.to_close.split_off(kept)).filter(|next| !next.is_empty());
        table.closing -= usize::from(next.is_none());
        next
    }
}

/// Sets the seqid to zero, which means "most recent" (RFC 8881 §8.2.2) and avoids races with concurrent OPENs.
pub(super) fn current(stateid: Stateid) -> Stateid {
    Stateid { seqid: 0, ..stateid }
}

/// Picks the newer stateid, because replies to concurrent OPENs can arrive in any order.
fn newer(existing: Option<Stateid>, received: Stateid) -> Stateid {
    existing.filter(|existing| existing.other == received.other && existing.seqid > received.seqid).unwrap_or(received)
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs4::open;
    use forebay_vfs::SourceFsid;

    use super::*;

    fn key(number: u16) -> Key {
        let file = ObjectId { fsid: SourceFsid(1), handle: SourceHandle::new(&number.to_be_bytes()).unwrap() };
        Key { file, user: Credentials::new(1, 1, []), access: open::ACCESS_READ }
    }

    #[test]
    fn least_recently_used_open_is_evicted_first() {
        let opens = Opens::default();
        let stateid = |number: u16| Stateid { seqid: 0, other: [number as u8 | 1; 12] };
        for number in 0..OPENS_MAX as u16 {
            assert_eq!(opens.insert(key(number), stateid(number)), None);
        }
        assert_eq!(opens.stateid(&key(0)), stateid(0));
        assert_eq!(opens.insert(key(5000), stateid(7)), Some((key(1), stateid(1))));
        assert_eq!(opens.stateid(&key(1)), Stateid::ANONYMOUS);
        assert_eq!(opens.len(), OPENS_MAX);
    }

    #[test]
    fn open_is_not_idle_during_a_request_or_while_a_client_has_the_file_open() {
        let opens = Opens::default();
        let for_writing = |number| Key { access: open::ACCESS_WRITE, ..key(number) };
        (0..3).for_each(|number| drop(opens.insert(for_writing(number), Stateid { seqid: 0, other: [1; 12] })));
        assert!(opens.add_holder(&key(0)) && !opens.begin_request(key(1).file));
        let idle = || opens.take_idle().into_iter().map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!((idle(), idle()), (vec![], vec![for_writing(2)]));
        assert_eq!(opens.end_request(key(1).file, false), []);
        assert_eq!(idle(), [for_writing(1)]);
    }

    #[test]
    fn pinned_open_is_not_evicted_and_closes_with_its_last_holder() {
        let opens = Opens::default();
        let stateid = Stateid { seqid: 0, other: [9; 12] };
        (0..2).for_each(|_| assert!(opens.add_holder(&key(0))));
        assert_eq!(opens.insert(key(0), stateid), None);
        for number in 1..3 * OPENS_MAX as u16 {
            let evicted = opens.insert(key(number), Stateid { seqid: 0, other: [1; 12] });
            assert!(evicted.is_none_or(|(evicted, _)| evicted != key(0)), "{number}");
        }
        assert_eq!((opens.stateid(&key(0)), opens.len()), (stateid, OPENS_MAX + 1));
        assert_eq!(opens.release(key(0).file), []);
        assert_eq!(opens.release(key(0).file), [(key(0), stateid)]);
    }

    #[test]
    fn many_users_of_one_file_leave_room_for_other_files() {
        let opens = Opens::default();
        for uid in 0..10 * HELD_MAX as u32 {
            assert!(opens.add_holder(&Key { user: Credentials { uid, ..key(0).user }, ..key(0) }));
        }
        assert!(!opens.takes_further_opens() && !opens.is_nearly_full() && opens.add_holder(&key(1)));
    }

    #[test]
    fn all_opens_of_a_file_end_with_its_last_holder_or_request() {
        let (opens, stateid, file) = (Opens::default(), Stateid { seqid: 0, other: [1; 12] }, key(0).file);
        let writer = Key { access: open::ACCESS_WRITE, ..key(0) };
        let other = Key { user: Credentials { uid: 2, ..key(0).user }, ..key(0) };
        assert!(opens.add_holder(&key(0)) && opens.add_holder(&other));
        let all = [key(0), other, writer];
        all.iter().for_each(|key| assert_eq!(opens.insert(key.clone(), stateid), None));
        assert!(opens.begin_request(file));
        assert_eq!([opens.release(file), opens.release(file), opens.take_unused(&file)], [[], [], []]);
        assert_eq!(opens.end_request(file, true), all.map(|key| (key, stateid)));
        assert_eq!(opens.len(), 0);
    }
}
