//! Divides a device that one store cannot address into *slices*, each of which is a store of its own.
//!
//! In a directory each slice is a file. On a block device they follow one another, and the first one's lock covers all.

use std::{
    fs::File,
    io::{Seek, SeekFrom},
    os::unix::fs::FileTypeExt,
};

use super::open::{Slice, StoreOptions};

/// A rest of less than `1 / REST_SHARE` of a stride stays unused.
const REST_SHARE: u64 = 256;

/// The slices of a device. If its size cannot be found, there is one, whose opening reports the error.
pub(crate) fn divide(options: &StoreOptions, stride: u64) -> Vec<Slice> {
    let slice = |number, bytes| Slice { options: StoreOptions { bytes, ..options.clone() }, number, stride };
    let total = total_bytes(&slice(0, options.bytes));
    match total.filter(|total| *total > stride) {
        Some(total) => (0..(total - stride / REST_SHARE).div_ceil(stride))
            .map(|number| slice(number, Some(stride.min(total - number * stride))))
            .collect(),
        None => vec![slice(0, options.bytes.map(|bytes| total.unwrap_or(bytes)))],
    }
}

fn total_bytes(first: &Slice) -> Option<u64> {
    let StoreOptions { path, bytes, .. } = &first.options;
    if std::fs::metadata(path).ok()?.file_type().is_block_device() {
        let length = File::open(path).ok()?.seek(SeekFrom::End(0)).ok()?;
        return Some(bytes.unwrap_or(length).min(length));
    }
    let length = |number| Some(std::fs::metadata(path.join(Slice { number, ..first.clone() }.file_name())).ok()?.len());
    let existing: Vec<u64> = (0..).map_while(length).take_while(|length| *length > 0).collect();
    let space = rustix::fs::statvfs(path).ok()?;
    let free = space.f_bavail * space.f_frsize;
    let kept = existing.split_last().map(|(last, full)| full.len() as u64 * first.stride + last);
    match bytes {
        // A new store is refused when it is opened.
        Some(bytes) if space.f_blocks > 0 && *bytes > free + existing.iter().sum::<u64>() => kept.inspect(|kept| {
            tracing::error!(path = %path.display(), bytes, free, kept, "no space to enlarge the NVMe store; it keeps its size");
        }),
        _ => Some(bytes.or(kept).unwrap_or(free / 10 * 9)),
    }
}
