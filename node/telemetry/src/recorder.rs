//! A recorder whose frequently used counters add to per-thread shards, and reach the exporter at the next [`flush`].

use std::sync::{
    Arc, Mutex, OnceLock, PoisonError,
    atomic::{AtomicU32, Ordering},
};

use forebay_percore::Sum;
use metrics::{Counter, CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// The number of increments that a handle passes on at once.
const DIRECT_INCREMENTS: u32 = 16;

/// The counters that have shards.
static DEFERRED: Mutex<Vec<Deferred>> = Mutex::new(Vec::new());

struct Deferred {
    exported: Counter,
    sum: Arc<Sum>,
    /// The part of `sum` that `exported` has.
    flushed: u64,
}

struct Handle {
    exported: Counter,
    increments: AtomicU32,
    sum: OnceLock<Arc<Sum>>,
}

impl Handle {
    fn defer(&self) -> Arc<Sum> {
        let sum = Arc::<Sum>::default();
        let mut all = DEFERRED.lock().unwrap_or_else(PoisonError::into_inner);
        // Dropped handles must not pile up on a node whose metrics nobody reads.
        if all.len() == all.capacity() {
            flush_all(&mut all);
        }
        all.push(Deferred { exported: self.exported.clone(), sum: sum.clone(), flushed: 0 });
        sum
    }
}

impl CounterFn for Handle {
    fn increment(&self, value: u64) {
        match self.sum.get() {
            Some(sum) => sum.add(value),
            None if self.increments.fetch_add(1, Ordering::Relaxed) < DIRECT_INCREMENTS => {
                self.exported.increment(value);
            }
            None => self.sum.get_or_init(|| self.defer()).add(value),
        }
    }

    fn absolute(&self, value: u64) {
        self.exported.absolute(value);
    }
}

/// Passes all increments to the exporter. Call it before rendering.
pub fn flush() {
    flush_all(&mut DEFERRED.lock().unwrap_or_else(PoisonError::into_inner));
}

fn flush_all(all: &mut Vec<Deferred>) {
    all.retain_mut(|counter| {
        // Checked first, so that the last increment of a dropped handle is in the sum.
        let is_in_use = Arc::get_mut(&mut counter.sum).is_none();
        let sum = counter.sum.get();
        counter.exported.increment(sum.wrapping_sub(std::mem::replace(&mut counter.flushed, sum)));
        is_in_use
    });
}

/// Wraps the recorder of an exporter.
pub fn sharded(exporter: impl Recorder + Send + Sync + 'static) -> impl Recorder + Send + Sync + 'static {
    Sharded(exporter)
}

struct Sharded<R>(R);

impl<R: Recorder> Recorder for Sharded<R> {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let exported = self.0.register_counter(key, metadata);
        Counter::from_arc(Arc::new(Handle { exported, increments: AtomicU32::new(0), sum: OnceLock::new() }))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.0.register_histogram(key, metadata)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn flush_exports_each_increment_once_also_after_its_handle_is_dropped() {
        let total = Arc::new(AtomicU64::new(0));
        let exported = Counter::from_arc(total.clone());
        let handle = Handle { exported, increments: AtomicU32::new(0), sum: OnceLock::new() };
        (0..100).for_each(|_| handle.increment(2));
        assert_eq!(total.load(Ordering::Relaxed), 2 * u64::from(DIRECT_INCREMENTS));
        flush();
        flush();
        assert_eq!(total.load(Ordering::Relaxed), 200);
        handle.increment(1);
        drop(handle);
        flush();
        assert_eq!((total.load(Ordering::Relaxed), Arc::strong_count(&total)), (201, 1));
    }
}
