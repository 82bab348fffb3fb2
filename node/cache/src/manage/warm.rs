//! Warming: fetches files into the cache before clients read them. Cached data is skipped, and a throttled source only
//! slows the work down.
//!
//! Small files are fetched in batches with their attributes. Large files are fetched chunk by chunk, so that one file
//! gets as much parallelism as many. Requests have client priority, because an operator is waiting. Every directory is
//! listed again, so that out-of-band changes are seen regardless of the policy.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_vfs::{
    FileKind, SourceError,
    remote::{LookupOptions, LookupResult, LookupTarget, ObjectInfo},
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::sync::Semaphore;

use super::{
    Target,
    progress::Progress,
    queue::{Job, Large, Queue},
    walk::{Patience, Step, TreeEntry, Walk},
};
use crate::CHUNK;
use crate::CachedFile;
use crate::data::WarmChunk;
use crate::file::RequestStamp;
use crate::for_client;
use crate::manage::is_vanished;
use crate::manage::reason;
use crate::policy::is_stable;
use crate::wall;

/// The default number of requests in flight.
pub const PARALLEL: usize = 16;
/// The maximum number of requests in flight.
pub const PARALLEL_MAX: usize = 256;
/// The number of queued jobs at which the walk pauses.
const WAITING_MAX: usize = 256;
/// The maximum number of recently modified files that are deferred until their versions are stable.
const YOUNG_MAX: usize = 10_000;
/// How long to wait for a version to become stable. If the clocks differ by more, waiting longer does not help.
const YOUNG_WAIT: Duration = Duration::from_millis(2100);
/// Warming stops once the source has not replied for this long.
const GIVE_UP: Duration = Duration::from_secs(60);
/// The maximum number of attempts for a file that keeps changing.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WarmOptions {
    /// The number of requests in flight.
    pub parallel: usize,
    pub pin: bool,
}

/// The state that the jobs of one warm command share.
struct Warmer<'a> {
    target: &'a Target,
    tally: &'a Progress,
    pin: bool,
    patience: Arc<Patience>,
    /// Limits the chunks that are in flight or waiting to be cached.
    room: Arc<Semaphore>,
    gave_up: AtomicBool,
}

impl Target {
    /// Fetches the selected files that are not cached.
    pub async fn warm(&self, options: &WarmOptions, tally: &Progress) {
        let parallel = options.parallel.clamp(1, PARALLEL_MAX);
        let warmer = Warmer {
            target: self,
            tally,
            pin: options.pin,
            patience: Arc::new(Patience::new(GIVE_UP)),
            room: Arc::new(Semaphore::new(parallel)),
            gave_up: AtomicBool::new(false),
        };
        let mut walk = Walk::new(self, true, warmer.patience.clone());
        let (mut queue, mut work, mut walking) = (Queue::default(), FuturesUnordered::new(), true);
        loop {
            while work.len() < parallel
                && let Some(job) = queue.next()
            {
                work.push(warmer.run(job));
            }
            tokio::select! {
                Some(more) = work.next(), if !work.is_empty() => {
                    more.into_iter().for_each(|job| queue.ready.push_front(job));
                }
                step = walk.next(), if walking && queue.ready.len() < WAITING_MAX => match step {
                    Some(step) => warmer.sort(step, &mut queue),
                    None => {
                        walking = false;
                        queue.flush();
                    }
                },
                else => {
                    if queue.young.is_empty() {
                        break;
                    }
                    let young = std::mem::take(&mut queue.young);
                    tokio::time::sleep(YOUNG_WAIT).await;
                    young.into_iter().for_each(|found| queue.push(found));
                    queue.flush();
                }
            }
            if warmer.gave_up.load(Ordering::Relaxed) {
                let seconds = GIVE_UP.as_secs();
                let why = format!("the source has not responded for {seconds} s; the remaining files were not warmed");
                tally.fail(self.label.clone(), why);
                break;
            }
        }
    }
}

impl Warmer<'_> {
    /// Counts the files of a step and queues those that need work.
    fn sort(&self, step: Step, queue: &mut Queue) {
        let mut present = Vec::new();
        for found in self.target.meant(step, self.tally) {
            if self.target.top.kind() != FileKind::Directory {
                // No fresh listing covered this file, so it is looked up regardless of the cache.
                queue.ready.push_back(Job::Open(Box::new(found), 1));
            } else if self.target.source.is_present(&found) {
                self.done(&found, true);
                present.push(found);
            } else if !is_stable(&found.attributes, wall()) && queue.young.len() < YOUNG_MAX {
                queue.young.push(found);
            } else {
                queue.push(found);
            }
        }
        if self.pin && !present.is_empty() {
            queue.ready.push_back(Job::Pin(present));
        }
    }

    /// Runs a job and returns its follow-up jobs.
    async fn run(&self, job: Job) -> Vec<Job> {
        match job {
            Job::Batch(files) => self.batch(files).await,
            Job::Open(found, attempt) => self.open(*found, attempt).await.into_iter().collect(),
            Job::Chunk(large, index) => self.chunk(large, index).await.into_iter().collect(),
            Job::Pin(files) => {
                for found in &files {
                    self.pin(found).await;
                    self.pinned(found).await;
                }
                Vec::new()
            }
        }
    }

    /// Counts a small file that was fetched, or any file that was already cached.
    fn done(&self, found: &TreeEntry, present: bool) {
        let bytes = found.attributes.size;
        self.tally.update(|totals| {
            totals.done_files += 1;
            totals.done_bytes += bytes;
            let (files, sum) = match present {
                true => (&mut totals.present_files, &mut totals.present_bytes),
                false => (&mut totals.fetched_files, &mut totals.fetched_bytes),
            };
            *files += 1;
            *sum += bytes;
        });
    }

    /// Counts a file that failed or was deleted.
    fn failed(&self, found: &TreeEntry, error: SourceError) {
        self.tally.update(|totals| totals.done_files += 1);
        if is_vanished(error) {
            self.tally.update(|totals| totals.vanished += 1);
        } else {
            self.tally.fail(self.target.shown(&found.path), reason(error));
        }
    }

    /// Waits after the source was unavailable, and returns whether to retry.
    async fn again(&self) -> bool {
        let again = self.patience.wait().await;
        if !again {
            self.gave_up.store(true, Ordering::Relaxed);
        }
        again
    }

    async fn batch(&self, files: Vec<TreeEntry>) -> Vec<Job> {
        let source = &self.target.source;
        let by = for_client(&self.target.user);
        let places: Vec<LookupTarget> = files.iter().map(|found| LookupTarget::Object(found.id)).collect();
        let largest = files.iter().map(|found| found.attributes.size).max().unwrap_or(0);
        // A file owner would take a batch with ACCESS for a prefetch, and drop it under load.
        let access = source.context.cluster.is_none();
        let want = LookupOptions { access, read: u32::try_from(largest).unwrap_or(u32::MAX), open: false };
        for found in &files {
            self.pin(found).await;
        }
        let (seen, asked) = loop {
            let asked = source.attributes.stamp_request();
            match source.context.remote.lookup_attributes_many(&by, &places, want).await {
                Ok(seen) => break (seen, asked),
                Err(SourceError::Unavailable) if self.again().await => {}
                Err(SourceError::Unavailable) => return Vec::new(),
                Err(error) => {
                    files.iter().for_each(|found| self.failed(found, error));
                    return Vec::new();
                }
            }
        };
        self.patience.answered();
        let mut open = Vec::new();
        for (found, seen) in files.into_iter().zip(seen) {
            self.tally.at(self.target.shown(&found.path));
            open.extend(self.take(found, seen, asked).await);
        }
        open
    }

    /// Caches a small file from a batch. Returns a job if it must be fetched separately.
    async fn take(
        &self,
        mut found: TreeEntry,
        seen: Result<LookupResult, SourceError>,
        asked: RequestStamp,
    ) -> Option<Job> {
        let object = match seen.and_then(|seen| seen.object) {
            Ok(object) => object,
            Err(SourceError::Unavailable) => return Some(Job::Open(Box::new(found), 1)),
            Err(error) => {
                self.failed(&found, error);
                return None;
            }
        };
        let size = object.attributes.size;
        let whole = object.data.as_ref().is_some_and(|data| data.bytes.len() as u64 == size);
        if size > 0 && !whole {
            return Some(Job::Open(Box::new(found), 1));
        }
        self.keep(&object, asked).await;
        found.attributes.size = size;
        self.done(&found, size == 0);
        self.pinned(&found).await;
        None
    }

    /// Caches an object and its piggybacked data. Waits while the cache has no room.
    async fn keep(&self, object: &ObjectInfo, asked: RequestStamp) -> Arc<CachedFile> {
        let file = self.target.source.data.admit_seen(&self.target.user, object, None, asked).await;
        // The first read of a warmed file counts as a cache hit.
        file.state().take_unread(0);
        file
    }

    /// Looks up a file that is to be fetched chunk by chunk, and returns its next job.
    async fn open(&self, mut found: TreeEntry, attempt: u32) -> Option<Job> {
        let source = &self.target.source;
        self.pin(&found).await;
        let (object, asked) = loop {
            let asked = source.attributes.stamp_request();
            let want = LookupOptions { access: true, read: 0, open: false };
            match source.attributes.lookup_attributes(&self.target.user, LookupTarget::Object(found.id), want).await {
                Ok(object) => break (object, asked),
                Err(SourceError::Unavailable) if self.again().await => {}
                Err(SourceError::Unavailable) => return None,
                Err(error) => {
                    self.failed(&found, error);
                    return None;
                }
            }
        };
        self.patience.answered();
        if object.attributes.kind != FileKind::Regular {
            self.failed(&found, SourceError::Stale);
            return None;
        }
        if attempt == 1 && !is_stable(&object.attributes, wall()) {
            // Data of a tentative version would be dropped as soon as the version becomes stable.
            tokio::time::sleep(YOUNG_WAIT).await;
            return Some(Job::Open(Box::new(found), 2));
        }
        self.tally.at(self.target.shown(&found.path));
        let file = self.keep(&object, asked).await;
        let (content, size) = {
            let state = file.state();
            (state.content(), state.attributes.size)
        };
        found.attributes.size = size;
        if size == 0 {
            self.done(&found, true);
            self.pinned(&found).await;
            return None;
        }
        let left = AtomicU64::new(size.div_ceil(CHUNK));
        let (fetched, failed) = (AtomicU64::new(0), AtomicBool::new(false));
        Some(Job::Chunk(Arc::new(Large { found, file, content, size, attempt, left, fetched, failed }), 0))
    }

    async fn chunk(&self, large: Arc<Large>, index: u64) -> Option<Job> {
        while !large.failed.load(Ordering::Relaxed) {
            // The semaphore is never closed.
            let held = self.room.clone().acquire_owned().await.ok()?;
            let (source, user) = (&self.target.source, &self.target.user);
            match source.data.warm_chunk(user, &large.file, index, held).await {
                Ok(chunk) => {
                    self.patience.answered();
                    self.count(&large, chunk);
                    break;
                }
                Err(SourceError::Unavailable) if self.again().await => {}
                Err(SourceError::Unavailable) => return None,
                Err(error) => {
                    if !large.failed.swap(true, Ordering::Relaxed) {
                        self.failed(&large.found, error);
                    }
                }
            }
        }
        if large.left.fetch_sub(1, Ordering::AcqRel) > 1 || large.failed.load(Ordering::Relaxed) {
            return None;
        }
        self.close(&large).await
    }

    fn count(&self, large: &Large, chunk: WarmChunk) {
        self.tally.update(|totals| match chunk {
            WarmChunk::Present(bytes) => {
                totals.done_bytes += bytes;
                totals.present_bytes += bytes;
            }
            WarmChunk::Fetched(bytes) => {
                totals.done_bytes += bytes;
                totals.fetched_bytes += bytes;
                large.fetched.fetch_add(bytes, Ordering::Relaxed);
            }
        });
    }

    /// Finishes a file after its last chunk. If the file has changed meanwhile, it is fetched again.
    async fn close(&self, large: &Large) -> Option<Job> {
        let same = large.file.state().content() == large.content;
        if !same && large.attempt < ATTEMPTS {
            return Some(Job::Open(Box::new(large.found.clone()), large.attempt + 1));
        }
        if !same {
            self.tally.update(|totals| totals.done_files += 1);
            let why = format!("the file changed during each of {ATTEMPTS} attempts to fetch it");
            self.tally.fail(self.target.shown(&large.found.path), why);
            return None;
        }
        let fetched = large.fetched.load(Ordering::Relaxed) > 0;
        self.tally.update(|totals| {
            totals.done_files += 1;
            *(if fetched { &mut totals.fetched_files } else { &mut totals.present_files }) += 1;
        });
        self.pinned(&large.found).await;
        None
    }

    /// Pins a file before its data is fetched. [`Warmer::pinned`] checks the result afterwards.
    async fn pin(&self, found: &TreeEntry) {
        if self.pin {
            let _ = self.target.source.data.cache.pin_file(found.key, true).await;
        }
    }

    /// Confirms that all of a file is pinned. A file that does not fit completely is unpinned and reported.
    async fn pinned(&self, found: &TreeEntry) {
        if !self.pin {
            return;
        }
        match self.target.source.data.cache.pin_file(found.key, true).await {
            Ok(()) => self.tally.update(|totals| totals.pinned_files += 1),
            Err(error) => {
                let _ = self.target.source.data.cache.pin_file(found.key, false).await;
                self.tally.fail(self.target.shown(&found.path), error.to_string());
            }
        }
    }
}
