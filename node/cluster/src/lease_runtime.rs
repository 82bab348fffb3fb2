//! The threads on which Raft runs and node leases are renewed, apart from the workers that serve clients.
//!
//! A renewal passes through a dozen tasks on two or three nodes. Behind hundreds of busy connections each of them would
//! wait for its turn, and together they would outlast the lease.

use std::{
    cell::Cell,
    io,
    os::fd::AsFd,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use forebay_telemetry::panics::permanent;
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle, Runtime},
};

/// If the node's own runtime does not run a task for this long, the lease threads stop until it does. The node then
/// loses its lease and its leadership, as if it were frozen.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// Checks within that time.
const CHECKS: u32 = 20;
/// One may be blocked in a write to the metadata store.
const THREADS_MIN: usize = 2;
/// The leader of 500 nodes needs more than one core.
const THREADS_MAX: usize = 4;

thread_local! {
    static IS_LEASE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A handle of the lease threads. They end with the node's runtime, or once they have no handle and no task.
#[derive(Clone, Debug)]
pub(crate) struct LeaseRuntime(Arc<Handle>);

/// Owns the runtime, which must not be dropped in a task.
struct Owner(Option<Runtime>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl LeaseRuntime {
    /// Starts the threads. They watch the caller's runtime.
    pub(crate) fn start() -> io::Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self::start_with((cpus / 2).clamp(THREADS_MIN, THREADS_MAX), STUCK_AFTER)
    }

    fn start_with(threads: usize, stuck_after: Duration) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("forebay-lease")
            .on_thread_start(|| IS_LEASE_THREAD.set(true))
            .enable_all()
            .build()?;
        let (this, last_run) = (Self(Arc::new(runtime.handle().clone())), Arc::new(Mutex::new(Instant::now())));
        for _ in 0..threads {
            runtime.spawn(permanent(
                "the guard of the node lease",
                block_while_stuck(Arc::downgrade(&last_run), stuck_after),
            ));
        }
        let (handles, metrics, owner) = (Arc::downgrade(&this.0), runtime.metrics(), Owner(Some(runtime)));
        tokio::spawn(async move {
            let _owner = owner;
            while handles.strong_count() > 0 || metrics.num_alive_tasks() > threads {
                *last_run.lock() = Instant::now();
                tokio::time::sleep(stuck_after / CHECKS).await;
            }
        });
        Ok(this)
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.0
    }

    /// Whether the caller runs on a lease thread.
    pub(crate) fn is_current() -> bool {
        IS_LEASE_THREAD.get()
    }

    /// Makes the lease threads poll a socket, instead of the runtime that has opened it.
    pub(crate) fn adopt(&self, stream: &mut TcpStream) -> io::Result<()> {
        let _entered = self.0.enter();
        *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }
}

/// Blocks the thread that runs it while the node's runtime is stuck.
async fn block_while_stuck(last_run: Weak<Mutex<Instant>>, stuck_after: Duration) {
    loop {
        tokio::time::sleep(stuck_after / CHECKS).await;
        while last_run.upgrade().is_some_and(|at| at.lock().elapsed() > stuck_after) {
            std::thread::sleep(stuck_after / CHECKS);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};

    use super::*;

    const HANG_TIMEOUT: Duration = Duration::from_secs(60);

    /// Starts a task that runs every millisecond, and reports that.
    fn ticks(runtime: &LeaseRuntime) -> Receiver<()> {
        let (sender, receiver) = sync_channel(1);
        runtime.handle().spawn(async move {
            loop {
                assert!(LeaseRuntime::is_current());
                let _ = sender.try_send(());
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        receiver
    }

    /// Each wait of these tests blocks the only worker of their runtime.
    #[tokio::test]
    async fn tasks_run_while_the_workers_are_busy() {
        let runtime = LeaseRuntime::start_with(1, HANG_TIMEOUT).unwrap();
        let ticks = ticks(&runtime);
        (0..10).for_each(|_| ticks.recv_timeout(HANG_TIMEOUT).unwrap());
    }

    #[tokio::test]
    async fn all_threads_stop_while_the_workers_are_stuck() {
        let runtime = LeaseRuntime::start_with(3, Duration::from_millis(40)).unwrap();
        let (ticks, began) = (ticks(&runtime), Instant::now());
        while ticks.recv_timeout(Duration::from_millis(300)) != Err(RecvTimeoutError::Timeout) {
            assert!(began.elapsed() < HANG_TIMEOUT, "a lease thread still runs");
        }
        tokio::task::spawn_blocking(move || ticks.recv_timeout(HANG_TIMEOUT)).await.unwrap().unwrap();
    }
}
