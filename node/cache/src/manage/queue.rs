//! The job queue for warming. It batches small files of similar size, and splits large files into chunks.
//!
//! Invariant: a batch has at most [`BATCH_FILES`] files and about [`BATCH_BYTES`].

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Instant,
};

use super::{selection::Stripes, walk::TreeEntry};
use crate::CachedFile;
use crate::policy::SMALL_FILE_MAX;

/// The limits of one batch: about one COMPOUND at a source that allows replies of 1 MiB.
const BATCH_FILES: usize = 128;
const BATCH_BYTES: u64 = 1 << 20;
/// The maximum number of recently modified files that wait for the end of the command. Further ones hold it up.
pub(super) const DEFERRED_MAX: usize = 10_000;
/// Size classes. The files of a batch have similar sizes, because one read size applies to all of them.
const SIZE_CLASSES: [u64; 4] = [4 << 10, 16 << 10, 64 << 10, SMALL_FILE_MAX];

/// A file that is fetched chunk by chunk.
pub(super) struct LargeFile {
    pub(super) entry: TreeEntry,
    pub(super) file: Arc<CachedFile>,
    pub(super) stripes: Stripes,
    pub(super) version_id: u64,
    pub(super) size: u64,
    pub(super) attempt: u32,
    pub(super) chunks_left: AtomicU64,
    pub(super) fetched: AtomicU64,
    pub(super) failed: AtomicBool,
}

pub(super) enum Job {
    /// Small files to fetch in one request.
    Batch(Vec<TreeEntry>),
    /// A file to start fetching chunk by chunk, and the number of the attempt.
    Open(Box<TreeEntry>, u32),
    /// A recently modified file, and when to fetch it.
    Wait(Box<TreeEntry>, Instant),
    /// The chunk at this index. Dequeuing it queues the next one.
    Chunk(Arc<LargeFile>, u64),
    /// Symbolic links to read together.
    Links(Vec<TreeEntry>),
    /// Cached files to persist, and to pin if that is requested.
    Pin(Vec<TreeEntry>),
    /// Files of which this node owns no stripe.
    Unpin(Vec<TreeEntry>),
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) ready: VecDeque<Job>,
    bins: [Vec<TreeEntry>; SIZE_CLASSES.len()],
    pub(super) deferred: Vec<(TreeEntry, Instant)>,
}

impl Queue {
    pub(super) fn follow_up(&mut self, job: Job) {
        match job {
            Job::Wait(entry, due) if self.deferred.len() < DEFERRED_MAX => self.deferred.push((*entry, due)),
            job => self.ready.push_front(job),
        }
    }

    pub(super) fn push(&mut self, entry: TreeEntry) {
        let size = entry.attributes.size;
        let Some(class) = SIZE_CLASSES.iter().position(|limit| size <= *limit) else {
            self.ready.push_back(Job::Open(Box::new(entry), 1));
            return;
        };
        let bin = &mut self.bins[class];
        let limit = (BATCH_BYTES / SIZE_CLASSES[class]) as usize;
        bin.push(entry);
        if bin.len() >= limit.min(BATCH_FILES) {
            self.ready.push_back(Job::Batch(std::mem::take(bin)));
        }
    }

    /// Queues the incomplete batches.
    pub(super) fn flush(&mut self) {
        let left = self.bins.iter_mut().map(std::mem::take).filter(|bin| !bin.is_empty());
        self.ready.extend(left.map(Job::Batch));
    }

    pub(super) fn next(&mut self) -> Option<Job> {
        let job = self.ready.pop_front()?;
        if let Job::Chunk(large, index) = &job
            && let Some(next) = large.stripes.next_chunk((large.entry.key, large.size), index + 1)
        {
            self.ready.push_front(Job::Chunk(large.clone(), next));
        }
        Some(job)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]
mod tests {
    use bytes::Bytes;
    use forebay_vfs::{FileKind, ObjectId, SourceHandle};

    use super::*;

    fn tree_entry(size: u64) -> TreeEntry {
        let attributes = crate::policy::tests::attributes(FileKind::Regular, size);
        let id = ObjectId { fsid: attributes.fsid, handle: SourceHandle::new(b"f").unwrap() };
        TreeEntry { id, key: 1, attributes, path: Bytes::new(), target: 0, has_waited: false }
    }

    #[test]
    fn batches_group_similar_sizes_within_limits() {
        let mut queue = Queue::default();
        let sizes = (0..5000_u64).map(|number| number * 7919 % (2 * SMALL_FILE_MAX));
        let mut left = 0;
        for size in sizes {
            queue.push(tree_entry(size));
            left += 1;
        }
        queue.flush();
        let mut batches = 0;
        while let Some(job) = queue.next() {
            match job {
                Job::Batch(files) => {
                    let largest = files.iter().map(|entry| entry.attributes.size).max().unwrap();
                    assert!(files.len() <= BATCH_FILES && files.len() as u64 * largest <= BATCH_BYTES);
                    let class =
                        |entry: &TreeEntry| SIZE_CLASSES.iter().position(|limit| entry.attributes.size <= *limit);
                    assert!(files.iter().all(|entry| class(entry) == class(&files[0])));
                    left -= files.len();
                    batches += 1;
                }
                Job::Open(entry, 1) => {
                    assert!(entry.attributes.size > SMALL_FILE_MAX);
                    left -= 1;
                }
                _ => panic!("no other jobs were queued"),
            }
        }
        assert_eq!(left, 0);
        assert!(batches < 800, "{batches}");
    }
}
