//! The slowest operations of the last ten minutes.
//!
//! The slowest of each minute are kept, which include those of the whole window. Invariant: an operation that is not
//! among the slowest costs one relaxed load and no lock.

use std::{
    collections::VecDeque,
    net::IpAddr,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_proto::nfs4::Status;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The period that is reported.
pub const WINDOW_MS: u64 = 600_000;
/// The number of operations kept per minute, and reported in total.
pub const ROWS: usize = 20;
const MINUTE_MS: u64 = 60_000;
/// Client host names are truncated to this many characters.
const HOST_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowView {
    /// How long it took.
    pub took_ms: f64,
    /// The operation's name, such as READ.
    pub operation: String,
    /// Its status, such as OK or NOENT.
    pub status: String,
    /// The client's address.
    pub client: String,
    /// The client's machine name or principal. May be empty.
    pub host: String,
    /// The export; may be empty.
    pub export: String,
    /// How long ago it ended.
    pub age_ms: u64,
    /// The node that executed it.
    pub node: u64,
}

/// The origin of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The client's address.
    pub address: IpAddr,
    /// The client's machine name or principal. May be empty.
    pub host: String,
    /// The export that the operation used. Empty if there was none.
    pub export: String,
}

#[derive(Clone, Debug)]
struct SlowOperation {
    at_ms: u64,
    duration: Duration,
    operation: &'static str,
    status: Status,
    origin: Origin,
}

/// The slowest operations of each minute. Time is an argument and must not decrease.
#[derive(Debug, Default)]
struct Minutes(VecDeque<(u64, Vec<SlowOperation>)>);

impl Minutes {
    /// Starts the current minute if necessary, and drops those outside the window. Returns the duration that an
    /// operation must exceed to be kept.
    fn rotate(&mut self, now_ms: u64) -> Duration {
        let minute = now_ms / MINUTE_MS;
        if self.0.back().is_none_or(|(last, _)| *last < minute) {
            self.0.push_back((minute, Vec::with_capacity(ROWS)));
        }
        while self.0.front().is_some_and(|(first, _)| (first + 1) * MINUTE_MS + WINDOW_MS <= now_ms) {
            self.0.pop_front();
        }
        self.floor()
    }

    fn floor(&self) -> Duration {
        match self.0.back() {
            Some((_, rows)) if rows.len() == ROWS => rows.iter().map(|row| row.duration).min().unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }

    fn add(&mut self, slow: SlowOperation) -> Duration {
        self.rotate(slow.at_ms);
        if let Some((_, rows)) = self.0.back_mut() {
            if rows.len() < ROWS {
                rows.push(slow);
            } else if let Some(least) =
                rows.iter_mut().min_by_key(|row| row.duration).filter(|least| least.duration < slow.duration)
            {
                *least = slow;
            }
        }
        self.floor()
    }

    fn all(&self, now_ms: u64) -> Vec<SlowView> {
        let rows = self.0.iter().flat_map(|(_, rows)| rows).filter(|row| row.at_ms + WINDOW_MS > now_ms);
        let mut rows: Vec<&SlowOperation> = rows.collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.duration));
        let view = |row: &SlowOperation| SlowView {
            took_ms: (row.duration.as_secs_f64() * 1e5).round() / 100.0,
            operation: row.operation.into(),
            status: row.status.name().into(),
            client: row.origin.address.to_string(),
            host: row.origin.host.clone(),
            export: row.origin.export.clone(),
            age_ms: now_ms.saturating_sub(row.at_ms),
            node: 0,
        };
        rows.into_iter().take(ROWS).map(view).collect()
    }
}

/// The thread-safe record of the slowest operations.
#[derive(Debug, Default)]
pub struct Slowest {
    /// Operations that take at most this many nanoseconds are ignored.
    floor: AtomicU64,
    minutes: Mutex<Minutes>,
    began: OnceLock<Instant>,
}

impl Slowest {
    fn now_ms(&self) -> u64 {
        let began = self.began.get_or_init(Instant::now);
        u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn set_floor(&self, floor: Duration) {
        self.floor.store(u64::try_from(floor.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Records a finished operation if it is among the slowest.
    pub fn record(&self, operation: &'static str, status: Status, duration: Duration, origin: impl FnOnce() -> Origin) {
        if duration.as_nanos() <= u128::from(self.floor.load(Ordering::Relaxed)) {
            return;
        }
        let mut origin = origin();
        if let Some((end, _)) = origin.host.char_indices().nth(HOST_MAX) {
            origin.host.truncate(end);
        }
        let slow = SlowOperation { at_ms: self.now_ms(), duration, operation, status, origin };
        let mut minutes = self.minutes.lock();
        let floor = minutes.add(slow);
        self.set_floor(floor);
    }

    /// Must be called periodically, so that the threshold is reset in each new minute.
    pub fn rotate(&self) {
        let mut minutes = self.minutes.lock();
        let floor = minutes.rotate(self.now_ms());
        self.set_floor(floor);
    }

    pub fn all(&self) -> Vec<SlowView> {
        self.minutes.lock().all(self.now_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(at_ms: u64, millis: u64) -> SlowOperation {
        let origin = Origin { address: [10, 0, 0, 1].into(), host: "h".into(), export: "/x".into() };
        SlowOperation { at_ms, duration: Duration::from_millis(millis), operation: "READ", status: Status::Ok, origin }
    }

    #[test]
    fn slowest_operations_are_listed_for_ten_minutes() {
        let mut minutes = Minutes::default();
        // Each minute a hundred operations, of 1 to 100 ms in a mixed order, and one of a second in the third.
        for minute in 0..30 {
            for number in 0..100 {
                minutes.add(slow(minute * MINUTE_MS + number, number * 37 % 100 + 1));
            }
            if minute == 3 {
                assert_eq!(minutes.add(slow(minute * MINUTE_MS + 500, 1000)), Duration::from_millis(82));
            }
            let all = minutes.all(minute * MINUTE_MS + 600);
            let expected = if (3..=12).contains(&minute) { 1000.0 } else { 100.0 };
            assert_eq!((all.len(), all[0].took_ms), (ROWS, expected), "minute {minute}");
            assert!(all.is_sorted_by(|one, next| one.took_ms >= next.took_ms) && minutes.0.len() <= 12);
        }
        assert_eq!(minutes.rotate(30 * MINUTE_MS), Duration::ZERO, "a new minute resets the threshold");
        assert!(minutes.all(60 * MINUTE_MS).is_empty());
    }

    #[test]
    fn fast_operation_does_not_look_up_its_caller() {
        let slowest = Slowest::default();
        let origin = || slow(0, 0).origin;
        for millis in 1..=100 {
            slowest.record("READ", Status::Ok, Duration::from_millis(millis), origin);
        }
        slowest.record("READ", Status::Ok, Duration::from_millis(81), || panic!("it is not among the slowest"));
        let long = Origin { host: "ü".repeat(300), ..origin() };
        slowest.record("WRITE", Status::Delay, Duration::from_secs(1), || long);
        let all = slowest.all();
        assert_eq!((all[0].operation.as_str(), all[0].status.as_str()), ("WRITE", "DELAY"));
        assert_eq!(all[0].host.chars().count(), HOST_MAX);
    }
}
