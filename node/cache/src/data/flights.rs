//! The fetches of blocks that are in flight, and how a range is put together from them and from the cache.
//!
//! Invariant: a fetch begins only for blocks that are neither cached nor in flight, unless its caller reuses nothing.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use forebay_percore::Sharded;
use forebay_store::{
    Cache, ChunkKey, Tier,
    parts::{self, Blocks},
};
use forebay_vfs::SourceError;

use super::Origin;
use crate::single_flight::{self, Flight, SingleFlight};

/// The data that was obtained for a chunk, or for some of it.
#[derive(Clone, Debug)]
pub(super) struct Fetched {
    pub(super) bytes: Bytes,
    /// The bytes are complete, and of the requested version.
    pub(super) matches: bool,
    pub(super) origin: Origin,
}

/// A chunk with a mutation epoch: a fetch that began before a mutation is not joined after it.
pub(super) type Scope = (ChunkKey, u64);
pub(super) type Leader = single_flight::Leader<(Scope, Blocks), Fetched>;

/// What a request takes from earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    /// The blocks that are cached or in flight.
    Blocks,
    /// Only a fetch in flight that has all it wants.
    Nothing,
}

type Shard = SingleFlight<(Scope, Blocks), Fetched>;

#[derive(Default)]
pub(super) struct Flights(Sharded<Shard>);

/// The fetches that bring what the cache lacks of some blocks.
pub(super) struct Plan {
    chunk: ChunkKey,
    fetches: Vec<(Blocks, Flight<Fetched>)>,
    /// The blocks of those fetches that the plan has begun.
    pub(super) begun: Blocks,
}

impl Flights {
    fn shard(&self, (chunk, _): Scope) -> &Shard {
        self.0.of(chunk.file)
    }

    /// The fetches in flight for a chunk.
    pub(super) fn of(&self, scope: Scope) -> impl Iterator<Item = (Blocks, Flight<Fetched>)> + use<> {
        let flights = self.shard(scope).within(keys_of(scope));
        flights.into_iter().map(|((_, run), flight)| (run, flight))
    }

    /// Waits until the cache has taken what the fetches for a chunk bring. Readers get the data earlier.
    pub(super) async fn until_cached(&self, scope: Scope) {
        self.shard(scope).until_free(keys_of(scope)).await;
    }

    pub(super) fn blocks_of(&self, scope: Scope) -> Blocks {
        self.of(scope).fold(Blocks::NONE, |all, (run, _)| all | run)
    }

    /// Plans how to get a run of blocks. The caller must make the fetch of each run that it gets a leader for.
    pub(super) fn plan(
        &self,
        cache: &Cache,
        scope: Scope,
        wanted: Blocks,
        reuse: Reuse,
    ) -> (Plan, Vec<(Blocks, Leader)>) {
        let is_useful = |(_, run): &(Scope, Blocks)| match reuse {
            Reuse::Blocks => run.intersects(wanted),
            Reuse::Nothing => run.contains(wanted),
        };
        // A fetch is listed until its data is cached.
        let (fetches, leaders) = self.shard(scope).join_within(keys_of(scope), is_useful, |joined| {
            let missing = joined.iter().fold(wanted, |missing, ((_, run), _)| missing - *run);
            let is_sought = reuse == Reuse::Blocks && !missing.is_empty();
            let held = if is_sought { parts::held(cache, &scope.0) } else { Blocks::NONE };
            (missing - held).runs().map(|run| (scope, run)).collect()
        });
        let leaders: Vec<_> = leaders.into_iter().map(|((_, run), leader)| (run, leader)).collect();
        let fetches = fetches.into_iter().map(|((_, run), flight)| (run, flight)).collect();
        (Plan { chunk: scope.0, fetches, begun: leaders.iter().fold(Blocks::NONE, |all, it| all | it.0) }, leaders)
    }
}

impl Plan {
    /// Whether it relies on another caller's fetch.
    pub(super) fn has_joined(&self) -> bool {
        self.fetches.iter().any(|(run, _)| !self.begun.contains(*run))
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = Blocks> {
        self.fetches.iter().map(|(run, _)| *run)
    }

    /// Waits for the fetches, and returns a range of the chunk. `None` if its cached blocks have been evicted, or if the
    /// pieces would be of different versions.
    pub(super) async fn assemble(
        &self,
        cache: &Arc<Cache>,
        range: &Range<u64>,
    ) -> Result<Option<Fetched>, SourceError> {
        let (mut pieces, mut at) = (Vec::new(), range.start);
        let (mut origin, mut matches) = (None, true);
        while at < range.end {
            let ranges = self.fetches.iter().map(|(run, flight)| (run.range(range.end), *run, flight));
            let piece = match ranges.clone().filter(|it| it.0.contains(&at)).max_by_key(|it| it.0.end) {
                Some((covered, run, flight)) => {
                    let (fetched, wanted) = (flight.clone().await?, at..covered.end);
                    if !fetched.matches && wanted != *range {
                        return Ok(None);
                    }
                    origin = origin.filter(|origin| *origin == Origin::Source).or(Some(fetched.origin));
                    (matches, at) = (fetched.matches, wanted.end);
                    parts::cut(&fetched.bytes, run, &wanted)
                }
                None => {
                    let next = ranges.map(|it| it.0.start).filter(|start| *start > at).min();
                    let wanted = at..next.unwrap_or(range.end);
                    let Some((bytes, _)) = Box::pin(read_cached(cache, &self.chunk, &wanted)).await else {
                        return Ok(None);
                    };
                    at = wanted.end;
                    bytes
                }
            };
            pieces.push(piece);
        }
        let origin = origin.unwrap_or(Origin::Ram);
        Ok(Some(Fetched { bytes: parts::concatenate(pieces), matches, origin }))
    }
}

fn keys_of(scope: Scope) -> RangeInclusive<(Scope, Blocks)> {
    (scope, Blocks::NONE)..=(scope, Blocks::ALL)
}

/// All of a range, from a cached chunk or from its parts.
pub(super) async fn read_cached(cache: &Arc<Cache>, chunk: &ChunkKey, range: &Range<u64>) -> Option<(Bytes, Tier)> {
    parts::read(cache, chunk, range).await.filter(|(bytes, _)| bytes.len() as u64 == range.end - range.start)
}
