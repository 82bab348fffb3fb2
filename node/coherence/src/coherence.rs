//! Drives the [`super::Owner`] and [`super::GrantHolder`] state machines with timers and peer messages.
//!
//! This module also tracks the ring history and other nodes' write intents on this node's files. It reaches the cache
//! only through [`ExportCache`] and never contacts a source.
//!
//! Invariants:
//! - A mutation is acknowledged only after the object's current file owner has invalidated all grants.
//! - No lock is held during an RPC.
//! - Another node's write intent is ended with an unknown outcome after [`crate::INTENT_TIMEOUT_MS`], when the
//!   metadata store declares that node failed, or one peer lease after its acquisition if that node has restarted. A
//!   writer that is still alive then repeats the invalidation.

mod delegation;

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    NodeLease, View,
    control::{CallError, Control, Handler, Topic},
    membership::Cluster,
    rpc::{self, Encoding, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{FileKey, NodeId, NodeState},
};
use forebay_percore::ReadMostly;
use forebay_proto::cluster::{Ring as Placement, Stripe};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{FileAttributes, ObjectId, SourceError, delegation::DelegationHost};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::delegation::{Registry, RingTransition};
pub(super) use super::messages::RPC_TIMEOUT;
use super::{
    DRIFT_MS, Expiry, Grant, GrantHolder, GrantRequest, Heartbeat, Inheritance, Owner, RingHistory, TICK_MS,
    messages::{FileRequest, Message, NameResolution, Response},
    remote_intent::{INTENT_TIMEOUT, RemoteIntent, RemoteIntentId, RemoteIntentRequest},
};

/// Number of nodes reported as locations of a stripe: the stripe owner and two successors.
const DATA_HOLDERS_MAX: usize = 3;
/// Each grant and invalidation locks all shards of the state, and each hit only one.
const LOCK_SHARDS_MAX: usize = 16;
/// Interval at which leases and handoffs are checked.
const TICK: Duration = Duration::from_millis(TICK_MS);
/// Ticks between sweeps for delegation records of removed clients.
const CLIENT_SWEEP_TICKS: u64 = 300;
/// How long a request with a newer ring epoch waits for this node to learn that ring. Nodes normally see a ring change
/// within a tenth of this time.
const RING_WAIT: Duration = Duration::from_secs(1);
/// Retry delay when another node is not ready.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(30);
/// Timeout of a request that the file owner may have to pass to the source.
const SOURCE_RPC_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of invalidation reports that are retried concurrently.
const REPEATED_REPORTS_MAX: usize = 1024;

/// The cache of one export, as the coherence protocol sees it.
#[async_trait]
pub trait ExportCache: Send + Sync {
    /// Returns the cluster-wide key of an object.
    fn key(&self, object: &ObjectId) -> FileKey;

    /// Announces a mutation that this cache did not start. The result is passed to [`ExportCache::change_ends`].
    fn change_begins(&self, object: &ObjectId) -> Option<u64>;

    /// Announces the end of that mutation, with the post-operation attributes if they are known.
    fn change_ends(&self, object: &ObjectId, ticket: Option<u64>, after: Option<&FileAttributes>);

    /// Whether the cache entry of a file has this version, valid or not.
    fn has_version(&self, _file: FileKey, _version: u64) -> bool {
        false
    }

    /// A node has seen this version at the source: invalidates any other. Returns `false` if the cache has a valid
    /// entry with this version, in which case no grant exists for another.
    fn supersede(&self, _file: FileKey, _version: u64) -> bool {
        true
    }

    /// Makes the metadata in `scope` that was requested until now need a revalidation.
    fn expire(&self, _scope: Expiry) {}

    /// A peer has found that an object which this node owns no longer exists. Returns once no node resolves a name to it.
    async fn repair_names(&self, _object: FileKey) {}

    /// A mutation in flight has left the data of a file that this node owns unchanged.
    fn propose_inheritance(&self, _inheritance: Inheritance) {}

    /// A write through a peer has set this mtime of a file that this node owns.
    fn written(&self, _file: FileKey, _modified: forebay_vfs::Time) {}

    /// The file owner has confirmed that two versions have the same data.
    fn inherit(&self, _inheritance: Inheritance) {}

    /// The target of a symbolic link, if it is cached.
    fn link_target(&self, link: FileKey) -> Option<Bytes>;

    /// Resolves names in a directory from the cache.
    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<NameResolution>;

    /// Handles a peer's request about files that this node owns.
    async fn answer(self: Arc<Self>, from: NodeId, epoch: u64, request: FileRequest) -> Response;
}

/// The node that owns an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Mine,
    At(NodeId),
    /// There is no ring yet.
    Nobody,
}

pub(super) struct Inner {
    pub(super) owner: Owner,
    pub(super) holder: GrantHolder,
    pub(super) rings: RingHistory,
    pub(super) view: Option<Arc<View>>,
    pub(super) remote_intents: HashMap<RemoteIntentId, RemoteIntent>,
}

/// One node's coherence state.
pub struct Coherence {
    pub(super) me: NodeId,
    pub(super) control: Arc<dyn Control>,
    /// Has the ring tokens. Without it, they are the node IDs.
    metadata: Option<MetadataStore>,
    started: Instant,
    /// Read-locked by every client call.
    pub(super) inner: ReadMostly<Inner>,
    pub(super) changed: Notify,
    /// A migration waits for the returns of delegations, so they are sent before the next tick.
    returns_due: Notify,
    /// Publishes the current ring epoch to tasks that wait for a ring change.
    pub(super) ring_epoch: watch::Sender<u64>,
    caches: RwLock<HashMap<String, Weak<dyn ExportCache>>>,
    /// Number of invalidations received from file owners.
    invalidations: AtomicU64,
    /// The delegation registry. Lock order: `inner` first, then the registry's locks.
    registry: Registry,
    /// Permits for reports of source versions that are repeated in the background.
    pub(super) repeated_reports: Arc<tokio::sync::Semaphore>,
    pub(super) missed_expiries: crate::expiry_scope::Missed,
    pub(super) stop: CancellationToken,
}

impl std::fmt::Debug for Coherence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coherence").field("me", &self.me).finish_non_exhaustive()
    }
}

/// An attribute request in flight to a file owner.
#[derive(Debug)]
pub struct PendingGrant {
    coherence: Arc<Coherence>,
    request: Mutex<Option<GrantRequest>>,
    pub number: u64,
}

impl PendingGrant {
    /// Records the grant that came with the response, unless it was invalidated while the request was in flight.
    pub fn accept(&self, owner: NodeId, incarnation: u64) {
        if let Some(request) = self.request.lock().take() {
            self.coherence.inner.write().holder.finish_request(request, Some((owner, incarnation)));
        }
    }
}

impl Drop for PendingGrant {
    fn drop(&mut self) {
        if let Some(request) = self.request.lock().take() {
            self.coherence.inner.write().holder.finish_request(request, None);
        }
    }
}

impl Coherence {
    /// Creates the state of node `me` with boot epoch `epoch`. It is idle until [`Coherence::run`] is called.
    pub fn new(
        me: NodeId,
        epoch: u32,
        control: Arc<dyn Control>,
        metadata: Option<MetadataStore>,
        host: Arc<dyn DelegationHost>,
    ) -> Arc<Self> {
        let first_number = u64::from(epoch) << 32;
        let inner = Inner {
            owner: Owner::new(me, first_number, 0),
            holder: GrantHolder::new(me, first_number),
            rings: RingHistory::default(),
            view: None,
            remote_intents: HashMap::new(),
        };
        Arc::new(Self {
            me,
            control,
            metadata,
            started: Instant::now(),
            inner: ReadMostly::with_shards_max(inner, LOCK_SHARDS_MAX),
            changed: Notify::new(),
            returns_due: Notify::new(),
            ring_epoch: watch::Sender::new(0),
            caches: RwLock::default(),
            invalidations: AtomicU64::new(0),
            registry: Registry::new(first_number, host),
            repeated_reports: Arc::new(tokio::sync::Semaphore::new(REPEATED_REPORTS_MAX)),
            missed_expiries: Default::default(),
            stop: CancellationToken::new(),
        })
    }

    /// Starts coherence for a node that has just joined the cluster. It stops when the membership ends.
    pub fn begin(cluster: &Cluster, host: Arc<dyn DelegationHost>) -> Arc<Self> {
        let coherence =
            Self::new(cluster.me, cluster.epoch, cluster.control.clone(), Some(cluster.plane.clone()), host);
        if cluster.is_first {
            coherence.mark_first_boot();
        }
        cluster.register(Topic::Kept, coherence.delegation_handler());
        cluster.register(Topic::Invalidation, coherence.invalidation_handler());
        cluster.register(Topic::Expiry, coherence.expiry_handler());
        cluster.register(Topic::Inheritance, coherence.inheritance_handler());
        cluster.register(Topic::Links, coherence.links_handler());
        cluster.register(Topic::Files, Arc::new(FilesHandler(coherence.clone())));
        let (runner, guard) = (coherence.clone(), CloseOnDrop(coherence.clone()));
        let (view, lease) = (cluster.view.clone(), cluster.lease.clone());
        cluster.run(async move {
            let _guard = guard;
            runner.run(view, lease).await;
        });
        coherence
    }

    /// Records that this is the node's first start, so no grants of an earlier process exist.
    pub fn mark_first_boot(&self) {
        self.inner.write().owner.mark_first_boot();
    }

    pub fn control(&self) -> &Arc<dyn Control> {
        &self.control
    }

    /// The current ring, with the view that it belongs to.
    pub fn ring_and_view(&self) -> Option<(Arc<Placement>, Arc<View>)> {
        let inner = self.inner.read();
        Some((inner.rings.latest()?.clone(), inner.view.clone()?))
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Registers the cache of an export.
    pub fn register(&self, export: &str, cache: &Arc<dyn ExportCache>) {
        let mut caches = self.caches.write();
        // Prune removed exports, whose names are never reused.
        caches.retain(|_, cache| cache.strong_count() > 0);
        caches.insert(export.to_owned(), Arc::downgrade(cache));
    }

    /// Milliseconds since this instance was created.
    pub(super) fn now(&self) -> u64 {
        self.millis_at(Instant::now())
    }

    fn millis_at(&self, instant: Instant) -> u64 {
        u64::try_from(instant.saturating_duration_since(self.started).as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn export_cache(&self, export: &str) -> Option<Arc<dyn ExportCache>> {
        self.caches.read().get(export)?.upgrade()
    }

    /// Whether cached attributes that were requested at `requested_at` may be served. `grant` is the request number
    /// under which the file owner's grant was cached, or 0 if the attributes came from the source.
    pub fn is_valid(&self, key: FileKey, grant: u64, requested_at: Instant) -> bool {
        let now = self.now();
        let inner = self.inner.read();
        match inner.route(self.me, key) {
            Route::Mine => inner.owner.can_serve(key, now) && inner.rings.has_owned_since(self.me, key, requested_at),
            Route::At(_) => grant != 0 && inner.holder.valid_grant(key, now) == Some(grant),
            Route::Nobody => false,
        }
    }

    /// Returns the file owner of an object.
    pub fn route(&self, key: FileKey) -> Route {
        self.inner.read().route(self.me, key)
    }

    /// Returns the stripe owner for `offset`.
    pub fn data_route(&self, key: FileKey, offset: u64) -> Route {
        let inner = self.inner.read();
        match inner.rings.latest() {
            None => Route::Nobody,
            Some(ring) => match ring.stripe_owner(key, Stripe::of(offset)) {
                node if node == self.me => Route::Mine,
                node => Route::At(node),
            },
        }
    }

    /// Returns the stripe owner for `offset`, followed by its successors in order.
    pub fn data_holders(&self, key: FileKey, offset: u64) -> Vec<NodeId> {
        let inner = self.inner.read();
        let ring = inner.rings.latest();
        ring.map_or_else(Vec::new, |ring| ring.preference(key, Stripe::of(offset)).take(DATA_HOLDERS_MAX).collect())
    }

    /// Returns the other live nodes that owned the stripe at `offset` in earlier rings, newest first. There can be
    /// several if the ring changed again before all moved data was requested.
    pub fn former_data_owners(&self, key: FileKey, offset: u64) -> Vec<NodeId> {
        let inner = self.inner.read();
        let Some(view) = &inner.view else { return Vec::new() };
        let is_live = |node: &NodeId| {
            let state = view.nodes.get(node).map(|record| record.state);
            matches!(state, Some(NodeState::Serving | NodeState::Draining))
        };
        let mut owners = Vec::new();
        for node in inner.rings.former_owners(key, Stripe::of(offset)) {
            if node != self.me && is_live(&node) && !owners.contains(&node) {
                owners.push(node);
            }
        }
        owners
    }

    /// Runs `acquire`, which acquires several write intents, and restarts it if the ring changes. Otherwise it would
    /// deadlock: the intents already acquired block the handoff, and new owners accept none until the handoff is
    /// complete.
    pub async fn retry_on_ring_change<T, F: Future<Output = T>>(&self, acquire: impl Fn() -> F) -> T {
        loop {
            if let Some(acquired) = self.until_ring_change(acquire()).await {
                return acquired;
            }
        }
    }

    /// Runs `work`, or returns `None` if the ring changes first.
    async fn until_ring_change<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut ring_epoch = self.ring_epoch.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = ring_epoch.changed() => None,
        }
    }

    /// Runs `work`, or returns `None` once `node` no longer owns the object. An RPC to a stalled node can outlast that
    /// node's ownership.
    pub(super) async fn while_owner<T>(&self, node: NodeId, key: FileKey, work: impl Future<Output = T>) -> Option<T> {
        let mut ring_epoch = self.ring_epoch.subscribe();
        let moved = async {
            while self.route(key) == Route::At(node) {
                // Cannot fail: `self` owns the sender.
                let _ = ring_epoch.changed().await;
            }
        };
        tokio::select! {
            biased;
            result = work => Some(result),
            () = moved => None,
        }
    }

    /// Waits briefly until this node uses a ring of at least this epoch.
    pub async fn wait_for_ring(&self, epoch: u64) {
        let mut ring_epoch = self.ring_epoch.subscribe();
        let _ = tokio::time::timeout(RING_WAIT, ring_epoch.wait_for(|current| *current >= epoch)).await;
    }

    /// Whether this node uses the ring of `epoch`, the ring has converged, and the node has its node lease and a peer
    /// lease from every other member.
    pub fn is_converged(&self, epoch: u64) -> bool {
        let now = self.now();
        let inner = self.inner.read();
        let others = inner.view.iter().flat_map(|view| view.ring.members.iter()).filter(|(node, _)| *node != self.me);
        let mut others = others.map(|(node, _)| *node);
        inner.owner.epoch() == epoch
            && inner.owner.is_converged()
            && inner.owner.has_lease(now)
            && others.all(|node| inner.holder.has_peer_lease(node, now))
    }

    /// Returns the time since which this node has seen every mutation of an object as its file owner, if it has.
    pub fn owned_since(&self, key: FileKey) -> Option<Instant> {
        self.inner.read().rings.owned_since(self.me, key)
    }

    /// Whether a mutation of an object is in flight: by any node if this node is the file owner, otherwise by this
    /// node.
    pub fn is_changing(&self, key: FileKey) -> bool {
        let inner = self.inner.read();
        inner.owner.mutation_in_flight(key).is_some() || inner.holder.is_changing(key)
    }

    /// Whether the source's state of an object, or of a name in a directory, may be served. See
    /// [`super::Writer::can_expose`].
    pub fn can_expose(&self, key: FileKey, name: Option<&[u8]>) -> bool {
        let now = self.now();
        self.inner.read().owner.writer().can_expose(key, name, now)
    }

    /// The epoch of the ring that this node uses.
    pub fn epoch(&self) -> u64 {
        self.inner.read().owner.epoch()
    }

    pub fn ring(&self) -> Option<Arc<Placement>> {
        self.inner.read().rings.latest().cloned()
    }

    /// The number of members of [`Coherence::ring`]. For the hit path, which must not write the ring's reference count.
    pub fn ring_size(&self) -> Option<usize> {
        self.inner.read().rings.latest().map(|ring| ring.members().len())
    }

    /// The number of invalidations received from file owners so far.
    pub fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::Relaxed)
    }

    /// Decides whether `from`, which uses the ring of `epoch`, gets a grant with the response to request `number`.
    pub fn grant(&self, from: NodeId, epoch: u64, key: FileKey, number: u64) -> Grant {
        let now = self.now();
        self.inner.write().owner.grant(from, epoch, key, number, now)
    }

    /// Begins an attribute request. Returns `None` while this node is mutating the object.
    pub fn begin_request(self: &Arc<Self>, key: FileKey) -> Option<PendingGrant> {
        let request = self.inner.write().holder.begin_request(key)?;
        Some(PendingGrant { coherence: self.clone(), number: request.number, request: Mutex::new(Some(request)) })
    }

    /// Whether this node owns all these objects, after waiting briefly for a ring of at least `epoch`.
    pub async fn owns(&self, epoch: u64, keys: impl IntoIterator<Item = FileKey>) -> bool {
        self.wait_for_ring(epoch).await;
        let inner = self.inner.read();
        keys.into_iter().all(|key| inner.route(self.me, key) == Route::Mine)
    }

    /// Like [`Coherence::request`], but returns `None` if the ring changes. The former owner might then send the same
    /// request to this node, and the two would wait for each other.
    pub async fn request_owner(
        &self,
        to: NodeId,
        export: &str,
        request: FileRequest,
    ) -> Option<Result<Response, CallError>> {
        self.until_ring_change(self.request(to, export, request)).await
    }

    /// Sends a node a request about an export's files.
    ///
    /// # Errors
    ///
    /// The node does not respond, or its response cannot be decoded.
    pub async fn request(&self, to: NodeId, export: &str, request: FileRequest) -> Result<Response, CallError> {
        let message = Message::Of { export: export.to_owned(), epoch: self.epoch(), question: Box::new(request) };
        self.call(to, &message, SOURCE_RPC_TIMEOUT).await
    }

    pub(super) async fn call(&self, to: NodeId, message: &Message, timeout: Duration) -> Result<Response, CallError> {
        rpc::call_with_timeout(&*self.control, to, message, timeout).await
    }

    /// As [`rpc::call_with_timeout`], but a malformed response is `Ok(None)`. It shows that the node serves the topic,
    /// which a failed call does not.
    pub(super) async fn exchange<R: Rpc>(
        &self,
        to: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<Option<R::Response>, CallError> {
        let response = self.control.call(to, R::TOPIC, R::RequestEncoding::encode(request), timeout).await?;
        Ok(R::ResponseEncoding::decode(&response))
    }

    /// Waits for a state change, at most for one retry delay.
    pub async fn wait_to_retry(&self) {
        let _ = tokio::time::timeout(RETRY_DELAY, self.changed.notified()).await;
    }

    /// Handles a message from a peer.
    async fn handle(&self, from: NodeId, message: Message) -> Response {
        match message {
            Message::Heartbeat { incarnation, epoch } => {
                let now = self.now();
                let heartbeat = Heartbeat { from, incarnation, epoch };
                Response::Lease(self.inner.write().owner.heartbeat(heartbeat, now))
            }
            Message::Released { epoch } => {
                let now = self.now();
                let mut inner = self.inner.write();
                inner.owner.ring_acked_by(from, epoch);
                let own_epoch = inner.owner.epoch();
                Response::Released((own_epoch >= epoch && inner.owner.is_handoff_complete(now)).then_some(own_epoch))
            }
            Message::Recall { file } => {
                self.invalidations.fetch_add(1, Ordering::Relaxed);
                self.inner.write().holder.invalidate(file);
                Response::Done
            }
            Message::Of { export, epoch, question: request } => match *request {
                FileRequest::Hold { object, number, hold: intent, names } => {
                    let id = RemoteIntentId { node: from, number: intent };
                    self.acquire_for_peer(&export, RemoteIntentRequest { id, epoch, object, number, names }).await
                }
                FileRequest::Release { hold: intent, after, .. } => Response::HoldReleased(
                    self.release_for_peer(RemoteIntentId { node: from, number: intent }, after.as_deref()),
                ),
                request => match self.export_cache(&export) {
                    Some(cache) => cache.answer(from, epoch, request).await,
                    // The handle is not stale: this node does not have the export yet, or has it with another source.
                    None => Response::Failed(SourceError::Unavailable),
                },
            },
        }
    }

    /// Follows the ring and the node lease in the metadata store and sends heartbeats, until stopped.
    pub async fn run(
        self: Arc<Self>,
        mut views: watch::Receiver<Option<Arc<View>>>,
        mut leases: watch::Receiver<Option<NodeLease>>,
    ) {
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(permanent("the handover of files", self.clone().run_handovers(receiver)));
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for round in 1_u64.. {
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
                changed = leases.changed() => if changed.is_err() { return },
                () = self.returns_due.notified() => {}
                _ = ticks.tick() => {}
            }
            self.apply_lease(*leases.borrow_and_update());
            let view = views.borrow_and_update().clone();
            if let Some(view) = view {
                let previous = self.ring();
                if self.apply_view(view.clone())
                    && let Some(current) = self.ring()
                {
                    // The receiving task runs as long as this loop.
                    let _ = sender.send(RingTransition::new(previous, current, &view));
                }
            }
            self.tick();
            self.send_returns();
            if round.is_multiple_of(CLIENT_SWEEP_TICKS) {
                self.prune_clients();
            }
            let now = self.now();
            let owners = self.inner.write().holder.heartbeats_due(now);
            if let Some(owners) = owners {
                self.publish_metrics();
                self.clone().send_heartbeats(owners);
            }
            self.clone().poll_former_owners();
        }
    }

    /// Stops coherence and cancels waits for other nodes.
    pub fn close(&self) {
        self.stop.cancel();
        self.changed.notify_waiters();
    }

    fn publish_metrics(&self) {
        metrics::gauge!("forebay_files_kept_by_clients").set(self.registry.record_count() as f64);
        let inner = self.inner.read();
        metrics::gauge!("forebay_ring_epoch").set(inner.owner.epoch() as f64);
        metrics::gauge!("forebay_ring_settled").set(f64::from(u8::from(inner.owner.is_converged())));
        metrics::gauge!("forebay_node_lease").set(f64::from(u8::from(inner.owner.has_lease(self.now()))));
        metrics::gauge!("forebay_files_believed").set(inner.holder.len() as f64);
        metrics::gauge!("forebay_changes_held").set(inner.remote_intents.len() as f64);
        metrics::counter!("forebay_recalls_total").absolute(self.invalidations());
    }

    fn apply_lease(&self, lease: Option<NodeLease>) {
        let Some(lease) = lease else { return };
        let valid = u64::try_from(lease.valid.as_millis()).unwrap_or(0).saturating_sub(DRIFT_MS);
        self.inner.write().owner.renew_lease(self.millis_at(lease.sent), valid);
    }

    /// Applies a view of the metadata store. Returns whether the ring changed.
    fn apply_view(&self, view: Arc<View>) -> bool {
        let epoch = {
            let inner = self.inner.read();
            if inner.view.as_ref().is_some_and(|current| Arc::ptr_eq(current, &view)) {
                return false;
            }
            inner.owner.epoch()
        };
        // Building a large ring is slow, so do it outside the lock. Only this task changes rings.
        let token =
            |node: NodeId| self.metadata.as_ref().map_or(node.0, |it| it.read(|state| state.nodes.ring_token(node)));
        let new_rings = RingHistory::changes_since(epoch, &view, |record| RingHistory::build_with(record, token));
        let has_changed = !new_rings.is_empty();
        let mut inner = self.inner.write();
        let Inner { owner, holder, rings, .. } = &mut *inner;
        rings.apply_view(&view, new_rings, owner, holder);
        if has_changed {
            owner.begin_handover();
        }
        let epoch = owner.epoch();
        inner.view = Some(view);
        drop(inner);
        if has_changed {
            self.ring_epoch.send_replace(epoch);
        }
        self.changed.notify_waiters();
        has_changed
    }

    pub(super) fn tick(&self) {
        let now = self.now();
        let expired: Vec<RemoteIntentId> = {
            let mut inner = self.inner.write();
            inner.owner.tick(now);
            if inner.owner.is_converged() {
                inner.rings.mark_converged(Instant::now());
            }
            let record = |node| inner.view.as_ref().and_then(|view| view.nodes.get(&node));
            let is_expired = |id: &RemoteIntentId, intent: &RemoteIntent| {
                intent.since.elapsed() > INTENT_TIMEOUT
                    || record(id.node).is_none_or(|node| id.is_orphaned(node, intent.since))
            };
            inner.remote_intents.iter().filter(|(id, intent)| is_expired(id, intent)).map(|(id, _)| *id).collect()
        };
        for id in expired {
            metrics::counter!("forebay_changes_given_up_total").increment(1);
            tracing::warn!(node = id.node.0, "peer's write intent expired; the outcome of its mutation is unknown");
            self.release_for_peer(id, None);
        }
        self.changed.notify_waiters();
    }

    fn send_heartbeats(self: Arc<Self>, owners: Vec<NodeId>) {
        for owner in owners {
            let this = self.clone();
            tokio::spawn(async move {
                let heartbeat = this.inner.read().holder.heartbeat(owner);
                let sent = this.now();
                let message = Message::Heartbeat { incarnation: heartbeat.incarnation, epoch: heartbeat.epoch };
                if let Ok(Response::Lease(reply)) = this.call(owner, &message, RPC_TIMEOUT).await {
                    this.inner.write().holder.on_heartbeat_reply(owner, sent, reply);
                }
            });
        }
    }

    fn poll_former_owners(self: Arc<Self>) {
        let (former, epoch): (Vec<NodeId>, u64) = {
            let inner = self.inner.read();
            (inner.owner.pending_handoffs().collect(), inner.owner.epoch())
        };
        for node in former {
            let this = self.clone();
            tokio::spawn(async move {
                let response = this.call(node, &Message::Released { epoch }, RPC_TIMEOUT).await;
                if let Ok(Response::Released(Some(released))) = response {
                    this.inner.write().owner.handoff_completed_by(node, released);
                    this.tick();
                }
            });
        }
    }

    /// Subscribes to [`Coherence::epoch`].
    pub fn ring_epochs(&self) -> tokio::sync::watch::Receiver<u64> {
        self.ring_epoch.subscribe()
    }
}

impl Inner {
    fn route(&self, me: NodeId, key: FileKey) -> Route {
        match self.rings.owner_of(key) {
            Some(node) if node == me => Route::Mine,
            Some(node) => Route::At(node),
            None => Route::Nobody,
        }
    }
}

/// Calls [`Coherence::close`] when dropped.
struct CloseOnDrop(Arc<Coherence>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The handler for [`Topic::Files`].
pub struct FilesHandler(pub Arc<Coherence>);

#[async_trait]
impl Service<Message> for FilesHandler {
    async fn handle(&self, from: NodeId, message: Message) -> Option<Response> {
        Some(self.0.handle(from, message).await)
    }
}

#[async_trait]
impl Handler for FilesHandler {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        rpc::dispatch::<Message, Self>(self, from, message).await
    }
}
