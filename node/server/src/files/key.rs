//! The key of a file in the NFS state tables.

use std::fmt;

use forebay_vfs::SOURCE_HANDLE_MAX;
use xxhash_rust::xxh3::xxh3_128;

/// A 128-bit digest of a file's fsid index and source handle.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct StateKey(pub u128);

impl StateKey {
    /// Computes the key from the fsid index and the source's handle.
    pub(crate) fn of(fsid: u32, handle: &[u8]) -> Self {
        let mut bytes = [0_u8; 4 + SOURCE_HANDLE_MAX];
        bytes[..4].copy_from_slice(&fsid.to_be_bytes());
        bytes[4..4 + handle.len()].copy_from_slice(handle);
        Self(xxh3_128(&bytes[..4 + handle.len()]))
    }
}

impl fmt::Debug for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateKey({:032x})", self.0)
    }
}
