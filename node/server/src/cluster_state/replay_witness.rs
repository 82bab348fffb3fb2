//! A duplicate request cache that survives the failure of its node.
//!
//! While a client's home node lives, sessions give exactly-once semantics (RFC 8881 §2.10.6). After a failover the
//! client resends its unanswered calls, and a REMOVE that was executed would fail with NOENT. The home node therefore
//! records each non-idempotent call at one other node, the witness, before it sends the call. The adopting node looks
//! for that record before it reports a failure. Replies are not stored.
//!
//! An NFSv4 record is removed once the client must have received its reply, since a later identical call is a new one,
//! as from a script that uses a directory as a lock. An NFSv3 record stays until it expires: it matches only one
//! transaction ID, and its client can lose the reply and move while the node lives. Records are lost if both nodes fail
//! together.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::{
    control::{CallError, Control, ThisNode, Topic},
    peer_set::PeerSet,
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState, State},
};
use forebay_proto::nfs4::ClientId;
use forebay_telemetry::panics::permanent;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, OptionFuture, Shared},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::state::refused_unlinks::RefusedUnlinks;

/// The client ID for all NFSv3 clients. Their calls differ by machine name and transaction ID.
pub(crate) const WITHOUT_SESSION: ClientId = ClientId(u64::MAX);
/// Maximum number of records in a log: a few minutes of calls, in eight megabytes.
const CALLS_MAX: usize = 1 << 16;
/// Lifetime of a record. Clients reconnect within half a minute, and may then get DELAY.
const RECORD_TTL: Duration = Duration::from_secs(180);
/// This long after a call ended, its client is assumed to have the reply.
const ANSWERED_AFTER: Duration = Duration::from_secs(5);
/// How long a query is repeated at a node that does not answer, and the pause between attempts.
const QUERY_WAIT: Duration = Duration::from_secs(8);
const QUERY_RETRY: Duration = Duration::from_millis(100);
/// The interval and the batch size for removing records at the witness.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_BATCH: usize = 1024;
/// Maximum number of records in flight. Beyond it the witness is overloaded, and calls proceed without a record.
const IN_FLIGHT_MAX: usize = 1536;

/// A record that was sent to a witness.
#[derive(Debug)]
pub(crate) struct Record {
    witness: NodeId,
    call: Call,
    /// Whether the witness has confirmed it.
    sent: Shared<BoxFuture<'static, bool>>,
}

impl Record {
    /// Waits until the witness has the record. A slow witness delays a call only briefly.
    pub(crate) async fn delivered(&self) {
        const WAIT: Duration = Duration::from_millis(20);
        let _ = tokio::time::timeout(WAIT, self.sent.clone()).await;
    }
}

/// A client ID and the digest of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Call {
    client: u64,
    digest: u64,
}

/// A peer message. Each includes the sender's boot epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Message {
    /// Records that the sender begins a call.
    Record { call: Call, epoch: u32 },
    /// Asks whether a process other than the sender has recorded the call.
    Query { call: Call, epoch: u32 },
    /// Removes the records of calls whose results the client knows.
    Remove { calls: Vec<Call>, epoch: u32 },
}

impl Rpc for Message {
    const TOPIC: Topic = Topic::Duplicates;
    const TIMEOUT: Duration = Duration::from_secs(1);
    /// The result of a query, and `true` for any other message.
    type Response = bool;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

/// Recorded calls, each with a number that increases with its time.
#[derive(Debug, Default)]
struct CallLog {
    by_number: BTreeMap<u64, Call>,
    times: BTreeMap<(Call, u64), Instant>,
}

impl CallLog {
    fn add(&mut self, call: Call, now: Instant) {
        let number = self.by_number.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_number.insert(number, call);
        self.times.insert((call, number), now);
        self.expire(now);
    }

    /// Removes the records that are too old, or too many.
    fn expire(&mut self, now: Instant) {
        while let Some((&number, &call)) = self.by_number.first_key_value()
            && (self.by_number.len() > CALLS_MAX || self.find(call..=call, now) != Some(number))
        {
            self.discard(call, number);
        }
    }

    fn discard(&mut self, call: Call, number: u64) {
        self.by_number.remove(&number);
        self.times.remove(&(call, number));
    }

    /// The number of the first record of these calls that has not expired.
    fn find(&self, calls: RangeInclusive<Call>, now: Instant) -> Option<u64> {
        let mut records = self.times.range((*calls.start(), 0)..=(*calls.end(), u64::MAX));
        records.find(|(_, at)| now.duration_since(**at) <= RECORD_TTL).map(|((_, number), _)| *number)
    }

    /// Removes the oldest record of a call, since the same call may have begun again. `false`: there is none.
    fn remove(&mut self, call: Call, now: Instant) -> bool {
        self.find(call..=call, now).map(|number| self.discard(call, number)).is_some()
    }

    fn contains(&self, call: Call, now: Instant) -> bool {
        self.find(call..=call, now).is_some()
    }
}

/// Other nodes' records. Each process has its own logs, so that a survivor's records do not displace a failed node's.
#[derive(Debug, Default)]
struct Witnessed(BTreeMap<(u32, bool), CallLog>);

impl Witnessed {
    /// NFSv3 records stay longer, so they have a separate log.
    fn log(&mut self, call: Call, epoch: u32) -> &mut CallLog {
        self.0.entry((epoch, call.client == WITHOUT_SESSION.0)).or_default()
    }

    /// Whether a process other than `requester`, which has just recorded its own attempt, has begun the call.
    fn contains(&self, call: Call, requester: u32, now: Instant) -> bool {
        self.0.iter().any(|((epoch, _), log)| *epoch != requester && log.contains(call, now))
    }

    fn expire(&mut self, now: Instant) {
        self.0.values_mut().for_each(|log| log.expire(now));
        self.0.retain(|_, log| !log.times.is_empty());
    }
}

/// This node's calls that have ended, and whose records are still at the witness.
#[derive(Debug, Default)]
struct OwnCalls {
    /// Those whose outcome is unknown. Their records must stay, because the retry may go to another node.
    abandoned: CallLog,
    /// The others, oldest first.
    finished: VecDeque<(Call, Instant)>,
}

impl OwnCalls {
    /// Does nothing for NFSv3, if the call was abandoned, or if the queue is full.
    fn finish(&mut self, call: Call, now: Instant) {
        if call.client != WITHOUT_SESSION.0 && self.finished.len() < CALLS_MAX && !self.abandoned.contains(call, now) {
            self.finished.push_back((call, now));
        }
    }

    /// Finishes an abandoned call that was retried here. `false`: there is none.
    fn take_abandoned(&mut self, call: Call, now: Instant) -> bool {
        let is_abandoned = self.abandoned.remove(call, now);
        if is_abandoned {
            self.finish(call, now);
        }
        is_abandoned
    }

    /// Removes and returns a batch of calls whose clients must have received their replies.
    fn take_answered(&mut self, now: Instant) -> Vec<Call> {
        let count = self.finished.iter().take_while(|(_, at)| now.duration_since(*at) > ANSWERED_AFTER).count();
        self.finished.drain(..count.min(PRUNE_BATCH)).map(|(call, _)| call).collect()
    }
}

/// Records this node's non-idempotent calls at its witness, and stores the records of other nodes.
pub(crate) struct ReplayWitness {
    me: NodeId,
    epoch: u32,
    metadata: MetadataStore,
    control: Arc<dyn Control>,
    witnessed: Mutex<Witnessed>,
    own: Mutex<OwnCalls>,
    /// Other nodes' records that have turned a retry into a success here.
    used: Mutex<CallLog>,
    pub(crate) refused: Mutex<RefusedUnlinks>,
    in_flight: Arc<Semaphore>,
}

impl std::fmt::Debug for ReplayWitness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplayWitness").field("me", &self.me).finish_non_exhaustive()
    }
}

impl ReplayWitness {
    /// Creates this node's cache and registers the handler for peers' records.
    pub fn start(node: &ThisNode) -> Arc<Self> {
        let this = Arc::new(Self {
            me: node.me,
            epoch: node.epoch,
            metadata: node.plane.clone(),
            control: node.control.clone(),
            witnessed: Mutex::default(),
            own: Mutex::default(),
            used: Mutex::default(),
            refused: Mutex::default(),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        });
        node.register_service(this.clone());
        tokio::spawn(permanent("the replay witness", prune_answered(Arc::downgrade(&this))));
        this
    }

    /// Records at the witness, in the background, that a non-idempotent call begins.
    ///
    /// `None`: there is no witness, or it is overloaded. With `after`, the witness gets the record only once it has that one.
    pub(crate) fn record(&self, client: ClientId, digest: u64, after: Option<&Record>) -> Option<Record> {
        let witness = after.map(|it| it.witness).or_else(|| self.witness())?;
        let (permit, earlier) = (self.in_flight.clone().try_acquire_owned().ok()?, after.map(|it| it.sent.clone()));
        let call = Call { client: client.0, digest };
        let (message, control) = (Message::Record { call, epoch: self.epoch }, self.control.clone());
        let sent = tokio::spawn(async move {
            // Without the record, a retry gets the source's error.
            let _permit = permit;
            OptionFuture::from(earlier).await != Some(false) && rpc::deliver(&*control, witness, &message).await.is_ok()
        });
        Some(Record { witness, call, sent: sent.map(|is_sent| is_sent.unwrap_or(false)).boxed().shared() })
    }

    /// Removes the record of a call that the source has refused. `false`: the witness did not confirm it.
    pub(crate) async fn withdraw(&self, Record { witness, call, sent }: Record) -> bool {
        sent.await;
        let message = Message::Remove { calls: vec![call], epoch: self.epoch };
        rpc::deliver(&*self.control, witness, &message).await.is_ok()
    }

    /// Records a call that this node abandoned when its lease ended. The client may retry it here.
    pub(crate) fn record_abandoned(&self, client: ClientId, digest: u64) {
        self.own.lock().abandoned.add(Call { client: client.0, digest }, Instant::now());
    }

    /// Whether this node has abandoned a call of the client that may still be retried.
    pub(crate) fn has_abandoned(&self, client: ClientId) -> bool {
        let [first, last] = [0, u64::MAX].map(|digest| Call { client: client.0, digest });
        self.own.lock().abandoned.find(first..=last, Instant::now()).is_some()
    }

    /// Uses up the record of an abandoned call. `false`: there is none.
    pub(crate) fn take_abandoned(&self, client: ClientId, digest: u64) -> bool {
        self.own.lock().take_abandoned(Call { client: client.0, digest }, Instant::now())
    }

    /// Marks another node's record as used: one execution explains one retry. `false`: it was used before.
    pub(crate) fn use_once(&self, client: ClientId, digest: u64) -> bool {
        let (call, mut used, now) = (Call { client: client.0, digest }, self.used.lock(), Instant::now());
        let is_first = !used.contains(call, now);
        used.add(call, now);
        is_first
    }

    /// Queues a finished call, so that its record at the witness is removed after `ANSWERED_AFTER`. Called just before
    /// the reply is sent.
    pub fn end_call(&self, client: ClientId, digest: u64) {
        self.own.lock().finish(Call { client: client.0, digest }, Instant::now());
    }

    /// Whether another process has recorded the call, at this node or any other.
    pub async fn was_recorded(&self, client: ClientId, digest: u64) -> bool {
        self.find(client, digest).await.is_some()
    }

    /// The node at which another process has recorded the call.
    pub(crate) async fn find(&self, client: ClientId, digest: u64) -> Option<NodeId> {
        // Ask all nodes, because the membership may have changed since the witness was chosen.
        let others = self.metadata.read(|state| PeerSet::Live.ids(state, self.me));
        let ask = |node| async move { (self.ask(node, client, digest).await == Some(true)).then_some(node) };
        if let Some(me) = ask(self.me).await {
            return Some(me);
        }
        let replies: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        replies.filter_map(std::future::ready).next().await
    }

    /// Whether a node has another process's record; `None` if it does not say. The query is repeated while that node has a
    /// lease, for up to [`QUERY_WAIT`].
    pub(crate) async fn ask(&self, node: NodeId, client: ClientId, digest: u64) -> Option<bool> {
        let (call, began) = (Call { client: client.0, digest }, Instant::now());
        if node == self.me {
            return Some(self.witnessed.lock().contains(call, self.epoch, began));
        }
        let query = Message::Query { call, epoch: self.epoch };
        let is_active = |state: &State| state.nodes.node(node).is_some_and(|it| PeerSet::Active.includes(it.state));
        loop {
            match rpc::call(&*self.control, node, &query).await {
                Err(CallError::Unknown(_)) if began.elapsed() < QUERY_WAIT && self.metadata.read(is_active) => {
                    tokio::time::sleep(QUERY_RETRY).await;
                }
                reply => return reply.ok(),
            }
        }
    }

    /// The witness is the next serving node by ID, so that each node is the witness of one other.
    fn witness(&self) -> Option<NodeId> {
        self.metadata.read(|state| {
            let serving = state.nodes.iter().filter(|(id, node)| *id != self.me && node.state == NodeState::Serving);
            serving.map(|(id, _)| id).min_by_key(|id| (*id < self.me, *id))
        })
    }
}

/// Periodically removes the records of answered calls at the witness, and expired ones here.
async fn prune_answered(this: Weak<ReplayWitness>) {
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let Some(this) = this.upgrade() else { return };
        this.witnessed.lock().expire(Instant::now());
        loop {
            let calls = this.own.lock().take_answered(Instant::now());
            let (is_last, Some(witness)) = (calls.len() < PRUNE_BATCH, this.witness()) else { break };
            if !calls.is_empty() {
                let message = Message::Remove { calls, epoch: this.epoch };
                // If this is lost, the records expire later.
                let _ = rpc::deliver(&*this.control, witness, &message).await;
            }
            if is_last {
                break;
            }
        }
    }
}

#[async_trait]
impl Service<Message> for ReplayWitness {
    async fn handle(&self, _from: NodeId, message: Message) -> Option<bool> {
        let (mut witnessed, now) = (self.witnessed.lock(), Instant::now());
        Some(match message {
            Message::Record { call, epoch } => {
                witnessed.log(call, epoch).add(call, now);
                true
            }
            Message::Query { call, epoch } => witnessed.contains(call, epoch, now),
            Message::Remove { calls, epoch } => {
                for call in calls {
                    witnessed.log(call, epoch).remove(call, now);
                }
                true
            }
        })
    }
}

#[cfg(test)]
mod tests;
