//! Congestion control for READs: the bytes in flight follow the rate that the source delivers.
//!
//! Without a limit, the READs of a cold cache queue up at an overloaded source, and every GETATTR waits behind them
//! until it times out. [`Controller`] sizes a window so that READ latency stays near a target, as delay-based TCP
//! does. [`ReadWindow`] queues the remaining READs in this node, in arrival order.
//!
//! The source may delay one file, as during a recall. READs beyond one window of their file therefore wait in a queue of
//! that file, and one file whose READ is late does not count against the others.

use std::{collections::HashMap, future::Future, pin::pin, sync::Arc, time::Duration};

use forebay_vfs::{ObjectId, SourceError, remote::Purpose};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

const MIB: u64 = 1 << 20;
/// Two chunks, so that the source has the next request while it sends one.
pub(crate) const WINDOW_MIN: u64 = 2 * MIB;
const WINDOW_INITIAL: u64 = 4 * MIB;
const WINDOW_MAX: u64 = 256 * MIB;
/// The factor by which the window grows at most in one round trip.
const GROWTH_MAX: f64 = 5.0;
/// Bounds of the latency target. The upper one is half of the default call timeout.
const TARGET_MIN: Duration = Duration::from_secs(1);
const TARGET_MAX: Duration = Duration::from_secs(5);
/// Bounds of the time after which a READ stops counting against the window. Files that the source recalls from tape
/// must not block the other files.
const EXPIRY_MIN: Duration = Duration::from_secs(10);
const EXPIRY_MAX: Duration = Duration::from_secs(120);
/// READs up to this size cost the source about as much as a GETATTR, and bypass the window.
pub(crate) const SMALL_READ: u64 = 16 << 10;

/// The progress of a READ.
#[derive(Clone, Copy, Debug)]
enum Stage {
    BehindItsFile,
    BehindAllFiles,
    InFlight,
}

/// The bytes of READs, by [`Stage`].
#[derive(Clone, Copy, Debug, Default)]
struct Load([u64; 3]);

impl Load {
    fn at(&self, stage: Stage) -> u64 {
        self.0[stage as usize]
    }

    fn in_flight(&self) -> u64 {
        self.at(Stage::InFlight)
    }

    fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    fn queued(&self) -> u64 {
        self.total() - self.in_flight()
    }
}

/// Lets its callers pass in arrival order.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Held by the first caller. Tokio's mutex is fair.
    head: tokio::sync::Mutex<()>,
    released: Notify,
}

impl Queue {
    /// Lets the first caller try again.
    pub(crate) fn wake(&self) {
        self.released.notify_one();
    }

    pub(crate) async fn pass(&self, mut try_pass: impl FnMut() -> bool) {
        let _head = self.head.lock().await;
        while !try_pass() {
            self.released.notified().await;
        }
    }
}

#[derive(Debug, Default)]
struct FileReads {
    load: Load,
    queue: Arc<Queue>,
}

/// The window arithmetic.
#[derive(Debug)]
struct Controller {
    window: u64,
    load: Load,
    /// The files that have READs. Data that is piggybacked on lookups belongs to none.
    files: HashMap<ObjectId, FileReads>,
    /// A file with a late READ, and no reply since. Only one is exempt, because all are late when the source is slow.
    delayed: Option<ObjectId>,
    /// The latency of a READ that does not queue behind this node's other READs.
    base_latency: Duration,
    last_latency: Option<Duration>,
}

impl Controller {
    fn new() -> Self {
        let (load, files, delayed) = Default::default();
        Self { window: WINDOW_INITIAL, load, files, delayed, base_latency: Duration::ZERO, last_latency: None }
    }

    fn load_of(&self, file: Option<&ObjectId>) -> Load {
        file.and_then(|id| self.files.get(id)).map(|file| file.load).unwrap_or_default()
    }

    /// The load that counts against the window.
    fn counted(&self) -> Load {
        let delayed = self.load_of(self.delayed.as_ref());
        Load(std::array::from_fn(|stage| self.load.0[stage] - delayed.0[stage]))
    }

    fn has_room(&self) -> bool {
        self.counted().in_flight() < self.window
    }

    fn has_room_for_file(&self, file: &ObjectId) -> bool {
        let load = self.load_of(Some(file));
        load.at(Stage::BehindAllFiles) + load.in_flight() < self.window
    }

    /// Read-ahead is refused for the delayed file, and while the source is saturated and a whole window is queued.
    fn refuses_ahead(&self, file: &ObjectId) -> bool {
        self.delayed == Some(*file) || self.counted().queued() >= self.window && self.is_growing() == Some(false)
    }

    /// Moves a READ from one stage to another. `None` is before its arrival, or after its end.
    fn advance(&mut self, file: Option<&ObjectId>, bytes: u64, from: Option<Stage>, to: Option<Stage>) {
        let apply = |load: &mut Load| {
            from.into_iter().for_each(|stage| load.0[stage as usize] -= bytes);
            to.into_iter().for_each(|stage| load.0[stage as usize] += bytes);
        };
        apply(&mut self.load);
        let Some(id) = file else { return };
        let file = self.files.entry(*id).or_default();
        apply(&mut file.load);
        if to.is_none() {
            file.queue.wake();
            if file.load.total() == 0 {
                self.files.remove(id);
                self.delayed.take_if(|delayed| delayed == id);
            }
        }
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

    /// The latency from which a READ is late.
    fn late_after(&self) -> Duration {
        (self.last_latency.unwrap_or_default() * 2).max(self.target())
    }

    fn record_late(&mut self, file: Option<&ObjectId>) {
        if self.load_of(file).in_flight() > self.load_of(self.delayed.as_ref()).in_flight() {
            self.delayed = file.copied();
        }
    }

    /// Adjusts the window for a completed READ. `load` is what was in flight when it was sent, including itself. Over
    /// one round trip the adjustments scale the window by `target / latency`, and at most by [`GROWTH_MAX`].
    fn sample(&mut self, file: Option<&ObjectId>, bytes: u64, latency: Duration, load: u64) {
        self.delayed.take_if(|delayed| Some(&*delayed) == file);
        self.base_latency = if load <= WINDOW_MIN { latency } else { self.base_latency.min(latency) };
        self.last_latency = Some(latency);
        let gain = (self.target().as_secs_f64() / latency.as_secs_f64().max(1e-6)).min(GROWTH_MAX) - 1.0;
        // A window that is not used proves nothing about a larger one.
        if gain < 0.0 || load.max(self.counted().total()) * 2 >= self.window {
            let window = self.window as f64 + bytes as f64 * gain;
            self.window = (window as u64).clamp(WINDOW_MIN, WINDOW_MAX);
        }
    }
}

/// Admits the READs of one source.
#[derive(Debug)]
pub(crate) struct ReadWindow {
    controller: Mutex<Controller>,
    queue: Queue,
}

/// A READ's place in the queues, and then its part of the window. It is released on drop.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    window: &'a ReadWindow,
    file: Option<&'a ObjectId>,
    bytes: u64,
    stage: Stage,
}

impl ReadWindow {
    pub(crate) fn new() -> Self {
        Self { controller: Mutex::new(Controller::new()), queue: Queue::default() }
    }

    pub(crate) fn refuses_ahead(&self, file: &ObjectId) -> bool {
        self.controller.lock().refuses_ahead(file)
    }

    /// The bytes that are queued or in flight, and count against the window.
    pub(crate) fn outstanding_bytes(&self) -> u64 {
        self.controller.lock().counted().total()
    }

    /// Waits for room. Read-ahead may be refused.
    pub(crate) async fn admit<'a>(
        &'a self,
        file: &'a ObjectId,
        bytes: u64,
        purpose: Purpose,
    ) -> Result<Share<'a>, SourceError> {
        let (mut share, file_queue) = {
            let mut controller = self.controller.lock();
            if bytes <= SMALL_READ {
                return Ok(self.share(&mut controller, Some(file), bytes, Stage::InFlight));
            }
            if purpose == Purpose::Ahead && controller.refuses_ahead(file) {
                return Err(SourceError::Unavailable);
            }
            let queue = controller.files.entry(*file).or_default().queue.clone();
            (self.share(&mut controller, Some(file), bytes, Stage::BehindItsFile), queue)
        };
        file_queue.pass(|| share.try_advance(Stage::BehindAllFiles, |it| it.has_room_for_file(file))).await;
        self.queue.pass(|| share.try_advance(Stage::InFlight, Controller::has_room)).await;
        Ok(share)
    }

    /// Admits data that is piggybacked on a lookup, unless the source is congested. The lookup itself never waits.
    pub(crate) fn try_admit(&self, bytes: u64) -> Option<Share<'_>> {
        let mut controller = self.controller.lock();
        let is_free = controller.counted().queued() == 0 && controller.has_room();
        (bytes <= SMALL_READ || is_free || controller.is_growing() == Some(true))
            .then(|| self.share(&mut controller, None, bytes, Stage::InFlight))
    }

    /// Whether READs are queued because the source cannot deliver more.
    pub(crate) fn is_saturated(&self) -> bool {
        let controller = self.controller.lock();
        controller.counted().queued() > 0 && controller.is_growing() == Some(false)
    }

    fn share<'a>(
        &'a self,
        controller: &mut Controller,
        file: Option<&'a ObjectId>,
        bytes: u64,
        stage: Stage,
    ) -> Share<'a> {
        controller.advance(file, bytes, None, Some(stage));
        Share { window: self, file, bytes, stage }
    }
}

impl Share<'_> {
    fn try_advance(&mut self, to: Stage, has_room: impl FnOnce(&Controller) -> bool) -> bool {
        let mut controller = self.window.controller.lock();
        let has_room = has_room(&controller);
        if has_room {
            controller.advance(self.file, self.bytes, Some(self.stage), Some(to));
            self.stage = to;
        }
        has_room
    }

    /// Runs the request, and adjusts the window by its latency. `delivered` returns the bytes of data in the reply.
    pub(crate) async fn run<T>(
        self,
        request: impl Future<Output = Result<T, SourceError>>,
        delivered: impl FnOnce(&T) -> u64,
    ) -> Result<T, SourceError> {
        let (window, file, sent) = (self.window, self.file, Instant::now());
        let (load, late_after, expiry) = {
            let controller = window.controller.lock();
            let load = if controller.delayed.as_ref() == file { controller.load } else { controller.counted() };
            (load.in_flight(), controller.late_after(), controller.expiry())
        };
        let mut request = pin!(request);
        let mut share = Some(self);
        let reply = loop {
            if let Ok(reply) = timeout(late_after.min(expiry.saturating_sub(sent.elapsed())), &mut request).await {
                break reply;
            }
            if sent.elapsed() >= expiry {
                share.take();
                break request.await;
            }
            window.controller.lock().record_late(file);
            window.queue.wake();
        };
        if let Some(bytes) = reply.as_ref().ok().map(delivered).filter(|bytes| *bytes > 0) {
            window.controller.lock().sample(file, bytes, sent.elapsed(), load);
            window.queue.wake();
        }
        reply
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.window.controller.lock().advance(self.file, self.bytes, Some(self.stage), None);
        self.window.queue.wake();
    }
}

#[cfg(test)]
mod tests {
    use forebay_vfs::{SourceFsid, SourceHandle};
    use futures_util::{FutureExt, future::join_all};
    use tokio::time::sleep;

    use super::*;

    fn file(number: u8) -> ObjectId {
        ObjectId { fsid: SourceFsid(0), handle: SourceHandle::new(&[number]).unwrap() }
    }

    /// 120 readers of `files` files use a link of `rate` bytes per second for a minute, after `delayed` READs of another
    /// file that get no reply. The round trip changes after 3 s. Returns the link's utilisation and the highest latency
    /// in the second half.
    async fn simulate((rate, round_trips_ms): (f64, [u64; 2]), files: u8, delayed: usize) -> (f64, Duration) {
        let [first_round_trip, round_trip] = round_trips_ms.map(Duration::from_millis);
        let (window, link, start) = (ReadWindow::new(), tokio::sync::Mutex::new(()), Instant::now());
        let (delivered, slowest) = (Mutex::new(0), Mutex::new(Duration::ZERO));
        let reader = async |file: ObjectId| {
            loop {
                let share = window.admit(&file, MIB, Purpose::Client).await.unwrap();
                let sent = Instant::now();
                let request = async {
                    sleep(if start.elapsed() < Duration::from_secs(3) { first_round_trip } else { round_trip }).await;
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
        let stuck = join_all((0..delayed).map(|_| stuck_read(&window, file(u8::MAX), MIB)));
        let readers = join_all((0..120).map(|number| reader(file(number % files))));
        let _ = timeout(Duration::from_secs(60), async { tokio::join!(biased; stuck, readers) }).await;
        assert!(window.controller.lock().files.is_empty(), "cancelled READs leave no state");
        (delivered.into_inner() as f64 / rate / 30.0, slowest.into_inner())
    }

    async fn stuck_read(window: &ReadWindow, file: ObjectId, bytes: u64) {
        let share = window.admit(&file, bytes, Purpose::Client).await.unwrap();
        share.run(std::future::pending(), |()| 0).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn link_stays_busy_and_latency_bounded_also_beside_a_delayed_file() {
        let steady = [(1e6, 1), (4e6, 40), (40e6, 150), (100e6, 300), (10e6, 2_000)].map(|(rate, ms)| (rate, [ms; 2]));
        for (rate, round_trips_ms) in steady.into_iter().chain([(10e6, [50, 2_000])]) {
            for (files, delayed) in [(1, 0), (2, 0), (120, 0), (1, 500), (120, 500)] {
                let (busy, slowest) = simulate((rate, round_trips_ms), files, delayed).await;
                assert!(
                    busy > 0.9 && slowest < Duration::from_secs(6),
                    "{rate} B/s, {round_trips_ms:?} ms, {files} files, {delayed} delayed READs: {busy} busy, {slowest:?}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_file_blocks_others_until_it_is_late_and_several_until_they_expire() {
        for (files, wait) in [(1, TARGET_MIN), (2, EXPIRY_MIN)] {
            let (window, other, start) = (ReadWindow::new(), file(u8::MAX), Instant::now());
            tokio::select! {
                biased;
                _ = join_all((0..files * 3).map(|it| stuck_read(&window, file(it % files), WINDOW_INITIAL))) => unreachable!(),
                _ = window.admit(&other, MIB, Purpose::Client) => assert_eq!(start.elapsed(), wait),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_of_a_delayed_file_is_no_congestion_for_others() {
        let (window, delayed, other) = (ReadWindow::new(), file(0), file(1));
        window.controller.lock().last_latency = Some(TARGET_MIN);
        let mut stuck = pin!(join_all((0..100).map(|_| stuck_read(&window, delayed, MIB))));
        for _ in 0..10 {
            assert!(timeout(3 * TARGET_MIN, &mut stuck).await.is_err());
            assert!(!window.is_saturated() && window.try_admit(MIB).is_some());
            assert!(window.admit(&other, MIB, Purpose::Ahead).now_or_never().unwrap().is_ok());
            assert!(window.admit(&delayed, MIB, Purpose::Ahead).await.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn optional_data_is_refused_under_congestion() {
        let (window, file) = (ReadWindow::new(), file(0));
        window.controller.lock().last_latency = Some(TARGET_MIN);
        let _full = window.admit(&file, WINDOW_INITIAL, Purpose::Client).await.unwrap();
        let mut waiting = pin!(window.admit(&file, WINDOW_INITIAL, Purpose::Client));
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err());
        assert!(window.admit(&file, MIB, Purpose::Ahead).await.is_err() && window.try_admit(MIB).is_none());
        assert!(window.admit(&file, SMALL_READ, Purpose::Client).await.is_ok());
    }
}
