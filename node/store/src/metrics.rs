//! The `forebay_cache_*` metrics, which also back [`super::Cache::stats`]. Handles are registered up front, so the read
//! path looks up no metric by name.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use forebay_telemetry::metrics::Count;
use metrics::{Gauge, counter, gauge};
use parking_lot::Mutex;

#[derive(Debug)]
pub struct TierGauges {
    pub bytes: Gauge,
    pub chunks: Gauge,
    pub capacity: Gauge,
}

impl TierGauges {
    fn new(tier: &'static str) -> Self {
        Self {
            bytes: gauge!("forebay_cache_bytes", "tier" => tier),
            chunks: gauge!("forebay_cache_chunks", "tier" => tier),
            capacity: gauge!("forebay_cache_capacity_bytes", "tier" => tier),
        }
    }
}

/// One store's part of the gauges.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Row {
    pub(crate) bytes: u64,
    pub(crate) chunks: u64,
    pub(crate) capacity: u64,
    pub(crate) pinned: u64,
    pub(crate) queued: u64,
    pub(crate) is_degraded: bool,
}

#[derive(Debug)]
pub struct CacheMetrics {
    pub ram: TierGauges,
    pub nvme: TierGauges,
    pub hits_ram: Count,
    pub hits_nvme: Count,
    pub misses: Count,
    pub evicted_ram: Count,
    pub evicted_capacity: Count,
    pub evicted_quota: Count,
    pub evicted_ttl: Count,
    pub evicted_removed: Count,
    pub checksum_failures: Count,
    pub errors_read: Count,
    pub errors_write: Count,
    pub errors_open: Count,
    pub recovered_damage: Count,
    pub copied_bytes: Count,
    pub written_bytes: Count,
    pub degraded: Gauge,
    pub queue_bytes: Gauge,
    pub pinned_bytes: Gauge,
    pub(crate) declined_policy: Count,
    pub(crate) declined_busy: Count,
    rows: Mutex<Vec<Row>>,
    insert_wait: Gauge,
    insert_wait_ns: AtomicU64,
}

fn evictions(tier: &'static str, reason: &'static str) -> Count {
    Count::new(counter!("forebay_cache_evictions_total", "tier" => tier, "reason" => reason))
}

fn errors(kind: &'static str) -> Count {
    Count::new(counter!("forebay_cache_store_errors_total", "kind" => kind))
}

impl Default for CacheMetrics {
    fn default() -> Self {
        Self {
            ram: TierGauges::new("ram"),
            nvme: TierGauges::new("nvme"),
            hits_ram: Count::new(counter!("forebay_cache_hits_total", "tier" => "ram")),
            hits_nvme: Count::new(counter!("forebay_cache_hits_total", "tier" => "nvme")),
            misses: Count::new(counter!("forebay_cache_misses_total")),
            evicted_ram: evictions("ram", "capacity"),
            evicted_capacity: evictions("nvme", "capacity"),
            evicted_quota: evictions("nvme", "quota"),
            evicted_ttl: evictions("nvme", "ttl"),
            evicted_removed: evictions("nvme", "removed"),
            checksum_failures: Count::new(counter!("forebay_cache_checksum_failures_total")),
            errors_read: errors("read"),
            errors_write: errors("write"),
            errors_open: errors("open"),
            recovered_damage: Count::new(counter!("forebay_cache_recovery_damaged_total")),
            copied_bytes: Count::new(counter!("forebay_cache_copied_bytes_total")),
            written_bytes: Count::new(counter!("forebay_cache_written_bytes_total")),
            degraded: gauge!("forebay_cache_store_degraded"),
            queue_bytes: gauge!("forebay_cache_write_queue_bytes"),
            pinned_bytes: gauge!("forebay_cache_pinned_bytes"),
            declined_policy: Count::new(counter!("forebay_cache_declined_total", "reason" => "policy")),
            declined_busy: Count::new(counter!("forebay_cache_declined_total", "reason" => "busy")),
            rows: Mutex::default(),
            insert_wait: gauge!("forebay_cache_insert_wait_seconds_total"),
            insert_wait_ns: AtomicU64::new(0),
        }
    }
}

impl CacheMetrics {
    /// Returns the row for another store.
    pub(crate) fn add_row(&self) -> usize {
        let mut rows = self.rows.lock();
        rows.push(Row::default());
        rows.len() - 1
    }

    /// Sets the gauges after a change of one store.
    pub(crate) fn publish(&self, number: usize, row: Row) {
        let mut rows = self.rows.lock();
        rows[number] = row;
        let sum = |field: fn(&Row) -> u64| rows.iter().map(field).sum::<u64>() as f64;
        self.nvme.bytes.set(sum(|row| row.bytes));
        self.nvme.chunks.set(sum(|row| row.chunks));
        self.nvme.capacity.set(sum(|row| row.capacity));
        self.pinned_bytes.set(sum(|row| row.pinned));
        self.queue_bytes.set(sum(|row| row.queued));
        self.degraded.set(sum(|row| row.is_degraded.into()).min(1.0));
    }

    /// Records the time that an insertion waited for the write queue. Counters of the `metrics` crate are integers, so
    /// the total in seconds is an ever-increasing gauge.
    pub fn waited(&self, time: Duration) {
        self.insert_wait.increment(time.as_secs_f64());
        self.insert_wait_ns.fetch_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The total time that insertions have waited.
    pub fn inserts_waited(&self) -> Duration {
        Duration::from_nanos(self.insert_wait_ns.load(Ordering::Relaxed))
    }
}
