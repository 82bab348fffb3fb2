//! The accounts of speculation: what was prefetched, whether clients used it, and how much more may be prefetched.
//!
//! Invariant: every issued prefetch is counted once as used or wasted, within [`USE_TIMEOUT`] and one sweep.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_telemetry::{metrics::Count, panics::permanent};
use forebay_vfs::remote::SourceLoad;
use metrics::counter;
use parking_lot::Mutex;

use super::{allowance::Allowance, marks::Needs};
use crate::{CHUNK, key::Key};

/// A prefetch that no client has used for this long is wasted.
const USE_TIMEOUT: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Costs are in units of one object in a batch of attributes. A call to the source costs this many.
pub(crate) const CALL_COST: u32 = 8;
/// The maximum credit, which is also the most that can be outstanding or wasted at a stretch.
const CREDIT_MAX: u32 = 4_096 * CALL_COST;
/// A prefetch that is used earns this multiple of its cost, so speculation continues while a quarter of it is used.
const REWARD: u32 = 4;

/// The data that each mechanism may have outstanding or wasted at a stretch.
const ALLOWANCE_MAX: u64 = 64 << 20;
/// That for the data around misses, which clients read only later and in small part.
pub(crate) const AROUND_MISS_MAX: u64 = 4 * ALLOWANCE_MAX;
/// Near the source that is the most, however fast the link is, and a block that is read repays this multiple.
const NEAR_AROUND_MISS_MAX: u64 = 16 << 20;
const NEAR_REWARD: u32 = 3;
/// It is also no more than the source has to spare in this many round trips, down to the minimum.
const WASTE_ROUND_TRIPS: u64 = 48;
/// Below this the allowances shrink with the square of the capacity, down to the minimum. Waste evicts a larger share of a
/// small cache, and what it evicts there is hotter.
const FULL_ALLOWANCE_CAPACITY: u64 = 2 << 30;
const ALLOWANCE_MIN: u64 = 2 << 20;
/// Data that is used repays its allowance, and `1 / USE_SHARE` more. Data that missed earns each mechanism
/// `1 / MISS_SHARE`, with which it finds out whether its guesses have become right. Six mechanisms guess data, so that
/// wastes less than a 60th of what clients need from the source.
const USE_SHARE: u64 = 10;
const MISS_SHARE: u64 = 400;

/// A validation for a close-to-open OPEN is worthless after a second. Each open pays for this many, up to a maximum.
const VALIDATIONS_PER_OPEN: u32 = 3;
const VALIDATIONS_MAX: u32 = 512;

/// A prediction that has waited this long for its turn is dropped.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cost of a READ of up to a chunk. 64 KiB cost as much as a call.
pub(crate) fn data_cost(bytes: u64) -> u32 {
    CALL_COST + (bytes.min(CHUNK) >> 13) as u32
}

/// The data that each mechanism may have outstanding or wasted, given the state of the source.
pub(crate) fn waste_limit(load: SourceLoad) -> u64 {
    if load.is_metered || load.is_congested { 0 } else { (WASTE_ROUND_TRIPS * load.spare).max(ALLOWANCE_MIN) }
}

/// As [`waste_limit`], for the blocks of large files.
pub(crate) fn block_waste_limit(mechanism: Mechanism, load: SourceLoad) -> u64 {
    let is_capped = mechanism == Mechanism::AroundMiss && load.is_near();
    waste_limit(load).min(if is_capped { NEAR_AROUND_MISS_MAX } else { u64::MAX })
}

/// What a prefetch costs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    /// See [`CALL_COST`].
    pub(crate) calls: u32,
    /// The file data, which is charged to the mechanism's allowance.
    pub(crate) bytes: u64,
    /// See [`waste_limit`]. With `None` the allowance is charged, but cannot refuse.
    pub(crate) waste_limit: Option<u64>,
}

impl From<u32> for Cost {
    fn from(calls: u32) -> Self {
        Self { calls, ..Self::default() }
    }
}

/// Why something was prefetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Directory,
    Siblings,
    Tree,
    History,
    Refresh,
    ReadAhead,
    /// The next members of a series. A job of random opens cannot spend their allowance.
    InOrder,
    /// The blocks around a miss. Sequential readers, who use all that is read ahead, do not pay for them.
    AroundMiss,
    /// What is expected to be read of a file that is being opened. They do not pay for that either.
    OpenedHead,
}

impl Mechanism {
    pub(crate) fn is_siblings(self) -> bool {
        matches!(self, Self::Siblings | Self::InOrder)
    }
}

/// The metric labels, in the order of [`Mechanism`].
const LABELS: [&str; 9] =
    ["directory", "siblings", "tree", "history", "refresh", "readahead", "siblings", "readahead", "readahead"];

/// Totals of the objects, listings and chunks that were prefetched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefetchTotals {
    pub issued: u64,
    pub used: u64,
    pub wasted: u64,
}

/// What was prefetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Item {
    Metadata(Key),
    Listing(Key),
    /// A dentry in this directory.
    Name(Key),
    /// A small file's data, which was fetched for an expected open.
    Head(Key),
    /// A chunk or part of a large file, by its index.
    Chunk(Key, u32),
    /// A fact, by a hash of its kind.
    Fact(Key, u32),
}

impl Item {
    /// The items that a use of an object with these needs benefits from.
    pub(crate) fn used_by(key: Key, needs: Needs) -> impl Iterator<Item = Self> {
        let listing = needs.has(Needs::LISTING | Needs::SEARCH).then_some(Self::Listing(key));
        let (head, name) =
            (needs.has(Needs::DATA).then_some(Self::Head(key)), needs.has(Needs::ALL_NAMES).then_some(Self::Name(key)));
        [Some(Self::Metadata(key)), head, name, listing].into_iter().flatten()
    }
}

#[derive(Debug)]
struct Outstanding {
    mechanism: Mechanism,
    cost: Cost,
    issued: Instant,
}

#[derive(Debug)]
struct Accounts {
    outstanding: HashMap<Item, Outstanding>,
    credit: u32,
    allowances: [Allowance; LABELS.len()],
    /// How many more validations may be prefetched for opens.
    validations: u32,
    is_sweeping: bool,
}

impl Accounts {
    fn repay(&mut self, mechanism: Mechanism, bytes: u64, reward: u32) {
        // A block around a miss saves a whole round trip, and no more than that carries was guessed.
        let earned =
            if mechanism == Mechanism::AroundMiss { u64::from(reward) * bytes } else { bytes + bytes / USE_SHARE };
        self.allowances[mechanism as usize].earn(earned);
    }
}

#[derive(Debug)]
struct Outcomes {
    issued: Count,
    used: Count,
    wasted: Count,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    accounts: Mutex<Accounts>,
    counters: [Outcomes; LABELS.len()],
}

impl Ledger {
    /// `capacity` is the size of the node's cache in bytes.
    pub(crate) fn new(export: &str, capacity: u64) -> Arc<Self> {
        let counters = LABELS.map(|mechanism| {
            let count = |name: &'static str| {
                Count::new(counter!(name, "export" => export.to_owned(), "mechanism" => mechanism))
            };
            Outcomes {
                issued: count("forebay_prefetch_issued_total"),
                used: count("forebay_prefetch_used_total"),
                wasted: count("forebay_prefetch_wasted_total"),
            }
        });
        let share = (capacity as f64 / FULL_ALLOWANCE_CAPACITY as f64).min(1.0).powi(2);
        let allowances = std::array::from_fn(|index| {
            let max = if index == Mechanism::AroundMiss as usize { AROUND_MISS_MAX } else { ALLOWANCE_MAX };
            Allowance::new(((max as f64 * share) as u64).max(ALLOWANCE_MIN), Instant::now())
        });
        let accounts = Accounts {
            outstanding: HashMap::new(),
            credit: CREDIT_MAX,
            allowances,
            validations: VALIDATIONS_MAX,
            is_sweeping: false,
        };
        Arc::new(Self { accounts: Mutex::new(accounts), counters })
    }

    /// Records a prefetch, or returns `false` if the credit does not cover it. An outstanding prefetch of the same item
    /// was wasted.
    pub(crate) fn issue(self: &Arc<Self>, item: Item, mechanism: Mechanism, cost: impl Into<Cost>) -> bool {
        let (cost, mut accounts) = (cost.into(), self.accounts.lock());
        let Some(credit) = accounts.credit.checked_sub(cost.calls) else { return false };
        let allowance = &mut accounts.allowances[mechanism as usize];
        if cost.waste_limit.is_some_and(|limit| !allowance.covers(cost.bytes, limit, Instant::now())) {
            return false;
        }
        allowance.spend(cost.bytes);
        accounts.credit = credit;
        self.counters[mechanism as usize].issued.increment(1);
        if let Some(earlier) =
            accounts.outstanding.insert(item, Outstanding { mechanism, cost, issued: Instant::now() })
        {
            self.counters[earlier.mechanism as usize].wasted.increment(1);
        }
        if !std::mem::replace(&mut accounts.is_sweeping, true) {
            let ledger = self.clone();
            tokio::spawn(permanent("the accounting of prefetches", async move {
                while ledger.sweep(Instant::now()) {
                    tokio::time::sleep(SWEEP_INTERVAL).await;
                }
            }));
        }
        true
    }

    pub(crate) fn is_outstanding(&self, item: Item) -> bool {
        self.accounts.lock().outstanding.contains_key(&item)
    }

    /// Records a client's use. Returns the mechanism of the last item that was outstanding, if any was.
    pub(crate) fn record_use(&self, items: impl IntoIterator<Item = Item>) -> Option<Mechanism> {
        let mut accounts = self.accounts.lock();
        let mut last = None;
        for item in items {
            if let Some(Outstanding { mechanism, cost, .. }) = self.take_used(&mut accounts, item) {
                accounts.repay(mechanism, cost.bytes, REWARD);
                last = Some(mechanism);
            }
        }
        last
    }

    /// Records the first read of `bytes` of a chunk or part, which repays only those.
    pub(crate) fn record_read(&self, item: Item, mechanism: Mechanism, bytes: u64, load: SourceLoad) {
        let mut accounts = self.accounts.lock();
        self.take_used(&mut accounts, item);
        accounts.repay(mechanism, bytes, if load.is_near() { NEAR_REWARD } else { REWARD });
    }

    fn take_used(&self, accounts: &mut Accounts, item: Item) -> Option<Outstanding> {
        let used = accounts.outstanding.remove(&item)?;
        accounts.credit = (accounts.credit + REWARD * used.cost.calls).min(CREDIT_MAX);
        self.counters[used.mechanism as usize].used.increment(1);
        Some(used)
    }

    /// Records that a prefetch has failed, or has expired before its use.
    pub(crate) fn record_failure(&self, item: Item) {
        if let Entry::Occupied(entry) = self.accounts.lock().outstanding.entry(item) {
            self.counters[entry.remove().mechanism as usize].wasted.increment(1);
        }
    }

    /// A miss earns the cost of a call, so useless speculation at most doubles the load that clients cause.
    pub(crate) fn record_miss(&self) {
        let mut accounts = self.accounts.lock();
        accounts.credit = (accounts.credit + CALL_COST).min(CREDIT_MAX);
    }

    /// Records that data was fetched because a client needed it.
    pub(crate) fn record_demand(&self, bytes: u64, now: Instant) {
        for allowance in &mut self.accounts.lock().allowances {
            allowance.end_pause(now);
            allowance.earn(bytes / MISS_SHARE);
        }
    }

    pub(crate) fn record_open(&self) {
        let mut accounts = self.accounts.lock();
        accounts.validations = (accounts.validations + VALIDATIONS_PER_OPEN).min(VALIDATIONS_MAX);
    }

    /// Whether opens have paid for this many more validations, which are then deducted.
    pub(crate) fn take_validations(&self, count: u32) -> bool {
        let mut accounts = self.accounts.lock();
        accounts.validations.checked_sub(count).inspect(|left| accounts.validations = *left).is_some()
    }

    /// Counts overdue prefetches as wasted. Returns whether any remain outstanding.
    fn sweep(&self, now: Instant) -> bool {
        let mut accounts = self.accounts.lock();
        let is_overdue = |_: &Item, it: &mut Outstanding| now.saturating_duration_since(it.issued) >= USE_TIMEOUT;
        for (_, overdue) in accounts.outstanding.extract_if(is_overdue) {
            self.counters[overdue.mechanism as usize].wasted.increment(1);
        }
        accounts.outstanding.shrink_to_fit();
        accounts.is_sweeping = !accounts.outstanding.is_empty();
        accounts.is_sweeping
    }

    pub(crate) fn totals(&self) -> PrefetchTotals {
        let sum = |select: fn(&Outcomes) -> &Count| self.counters.iter().map(|outcomes| select(outcomes).sum()).sum();
        PrefetchTotals { issued: sum(|it| &it.issued), used: sum(|it| &it.used), wasted: sum(|it| &it.wasted) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_export_wastes_only_a_share_of_its_misses_however_rarely_it_speculates() {
        let (ledger, start, mut wasted) = (Ledger::new("/x", 256 << 20), Instant::now(), 0);
        for second in 0..1_000 {
            let now = start + Duration::from_secs(second);
            ledger.record_demand(CHUNK, now);
            let allowance = &mut ledger.accounts.lock().allowances[Mechanism::AroundMiss as usize];
            while second % 5 == 0 && allowance.covers(CHUNK, u64::MAX, now) {
                allowance.spend(CHUNK);
                wasted += 1;
            }
        }
        assert_eq!(wasted, AROUND_MISS_MAX / 64 / CHUNK + 995 / MISS_SHARE);
    }

    #[tokio::test]
    async fn unused_prefetches_exhaust_the_credit_and_are_counted_as_wasted() {
        let ledger = Ledger::new("/x", 0);
        let mut items = (0..).map(|number: u128| Item::Head(number.into()));
        let mut issue_all =
            || items.by_ref().take_while(|item| ledger.issue(*item, Mechanism::Siblings, CALL_COST)).count();
        assert_eq!(issue_all(), 4_096);
        ledger.record_miss();
        assert_eq!(issue_all(), 1);
        let first = Key::from(0);
        assert_eq!(ledger.record_use(Item::used_by(first, Needs::METADATA)), None, "a stat does not use data");
        assert_eq!(ledger.record_use(Item::used_by(first, Needs::OPEN)), Some(Mechanism::Siblings));
        assert_eq!(issue_all(), 4);
        assert!(ledger.sweep(Instant::now()) && !ledger.sweep(Instant::now() + USE_TIMEOUT));
        assert_eq!(ledger.totals(), PrefetchTotals { issued: 4_101, used: 1, wasted: 4_100 });
    }
}
