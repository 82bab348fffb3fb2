//! The memory for calls and replies on all connections together.
//!
//! A connection reads a large call only once it has a reservation, so at the limit TCP holds writers back. Replies cannot
//! be reserved, because many READs may wait for one chunk. Readers are slowed as the queues of replies grow.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use forebay_pages::{Account, Charge};
use forebay_proto::limits::IO_MAX;
use futures_util::future::BoxFuture;
use metrics::{Counter, counter};
use parking_lot::Mutex;

use crate::state::fair_share::{Claim, Pool};

/// The budget of a node with little RAM. Its share for one export fills 10 Gbit/s at 70 ms.
pub(crate) const BUDGET_DEFAULT: usize = 256 << 20;
/// Room for several of the largest records.
const BUDGET_MIN: usize = 64 << 20;
/// Calls up to this size need no reservation. They are limited by their number.
pub(crate) const UNRESERVED_MAX: usize = 8 << 10;
/// The size of a READ result while the queues of replies are full.
pub(crate) const SHORT_READ: u32 = 64 << 10;
/// The same for a connection whose earlier replies are still queued. Each may have many READs waiting.
pub(crate) const SHORTEST_READ: u32 = 4 << 10;
/// Maximum number of waiting calls per connection. It equals a session's slots, so that calls for a hung source leave
/// room for others. Calls that need not wait are not counted.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 128;
/// While more calls than this wait on all connections together, each connection is limited to
/// [`CALLS_IN_FLIGHT_CONGESTED`]. Each call may produce a megabyte, whether or not its peer reads replies.
const ALL_CALLS_IN_FLIGHT_MAX: usize = 2048;
const CALLS_IN_FLIGHT_CONGESTED: usize = 16;
/// The same while the waiting calls also take more memory than a sixth of the budget.
const CALLS_IN_FLIGHT_MIN: usize = 4;
/// Approximately the state of a READ that waits for the source, and of its fetch.
const WAITING_CALL_BYTES: usize = 16 << 10;
/// Limit on the record bytes of a connection's running calls, enough for the parallel WRITEs of a fast client.
pub(crate) const CALL_BYTES_MAX: usize = 24 << 20;

#[derive(Debug)]
pub(crate) struct Memory {
    budget: AtomicUsize,
    /// The records of large calls.
    calls: Account,
    /// A child of `calls` for each export that connections write to, and each node that they relay to.
    destinations: Mutex<Vec<(u64, Account)>>,
    /// Divides the reserved memory among exports, so that the calls for a hung source never take all of it.
    pub(crate) shares: Arc<Pool>,
    /// The state of the calls that wait.
    waiting: Account,
    /// The outputs of all connections.
    pub(crate) replies: Account,
    /// The chunks that READs keep while they wait for their next one.
    held: Account,
    waits: Counter,
    pub(crate) short_reads: Counter,
}

impl Memory {
    pub(crate) fn new(bytes: usize) -> Self {
        let (budget, calls, destinations, shares, waiting, replies, held) = Default::default();
        let (waits, short_reads) =
            (counter!("forebay_nfs_memory_waits_total"), counter!("forebay_nfs_short_reads_total"));
        let memory = Self { budget, calls, destinations, shares, waiting, replies, held, waits, short_reads };
        memory.set_budget(bytes);
        memory
    }
}

/// The limit on a connection's waiting calls besides mutations, while `waiting` calls wait on all connections of a node with
/// this memory budget.
fn calls_per_connection(waiting: usize, budget: usize) -> usize {
    match waiting {
        ..=ALL_CALLS_IN_FLIGHT_MAX => CALLS_IN_FLIGHT_MAX,
        _ if waiting * WAITING_CALL_BYTES <= budget / 6 => CALLS_IN_FLIGHT_CONGESTED,
        _ => CALLS_IN_FLIGHT_MIN,
    }
}

impl Memory {
    fn set_budget(&self, bytes: usize) {
        // The allocator rounds the buffer of a large call, or a chunk, up by a quarter.
        let usable = bytes / 5 * 4;
        self.budget.store(bytes, Ordering::Relaxed);
        self.calls.set_limit(usable / 5 * 3);
        self.replies.set_limit(usable - self.calls.limit());
        self.held.set_limit(self.replies.limit() / 2);
    }

    /// Reserves memory for a call on a connection with this destination, or returns a future that will.
    pub(crate) fn reserve(&self, destination: u64, bytes: usize) -> Result<Charge, BoxFuture<'static, Charge>> {
        let account = self.account_of(destination);
        account.try_charge(bytes).ok_or_else(|| {
            self.waits.increment(1);
            Box::pin(async move { account.charge(bytes).await }) as _
        })
    }

    fn account_of(&self, destination: u64) -> Account {
        let mut destinations = self.destinations.lock();
        if let Some((_, account)) = destinations.iter().find(|(number, _)| *number == destination) {
            return account.clone();
        }
        destinations.retain(|(_, account)| account.is_shared());
        let account = self.calls.child(self.for_one_destination());
        destinations.push((destination, account.clone()));
        account
    }

    /// A call's claim on [`Memory::shares`]. That leaves a fifth of what its destination may reserve to the calls that
    /// wait for their share.
    pub(crate) fn claim(&self, bytes: usize) -> Claim {
        Claim { weight: bytes, capacity: self.for_one_destination() }
    }

    fn for_one_destination(&self) -> usize {
        self.calls.limit() / 6 * 5
    }

    /// `None` if too many chunks are held. They shorten no other READ, because a source can hang.
    pub(crate) fn hold_chunk(&self) -> Option<Charge> {
        self.held.try_charge(IO_MAX as usize)
    }

    pub(crate) fn count_waiting_call(&self) -> Charge {
        self.waiting.force(WAITING_CALL_BYTES)
    }

    /// Counts each megabyte after the first of a running call's results as another waiting call.
    pub(crate) fn count_results(&self, bytes: usize) -> Option<Charge> {
        let extra = (bytes / IO_MAX as usize).saturating_sub(1);
        (extra > 0).then(|| self.waiting.force(extra * WAITING_CALL_BYTES))
    }

    /// How many calls besides mutations may wait on each connection.
    pub(crate) fn waiting_calls_max(&self) -> usize {
        calls_per_connection(self.waiting.used() / WAITING_CALL_BYTES, self.budget.load(Ordering::Relaxed))
    }

    /// Whether each connection may queue only one reply.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.replies.used() > self.replies.limit() / 2
    }

    /// Whether READs return at most [`SHORT_READ`].
    pub(crate) fn shortens_reads(&self) -> bool {
        self.replies.used() > self.replies.limit()
    }
}

/// The budget of a node with this RAM cache and this memory limit.
pub fn memory_budget(ram_cache: u64, limit: u64) -> usize {
    let budget = (ram_cache / 16).max(BUDGET_DEFAULT as u64).min(limit / 4);
    usize::try_from(budget).unwrap_or(BUDGET_DEFAULT).max(BUDGET_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_reads_of_500_clients_are_limited_by_the_memory_of_a_small_node_only() {
        let admitted = |budget| {
            let mut waiting = 0;
            for call in (0..500).flat_map(|_| 0..16) {
                waiting += usize::from(call < calls_per_connection(waiting, budget));
            }
            waiting
        };
        assert!((2_048..4_096).contains(&admitted(256 << 20)));
        assert_eq!(admitted(1 << 30), 500 * 16);
    }
}
