//! Limits how often a draining node sends a client back to the load balancer.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// A client that returns more often has mounted this node directly, or its load balancer always chooses alike.
const REDIRECTS_MAX: u8 = 16;
const COUNTERS: usize = 1 << 16;

/// Counts the redirects of one drain, by a hash of the session or client ID. A collision only ends them earlier.
#[derive(Debug)]
pub(crate) struct RedirectCounts {
    counts: Box<[AtomicU8]>,
    has_begun: AtomicBool,
}

impl RedirectCounts {
    pub(crate) fn new() -> Self {
        Self { counts: (0..COUNTERS).map(|_| AtomicU8::new(0)).collect(), has_begun: AtomicBool::new(false) }
    }

    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::Release);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Acquire)
    }

    pub(crate) fn try_add(&self, hash: u64) -> bool {
        let add = |count| (count < REDIRECTS_MAX).then_some(count + 1);
        self.counts[hash as usize % COUNTERS].fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }
}
