//! The threads that read a device. Each worker has its own, so their number grows with the machine, and workers share no
//! queue.

use std::sync::{Arc, OnceLock};

use forebay_percore::Sharded;
use tokio::{
    runtime::{Builder, Runtime},
    sync::Semaphore,
};

/// The concurrent reads that keep a device busy. The workers divide them, but each gets at least the minimum.
const READS_PER_DEVICE: usize = 64;
const READS_PER_WORKER_MIN: usize = 8;

/// A runtime that serves only as a pool of blocking threads. They start on demand, and end when they are idle.
#[derive(Debug)]
struct Pool {
    runtime: Option<Runtime>,
    permits: Arc<Semaphore>,
}

#[derive(Debug, Default)]
pub(super) struct Readers(Sharded<OnceLock<Pool>>);

impl Pool {
    fn new() -> Self {
        let workers = std::thread::available_parallelism().map_or(1, usize::from);
        let permits = Arc::new(Semaphore::new((READS_PER_DEVICE / workers).max(READS_PER_WORKER_MIN)));
        Self { runtime: Builder::new_current_thread().thread_name("cache-reader").build().ok(), permits }
    }
}

impl Drop for Pool {
    /// A read of a device that hangs never ends.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Readers {
    /// Runs a read once a thread is free, unless the caller has given up by then. `None` if it has panicked.
    pub(super) async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let pool = self.0.own().get_or_init(Pool::new);
        let permit = pool.permits.clone().acquire_owned().await.ok()?;
        let read = move || {
            let _permit = permit;
            read()
        };
        pool.runtime.as_ref()?.spawn_blocking(read).await.ok()
    }
}
