//! Detects files that change between almost every two reads, such as a database in use.
//!
//! A chunk of such a file is invalidated before it is read again, so a small read fetches only its own range.

/// A version with at most this many misses is short-lived.
const MISSES_MAX: u8 = 4;
/// The number of consecutive short-lived versions after which reads stop fetching chunks.
const SHORT_LIVED_MIN: u8 = 4;

/// The misses of small reads in the recent versions of one file.
#[derive(Debug, Default)]
pub(crate) struct Churn {
    /// The low bits of the version ID of the last miss.
    version: u32,
    misses: u8,
    short_lived: u8,
}

impl Churn {
    /// Records a miss, and returns whether the read should bypass the cache.
    pub(crate) fn on_miss(&mut self, version_id: u64) -> bool {
        let version = version_id as u32;
        if version != self.version {
            let was_short_lived = (1..=MISSES_MAX).contains(&self.misses);
            let short_lived = if was_short_lived { self.short_lived.saturating_add(1) } else { 0 };
            *self = Self { version, misses: 0, short_lived };
        }
        self.misses = self.misses.saturating_add(1);
        self.short_lived >= SHORT_LIVED_MIN && self.misses <= MISSES_MAX
    }
}
