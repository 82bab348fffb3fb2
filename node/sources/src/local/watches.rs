//! The inotify queue of an export, which detects changes to files whose attributes are cached for READDIR.
//!
//! A watch that is still quiet after [`Queue::catch_up`] has seen no change that completed before that call. The kernel
//! queues the event before the modifying system call returns, whichever name or handle it used.
//!
//! Watches are one-shot (`IN_ONESHOT`), so only the first change of a listed file costs its writer anything. A mark on
//! the whole file system would slow every write.

use std::{
    ffi::CStr,
    fs::read_to_string,
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::Errno,
};

use super::sys::ProcPath;

/// Maximum number of watches in the process. Each pins an inode of about 1 KiB in kernel memory.
const WATCHES_MAX: usize = 65_536;
/// Maximum number of watches over a queue's lifetime, at two bits each. The next sweep replaces an exhausted queue.
const DESCRIPTORS_MAX: usize = 1 << 20;
/// Buffer size for reading events, which take 16 bytes each.
const BUFFER_BYTES: usize = 4 << 10;

/// Number of live watches of all exports.
static LIVE_WATCHES: AtomicUsize = AtomicUsize::new(0);
/// The next epoch. Epochs are unique across all queues.
static EPOCHS: AtomicU64 = AtomicU64::new(1);
/// The watch limit. All of root's processes share the kernel's limit, so this process uses at most a quarter.
static WATCH_LIMIT: LazyLock<usize> = LazyLock::new(|| {
    let limit = read_to_string("/proc/sys/fs/inotify/max_user_watches").ok().and_then(|text| text.trim().parse().ok());
    limit.map_or(0, |limit: usize| (limit / 4).min(WATCHES_MAX))
});

/// The queue of an export. It exists only while directories are listed repeatedly.
#[derive(Debug, Default)]
pub(super) struct Watches(RwLock<Option<Arc<Queue>>>);

/// A watch of one [`Queue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Watch {
    number: u32,
    /// The watch also fires on reads.
    pub(super) access: bool,
}

#[derive(Debug)]
pub(super) struct Queue {
    fd: OwnedFd,
    /// Held from reading events until they are recorded, so that a thread that finds the queue empty sees their effect.
    reading: Mutex<()>,
    /// Changes when events are lost, which invalidates all earlier watches.
    epoch: AtomicU64,
    created: Box<[AtomicU64]>,
    fired: Box<[AtomicU64]>,
    /// Number of watches that have not fired yet.
    alive: AtomicUsize,
    is_full: AtomicBool,
    is_used: AtomicBool,
}

impl Watches {
    pub(super) fn queue(&self) -> Option<Arc<Queue>> {
        self.0.read().clone()
    }

    /// Returns the queue, and creates it if necessary. `None` if the kernel refuses.
    pub(super) fn queue_or_new(&self) -> Option<Arc<Queue>> {
        if let Some(queue) = self.queue() {
            return Some(queue);
        }
        let new = Arc::new(Queue::new().ok()?);
        Some(self.0.write().get_or_insert(new).clone())
    }

    /// Drops the queue if it is full or was not used since the previous sweep. May block for some milliseconds.
    pub(super) fn sweep(&self) {
        let is_done =
            |queue: &Arc<Queue>| !queue.is_used.swap(false, Ordering::Relaxed) || queue.is_full.load(Ordering::Relaxed);
        let done = {
            let mut queue = self.0.write();
            if queue.as_ref().is_some_and(is_done) { queue.take() } else { None }
        };
        drop(done);
    }
}

impl Queue {
    fn new() -> Result<Self, Errno> {
        let bits = || (0..DESCRIPTORS_MAX / 64).map(|_| AtomicU64::new(0)).collect();
        Ok(Self {
            fd: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?,
            reading: Mutex::default(),
            epoch: AtomicU64::new(EPOCHS.fetch_add(1, Ordering::Relaxed)),
            created: bits(),
            fired: bits(),
            alive: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            is_used: AtomicBool::new(true),
        })
    }

    /// Processes all pending events and returns the current epoch. Only watches of that epoch are valid.
    pub(super) fn catch_up(&self) -> u64 {
        self.is_used.store(true, Ordering::Relaxed);
        let _reading = self.reading.lock();
        take_events(&self.fd, |event| match event {
            Some(event) => self.mark_fired(event.wd()),
            None => {
                self.epoch.store(EPOCHS.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
                // It is unknown which watches remain, so have the next sweep replace the queue.
                self.is_full.store(true, Ordering::Relaxed);
            }
        });
        self.epoch.load(Ordering::Relaxed)
    }

    fn mark_fired(&self, number: i32) {
        if let Ok(number) = u32::try_from(number)
            && set(&self.fired, number) == Some(false)
        {
            self.alive.fetch_sub(1, Ordering::Relaxed);
            LIVE_WATCHES.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether the watch had not fired at the last [`Queue::catch_up`].
    pub(super) fn is_armed(&self, watch: Watch) -> bool {
        let bit = 1 << (watch.number % 64);
        self.fired.get(watch.number as usize / 64).is_some_and(|word| word.load(Ordering::Relaxed) & bit == 0)
    }

    /// Watches the object that `name` resolves to, without following a symbolic link. With `access`, reads fire the
    /// watch too. `None` if the limit is reached or the kernel refuses.
    pub(super) fn watch(&self, dir: BorrowedFd<'_>, name: &CStr, access: bool) -> Option<Watch> {
        if LIVE_WATCHES.load(Ordering::Relaxed) >= *WATCH_LIMIT {
            // Have the next sweep release the watches, since some are for directories that are no longer listed.
            self.is_full.store(true, Ordering::Relaxed);
        }
        if self.is_full.load(Ordering::Relaxed) {
            return None;
        }
        let mut path = ProcPath::new(dir).as_c_str().to_bytes().to_vec();
        path.push(b'/');
        path.extend_from_slice(name.to_bytes());
        let mut events = WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::MOVE_SELF;
        events.set(WatchFlags::ACCESS, access);
        let flags = events | WatchFlags::ONESHOT | WatchFlags::DONT_FOLLOW;
        let number =
            inotify::add_watch(self.fd.as_fd(), path, flags).ok().and_then(|number| u32::try_from(number).ok())?;
        // The kernel returns the existing number for an object that is already watched.
        match set(&self.created, number) {
            Some(true) => {}
            Some(false) => {
                self.alive.fetch_add(1, Ordering::Relaxed);
                LIVE_WATCHES.fetch_add(1, Ordering::Relaxed);
            }
            None => {
                self.is_full.store(true, Ordering::Relaxed);
                return None;
            }
        }
        Some(Watch { number, access })
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        LIVE_WATCHES.fetch_sub(self.alive.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// Drains an inotify queue. `take` receives `None` if events were lost.
pub(super) fn take_events(queue: &OwnedFd, mut take: impl FnMut(Option<&inotify::Event<'_>>)) {
    let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
    let mut events = inotify::Reader::new(queue, &mut buffer);
    loop {
        match events.next() {
            Ok(event) if !event.events().contains(ReadFlags::QUEUE_OVERFLOW) => take(Some(&event)),
            Err(Errno::AGAIN) => return,
            Err(Errno::INTR) => {}
            lost => {
                take(None);
                if lost.is_err() {
                    return;
                }
            }
        }
    }
}

/// Sets a bit and returns its previous value; `None` if it is out of range.
fn set(bits: &[AtomicU64], number: u32) -> Option<bool> {
    let bit = 1 << (number % 64);
    Some(bits.get(number as usize / 64)?.fetch_or(bit, Ordering::Relaxed) & bit != 0)
}
