//! The accounts of speculation: what was prefetched, whether clients used it, and how much more may be prefetched.
//!
//! Invariant: every issued prefetch is counted once as used or wasted, within [`USE_TIMEOUT`] and one sweep.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use forebay_percore::Sharded;
use forebay_telemetry::{metrics::Count, panics::permanent};
use forebay_vfs::Machine;
use metrics::counter;
use parking_lot::{Mutex, MutexGuard};

use super::{
    allowance::{Allowance, Waiting},
    marks::Needs,
};
use crate::{CHUNK, key::Key};

/// A prefetch that no client has used for this long is wasted.
const USE_TIMEOUT: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Costs are in units of one object in a batch of attributes. A call to the source costs this many.
pub(crate) const CALL_COST: u32 = 8;
/// The price of such a unit, in bytes of data.
const UNIT_PRICE: u64 = 2 << 10;
/// The limit of debt for metadata, in calls.
const METADATA_CALLS: u32 = 4_096;
/// Data that misses earns `1 / MISS_SHARE` of its price, with which a client finds out whether its guesses have become right.
const MISS_SHARE: u64 = 64;

/// A validation for a close-to-open OPEN is worthless after a second. Each open pays for this many, up to a maximum.
const VALIDATIONS_PER_OPEN: u32 = 3;
const VALIDATIONS_MAX: u32 = 512;

/// A prediction that has waited this long for its turn is dropped.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cost of a READ of up to a chunk, within a batch of siblings. 64 KiB cost as much as a call.
pub(crate) fn data_cost(bytes: u64) -> u32 {
    CALL_COST + (bytes.min(CHUNK) >> 13) as u32
}

/// What a guess is charged. Data has an allowance of its own, so that its waste does not end the far cheaper guesses of
/// metadata.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Price {
    is_data: bool,
    bytes: u64,
}

impl Price {
    pub(crate) fn of_metadata(cost: u32) -> Self {
        Self { is_data: false, bytes: u64::from(cost) * UNIT_PRICE }
    }

    pub(crate) fn of_blocks(bytes: u64) -> Self {
        Self { is_data: true, bytes }
    }

    pub(crate) fn of_small_file(size: u64) -> Self {
        Self::of_blocks(Self::of_metadata(CALL_COST).bytes + size)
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
}

/// The metric labels, in the order of [`Mechanism`].
const LABELS: [&str; 6] = ["directory", "siblings", "tree", "history", "refresh", "readahead"];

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
    client: Machine,
    price: Price,
    issued: Instant,
}

#[derive(Debug)]
struct Accounts {
    metadata: Allowance,
    data: Allowance,
    is_sweeping: bool,
}

impl Accounts {
    fn allowance(&mut self, price: Price) -> &mut Allowance {
        if price.is_data { &mut self.data } else { &mut self.metadata }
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
    /// By object, so that a use of what was not prefetched takes no lock of the whole export. Locked after `accounts`.
    outstanding: Sharded<Mutex<HashMap<Item, Outstanding>>>,
    /// How many more validations may be prefetched for opens.
    validations: AtomicU32,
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
        let accounts = Accounts {
            metadata: Allowance::of_metadata(Price::of_metadata(METADATA_CALLS * CALL_COST).bytes, Instant::now()),
            data: Allowance::of_data(capacity, Instant::now()),
            is_sweeping: false,
        };
        let (outstanding, validations) = (Sharded::default(), VALIDATIONS_MAX.into());
        Arc::new(Self { accounts: Mutex::new(accounts), outstanding, validations, counters })
    }

    fn outstanding(&self, item: Item) -> MutexGuard<'_, HashMap<Item, Outstanding>> {
        use Item::{Chunk, Fact, Head, Listing, Metadata, Name};
        let (Metadata(key) | Listing(key) | Name(key) | Head(key) | Chunk(key, _) | Fact(key, _)) = item;
        self.outstanding.of(key.into()).lock()
    }

    /// Records a prefetch for a client, or returns `false` if the [allowance](super::allowance) does not cover its price.
    /// An outstanding prefetch of the same item was wasted.
    pub(crate) fn issue(
        self: &Arc<Self>,
        (item, mechanism): (Item, Mechanism),
        (client, mut price): (Machine, Price),
        waiting: impl FnOnce() -> Waiting,
    ) -> bool {
        let (mut accounts, now) = (self.accounts.lock(), Instant::now());
        if !accounts.allowance(price).spend(client, price.bytes, waiting, now) {
            return false;
        }
        self.counters[mechanism as usize].issued.increment(1);
        let mut outstanding = self.outstanding(item);
        if let Some(earlier) = outstanding.get(&item) {
            self.counters[earlier.mechanism as usize].wasted.increment(1);
            // The pages of a listing, and the batches of a directory's names, are rewarded together.
            if matches!(item, Item::Listing(_) | Item::Name(_)) && earlier.client == client {
                price.bytes += earlier.price.bytes;
            }
        }
        outstanding.insert(item, Outstanding { mechanism, client, price, issued: now });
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
        self.outstanding(item).contains_key(&item)
    }

    /// Records a client's use. Returns the mechanism of the last item that was outstanding, if any was.
    pub(crate) fn record_use(&self, items: impl IntoIterator<Item = Item>) -> Option<Mechanism> {
        let (mut accounts, mut last) = (None, None);
        for item in items {
            if let Some(Outstanding { mechanism, client, price, .. }) = self.take_used(item) {
                let accounts = accounts.get_or_insert_with(|| self.accounts.lock());
                accounts.allowance(price).reward(client, price.bytes, Instant::now());
                last = Some(mechanism);
            }
        }
        last
    }

    /// Records the first read of some of a chunk or part, which rewards only the price of those blocks.
    pub(crate) fn record_read(&self, item: Item, client: Machine, bytes: u64) {
        self.take_used(item);
        self.accounts.lock().data.reward(client, bytes, Instant::now());
    }

    fn take_used(&self, item: Item) -> Option<Outstanding> {
        let used = self.outstanding(item).remove(&item)?;
        self.counters[used.mechanism as usize].used.increment(1);
        Some(used)
    }

    /// Records that a prefetch has failed, or has expired before its use.
    pub(crate) fn record_failure(&self, item: Item) {
        if let Some(failed) = self.outstanding(item).remove(&item) {
            self.counters[failed.mechanism as usize].wasted.increment(1);
        }
    }

    /// Records that a client has had to fetch something. Metadata earns its price, so useless speculation at most doubles
    /// the calls that clients cause.
    pub(crate) fn record_miss(&self, client: Machine, price: Price) {
        let earned = if price.is_data { price.bytes / MISS_SHARE } else { price.bytes };
        self.accounts.lock().allowance(price).earn(client, earned, Instant::now());
    }

    pub(crate) fn record_open(&self) {
        let add = |left| (left < VALIDATIONS_MAX).then(|| VALIDATIONS_MAX.min(left + VALIDATIONS_PER_OPEN));
        let _ = self.validations.fetch_update(Relaxed, Relaxed, add);
    }

    /// Whether opens have paid for this many more validations, which are then deducted.
    pub(crate) fn take_validations(&self, count: u32) -> bool {
        self.validations.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(count)).is_ok()
    }

    /// Counts overdue prefetches as wasted. Returns whether anything remains for a later sweep.
    fn sweep(&self, now: Instant) -> bool {
        let mut accounts = self.accounts.lock();
        let is_overdue = |_: &Item, it: &mut Outstanding| now.saturating_duration_since(it.issued) >= USE_TIMEOUT;
        accounts.is_sweeping = accounts.metadata.sweep(now) | accounts.data.sweep(now);
        for mut outstanding in self.outstanding.iter().map(Mutex::lock) {
            for (_, overdue) in outstanding.extract_if(is_overdue) {
                self.counters[overdue.mechanism as usize].wasted.increment(1);
            }
            outstanding.shrink_to_fit();
            accounts.is_sweeping |= !outstanding.is_empty();
        }
        accounts.is_sweeping
    }

    pub(crate) fn totals(&self) -> PrefetchTotals {
        let sum = |select: fn(&Outcomes) -> &Count| self.counters.iter().map(|outcomes| select(outcomes).sum()).sum();
        PrefetchTotals { issued: sum(|it| &it.issued), used: sum(|it| &it.used), wasted: sum(|it| &it.wasted) }
    }
}

#[cfg(test)]
mod tests {
    use forebay_vfs::remote::SourceLoad;

    use super::*;

    #[tokio::test]
    async fn unused_prefetches_exhaust_the_allowance_and_are_counted_as_wasted() {
        let (ledger, client) = (Ledger::new("/x", 1 << 40), Machine::default());
        let mut items = (0..).map(|number: u128| (Item::Head(number.into()), Mechanism::Siblings));
        let issue = |item: &_| {
            ledger.issue(*item, (client, Price::of_metadata(CALL_COST)), || Waiting {
                total: Duration::ZERO,
                load: SourceLoad::new(Duration::ZERO, false),
            })
        };
        assert_eq!(items.by_ref().take_while(issue).count(), 4_096);
        ledger.record_miss(client, Price::of_metadata(2 * CALL_COST));
        assert!(issue(&items.next().unwrap()));
        let first = Key::from(0);
        assert_eq!(ledger.record_use(Item::used_by(first, Needs::METADATA)), None, "a stat does not use data");
        assert_eq!(ledger.record_use(Item::used_by(first, Needs::OPEN)), Some(Mechanism::Siblings));
        ledger.sweep(Instant::now() + USE_TIMEOUT);
        assert_eq!(ledger.totals(), PrefetchTotals { issued: 4_097, used: 1, wasted: 4_096 });
    }
}
