//! Pages on their way to a socket.
//!
//! Owns: the process's pipes for that. Invariants: there are at most [`PIPES_MAX`]; one that is handed out is empty.

use std::{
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

/// What any process may ask for (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;
/// Half of what all programs of a user may have (`fs.pipe-user-pages-soft`).
const PIPES_MAX: usize = 32;

static IDLE: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());
static OPEN: AtomicUsize = AtomicUsize::new(0);
/// Takes what a pipe is to be rid of.
static NOWHERE: LazyLock<Option<File>> = LazyLock::new(|| File::options().write(true).open("/dev/null").ok());

#[derive(Debug)]
struct Pipe {
    out: OwnedFd,
    into: OwnedFd,
}

impl Pipe {
    fn take() -> Option<Self> {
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

/// Bytes that only the kernel has.
#[derive(Debug)]
pub struct Piped {
    /// There until this is dropped.
    pipe: Option<Pipe>,
    length: usize,
}

impl Piped {
    /// Pages of a file: `count` bytes, fewer only at its end. May wait for a disk. What is written into them before they have left the machine goes along.
    ///
    /// `None`: no pipe is free, they do not fit into one, or the file cannot be read so.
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

    /// As many of these bytes as fit, if they are frozen.
    pub(crate) fn of_frozen(bytes: &[u8]) -> Option<Self> {
        let pipe = is_frozen(bytes).then(Pipe::take)??;
        // SAFETY: at this end of a pipe the kernel only reads, and frozen pages never change.
        let lent = unsafe { vmsplice(&pipe.into, &[IoSliceRaw::from_slice(bytes)], SpliceFlags::NONBLOCK) };
        Some(Self { pipe: Some(pipe), length: lent.unwrap_or(0) }).filter(|piped| !piped.is_empty())
    }

    /// Bytes that are left.
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Gives a socket as many as it takes now.
    ///
    /// # Errors
    /// Those of `write`.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        // Never with `MORE`: into a record of TLS that is left open some kernels write over its pages (CVE-2024-0646).
        let sent = splice(&pipe.out, None, socket, None, self.length, SpliceFlags::NONBLOCK)?;
        self.length -= sent;
        Ok(sent)
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        if !self.is_empty()
            && let Some(nowhere) = &*NOWHERE
        {
            // If this fails the pipe is closed.
            let _ = self.send(nowhere.as_fd());
        }
        if self.is_empty() {
            IDLE.lock().extend(self.pipe.take());
        }
    }
}
