//! Hides wrong data that earlier releases have stored.

use forebay_vfs::{FileAttributes, FileKind};

/// The sizes of the files that release 0.1.0 read in batches within one COMPOUND. The Linux server fills only the first
/// READ of such a batch, so data on NVMe under the old version IDs may be zeros. These sizes are hashed with another
/// seed, which makes that data unreachable.
const RESEEDED_SIZES: std::ops::RangeInclusive<u64> = 1..=256 << 10;

/// The seed of an object's version ID.
pub(crate) fn version_seed(attributes: &FileAttributes) -> u64 {
    (attributes.kind == FileKind::Regular && RESEEDED_SIZES.contains(&attributes.size)).into()
}
