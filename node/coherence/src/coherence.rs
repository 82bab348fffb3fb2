//! Drives the [`super::Owner`] and [`super::Holder`] state machines with timers and peer messages.
//!
//! This module also tracks the ring history and other nodes' write intents on this node's files. It reaches the cache
//! only through [`Subject`] and never contacts a source.
//!
//! Invariants:
//! - A mutation is acknowledged only after the object's current file owner has invalidated all grants.
//! - No lock is held during an RPC.
//! - Another node's write intent is ended with an unknown outcome after [`super::holds::HOLD_MAX`], when the metadata
//!   store declares that node failed, or one peer lease after its acquisition if that node has restarted. A writer that
//!   is still alive then repeats the invalidation.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    NodeLease, View,
    control::{Answerer, CallError, Control, Topic},
    life::Cluster,
};
use forebay_meta::state::{FileKey, NodeId, NodeState};
use forebay_proto::cluster::{Ring as Placement, Stripe};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError,
    delegation::{DelegationHost, DelegationReturn},
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    Ask, DRIFT_MS, Grant, Heartbeat, Holder, Owner, Rings, TICK_MS,
    groups::Groups,
    held::{HOLD_MAX, RemoteHold, RemoteHoldId},
    kept::KeptFiles,
    messages::{Answer, Message, Named, Question},
    writers::Writers,
};

/// Number of nodes reported as locations of a stripe: the stripe owner and two successors.
const HOLDERS: usize = 3;
/// Interval at which leases and handoffs are checked.
const TICK: Duration = Duration::from_millis(TICK_MS);
/// Ticks between sweeps for delegation records of removed clients.
const FORGET_TICKS: u64 = 300;
/// How long a request with a newer ring epoch waits for this node to learn that ring. Nodes normally see a ring change
/// within a tenth of this time.
const RING_WAIT: Duration = Duration::from_secs(1);
/// Retry delay when another node is not ready.
pub(super) const PAUSE: Duration = Duration::from_millis(30);
/// Timeout of a request that the file owner may have to pass to the source.
const QUESTION: Duration = Duration::from_secs(8);
/// Timeout of a request that does not involve the source.
pub(super) const SHORT: Duration = Duration::from_millis(900);
/// Maximum number of invalidation reports that are retried concurrently.
const REPEATED_REPORTS_MAX: usize = 1024;

/// The cache of one export, as the coherence protocol sees it.
#[async_trait]
pub trait Subject: Send + Sync {
    /// Returns the cluster-wide key of an object.
    fn key(&self, object: &ObjectId) -> FileKey;

    /// Announces a mutation that this cache did not start. The result is passed to [`Subject::change_ends`].
    fn change_begins(&self, object: &ObjectId) -> Option<u64>;

    /// Announces the end of that mutation, with the post-operation attributes if they are known.
    fn change_ends(&self, object: &ObjectId, began: Option<u64>, after: Option<&FileAttributes>);

    /// Whether the cache entry of a file has this version, valid or not.
    fn has_version(&self, _file: FileKey, _version: u64) -> bool {
        false
    }

    /// A node has seen this version at the source: invalidates any other. Returns `false` if the cache has a valid
    /// entry with this version, in which case no grant exists for another.
    fn supersede(&self, _file: FileKey, _version: u64) -> bool {
        true
    }

    /// Resolves names in a directory from the cache.
    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<Named>;

    /// Handles a peer's request about files that this node owns.
    async fn answer(self: Arc<Self>, from: NodeId, epoch: u64, question: Question) -> Answer;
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
    pub(super) holder: Holder,
    pub(super) groups: Groups,
    pub(super) rings: Rings,
    pub(super) view: Option<Arc<View>>,
    pub(super) held: HashMap<RemoteHoldId, RemoteHold>,
}

/// A ring change.
struct RingTurn {
    before: Option<Arc<Placement>>,
    now: Arc<Placement>,
    /// The boot epoch of each node at the time of the change.
    starts: Vec<(NodeId, u32)>,
}

/// One node's coherence state.
pub struct Coherence {
    pub(super) me: NodeId,
    pub(super) control: Arc<dyn Control>,
    began: Instant,
    /// Read-locked by every client call.
    pub(super) inner: RwLock<Inner>,
    pub(super) changed: Notify,
    /// Publishes the current ring epoch to tasks that wait for a ring change.
    pub(super) turns: watch::Sender<u64>,
    subjects: RwLock<HashMap<String, Weak<dyn Subject>>>,
    /// Number of invalidations received from file owners.
    recalls: AtomicU64,
    /// The delegation registry. Lock order: `inner` first, then this.
    pub(super) kept: Mutex<KeptFiles>,
    /// Number of write delegations in `kept`.
    pub(super) written: Arc<AtomicUsize>,
    pub(super) writers: Writers,
    /// Returned delegations that the registry replicas have yet to be notified of.
    pub(super) returned: Mutex<Vec<DelegationReturn>>,
    /// Nodes that run a release without the delegation registry.
    pub(super) old: Mutex<BTreeSet<NodeId>>,
    /// Nodes that recently failed without draining.
    pub(super) vanished: Mutex<Vec<(Instant, NodeId)>>,
    /// Permits for reports of source versions that are repeated in the background.
    pub(super) repeated_reports: Arc<tokio::sync::Semaphore>,
    pub(super) clients: OnceLock<Arc<dyn DelegationHost>>,
    pub(super) stop: CancellationToken,
}

impl std::fmt::Debug for Coherence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coherence").field("me", &self.me).finish_non_exhaustive()
    }
}

/// An attribute request in flight to a file owner.
#[derive(Debug)]
pub struct Asking {
    coherence: Arc<Coherence>,
    ask: Mutex<Option<Ask>>,
    pub number: u64,
}

impl Asking {
    /// Records the grant that came with the response, unless it was invalidated while the request was in flight.
    pub fn granted(&self, owner: NodeId, incarnation: u64) {
        if let Some(ask) = self.ask.lock().take() {
            self.coherence.inner.write().holder.asked(ask, Some((owner, incarnation)));
        }
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        if let Some(ask) = self.ask.lock().take() {
            self.coherence.inner.write().holder.asked(ask, None);
        }
    }
}

impl Coherence {
    /// Creates the state of node `me` with boot epoch `epoch`. It is idle until [`Coherence::run`] is called.
    pub fn new(me: NodeId, epoch: u32, control: Arc<dyn Control>) -> Arc<Self> {
        let first = u64::from(epoch) << 32;
        let inner = Inner {
            owner: Owner::new(me, first, 0),
            holder: Holder::new(me, first),
            groups: Groups::default(),
            rings: Rings::default(),
            view: None,
            held: HashMap::new(),
        };
        let kept = KeptFiles::new(first);
        Arc::new(Self {
            me,
            control,
            began: Instant::now(),
            inner: RwLock::new(inner),
            changed: Notify::new(),
            turns: watch::Sender::new(0),
            subjects: RwLock::default(),
            recalls: AtomicU64::new(0),
            written: kept.written(),
            writers: Writers::default(),
            kept: Mutex::new(kept),
            returned: Mutex::default(),
            old: Mutex::default(),
            vanished: Mutex::default(),
            repeated_reports: Arc::new(tokio::sync::Semaphore::new(REPEATED_REPORTS_MAX)),
            clients: OnceLock::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Starts coherence for a node that has just joined the cluster. It stops when the membership ends.
    pub fn begin(cluster: &Cluster) -> Arc<Self> {
        let coherence = Self::new(cluster.me, cluster.epoch, cluster.control.clone());
        if cluster.is_first {
            coherence.is_first();
        }
        cluster.register(Topic::Kept, coherence.keeping());
        cluster.register(Topic::Invalidation, coherence.invalidation_handler());
        // Last, because peers take a node that serves only this topic for one of an earlier release.
        cluster.register(Topic::Files, Arc::new(Answers(coherence.clone())));
        let (runs, ends) = (coherence.clone(), Ends(coherence.clone()));
        let (view, lease) = (cluster.view.clone(), cluster.lease.clone());
        cluster.run(async move {
            let _ends = ends;
            runs.run(view, lease).await;
        });
        coherence
    }

    /// Records that this is the node's first start, so no grants of an earlier process exist.
    pub fn is_first(&self) {
        self.inner.write().owner.is_first();
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Registers the cache of an export.
    pub fn register(&self, export: &str, subject: &Arc<dyn Subject>) {
        let mut subjects = self.subjects.write();
        // Prune removed exports, whose names are never reused.
        subjects.retain(|_, subject| subject.strong_count() > 0);
        subjects.insert(export.to_owned(), Arc::downgrade(subject));
    }

    /// Milliseconds since this instance was created.
    pub(super) fn now(&self) -> u64 {
        self.at(Instant::now())
    }

    fn at(&self, instant: Instant) -> u64 {
        u64::try_from(instant.saturating_duration_since(self.began).as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn subject(&self, export: &str) -> Option<Arc<dyn Subject>> {
        self.subjects.read().get(export)?.upgrade()
    }

    /// Whether cached attributes that were requested at `asked` may be served. `grant` is the request number under
    /// which the file owner's grant was cached, or 0 if the attributes came from the source.
    pub fn holds(&self, key: FileKey, grant: u64, asked: Instant) -> bool {
        let now = self.now();
        let inner = self.inner.read();
        match inner.route(self.me, key) {
            Route::Mine => {
                inner.owner.may_tell(key, now) && inner.rings.mine_since(self.me, key).is_some_and(|at| asked >= at)
            }
            Route::At(_) => grant != 0 && inner.holder.believed(key, now) == Some(grant),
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
        ring.map_or_else(Vec::new, |ring| ring.preference(key, Stripe::of(offset)).take(HOLDERS).collect())
    }

    /// Returns the other live nodes that owned the stripe at `offset` in earlier rings, newest first. There can be
    /// several if the ring changed again before all moved data was requested.
    pub fn former_data_owners(&self, key: FileKey, offset: u64) -> Vec<NodeId> {
        let inner = self.inner.read();
        let Some(view) = &inner.view else { return Vec::new() };
        let is_there = |node: &NodeId| {
            let state = view.nodes.get(node).map(|record| record.state);
            matches!(state, Some(NodeState::Serving | NodeState::Draining))
        };
        let mut owners = Vec::new();
        for node in inner.rings.former_owners(key, Stripe::of(offset)) {
            if node != self.me && is_there(&node) && !owners.contains(&node) {
                owners.push(node);
            }
        }
        owners
    }

    /// Runs `take`, which acquires several write intents, and restarts it if the ring changes. Otherwise it would
    /// deadlock: the intents already acquired block the handoff, and new owners accept none until the handoff is
    /// complete.
    pub async fn in_one_ring<T, F: Future<Output = T>>(&self, take: impl Fn() -> F) -> T {
        loop {
            if let Some(taken) = self.until_the_ring_turns(take()).await {
                return taken;
            }
        }
    }

    /// Runs `work`, or returns `None` if the ring changes first.
    async fn until_the_ring_turns<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut turns = self.turns.subscribe();
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = turns.changed() => None,
        }
    }

    /// Runs `work`, or returns `None` once `node` no longer owns the object. An RPC to a stalled node can outlast that
    /// node's ownership.
    pub(super) async fn while_owner<T>(&self, node: NodeId, key: FileKey, work: impl Future<Output = T>) -> Option<T> {
        let mut turns = self.turns.subscribe();
        let moved = async {
            while self.route(key) == Route::At(node) {
                // Cannot fail: `self` owns the sender.
                let _ = turns.changed().await;
            }
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = moved => None,
        }
    }

    /// Waits briefly until this node uses a ring of at least this epoch.
    pub async fn wait_for_ring(&self, epoch: u64) {
        let mut turns = self.turns.subscribe();
        let _ = tokio::time::timeout(RING_WAIT, turns.wait_for(|now| *now >= epoch)).await;
    }

    /// Whether this node uses the ring of `epoch`, the ring has converged, and the node has its node lease and a peer
    /// lease from every other member.
    pub fn is_in_order(&self, epoch: u64) -> bool {
        let now = self.now();
        let inner = self.inner.read();
        let others = inner.view.iter().flat_map(|view| view.ring.members.iter()).filter(|(node, _)| *node != self.me);
        let mut others = others.map(|(node, _)| *node);
        inner.owner.epoch() == epoch
            && inner.owner.is_settled()
            && inner.owner.has_lease(now)
            && others.all(|node| inner.holder.is_paired(node, now))
    }

    /// Returns the time since which this node has seen every mutation of an object as its file owner, if it has.
    pub fn owned_since(&self, key: FileKey) -> Option<Instant> {
        self.inner.read().rings.mine_since(self.me, key)
    }

    /// Whether a mutation of an object is in flight: by any node if this node is the file owner, otherwise by this
    /// node.
    pub fn is_changing(&self, key: FileKey) -> bool {
        let inner = self.inner.read();
        inner.owner.under_way(key).is_some() || inner.holder.is_changing(key)
    }

    /// Whether the source's state of an object, or of a name in a directory, may be served. See [`Owner::may_show`].
    pub fn may_show(&self, key: FileKey, name: Option<&[u8]>) -> bool {
        let now = self.now();
        self.inner.read().owner.may_show(key, name, now)
    }

    /// The epoch of the ring that this node uses.
    pub fn epoch(&self) -> u64 {
        self.inner.read().owner.epoch()
    }

    pub fn ring(&self) -> Option<Arc<Placement>> {
        self.inner.read().rings.latest().cloned()
    }

    /// The number of invalidations received from file owners so far.
    pub fn recalls(&self) -> u64 {
        self.recalls.load(Ordering::Relaxed)
    }

    /// Decides whether `from`, which uses the ring of `epoch`, gets a grant with the response to request `number`.
    pub fn grant(&self, from: NodeId, epoch: u64, key: FileKey, number: u64) -> Grant {
        let now = self.now();
        let mut inner = self.inner.write();
        let granted = inner.owner.grant(from, epoch, key, number, now);
        // Checked under `inner`, so that a concurrent registration of a write delegation sees this grant.
        let is_written =
            self.written.load(Ordering::Acquire) > 0 && self.kept.lock().writers(key, None).next().is_some();
        if is_written && matches!(granted, Grant::Believe { .. }) {
            inner.owner.forgot(from, key, u64::MAX);
            return Grant::Once;
        }
        granted
    }

    /// Begins an attribute request. Returns `None` while this node is mutating the object.
    pub fn ask(self: &Arc<Self>, key: FileKey) -> Option<Asking> {
        let ask = self.inner.write().holder.ask(key)?;
        Some(Asking { coherence: self.clone(), number: ask.number, ask: Mutex::new(Some(ask)) })
    }

    /// Whether this node owns all these objects, after waiting briefly for a ring of at least `epoch`.
    pub async fn owns(&self, epoch: u64, keys: impl IntoIterator<Item = FileKey>) -> bool {
        self.wait_for_ring(epoch).await;
        let inner = self.inner.read();
        keys.into_iter().all(|key| inner.route(self.me, key) == Route::Mine)
    }

    /// Like [`Coherence::question`], but returns `None` if the ring changes. The former owner might then send the same
    /// request to this node, and the two would wait for each other.
    pub async fn question_to_owner(
        &self,
        to: NodeId,
        export: &str,
        question: Question,
    ) -> Option<Result<Answer, CallError>> {
        self.until_the_ring_turns(self.question(to, export, question)).await
    }

    /// Sends a node a request about an export's files.
    ///
    /// # Errors
    ///
    /// The node does not respond, or its response cannot be decoded.
    pub async fn question(&self, to: NodeId, export: &str, question: Question) -> Result<Answer, CallError> {
        let message = Message::Of { export: export.to_owned(), epoch: self.epoch(), question: Box::new(question) };
        self.call(to, &message, QUESTION).await
    }

    pub(super) async fn call(&self, to: NodeId, message: &Message, within: Duration) -> Result<Answer, CallError> {
        let answer = self.control.call(to, Topic::Files, message.encode(), within).await?;
        Answer::decode(&answer).ok_or_else(|| CallError::Unknown("cannot decode the response".into()))
    }

    /// Waits for a state change, at most for one retry delay.
    pub async fn wait_a_little(&self) {
        let _ = tokio::time::timeout(PAUSE, self.changed.notified()).await;
    }

    /// Handles a message from a peer.
    async fn answer(&self, from: NodeId, message: Message) -> Answer {
        match message {
            Message::Heartbeat { incarnation, epoch } => {
                let now = self.now();
                let heartbeat = Heartbeat { from, incarnation, epoch };
                Answer::Lease(self.inner.write().owner.heartbeat(heartbeat, now))
            }
            Message::Released { epoch } => {
                let now = self.now();
                let mut inner = self.inner.write();
                inner.owner.seen_by(from, epoch);
                let mine = inner.owner.epoch();
                Answer::Released((mine >= epoch && inner.owner.has_released(now)).then_some(mine))
            }
            Message::Recall { file } => {
                self.recalls.fetch_add(1, Ordering::Relaxed);
                self.inner.write().holder.recall(file);
                Answer::Done
            }
            Message::Of { export, epoch, question } => match *question {
                Question::Hold { object, number, hold, names } => {
                    self.hold_for(RemoteHoldId { node: from, number: hold }, epoch, &export, object, number, names)
                        .await
                }
                Question::Release { hold, after, .. } => {
                    Answer::HoldReleased(self.release_for(RemoteHoldId { node: from, number: hold }, after.as_deref()))
                }
                question => match self.subject(&export) {
                    Some(subject) => subject.answer(from, epoch, question).await,
                    // The handle is not stale: this node does not have the export yet, or has it with another source.
                    None => Answer::Failed(SourceError::Unavailable),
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
        let (turned, turns) = mpsc::unbounded_channel();
        tokio::spawn(self.clone().hand_over_all(turns));
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for turn in 1_u64.. {
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
                changed = leases.changed() => if changed.is_err() { return },
                _ = ticks.tick() => {}
            }
            self.lease(*leases.borrow_and_update());
            let view = views.borrow_and_update().clone();
            if let Some(view) = view {
                let before = self.ring();
                if self.see(view.clone())
                    && let Some(now) = self.ring()
                {
                    let starts = view.nodes.iter().map(|(node, record)| (*node, record.epoch)).collect();
                    // The receiving task runs as long as this loop.
                    let _ = turned.send(RingTurn { before, now, starts });
                }
            }
            self.tick();
            self.tell_returned();
            if turn.is_multiple_of(FORGET_TICKS) {
                self.forget_clients();
                tokio::spawn(self.clone().hears_of_writers());
            }
            let now = self.now();
            let owners = self.inner.write().holder.beat(now);
            if let Some(owners) = owners {
                self.publish();
                self.clone().heartbeats(owners);
            }
            self.clone().ask_former_owners();
        }
    }

    /// Stops coherence and cancels waits for other nodes.
    pub fn close(&self) {
        self.stop.cancel();
        self.changed.notify_waiters();
    }

    /// Hands delegation records over to their new replicas after each ring change.
    async fn hand_over_all(self: Arc<Self>, mut turns: mpsc::UnboundedReceiver<RingTurn>) {
        let (mut known, mut are_told) = (BTreeMap::new(), true);
        while let Some(RingTurn { before, now, starts }) = turns.recv().await {
            // A restarted node has lost its records, even if no ring without it was ever seen.
            let anew = starts.into_iter().filter(|(node, start)| known.insert(*node, *start) != Some(*start));
            let anew = anew.map(|(node, _)| node).collect();
            tokio::spawn(self.clone().hears_of_writers());
            are_told = self.hand_over((before.as_deref(), &now), &anew, are_told).await;
            self.inner.write().owner.hands_over(-1);
            self.tick();
        }
    }

    fn publish(&self) {
        metrics::gauge!("forebay_files_kept_by_clients").set(self.kept.lock().len() as f64);
        let inner = self.inner.read();
        metrics::gauge!("forebay_ring_epoch").set(inner.owner.epoch() as f64);
        metrics::gauge!("forebay_ring_settled").set(f64::from(u8::from(inner.owner.is_settled())));
        metrics::gauge!("forebay_node_lease").set(f64::from(u8::from(inner.owner.has_lease(self.now()))));
        metrics::gauge!("forebay_files_believed").set(inner.holder.len() as f64);
        metrics::gauge!("forebay_changes_held").set(inner.held.len() as f64);
        metrics::counter!("forebay_recalls_total").absolute(self.recalls());
    }

    fn lease(&self, lease: Option<NodeLease>) {
        let Some(lease) = lease else { return };
        let valid = u64::try_from(lease.valid.as_millis()).unwrap_or(0).saturating_sub(DRIFT_MS);
        self.inner.write().owner.leased(self.at(lease.sent), valid);
    }

    /// Applies a view of the metadata store. Returns whether the ring changed.
    fn see(&self, view: Arc<View>) -> bool {
        let epoch = {
            let inner = self.inner.read();
            if inner.view.as_ref().is_some_and(|known| Arc::ptr_eq(known, &view)) {
                return false;
            }
            inner.owner.epoch()
        };
        // Building a large ring is slow, so do it outside the lock. Only this task changes rings.
        let rings_since = Rings::turned(epoch, &view, Rings::make);
        let turned = !rings_since.is_empty();
        let mut inner = self.inner.write();
        let Inner { owner, holder, groups, rings, .. } = &mut *inner;
        for mutation in rings.follow(&view, rings_since, owner, holder) {
            groups.ready(mutation);
        }
        if turned {
            owner.hands_over(1);
        }
        let epoch = owner.epoch();
        inner.view = Some(view);
        drop(inner);
        if turned {
            self.turns.send_replace(epoch);
        }
        self.changed.notify_waiters();
        turned
    }

    pub(super) fn tick(&self) {
        let now = self.now();
        let over: Vec<RemoteHoldId> = {
            let mut inner = self.inner.write();
            for mutation in inner.owner.tick(now) {
                inner.groups.ready(mutation);
            }
            if inner.owner.is_settled() {
                inner.rings.settled(Instant::now());
            }
            let record = |node| inner.view.as_ref().and_then(|view| view.nodes.get(&node));
            let is_over = |by: &RemoteHoldId, held: &RemoteHold| {
                held.since.elapsed() > HOLD_MAX || record(by.node).is_none_or(|node| by.is_gone(node, held.since))
            };
            inner.held.iter().filter(|(by, held)| is_over(by, held)).map(|(by, _)| *by).collect()
        };
        for by in over {
            metrics::counter!("forebay_changes_given_up_total").increment(1);
            tracing::warn!(node = by.node.0, "peer's write intent expired; the outcome of its mutation is unknown");
            self.release_for(by, None);
        }
        self.changed.notify_waiters();
    }

    fn heartbeats(self: Arc<Self>, owners: Vec<NodeId>) {
        for owner in owners {
            let this = self.clone();
            tokio::spawn(async move {
                let heartbeat = this.inner.read().holder.heartbeat(owner);
                let sent = this.now();
                let message = Message::Heartbeat { incarnation: heartbeat.incarnation, epoch: heartbeat.epoch };
                if let Ok(Answer::Lease(reply)) = this.call(owner, &message, SHORT).await {
                    this.inner.write().holder.heartbeat_answered(owner, sent, reply);
                }
            });
        }
    }

    fn ask_former_owners(self: Arc<Self>) {
        let (former, epoch): (Vec<NodeId>, u64) = {
            let inner = self.inner.read();
            (inner.owner.settling().collect(), inner.owner.epoch())
        };
        for node in former {
            let this = self.clone();
            tokio::spawn(async move {
                let answer = this.call(node, &Message::Released { epoch }, SHORT).await;
                if let Ok(Answer::Released(Some(released))) = answer {
                    this.inner.write().owner.released_by(node, released);
                    this.tick();
                }
            });
        }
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
struct Ends(Arc<Coherence>);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The handler for [`Topic::Files`].
pub struct Answers(pub Arc<Coherence>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let message = Message::decode(&message)?;
        Some(self.0.answer(from, message).await.encode())
    }
}
