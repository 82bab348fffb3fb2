//! Congestion control for READs: the bytes in flight follow the rate that the source delivers.
//!
//! Without a limit, the READs of a cold cache queue up at an overloaded source, and every GETATTR waits behind them
//! until it times out. [`Controller`] sizes a window so that READ latency stays near a target, as delay-based TCP
//! does. [`ReadWindow`] queues the remaining READs in this node, in arrival order.

use std::{future::Future, pin::pin, time::Duration};

use forebay_vfs::{SourceError, remote::Purpose};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

const MIB: u64 = 1 << 20;
/// Two chunks, so that the source has the next request while it sends one.
const WINDOW_MIN: u64 = 2 * MIB;
const WINDOW_INITIAL: u64 = 4 * MIB;
const WINDOW_MAX: u64 = 256 * MIB;
/// The factor by which the window grows at most in one round trip.
const GROWTH_MAX: f64 = 5.0;
/// Bounds of the latency target. The upper one is half of the default call timeout.
const TARGET_MIN: Duration = Duration::from_secs(1);
const TARGET_MAX: Duration = Duration::from_secs(5);
/// Bounds of the time after which a READ stops counting against the window. A file that the source recalls from tape
/// must not block the other files.
const EXPIRY_MIN: Duration = Duration::from_secs(10);
const EXPIRY_MAX: Duration = Duration::from_secs(120);
/// READs up to this size cost the source about as much as a GETATTR, and bypass the window.
pub(crate) const SMALL_READ: u64 = 16 << 10;

/// The window arithmetic.
#[derive(Debug)]
struct Controller {
    window: u64,
    in_flight: u64,
    /// Bytes of the READs that wait for room.
    queued: u64,
    /// The latency of a READ that does not queue behind this node's other READs.
    base_latency: Duration,
    last_latency: Option<Duration>,
}

impl Controller {
    fn new() -> Self {
        Self { window: WINDOW_INITIAL, in_flight: 0, queued: 0, base_latency: Duration::ZERO, last_latency: None }
    }

    fn has_room(&self) -> bool {
        self.in_flight < self.window
    }

    fn target(&self) -> Duration {
        (self.base_latency * 3 / 2).clamp(TARGET_MIN, TARGET_MAX)
    }

    /// Whether latency is so far below the target that the window at least doubles. `None` before the first sample.
    fn is_growing(&self) -> Option<bool> {
        self.last_latency.map(|latency| latency < self.target() / 2)
    }

    fn expiry(&self) -> Duration {
        (self.last_latency.unwrap_or_default() * 3).clamp(EXPIRY_MIN, EXPIRY_MAX)
    }

    /// Adjusts the window for a completed READ. `load` is what was in flight when it was sent, including itself. Over
    /// one round trip the adjustments scale the window by `target / latency`, and at most by [`GROWTH_MAX`].
    fn sample(&mut self, bytes: u64, latency: Duration, load: u64) {
        self.base_latency = if load <= WINDOW_MIN { latency } else { self.base_latency.min(latency) };
        self.last_latency = Some(latency);
        let gain = (self.target().as_secs_f64() / latency.as_secs_f64().max(1e-6)).min(GROWTH_MAX) - 1.0;
        // A window that is not used proves nothing about a larger one.
        if gain < 0.0 || load.max(self.in_flight + self.queued) * 2 >= self.window {
            let window = self.window as f64 + bytes as f64 * gain;
            self.window = (window as u64).clamp(WINDOW_MIN, WINDOW_MAX);
        }
    }
}

/// Admits the READs of one source.
#[derive(Debug)]
pub(crate) struct ReadWindow {
    controller: Mutex<Controller>,
    /// Held by the first READ in the queue. Tokio's mutex is fair.
    head: tokio::sync::Mutex<()>,
    released: Notify,
}

/// A READ's part of the window, released on drop.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    window: &'a ReadWindow,
    bytes: u64,
    load: u64,
}

/// A READ's place in the queue.
struct Queued<'a>(&'a ReadWindow, u64);

impl ReadWindow {
    pub(crate) fn new() -> Self {
        Self { controller: Mutex::new(Controller::new()), head: tokio::sync::Mutex::default(), released: Notify::new() }
    }

    /// Waits for room. Read-ahead is refused while the source is saturated and a whole window of READs is queued.
    pub(crate) async fn admit(&self, bytes: u64, purpose: Purpose) -> Result<Share<'_>, SourceError> {
        let _queued = {
            let mut controller = self.controller.lock();
            if bytes <= SMALL_READ || controller.queued == 0 && controller.has_room() {
                return Ok(self.share(&mut controller, bytes));
            }
            if purpose == Purpose::Ahead
                && controller.queued >= controller.window
                && controller.is_growing() == Some(false)
            {
                return Err(SourceError::Unavailable);
            }
            controller.queued += bytes;
            Queued(self, bytes)
        };
        let _head = self.head.lock().await;
        loop {
            {
                let mut controller = self.controller.lock();
                if controller.has_room() {
                    return Ok(self.share(&mut controller, bytes));
                }
            }
            self.released.notified().await;
        }
    }

    /// Admits data that is piggybacked on a lookup, unless the source is congested. The lookup itself never waits.
    pub(crate) fn try_admit(&self, bytes: u64) -> Option<Share<'_>> {
        let mut controller = self.controller.lock();
        let is_free = controller.queued == 0 && controller.has_room();
        (bytes <= SMALL_READ || is_free || controller.is_growing() == Some(true))
            .then(|| self.share(&mut controller, bytes))
    }

    /// Whether READs are queued because the source cannot deliver more.
    pub(crate) fn is_saturated(&self) -> bool {
        let controller = self.controller.lock();
        controller.queued > 0 && controller.is_growing() == Some(false)
    }

    fn share(&self, controller: &mut Controller, bytes: u64) -> Share<'_> {
        controller.in_flight += bytes;
        Share { window: self, bytes, load: controller.in_flight }
    }
}

impl Share<'_> {
    /// Runs the request, and adjusts the window by its latency. `delivered` returns the bytes of data in the reply.
    pub(crate) async fn run<T>(
        self,
        request: impl Future<Output = Result<T, SourceError>>,
        delivered: impl FnOnce(&T) -> u64,
    ) -> Result<T, SourceError> {
        let (window, load, sent) = (self.window, self.load, Instant::now());
        let expiry = window.controller.lock().expiry();
        let mut request = pin!(request);
        let mut share = Some(self);
        let reply = match timeout(expiry, &mut request).await {
            Ok(reply) => reply,
            Err(_) => {
                share.take();
                request.await
            }
        };
        if let Some(bytes) = reply.as_ref().ok().map(delivered).filter(|bytes| *bytes > 0) {
            window.controller.lock().sample(bytes, sent.elapsed(), load);
            window.released.notify_one();
        }
        reply
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.window.controller.lock().in_flight -= self.bytes;
        self.window.released.notify_one();
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.controller.lock().queued -= self.1;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// 120 readers use a link of `rate` bytes per second for a minute. Returns the link's utilisation and the highest
    /// latency in the second half.
    async fn simulate(rate: f64, round_trip: Duration) -> (f64, Duration) {
        let (window, link, start) = (ReadWindow::new(), tokio::sync::Mutex::new(()), Instant::now());
        let (delivered, slowest) = (Mutex::new(0), Mutex::new(Duration::ZERO));
        let reader = async || {
            loop {
                let share = window.admit(MIB, Purpose::Client).await.unwrap();
                let sent = Instant::now();
                let request = async {
                    sleep(round_trip).await;
                    let _link = link.lock().await;
                    sleep(Duration::from_secs_f64(MIB as f64 / rate)).await;
                    Ok(MIB)
                };
                share.run(request, |bytes| *bytes).await.unwrap();
                if start.elapsed() > Duration::from_secs(30) {
                    *delivered.lock() += MIB;
                    let mut slowest = slowest.lock();
                    *slowest = sent.elapsed().max(*slowest);
                }
            }
        };
        let _ = timeout(Duration::from_secs(60), join_all((0..120).map(|_| reader()))).await;
        (delivered.into_inner() as f64 / rate / 30.0, slowest.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn link_stays_busy_and_latency_bounded() {
        for (rate, round_trip_ms) in [(1e6, 1), (4e6, 40), (40e6, 150), (100e6, 300), (10e6, 2_000)] {
            let (busy, slowest) = simulate(rate, Duration::from_millis(round_trip_ms)).await;
            assert!(busy > 0.9 && slowest < Duration::from_secs(6), "{rate} B/s: {busy} busy, {slowest:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_reads_block_others_only_until_they_expire() {
        let window = ReadWindow::new();
        let share = window.admit(WINDOW_INITIAL, Purpose::Client).await.unwrap();
        let start = Instant::now();
        tokio::select! {
            _ = share.run(std::future::pending(), |()| 0) => unreachable!(),
            _ = window.admit(MIB, Purpose::Client) => assert_eq!(start.elapsed(), EXPIRY_MIN),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn optional_data_is_refused_under_congestion() {
        let window = ReadWindow::new();
        window.controller.lock().last_latency = Some(TARGET_MIN);
        let _full = window.admit(WINDOW_INITIAL, Purpose::Client).await.unwrap();
        let mut waiting = pin!(window.admit(WINDOW_INITIAL, Purpose::Client));
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err());
        assert!(window.admit(MIB, Purpose::Ahead).await.is_err() && window.try_admit(MIB).is_none());
        assert!(window.admit(SMALL_READ, Purpose::Client).await.is_ok());
    }
}
