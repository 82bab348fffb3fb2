//! The table of files that are open at the source, and their stateids. `opens` sends the OPENs and CLOSEs.
//!
//! An open is either held, because a client has the file open, or cached for I/O. At most [`OPENS_MAX`] are cached.

use std::collections::{HashMap, hash_map::Entry};

use forebay_proto::nfs4::Stateid;
use forebay_vfs::{Credentials, ObjectId, SourceHandle};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of opens that clients hold. With the cached ones it stays below 32,768, the lowest limit of Amazon EFS.
const HELD_MAX: usize = 30_000;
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

/// A cached open that no client holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedOpen {
    pub(super) stateid: Stateid,
    pub(super) used: u64,
}

/// An open that clients hold.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeldOpen {
    pub(super) holders: u32,
    /// `None` while the OPEN is in flight, or after the source has lost the state.
    pub(super) stateid: Option<Stateid>,
}

/// A file that has held opens.
#[derive(Debug, Default)]
struct HeldFile {
    /// The holders of all its opens.
    holders: u32,
    /// Cancelled when the file loses a name.
    unlinked: CancellationToken,
}

/// Stateids are stored with their seqid, so that a CLOSE cannot close a later open of the same file.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) cached: HashMap<Key, CachedOpen>,
    pub(super) held: HashMap<Key, HeldOpen>,
    held_files: HashMap<ObjectId, HeldFile>,
    /// Opens that still have to be closed. They accumulate while the source is unreachable.
    pub(super) to_close: Vec<(SourceHandle, Stateid)>,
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

    /// Adds a holder to an open. Returns a token that is cancelled when the file loses a name, or `None` if too many
    /// opens are held.
    pub(super) fn add_holder(&self, key: &Key) -> Option<CancellationToken> {
        let mut table = self.table.lock();
        if table.held.len() >= HELD_MAX {
            return None;
        }
        let before = table.cached.remove(key).map(|cached| cached.stateid);
        let held_open = table.held.entry(key.clone()).or_default();
        held_open.holders += 1;
        held_open.stateid = held_open.stateid.or(before);
        let file = table.held_files.entry(key.file).or_default();
        file.holders += 1;
        Some(file.unlinked.clone())
    }

    /// Removes a holder, and returns the opens to close: this one after its last holder, and the cached ones after the
    /// last holder of an unlinked file.
    pub(super) fn release(&self, key: &Key) -> Vec<(Key, Stateid)> {
        let table = &mut *self.table.lock();
        let mut unused = Vec::new();
        if let Entry::Occupied(mut file) = table.held_files.entry(key.file) {
            file.get_mut().holders -= 1;
            if file.get().holders == 0 && file.remove().unlinked.is_cancelled() {
                unused = table.take_unused(|other, _| other.file == key.file);
            }
        }
        if let Entry::Occupied(mut open) = table.held.entry(key.clone()) {
            open.get_mut().holders -= 1;
            if open.get().holders == 0 {
                unused.extend(open.remove().stateid.map(|stateid| (key.clone(), stateid)));
            }
        }
        unused
    }

    /// Records that a file loses a name, and returns the opens to close now.
    pub(super) fn mark_unlinked(&self, file: &ObjectId) -> Vec<(Key, Stateid)> {
        let mut table = self.table.lock();
        if let Some(held) = table.held_files.get(file) {
            held.unlinked.cancel();
        }
        table.take_unused(|key, _| key.file == *file)
    }

    /// Records an open. If the cache is full, evicts the least recently used open and returns it to be closed.
    pub(super) fn insert(&self, key: Key, stateid: Stateid) -> Option<(Key, Stateid)> {
        let mut table = self.table.lock();
        if let Some(held_open) = table.held.get_mut(&key) {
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

    /// Keeps a file's opens from being idle until the result is dropped.
    pub(super) fn busy(&self, file: ObjectId) -> Busy<'_> {
        *self.table.lock().busy.entry(file).or_default() += 1;
        Busy { opens: self, file }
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
    pub(super) fn next_to_close(&self, max: usize) -> Option<Vec<(SourceHandle, Stateid)>> {
        let mut table = self.table.lock();
        let kept = table.to_close.len().saturating_sub(max);
        let next = Some(table.to_close.split_off(kept)).filter(|next| !next.is_empty());
        table.closing -= usize::from(next.is_none());
        next
    }
}

/// A request in progress.
pub(super) struct Busy<'a> {
    opens: &'a Opens,
    file: ObjectId,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut requests) = self.opens.table.lock().busy.entry(self.file) {
            *requests.get_mut() -= 1;
            if *requests.get() == 0 {
                requests.remove();
            }
        }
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
        Key { file, user: Credentials { uid: 1, gid: 1, groups: [].into() }, access: open::ACCESS_READ }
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
        opens.add_holder(&key(0)).unwrap();
        let request = opens.busy(key(1).file);
        let idle = || opens.take_idle().into_iter().map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!((idle(), idle()), (vec![], vec![for_writing(2)]));
        drop(request);
        assert_eq!(idle(), [for_writing(1)]);
    }

    #[test]
    fn pinned_open_is_not_evicted_and_closes_with_its_last_holder() {
        let opens = Opens::default();
        let stateid = Stateid { seqid: 0, other: [9; 12] };
        (0..2).for_each(|_| drop(opens.add_holder(&key(0))));
        assert_eq!(opens.insert(key(0), stateid), None);
        for number in 1..3 * OPENS_MAX as u16 {
            let evicted = opens.insert(key(number), Stateid { seqid: 0, other: [1; 12] });
            assert!(evicted.is_none_or(|(evicted, _)| evicted != key(0)), "{number}");
        }
        assert_eq!((opens.stateid(&key(0)), opens.len()), (stateid, OPENS_MAX + 1));
        assert_eq!(opens.release(&key(0)), []);
        assert_eq!(opens.release(&key(0)), [(key(0), stateid)]);
    }

    #[test]
    fn opens_of_an_unlinked_file_are_closed_once_no_client_has_it_open() {
        let (opens, stateid) = (Opens::default(), Stateid { seqid: 0, other: [1; 12] });
        let for_writing = |number| Key { access: open::ACCESS_WRITE, ..key(number) };
        (0..3).for_each(|number| drop(opens.insert(for_writing(number), stateid)));
        assert_eq!(opens.mark_unlinked(&key(0).file), [(for_writing(0), stateid)]);

        let [unlinked, linked] = [1, 2].map(|number| opens.add_holder(&key(number)).unwrap());
        (1..3).for_each(|number| drop(opens.insert(key(number), stateid)));
        assert_eq!(opens.mark_unlinked(&key(1).file), []);
        assert!(unlinked.is_cancelled() && !linked.is_cancelled());
        assert_eq!(opens.release(&key(1)), [(for_writing(1), stateid), (key(1), stateid)]);
        assert_eq!(opens.release(&key(2)), [(key(2), stateid)]);
    }
}
