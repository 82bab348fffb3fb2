//! The workloads, one per module. Each builds its own calls and checks its own replies.

mod getattr;
mod lookup;
mod open_read_close;
mod random_read;
mod readdir;
mod sequential_read;
mod sequential_write;

use std::sync::Arc;

use anyhow::{Result, bail};
use forebay_proto::nfs4::{FileType, OpReply};

use crate::{
    client::{Client, FileInfo},
    wire::{Calls, Reply},
};

/// Bytes of a sequential READ or WRITE.
pub const BLOCK: u64 = 1 << 20;

/// A work by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// 1 MiB READs, one after the other, over a file.
    SequentialRead,
    /// The same with READ_PLUS, which Linux 6.12 and newer use.
    SequentialReadPlus,
    /// 1 MiB WRITEs (UNSTABLE) over a file, COMMIT at the end of each pass.
    SequentialWrite,
    /// READs of 4 KiB at random pages of a file.
    #[value(name = "random_read_4k")]
    RandomRead,
    /// GETATTR of each file of a directory in turn.
    Getattr,
    /// LOOKUP, GETFH, ACCESS, GETATTR of each name of a directory in turn.
    Lookup,
    /// Listings of a whole directory with the attributes that Linux requests.
    Readdir,
    /// OPEN, READ, CLOSE of each small file of a directory in turn.
    OpenReadClose,
}

impl Kind {
    /// In the order in which they are measured.
    pub const ALL: [Self; 8] = [
        Self::SequentialRead,
        Self::SequentialReadPlus,
        Self::SequentialWrite,
        Self::RandomRead,
        Self::Getattr,
        Self::Lookup,
        Self::Readdir,
        Self::OpenReadClose,
    ];

    /// Returns the name used on the command line and in results.
    pub fn name(self) -> &'static str {
        match self {
            Self::SequentialRead => "sequential_read",
            Self::SequentialReadPlus => "sequential_read_plus",
            Self::SequentialWrite => "sequential_write",
            Self::RandomRead => "random_read_4k",
            Self::Getattr => "getattr",
            Self::Lookup => "lookup",
            Self::Readdir => "readdir",
            Self::OpenReadClose => "open_read_close",
        }
    }

    /// Returns the display title.
    pub fn title(self) -> &'static str {
        match self {
            Self::SequentialRead => "Sequential read, 1 MiB",
            Self::SequentialReadPlus => "The same with READ_PLUS",
            Self::SequentialWrite => "Sequential write, 1 MiB",
            Self::RandomRead => "Random read, 4 KiB",
            Self::Getattr => "Attributes: GETATTR",
            Self::Lookup => "Names: LOOKUP",
            Self::Readdir => "Listings: READDIR, entries",
            Self::OpenReadClose => "Small files: open, read 4 KiB, close",
        }
    }

    /// Whether throughput is measured in bytes.
    pub fn counts_bytes(self) -> bool {
        matches!(self, Self::SequentialRead | Self::SequentialReadPlus | Self::SequentialWrite)
    }

    /// What [`Completion::units`] counts.
    pub fn unit(self) -> &'static str {
        match self {
            Self::Readdir => "entries",
            _ => "operations",
        }
    }

    /// Returns the default number of slots: enough to keep the server busy, and few enough that the data in flight
    /// stays in the CPU cache.
    pub fn default_depth(self) -> u32 {
        match self {
            Self::SequentialRead | Self::SequentialReadPlus | Self::SequentialWrite => 8,
            Self::Readdir => 4,
            _ => 32,
        }
    }

    /// Returns the largest reply size that is buffered whole instead of streamed.
    pub fn buffered_max(self) -> usize {
        if matches!(self, Self::SequentialRead | Self::SequentialReadPlus) { 32 << 10 } else { usize::MAX }
    }
}

/// What a reply completes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// Operations or entries.
    pub units: u64,
    /// Payload bytes.
    pub bytes: u64,
    /// Whether the slot's operation is complete.
    pub finished: bool,
}

/// What a workload did with a free slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issue {
    /// It queued the first call of an operation.
    Started,
    /// It queued a further call of the slot's operation.
    Continued,
    /// It queued nothing, because it awaits other replies or the run is ending.
    Nothing,
}

/// A workload's state on one connection.
pub trait Workload: Send {
    /// Returns the number of units in a warm-up pass.
    fn warm_units(&self) -> u64;

    /// Queues the slot's next call. Starts a new operation only if `may_start`.
    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue;

    /// Processes a slot's successful reply, or the start of a long one.
    ///
    /// # Errors
    /// Fails if the reply does not match the request.
    fn reply(&mut self, slot: u32, reply: &Reply<'_>) -> Result<Completion>;

    /// Verifies the decoded results after SEQUENCE. It is called after [`Workload::reply`].
    ///
    /// # Errors
    /// Fails if a result is wrong.
    fn check(&mut self, _slot: u32, _results: &[OpReply]) -> Result<()> {
        Ok(())
    }

    /// Verifies the piece of a long reply's data that starts at `position`.
    ///
    /// # Errors
    /// Fails if the data differs from the file's.
    fn check_data(&mut self, _slot: u32, _position: u64, _bytes: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Returns the shared payload that this workload's calls refer to.
    fn payload(&self) -> Arc<[u8]> {
        Arc::from([])
    }

    /// Closes the workload's files.
    ///
    /// # Errors
    /// Fails if an operation fails.
    fn finish(&mut self, _client: &mut Client) -> Result<()> {
        Ok(())
    }
}

/// The inputs for building a workload.
#[derive(Debug)]
pub struct Setup<'a> {
    /// The client for looking up and opening files.
    pub client: &'a mut Client,
    /// The file, or the directory of files.
    pub path: &'a str,
    /// Number of slots.
    pub depth: u32,
    /// This connection's index, and the number of connections.
    pub share: (u64, u64),
    /// Whether to verify file data against [`crate::pattern`].
    pub verify: bool,
}

/// Builds a workload.
///
/// # Errors
/// Fails if the path does not suit the workload.
pub fn build(kind: Kind, setup: Setup<'_>) -> Result<Box<dyn Workload>> {
    Ok(match kind {
        Kind::SequentialRead => Box::new(sequential_read::SequentialRead::new(setup, false)?),
        Kind::SequentialReadPlus => Box::new(sequential_read::SequentialRead::new(setup, true)?),
        Kind::SequentialWrite => Box::new(sequential_write::SequentialWrite::new(setup)?),
        Kind::RandomRead => Box::new(random_read::RandomRead::new(setup)?),
        Kind::Getattr => Box::new(getattr::Getattr::new(setup)?),
        Kind::Lookup => Box::new(lookup::Lookup::new(setup)?),
        Kind::Readdir => Box::new(readdir::Readdir::new(setup)?),
        Kind::OpenReadClose => Box::new(open_read_close::OpenReadClose::new(setup)?),
    })
}

/// Resolves the path of a regular file. Returns its parent directory and the file.
fn file(client: &mut Client, path: &str) -> Result<(FileInfo, FileInfo)> {
    let Some((directory, _)) = path.trim_end_matches('/').rsplit_once('/') else { bail!("{path}: not absolute") };
    let directory = client.resolve(directory)?;
    let file = client.resolve(path)?;
    if file.attributes.kind != Some(FileType::Regular) {
        bail!("{path}: not a regular file");
    }
    Ok((directory, file))
}

/// A directory and its regular files.
fn files(client: &mut Client, path: &str) -> Result<(FileInfo, Vec<FileInfo>)> {
    let directory = client.resolve(path)?;
    if directory.attributes.kind != Some(FileType::Directory) {
        bail!("{path}: not a directory");
    }
    let mut files = client.list(&directory.handle)?;
    files.retain(|file| file.attributes.kind == Some(FileType::Regular));
    if files.is_empty() {
        bail!("{path}: the directory has no regular file");
    }
    Ok((directory, files))
}

/// Returns the range of `count` items for connection `share.0` of `share.1`.
fn region(count: u64, share: (u64, u64)) -> std::ops::Range<u64> {
    let (index, parts) = share;
    count * index / parts..count * (index + 1) / parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_partition_the_range() {
        for (count, parts) in [(512, 1), (512, 3), (7, 4), (2, 4)] {
            let all: Vec<u64> = (0..parts).flat_map(|index| region(count, (index, parts))).collect();
            assert_eq!(all, (0..count).collect::<Vec<_>>());
        }
    }
}
