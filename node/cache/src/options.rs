//! The settings of an export's cache, and how its metadata memory is divided.

use crate::{
    dentries::DENTRY_BYTES,
    policy::{Consistency, Policy},
};

/// Approximate memory for the metadata of one object: its cache entry, its dentry and its entry in a directory page.
pub(crate) const OBJECT_BYTES: u64 = 600;
/// Dentries, directory pages and facts may each take `1 / NAMES_SHARE` of the metadata memory.
const NAMES_SHARE: u64 = 8;
/// The access masks of objects with many users may take `1 / ACCESS_SHARE` of the metadata memory.
const ACCESS_SHARE: u64 = 16;

/// The metadata memory whose object table has room for this many objects.
pub(crate) fn bytes_for(objects: usize) -> u64 {
    objects as u64 * OBJECT_BYTES * ACCESS_SHARE / (ACCESS_SHARE - 1)
}

/// The cache settings of an export.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CachedOptions {
    /// When cached state is revalidated.
    pub policy: Policy,
    /// The maximum read-ahead of one stream, in bytes.
    pub readahead: u64,
    /// The memory limit for metadata, which excludes file data.
    pub metadata_bytes: u64,
    /// How long data stays in RAM and on NVMe after it was fetched. With `None` it stays until it is evicted.
    pub ttl: Option<std::time::Duration>,
    /// Whether reads update a file's atime at the source, by the rules of `relatime`.
    pub atime: bool,
}

impl Default for CachedOptions {
    fn default() -> Self {
        let policy = Policy::preset(Consistency::default());
        Self { policy, readahead: 192 << 20, metadata_bytes: 128 << 20, ttl: None, atime: true }
    }
}

impl CachedOptions {
    /// The capacity of the object table.
    pub(crate) fn objects_max(&self) -> usize {
        usize::try_from((self.metadata_bytes - self.access_bytes_max()) / OBJECT_BYTES).unwrap_or(usize::MAX).max(1024)
    }

    /// The memory limit for access masks that do not fit in their objects' entries.
    pub(crate) fn access_bytes_max(&self) -> u64 {
        self.metadata_bytes / ACCESS_SHARE
    }

    /// The maximum number of cached dentries.
    pub(crate) fn dentries_max(&self) -> i64 {
        (self.metadata_bytes / NAMES_SHARE / DENTRY_BYTES).cast_signed()
    }

    /// The memory limit for link targets, ACLs, extended attributes and holes.
    pub(crate) fn fact_bytes_max(&self) -> u64 {
        self.metadata_bytes / NAMES_SHARE
    }

    /// The memory limit for directory pages.
    pub(crate) fn page_bytes_max(&self) -> u64 {
        self.metadata_bytes / NAMES_SHARE
    }
}
