//! Derives the change attribute, which must differ after every change of an object, from `ctime`.
//!
//! **Fine clock.** Since Linux 6.13, ext4, xfs, btrfs and tmpfs have multigrain timestamps: if `ctime` was read since
//! it was last set, the next change gets a fresh nanosecond timestamp. Any two observed states then differ in `ctime`,
//! and the change attribute is `ctime` in nanoseconds. Directories on tmpfs do not follow this rule and are treated as
//! coarse.
//!
//! **Coarse clock.** Elsewhere `ctime` advances every 1 to 10 ms (1 to 2 s on some file systems), so a second change
//! within a tick does not alter it. The change attribute is then `ctime + offset`. The offset is at most half a
//! millisecond, so values of different ticks never collide. Offsets are consecutive, so `ctime + offset` grows from
//! state to state even if ticks are short.
//!
//! - Each mutation through this source takes a new offset from a counter and stores it with the tick in a bounded
//!   table. All states within a tick differ, and the value is stable while the entry exists.
//! - If there is no entry and the tick is over, no further state can have this `ctime`. The offset is `SETTLED`, which
//!   the counter never yields, so eviction or a restart produces a value that no earlier state had. This costs one
//!   needless revalidation of recently changed objects.
//! - If there is no entry and the tick is not over, each query takes a new offset, because the next state could have
//!   the same `ctime`. This also covers out-of-band changes.
//! - The counter starts at a random value, so a restart within a tick repeats a value with a probability of 1 in
//!   500,000.
//!
//! Limitation: with a coarse clock, an out-of-band change that follows one of our mutations in the same tick is
//! detected only when the object changes again, unless it is a directory that `change_info` watches.

use std::{
    hash::{BuildHasher, RandomState},
    sync::atomic::{AtomicU32, Ordering},
};

use forebay_vfs::Time;
use quick_cache::sync::Cache;

/// Upper bound of offsets: half of the shortest tick (1 ms), so that clock slewing cannot make ticks overlap.
const OFFSETS: u32 = 500_000;
/// The offset of an object that cannot change within its tick any more; the counter stays below it.
const SETTLED: u64 = OFFSETS as u64;
/// Capacity of the table of recently changed objects: 3 MiB, used only with coarse clocks.
const TABLE_ENTRIES: usize = 65_536;
/// How long a tick may still be current: the longest tick (10 ms at HZ=100), plus one as a margin.
const TICK_NANOSECONDS: u64 = 20_000_000;
/// The same for timestamps in whole seconds: 2 s (FAT), plus a margin.
const SECONDS_TICK_NANOSECONDS: u64 = 2_100_000_000;

/// Change attributes on coarse clocks.
pub(super) struct CoarseChanges {
    counter: AtomicU32,
    entries: Cache<u128, (u64, u32)>,
}

impl CoarseChanges {
    pub(super) fn new() -> Self {
        let start = RandomState::new().hash_one(std::process::id()) as u32;
        Self { counter: AtomicU32::new(start), entries: Cache::new(TABLE_ENTRIES) }
    }

    fn next_offset(&self) -> u32 {
        self.counter.fetch_add(1, Ordering::Relaxed) % OFFSETS
    }

    /// Records a mutation through this source that left the object's `ctime` at `changed`.
    pub(super) fn record(&self, object: u128, changed: Time) {
        self.entries.insert(object, (nanoseconds(changed), self.next_offset()));
    }

    /// Discards an object's entry after an out-of-band change, which may have left its `ctime` as it was.
    pub(super) fn discard(&self, object: u128) {
        self.entries.remove(&object);
    }

    /// The change attribute of an object whose `ctime` is `changed`; `now` is the coarse clock.
    pub(super) fn value(&self, object: u128, changed: Time, now: Time) -> u64 {
        let tick = nanoseconds(changed);
        if let Some((recorded, offset)) = self.entries.get(&object)
            && recorded == tick
        {
            return tick.wrapping_add(u64::from(offset));
        }
        let offset = if is_settled(changed, now) { SETTLED } else { u64::from(self.next_offset()) };
        tick.wrapping_add(offset)
    }
}

/// Whether no future change can get this `ctime`, even with a coarse clock.
pub(super) fn is_settled(changed: Time, now: Time) -> bool {
    let window = if changed.nanoseconds == 0 { SECONDS_TICK_NANOSECONDS } else { TICK_NANOSECONDS };
    nanoseconds(now).abs_diff(nanoseconds(changed)) > window
}

/// Nanoseconds since 1970; wraps, which keeps different times different for 584 years.
pub(super) fn nanoseconds(time: Time) -> u64 {
    time.seconds.cast_unsigned().wrapping_mul(1_000_000_000).wrapping_add(u64::from(time.nanoseconds))
}

/// Reads the clock that the kernel uses for coarse file timestamps.
pub(super) fn coarse_now() -> Time {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is writable and outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_REALTIME_COARSE, &raw mut now) };
    Time { seconds: now.tv_sec, nanoseconds: u32::try_from(now.tv_nsec).unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Time = Time { seconds: 1_700_000_000, nanoseconds: 4_000_000 };
    const LATER: Time = Time { seconds: 1_700_000_001, nanoseconds: 4_000_000 };

    #[test]
    fn changes_within_a_tick_get_distinct_stable_values() {
        let changes = CoarseChanges::new();
        let mut seen = std::collections::HashSet::new();
        for _ in 0..1_000 {
            changes.record(1, TICK);
            let value = changes.value(1, TICK, TICK);
            assert!(seen.insert(value), "a new state has a new value");
            assert_eq!(value, changes.value(1, TICK, LATER), "and keeps it when the tick is over");
        }
    }

    #[test]
    fn lost_entry_never_repeats_an_earlier_value() {
        let changes = CoarseChanges::new();
        changes.record(1, TICK);
        let before = changes.value(1, TICK, TICK);
        let restarted = CoarseChanges::new();
        let after = restarted.value(1, TICK, LATER);
        assert_ne!(before, after);
        assert_eq!(after, CoarseChanges::new().value(1, TICK, LATER), "settled values survive restarts");
    }

    #[test]
    fn untracked_object_gets_unique_values_within_the_tick() {
        let changes = CoarseChanges::new();
        assert_ne!(changes.value(1, TICK, TICK), changes.value(1, TICK, TICK));
        let second = Time { seconds: 5, nanoseconds: 0 };
        let soon = Time { seconds: 6, nanoseconds: 0 };
        assert_ne!(changes.value(1, second, soon), changes.value(1, second, soon), "whole seconds tick slowly");
    }
}
