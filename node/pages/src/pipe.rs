//! The process-wide pool of pipes through which pages are spliced to sockets.
//!
//! A worker keeps one pipe for itself, so that its sends share no lock. There are at most [`PIPES_MAX`] pipes, and a
//! pipe is empty when it is taken.

use std::{
    cell::Cell,
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use rustix::pipe::{IoSliceRaw, PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice, vmsplice};

use crate::frozen::is_frozen;

/// The largest pipe that an unprivileged process may request by default (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;
/// Uses three quarters of the default per-user limit on pipe memory (`fs.pipe-user-pages-soft`).
const PIPES_MAX: usize = 48;
/// The threads that may keep a pipe. The others share the rest.
const KEEPERS_MAX: usize = 32;

static KEEPERS: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static OWN: Cell<Option<Pipe>> = const { Cell::new(None) };
    static IS_KEEPER: bool = KEEPERS.fetch_add(1, Ordering::Relaxed) < KEEPERS_MAX;
}
static IDLE: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());
static OPEN: AtomicUsize = AtomicUsize::new(0);
/// The sink for draining a pipe before it returns to the pool.
static DEV_NULL: LazyLock<Option<File>> = LazyLock::new(|| File::options().write(true).open("/dev/null").ok());

#[derive(Debug)]
struct Pipe {
    out: OwnedFd,
    into: OwnedFd,
}

impl Pipe {
    fn take() -> Option<Self> {
        if let Ok(own @ Some(_)) = OWN.try_with(Cell::take) {
            return own;
        }
        let mut idle = IDLE.lock();
        if !idle.is_empty() || OPEN.load(Ordering::Relaxed) >= PIPES_MAX {
            return idle.pop();
        }
        let (out, into) = pipe_with(PipeFlags::CLOEXEC).ok()?;
        fcntl_setpipe_size(&into, PIPE_BYTES).ok()?;
        OPEN.fetch_add(1, Ordering::Relaxed);
        Some(Self { out, into })
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Data in a pipe, which has not been copied to user space.
#[derive(Debug)]
pub struct Piped {
    /// `Some` until drop.
    pipe: Option<Pipe>,
    length: usize,
}

impl Piped {
    /// Splices `count` bytes of a file into a pipe, or fewer at the end of the file. May block on disk I/O. The pages
    /// are shared with the page cache, so a write to the file before they are transmitted changes the data sent.
    ///
    /// Returns `None` if no pipe is free, the range does not fit in one, or the file does not support `splice`.
    pub fn of_file(file: BorrowedFd<'_>, mut offset: u64, count: usize) -> Option<Self> {
        if offset as usize % rustix::param::page_size() + count > PIPE_BYTES {
            return None;
        }
        let (pipe, mut length) = (Pipe::take()?, 0);
        while length < count {
            match splice(file, Some(&mut offset), &pipe.into, None, count - length, SpliceFlags::NONBLOCK).ok()? {
                0 => break,
                more => length += more,
            }
        }
        Some(Self { pipe: Some(pipe), length })
    }

    /// Maps as much of `bytes` into a pipe as fits. Returns `None` if `bytes` is not frozen or no pipe is free.
    pub(crate) fn of_frozen(bytes: &[u8]) -> Option<Self> {
        let pipe = is_frozen(bytes).then(Pipe::take)??;
        // SAFETY: on the write end of a pipe `vmsplice` only reads the memory, and frozen pages never change.
        let mapped = unsafe { vmsplice(&pipe.into, &[IoSliceRaw::from_slice(bytes)], SpliceFlags::NONBLOCK) };
        Some(Self { pipe: Some(pipe), length: mapped.unwrap_or(0) }).filter(|piped| !piped.is_empty())
    }

    /// The number of bytes not yet sent.
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Splices as many bytes to the socket as it accepts now, and returns their number.
    ///
    /// # Errors
    /// The same as for `write`.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        // Never set `MORE`: if a kTLS record is left open, some kernels overwrite the spliced pages (CVE-2024-0646).
        let sent = splice(&pipe.out, None, socket, None, self.length, SpliceFlags::NONBLOCK)?;
        self.length -= sent;
        Ok(sent)
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        if !self.is_empty()
            && let Some(sink) = &*DEV_NULL
        {
            // If draining fails, the pipe is closed instead of reused.
            let _ = self.send(sink.as_fd());
        }
        if !self.is_empty() {
            return;
        }
        if IS_KEEPER.with(|is_keeper| *is_keeper) {
            let _ = OWN.try_with(|own| self.pipe = own.replace(self.pipe.take()));
        }
        if let Some(pipe) = self.pipe.take() {
            IDLE.lock().push(pipe);
        }
    }
}
