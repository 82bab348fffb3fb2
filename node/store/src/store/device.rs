//! The block device abstraction under the store, and its implementation for a file or block device.
//!
//! Offsets and lengths are whole blocks. A completed write is visible to every later read in this process. Data written
//! before a successful `sync` survives a power cut.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, MetadataExt},
    },
    path::{Path, PathBuf},
};

use super::{aligned::AlignedBuffer, layout::BLOCK};

/// Block storage. The module documentation states the contract.
pub trait Device: Send + Sync + std::fmt::Debug {
    /// Reads `blocks` blocks, starting at `block`.
    ///
    /// # Errors
    /// An I/O error, or `UnexpectedEof` for a read past the end.
    fn read(&self, block: u64, blocks: usize) -> io::Result<AlignedBuffer>;

    /// Writes whole blocks, starting at `block`.
    ///
    /// # Errors
    /// An I/O error. An unknown part of the data may have been written.
    fn write(&self, block: u64, bytes: &[u8]) -> io::Result<()>;

    /// Flushes all completed writes to stable storage.
    ///
    /// # Errors
    /// An I/O error. The state of everything written since the last sync is then unknown.
    fn sync(&self) -> io::Result<()>;

    /// Checks that the path still refers to this device.
    ///
    /// # Errors
    /// The file was removed or replaced, so its content would be lost at a restart.
    fn check(&self) -> io::Result<()>;
}

/// A file or a block device.
#[derive(Debug)]
pub(crate) struct FileDevice {
    file: File,
    path: PathBuf,
    identity: (u64, u64),
    /// The offset of block 0 in bytes.
    start: u64,
}

impl FileDevice {
    /// Wraps `file`, which was opened at `path` for reading and writing.
    ///
    /// # Errors
    /// `fstat` fails.
    pub fn new(file: File, path: &Path) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self { file, path: path.to_path_buf(), identity: (metadata.dev(), metadata.ino()), start: 0 })
    }

    pub(super) fn starting_at(self, start: u64) -> Self {
        Self { start, ..self }
    }
}

/// Reads until `memory` is full.
fn read_full(file: &File, memory: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    let wanted = memory.len();
    let mut done = 0;
    while done < wanted {
        let (rest, at) = (&mut memory[done..], (offset + done as u64).cast_signed());
        // SAFETY: the call writes at most `rest.len()` bytes. It uses the C library, where the chaos harness can make it hang.
        match unsafe { libc::pread64(file.as_raw_fd(), rest.as_mut_ptr().cast(), rest.len(), at) } {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read @ 1.. => done += read.cast_unsigned(),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => {}
                error => return Err(error),
            },
        }
    }
    Ok(done)
}

impl Device for FileDevice {
    fn read(&self, block: u64, blocks: usize) -> io::Result<AlignedBuffer> {
        let offset = self.start + block * BLOCK as u64;
        // SAFETY: `read_full` returns the number of leading bytes that the kernel filled.
        unsafe { AlignedBuffer::filled_by(blocks, |memory| read_full(&self.file, memory, offset)) }
    }

    fn write(&self, block: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.start + block * BLOCK as u64)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn check(&self) -> io::Result<()> {
        let metadata = std::fs::metadata(&self.path)?;
        if (metadata.dev(), metadata.ino()) == self.identity {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::NotFound, "the store file was replaced"))
        }
    }
}
