//! Tree traversal by READDIR. It follows no symbolic links and retains no files.
//!
//! The walk is breadth-first while few directories are queued, and depth-first once many are. Beyond that threshold the
//! queue grows by at most one page for each level, however large the directories are.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};
use forebay_vfs::{Credentials, FileAttributes, FileKind, ObjectId, SourceError};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;

use super::{CachedSource, SelectedTarget};
use crate::resolved::ResolvedPage;

/// Concurrent READDIRs: enough to hide the source's latency, and few compared with the load from clients.
const CONCURRENT_LISTINGS: usize = 8;
/// The queue length at which the walk becomes depth-first. An element takes about 300 bytes.
const QUEUED_DIRS_MAX: usize = 16_384;
/// The maximum depth. Any path that a Linux client can name is shallower (PATH_MAX is 4,096 bytes).
pub(super) const DEPTH_MAX: u32 = 2048;
/// Directories that show the same files once for each snapshot. A walk enters one only if it starts there.
const SNAPSHOT_DIRECTORIES: [&[u8]; 5] = [b".snapshot", b".snapshots", b"~snapshot", b".zfs", b".snap"];
/// The directory in an export's root that holds the backups. Clients do not see it.
const BACKUP_DIRECTORY: &[u8] = b".forebay";
/// The delay before a retry when the source is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An object other than a directory that the walk has found.
#[derive(Clone, Debug)]
pub(super) struct TreeEntry {
    pub id: ObjectId,
    pub key: u128,
    pub attributes: FileAttributes,
    /// The path relative to the top of the walk.
    pub path: Bytes,
    /// The index of the walk's target, among several that are warmed together.
    pub target: usize,
    /// Warming has waited for the file to become old enough.
    pub has_waited: bool,
}

/// One result of a walk.
pub(super) enum Step {
    /// Some entries of a directory.
    Page {
        /// The directory's key; `None` if the top is a file.
        dir: Option<u128>,
        path: Bytes,
        entries: Vec<TreeEntry>,
        /// Those that the walk will enter.
        subdirectories: Vec<ObjectId>,
        /// This is the directory's last page.
        complete: bool,
    },
    /// A directory could not be listed, or one of its entries has an error.
    Failed { path: Bytes, error: SourceError },
}

impl Step {
    /// The key of the directory whose last page this is.
    pub fn finished_directory(&self) -> Option<u128> {
        if let Self::Page { dir, complete: true, .. } = self { *dir } else { None }
    }
}

/// The retry timeout for an unavailable source.
#[derive(Debug)]
pub(super) struct RetryTimer {
    limit: Duration,
    last_reply: Mutex<Instant>,
}

impl RetryTimer {
    /// Gives up once the source has not replied for `limit`.
    pub fn new(limit: Duration) -> Self {
        Self { limit, last_reply: Mutex::new(Instant::now()) }
    }

    pub fn reset(&self) {
        *self.last_reply.lock() = Instant::now();
    }

    /// Waits before a retry. Returns `false` if the caller should give up.
    pub async fn wait(&self) -> bool {
        if self.last_reply.lock().elapsed() >= self.limit {
            return false;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        true
    }
}

#[derive(Debug)]
struct Listing {
    dir: ObjectId,
    path: Bytes,
    depth: u32,
    cookie: u64,
}

/// The queue of directories to list.
#[derive(Debug, Default)]
struct DirQueue(VecDeque<Listing>);

impl DirQueue {
    fn pop(&mut self) -> Option<Listing> {
        if self.0.len() < QUEUED_DIRS_MAX { self.0.pop_front() } else { self.0.pop_back() }
    }

    /// Queues the rest of a directory and the subdirectories found in its latest page.
    fn push(&mut self, rest: Option<Listing>, subdirectories: Vec<Listing>) {
        if let Some(rest) = rest {
            self.0.push_front(rest);
        }
        self.0.extend(subdirectories);
    }
}

/// A READDIR and its result.
type ListedPage = (Listing, Result<ResolvedPage, SourceError>);

/// A walk in progress. Dropping it cancels the walk.
pub(super) struct Walk<'a> {
    target: &'a SelectedTarget<'a>,
    source: Arc<CachedSource>,
    user: Credentials,
    refetch: bool,
    /// The walk starts at the export's root.
    is_at_root: bool,
    retry: Arc<RetryTimer>,
    /// Steps that can be returned without another READDIR.
    ready: VecDeque<Step>,
    queue: DirQueue,
    running: FuturesUnordered<BoxFuture<'static, ListedPage>>,
}

impl<'a> Walk<'a> {
    /// With `refetch`, every page is fetched again. Otherwise valid cached pages are used.
    pub fn new(target: &'a SelectedTarget<'a>, refetch: bool, retry: Arc<RetryTimer>) -> Self {
        let (source, user) = (target.source.clone(), target.user.clone());
        let (mut ready, mut queue) = (VecDeque::new(), DirQueue::default());
        if target.top.kind() == FileKind::Directory {
            queue.0.push_back(Listing { dir: target.top.id(), path: Bytes::new(), depth: 0, cookie: 0 });
        } else {
            let attributes = target.top.state().attributes.clone();
            let path = target.name.clone();
            let entry = TreeEntry {
                id: target.top.id(),
                key: target.top.key(),
                attributes,
                path: path.clone(),
                target: 0,
                has_waited: false,
            };
            ready.push_back(Step::Page {
                dir: None,
                path,
                entries: vec![entry],
                subdirectories: Vec::new(),
                complete: false,
            });
        }
        Self {
            target,
            source,
            user,
            refetch,
            is_at_root: target.above.is_none(),
            retry,
            ready,
            queue,
            running: FuturesUnordered::new(),
        }
    }

    /// The next step; `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> Option<Step> {
        loop {
            if let Some(step) = self.ready.pop_front() {
                return Some(step);
            }
            while self.running.len() < CONCURRENT_LISTINGS
                && let Some(listing) = self.queue.pop()
            {
                let (source, user) = (self.source.clone(), self.user.clone());
                self.running.push(list(source, user, self.refetch, self.retry.clone(), listing).boxed());
            }
            let (listing, page) = self.running.next().await?;
            match page {
                Ok(page) => self.process_page(listing, &page),
                Err(error) => self.ready.push_back(Step::Failed { path: listing.path, error }),
            }
        }
    }

    fn process_page(&mut self, mut listing: Listing, page: &ResolvedPage) {
        listing.cookie = page.page.last;
        let dir = Some(self.source.attributes.key_of(&listing.dir));
        let mut entries = Vec::with_capacity(page.len());
        let mut subdirectories = Vec::new();
        for entry in page.entries() {
            let path = join(&listing.path, &entry.name);
            match entry.object {
                // A referral is an export of its own.
                Err(SourceError::MOVED) => {}
                _ if self.target.is_excluded(&path) => {}
                Err(error) => self.ready.push_back(Step::Failed { path, error }),
                Ok(_) if listing.depth == 0 && self.is_at_root && entry.name == BACKUP_DIRECTORY => {}
                Ok(file) if file.kind() == FileKind::Directory && SNAPSHOT_DIRECTORIES.contains(&&entry.name[..]) => {}
                Ok(file) if file.kind() == FileKind::Directory => {
                    if listing.depth == DEPTH_MAX {
                        self.ready.push_back(Step::Failed { path, error: SourceError::Errno(libc::ENAMETOOLONG) });
                    } else {
                        subdirectories.push(Listing { dir: file.id(), path, depth: listing.depth + 1, cookie: 0 });
                    }
                }
                Ok(file) => {
                    entries.push(TreeEntry {
                        id: file.id(),
                        key: file.key(),
                        attributes: entry.attributes(file),
                        path,
                        target: 0,
                        has_waited: false,
                    });
                }
            }
        }
        let (path, below) = (listing.path.clone(), subdirectories.iter().map(|it| it.dir).collect());
        self.ready.push_back(Step::Page { dir, path, entries, subdirectories: below, complete: page.page.eof });
        self.queue.push((!page.page.eof).then_some(listing), subdirectories);
    }
}

/// Lists one page, and retries until the timeout while the source is unavailable.
async fn list(
    source: Arc<CachedSource>,
    user: Credentials,
    refetch: bool,
    retry: Arc<RetryTimer>,
    listing: Listing,
) -> ListedPage {
    loop {
        let id = &listing.dir;
        let dir = match source.resolve_now(id.fsid, &id.handle) {
            Some(dir) => Ok(dir),
            None => source.resolve(&user, id.fsid, &id.handle).await,
        };
        let page = match dir {
            Ok(dir) => source.directories.page_to_walk(&user, &dir, listing.cookie, refetch).await,
            Err(error) => Err(error),
        };
        match page {
            Err(SourceError::Unavailable) if retry.wait().await => {}
            page => {
                if page.is_ok() {
                    retry.reset();
                }
                return (listing, page);
            }
        }
    }
}

fn join(path: &[u8], name: &[u8]) -> Bytes {
    let mut joined = BytesMut::with_capacity(path.len() + 1 + name.len());
    if !path.is_empty() {
        joined.put_slice(path);
        joined.put_u8(b'/');
    }
    joined.put_slice(name);
    joined.freeze()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]
mod tests {
    use forebay_vfs::{SourceFsid, SourceHandle};

    use super::*;

    const PAGE: u64 = 1000;

    /// Walks a tree in which each directory on level n has `fanout[n]` subdirectories. Returns the number of
    /// directories listed completely, and the peak length of the queue.
    fn walk(fanout: &[u64]) -> (u64, usize) {
        let dir = ObjectId { fsid: SourceFsid(1), handle: SourceHandle::new(b"d").unwrap() };
        let mut queue = DirQueue::default();
        queue.push(None, vec![Listing { dir, path: Bytes::new(), depth: 0, cookie: 0 }]);
        let (mut listed, mut peak) = (0, 0);
        while let Some(mut listing) = queue.pop() {
            let total = fanout.get(listing.depth as usize).copied().unwrap_or(0);
            let end = total.min(listing.cookie + PAGE);
            let subdirectories =
                (listing.cookie..end).map(|_| Listing { cookie: 0, depth: listing.depth + 1, ..listing_of(&listing) });
            let subdirectories = subdirectories.collect();
            listing.cookie = end;
            listed += u64::from(end == total);
            queue.push((end < total).then_some(listing), subdirectories);
            peak = peak.max(queue.0.len());
        }
        (listed, peak)
    }

    fn listing_of(listing: &Listing) -> Listing {
        Listing { dir: listing.dir, path: Bytes::new(), depth: listing.depth, cookie: listing.cookie }
    }

    #[test]
    fn walk_lists_each_directory_once_with_a_bounded_queue() {
        for (fanout, total) in [
            (vec![1_000_000], 1_000_001),
            (vec![3000, 300, 1], 1 + 3000 + 2 * 900_000),
            (vec![1; 2000], 2001),
            (vec![2; 19], (1 << 20) - 1),
        ] {
            let (listed, peak) = walk(&fanout);
            assert_eq!(listed, total, "{} levels", fanout.len());
            let bound = QUEUED_DIRS_MAX + (fanout.len() + 1) * PAGE as usize;
            assert!(peak <= bound, "{peak} waited, {} levels", fanout.len());
        }
    }
}
