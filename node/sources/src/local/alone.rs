//! Detects whether a directory mutation was atomic, that is, not concurrent with any other change of the directory.
//!
//! A client that receives an atomic `change_info4` (RFC 8881 §3.3.10) keeps its cached entries of the directory, which
//! saves a lookup before it creates the next file. Other processes may change the directory at the same time, so this
//! module watches it with inotify and matches the events against the node's own mutations.
//!
//! The event for an out-of-band change can arrive just after its effect became visible. If a mutation was reported as
//! atomic by then, the directory is touched, so that the client sees a new change attribute.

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
pub(super) enum Name<'a> {
    Made(&'a [u8]),
    Removed(&'a [u8]),
}

impl<'a> Name<'a> {
    /// Whether the name was created, and the name.
    fn parts(self) -> (bool, &'a [u8]) {
        match self {
            Self::Made(name) => (true, name),
            Self::Removed(name) => (false, name),
        }
    }
}

#[derive(Debug)]
struct Directory {
    file: Arc<LocalFile>,
    /// Own mutations whose events have not arrived yet, in the form of [`Name::parts`].
    expected: Vec<(bool, Box<[u8]>)>,
    /// Number of own mutations started plus out-of-band changes seen.
    changes: u64,
    /// Own mutations in flight.
    running: u32,
    /// A mutation was reported as atomic, and no out-of-band change has been seen since.
    is_believed: bool,
}

#[derive(Debug)]
struct Queue {
    fd: OwnedFd,
    numbers: HashMap<u128, i32>,
    directories: HashMap<i32, Directory>,
    is_used: bool,
}

#[derive(Debug, Default)]
pub(super) struct Alone {
    queue: Mutex<Option<Queue>>,
    /// Whether `queue` exists. It saves the lock for sources that are only read.
    is_there: AtomicBool,
}

/// A directory mutation in flight.
#[derive(Debug)]
pub(super) struct Claim {
    number: i32,
    /// [`Directory::changes`] at the start of the mutation.
    changes: u64,
    was_alone: bool,
}

impl Queue {
    fn new() -> Result<Self, Errno> {
        let fd = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        Ok(Self { fd, numbers: HashMap::new(), directories: HashMap::new(), is_used: true })
    }

    /// Processes all pending events. Returns the directories that must be touched.
    fn catch_up(&mut self) -> Vec<Arc<LocalFile>> {
        let mut wrong = Vec::new();
        let (numbers, directories) = (&mut self.numbers, &mut self.directories);
        take_events(&self.fd, |event| {
            let Some(event) = event else {
                return wrong.extend(directories.values_mut().filter_map(Directory::changed_by_another));
            };
            let Some(directory) = directories.get_mut(&event.wd()) else { return };
            if event.events().contains(ReadFlags::IGNORED) {
                // The directory was removed.
                numbers.remove(&directory.file.key);
                directories.remove(&event.wd());
                return;
            }
            let name = event.file_name().map_or(&b""[..], |name| name.to_bytes());
            let is_made = event.events().intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
            if !directory.takes(if is_made { Name::Made(name) } else { Name::Removed(name) }) {
                wrong.extend(directory.changed_by_another());
            }
        });
        wrong
    }
}

impl Directory {
    /// Removes `name` from the expected events. Returns whether it was there.
    fn takes(&mut self, name: Name<'_>) -> bool {
        let found = self.expected.iter().position(|(is_made, expected)| (*is_made, &**expected) == name.parts());
        found.map(|at| self.expected.swap_remove(at)).is_some()
    }

    /// Records an out-of-band change. Returns the directory if it must be touched.
    fn changed_by_another(&mut self) -> Option<Arc<LocalFile>> {
        self.changes += 1;
        std::mem::take(&mut self.is_believed).then(|| self.file.clone())
    }
}

impl LocalSource {
    /// Registers a mutation before it starts. `None`: the directory cannot be watched, so atomicity is unknown.
    pub(super) fn begin_alone(&self, dir: &Arc<LocalFile>, name: Name<'_>) -> Option<Claim> {
        if !dir.mount.tells_changes || dir.kind() != FileKind::Directory {
            return None;
        }
        let (claim, wrong) = {
            let mut queue = self.alone.queue.lock();
            if queue.is_none() {
                *queue = Queue::new().ok();
            }
            let queue = queue.as_mut()?;
            self.alone.is_there.store(true, Ordering::Release);
            queue.is_used = true;
            let wrong = queue.catch_up();
            (queue.begin(dir, name), wrong)
        };
        self.correct(wrong);
        claim
    }

    /// Completes a mutation and returns whether it was atomic. `is_done`: the mutation changed the name.
    pub(super) fn end_alone(&self, claim: Claim, name: Name<'_>, is_done: bool) -> bool {
        let (is_alone, wrong) = {
            let mut queue = self.alone.queue.lock();
            let Some(queue) = queue.as_mut() else { return false };
            let mut wrong = queue.catch_up();
            (queue.end(&claim, name, is_done, &mut wrong), wrong)
        };
        self.correct(wrong);
        is_alone
    }

    /// Processes pending events. Call this before returning a directory's attributes.
    pub(super) fn hear_of_others(&self) {
        if self.alone.is_there.load(Ordering::Acquire) {
            let wrong = self.alone.queue.lock().as_mut().map(Queue::catch_up);
            self.correct(wrong.unwrap_or_default());
        }
    }

    /// Drops the watches if they have not been used since the previous sweep.
    pub(super) fn sweep_alone(&self) {
        self.hear_of_others();
        let done = {
            let mut queue = self.alone.queue.lock();
            let is_done = |queue: &mut Queue| {
                let is_used = std::mem::take(&mut queue.is_used);
                !is_used && queue.directories.values().all(|directory| directory.running == 0)
            };
            let done = queue.take_if(is_done);
            self.alone.is_there.store(queue.is_some(), Ordering::Release);
            done
        };
        // Process the events that arrived since the check above.
        self.correct(done.map(|mut queue| queue.catch_up()).unwrap_or_default());
    }

    /// Touches the directories, so that clients see a new change attribute and revalidate.
    fn correct(&self, directories: Vec<Arc<LocalFile>>) {
        let root = Credentials { uid: 0, gid: 0, groups: Arc::from([]) };
        for directory in directories {
            // Setting `atime` to its current value updates only `ctime`.
            let touched = self.attributes_as_heard(&directory).and_then(|told| {
                let set = SetAttributes { accessed: Some(SetTime::To(told.accessed)), ..SetAttributes::default() };
                self.set_attributes(&root, &directory, &set, true)
            });
            if let Err(error) = touched {
                tracing::debug!(%error, "cannot touch a directory after an out-of-band change");
            }
        }
    }
}

impl Queue {
    fn begin(&mut self, dir: &Arc<LocalFile>, name: Name<'_>) -> Option<Claim> {
        let number = match self.numbers.get(&dir.key) {
            Some(number) => *number,
            None if self.numbers.len() >= DIRECTORIES_MAX => return None,
            None => {
                let flags = EVENTS | WatchFlags::ONLYDIR;
                let number = inotify::add_watch(&self.fd, ProcPath::new(dir.as_fd()).as_c_str(), flags).ok()?;
                self.numbers.insert(dir.key, number);
                let (file, expected) = (dir.clone(), Vec::new());
                let new = Directory { file, expected, changes: 0, running: 0, is_believed: false };
                self.directories.insert(number, new);
                number
            }
        };
        let directory = self.directories.get_mut(&number)?;
        directory.changes += 1;
        directory.running += 1;
        let (is_made, bytes) = name.parts();
        directory.expected.push((is_made, bytes.into()));
        Some(Claim { number, changes: directory.changes, was_alone: directory.running == 1 })
    }

    fn end(&mut self, claim: &Claim, name: Name<'_>, is_done: bool, wrong: &mut Vec<Arc<LocalFile>>) -> bool {
        // The directory may have been removed in the meantime.
        let Some(directory) = self.directories.get_mut(&claim.number) else { return false };
        directory.running -= 1;
        let is_expected = directory.takes(name);
        if !is_done && !is_expected {
            // Another process made the same change, and its event was mistaken for ours.
            wrong.extend(directory.changed_by_another());
        }
        // Our own event has arrived by now, unless events were lost.
        let is_alone = is_done && !is_expected && claim.was_alone && directory.changes == claim.changes;
        directory.is_believed |= is_alone;
        is_alone
    }
}
