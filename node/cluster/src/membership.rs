//! A node's membership lifecycle: joining, lease renewal, tracking the other nodes, and leaving.
//!
//! The Raft leader also renews all node leases, manages the voters, and expires orphaned clients and failed nodes.
//!
//! A node counts its lease from before it sent the request. The metadata store's clock advances only by time that a
//! leader has measured while leading, so it never runs faster than a node's own clock.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    Command, MetadataStore, Reply, node_expiry,
    raft::{Group, Peer, transport::Grpc},
    state::{
        Bytes as Stored, ClientRecord, Identity, LATEST_VERSION, NODE_LEASE_MS, NodeDescription, NodeId, NodeState,
        State,
    },
    voters::{self, Step, VoterPolicy},
};
use forebay_proto::cluster::Weight;
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    DRIFT_MS, NodeLease, PEER_LEASE_MS, View, address,
    control::{Control, Handler, ThisNode, Topic},
    join::{
        AUTHORITY_CERTIFICATE, AUTHORITY_KEY, JoinError, JoinService, Joiner, Membership, MembershipFiles, Seeds,
        TokenKey,
    },
    peers::Peers,
    renewal::Renewal,
    transport::{ControlChannels, ControlListener},
};
use crate::{
    chunks::{ChunkProvider, PeerMetrics, PeerServerOptions, server},
    identity::PeerIdentity,
    listen,
    options::ClusterConfig,
};

/// How often a node asks the leader to renew its lease.
pub const HEARTBEAT: Duration = Duration::from_millis(700);
/// Retry delay after a failed heartbeat or proposal.
const HEARTBEAT_RETRY: Duration = Duration::from_millis(150);
/// Timeout of a heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often the leader commits the time and the pending lease renewals.
pub const LEASE_TICK: Duration = Duration::from_millis(150);
/// How often the leader reconciles the Raft membership.
pub const VOTER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of one Raft membership change. A new node may first have to catch up on the whole log.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum advance of the metadata store's clock in one tick, so that a stalled leader does not expire leases.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(1);
/// Polling interval for the cluster state.
pub const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// How long the clients of a failed node have to fail over. This exceeds a client lease, and the longest time that a
/// Linux client waits for an unreachable server before it reconnects.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(240);
/// The cache size that corresponds to the standard ring weight. It sets the scale of all weights and must never change.
const STANDARD_CACHE: u64 = 256 << 30;
/// Minimum weight. Fewer points on the ring would not spread evenly.
const WEIGHT_MIN: u32 = 16;
/// A node that has had no lease renewal for this long checks whether it was removed from the cluster.
const REMOVAL_CHECK_AFTER: Duration = Duration::from_secs(10);
/// Interval at which a node that the leader cannot reach announces its address through other nodes.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Reply to an address announcement: the metadata store has the address.
const ANNOUNCED: u8 = 1;
/// Reply to an address announcement: the node was removed from the cluster.
const REMOVED: u8 = 2;
/// Timeout of each step of a graceful leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's membership in a cluster, with the tasks that maintain it.
pub struct Cluster {
    this: ThisNode,
    pub name: String,
    /// Whether this is the node's first start as a member.
    pub is_first: bool,
    /// Chunk clients for the other nodes.
    pub peers: Arc<Peers>,
    /// The cluster as this node sees it.
    pub view: watch::Receiver<Option<Arc<View>>>,
    /// The latest node lease. The node may act as a file owner only while it is valid.
    pub lease: watch::Receiver<Option<NodeLease>>,
    identity: PeerIdentity,
    metrics: Arc<PeerMetrics>,
    listener: Arc<ControlListener>,
    chunks: Mutex<Option<TcpListener>>,
    serving_tx: watch::Sender<bool>,
    removed: CancellationToken,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl std::ops::Deref for Cluster {
    type Target = ThisNode;

    fn deref(&self) -> &ThisNode {
        &self.this
    }
}

impl Cluster {
    /// This node's TLS identity.
    pub fn identity(&self) -> &PeerIdentity {
        &self.identity
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("me", &self.me).field("name", &self.name).finish_non_exhaustive()
    }
}

/// The name of this type in release 0.1.0.
pub use self::NodeOptions as Being;

/// What a node needs to know to become a member.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The directory for persistent state.
    pub data_dir: PathBuf,
    /// Where NFS is served.
    pub nfs: SocketAddr,
    /// The cache size, from which the ring weight is derived.
    pub cache_bytes: u64,
    /// Seed discovery; `None` uses the configured seeds.
    pub seeds: Option<Arc<dyn Seeds>>,
    pub cluster: ClusterConfig,
}

impl Cluster {
    /// Joins or bootstraps the cluster, without a timeout. Returns once the local replica of the metadata store has
    /// caught up.
    ///
    /// # Errors
    /// The data directory is corrupt or belongs to another cluster, an address cannot be bound, or the node was removed
    /// from the cluster. In the last case its state is deleted, and on restart it joins as a new node.
    pub async fn start(
        options: NodeOptions,
        new_identity: impl FnOnce(uuid::Uuid) -> Identity,
    ) -> anyhow::Result<Arc<Self>> {
        let config = &options.cluster;
        let listen = |address: SocketAddr, purpose: &str| {
            listen::bind(address).with_context(|| format!("cannot listen for {purpose} on {address}"))
        };
        let control = listen(config.control, "control messages")?;
        let chunks = listen(config.peer, "chunk requests")?;
        let files = MembershipFiles::open(&options.data_dir)?;
        let membership = files.membership(&config.name)?;
        if membership.is_none() && MetadataStore::exists(&options.data_dir) {
            return Err(JoinError::Alone(options.data_dir).into());
        }
        let key = files.key()?;
        let token = TokenKey::new(config.token.0.as_bytes(), &config.name);
        let service = JoinService::new(token.clone(), files.clone(), &key, config.expect)?;
        let metrics = Arc::new(PeerMetrics::default());
        let listener = ControlListener::start(control, service.clone(), metrics.clone())?;
        let description = describe(&options, listener.address(), chunks.local_addr()?).await?;
        let membership = match membership {
            Some(membership) => membership,
            None => {
                let expect = config.expect;
                let seeds = options.seeds.clone().unwrap_or_else(|| Arc::new(config.seeds.clone()));
                let (description, service) = (description.clone(), &*service);
                Joiner { token, seeds, expect, description, gate: service, key: &key, files: &files }.run().await?
            }
        };
        let identity = membership.identity(&key)?;
        let me = identity.node;
        let (metadata, client) = open_metadata(&options, &membership, &identity, &listener).await?;
        if let Some(authority) = &membership.begins_with {
            let commands = bootstrap_commands(
                &membership,
                authority,
                key.public_key(),
                &description,
                new_identity(membership.cluster),
            );
            metadata.bootstrap(me, description.control.clone(), commands).await?;
            files.save(&Membership { begins_with: None, ..membership.clone() })?;
        }
        service.open(metadata.clone(), membership.clone());
        if !wait_for_metadata(&metadata, &client, &membership, &description).await {
            listener.close().await;
            metadata.close().await;
            files.reset(&options.data_dir)?;
            return Err(JoinError::Forgotten(me.0).into());
        }
        let is_first = metadata.read(|state| state.nodes.node(me).is_none_or(|node| node.epoch == 0));
        propose(&metadata, Command::Join { node: me, description: description.clone() }).await;
        let Reply::Epoch(epoch) = propose(&metadata, Command::StartEpoch { node: me }).await else {
            anyhow::bail!("the cluster has run out of boot epochs");
        };
        // A file owner must wait until the peer leases of this node's previous process have expired. Waiting before
        // entering the ring avoids blocking requests.
        let lease_wait = if is_first { Duration::ZERO } else { Duration::from_millis(PEER_LEASE_MS + 2 * DRIFT_MS) };
        let ready_at = Instant::now() + lease_wait;
        let renewal = Renewal {
            metadata: metadata.clone(),
            files,
            key,
            identity: identity.clone(),
            membership: Membership { begins_with: None, ..membership.clone() },
        };
        let identity = if config.encrypt_chunks { identity } else { identity.with_clear_chunks() };
        let peers = Peers::new(identity.clone(), metrics.clone());
        let (view, views) = watch::channel(None);
        let (lease, leases) = watch::channel(None);
        let (serving_tx, serving) = watch::channel(false);
        let this = ThisNode {
            me,
            epoch,
            plane: metadata.clone(),
            control: client.clone(),
            answerers: listener.handlers().clone(),
        };
        let cluster = Arc::new(Self {
            this,
            name: config.name.clone(),
            is_first,
            peers: peers.clone(),
            view: views,
            lease: leases.clone(),
            identity,
            metrics,
            listener: listener.clone(),
            chunks: Mutex::new(Some(chunks)),
            serving_tx,
            removed: CancellationToken::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        });
        let leader = Arc::new(Leader::new(metadata.clone(), me, config.voters));
        listener.register(Topic::Life, Arc::new(MembershipHandler(leader.clone())));
        let (checker, own_lease, removed) = (client.clone(), leases, cluster.removed.clone());
        cluster.run(async move {
            wait_for_removal(&metadata, &checker, &membership, &description, own_lease).await;
            removed.cancel();
        });
        let node =
            Node { me, epoch, ready_at, metadata: cluster.plane.clone(), control: client, leader: leader.clone() };
        cluster.run(renewal.run());
        cluster.run(leader.clone().run_lease_loop());
        cluster.run(leader.run_voter_loop());
        cluster.run(node.clone().run_heartbeats(lease, serving));
        cluster.run(node.refresh_view(view, peers));
        tracing::info!(cluster = cluster.name, node = me.0, epoch, "joined the cluster");
        Ok(cluster)
    }

    /// Spawns a task that is dropped when the membership is closed.
    pub fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Starts the chunk server. Later calls do nothing.
    pub fn serve_chunks(&self, provider: Arc<dyn ChunkProvider>) {
        let Some(listener) = self.chunks.lock().take() else { return };
        let (identity, metrics, stop) = (self.identity.clone(), self.metrics.clone(), self.stop.clone());
        self.tasks.spawn(server::serve(identity, provider, metrics, PeerServerOptions::default(), listener, stop));
    }

    /// Lets this node enter the ring and own files.
    pub fn serve(&self) {
        self.serving_tx.send_replace(true);
    }

    /// Leaves the ring gracefully, so that the new file owners need not wait for this node's lease to expire, and
    /// transfers Raft leadership. `current_ring` returns the ring epoch that this node currently uses.
    pub async fn leave(&self, current_ring: impl Fn() -> u64) {
        self.serving_tx.send_replace(false);
        let draining = Command::SetNodeState { node: self.me, epoch: self.epoch, state: NodeState::Draining };
        let drain = async {
            if self.plane.propose(draining).await.is_err() {
                return;
            }
            // Stay up while the new file owners confirm the handoff with this node.
            while self.view.borrow().as_ref().is_some_and(|view| view.ring.epoch > current_ring()) {
                tokio::time::sleep(VIEW_POLL_INTERVAL).await;
            }
            tokio::time::sleep(HEARTBEAT).await;
        };
        if tokio::time::timeout(LEAVE_TIMEOUT, drain).await.is_err() {
            tracing::warn!("timed out leaving the ring; peers will wait for the node lease to expire");
        }
        transfer_leadership(self.plane.group(), |_| true).await;
    }

    /// Announces this node's shutdown, so that peers stop contacting it before its lease expires. The node must no
    /// longer own files.
    pub async fn announce_departure(&self) {
        let command = Command::SetNodeState { node: self.me, epoch: self.epoch, state: NodeState::Lost };
        // If this fails, the others detect the shutdown when the lease expires.
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.plane.propose(command)).await;
    }

    /// Waits until this node has been removed from the cluster. It can then rejoin only as a new node.
    pub async fn until_removed(&self) -> JoinError {
        self.removed.cancelled().await;
        JoinError::Forgotten(self.me.0)
    }

    /// Stops all tasks and connections. The caller closes the metadata store, as for a standalone node.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.peers.close().await;
        self.listener.close().await;
    }
}

/// If this node is the leader, transfers leadership to the most up-to-date voter for which `may_lead` holds. This
/// spares the others an election timeout. Returns whether leadership was transferred.
async fn transfer_leadership(group: &Group<State>, may_lead: impl Fn(NodeId) -> bool) -> bool {
    let status = group.status();
    let others = status.matched.iter().filter(|(id, _)| **id != status.id && status.voters.contains(id));
    let next = others.filter(|(id, _)| may_lead(NodeId(**id))).max_by_key(|(_, matched)| **matched).map(|(id, _)| *id);
    let Some(next) = next.filter(|_| status.leads) else { return false };
    let transfer = async {
        if let Err(error) = group.transfer_leadership(next).await {
            tracing::info!(%error, "leadership transfer failed");
            return false;
        }
        while group.status().leads {
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
        tracing::info!(to = next, "leadership transferred");
        true
    };
    tokio::time::timeout(LEAVE_TIMEOUT, transfer).await.unwrap_or_else(|_| {
        tracing::info!("leadership transfer timed out");
        false
    })
}

/// The Raft commands that initialise a new cluster.
fn bootstrap_commands(
    membership: &Membership,
    authority: &[u8],
    public_key: &[u8],
    description: &NodeDescription,
    identity: Identity,
) -> Vec<Command> {
    let secret = |name: &str, secret: &[u8]| Command::PutSecret { name: name.into(), secret: Stored(secret.to_vec()) };
    vec![
        Command::Finalize { version: LATEST_VERSION, checked: Vec::new() },
        Command::Initialise(identity),
        secret(AUTHORITY_KEY, authority),
        secret(AUTHORITY_CERTIFICATE, &membership.authority),
        Command::AdmitNode { key: Stored(public_key.to_vec()) },
        Command::Join { node: NodeId(membership.node), description: description.clone() },
    ]
}

async fn open_metadata(
    options: &NodeOptions,
    membership: &Membership,
    identity: &PeerIdentity,
    listener: &ControlListener,
) -> anyhow::Result<(MetadataStore, Arc<ControlChannels>)> {
    let slot: Arc<OnceLock<MetadataStore>> = Arc::default();
    let addresses: BTreeMap<u64, SocketAddr> =
        membership.known.iter().filter_map(|(node, address)| Some((*node, address.parse().ok()?))).collect();
    let metadata = slot.clone();
    let find = move |node: NodeId| {
        let current = metadata.get().and_then(|metadata| {
            metadata.read(|state| state.nodes.node(node).and_then(|record| record.description.control.parse().ok()))
        });
        current.or_else(|| addresses.get(&node.0).copied())
    };
    let find: Arc<dyn Fn(NodeId) -> Option<SocketAddr> + Send + Sync> = Arc::new(find);
    let client = ControlChannels::new(identity.clone(), find)?;
    let channels = client.clone();
    // Prefer the address in the metadata store. A new node has only the one in the Raft membership.
    let connect = move |peer: &Peer| Ok(channels.channel_with_fallback(NodeId(peer.id), peer.address.parse().ok()));
    let metadata = MetadataStore::member(&options.data_dir, identity.node, Grpc::new(Arc::new(connect))).await?;
    // This is the only place that sets the slot.
    let _ = slot.set(metadata.clone());
    listener.become_node(identity, Arc::new(metadata.group().clone()))?;
    Ok((metadata, client))
}

/// Waits until the local replica has caught up. Returns `false` if this node was removed from the cluster.
async fn wait_for_metadata(
    metadata: &MetadataStore,
    control: &ControlChannels,
    membership: &Membership,
    description: &NodeDescription,
) -> bool {
    let began = Instant::now();
    let mut logged_at = Duration::ZERO;
    let caught_up = async {
        while metadata.read_linearizable(|state| state.identity.is_some()).await != Ok(true) {
            if began.elapsed() > logged_at + Duration::from_secs(5) {
                logged_at = began.elapsed();
                tracing::info!(seconds = logged_at.as_secs(), "waiting for a quorum of voters");
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = caught_up => true,
        () = announce_address(metadata, control, membership, description) => false,
    }
}

/// Repeatedly announces this node's address through other nodes. After an address change the leader still replicates to
/// the old address, so the node cannot update its record itself. Returns only if the node was removed from the cluster.
async fn announce_address(
    metadata: &MetadataStore,
    control: &ControlChannels,
    membership: &Membership,
    description: &NodeDescription,
) {
    let message = match postcard::to_stdvec(description) {
        Ok(message) => Bytes::from(message),
        Err(error) => {
            tracing::error!(%error, "cannot encode this node's description");
            return std::future::pending().await;
        }
    };
    loop {
        // A node whose address is unchanged normally catches up before this delay ends.
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        let mut others: BTreeSet<u64> = metadata.read(|state| state.nodes.iter().map(|(node, _)| node.0).collect());
        others.extend(membership.known.keys());
        others.remove(&membership.node);
        for other in others {
            let reply = control.call(NodeId(other), Topic::Life, message.clone(), HEARTBEAT_TIMEOUT).await;
            match reply.as_deref() {
                Ok([ANNOUNCED]) => break,
                Ok([REMOVED]) => return,
                _ => {}
            }
        }
    }
}

/// Returns once this node learns that it was removed from the cluster. Checks whenever lease renewals have stopped for
/// [`REMOVAL_CHECK_AFTER`], as they do in a partition.
async fn wait_for_removal(
    metadata: &MetadataStore,
    control: &ControlChannels,
    membership: &Membership,
    description: &NodeDescription,
    mut lease: watch::Receiver<Option<NodeLease>>,
) {
    let check = || async {
        tokio::time::sleep(REMOVAL_CHECK_AFTER).await;
        announce_address(metadata, control, membership, description).await;
    };
    loop {
        tokio::select! {
            Ok(()) = lease.changed() => {}
            () = check() => return,
        }
    }
}

/// Proposes an idempotent command, retrying until it is committed.
async fn propose(metadata: &MetadataStore, command: Command) -> Reply {
    loop {
        match metadata.propose(command.clone()).await {
            Ok(reply) => return reply,
            Err(error) => tracing::warn!(%error, "metadata store unavailable; retrying"),
        }
        tokio::time::sleep(HEARTBEAT_RETRY).await;
    }
}

async fn describe(options: &NodeOptions, control: SocketAddr, peer: SocketAddr) -> anyhow::Result<NodeDescription> {
    let config = &options.cluster;
    let host = address::advertised(config.advertise, control.ip(), &config.seeds).await?;
    let advertise = |address: SocketAddr| {
        let ip = if address.ip().is_unspecified() { host } else { address.ip() };
        SocketAddr::new(ip, address.port()).to_string()
    };
    let weight = Weight::of_cache(options.cache_bytes, STANDARD_CACHE).units().max(WEIGHT_MIN);
    Ok(NodeDescription {
        nfs: advertise(options.nfs),
        peer: advertise(peer),
        control: advertise(control),
        zone: config.zone.clone(),
        weight,
        may_vote: config.may_vote.unwrap_or(true),
    })
}

/// The tasks that run on every node, leader or not.
#[derive(Clone)]
struct Node {
    me: NodeId,
    epoch: u32,
    /// The earliest time at which the node can enter the ring without delaying other nodes.
    ready_at: Instant,
    metadata: MetadataStore,
    control: Arc<dyn Control>,
    leader: Arc<Leader>,
}

impl Node {
    async fn run_heartbeats(self, lease: watch::Sender<Option<NodeLease>>, mut serving: watch::Receiver<bool>) {
        loop {
            let sent = Instant::now();
            let is_renewed = self.send_heartbeat().await;
            if is_renewed {
                lease.send_replace(Some(NodeLease { sent, valid: Duration::from_millis(NODE_LEASE_MS) }));
            }
            let record = self.metadata.read(|state| state.nodes.node(self.me).map(|node| (node.epoch, node.state)));
            let is_outside_ring = matches!(record, Some((_, NodeState::Joining | NodeState::Lost)));
            let is_ready =
                || Instant::now() >= self.ready_at || self.metadata.read(|state| state.nodes.ring().members.is_empty());
            if is_outside_ring && *serving.borrow() && is_ready() {
                let state = NodeState::Serving;
                let serve = Command::SetNodeState { node: self.me, epoch: self.epoch, state };
                match self.metadata.propose(serve).await {
                    Ok(Reply::Done) => tracing::info!(node = self.me.0, "node marked as serving"),
                    Ok(_) => tracing::error!("another process has taken over this node ID; this process owns no files"),
                    Err(error) => tracing::warn!(%error, "cannot mark node as serving in the metadata store; retrying"),
                }
            }
            let delay = if is_renewed { HEARTBEAT } else { HEARTBEAT_RETRY };
            tokio::select! {
                () = tokio::time::sleep(delay.saturating_sub(sent.elapsed())) => {}
                _ = serving.changed() => {}
            }
        }
    }

    async fn send_heartbeat(&self) -> bool {
        let Some(leader) = self.metadata.group().status().leader.map(NodeId) else { return false };
        if leader == self.me {
            return self.leader.on_heartbeat(self.me, self.epoch).await;
        }
        let message = Bytes::copy_from_slice(&self.epoch.to_be_bytes());
        let reply = self.control.call(leader, Topic::Life, message, HEARTBEAT_TIMEOUT).await;
        reply.is_ok_and(|reply| reply[..] == [1])
    }

    /// Publishes the view of the cluster whenever it changes.
    async fn refresh_view(self, view: watch::Sender<Option<Arc<View>>>, peers: Arc<Peers>) {
        loop {
            let changed =
                self.metadata.read(|state| View::if_changed(state, (self.me, self.epoch), view.borrow().as_deref()));
            if let Some(changed) = changed {
                peers.follow(&changed);
                view.send_replace(Some(Arc::new(changed)));
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
    }
}

/// The leader's duties and their state. Present on every node, but idle unless the node is the Raft leader.
struct Leader {
    metadata: MetadataStore,
    me: NodeId,
    voters: usize,
    /// Nodes that wait to have their leases renewed.
    pending: Mutex<Vec<PendingRenewal>>,
    last_seen: Mutex<HashMap<NodeId, Instant>>,
    leader_since: Mutex<Option<Instant>>,
}

struct PendingRenewal {
    node: NodeId,
    epoch: u32,
    reply: oneshot::Sender<bool>,
}

/// Maximum pending lease renewals: two for each node of the largest possible cluster.
const PENDING_MAX: usize = 2_048;

impl Leader {
    fn new(metadata: MetadataStore, me: NodeId, voters: usize) -> Self {
        Self {
            metadata,
            me,
            voters,
            pending: Mutex::default(),
            last_seen: Mutex::default(),
            leader_since: Mutex::default(),
        }
    }

    /// Queues a node's heartbeat for the next commit, and returns whether its lease was renewed.
    async fn on_heartbeat(&self, node: NodeId, epoch: u32) -> bool {
        let (reply, renewed) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            if pending.len() >= PENDING_MAX {
                return false;
            }
            pending.push(PendingRenewal { node, epoch, reply });
        }
        self.last_seen.lock().insert(node, Instant::now());
        tokio::time::timeout(HEARTBEAT_TIMEOUT, renewed).await.is_ok_and(|renewed| renewed.unwrap_or(false))
    }

    /// While this node is the leader, advances the metadata store's clock and renews leases every [`LEASE_TICK`].
    async fn run_lease_loop(self: Arc<Self>) {
        let (mut time, mut last) = (None, Instant::now());
        loop {
            tokio::time::sleep(LEASE_TICK).await;
            if !self.metadata.group().status().leads {
                time = None;
                *self.leader_since.lock() = None;
                self.pending.lock().clear();
                continue;
            }
            if time.is_none() {
                // The previous leader's heartbeat times are unknown, so treat every node as seen just now.
                self.last_seen.lock().clear();
                last = Instant::now();
                *self.leader_since.lock() = Some(last);
            }
            // Take the requests before reading the clock: a lease must not start before it was requested.
            let pending = std::mem::take(&mut *self.pending.lock());
            let now = Instant::now();
            let elapsed = now.duration_since(last).min(CLOCK_STEP_MAX);
            last = now;
            let committed = self.metadata.read(|state| state.now_ms);
            let now_ms = committed.max(time.unwrap_or(committed) + u64::try_from(elapsed.as_millis()).unwrap_or(0));
            time = Some(now_ms);
            self.renew(pending, now_ms).await;
        }
    }

    /// While this node is the leader, reconciles the Raft membership. A separate task, so that it never delays lease
    /// renewals.
    async fn run_voter_loop(self: Arc<Self>) {
        loop {
            tokio::time::sleep(VOTER_CHECK_INTERVAL).await;
            let Some(leader_since) = *self.leader_since.lock() else { continue };
            if tokio::time::timeout(STEP_TIMEOUT, self.reconcile_voters(leader_since)).await.is_err() {
                tracing::warn!("Raft membership change timed out; retrying");
            }
        }
    }

    async fn renew(&self, pending: Vec<PendingRenewal>, now_ms: u64) {
        let nodes = pending.iter().map(|pending| (pending.node, pending.epoch)).collect();
        let renewed = self.metadata.propose(Command::RenewLeases { nodes, now_ms }).await.is_ok();
        for PendingRenewal { node, epoch, reply } in pending {
            let is_renewed = renewed
                && self.metadata.read(|state| {
                    let record = state.nodes.node(node);
                    record.is_some_and(|record| record.epoch == epoch && record.state != NodeState::Lost)
                });
            // The heartbeat may have timed out.
            let _ = reply.send(is_renewed);
        }
    }

    /// Makes one Raft membership change or, if none is needed, cleans up orphaned clients and failed nodes.
    async fn reconcile_voters(&self, leader_since: Instant) {
        let status = self.metadata.group().status();
        let (voters, members) = (status.voters.clone(), status.members.clone());
        let last = status.last.unwrap_or(0);
        let lag =
            status.matched.iter().filter_map(|(id, matched)| Some((NodeId(*id), last.saturating_sub((*matched)?))));
        let silent = {
            let last_seen = self.last_seen.lock();
            let since = |id: u64| last_seen.get(&NodeId(id)).copied().unwrap_or(leader_since).elapsed();
            let silent = members.keys().filter(|id| NodeId(**id) != self.me);
            silent.map(|id| (NodeId(*id), since(*id).as_millis() as u64)).collect()
        };
        let group = voters::GroupView {
            voters: voters.iter().copied().map(NodeId).collect(),
            is_changing: status.settled_voters != voters,
            learners: members.keys().filter(|id| !voters.contains(id)).copied().map(NodeId).collect(),
            lag: lag.collect(),
            silent_ms: silent,
        };
        let policy = VoterPolicy { voters: self.voters, ..VoterPolicy::default() };
        let step = self.metadata.read(|state| voters::next_step(&state.nodes, &group, self.me, policy));
        let Some(step) = step else {
            self.start_orphan_expiry().await;
            return self.remove_failed_nodes(&group).await;
        };
        let result = match &step {
            Step::AddLearner(_) => {
                let peers: Vec<Peer> = self.metadata.read(|state| {
                    let newcomers = voters::newcomers(&state.nodes, &group);
                    newcomers.map(|(id, node)| Peer { id: id.0, address: node.description.control.clone() }).collect()
                });
                self.metadata.group().add_learners(peers).await
            }
            Step::SetVoters(voters) => {
                let is_voter = voters.contains(&self.me);
                if !is_voter && transfer_leadership(self.metadata.group(), |id| voters.contains(&id)).await {
                    return;
                }
                self.metadata.group().change_voters(voters.iter().map(|id| id.0).collect(), true).await
            }
            Step::RemoveLearner(node) => self.metadata.group().remove_learners([node.0].into()).await,
        };
        match result {
            Ok(()) => tracing::info!(?step, "Raft membership changed"),
            Err(error) => tracing::debug!(?step, %error, "Raft membership change failed; retrying"),
        }
    }

    /// Sets a reclaim deadline for the orphaned clients of one vacant home node. They lose their state unless they fail
    /// over within [`ORPHAN_TIMEOUT`].
    async fn start_orphan_expiry(&self) {
        let (home, now_ms) = self.metadata.read(|state| {
            let is_orphan = |record: &&ClientRecord| record.reclaim_until_ms.is_none() && state.is_vacant(record.home);
            (state.clients.iter().find(is_orphan).map(|record| record.home), state.now_ms)
        });
        let Some(home) = home else { return };
        let until_ms = now_ms + ORPHAN_TIMEOUT.as_millis() as u64;
        if let Err(error) = self.metadata.propose(Command::OpenReclaim { home, until_ms }).await {
            tracing::debug!(%error, "cannot set the reclaim deadline of orphaned clients; retrying");
        }
    }

    /// Removes one long-failed node from the cluster, if any is due.
    async fn remove_failed_nodes(&self, group: &voters::GroupView) {
        let failed = self.metadata.read(|state| node_expiry::next(state, group));
        if let Some(node) = failed
            && self.metadata.propose(Command::Leave { node }).await.is_ok()
        {
            tracing::info!(node = node.0, "node removed from the cluster after a long outage");
        }
    }
}

/// Handles heartbeats (a four-byte boot epoch) and address announcements (any other length).
struct MembershipHandler(Arc<Leader>);

#[async_trait]
impl Handler for MembershipHandler {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let Ok(epoch) = message[..].try_into().map(u32::from_be_bytes) else {
            let (description, rest) = postcard::take_from_bytes::<NodeDescription>(&message).ok()?;
            let reply = if rest.is_empty() { self.update_address(from, description).await } else { return None };
            return Some(Bytes::copy_from_slice(&[reply]));
        };
        let is_renewed = self.0.metadata.group().status().leads && self.0.on_heartbeat(from, epoch).await;
        Some(Bytes::copy_from_slice(&[u8::from(is_renewed)]))
    }
}

impl MembershipHandler {
    /// Updates a node's address in the metadata store on its behalf, since the leader cannot reach it.
    async fn update_address(&self, node: NodeId, description: NodeDescription) -> u8 {
        let metadata = &self.0.metadata;
        let current =
            metadata.read_linearizable(|state| state.nodes.node(node).map(|record| record.description.clone()));
        match current.await {
            Ok(None) => REMOVED,
            Ok(Some(current)) if current == description => ANNOUNCED,
            Ok(Some(_)) => match metadata.propose(Command::Join { node, description }).await {
                Ok(Reply::Done) => ANNOUNCED,
                _ => 0,
            },
            Err(_) => 0,
        }
    }
}
