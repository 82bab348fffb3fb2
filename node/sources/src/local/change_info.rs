//! Detects whether a directory mutation was atomic, that is, not concurrent with any other change of the directory.
//!
//! A client that receives an atomic `change_info4` (RFC 8881 §3.3.10) keeps its cached entries of the directory, which
//! saves a lookup before it creates the next file. Other processes may change the directory at the same time, so this
//! module watches it with inotify and matches the events against the node's own mutations.
//!
//! The event for an out-of-band change can arrive just after its effect became visible. If a mutation was reported as
//! atomic by then, the directory is touched, so that the client sees a new change attribute. Otherwise it is enough to
//! discard the directory's recorded offset, behind which a coarse clock would hide the change.

use std::{
    collections::HashMap,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use forebay_vfs::{Credentials, FileKind, SetAttributes, SetTime};
use parking_lot::Mutex;
use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::Errno,
};

use super::{LocalFile, LocalSource, sys::ProcPath, watches::take_events};

/// Maximum number of watched directories. Each holds a descriptor.
const DIRECTORIES_MAX: usize = 1024;
const EVENTS: WatchFlags =
    WatchFlags::CREATE.union(WatchFlags::DELETE).union(WatchFlags::MOVED_FROM).union(WatchFlags::MOVED_TO);

/// The effect of a mutation on a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryChange<'a> {
    Created(&'a [u8]),
    Removed(&'a [u8]),
}

impl<'a> EntryChange<'a> {
    /// Whether the name was created, and the name.
    fn parts(self) -> (bool, &'a [u8]) {
        match self {
            Self::Created(name) => (true, name),
            Self::Removed(name) => (false, name),
        }
    }
}

#[derive(Debug)]
struct Directory {
    file: Arc<LocalFile>,
    /// Own mutations whose events have not arrived yet, in the form of [`EntryChange::parts`].
    expected: Vec<(bool, Box<[u8]>)>,
    /// Number of own mutations started plus out-of-band changes seen.
    changes: u64,
    /// Own mutations in flight.
    in_flight: u32,
    /// A mutation was reported as atomic, and no out-of-band change has been seen since.
    reported_atomic: bool,
}

/// An out-of-band change of a directory.
#[derive(Debug)]
struct OutOfBand {
    directory: Arc<LocalFile>,
    /// A mutation that was reported as atomic may have overlapped it.
    needs_touch: bool,
}

#[derive(Debug)]
struct Queue {
    fd: OwnedFd,
    watches: HashMap<u128, i32>,
    directories: HashMap<i32, Directory>,
    is_used: bool,
}

#[derive(Debug, Default)]
pub(super) struct ChangeTracker {
    queue: Mutex<Option<Queue>>,
    /// Whether `queue` exists. It saves the lock for sources that are only read.
    is_active: AtomicBool,
}

/// A directory mutation in flight.
#[derive(Debug)]
pub(super) struct PendingMutation {
    wd: i32,
    /// [`Directory::changes`] at the start of the mutation.
    changes: u64,
    was_exclusive: bool,
}

impl Queue {
    fn new() -> Result<Self, Errno> {
        let fd = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        Ok(Self { fd, watches: HashMap::new(), directories: HashMap::new(), is_used: true })
    }

    /// Processes all pending events. Returns the out-of-band changes among them.
    fn catch_up(&mut self) -> Vec<OutOfBand> {
        let mut changes = Vec::new();
        let (watches, directories) = (&mut self.watches, &mut self.directories);
        take_events(&self.fd, |event| {
            let Some(event) = event else {
                return changes.extend(directories.values_mut().map(Directory::record_out_of_band));
            };
            let Some(directory) = directories.get_mut(&event.wd()) else { return };
            if event.events().contains(ReadFlags::IGNORED) {
                // The directory was removed.
                watches.remove(&directory.file.key);
                directories.remove(&event.wd());
                return;
            }
            let name = event.file_name().map_or(&b""[..], |name| name.to_bytes());
            let is_created = event.events().intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
            if !directory.take_expected(if is_created {
                EntryChange::Created(name)
            } else {
                EntryChange::Removed(name)
            }) {
                changes.push(directory.record_out_of_band());
            }
        });
        changes
    }
}

impl Directory {
    /// Removes `name` from the expected events. Returns whether it was there.
    fn take_expected(&mut self, name: EntryChange<'_>) -> bool {
        let found = self.expected.iter().position(|(is_created, expected)| (*is_created, &**expected) == name.parts());
        found.map(|at| self.expected.swap_remove(at)).is_some()
    }

    fn record_out_of_band(&mut self) -> OutOfBand {
        self.changes += 1;
        OutOfBand { directory: self.file.clone(), needs_touch: std::mem::take(&mut self.reported_atomic) }
    }
}

impl LocalSource {
    /// Registers a mutation before it starts. `None`: the directory cannot be watched, so atomicity is unknown.
    pub(super) fn begin_mutation(&self, dir: &Arc<LocalFile>, name: EntryChange<'_>) -> Option<PendingMutation> {
        if !dir.mount.supports_inotify || dir.kind() != FileKind::Directory {
            return None;
        }
        let (pending, changes) = {
            let mut queue = self.change_tracker.queue.lock();
            if queue.is_none() {
                *queue = Queue::new().ok();
            }
            let queue = queue.as_mut()?;
            self.change_tracker.is_active.store(true, Ordering::Release);
            queue.is_used = true;
            let changes = queue.catch_up();
            (queue.begin(dir, name), changes)
        };
        self.expose_changes(changes);
        pending
    }

    /// Completes a mutation and returns whether it was atomic. `is_done`: the mutation changed the name.
    pub(super) fn end_mutation(&self, pending: PendingMutation, name: EntryChange<'_>, is_done: bool) -> bool {
        let (is_atomic, changes) = {
            let mut queue = self.change_tracker.queue.lock();
            let Some(queue) = queue.as_mut() else { return false };
            let mut changes = queue.catch_up();
            (queue.end(&pending, name, is_done, &mut changes), changes)
        };
        self.expose_changes(changes);
        is_atomic
    }

    /// Processes pending events. Call this before returning a directory's attributes.
    pub(super) fn process_change_events(&self) {
        if self.change_tracker.is_active.load(Ordering::Acquire) {
            let changes = self.change_tracker.queue.lock().as_mut().map(Queue::catch_up);
            self.expose_changes(changes.unwrap_or_default());
        }
    }

    /// Drops the watches if they have not been used since the previous sweep.
    pub(super) fn sweep_change_tracker(&self) {
        self.process_change_events();
        let done = {
            let mut queue = self.change_tracker.queue.lock();
            let is_done = |queue: &mut Queue| {
                let is_used = std::mem::take(&mut queue.is_used);
                !is_used && queue.directories.values().all(|directory| directory.in_flight == 0)
            };
            let done = queue.take_if(is_done);
            self.change_tracker.is_active.store(queue.is_some(), Ordering::Release);
            done
        };
        // Process the events that arrived since the check above.
        self.expose_changes(done.map(|mut queue| queue.catch_up()).unwrap_or_default());
    }

    /// Gives the changed directories new change attributes, so that clients revalidate.
    fn expose_changes(&self, changes: Vec<OutOfBand>) {
        let root = Credentials::root();
        for OutOfBand { directory, needs_touch } in changes {
            self.changes.discard(directory.key);
            if !needs_touch {
                continue;
            }
            // Setting `atime` to its current value updates only `ctime`.
            let touched = self.stat_attributes(&directory).and_then(|attrs| {
                let set = SetAttributes { accessed: Some(SetTime::To(attrs.accessed)), ..SetAttributes::default() };
                self.set_attributes(&root, &directory, &set, true)
            });
            if let Err(error) = touched {
                tracing::debug!(%error, "cannot touch a directory after an out-of-band change");
            }
        }
    }
}

impl Queue {
    fn begin(&mut self, dir: &Arc<LocalFile>, name: EntryChange<'_>) -> Option<PendingMutation> {
        let wd = match self.watches.get(&dir.key) {
            Some(wd) => *wd,
            None if self.watches.len() >= DIRECTORIES_MAX => return None,
            None => {
                let flags = EVENTS | WatchFlags::ONLYDIR;
                let wd = inotify::add_watch(&self.fd, ProcPath::new(dir.as_fd()).as_c_str(), flags).ok()?;
                self.watches.insert(dir.key, wd);
                let (file, expected) = (dir.clone(), Vec::new());
                let new = Directory { file, expected, changes: 0, in_flight: 0, reported_atomic: false };
                self.directories.insert(wd, new);
                wd
            }
        };
        let directory = self.directories.get_mut(&wd)?;
        directory.changes += 1;
        directory.in_flight += 1;
        let (is_created, bytes) = name.parts();
        directory.expected.push((is_created, bytes.into()));
        Some(PendingMutation { wd, changes: directory.changes, was_exclusive: directory.in_flight == 1 })
    }

    fn end(
        &mut self,
        pending: &PendingMutation,
        name: EntryChange<'_>,
        is_done: bool,
        changes: &mut Vec<OutOfBand>,
    ) -> bool {
        // The directory may have been removed in the meantime.
        let Some(directory) = self.directories.get_mut(&pending.wd) else { return false };
        directory.in_flight -= 1;
        let is_expected = directory.take_expected(name);
        if !is_done && !is_expected {
            // Another process made the same change, and its event was mistaken for ours.
            changes.push(directory.record_out_of_band());
        }
        // Our own event has arrived by now, unless events were lost.
        let is_atomic = is_done && !is_expected && pending.was_exclusive && directory.changes == pending.changes;
        directory.reported_atomic |= is_atomic;
        is_atomic
    }
}
