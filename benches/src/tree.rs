//! The files that servers are measured on.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use crate::{
    pattern::{self, PAGE},
    process::Scratch,
    servers::EXPORT,
    workloads::Kind,
};

/// Makes the new files below a directory count as old: dates them back, and waits until their versions are stable.
pub(crate) fn settle(tree: &Path) -> Result<()> {
    forebay_fixtures::date_back(tree)?;
    std::thread::sleep(std::time::Duration::from_millis(2_500));
    Ok(())
}

/// A tmpfs directory.
const MEMORY: &str = "/dev/shm";

/// Returns the directory in `FOREBAY_BENCH_TREE`, an override for servers that cannot export a tmpfs.
fn custom_dir() -> Option<PathBuf> {
    std::env::var_os("FOREBAY_BENCH_TREE").map(PathBuf::from)
}

/// Creates a directory for a few files, without checking for free space.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn small() -> Result<Scratch> {
    Scratch::new(&custom_dir().unwrap_or_else(|| MEMORY.into()))
}

/// The sizes and counts of the generated files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Size of each of the files for sequential reads and writes.
    pub sequential_bytes: u64,
    /// Size of the file for random reads.
    pub random_bytes: u64,
    /// Files of 4 KiB in one directory.
    pub names: u32,
    /// Entries of the directory that is listed.
    pub entries: u32,
}

impl Sizes {
    /// The sizes for reported results.
    pub const FULL: Self = Self { sequential_bytes: 256 << 20, random_bytes: 256 << 20, names: 1000, entries: 10_000 };
    /// The sizes for a smoke test.
    pub const QUICK: Self = Self { sequential_bytes: 64 << 20, random_bytes: 16 << 20, names: 200, entries: 2000 };

    fn bytes(self) -> u64 {
        2 * self.sequential_bytes + self.random_bytes + u64::from(self.names + self.entries) * PAGE as u64
    }
}

/// A generated file tree, in tmpfs where possible.
#[derive(Debug)]
pub struct Tree {
    scratch: Scratch,
    /// The tree's location as text for the report, such as "in memory".
    pub location: String,
}

impl Tree {
    /// Generates a tree in `FOREBAY_BENCH_TREE` if set, else in tmpfs if that has twice the space needed, else in the
    /// temporary directory.
    ///
    /// # Errors
    /// Fails if the chosen location has too little space.
    pub fn generate(sizes: Sizes) -> Result<Self> {
        let (memory, custom) = (Path::new(MEMORY), custom_dir());
        let in_memory = custom.is_none() && free_bytes(memory).is_some_and(|free| free > 2 * sizes.bytes());
        let parent = custom.unwrap_or_else(|| if in_memory { memory.into() } else { std::env::temp_dir() });
        let location = if in_memory {
            "in memory, so that no disk is measured".into()
        } else {
            format!("in {}", parent.display())
        };
        if free_bytes(&parent).is_some_and(|free| free < sizes.bytes()) {
            bail!("{} has less than {} MiB free", parent.display(), sizes.bytes() >> 20);
        }
        let scratch = Scratch::new(&parent)?;
        let root = scratch.path();
        write_file(&root.join("read"), sizes.sequential_bytes)?;
        write_file(&root.join("write"), sizes.sequential_bytes)?;
        write_file(&root.join("random"), sizes.random_bytes)?;
        for (directory, count, bytes) in [("names", sizes.names, PAGE as u64), ("entries", sizes.entries, 0)] {
            fs::create_dir(root.join(directory))?;
            for number in 0..count {
                write_file(&root.join(directory).join(name(number)), bytes)?;
            }
        }
        Ok(Self { scratch, location })
    }

    pub fn path(&self) -> &Path {
        self.scratch.path()
    }
}

/// Returns the NFS path that a workload uses.
pub fn path_of(kind: Kind) -> String {
    let name = match kind {
        Kind::SequentialRead | Kind::SequentialReadPlus => "read",
        Kind::SequentialWrite => "write",
        Kind::RandomRead => "random",
        Kind::Getattr | Kind::Lookup | Kind::OpenReadClose => "names",
        Kind::Readdir => "entries",
    };
    format!("{EXPORT}/{name}")
}

/// The name of a file in the directories of small files.
pub fn name(number: u32) -> String {
    format!("file-{number:06}.dat")
}

/// Writes a file filled with [`pattern`].
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_file(path: &Path, bytes: u64) -> Result<()> {
    let mut file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    let mut block = vec![0; bytes.min(1 << 20) as usize];
    let mut at = 0;
    while at < bytes {
        pattern::fill(at / PAGE as u64, &mut block);
        file.write_all(&block).with_context(|| format!("writing {}", path.display()))?;
        at += block.len() as u64;
    }
    Ok(())
}

/// Returns the bytes available in the file system of `path`.
fn free_bytes(path: &Path) -> Option<u64> {
    let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).ok()?;
    // SAFETY: `statvfs` contains only integers, so all zeros is a valid value.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path is NUL-terminated and `stats` is a valid place to write to.
    let result = unsafe { libc::statvfs(path.as_ptr(), &mut stats) };
    (result == 0).then_some(stats.f_bavail * stats.f_frsize)
}
