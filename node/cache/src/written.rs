//! Fetches the files that clients have written through this node, once they have stopped, for the job that reads them
//! next. The written bytes themselves are not cached, because another machine may have written at the same time.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use forebay_telemetry::panics::permanent;
use forebay_vfs::{Credentials, SourceError};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use crate::{CHUNK, CachedFile, CachedSource, data::Intent};

/// A file is fetched once it has not been written for this long. Its version is stable by then.
const QUIET: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Files that are written while this many wait are not fetched.
const WAITING_MAX: usize = 64 << 10;
/// The files in flight, and the chunks in flight for each.
const FILES_IN_FLIGHT: usize = 8;
const CHUNKS_IN_FLIGHT: usize = 4;

struct Waiting {
    file: Arc<CachedFile>,
    user: Credentials,
    bytes: u64,
    written_at: Instant,
}

#[derive(Default)]
struct Queue {
    files: HashMap<u128, Waiting>,
    has_task: bool,
}

#[derive(Default)]
pub(crate) struct WrittenFiles {
    is_enabled: AtomicBool,
    queue: Mutex<Queue>,
}

impl CachedSource {
    /// Sets whether files that clients write are fetched afterwards. They are not at first.
    pub fn set_fetching_written(&self, is_enabled: bool) {
        self.written.is_enabled.store(is_enabled, Relaxed);
        if !is_enabled {
            self.written.queue.lock().files.clear();
        }
    }

    pub(crate) fn record_written(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>, bytes: u64) {
        if !self.written.is_enabled.load(Relaxed) {
            return;
        }
        let (mut queue, written_at) = (self.written.queue.lock(), Instant::now());
        if let Some(waiting) = queue.files.get_mut(&file.key()) {
            (waiting.bytes, waiting.written_at) = (waiting.bytes + bytes, written_at);
        } else if queue.files.len() < WAITING_MAX {
            queue.files.insert(file.key(), Waiting { file: file.clone(), user: user.clone(), bytes, written_at });
        }
        if !std::mem::replace(&mut queue.has_task, true) {
            tokio::spawn(permanent(
                "the fetching of written files",
                fetch_all(Arc::downgrade(self.first.as_ref().unwrap_or(self))),
            ));
        }
    }

    /// Removes the files that are due; `None` if none is left waiting, which ends the task.
    fn take_written(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.written.queue.lock();
        queue.has_task = !queue.files.is_empty();
        let may_fetch = !self.context.remote.load().is_congested;
        let due =
            queue.files.extract_if(|_, it| may_fetch && it.written_at.elapsed() >= QUIET).map(|(_, it)| it).collect();
        queue.has_task.then_some(due)
    }

    async fn fetch_written(&self, Waiting { file, user, bytes, .. }: Waiting) -> Result<(), SourceError> {
        // A log or a database would otherwise be fetched whole after each small write.
        if bytes < file.state().attributes.size / 2 || !self.written.is_enabled.load(Relaxed) {
            return Ok(());
        }
        self.attributes.attributes_at_source(&user, &file).await?;
        let (version, size) = {
            let state = file.state();
            (state.data_version(), state.attributes.size)
        };
        let is_wanted = || version.is_stable() && file.state().version == version && bytes >= size / 2;
        let indices = stream::iter(0..size.div_ceil(CHUNK)).take_while(|_| std::future::ready(is_wanted()));
        let (user, file) = (&user, &file);
        let fetch = |index| async move {
            while self.context.remote.load().is_congested {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.data.warm_chunk(user, file, index, Intent::Written).await
        };
        indices.map(fetch).buffer_unordered(CHUNKS_IN_FLIGHT).try_for_each(|_| std::future::ready(Ok(()))).await
    }
}

async fn fetch_all(source: Weak<CachedSource>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(due) = source.upgrade().and_then(|source| source.take_written()) else { return };
        let fetch = |waiting| {
            let source = source.upgrade();
            async move {
                if let Some(source) = source
                    && let Err(error) = source.fetch_written(waiting).await
                {
                    tracing::debug!(%error, "cannot fetch a written file; its first reader will");
                }
            }
        };
        stream::iter(due).for_each_concurrent(FILES_IN_FLIGHT, fetch).await;
    }
}
