//! The search of other nodes for chunks that their owner lacks, before it asks the source.
//!
//! The owner asks all [possible holders](Layout::holders) at once, and then fetches from one. A node that has failed to
//! respond is left out until it answers a probe, so it delays few misses.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{CallError, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_coherence::{coherence::Coherence, messages::TARGETS_MAX};
use forebay_meta::state::NodeId;
use forebay_store::{Cache, ChunkKey, parts};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    layout::{CrossZoneMeter, Layout, chunk_offset, place_of},
    transport::{ChunkPeers, PeerFetch, hedge_after},
};

/// The time between two probes of a node that does not respond.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node is left out after a fetch from it has timed out. A probe would not show that its disk is slow.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// A chunk or part of a file, in one version or in any.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Wanted {
    pub(super) file: u128,
    pub(super) index: u32,
    /// The version, with the chunk's length in it.
    pub(super) version: Option<(u64, u32)>,
}

impl Wanted {
    /// The version and the length that a cache has.
    fn find_in(&self, cache: &Cache) -> Option<(u64, u32)> {
        let Self { file, index, version } = *self;
        let Some((version, length)) = version else { return cache.any_version(file, index) };
        let (chunk, run) = parts::chunk_of(ChunkKey { file, version, index });
        parts::held(cache, &chunk).contains(run).then_some((version, length))
    }

    fn at(&self, node: NodeId, (version, length): (u64, u32)) -> Holder {
        Holder { node, key: ChunkKey { file: self.file, version, index: self.index }, length }
    }
}

/// The nodes that a search includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Among {
    Others,
    /// Also this node, which after a transfer has the data of files that it does not know yet. It comes last.
    All,
}

/// Asks which of these chunks a node has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Holdings(Vec<Wanted>);

/// The version and the length of each wanted chunk that a node has.
type Held = Vec<Option<(u64, u32)>>;

impl Rpc for Holdings {
    const TOPIC: Topic = Topic::Holdings;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = Held;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

pub(super) struct HoldingsService(pub(super) Arc<Cache>);

#[async_trait]
impl Service<Holdings> for HoldingsService {
    async fn handle(&self, _from: NodeId, Holdings(wanted): Holdings) -> Option<Held> {
        (wanted.len() <= TARGETS_MAX).then(|| wanted.iter().map(|it| it.find_in(&self.0)).collect())
    }
}

/// A node that has a chunk.
#[derive(Clone, Copy, Debug)]
struct Holder {
    node: NodeId,
    key: ChunkKey,
    length: u32,
}

pub(crate) struct Search {
    coherence: Arc<Coherence>,
    peers: Arc<dyn ChunkPeers>,
    own: Arc<Cache>,
    /// The nodes that have failed to respond. Each has a task that probes it.
    silent: Mutex<HashSet<NodeId>>,
    /// The nodes that have been late with a chunk, each with the time until which it is left out.
    slow: Mutex<HashMap<NodeId, Instant>>,
    pub(super) cross_zone: CrossZoneMeter,
}

impl Search {
    pub(super) fn new(coherence: Arc<Coherence>, peers: Arc<dyn ChunkPeers>, own: Arc<Cache>) -> Arc<Self> {
        let cross_zone = CrossZoneMeter::new(coherence.clone());
        Arc::new(Self { coherence, peers, own, silent: Mutex::default(), slow: Mutex::default(), cross_zone })
    }

    /// Fetches those chunks that a node has and that are no longer than `length_max`, each with its version.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        wanted: &[Wanted],
        among: Among,
        length_max: u32,
    ) -> Vec<Option<(u64, Bytes)>> {
        let cache = Some(&self.own).filter(|_| among == Among::All);
        let fetch = async |(wanted, others): (&Wanted, Vec<Holder>)| {
            let own = cache.and_then(|cache| wanted.find_in(cache)).map(|held| wanted.at(self.coherence.me(), held));
            for Holder { node, key, length } in
                others.into_iter().chain(own).filter(|holder| holder.length <= length_max)
            {
                if let Some(bytes) = self.fetch_from(node, key, length.into()).await {
                    return Some((key.version, bytes));
                }
            }
            None
        };
        join_all(wanted.iter().zip(self.locate(wanted, false).await).map(fetch)).await
    }

    /// Fetches a chunk from the holder of its second copy, if only that is in this node's zone.
    pub(super) async fn fetch_nearby(self: &Arc<Self>, owner: NodeId, key: ChunkKey, length: u64) -> Option<Bytes> {
        let layout = Layout::of(&self.coherence).filter(|layout| layout.is_remote(owner))?;
        let holder = layout.copy_holder(place_of(key.file, key.index))?;
        let is_useful = holder != self.coherence.me() && !layout.is_remote(holder) && self.responds(holder);
        if is_useful { self.fetch_from(holder, key, length).await } else { None }
    }

    pub(super) async fn fetch_from(&self, node: NodeId, key: ChunkKey, length: u64) -> Option<Bytes> {
        if node == self.coherence.me() {
            return self.own.get_for_transfer(&key).await;
        }
        let fetched = self.peers.fetch(node, self.coherence.epoch(), key, length, false);
        match forebay_percore::time::timeout(hedge_after(&*self.peers, node), fetched).await {
            Ok(PeerFetch::Here(bytes)) if bytes.len() as u64 == length => {
                self.cross_zone.count(node, bytes.len());
                Some(bytes)
            }
            Ok(PeerFetch::Late) | Err(_) => {
                self.slow.lock().insert(node, Instant::now() + SLOW_FOR);
                None
            }
            Ok(_) => None,
        }
    }

    /// All other nodes that have a file's first chunk, each with its version and length.
    pub(super) async fn holders_of(self: &Arc<Self>, file: u128) -> Vec<(NodeId, (u64, u32))> {
        let holders = self.locate(&[Wanted { file, index: 0, version: None }], true).await.into_iter().flatten();
        holders.map(|holder| (holder.node, (holder.key.version, holder.length))).collect()
    }

    /// The holders of each chunk, those in this zone first. Unless it `finds_all`, it returns as soon as each has one there.
    async fn locate(self: &Arc<Self>, wanted: &[Wanted], finds_all: bool) -> Vec<Vec<Holder>> {
        let mut holders = vec![Vec::<Holder>::new(); wanted.len()];
        let Some(layout) = Layout::of(&self.coherence) else { return holders };
        let recent =
            |it: &Wanted| self.coherence.former_data_owners(place_of(it.file, it.index).0, chunk_offset(it.index));
        let mut by_node = BTreeMap::<NodeId, Vec<usize>>::new();
        for (at, it) in wanted.iter().enumerate().take(TARGETS_MAX) {
            for node in layout.holders(place_of(it.file, it.index), recent(it)) {
                by_node.entry(node).or_default().push(at);
            }
        }
        let ask = async |(node, positions): (NodeId, Vec<usize>)| {
            let request = Holdings(positions.iter().map(|at| wanted[*at]).collect());
            (node, positions, self.ask(node, &request).await)
        };
        let mut replies: FuturesUnordered<_> = by_node.into_iter().filter(|it| self.responds(it.0)).map(ask).collect();
        while let Some((node, positions, reply)) = replies.next().await {
            for (at, held) in positions.into_iter().zip(reply) {
                holders[at].extend(held.map(|held| wanted[at].at(node, held)));
            }
            if !finds_all && holders.iter().all(|holders| holders.iter().any(|holder| !layout.is_remote(holder.node))) {
                break;
            }
        }
        holders.iter_mut().for_each(|holders| holders.sort_by_key(|holder| layout.is_remote(holder.node)));
        holders
    }

    async fn call(&self, node: NodeId, request: &Holdings) -> Result<Held, CallError> {
        rpc::call_with_timeout(&**self.coherence.control(), node, request, hedge_after(&*self.peers, node)).await
    }

    /// As [`Search::call`]. A node that fails to respond has nothing, and becomes silent.
    async fn ask(self: &Arc<Self>, node: NodeId, request: &Holdings) -> Held {
        self.call(node, request).await.unwrap_or_else(|_| {
            if self.silent.lock().insert(node) {
                tokio::spawn(Self::probe(Arc::downgrade(self), node));
            }
            Vec::new()
        })
    }

    /// Keeps a node among the silent ones until it responds or has left.
    async fn probe(search: Weak<Self>, node: NodeId) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let Some(this) = search.upgrade() else { return };
            let is_live = Layout::of(&this.coherence).is_some_and(|layout| layout.is_live(node));
            if !is_live || this.call(node, &Holdings(Vec::new())).await.is_ok() {
                this.silent.lock().remove(&node);
                return;
            }
        }
    }

    /// Whether a node may be asked.
    fn responds(&self, node: NodeId) -> bool {
        let (mut slow, now) = (self.slow.lock(), Instant::now());
        slow.retain(|_, until| now < *until);
        !slow.contains_key(&node) && !self.silent.lock().contains(&node)
    }
}
