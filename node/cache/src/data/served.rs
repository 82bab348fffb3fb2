//! Counts each byte that clients read once in the cluster, so that the hit ratio is 1 − source bytes / client bytes.
//!
//! A byte is counted by the first node that has it for a client: when it arrives from the source, or else when it is sent
//! from the cache to a client or a peer. Data that has been counted on its way leaves a credit, and that many of the next
//! bytes that the node sends of the same shard of files are not counted. Warming counts nothing.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use forebay_telemetry::trace::note_tier;
use parking_lot::Mutex;

use super::DataCache;

/// More than is ever fetched ahead of clients. The rest was wasted, and must not hide the hits of later jobs.
const CREDIT_MAX: u64 = 512 << 20;
/// Nor must what is left this long after the last fetch.
const CREDIT_TTL: Duration = Duration::from_secs(60);

/// Where data that a node sends comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Ram,
    Nvme,
    Peer,
    Source,
}

#[derive(Debug, Default)]
pub(super) struct Credit {
    /// The bytes, and when they have last grown.
    balance: Mutex<Option<(u64, Instant)>>,
    has_balance: AtomicBool,
}

impl Credit {
    fn add(&self, bytes: u64) {
        let (mut balance, now) = (self.balance.lock(), Instant::now());
        let before = balance.filter(|(_, at)| now - *at < CREDIT_TTL).map_or(0, |(before, _)| before);
        *balance = Some(((before + bytes).min(CREDIT_MAX), now));
        self.has_balance.store(true, Relaxed);
    }

    /// Returns what the credit does not cover.
    #[inline]
    fn deduct(&self, bytes: u64) -> u64 {
        if !self.has_balance.load(Relaxed) {
            return bytes;
        }
        let mut balance = self.balance.lock();
        let current = balance.filter(|(_, at)| at.elapsed() < CREDIT_TTL);
        *balance = current.filter(|(left, _)| *left > bytes).map(|(left, at)| (left - bytes, at));
        self.has_balance.store(balance.is_some(), Relaxed);
        bytes.saturating_sub(current.map_or(0, |(left, _)| left))
    }
}

impl DataCache {
    /// Counts data that the source has sent for the clients of any node.
    pub(super) fn count_source(&self, file: u128, bytes: u64) {
        self.context.counters.source_bytes.increment(bytes);
        self.add_credit(file, bytes);
    }

    /// Records that some node has counted data of a file that this one is going to send.
    pub(super) fn add_credit(&self, file: u128, bytes: u64) {
        self.credit.of(file).add(bytes);
    }

    /// Counts data that is sent to a client, or with [`Origin::Peer`] to a peer.
    #[inline]
    pub(crate) fn count_sent(&self, file: u128, origin: Origin, bytes: u64) {
        let counters = &self.context.counters;
        let (counter, tier) = match origin {
            Origin::Ram => (&counters.ram_bytes, "ram"),
            Origin::Nvme => (&counters.nvme_bytes, "nvme"),
            Origin::Peer => (&counters.peer_bytes, "peer"),
            // Beyond the credit, this reader has joined the fetch of another.
            Origin::Source => (&counters.ram_bytes, "source"),
        };
        note_tier(tier);
        counter.increment(self.credit.of(file).deduct(bytes));
    }
}
