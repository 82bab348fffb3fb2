//! The threads that read a device. Each worker has its own, so their number grows with the machine, and workers share no
//! queue until one needs more than its share.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use tokio::{
    runtime::{Builder, Runtime},
    sync::Semaphore,
};

/// The concurrent reads that keep a device busy. The workers divide them, but each gets at least the minimum.
const READS_PER_DEVICE: usize = 64;
const READS_PER_WORKER_MIN: usize = 2;

/// A runtime that serves only as a pool of blocking threads. They start on demand, and end when they are idle.
#[derive(Debug)]
struct Pool {
    runtime: Option<Runtime>,
    permits: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Readers(Box<[Pool]>);

impl Drop for Pool {
    /// A read of a device that hangs never ends.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Default for Readers {
    fn default() -> Self {
        Self::new(forebay_percore::shards())
    }
}

impl Readers {
    fn new(workers: usize) -> Self {
        let pool = |_| Pool {
            runtime: Builder::new_current_thread().thread_name("cache-reader").build().ok(),
            permits: Arc::new(Semaphore::new((READS_PER_DEVICE / workers).max(READS_PER_WORKER_MIN))),
        };
        Self((0..workers).map(pool).collect())
    }

    /// Runs a read once a thread is free, unless the caller has given up by then. `None` if it has panicked, or if no
    /// thread can be started.
    pub(super) async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let mut pools = std::iter::once(forebay_percore::own(&self.0)).chain(&self.0);
        let (pool, permit) = match pools.find_map(|pool| Some((pool, pool.permits.clone().try_acquire_owned().ok()?))) {
            Some(free) => free,
            None => {
                let pool = fastrand::choice(&self.0)?;
                (pool, pool.permits.clone().acquire_owned().await.ok()?)
            }
        };
        let read = move || {
            let _permit = permit;
            read()
        };
        let runtime = pool.runtime.as_ref()?;
        catch_unwind(AssertUnwindSafe(|| runtime.spawn_blocking(read))).ok()?.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn one_task_can_keep_a_device_busy_on_any_machine() {
        for workers in [2, 16, 64] {
            let (readers, all) = (Readers::new(workers), Arc::new(Barrier::new(READS_PER_DEVICE)));
            let reads = std::iter::repeat_n(all, READS_PER_DEVICE).map(|all| readers.run(move || all.wait()));
            assert!(futures_util::future::join_all(reads).await.iter().all(Option::is_some));
        }
    }
}
