//! The memory for calls and replies on all connections together.
//!
//! A connection reads a large call only once it has a reservation, so at the limit TCP holds writers back. Replies cannot
//! be reserved, because many READs may wait for one chunk. Readers are slowed as the queues of replies grow.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use forebay_proto::limits::IO_MAX;
use futures_util::future::BoxFuture;
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    load::{ALL_CALLS, ALL_REPLY_BYTES, calls_per_connection},
    state::fair_share::{Claim, Pool},
};

/// The budget of a node with little RAM. Its share for one export fills 10 Gbit/s at 70 ms.
const BUDGET_DEFAULT: usize = 256 << 20;
/// Room for several of the largest records.
const BUDGET_MIN: usize = 64 << 20;
/// Calls up to this size need no reservation. They are limited by their number.
pub(crate) const UNRESERVED_MAX: usize = 8 << 10;
/// The size of a READ result while the queues of replies are full.
pub(crate) const SHORT_READ: u32 = 64 << 10;
/// The same for a connection whose earlier replies are still queued. Each may have many READs waiting.
pub(crate) const SHORTEST_READ: u32 = 4 << 10;
const KIB: usize = 1024;

/// Memory for one call, released on drop.
pub(crate) struct Reservation([OwnedSemaphorePermit; 2]);

impl Reservation {
    /// Releases what a call of this size does not need.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        for permit in &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(bytes.div_ceil(KIB))));
        }
    }
}

/// A chunk that a READ keeps in memory while it waits for its next one. It counts until it is dropped.
pub(crate) struct HeldChunk<'a>(&'a AtomicUsize);

impl Drop for HeldChunk<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
pub(crate) struct Memory {
    budget: AtomicUsize,
    /// The unreserved memory for calls, in KiB. Reservations are granted in order.
    calls: Arc<Semaphore>,
    /// The part of `calls` that the connections which write to one export, or relay to one node, may reserve. They queue
    /// here, so that other writers do not wait behind them.
    gates: Mutex<Vec<(u64, Arc<Semaphore>)>>,
    /// Divides the reserved memory among exports, so that the calls for a hung source never take all of it.
    pub(crate) shares: Arc<Pool>,
    /// The number of [`HeldChunk`]s.
    held_chunks: AtomicUsize,
    waits: Counter,
    pub(crate) short_reads: Counter,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            budget: AtomicUsize::new(BUDGET_DEFAULT),
            calls: Arc::new(Semaphore::new(for_calls(BUDGET_DEFAULT) / KIB)),
            shares: Arc::default(),
            gates: Mutex::default(),
            held_chunks: AtomicUsize::new(0),
            waits: counter!("forebay_nfs_memory_waits_total"),
            short_reads: counter!("forebay_nfs_short_reads_total"),
        }
    }
}

/// The bytes that fit into a budget. The allocator rounds the buffer of a large call, or a chunk, up by a quarter.
fn usable(budget: usize) -> usize {
    budget / 5 * 4
}

fn for_calls(budget: usize) -> usize {
    usable(budget) / 5 * 3
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(KIB)).unwrap_or(u32::MAX)
}

impl Memory {
    /// The budget of a node with this RAM cache and this memory limit.
    pub(crate) fn budget_for(ram_cache: u64, limit: u64) -> usize {
        let budget = (ram_cache / 16).max(BUDGET_DEFAULT as u64).min(limit / 4);
        usize::try_from(budget).unwrap_or(BUDGET_DEFAULT).max(BUDGET_MIN)
    }

    /// Sets the budget, before any call has reserved part of it.
    pub(crate) fn set_budget(&self, bytes: usize) {
        self.calls.forget_permits(for_calls(self.budget.swap(bytes, Ordering::Relaxed)) / KIB);
        self.calls.add_permits(for_calls(bytes) / KIB);
    }

    fn budget(&self) -> usize {
        self.budget.load(Ordering::Relaxed)
    }

    /// Reserves memory for a call on a connection with this destination, or returns a future that will.
    pub(crate) fn reserve(
        &self,
        destination: u64,
        bytes: usize,
    ) -> Result<Reservation, BoxFuture<'static, Reservation>> {
        let (gate, calls, permits) = (self.gate(destination), self.calls.clone(), permits(bytes));
        let passed = gate.clone().try_acquire_many_owned(permits).ok();
        let reserved = passed.is_some().then(|| calls.clone().try_acquire_many_owned(permits).ok()).flatten();
        match (passed, reserved) {
            (Some(passed), Some(reserved)) => Ok(Reservation([passed, reserved])),
            (passed, _) => {
                self.waits.increment(1);
                let acquire = move |semaphore: Arc<Semaphore>| async move {
                    semaphore.acquire_many_owned(permits).await.expect("the semaphore is never closed")
                };
                Err(Box::pin(async move {
                    let passed = match passed {
                        Some(passed) => passed,
                        None => acquire(gate).await,
                    };
                    Reservation([passed, acquire(calls).await])
                }))
            }
        }
    }

    fn gate(&self, destination: u64) -> Arc<Semaphore> {
        let mut gates = self.gates.lock();
        if let Some((_, gate)) = gates.iter().find(|(number, _)| *number == destination) {
            return gate.clone();
        }
        gates.retain(|(_, gate)| Arc::strong_count(gate) > 1);
        let gate = Arc::new(Semaphore::new(self.for_one_export() / KIB));
        gates.push((destination, gate.clone()));
        gate
    }

    fn for_one_export(&self) -> usize {
        for_calls(self.budget()) / 6 * 5
    }

    /// A call's claim on [`Memory::shares`]. That leaves a fifth of the gate to the calls that wait for their share.
    pub(crate) fn claim(&self, bytes: usize) -> Claim {
        Claim { weight: bytes, capacity: self.for_one_export() }
    }

    fn for_replies(&self) -> usize {
        usable(self.budget()) - for_calls(self.budget())
    }

    /// `None` if held chunks take half as much as replies may. They shorten no other READ, because a source can hang.
    pub(crate) fn hold_chunk(&self) -> Option<HeldChunk<'_>> {
        let (before, held) = (self.held_chunks.fetch_add(1, Ordering::Relaxed), HeldChunk(&self.held_chunks));
        (before < self.for_replies() / 2 / IO_MAX as usize).then_some(held)
    }

    /// How many calls besides mutations may wait on each connection.
    pub(crate) fn waiting_calls_max(&self) -> usize {
        calls_per_connection(ALL_CALLS.load(Ordering::Relaxed), self.budget())
    }

    /// Whether each connection may queue only one reply.
    pub(crate) fn is_backlogged(&self) -> bool {
        ALL_REPLY_BYTES.load(Ordering::Relaxed) > self.for_replies() / 2
    }

    /// Whether READs return at most [`SHORT_READ`].
    pub(crate) fn shortens_reads(&self) -> bool {
        ALL_REPLY_BYTES.load(Ordering::Relaxed) > self.for_replies()
    }
}
