//! Coherence at work: the rules of [`super::Owner`] and [`super::Holder`] with clocks, messages and waiting.
//!
//! Owns: both state machines of this node, which rings there were, changes that other nodes make of this node's files.
//! Never does: know what is cached (a [`Subject`] does), speak to sources.
//!
//! Invariants:
//! * A change is answered only after its object's owner, whoever that is then, has seen to it that nobody believes the
//!   state before.
//! * No lock is held while another node is asked.
//! * A change of another node that is not heard of any more is taken for done with an unknown outcome: after
//!   [`super::holds::HOLD_MAX`], when the metadata store says that the node is lost, or as soon after a new process has
//!   its place; its own end then touches the object once more.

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
    keeping::{Clients, Returned},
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

/// Nodes that are told of as having a file's data: its owner, and two that would take over.
const HOLDERS: usize = 3;
/// How often leases and settling are looked at.
const TICK: Duration = Duration::from_millis(TICK_MS);
/// Ticks between looks at clients that are gone for good.
const FORGET_TICKS: u64 = 300;
/// How long somebody who goes by a newer ring waits for this node to know it: nodes see rings turn within a tenth of
/// this.
const RING_WAIT: Duration = Duration::from_secs(1);
/// Between tries where another node is not ready.
pub(super) const PAUSE: Duration = Duration::from_millis(30);
/// For how long an owner may be asked: it may have to ask the source.
const QUESTION: Duration = Duration::from_secs(8);
/// For how long anything is asked that needs no source.
pub(super) const SHORT: Duration = Duration::from_millis(900);

/// What is cached of one export's files.
#[async_trait]
pub trait Subject: Send + Sync {
    /// What the cluster calls an object.
    fn key(&self, object: &ObjectId) -> FileKey;

    /// A change begins that this export has not begun itself; what it says is given back at the end.
    fn change_begins(&self, object: &ObjectId) -> Option<u64>;

    /// That change is over.
    fn change_ends(&self, object: &ObjectId, began: Option<u64>, after: Option<&FileAttributes>);

    /// What names in a directory stand for.
    fn names(&self, dir: &ObjectId, names: &[Bytes]) -> Vec<Named>;

    /// Answers a question about files of which this node is the owner.
    async fn answer(self: Arc<Self>, from: NodeId, epoch: u64, question: Question) -> Answer;
}

/// The node that owns an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Mine,
    At(NodeId),
    /// Nobody yet: there is no ring.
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

/// A ring has turned.
struct RingTurn {
    before: Option<Arc<Placement>>,
    now: Arc<Placement>,
    /// Which process of each node there was then.
    starts: Vec<(NodeId, u32)>,
}

/// One node's part in coherence.
pub struct Coherence {
    pub(super) me: NodeId,
    pub(super) control: Arc<dyn Control>,
    began: Instant,
    /// Every call of a client reads it.
    pub(super) inner: RwLock<Inner>,
    pub(super) changed: Notify,
    /// The epoch of the ring that this node goes by, for those who wait for another.
    pub(super) turns: watch::Sender<u64>,
    subjects: RwLock<HashMap<String, Weak<dyn Subject>>>,
    /// Files that owners took back.
    recalls: AtomicU64,
    /// Never locked before `inner` by who wants both.
    pub(super) kept: Mutex<KeptFiles>,
    /// How many of these clients write.
    pub(super) written: Arc<AtomicUsize>,
    pub(super) writers: Writers,
    /// Of which keepers are to hear.
    pub(super) returned: Mutex<Vec<Returned>>,
    /// Nodes that know nothing of what clients keep.
    pub(super) old: Mutex<BTreeSet<NodeId>>,
    /// Nodes that have gone without a word of late.
    pub(super) vanished: Mutex<Vec<(Instant, NodeId)>>,
    pub(super) clients: OnceLock<Arc<dyn Clients>>,
    pub(super) stop: CancellationToken,
}

impl std::fmt::Debug for Coherence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coherence").field("me", &self.me).finish_non_exhaustive()
    }
}

/// A question to an owner that is under way.
#[derive(Debug)]
pub struct Asking {
    coherence: Arc<Coherence>,
    ask: Mutex<Option<Ask>>,
    pub number: u64,
}

impl Asking {
    /// What was answered is remembered, and believed from now on.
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
    /// A process of node `me` that begins, the `epoch`th of the cluster. It does nothing before [`Coherence::run`].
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
            clients: OnceLock::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Begins for a node that has just become a member, and ends with its membership.
    pub fn begin(cluster: &Cluster) -> Arc<Self> {
        let coherence = Self::new(cluster.me, cluster.epoch, cluster.control.clone());
        if cluster.is_first {
            coherence.is_first();
        }
        cluster.register(Topic::Files, Arc::new(Answers(coherence.clone())));
        cluster.register(Topic::Kept, coherence.keeping());
        let (runs, ends) = (coherence.clone(), Ends(coherence.clone()));
        let (view, lease) = (cluster.view.clone(), cluster.lease.clone());
        cluster.run(async move {
            let _ends = ends;
            runs.run(view, lease).await;
        });
        coherence
    }

    /// There never was an earlier process of this node.
    pub fn is_first(&self) {
        self.inner.write().owner.is_first();
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    /// What is cached of an export takes part from now on.
    pub fn register(&self, export: &str, subject: &Arc<dyn Subject>) {
        let mut subjects = self.subjects.write();
        // Exports come and go, under other names each time.
        subjects.retain(|_, subject| subject.strong_count() > 0);
        subjects.insert(export.to_owned(), Arc::downgrade(subject));
    }

    /// Milliseconds of this process.
    pub(super) fn now(&self) -> u64 {
        self.at(Instant::now())
    }

    fn at(&self, instant: Instant) -> u64 {
        u64::try_from(instant.saturating_duration_since(self.began).as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn subject(&self, export: &str) -> Option<Arc<dyn Subject>> {
        self.subjects.read().get(export)?.upgrade()
    }

    /// Whether attributes that were asked for at `asked` may be told. `grant`: the number that their owner's grant was
    /// cached under, 0 if the source told them.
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

    /// The node that owns an object.
    pub fn route(&self, key: FileKey) -> Route {
        self.inner.read().route(self.me, key)
    }

    /// The node that fetches the data at `offset`.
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

    /// The node that fetches the data at `offset`, and those that would if it were not there, in that order.
    pub fn data_holders(&self, key: FileKey, offset: u64) -> Vec<NodeId> {
        let inner = self.inner.read();
        let ring = inner.rings.latest();
        ring.map_or_else(Vec::new, |ring| ring.preference(key, Stripe::of(offset)).take(HOLDERS).collect())
    }

    /// Who fetched the data at `offset` before the ring turned, the latest first: other nodes that still answer. More
    /// than one where rings turned again before everything that had moved was asked for.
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

    /// Does what takes hold of several things, and begins anew if the ring turns meanwhile: what is held already would
    /// keep former owners from releasing it, and new ones let nobody hold anything before they have.
    pub async fn in_one_ring<T, F: Future<Output = T>>(&self, take: impl Fn() -> F) -> T {
        loop {
            if let Some(taken) = self.until_the_ring_turns(take()).await {
                return taken;
            }
        }
    }

    /// What comes of `work`; `None` if the ring turns before.
    async fn until_the_ring_turns<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut turns = self.turns.subscribe();
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = turns.changed() => None,
        }
    }

    /// What comes of `work`; `None` once `node` owns the object no more: it may stand still, and then it is not heard
    /// of for longer than it is an owner.
    pub(super) async fn while_owner<T>(&self, node: NodeId, key: FileKey, work: impl Future<Output = T>) -> Option<T> {
        let mut turns = self.turns.subscribe();
        let moved = async {
            while self.route(key) == Route::At(node) {
                // The sender is this node's own.
                let _ = turns.changed().await;
            }
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = moved => None,
        }
    }

    /// Waits until this node goes by a ring that is as new, but not for long.
    pub async fn wait_for_ring(&self, epoch: u64) {
        let mut turns = self.turns.subscribe();
        let _ = tokio::time::timeout(RING_WAIT, turns.wait_for(|now| *now >= epoch)).await;
    }

    /// Whether this node acts as an owner by the ring of `epoch`, of all that is its own, and has leave to believe its
    /// other members.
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

    /// Since when this node knows of all changes of an object; `None`: it does not.
    pub fn owned_since(&self, key: FileKey) -> Option<Instant> {
        self.inner.read().rings.mine_since(self.me, key)
    }

    /// Whether a change of an object is under way: anybody's if this node owns it, else this node's.
    pub fn is_changing(&self, key: FileKey) -> bool {
        let inner = self.inner.read();
        inner.owner.under_way(key).is_some() || inner.holder.is_changing(key)
    }

    /// Whether what the source says of an object, or of a name in a directory, may be told: see [`Owner::may_show`].
    pub fn may_show(&self, key: FileKey, name: Option<&[u8]>) -> bool {
        let now = self.now();
        self.inner.write().owner.may_show(key, name, now)
    }

    /// The epoch of the ring that this node goes by.
    pub fn epoch(&self) -> u64 {
        self.inner.read().owner.epoch()
    }

    pub fn ring(&self) -> Option<Arc<Placement>> {
        self.inner.read().rings.latest().cloned()
    }

    /// How many files owners have taken back from this node so far: others changed them.
    pub fn recalls(&self) -> u64 {
        self.recalls.load(Ordering::Relaxed)
    }

    /// Whether what `from` was told by the ring of `epoch` may be believed.
    pub fn grant(&self, from: NodeId, epoch: u64, key: FileKey, number: u64) -> Grant {
        let now = self.now();
        let mut inner = self.inner.write();
        let granted = inner.owner.grant(from, epoch, key, number, now);
        // Still under the lock: whoever is given the file to write afterwards finds who believes it.
        let is_written =
            self.written.load(Ordering::Acquire) > 0 && self.kept.lock().writers(key, None).next().is_some();
        if is_written && matches!(granted, Grant::Believe { .. }) {
            inner.owner.forgot(from, key, u64::MAX);
            return Grant::Once;
        }
        granted
    }

    /// A question about an object begins; `None` while a change of it by this node is under way.
    pub fn ask(self: &Arc<Self>, key: FileKey) -> Option<Asking> {
        let ask = self.inner.write().holder.ask(key)?;
        Some(Asking { coherence: self.clone(), number: ask.number, ask: Mutex::new(Some(ask)) })
    }

    /// Whether all these objects are this node's by a ring that is as new as that of `epoch`, which it waits for, but
    /// not for long.
    pub async fn owns(&self, epoch: u64, keys: impl IntoIterator<Item = FileKey>) -> bool {
        self.wait_for_ring(epoch).await;
        let inner = self.inner.read();
        keys.into_iter().all(|key| inner.route(self.me, key) == Route::Mine)
    }

    /// As [`Coherence::question`], of the owner by the present ring; `None` once there is another: whoever was asked
    /// may now ask this node the same, and both would wait.
    pub async fn question_to_owner(
        &self,
        to: NodeId,
        export: &str,
        question: Question,
    ) -> Option<Result<Answer, CallError>> {
        self.until_the_ring_turns(self.question(to, export, question)).await
    }

    /// Asks a node about an export's files.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn question(&self, to: NodeId, export: &str, question: Question) -> Result<Answer, CallError> {
        let message = Message::Of { export: export.to_owned(), epoch: self.epoch(), question: Box::new(question) };
        self.call(to, &message, QUESTION).await
    }

    pub(super) async fn call(&self, to: NodeId, message: &Message, within: Duration) -> Result<Answer, CallError> {
        let answer = self.control.call(to, Topic::Files, message.encode(), within).await?;
        Answer::decode(&answer).ok_or_else(|| CallError::Unknown("the answer is none".into()))
    }

    /// Waits a moment for whatever may have changed.
    pub async fn wait_a_little(&self) {
        let _ = tokio::time::timeout(PAUSE, self.changed.notified()).await;
    }

    /// Answers another node.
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
                    // Nothing is wrong with the handle: the export has not come yet, or from another source.
                    None => Answer::Failed(SourceError::Unavailable),
                },
            },
        }
    }

    /// Follows the metadata store until told to stop: rings, the node lease, heartbeats.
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
                    // It goes on for as long as this does.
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

    /// Ends; what waits for other nodes is given up.
    pub fn close(&self) {
        self.stop.cancel();
        self.changed.notify_waiters();
    }

    /// Whenever the ring has turned.
    async fn hand_over_all(self: Arc<Self>, mut turns: mpsc::UnboundedReceiver<RingTurn>) {
        let (mut known, mut are_told) = (BTreeMap::new(), true);
        while let Some(RingTurn { before, now, starts }) = turns.recv().await {
            // What a node was told its next process does not know, also where nobody saw a ring without it.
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

    /// The metadata store as it is now. Whether the ring is another.
    fn see(&self, view: Arc<View>) -> bool {
        let epoch = {
            let inner = self.inner.read();
            if inner.view.as_ref().is_some_and(|known| Arc::ptr_eq(known, &view)) {
                return false;
            }
            inner.owner.epoch()
        };
        // Nobody else turns rings, and whoever looks something up must not wait until a large one is made.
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
            tracing::warn!(
                node = by.node.0,
                "a change of another node was not heard of any more; what it did is not known"
            );
            self.release_for(by, None);
        }
        self.changed.notify_waiters();
    }

    fn heartbeats(self: Arc<Self>, owners: Vec<NodeId>) {
        for owner in owners {
            let this = self.clone();
            tokio::spawn(async move {
                let heartbeat = this.inner.write().holder.heartbeat(owner);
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

/// Whoever waits for other nodes waits no longer once this is dropped.
struct Ends(Arc<Coherence>);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Answers other nodes about files.
pub struct Answers(pub Arc<Coherence>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let message = Message::decode(&message)?;
        Some(self.0.answer(from, message).await.encode())
    }
}
