//! Transfers of chunks between nodes: second copies of reused and pinned data, and the cache of a node that leaves.
//!
//! The sender offers a list. The receiver fetches what it wants at the lowest priority, and responds once that is
//! queued for its disk, and the sender [yields](super::pace) to clients. A transfer is best effort. A late or repeated one is
//! harmless, because the content of a chunk key never changes.

mod copies;
#[cfg(test)]
mod tests;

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
use forebay_store::{Cache, ChunkKey, Claim, Placement, ResidentChunk, StoredChunk, hole};
use futures_util::{StreamExt as _, future::join_all, stream};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    layout::{CrossZoneMeter, Layout, place_of},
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
/// The pause before a move resumes after all receivers have failed.
const RESUME_DELAY: Duration = Duration::from_secs(1);
/// How long a sender waits for the empty offer that measures the load.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pauses before an offer that has failed is repeated.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Offered {
    file: u128,
    version: u64,
    /// For a hole, the index that stands for it and [`HOLE_BYTES`]. The receiver fetches nothing.
    index: u32,
    length: u32,
    export: u64,
    expires: Option<u64>,
    /// [`IN_RAM`], or the position in [`claims`], so that a later release can add claims. Chunks with an unknown one are skipped.
    claim: u8,
    idle: u16,
}

/// What a hole takes of a store.
const HOLE_BYTES: u32 = forebay_store::store::layout::BLOCK as u32;
/// The claim of a chunk of a node without NVMe. The receiver keeps it in RAM too.
const IN_RAM: u8 = 4;

fn claims(idle: u16) -> [Claim; 4] {
    [Claim::ReadOnce { idle }, Claim::Reused { idle }, Claim::Copy, Claim::HotCopy]
}

impl Offered {
    fn new(chunk: &StoredChunk, claim: Claim) -> Self {
        let (ChunkKey { file, version, index }, &StoredChunk { length, export, expires, .. }) = (chunk.key, chunk);
        let (index, length) = if chunk.is_hole { (hole::index_of(index), HOLE_BYTES) } else { (index, length) };
        let idle = if let Claim::ReadOnce { idle } | Claim::Reused { idle } = claim { idle } else { 0 };
        let claim = claims(idle).iter().position(|known| *known == claim).unwrap_or(0) as u8;
        Self { file, version, index, length, export, expires, claim, idle }
    }

    fn in_ram(ResidentChunk { key: ChunkKey { file, version, index }, length, expires }: ResidentChunk) -> Self {
        Self { file, version, index, length, export: 0, expires, claim: IN_RAM, idle: 0 }
    }

    fn claim(&self) -> Option<Claim> {
        claims(self.idle).get(usize::from(self.claim)).copied()
    }

    fn key(&self) -> ChunkKey {
        ChunkKey { file: self.file, version: self.version, index: hole::chunk_of(self.index).unwrap_or(self.index) }
    }
}

/// The response is `None` if the receiver is leaving too, or could not fetch a chunk that it wanted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Offer(Vec<Offered>);

impl Rpc for Offer {
    const TOPIC: Topic = Topic::Transfers;
    const TIMEOUT: Duration = Duration::from_secs(15);
    type Response = Option<Acceptance>;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

#[derive(Debug, Serialize, Deserialize)]
struct Acceptance {
    /// For each chunk, whether the receiver now stores it.
    stored: Vec<bool>,
    /// The bytes that it has taken, which excludes those that it had or declined.
    taken_bytes: u64,
}

/// A chunk of an offer that was accepted.
struct Receipt {
    chunk: Offered,
    is_stored: bool,
}

/// How much of its stores a leaving node has offered to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The nodes that have failed or refused an offer. They get no more while others remain.
    failed: BTreeSet<NodeId>,
    /// The bytes that receivers have taken in this pass.
    taken_bytes: u64,
    pace: Pace,
}

impl Outbox {
    /// Returns whether the offers should be sent now.
    fn add(&mut self, to: NodeId, chunk: Offered) -> bool {
        let (chunks, bytes) = self.offers.entry(to).or_default();
        chunks.push(chunk);
        *bytes += u64::from(chunk.length);
        chunks.len() == OFFER_CHUNKS || *bytes >= self.pace.offer_bytes()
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
    /// were offered; it does not if the node has begun to leave meanwhile. It waits while no node of the ring takes them.
    pub async fn copy_out(&self) -> bool {
        let is_complete = !self.is_leaving.load(Relaxed) && self.offer_all().await;
        self.progress.lock().take_if(|_| !self.is_leaving.load(Relaxed));
        is_complete
    }

    /// Whether the node has an NVMe store. Otherwise it moves the chunks in its RAM.
    pub fn has_store(&self) -> bool {
        self.cache.has_store()
    }

    /// The chunks to move, in batches.
    fn offers(&self) -> impl Iterator<Item = Vec<Offered>> + Send {
        let stored = self.cache.by_value().map(|batch| batch.iter().map(|it| Offered::new(it, it.claim())).collect());
        stored.chain((!self.has_store()).then(|| self.cache.in_ram().into_iter().map(Offered::in_ram).collect()))
    }

    /// Passes over the cache until no receiver fails in a pass, or the ring has no other node.
    async fn offer_all(&self) -> bool {
        let (number, mut outbox) = (self.moves.fetch_add(1, Relaxed) + 1, Outbox::default());
        let stats = self.cache.stats();
        let bytes = if self.has_store() { stats.nvme.bytes } else { stats.ram.bytes };
        *self.progress.lock() = Some(MoveProgress { done_bytes: 0, bytes });
        'pass: loop {
            let (failed_before, mut done_bytes) = (outbox.failed.len(), 0);
            for batch in self.offers() {
                let Some(layout) = Layout::of(&self.coherence) else { return false };
                for chunk in batch {
                    if self.moves.load(Relaxed) != number {
                        return false;
                    }
                    let place = place_of(chunk.file, chunk.index);
                    let Some(to) = layout.next_owner(place, |it| outbox.failed.contains(&it)) else {
                        let may_recover =
                            std::mem::take(&mut outbox.failed).into_iter().any(|node| layout.is_serving(node));
                        // The little that RAM holds is not worth a late stop.
                        if !may_recover || !self.has_store() {
                            return false;
                        }
                        // The fault is probably in this node's own network.
                        outbox.offers.clear();
                        tokio::time::sleep(RESUME_DELAY).await;
                        continue 'pass;
                    };
                    if outbox.add(to, chunk) {
                        self.advance(&mut done_bytes, &self.send_paced(&mut outbox, to).await);
                    }
                }
                tokio::task::yield_now().await;
            }
            self.advance(&mut done_bytes, &self.send(&mut outbox).await);
            if outbox.failed.len() == failed_before {
                self.progress.lock().iter_mut().for_each(|it| it.done_bytes = it.bytes);
                return true;
            }
        }
    }

    /// Adds to the `done_bytes` of a pass. The progress is that of the pass that has come furthest.
    fn advance(&self, done_bytes: &mut u64, sent: &[Receipt]) {
        *done_bytes += sent.iter().map(|it| u64::from(it.chunk.length)).sum::<u64>();
        self.progress.lock().iter_mut().for_each(|it| it.done_bytes = it.bytes.min(it.done_bytes.max(*done_bytes)));
    }

    /// As [`Transfers::send`] if more offers follow. It then pauses if data has moved, and this node or the receiver
    /// `probed` is busy.
    async fn send_paced(&self, outbox: &mut Outbox, probed: NodeId) -> Vec<Receipt> {
        let (began, taken_before) = (Instant::now(), outbox.taken_bytes);
        let accepted = self.send(outbox).await;
        let sent = Instant::now();
        if outbox.taken_bytes == taken_before {
            outbox.pace.record_round(sent - began, Duration::ZERO);
        } else if !outbox.failed.contains(&probed) {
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
                let is_final = matches!(outcome, Ok(Some(_)));
                // A node that lets the offer time out would hold up the others again.
                match pauses.next().filter(|_| !is_final && began.elapsed() < Offer::TIMEOUT) {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => break (to, outcome, offer.0),
                }
            }
        };
        let mut accepted = Vec::new();
        for (to, outcome, chunks) in join_all(std::mem::take(&mut outbox.offers).into_iter().map(offer)).await {
            if let Ok(Some(Acceptance { stored, taken_bytes })) = outcome {
                outbox.taken_bytes = outbox.taken_bytes.saturating_add(taken_bytes);
                accepted.extend(chunks.into_iter().zip(stored).map(|(chunk, is_stored)| Receipt { chunk, is_stored }));
            } else {
                tracing::debug!(node = to.0, ?outcome, "a node has not taken the chunks that it was offered");
                outbox.failed.insert(to);
            }
        }
        accepted
    }

    /// Returns the bytes taken, or `None` if the sender has not delivered a chunk that it still has.
    async fn receive(&self, from: NodeId, chunk: Offered) -> Option<u64> {
        let (key, claim) = (chunk.key(), chunk.claim());
        let is_wanted = match claim {
            Some(claim) => self.cache.wants(&key, claim),
            None => chunk.claim == IN_RAM && self.cache.contains(&key).is_none(),
        };
        if !is_wanted {
            return Some(0);
        }
        let is_hole = key.index != chunk.index;
        let bytes = match is_hole.then(hole::hole).or_else(|| self.cache.peek(&key)) {
            Some(bytes) => bytes,
            None => match self.peers.fetch_offered(from, self.coherence.epoch(), key, chunk.length.into()).await {
                PeerFetch::Here(bytes) => {
                    self.received_bytes.increment(bytes.len() as u64);
                    self.cross_zone.count(from, bytes.len());
                    bytes
                }
                fetched => return (fetched == PeerFetch::Miss).then_some(0),
            },
        };
        if is_hole || bytes.len() == chunk.length as usize {
            let placement =
                Placement { export: chunk.export, durable: claim.is_some(), pinned: false, expires: chunk.expires };
            match claim {
                Some(claim) => self.cache.receive(key, bytes, placement, claim).await,
                // Only a pinned insert can fail.
                None => drop(self.cache.insert(key, bytes, placement).await),
            }
        }
        Some(chunk.length.into())
    }
}

#[async_trait]
impl Service<Offer> for Transfers {
    async fn handle(&self, from: NodeId, Offer(chunks): Offer) -> Option<Option<Acceptance>> {
        if chunks.len() > OFFER_CHUNKS {
            return None;
        }
        if self.is_leaving.load(Relaxed) {
            return Some(None);
        }
        // More fetches would only queue, at the network, the disk or the processors, in front of clients' calls.
        let receiving = self.receiving.clone();
        let share = CONCURRENT_FETCHES / (Arc::strong_count(&receiving) - 1);
        let share = share.max(chunks.len().div_ceil(OFFER_ROUND_TRIPS)).clamp(1, CONCURRENT_FETCHES);
        let mut received = stream::iter(chunks.clone()).map(|chunk| self.receive(from, chunk)).buffer_unordered(share);
        let mut taken_bytes = 0;
        while let Some(taken) = received.next().await {
            let Some(bytes) = taken else { return Some(None) };
            taken_bytes += bytes;
        }
        let stored = chunks.iter().map(|chunk| self.cache.is_stored(&chunk.key())).collect();
        Some(Some(Acceptance { stored, taken_bytes }))
    }
}
