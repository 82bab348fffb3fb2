//! Deadlines for calls to the device. A system call cannot be cancelled, so its waiters give up instead.
//!
//! While a call is overdue the store is *stalled*: reads miss, new chunks stay in RAM, and removals are queued without
//! waiting. Its content survives that. If the stall lasts, the store is closed as after an error.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use forebay_percore::{ReadMostly, Sharded, time::timeout};
use parking_lot::Mutex;

use super::{aligned::AlignedBuffer, device::Device};

/// A device call that runs for this long stalls the store. That is far beyond a sync of a busy disk.
pub(crate) const STALL_AFTER: Duration = Duration::from_secs(5);
/// A stall of this length fails the store, which bounds the queue of removals.
pub(crate) const FAIL_AFTER: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The device calls that are running.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// For some threads: the last call's number, and the start of each running call by its number.
    calls: Sharded<Mutex<(u64, BTreeMap<u64, Instant>)>>,
    /// No running call began earlier. While that is recent, the calls need not be examined.
    earliest: ReadMostly<Option<Instant>>,
}

impl Watchdog {
    /// Returns a device whose calls are watched.
    pub(super) fn watch(self: &Arc<Self>, device: Arc<dyn Device>) -> Arc<dyn Device> {
        Arc::new(Watched { device, watchdog: self.clone() })
    }

    /// Whether a call has been running for `limit`.
    pub(crate) fn exceeds(&self, limit: Duration) -> bool {
        let (now, known) = (Instant::now(), *self.earliest.read());
        if known.is_some_and(|earliest| now < earliest + limit) {
            return false;
        }
        let oldest = self.calls.iter().filter_map(|calls| calls.lock().1.values().next().copied());
        let earliest = oldest.fold(now, Instant::min);
        if known != Some(earliest) {
            *self.earliest.write() = Some(earliest);
        }
        now >= earliest + limit
    }

    /// Waits for `work`, unless a device call runs for `limit` first.
    pub(crate) async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        while !self.exceeds(limit) {
            if let Ok(result) = timeout(POLL_INTERVAL, &mut work).await {
                return Some(result);
            }
        }
        None
    }

    /// Runs `work` on a thread, which is abandoned if a device call runs for [`FAIL_AFTER`]. Blocks.
    pub(crate) fn supervise<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (sender, result) = mpsc::sync_channel(1);
        std::thread::Builder::new().name("cache-opener".into()).spawn(move || drop(sender.send(work())))?;
        while !self.exceeds(FAIL_AFTER) {
            match result.recv_timeout(POLL_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                result => return result.map_err(io::Error::other),
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the device has not responded for a minute"))
    }

    pub(super) fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let calls = self.calls.own();
        let number = {
            let (last, running) = &mut *calls.lock();
            *last += 1;
            running.insert(*last, Instant::now());
            *last
        };
        let result = call();
        calls.lock().1.remove(&number);
        result
    }

    /// Makes the running calls older.
    #[cfg(test)]
    pub(crate) fn advance(&self, time: Duration) {
        self.calls.iter().for_each(|calls| calls.lock().1.values_mut().for_each(|began| *began -= time));
        *self.earliest.write() = None;
    }
}

#[derive(Debug)]
struct Watched {
    device: Arc<dyn Device>,
    watchdog: Arc<Watchdog>,
}

impl Device for Watched {
    fn read(&self, block: u64, blocks: usize) -> io::Result<AlignedBuffer> {
        self.watchdog.run(|| self.device.read(block, blocks))
    }

    fn write(&self, block: u64, bytes: &[u8]) -> io::Result<()> {
        self.watchdog.run(|| self.device.write(block, bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.watchdog.run(|| self.device.sync())
    }

    fn check(&self) -> io::Result<()> {
        self.watchdog.run(|| self.device.check())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_is_abandoned_if_a_call_hangs() {
        let (watchdog, (_open, gate)) = (Arc::<Watchdog>::default(), mpsc::channel::<()>());
        assert_eq!(watchdog.supervise(|| 7).unwrap(), 7);
        let watched = watchdog.clone();
        let hanging = move || {
            watched.run(|| {
                watched.advance(FAIL_AFTER);
                gate.recv()
            })
        };
        assert_eq!(watchdog.supervise(hanging).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
