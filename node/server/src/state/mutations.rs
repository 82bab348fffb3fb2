//! The mutations that this node has in flight to its sources.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
    time::Instant,
};

use forebay_percore::Sharded;
use forebay_vfs::mutation::{MutationLease, Permit};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::files::Export;

/// Which mutations a caller waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selection {
    /// Those whose permit has expired.
    Expired,
    /// Those of the NFSv3 client whose machine name has this hash.
    OfClient(u64),
}

/// What is in flight.
#[derive(Debug)]
pub(crate) enum Mutation {
    /// One attempt, which may reach the source.
    Attempt(Permit),
    /// A call of this NFSv3 client, with all its attempts and the waits between them.
    Call(u64),
}

#[derive(Debug)]
struct Entry {
    export: Arc<Export>,
    mutation: Mutation,
    /// As [`Mutations::horizon`].
    began: u64,
}

/// The mutations that have begun on some threads.
#[derive(Debug, Default)]
struct Shard {
    /// The last number, and the mutations by theirs.
    in_flight: Mutex<(u64, HashMap<u64, Entry>)>,
    ended: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Mutations {
    pub(crate) lease: Arc<MutationLease>,
    shards: Sharded<Shard>,
}

/// A mutation is in flight until this is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a> {
    shard: &'a Shard,
    number: u64,
}

impl Mutations {
    pub(crate) fn begin(&self, export: Arc<Export>, mutation: Mutation) -> InFlight<'_> {
        let shard = self.shards.own();
        let (last, entries) = &mut *shard.in_flight.lock();
        *last += 1;
        entries.insert(*last, Entry { export, mutation, began: self.horizon() });
        InFlight { shard, number: *last }
    }

    /// A time that is not before the start of any mutation that has begun.
    pub(crate) fn horizon(&self) -> u64 {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        ORIGIN.elapsed().as_nanos() as u64
    }

    /// Waits until the selected mutations of an export that had begun at `horizon` have ended.
    pub(crate) async fn settled(&self, export: &str, selection: Selection, horizon: u64) {
        let is_selected = |entry: &Entry| match &entry.mutation {
            Mutation::Attempt(permit) => selection == Selection::Expired && !permit.is_valid(),
            Mutation::Call(client) => selection == Selection::OfClient(*client),
        };
        let is_awaited = |entry: &Entry| entry.began <= horizon && entry.export.name == export && is_selected(entry);
        let awaited = |shard: &Shard| shard.in_flight.lock().1.values().any(is_awaited);
        while let Some(shard) = self.shards.iter().find(|shard| awaited(shard)) {
            let ended = shard.ended.notified();
            if awaited(shard) {
                ended.await;
            }
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.shard.in_flight.lock().1.remove(&self.number);
        self.shard.ended.notify_waiters();
    }
}
