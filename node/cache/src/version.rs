//! Stable and tentative versions of an object, and their version IDs.
//!
//! Invariant: a version ID is never reused for other content, so anything cached under it may be served while it is the
//! object's current ID.

use forebay_vfs::FileAttributes;

use super::policy::version_of;

/// A version of a file's data or a directory's names, with the version ID under which they are cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// No later version can have the same attributes. The ID is a hash of them, so it is the same on every node and
    /// after a restart.
    Stable(VersionId),
    /// A coarse clock at the source, or a mutation in flight, may hide another version behind the same attributes. Data
    /// cached under the ID does not outlive the process.
    Tentative(VersionId),
}

/// A version ID. Packed, because millions of objects are cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))]
pub struct VersionId(u64);

impl Version {
    /// The version with these attributes. The caller must know that no later version can have the same ones.
    pub fn stable(attributes: &FileAttributes) -> Self {
        Self::Stable(VersionId(version_of(attributes)))
    }

    pub(crate) fn tentative(number: u64) -> Self {
        Self::Tentative(VersionId(number))
    }

    pub fn is_stable(self) -> bool {
        matches!(self, Self::Stable(_))
    }

    /// The version ID.
    pub fn number(self) -> u64 {
        let (Self::Stable(VersionId(number)) | Self::Tentative(VersionId(number))) = self;
        number
    }

    /// Replaces a tentative ID, because this node may have missed a mutation that left the attributes unchanged.
    pub(crate) fn renumber(&mut self, number: u64) {
        debug_assert!(!self.is_stable(), "only a tentative version can be renumbered");
        *self = Self::tentative(number);
    }
}
