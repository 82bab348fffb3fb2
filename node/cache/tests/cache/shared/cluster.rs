//! A simulated cluster over one model source: a network with delays, losses and partitions, and a metadata store that
//! grants node leases and changes the ring.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cache::{
    CachedFile, CachedOptions, CachedSource, CachedVolume, ChunkPeers, ChunkRequest, ChunkService, ClusterContext,
    Consistency, PeerFetch, Policy, Transfers,
};
use forebay_cluster::{
    NodeLease, View,
    chunks::{Caller, ChunkProvider, Provided},
    control::{CallError, Control, Handler, Topic},
};
use forebay_coherence::{
    coherence::{Coherence, FilesHandler},
    messages::Message,
};
use forebay_fixtures::{
    model::Files, no_delegations::NoDelegations, superuser, upstream::Upstream, virtual_time::seed,
};
use forebay_meta::state::{Changes, Command, NodeDescription, NodeId, NodeState, Reply, State};
use forebay_proto::cluster::{
    FileKey, RingEpoch, Version,
    frame::{ChunkRange, Fetch, Priority},
};
use forebay_store::{Cache, CacheOptions, ChunkKey};
use forebay_vfs::{
    delegation::DelegationHost,
    volume::{
        Object, Use, Volume,
        caching::{CachingVolume, Stateless, StatelessCall, StatelessOpen},
    },
};
use tokio::sync::watch;

/// Each node's RAM for data, enough for everything that the tests read.
const RAM: u64 = 2 << 30;

/// The export that all nodes serve. `NAME` identifies it between nodes.
pub const EXPORT: (&str, &str) = ("/x", "test://x");
pub const NAME: &str = "/x test://x";

/// The network between nodes.
#[derive(Default)]
pub struct Net {
    handlers: Mutex<HashMap<(NodeId, Topic), Arc<dyn Handler>>>,
    chunks: Mutex<HashMap<NodeId, Arc<ChunkService>>>,
    /// Pairs of nodes that are partitioned from each other.
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// The maximum message delay, in microseconds.
    pub delay_us: AtomicU64,
    /// The loss rate of requests and responses, per thousand.
    pub loss_per_mille: AtomicU64,
    /// An injected fault that the checker must detect: invalidations are acknowledged but not applied.
    pub drops_invalidations: AtomicBool,
    /// Reports of source versions are not delivered.
    pub loses_reports: AtomicBool,
    /// Replies to heartbeats are lost, so peer leases lapse at their holders while owners still issue grants.
    pub loses_lease_renewals: AtomicBool,
    /// A node that does not respond on a topic.
    pub hangs: Mutex<Option<(NodeId, Topic)>>,
    pub calls: AtomicU64,
    random: Mutex<fastrand::Rng>,
}

impl Net {
    fn random(&self, below: u64) -> u64 {
        self.random.lock().unwrap().u64(..below.max(1))
    }

    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.cut.lock().unwrap().extend([(a, b), (b, a)]);
    }

    pub fn cut_off(&self, node: NodeId) {
        (0..16).map(NodeId).for_each(|other| self.cut(node, other));
    }

    pub fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }

    fn is_cut(&self, a: NodeId, b: NodeId) -> bool {
        self.cut.lock().unwrap().contains(&(a, b))
    }

    async fn transmit(&self) -> bool {
        // Most messages are not delayed: a sleep takes at least a millisecond, and histories should be long.
        let delay = self.random(self.delay_us.load(Ordering::Relaxed));
        if delay > 100 && self.random(8) == 0 {
            tokio::time::sleep(Duration::from_micros(delay)).await;
        } else {
            tokio::task::yield_now().await;
        }
        self.random(1000) >= self.loss_per_mille.load(Ordering::Relaxed)
    }
}

/// A node's end of the network.
struct Wire {
    me: NodeId,
    net: Arc<Net>,
}

#[async_trait]
impl Control for Wire {
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, within: Duration) -> Result<Bytes, CallError> {
        self.net.calls.fetch_add(1, Ordering::Relaxed);
        let call = async {
            let hangs = *self.net.hangs.lock().unwrap() == Some((to, topic));
            if hangs || !self.net.transmit().await || self.net.is_cut(self.me, to) {
                std::future::pending::<()>().await;
            }
            if topic == Topic::Invalidation && self.net.loses_reports.load(Ordering::Relaxed) {
                return Err(CallError::Unknown("lost".into()));
            }
            let handler = self.net.handlers.lock().unwrap().get(&(to, topic)).cloned();
            let handler = handler.ok_or_else(|| CallError::NotSent("nobody answers on this topic yet".into()))?;
            let is_heartbeat =
                topic == Topic::Files && matches!(Message::decode(&message), Some(Message::Heartbeat { .. }));
            let is_recall = topic == Topic::Files && matches!(Message::decode(&message), Some(Message::Recall { .. }));
            if is_recall && self.net.drops_invalidations.load(Ordering::Relaxed) {
                return Ok(forebay_coherence::messages::Response::Done.encode());
            }
            // A delivered request is processed even if its sender stops waiting.
            let from = self.me;
            let task = tokio::spawn(async move { handler.answer(from, message).await });
            let reply = task.await.ok().flatten().expect("peer messages should decode");
            if is_heartbeat && self.net.loses_lease_renewals.load(Ordering::Relaxed) {
                return Err(CallError::Unknown("lost".into()));
            }
            if !self.net.transmit().await || self.net.is_cut(self.me, to) {
                std::future::pending::<()>().await;
            }
            Ok(reply)
        };
        tokio::time::timeout(within, call).await.unwrap_or(Err(CallError::Unknown("late".into())))
    }
}

impl Wire {
    async fn fetch_range(&self, from: NodeId, epoch: u64, key: ChunkKey, range: ChunkRange) -> PeerFetch {
        if self.net.is_cut(self.me, from) || !self.net.transmit().await {
            return PeerFetch::Gone;
        }
        let Some(chunks) = self.net.chunks.lock().unwrap().get(&from).cloned() else { return PeerFetch::Gone };
        let (caller, fetch) = self.request(epoch, key);
        match chunks.fetch(caller, Fetch { range, ..fetch }).await {
            Provided::Data { bytes, .. } => PeerFetch::Here(bytes),
            _ => PeerFetch::Miss,
        }
    }

    fn request(&self, epoch: u64, key: ChunkKey) -> (Caller, Fetch) {
        let fetch = Fetch {
            file: FileKey::from_u128(key.file).unwrap(),
            version: Version::from_id(key.version),
            chunk: key.index,
            range: ChunkRange::WHOLE,
            priority: Priority::Reader,
        };
        (Caller { node: self.me, epoch: RingEpoch(epoch) }, fetch)
    }
}

#[async_trait]
impl ChunkPeers for Wire {
    async fn fetch(&self, from: NodeId, epoch: u64, key: ChunkKey, _length: u64, _read_ahead: bool) -> PeerFetch {
        self.fetch_range(from, epoch, key, ChunkRange::WHOLE).await
    }

    async fn fetch_part(&self, from: NodeId, epoch: u64, key: ChunkKey, range: std::ops::Range<u32>) -> PeerFetch {
        self.fetch_range(from, epoch, key, ChunkRange::new(range.start, range.end - range.start).unwrap()).await
    }

    async fn want(&self, from: NodeId, epoch: u64, request: ChunkRequest) -> PeerFetch {
        let ChunkRequest { key, how, .. } = request;
        if self.net.is_cut(self.me, from) || !self.net.transmit().await {
            return PeerFetch::Gone;
        }
        let Some(chunks) = self.net.chunks.lock().unwrap().get(&from).cloned() else { return PeerFetch::Gone };
        let (caller, fetch) = self.request(epoch, key);
        match chunks.want(caller, fetch, how, Box::new(|| {})).await {
            Provided::Data { bytes, .. } => PeerFetch::Here(bytes),
            Provided::Stale(_) => PeerFetch::Elsewhere,
            Provided::Miss => panic!("a want request must fill the chunk, not miss"),
            _ => PeerFetch::Gone,
        }
    }

    fn usual_time(&self, _node: NodeId) -> Option<Duration> {
        None
    }
}

pub struct Member {
    pub id: NodeId,
    pub coherence: Arc<Coherence>,
    pub cached: Arc<CachedSource>,
    pub root: Arc<CachedFile>,
    view: watch::Sender<Option<Arc<View>>>,
    lease: watch::Sender<Option<NodeLease>>,
    task: tokio::task::JoinHandle<()>,
}

impl Member {
    /// An NFSv3 LOOKUP in the root. Returns the file's size.
    pub async fn nfs3_lookup(&self, name: &str) -> u64 {
        let (volume, user, began) = (CachedVolume(self.cached.clone()), superuser(), Instant::now());
        let root: Arc<dyn Object> = self.root.clone();
        let file = volume.lookup(&user, &root, name.as_bytes(), Use::Ask.now()).await.unwrap().object;
        match volume.open_statelessly(&user, &file, Stateless::Nfs3, StatelessCall::Other, began).await.unwrap() {
            StatelessOpen::Validated(version) => version.size,
            stale => panic!("{stale:?}"),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.coherence.close();
        self.task.abort();
    }
}

/// Nodes, their source, and their metadata store.
pub struct Cluster {
    pub files: Files,
    pub upstream: Arc<Upstream>,
    pub net: Arc<Net>,
    pub members: BTreeMap<NodeId, Member>,
    meta: Arc<Mutex<MetadataStore>>,
    task: Option<tokio::task::JoinHandle<()>>,
    clients: HostFactory,
}

/// Returns the host of a node's delegation holders.
pub type HostFactory = Arc<dyn Fn(NodeId) -> Arc<dyn DelegationHost> + Send + Sync>;

/// The metadata store's node ID in the simulated network.
pub const META_NODE: NodeId = NodeId(0);

struct MetadataStore {
    state: State,
    began: Instant,
    epochs: BTreeMap<NodeId, u32>,
    /// The nodes that have asked to serve.
    serving: BTreeSet<NodeId>,
}

impl MetadataStore {
    fn apply(&mut self, command: Command) -> Reply {
        self.state.apply(&command, &mut Changes::default())
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn view(&self, me: NodeId) -> View {
        View::if_changed(&self.state, (me, self.epochs[&me]), None).expect("the first view is always new")
    }
}

pub fn options(consistency: Consistency) -> CachedOptions {
    CachedOptions { policy: Policy::preset(consistency), ..CachedOptions::default() }
}

impl Cluster {
    /// Nodes 1 to `count`, all of which serve.
    pub async fn start(count: u64, options: CachedOptions) -> Self {
        Self::start_with(count, options, Arc::new(|_| Arc::new(NoDelegations))).await
    }

    /// Like [`Cluster::start`], with clients that may hold delegations.
    pub async fn start_with(count: u64, options: CachedOptions, clients: HostFactory) -> Self {
        let files = Files::default();
        let upstream = Upstream::new(files.0.clone());
        let meta = MetadataStore {
            state: State::default(),
            began: Instant::now(),
            epochs: BTreeMap::new(),
            serving: BTreeSet::new(),
        };
        let mut cluster = Self {
            files,
            upstream,
            net: Arc::new(Net { random: Mutex::new(fastrand::Rng::with_seed(seed())), ..Net::default() }),
            members: BTreeMap::new(),
            meta: Arc::new(Mutex::new(meta)),
            task: None,
            clients,
        };
        for id in (1..=count).map(NodeId) {
            cluster.join(id, options).await;
        }
        cluster.run_meta();
        cluster.wait_converged().await;
        cluster.upstream.take_calls();
        cluster.upstream.read_bytes.store(0, Ordering::Relaxed);
        cluster
    }

    /// Starts a new process of a node, which asks to serve.
    pub async fn join(&mut self, id: NodeId, options: CachedOptions) {
        self.members.remove(&id);
        let (epoch, view) = {
            let mut meta = self.meta.lock().unwrap();
            let description = NodeDescription {
                nfs: String::new(),
                peer: String::new(),
                control: String::new(),
                zone: String::new(),
                weight: 64,
                may_vote: true,
            };
            meta.apply(Command::Join { node: id, description });
            let Reply::Epoch(epoch) = meta.apply(Command::StartEpoch { node: id }) else { panic!() };
            meta.epochs.insert(id, epoch);
            meta.serving.insert(id);
            (epoch, meta.view(id))
        };
        let wire = Arc::new(Wire { me: id, net: self.net.clone() });
        let coherence = Coherence::new(id, epoch, wire.clone(), None, (self.clients)(id));
        let cache = Cache::open(CacheOptions::ram(RAM)).unwrap();
        let transfers = Transfers::new(cache.clone(), wire.clone(), coherence.clone());
        self.net.handlers.lock().unwrap().extend(transfers.handlers().map(|(topic, handler)| ((id, topic), handler)));
        let sharing = ClusterContext::new(EXPORT, self.upstream.clone(), coherence.clone(), wire, cache.clone());
        let cached = CachedSource::clustered(EXPORT, sharing, cache.clone(), options, id.0 << 32 | u64::from(epoch));
        let chunks = Arc::new(ChunkService::new(cache));
        chunks.add(&cached);
        self.net.handlers.lock().unwrap().extend([
            ((id, Topic::Files), Arc::new(FilesHandler(coherence.clone())) as Arc<dyn Handler>),
            ((id, Topic::Kept), coherence.delegation_handler()),
            ((id, Topic::Invalidation), coherence.invalidation_handler()),
            ((id, Topic::Expiry), coherence.expiry_handler()),
            ((id, Topic::Inheritance), coherence.inheritance_handler()),
            ((id, Topic::Links), coherence.links_handler()),
        ]);
        self.net.chunks.lock().unwrap().insert(id, chunks);
        let (view, views) = watch::channel(Some(Arc::new(view)));
        let (lease, leases) = watch::channel(None);
        let task = tokio::spawn(coherence.clone().run(views, leases));
        let root = cached.root(&superuser()).await.unwrap();
        let member = Member { id, coherence, cached, root, view, lease, task };
        self.members.insert(id, member);
        self.run_meta();
    }

    pub fn kill(&mut self, id: NodeId) {
        self.net.handlers.lock().unwrap().retain(|(node, _), _| *node != id);
        self.net.chunks.lock().unwrap().remove(&id);
        self.meta.lock().unwrap().serving.remove(&id);
        self.members.remove(&id);
    }

    /// Removes a node from the ring gracefully. It continues to answer requests.
    pub fn leave(&self, id: NodeId) {
        let mut meta = self.meta.lock().unwrap();
        let epoch = meta.epochs[&id];
        meta.serving.remove(&id);
        meta.apply(Command::SetNodeState { node: id, epoch, state: NodeState::Draining });
    }

    /// Stops a node and reports to the metadata store that it no longer serves clients.
    pub fn shut_down(&mut self, id: NodeId) {
        self.kill(id);
        let mut meta = self.meta.lock().unwrap();
        let epoch = meta.epochs[&id];
        meta.apply(Command::SetNodeState { node: id, epoch, state: NodeState::Lost });
    }

    pub fn serve(&self, id: NodeId) {
        self.meta.lock().unwrap().serving.insert(id);
    }

    fn run_meta(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        let (meta, net) = (self.meta.clone(), self.net.clone());
        let ends: Vec<_> =
            self.members.values().map(|member| (member.id, member.view.clone(), member.lease.clone())).collect();
        self.task = Some(tokio::spawn(async move {
            for round in 0_u64.. {
                for (id, view, lease) in &ends {
                    if net.is_cut(*id, META_NODE) || !net.handlers.lock().unwrap().contains_key(&(*id, Topic::Files)) {
                        continue;
                    }
                    let sent = Instant::now();
                    let mut meta = meta.lock().unwrap();
                    let now_ms = meta.now_ms();
                    let epoch = meta.epochs[id];
                    if round % 4 == id.0 % 4 {
                        meta.apply(Command::RenewLeases { nodes: vec![(*id, epoch)], now_ms });
                        let is_held = meta.state.nodes.node(*id).is_some_and(|node| node.state != NodeState::Lost);
                        if is_held {
                            let _ = lease.send(Some(NodeLease { sent, valid: Duration::from_millis(3_000) }));
                        }
                    }
                    let state = meta.state.nodes.node(*id).map(|node| node.state);
                    if meta.serving.contains(id) && state != Some(NodeState::Serving) {
                        meta.apply(Command::SetNodeState { node: *id, epoch, state: NodeState::Serving });
                    }
                    let latest = Arc::new(meta.view(*id));
                    let is_changed = view.borrow().as_ref() != Some(&latest);
                    if is_changed {
                        let _ = view.send(Some(latest));
                    }
                }
                {
                    let mut meta = meta.lock().unwrap();
                    let now_ms = meta.now_ms();
                    meta.apply(Command::Tick { now_ms });
                }
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        }));
    }

    /// Waits until all ring members use the same ring and act as file owners.
    pub async fn wait_converged(&self) {
        let deadline = Instant::now() + forebay_fixtures::HANG_TIMEOUT;
        loop {
            let (epoch, members) = {
                let meta = self.meta.lock().unwrap();
                let ring = meta.state.nodes.ring();
                (ring.epoch, ring.members.iter().map(|(id, _)| *id).collect::<Vec<_>>())
            };
            let live: Vec<_> = self.members.keys().copied().collect();
            let all = live == members && self.members.values().all(|member| member.coherence.is_converged(epoch));
            if all {
                return;
            }
            assert!(Instant::now() < deadline, "ring {epoch} of {members:?} did not converge");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn node(&self, id: u64) -> &Member {
        &self.members[&NodeId(id)]
    }

    /// Looks up a name in the root directory at each node.
    pub async fn lookup_everywhere(&self, name: &[u8]) -> Vec<(&Member, Arc<CachedFile>)> {
        let mut files = Vec::new();
        for member in self.members.values() {
            files.push((member, member.cached.lookup(&superuser(), &member.root, name).await.unwrap()));
        }
        files
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }
}
