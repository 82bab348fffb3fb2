//! Warming: fetches files into the cache before clients read them. Cached data is skipped, and a throttled source only
//! slows the work down.
//!
//! Small files are fetched in batches with their attributes. Large files are fetched chunk by chunk, so that one file
//! gets as much parallelism as many. Requests have client priority, because an operator is waiting. Every directory is
//! listed again, so that out-of-band changes are seen regardless of the policy. All targets of a command feed one queue,
//! so the files of a list share batches like those of a tree.

use std::{
    collections::BTreeMap,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_store::Fill;
use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{LookupOptions, LookupResult, LookupTarget, ObjectInfo, SourceCalls as _},
};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{
    SelectedTarget, Target,
    progress::Progress,
    queue::{DEFERRED_MAX, Job, LargeFile, Queue},
    selection::{Selection, Stripes},
    walk::{RetryTimer, Step, TreeEntry, Walk},
    window::Window,
};
use crate::CHUNK;
use crate::CachedFile;
use crate::CachedSource;
use crate::context::Fact;
use crate::data::{Intent, WarmChunk, readahead_limit};
use crate::file::RequestStamp;
use crate::for_client;
use crate::manage::is_deleted;
use crate::manage::reason;
use crate::policy::is_stable;

/// The number of requests that all nodes have in flight at first, unless the operator gives one.
const PARALLEL: usize = 16;
/// The maximum number of requests in flight.
pub const PARALLEL_MAX: usize = 256;
/// The symbolic links that one job reads at a time.
const LINKS_PER_JOB: usize = 16;
/// The number of queued jobs at which the walk pauses.
const QUEUED_JOBS_MAX: usize = 256;
/// How long to wait for a version to become stable. If the clocks differ by more, waiting longer does not help.
const STABLE_WAIT: Duration = Duration::from_millis(2100);
/// Warming stops once the source has not replied for this long.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of attempts for a file that keeps changing.
const ATTEMPTS_MAX: u32 = 3;
const TENTATIVE_PIN: &str = "cannot pin a file that is still changing; pin it when it is complete, or correct the \
    source's clock if it is ahead of this node's";
const UNSTORED_PIN: &str = "not all of the file has reached the NVMe store; check the store with `forebay status`, and pin \
    the file again";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WarmOptions {
    /// The number of requests in flight. Without one, a [`Window`] adapts it to the link.
    pub parallel: Option<usize>,
    pub pin: bool,
}

/// A target, and where its files are counted.
pub type Part<'a> = (&'a SelectedTarget<'a>, &'a Progress);

/// The state that the jobs of one warm command share.
struct Warmer<'a> {
    parts: &'a [Part<'a>],
    source: &'a Arc<CachedSource>,
    user: &'a Credentials,
    pin: bool,
    retry: Arc<RetryTimer>,
    window: Mutex<Window>,
    /// The jobs other than chunks, whose number does not grow with the window.
    jobs: Semaphore,
    timed_out: AtomicBool,
}

impl Target {
    /// As [`SelectedTarget::warm`], for all of the target.
    pub async fn warm(&self, options: &WarmOptions, progress: &Progress) {
        self.select(Selection::default()).warm(options, progress).await;
    }
}

impl SelectedTarget<'_> {
    /// Fetches the listings and attributes, and totals the selected files. Fetches no file data.
    pub async fn warm_metadata(&self, progress: &Progress) {
        let mut walk = Walk::new(self, true, Arc::new(RetryTimer::new(SOURCE_TIMEOUT)));
        while let Some(step) = walk.next().await {
            self.files_of(step, progress, &Stripes(None));
        }
    }

    /// Fetches the selected files that are not cached.
    pub async fn warm(&self, options: &WarmOptions, progress: &Progress) {
        warm_all(&[(self, progress)], options).await;
    }
}

/// As [`SelectedTarget::warm`], for the targets of one command.
pub async fn warm_all(parts: &[Part<'_>], options: &WarmOptions) {
    let mut by_export = BTreeMap::<u64, Vec<Part<'_>>>::new();
    parts.iter().for_each(|part| by_export.entry(part.0.source.data.export).or_default().push(*part));
    for parts in by_export.values() {
        Warmer::new(parts, options).run_all().await;
    }
}

impl<'a> Warmer<'a> {
    /// The targets have one source and one user. There is at least one.
    fn new(parts: &'a [Part<'a>], options: &WarmOptions) -> Self {
        let (first, source) = (parts[0].0, &parts[0].0.source);
        let nodes = if first.stripes.are_all() { 1 } else { source.context.ownership.owners().max(1) };
        let min = options.parallel.unwrap_or(PARALLEL.div_ceil(nodes)).clamp(1, PARALLEL_MAX);
        // That leaves half of the memory for fetches to clients.
        let max = options.parallel.map_or(readahead_limit(source.cache().stats().ram.capacity).max(min), |_| min);
        Self {
            parts,
            source,
            user: &first.user,
            pin: options.pin,
            retry: Arc::new(RetryTimer::new(SOURCE_TIMEOUT)),
            window: Mutex::new(Window::new(min, max)),
            jobs: Semaphore::new(min),
            timed_out: AtomicBool::new(false),
        }
    }

    fn target(&self, entry: &TreeEntry) -> &'a SelectedTarget<'a> {
        self.parts[entry.target].0
    }

    fn progress(&self, entry: &TreeEntry) -> &'a Progress {
        self.parts[entry.target].1
    }

    fn fail(&self, entry: &TreeEntry, reason: String) {
        self.progress(entry).fail(self.target(entry).display_path(&entry.path), reason);
    }

    fn walk(&self, index: usize) -> Option<Walk<'a>> {
        let (target, _) = self.parts.get(index)?;
        Some(Walk::new(target, !target.selection.is_listed, self.retry.clone()))
    }

    async fn run_all(&self) {
        let (mut queue, mut work) = (Queue::default(), FuturesUnordered::new());
        let (mut index, mut walk) = (0, self.walk(0));
        while !self.timed_out.load(Ordering::Relaxed) {
            while work.len() < self.window.lock().size()
                && let Some(job) = queue.next()
            {
                work.push(self.run(job));
            }
            let may_walk = walk.is_some() && queue.ready.len() < QUEUED_JOBS_MAX;
            tokio::select! {
                Some(follow_ups) = work.next(), if !work.is_empty() => {
                    follow_ups.into_iter().for_each(|job| queue.follow_up(job));
                }
                step = async { walk.as_mut()?.next().await }, if may_walk => match step {
                    Some(step) => self.enqueue(index, step, &mut queue),
                    None => {
                        (index, walk) = (index + 1, self.walk(index + 1));
                        if walk.is_none() {
                            queue.flush();
                        }
                    }
                },
                else => {
                    if queue.deferred.is_empty() {
                        return;
                    }
                    let deferred = std::mem::take(&mut queue.deferred);
                    if let Some((entry, due)) = deferred.iter().max_by_key(|(_, due)| *due) {
                        self.wait_for(entry, *due).await;
                    }
                    deferred.into_iter().for_each(|(entry, _)| queue.push(entry));
                    queue.flush();
                }
            }
        }
        let seconds = SOURCE_TIMEOUT.as_secs();
        for (number, (target, progress)) in self.parts.iter().enumerate() {
            let (totals, _) = progress.now();
            if number >= index || totals.done_files < totals.files || totals.done_bytes < totals.bytes {
                let message =
                    format!("the source has not responded for {seconds} s; the remaining files were not warmed");
                progress.fail(target.label.clone(), message);
            }
        }
    }

    /// Queues the files of a step that are not cached, deferring recently modified ones. Cached files are counted as
    /// done, and queued for pinning if requested.
    fn enqueue(&self, index: usize, step: Step, queue: &mut Queue) {
        let (target, progress) = self.parts[index];
        let (mut present, mut foreign, stripes) = (Vec::new(), Vec::new(), &target.stripes);
        if let (Step::Page { entries, .. }, None) = (&step, &target.pattern) {
            let links =
                entries.iter().filter(|it| it.attributes.kind == FileKind::Symlink && stripes.files(it.key) > 0);
            let links: Vec<_> = links.map(|entry| TreeEntry { target: index, ..entry.clone() }).collect();
            queue.ready.extend(links.chunks(LINKS_PER_JOB).map(|links| Job::Links(links.to_vec())));
        }
        for entry in target.files_of(step, progress, stripes) {
            let entry = TreeEntry { target: index, ..entry };
            let (files, bytes) = target.share(&entry);
            let is_present = || match stripes.are_all() {
                true => self.source.is_present(&entry),
                false => self.source.bytes_cached(&entry, stripes) == bytes,
            };
            if (files, bytes) == (0, 0) {
                foreign.extend(Some(entry).filter(|entry| !target.is_pinned_here(entry)));
            } else if !stripes.are_all() && bytes > super::selection::DIVISIBLE_MAX {
                self.fail(&entry, String::from("it is larger than 64 TiB"));
            } else if is_present() && !self.source.is_tentative(&entry) {
                self.count_done(&entry, true);
                present.push(entry);
            } else if !is_stable(&entry.attributes, self.source.context.clock.now())
                && queue.deferred.len() < DEFERRED_MAX
            {
                queue.deferred.push((entry, Instant::now() + STABLE_WAIT));
            } else {
                queue.push(entry);
            }
        }
        if !present.is_empty() {
            queue.ready.push_back(Job::Pin(present));
        }
        if self.pin && !foreign.is_empty() {
            queue.ready.push_back(Job::Unpin(foreign));
        }
    }

    /// Runs a job and returns its follow-up jobs.
    async fn run(&self, job: Job) -> Vec<Job> {
        let _permit = if matches!(job, Job::Chunk(..)) { None } else { self.jobs.acquire().await.ok() };
        match job {
            Job::Batch(files) => return self.fetch_batch(files).await,
            Job::Open(entry, attempt) => return self.start_large(*entry, attempt).await.into_iter().collect(),
            Job::Wait(entry, due) => {
                self.wait_for(&entry, due).await;
                return vec![Job::Open(entry, 1)];
            }
            Job::Chunk(large, index) => return self.fetch_chunk(large, index).await.into_iter().collect(),
            Job::Links(links) => drop(join_all(links.iter().map(|entry| self.read_link(entry))).await),
            Job::Pin(files) => {
                for entry in &files {
                    self.confirm_pin(entry).await;
                }
            }
            Job::Unpin(files) => {
                for entry in &files {
                    let _ = self.source.data.cache.pin_file(entry.key, false).await;
                }
            }
        }
        Vec::new()
    }

    /// Caches a link's target. A client that needs it gets any error.
    async fn read_link(&self, entry: &TreeEntry) {
        let (Some(link), ctx) = (self.source.attributes.table.peek(entry.key), for_client(self.user)) else { return };
        self.progress(entry).at(self.target(entry).display_path(&entry.path));
        self.request(&[], || self.source.facts.fetch(&ctx, &link, &Fact::Link)).await;
    }

    /// Counts a small file that was fetched, or any file that was already cached.
    fn count_done(&self, entry: &TreeEntry, present: bool) {
        let (count, bytes) = self.target(entry).share(entry);
        self.progress(entry).update(|totals| {
            totals.done_files += count;
            totals.done_bytes += bytes;
            let (files, sum) = match present {
                true => (&mut totals.present_files, &mut totals.present_bytes),
                false => (&mut totals.fetched_files, &mut totals.fetched_bytes),
            };
            *files += count;
            *sum += bytes;
        });
    }

    /// Counts a file that failed or was deleted.
    fn count_failed(&self, entry: &TreeEntry, error: SourceError) {
        self.progress(entry).update(|totals| totals.done_files += self.target(entry).share(entry).0);
        if is_deleted(error) {
            self.progress(entry).update(|totals| totals.vanished += 1);
        } else {
            self.fail(entry, reason(error));
        }
    }

    /// Waits after the source was unavailable, and returns whether to retry.
    async fn wait_to_retry(&self) -> bool {
        let should_retry = self.retry.wait().await;
        if !should_retry {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        should_retry
    }

    /// Repeats a request for `files` while the source is unavailable, and returns the reply with its request's stamp.
    /// Returns `None` after counting the files as failed, or once the command has timed out.
    async fn request<T, F>(&self, files: &[TreeEntry], send: impl Fn() -> F) -> Option<(T, RequestStamp)>
    where
        F: Future<Output = Result<T, SourceError>>,
    {
        loop {
            let stamp = self.source.attributes.stamp_request();
            let error = match send().await {
                Ok(reply) => {
                    self.retry.reset();
                    return Some((reply, stamp));
                }
                Err(error) => error,
            };
            if error != SourceError::Unavailable {
                files.iter().for_each(|entry| self.count_failed(entry, error));
                return None;
            }
            if !self.wait_to_retry().await {
                return None;
            }
        }
    }

    async fn fetch_batch(&self, files: Vec<TreeEntry>) -> Vec<Job> {
        let source = self.source;
        let ctx = for_client(self.user);
        let targets: Vec<LookupTarget> = files.iter().map(|entry| LookupTarget::Object(entry.id)).collect();
        let largest = files.iter().map(|entry| entry.attributes.size).max().unwrap_or(0);
        // A file owner would take a batch with ACCESS for a prefetch, and drop it under load.
        let access = source.context.ownership.owners() == 1;
        let options =
            LookupOptions { access, read: u32::try_from(largest).unwrap_or(u32::MAX), open: false, recalls: false };
        for entry in &files {
            self.pin(entry).await;
        }
        let lookup = || source.context.remote.lookup_attributes_many(&ctx, &targets, options);
        let Some((replies, stamp)) = self.request(&files, lookup).await else { return Vec::new() };
        let mut open = Vec::new();
        for (entry, reply) in files.into_iter().zip(replies) {
            self.progress(&entry).at(self.target(&entry).display_path(&entry.path));
            open.extend(self.cache_small(entry, reply, stamp).await);
        }
        open
    }

    /// Caches a small file from a batch. Returns a job if it must be fetched separately.
    async fn cache_small(
        &self,
        mut entry: TreeEntry,
        reply: Result<LookupResult, SourceError>,
        stamp: RequestStamp,
    ) -> Option<Job> {
        let object = match reply.and_then(|reply| reply.object) {
            Ok(object) => object,
            Err(SourceError::Unavailable) => return Some(Job::Open(Box::new(entry), 1)),
            Err(error) => {
                self.count_failed(&entry, error);
                return None;
            }
        };
        let size = object.attributes.size;
        let whole = object.data.as_ref().is_some_and(|data| data.bytes.len() as u64 == size);
        if size > 0 && !whole {
            return Some(Job::Open(Box::new(entry), 1));
        }
        let file = self.cache_object(&object, stamp).await;
        entry.attributes.size = size;
        if let Some(due) = self.due(&mut entry, &file) {
            return Some(Job::Wait(Box::new(entry), due));
        }
        if self.can_become_stable(&entry, &object) {
            return Some(Job::Open(Box::new(entry), 1));
        }
        self.count_done(&entry, size == 0);
        self.confirm_pin(&entry).await;
        None
    }

    /// When the data of a recently modified file will stay cached. A file that keeps changing is waited for only once.
    fn due(&self, entry: &mut TreeEntry, file: &CachedFile) -> Option<Instant> {
        let state = file.state();
        let is_tentative = state.attributes.size > 0 && !is_stable(&state.attributes, self.source.context.clock.now());
        let due = state.young_until().max(is_tentative.then(|| Instant::now() + STABLE_WAIT));
        due.filter(|_| !std::mem::replace(&mut entry.has_waited, true))
    }

    async fn wait_for(&self, entry: &TreeEntry, due: Instant) {
        let path = self.target(entry).display_path(&entry.path);
        self.progress(entry).at(format!("{path} (recently modified; waiting)"));
        tokio::time::sleep_until(due.into()).await;
    }

    /// Whether the cached version is tentative only because the file owner has not revalidated it yet.
    fn can_become_stable(&self, entry: &TreeEntry, object: &ObjectInfo) -> bool {
        self.source.is_tentative(entry) && is_stable(&object.attributes, self.source.context.clock.now())
    }

    /// Caches an object and its piggybacked data. Waits while the cache has no room.
    async fn cache_object(&self, object: &ObjectInfo, stamp: RequestStamp) -> Arc<CachedFile> {
        let file = self.source.data.admit_object(self.user, object, None, (stamp, Fill::Warm)).await;
        // The first read of a warmed file counts as a cache hit.
        file.state().take_unread(0);
        file
    }

    /// Looks up a file that is to be fetched chunk by chunk, and returns its next job.
    async fn start_large(&self, mut entry: TreeEntry, attempt: u32) -> Option<Job> {
        let (attributes, user) = (&self.source.attributes, self.user);
        self.pin(&entry).await;
        let options = LookupOptions { access: true, read: 0, open: false, recalls: false };
        let lookup = || attributes.lookup_attributes(user, LookupTarget::Object(entry.id), options);
        let (object, stamp) = self.request(slice::from_ref(&entry), lookup).await?;
        if object.attributes.kind != FileKind::Regular {
            self.count_failed(&entry, SourceError::Stale);
            return None;
        }
        self.progress(&entry).at(self.target(&entry).display_path(&entry.path));
        let file = self.cache_object(&object, stamp).await;
        entry.attributes.size = object.attributes.size;
        if let Some(due) = self.due(&mut entry, &file) {
            return Some(Job::Wait(Box::new(entry), due));
        }
        if self.can_become_stable(&entry, &object) {
            self.request(slice::from_ref(&entry), || attributes.attributes_at_source(user, &file)).await?;
        }
        let (version_id, size) = {
            let state = file.state();
            (state.data_id(), state.attributes.size)
        };
        entry.attributes.size = size;
        let stripes = self.target(&entry).stripes.clone();
        let Some(first) = stripes.next_chunk((entry.key, size), 0) else {
            self.count_done(&entry, true);
            self.confirm_pin(&entry).await;
            return None;
        };
        let chunks_left = AtomicU64::new(self.target(&entry).share(&entry).1.div_ceil(CHUNK));
        let (fetched, failed) = (AtomicU64::new(0), AtomicBool::new(false));
        Some(Job::Chunk(
            Arc::new(LargeFile { entry, file, stripes, version_id, size, attempt, chunks_left, fetched, failed }),
            first,
        ))
    }

    async fn fetch_chunk(&self, large: Arc<LargeFile>, index: u64) -> Option<Job> {
        while !large.failed.load(Ordering::Relaxed) {
            let (source, user, began) = (self.source, self.user, Instant::now());
            let intent = if self.pin { Intent::Pin } else { Intent::Warm };
            match source.data.warm_chunk(user, &large.file, index, intent).await {
                Ok(chunk) => {
                    self.retry.reset();
                    if chunk == WarmChunk::Fetched(CHUNK) {
                        let round_trip = source.context.remote.load().round_trip;
                        self.window.lock().on_chunk(began.elapsed(), round_trip);
                    }
                    self.count_chunk(&large, chunk);
                    break;
                }
                Err(SourceError::Unavailable) if self.wait_to_retry().await => {}
                Err(SourceError::Unavailable) => return None,
                Err(error) => {
                    if !large.failed.swap(true, Ordering::Relaxed) {
                        self.count_failed(&large.entry, error);
                    }
                }
            }
        }
        if large.chunks_left.fetch_sub(1, Ordering::AcqRel) > 1 || large.failed.load(Ordering::Relaxed) {
            return None;
        }
        self.finish_large(&large).await
    }

    fn count_chunk(&self, large: &LargeFile, chunk: WarmChunk) {
        self.progress(&large.entry).update(|totals| match chunk {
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
    async fn finish_large(&self, large: &LargeFile) -> Option<Job> {
        let same = large.file.state().data_id() == large.version_id;
        if !same && large.attempt < ATTEMPTS_MAX {
            return Some(Job::Open(Box::new(large.entry.clone()), large.attempt + 1));
        }
        if !same {
            self.progress(&large.entry)
                .update(|totals| totals.done_files += self.target(&large.entry).share(&large.entry).0);
            let message = format!("the file changed during each of {ATTEMPTS_MAX} attempts to fetch it");
            self.fail(&large.entry, message);
            return None;
        }
        let fetched = large.fetched.load(Ordering::Relaxed) > 0;
        let (count, _) = self.target(&large.entry).share(&large.entry);
        self.progress(&large.entry).update(|totals| {
            totals.done_files += count;
            *(if fetched { &mut totals.fetched_files } else { &mut totals.present_files }) += count;
        });
        self.confirm_pin(&large.entry).await;
        None
    }

    /// Pins a file before its data is fetched. [`Warmer::confirm_pin`] checks the result afterwards.
    async fn pin(&self, entry: &TreeEntry) {
        if self.pin {
            let _ = self.target(entry).pin_stripes(entry).await;
        }
    }

    /// Confirms that all of a file is pinned. A file that does not fit or is still changing is unpinned and reported.
    /// Without a pin, ensures that this node's own stripes are on NVMe, which may have declined them from clients.
    async fn confirm_pin(&self, entry: &TreeEntry) {
        if !self.pin {
            let (source, stripes) = (self.source, &self.target(entry).stripes);
            if !stripes.are_all() || source.context.ownership.owners() == 1 {
                source.persist_stripes(entry, stripes).await;
            }
            return;
        }
        let pinned = match self.source.is_tentative(entry) {
            true => Err(String::from(TENTATIVE_PIN)),
            false => self.target(entry).pin_stripes(entry).await.map_err(|it| it.to_string()),
        };
        match pinned {
            // The pin stays, and covers the chunks that are stored later.
            Ok(()) if !self.source.is_stored(entry, &self.target(entry).stripes) => {
                self.fail(entry, UNSTORED_PIN.into())
            }
            Ok(()) => self.progress(entry).update(|totals| totals.pinned_files += self.target(entry).share(entry).0),
            Err(error) => {
                let _ = self.source.data.cache.pin_file(entry.key, false).await;
                self.fail(entry, error);
            }
        }
    }
}
