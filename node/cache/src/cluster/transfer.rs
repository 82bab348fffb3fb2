//! Transfers of stored chunks between nodes: second copies of reused and pinned data, and the disk of a node that leaves.
//!
//! The sender offers a list. The receiver fetches what it wants at the lowest priority, and responds once that is
//! queued for its disk, and the sender [yields](super::pace) to clients. A transfer is best effort. A late or repeated one is
//! harmless, because the content of a chunk key never changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Handler, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_coherence::coherence::Coherence;
use forebay_meta::state::NodeId;
use forebay_proto::cluster::RingEpoch;
use forebay_store::{Cache, ChunkKey, Claim, Placement, StoredChunk};
use futures_util::{StreamExt as _, future::join_all, stream};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    layout::{CrossZoneMeter, Layout, Place, place_of},
    pace::Pace,
    search::{Holdings, HoldingsService},
    transport::{ChunkPeers, PeerFetch},
};

/// The most chunks in one offer.
const OFFER_CHUNKS: usize = 512;
/// The chunks that a receiver fetches concurrently. Senders share them.
const CONCURRENT_FETCHES: usize = 8;
/// An offer gets more than its share if it would otherwise take more round trips than this, and might time out.
const OFFER_ROUND_TRIPS: usize = 32;
/// The time between two searches for chunks that need a copy. They also take at most `1 / SCAN_SHARE` of a core.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const SCAN_SHARE: u32 = 100;
/// Copies follow a new ring after this long, so that a restart moves nothing.
const RING_SETTLING: Duration = Duration::from_secs(60);
/// They follow after this long even if the ring keeps changing.
const RING_SETTLING_MAX: Duration = Duration::from_secs(300);
/// A node that leaves offers its chunks up to this many times, because receivers may fail or leave too.
const PASSES_MAX: usize = 3;
/// How long a sender waits for the empty offer that measures the load.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pauses before an offer that has failed is repeated.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Offered {
    file: u128,
    version: u64,
    index: u32,
    length: u32,
    export: u64,
    expires: Option<u64>,
    /// The position in [`claims`], so that a later release can add claims. Chunks with an unknown one are skipped.
    claim: u8,
    idle: u16,
}

fn claims(idle: u16) -> [Claim; 4] {
    [Claim::ReadOnce { idle }, Claim::Reused { idle }, Claim::Copy, Claim::HotCopy]
}

impl Offered {
    fn new(chunk: &StoredChunk, claim: Claim) -> Self {
        let (ChunkKey { file, version, index }, &StoredChunk { length, export, expires, .. }) = (chunk.key, chunk);
        let idle = if let Claim::ReadOnce { idle } | Claim::Reused { idle } = claim { idle } else { 0 };
        let claim = claims(idle).iter().position(|known| *known == claim).unwrap_or(0) as u8;
        Self { file, version, index, length, export, expires, claim, idle }
    }

    fn claim(&self) -> Option<Claim> {
        claims(self.idle).get(usize::from(self.claim)).copied()
    }

    fn key(&self) -> ChunkKey {
        ChunkKey { file: self.file, version: self.version, index: self.index }
    }
}

/// The response says for each chunk whether the receiver now stores it. It is `None` if the receiver is leaving too, or
/// could not fetch a chunk that it wanted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Offer(Vec<Offered>);

impl Rpc for Offer {
    const TOPIC: Topic = Topic::Transfers;
    const TIMEOUT: Duration = Duration::from_secs(15);
    type Response = Option<Vec<bool>>;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

/// A chunk of an offer that was accepted.
struct Receipt {
    chunk: Offered,
    is_stored: bool,
}

/// How much of its stores a leaving node has offered to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveProgress {
    pub done_bytes: u64,
    pub bytes: u64,
}

/// A node's end of all transfers.
pub struct Transfers {
    cache: Arc<Cache>,
    peers: Arc<dyn ChunkPeers>,
    coherence: Arc<Coherence>,
    /// The number of calls of [`Transfers::offer_all`]. A later one ends the earlier.
    moves: AtomicU64,
    progress: Mutex<Option<MoveProgress>>,
    is_leaving: AtomicBool,
    /// Has a clone for each offer that this node is receiving.
    receiving: Arc<()>,
    received_bytes: Counter,
    cross_zone: CrossZoneMeter,
}

impl std::fmt::Debug for Transfers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transfers").finish_non_exhaustive()
    }
}

/// The offers of one pass over the stores.
#[derive(Default)]
struct Outbox {
    offers: BTreeMap<NodeId, (Vec<Offered>, u64)>,
    /// The nodes that have failed or refused an offer. They get no more in this pass.
    failed: BTreeSet<NodeId>,
    /// The nodes of an earlier release. Their chunks go to no other node.
    unable: BTreeSet<NodeId>,
    pace: Pace,
}

impl Outbox {
    /// Returns whether the offers should be sent now.
    fn add(&mut self, to: NodeId, chunk: Offered) -> bool {
        if self.unable.contains(&to) {
            return false;
        }
        let (chunks, bytes) = self.offers.entry(to).or_default();
        chunks.push(chunk);
        *bytes += u64::from(chunk.length);
        chunks.len() == OFFER_CHUNKS || *bytes >= self.pace.offer_bytes()
    }
}

/// Decides when second copies follow a changed ring.
#[derive(Default)]
struct Settling {
    /// The layout that the copies follow, and the epoch of the latest ring.
    basis: Option<(Layout, RingEpoch)>,
    /// The times of the first and the latest change that the copies have not followed.
    changes: Option<(Instant, Instant)>,
}

impl Settling {
    /// Records the current layout. If the copies should follow it now, returns the one that they have followed so far.
    fn observe(&mut self, layout: &Layout, now: Instant) -> Option<Layout> {
        let epoch = layout.ring.epoch();
        let (basis, latest) = self.basis.get_or_insert_with(|| (layout.clone(), epoch));
        if std::mem::replace(latest, epoch) != epoch {
            self.changes = Some((self.changes.map_or(now, |(first, _)| first), now));
        }
        self.changes
            .take_if(|(first, latest)| now >= (*latest + RING_SETTLING).min(*first + RING_SETTLING_MAX))
            .map(|_| std::mem::replace(basis, layout.clone()))
    }
}

impl Transfers {
    pub fn new(cache: Arc<Cache>, peers: Arc<dyn ChunkPeers>, coherence: Arc<Coherence>) -> Arc<Self> {
        let (moves, progress) = (AtomicU64::new(0), Mutex::default());
        let (received_bytes, cross_zone) =
            (counter!("forebay_transfer_received_bytes_total"), CrossZoneMeter::new(coherence.clone()));
        Arc::new(Self {
            cache,
            peers,
            coherence,
            moves,
            progress,
            is_leaving: false.into(),
            receiving: Arc::default(),
            received_bytes,
            cross_zone,
        })
    }

    /// The handlers to register, with which other nodes search this one's cache and offer it chunks.
    pub fn handlers(self: &Arc<Self>) -> [(Topic, Arc<dyn Handler>); 2] {
        let holdings = rpc::handler::<Holdings, _>(Arc::new(HoldingsService(self.cache.clone())));
        [(Holdings::TOPIC, holdings), (Offer::TOPIC, rpc::handler::<Offer, _>(self.clone()))]
    }

    /// `None` unless this node is leaving or is moving its data out.
    pub fn progress(&self) -> Option<MoveProgress> {
        *self.progress.lock()
    }

    /// As [`Transfers::copy_out`] for a node that leaves. From then on it accepts no chunks and keeps no copies.
    pub async fn move_out(&self) -> bool {
        self.is_leaving.store(true, Relaxed);
        self.offer_all().await
    }

    /// Passes the stored chunks to the nodes that own them without this one, the most valuable first. Returns whether all
    /// were offered; it does not if the node has begun to leave meanwhile.
    pub async fn copy_out(&self) -> bool {
        let is_complete = !self.is_leaving.load(Relaxed) && self.offer_all().await;
        self.progress.lock().take_if(|_| !self.is_leaving.load(Relaxed));
        is_complete
    }

    async fn offer_all(&self) -> bool {
        let (number, mut outbox) = (self.moves.fetch_add(1, Relaxed) + 1, Outbox::default());
        for _ in 0..PASSES_MAX {
            let (failed_before, mut is_complete) = (outbox.failed.len(), true);
            *self.progress.lock() = Some(MoveProgress { done_bytes: 0, bytes: self.cache.stats().nvme.bytes });
            for batch in self.cache.by_value() {
                let Some(layout) = Layout::of(&self.coherence) else { return false };
                for chunk in batch {
                    let next_owner =
                        layout.next_owner(place_of(chunk.key.file, chunk.key.index), |it| outbox.failed.contains(&it));
                    is_complete &= next_owner.is_some();
                    if let Some(to) = next_owner
                        && outbox.add(to, Offered::new(&chunk, chunk.claim()))
                    {
                        self.advance(&self.send_paced(&mut outbox, to).await);
                    }
                    if self.moves.load(Relaxed) != number {
                        return false;
                    }
                }
                tokio::task::yield_now().await;
            }
            self.advance(&self.send(&mut outbox).await);
            if outbox.failed.len() == failed_before {
                is_complete &= outbox.unable.is_empty();
                self.progress.lock().iter_mut().filter(|_| is_complete).for_each(|it| it.done_bytes = it.bytes);
                return is_complete;
            }
        }
        false
    }

    fn advance(&self, sent: &[Receipt]) {
        let bytes: u64 = sent.iter().map(|it| u64::from(it.chunk.length)).sum();
        self.progress.lock().iter_mut().for_each(|it| it.done_bytes = it.bytes.min(it.done_bytes + bytes));
    }

    /// As [`Transfers::send`] if more offers follow. It then pauses if this node or the receiver `probed` is busy.
    async fn send_paced(&self, outbox: &mut Outbox, probed: NodeId) -> Vec<Receipt> {
        let began = Instant::now();
        let accepted = self.send(outbox).await;
        let sent = Instant::now();
        if !outbox.failed.contains(&probed) {
            // If the node has failed, the next offer finds that.
            let _ =
                rpc::call_with_timeout(&**self.coherence.control(), probed, &Offer(Vec::new()), PROBE_TIMEOUT).await;
            let pause = outbox.pace.record_round(sent - began, sent.elapsed());
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
        accepted
    }

    /// Sends the pending offers, and returns the chunks of those that were accepted.
    async fn send(&self, outbox: &mut Outbox) -> Vec<Receipt> {
        let offer = async |(to, (chunks, _)): (NodeId, (Vec<Offered>, u64))| {
            let (offer, mut pauses) = (Offer(chunks), RETRY_PAUSES.into_iter());
            loop {
                let began = Instant::now();
                let outcome = rpc::call(&**self.coherence.control(), to, &offer).await;
                let is_final = outcome.as_ref().map_or_else(|error| error.is_unknown_topic(), Option::is_some);
                // A node that lets the offer time out would hold up the others again.
                match pauses.next().filter(|_| !is_final && began.elapsed() < Offer::TIMEOUT) {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => break (to, outcome, offer.0),
                }
            }
        };
        let mut accepted = Vec::new();
        for (to, outcome, chunks) in join_all(std::mem::take(&mut outbox.offers).into_iter().map(offer)).await {
            if let Ok(Some(stored)) = outcome {
                accepted.extend(chunks.into_iter().zip(stored).map(|(chunk, is_stored)| Receipt { chunk, is_stored }));
            } else if outcome.as_ref().is_err_and(|error| error.is_unknown_topic()) {
                outbox.unable.insert(to);
            } else {
                tracing::debug!(node = to.0, ?outcome, "a node has not taken the chunks that it was offered");
                outbox.failed.insert(to);
            }
        }
        accepted
    }

    /// Keeps offering the reused and pinned chunks to the other node that should have each. Never returns.
    pub async fn keep_copies(&self) {
        // The era in which the pinned chunks were last offered.
        let mut era = self.cache.era();
        let (mut settling, mut pause) = (Settling::default(), SCAN_INTERVAL);
        loop {
            tokio::time::sleep(pause).await;
            let Some(layout) = Layout::of(&self.coherence).filter(|_| !self.is_leaving.load(Relaxed)) else { continue };
            let earlier = settling.observe(&layout, Instant::now());
            if let Some(earlier) = &earlier {
                self.promote_orphans(&layout, earlier).await;
            }
            let renews_pins = std::mem::replace(&mut era, self.cache.era()) != era;
            let busy = self.offer_copies(&layout, earlier.as_ref(), renews_pins).await;
            pause = SCAN_INTERVAL.max(busy * SCAN_SHARE);
        }
    }

    /// Makes the copies whose stripe owner has left reused chunks again, so that they are offered and get a second copy.
    /// They may be the last ones, so this does not wait for its turn among the offers.
    async fn promote_orphans(&self, layout: &Layout, earlier: &Layout) {
        if earlier.ring.members().iter().all(|(node, _)| layout.ring.contains(*node)) {
            return;
        }
        for batch in self.cache.scan(|chunk| chunk.is_copy) {
            let keys = batch.iter().map(|chunk| &chunk.key);
            keys.filter(|key| !layout.ring.contains(earlier.owner(place_of(key.file, key.index))))
                .for_each(|key| self.cache.promote(key));
            tokio::task::yield_now().await;
        }
    }

    /// The other node that should have a chunk which this one has.
    fn partner(&self, layout: &Layout, place: Place) -> Option<NodeId> {
        Some(layout.owner(place)).filter(|owner| *owner != self.coherence.me()).or_else(|| layout.copy_holder(place))
    }

    /// Offers the chunks that are due, also those whose partner was another in the `earlier` layout. Returns the time
    /// that finding them has taken.
    async fn offer_copies(&self, layout: &Layout, earlier: Option<&Layout>, renews_pins: bool) -> Duration {
        let (mut outbox, mut busy, has_moved) = (Outbox::default(), Duration::ZERO, earlier.is_some());
        let mut batches = self.cache.scan(move |chunk| {
            (!chunk.is_offered || has_moved || chunk.is_pinned && renews_pins) && chunk.copy_claim().is_some()
        });
        loop {
            let began = Instant::now();
            let Some(batch) = batches.next() else { break };
            busy += began.elapsed();
            for chunk in batch {
                let place = place_of(chunk.key.file, chunk.key.index);
                let partner = self.partner(layout, place);
                let is_due = !chunk.is_offered
                    || chunk.is_pinned && renews_pins
                    || earlier.is_some_and(|earlier| self.partner(earlier, place) != partner);
                let partner = partner.filter(|_| is_due);
                if chunk.is_offered == partner.is_some() {
                    self.cache.set_offered(&chunk.key, partner.is_none());
                }
                let is_owner = layout.owner(place) == self.coherence.me();
                let claim = if is_owner { chunk.copy_claim() } else { Some(chunk.claim()) };
                let Some((to, claim)) = partner.filter(|to| !outbox.failed.contains(to)).zip(claim) else { continue };
                if outbox.add(to, Offered::new(&chunk, claim)) {
                    self.record_offered(layout, &self.send_paced(&mut outbox, to).await);
                }
            }
            tokio::task::consume_budget().await;
        }
        self.record_offered(layout, &self.send(&mut outbox).await);
        busy
    }

    /// Marks chunks as offered, and leaves the protection of those that their stripe owner has taken to that node.
    fn record_offered(&self, layout: &Layout, sent: &[Receipt]) {
        let me = self.coherence.me();
        for Receipt { chunk, is_stored } in sent {
            self.cache.set_offered(&chunk.key(), true);
            // A node that is out of the ring, as in a quarantine, owns its chunks again when it returns.
            if !is_stored || !layout.ring.contains(me) || !matches!(chunk.claim(), Some(Claim::Reused { .. })) {
                continue;
            }
            if layout.copy_holder(place_of(chunk.file, chunk.index)) == Some(me) {
                self.cache.demote(&chunk.key());
            } else {
                self.cache.make_spare(&chunk.key());
            }
        }
    }

    /// Returns `false` if the sender has not delivered a chunk that it still has.
    async fn receive(&self, from: NodeId, chunk: Offered) -> bool {
        let (key, Some(claim)) = (chunk.key(), chunk.claim()) else { return true };
        if !self.cache.wants(&key, claim) {
            return true;
        }
        let bytes = match self.cache.peek(&key) {
            Some(bytes) => bytes,
            None => match self.peers.fetch_offered(from, self.coherence.epoch(), key, chunk.length.into()).await {
                PeerFetch::Here(bytes) => {
                    self.received_bytes.increment(bytes.len() as u64);
                    self.cross_zone.count(from, bytes.len());
                    bytes
                }
                fetched => return fetched == PeerFetch::Miss,
            },
        };
        if bytes.len() == chunk.length as usize {
            let placement = Placement { export: chunk.export, durable: true, pinned: false, expires: chunk.expires };
            self.cache.receive(key, bytes, placement, claim).await;
        }
        true
    }
}

#[async_trait]
impl Service<Offer> for Transfers {
    async fn handle(&self, from: NodeId, Offer(chunks): Offer) -> Option<Option<Vec<bool>>> {
        if chunks.len() > OFFER_CHUNKS {
            return None;
        }
        // More fetches would only queue, at the network, the disk or the processors, in front of clients' calls.
        let receiving = self.receiving.clone();
        let share = CONCURRENT_FETCHES / (Arc::strong_count(&receiving) - 1);
        let share = share.max(chunks.len().div_ceil(OFFER_ROUND_TRIPS)).clamp(1, CONCURRENT_FETCHES);
        let received = stream::iter(chunks.clone()).map(|chunk| self.receive(from, chunk)).buffer_unordered(share);
        let is_accepted = !self.is_leaving.load(Relaxed) && received.all(std::future::ready).await;
        Some(is_accepted.then(|| chunks.iter().map(|chunk| self.cache.is_stored(&chunk.key())).collect()))
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, future::pending};

    use bytes::Bytes;
    use forebay_cluster::control::{CallError, Control};
    use forebay_store::{CacheOptions, StoreOptions};
    use futures_util::FutureExt as _;

    use super::*;

    /// Peers that never respond. Each request has a clone of the `Arc`.
    struct Busy(Arc<()>);

    #[async_trait]
    impl Control for Busy {
        async fn call(&self, _: NodeId, _: Topic, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
            pending().await
        }
    }

    #[async_trait]
    impl ChunkPeers for Busy {
        async fn fetch(&self, _: NodeId, _: u64, _: ChunkKey, _: u64, _: bool) -> PeerFetch {
            let _request = self.0.clone();
            pending().await
        }

        fn usual_time(&self, _: NodeId) -> Option<Duration> {
            None
        }
    }

    fn node() -> (tempfile::TempDir, Arc<Busy>, Arc<Transfers>) {
        let (directory, peers) = (tempfile::tempdir().unwrap(), Arc::new(Busy(Arc::default())));
        let store = Some(StoreOptions { bytes: Some(256 << 20), ..StoreOptions::at(directory.path()) });
        let cache = Cache::open(CacheOptions { store, ..CacheOptions::ram(1 << 20) }).unwrap();
        let transfers = Transfers::new(cache, peers.clone(), Coherence::new(NodeId(1), 1, peers.clone()));
        (directory, peers, transfers)
    }

    #[test]
    fn copies_follow_a_ring_that_has_settled_or_that_never_settles() {
        let start = Instant::now();
        let followed = |epoch_at: fn(u64) -> u64| {
            let mut settling = Settling::default();
            let observe = |at| {
                let earlier =
                    settling.observe(&Layout::of_nodes(epoch_at(at), &[1]), start + Duration::from_secs(at))?;
                Some((at, earlier.ring.epoch().0))
            };
            (0..700).filter_map(observe).collect::<Vec<_>>()
        };
        assert!(followed(|_| 7).is_empty());
        assert_eq!(followed(|at| (at / 10).min(2)), [(80, 0)]);
        assert_eq!(followed(|at| at / 40), [(340, 0), (660, 8)]);
    }

    #[tokio::test]
    async fn copies_whose_stripe_owner_has_left_are_due_for_a_copy_of_their_own() {
        let ((_directory, _, transfers), earlier) = (node(), Layout::of_nodes(1, &[1, 2, 3, 4]));
        let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
        let files =
            |owner| (1..200).filter(|file| earlier.owner(place_of(*file, 0)) == NodeId(owner)).collect::<Vec<_>>();
        for (file, claim) in files(2).into_iter().chain(files(3)).zip([Claim::Copy, Claim::HotCopy].repeat(100)) {
            let key = ChunkKey { file, version: 1, index: 0 };
            cache.receive(key, Bytes::from_static(b"data"), placement, claim).await;
            cache.flush().await.unwrap();
            cache.set_offered(&key, true);
        }
        for (nodes, expected) in [([1, 2, 3, 4, 5].as_slice(), Vec::new()), (&[1, 3, 4, 5], files(2))] {
            transfers.promote_orphans(&Layout::of_nodes(2, nodes), &earlier).await;
            let due = cache.scan(|chunk| !chunk.is_offered && chunk.copy_claim().is_some());
            assert_eq!(
                due.flatten().map(|chunk| chunk.key.file).collect::<BTreeSet<_>>(),
                BTreeSet::from_iter(expected)
            );
        }
    }

    #[tokio::test]
    async fn hot_chunk_stays_protected_at_its_copy_holder_and_until_its_stripe_owner_stores_it() {
        let ((_directory, _, transfers), layout) = (node(), Layout::of_nodes(1, &[1, 2, 3]));
        let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
        let mut files = (1..).filter(|file| layout.owner(place_of(*file, 0)) == NodeId(2));
        for (holder, is_stored, is_spare) in [(1, true, false), (3, true, true), (3, false, false)] {
            let file = files.find(|file| layout.copy_holder(place_of(*file, 0)) == Some(NodeId(holder))).unwrap();
            let key = ChunkKey { file, version: 1, index: 0 };
            cache.receive(key, Bytes::from_static(b"data"), placement, Claim::Reused { idle: 0 }).await;
            cache.flush().await.unwrap();
            cache.get(&key).await.unwrap();
            let stored = || cache.scan(|chunk| chunk.key == key).flatten().next().unwrap();
            let chunk = Offered::new(&stored(), stored().claim());
            transfers.record_offered(&layout, &[Receipt { chunk, is_stored }]);
            assert_eq!(stored().is_copy, is_spare, "holder {holder}, stored: {is_stored}");
        }
    }

    #[tokio::test]
    async fn senders_share_the_fetches_of_a_receiver() {
        let (_directory, peers, transfers) = node();
        let chunk =
            |index| Offered { file: 1, version: 1, index, length: 1, export: 1, expires: None, claim: 1, idle: 0 };
        for (senders, chunks, expected) in [(1, 32, 8), (4, 32, 8), (12, 32, 12), (4, 512, 32)] {
            let mut offers = VecDeque::new();
            // Each sender follows its first offer with a second.
            for _ in 0..2 * senders {
                offers.truncate(senders - 1);
                offers.push_front(transfers.handle(NodeId(2), Offer((0..chunks).map(chunk).collect())));
                assert!((&mut offers[0]).now_or_never().is_none());
            }
            assert_eq!(Arc::strong_count(&peers.0) - 1, expected, "{senders} senders");
        }
    }
}
