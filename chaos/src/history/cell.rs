//! What a client can observe of a version of an object.

use bytes::Bytes;
use forebay_fixtures::model::Version;

/// Files are written in records of this many bytes, each of which holds a unique stamp.
pub(super) const RECORD: u64 = 8;

/// The smallest thing that a client can observe of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Size,
    /// In nanoseconds.
    Ctime,
    /// The stamp at an offset: 0 in a hole, and `None` beyond the end of the file.
    Record(u64),
    /// The inode that a name in a directory resolves to.
    Name(String),
}

impl Cell {
    pub(super) fn of(&self, version: &Version) -> Option<u64> {
        match self {
            Self::Size => Some(version.content.size()),
            Self::Ctime => Some(version.ctime_ns),
            Self::Record(offset) => record_of(&version.content.read(*offset, RECORD)?),
            Self::Name(name) => version.content.lookup(name),
        }
    }
}

pub(super) fn record_bytes(stamp: u64) -> Bytes {
    Bytes::copy_from_slice(&stamp.to_be_bytes())
}

/// Decodes a record. Returns `None` for a short read at the end of the file.
pub(super) fn record_of(data: &[u8]) -> Option<u64> {
    data.try_into().ok().map(u64::from_be_bytes)
}
