//! A duplicate request cache that survives the failure of its node.
//!
//! While a client's home node lives, sessions give exactly-once semantics (RFC 8881 §2.10.6). After a failover the
//! client resends its unanswered calls, and a REMOVE that was executed would fail with NOENT. The home node therefore
//! records each non-idempotent call at one other node, the witness, before it sends the call. The adopting node looks
//! for that record before it reports a failure. Replies are not stored.
//!
//! The record is removed once the client must have received its reply, since a later identical call is a new one, as
//! from a script that uses a directory as a lock. Records are lost if both nodes fail together.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Control, ThisNode, Topic},
    peer_set::PeerSet,
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState},
};
use forebay_proto::nfs4::ClientId;
use forebay_telemetry::panics::permanent;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, Shared},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// Maximum number of records: a few minutes of calls, in two megabytes.
const CALLS_MAX: usize = 1 << 16;
/// Lifetime of a record. Clients reconnect within half a minute, and may then get DELAY.
const RECORD_TTL: Duration = Duration::from_secs(180);
/// This long after a call ended, its client is assumed to have the reply.
const ANSWERED_AFTER: Duration = Duration::from_secs(5);
/// The interval and the batch size for removing records at the witness.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_BATCH: usize = 1024;
/// Maximum number of records in flight. Beyond it the witness is overloaded, and calls proceed without a record.
const IN_FLIGHT_MAX: usize = 512;

/// No process has this epoch.
const NO_EPOCH: u32 = 0;

/// A record that was sent to a witness.
#[derive(Debug)]
pub(crate) struct Record {
    witness: NodeId,
    call: Call,
    sent: Shared<BoxFuture<'static, ()>>,
}

impl Record {
    /// Waits until the witness has the record. A slow witness delays a call only briefly.
    pub(crate) async fn delivered(&self) {
        const WAIT: Duration = Duration::from_millis(20);
        let _ = tokio::time::timeout(WAIT, self.sent.clone()).await;
    }
}

/// A client ID and the digest of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

#[derive(Debug)]
struct LoggedCall {
    call: Call,
    /// The boot epoch of the process that began the call.
    epoch: u32,
    at: Instant,
}

/// Recorded calls, oldest first.
#[derive(Debug, Default)]
struct CallLog(VecDeque<LoggedCall>);

impl CallLog {
    fn add(&mut self, call: Call, epoch: u32, now: Instant) {
        while self.0.len() >= CALLS_MAX || self.0.front().is_some_and(|old| now.duration_since(old.at) > RECORD_TTL) {
            self.0.pop_front();
        }
        self.0.push_back(LoggedCall { call, epoch, at: now });
    }

    fn remove(&mut self, calls: &[Call], epoch: u32) {
        let mut counts = HashMap::<Call, usize>::new();
        calls.iter().for_each(|call| *counts.entry(*call).or_default() += 1);
        // Remove the oldest records first, since the same call may have begun again.
        self.0.retain(|logged| {
            match counts.get_mut(&logged.call).filter(|remaining| logged.epoch == epoch && **remaining > 0) {
                Some(remaining) => {
                    *remaining -= 1;
                    false
                }
                None => true,
            }
        });
    }

    /// Whether a process other than `requester`, which has just recorded its own attempt, has begun the call.
    fn contains(&self, call: Call, requester: u32, now: Instant) -> bool {
        let recent = self.0.iter().rev().take_while(|logged| now.duration_since(logged.at) <= RECORD_TTL);
        recent.into_iter().any(|logged| logged.call == call && logged.epoch != requester)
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
    fn abandon(&mut self, call: Call, now: Instant) {
        self.abandoned.add(call, NO_EPOCH, now);
    }

    fn is_abandoned(&self, call: Call, now: Instant) -> bool {
        // Any epoch but that of the entries.
        self.abandoned.contains(call, !NO_EPOCH, now)
    }

    /// Does nothing if the call was abandoned, or the queue is full.
    fn finish(&mut self, call: Call, now: Instant) {
        if self.finished.len() < CALLS_MAX && !self.is_abandoned(call, now) {
            self.finished.push_back((call, now));
        }
    }

    /// Finishes an abandoned call that was retried here. `false`: there is none.
    fn take_abandoned(&mut self, call: Call, now: Instant) -> bool {
        let is_abandoned = self.is_abandoned(call, now);
        self.abandoned.remove(&[call], NO_EPOCH);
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
    witnessed: Mutex<CallLog>,
    own: Mutex<OwnCalls>,
    /// Other nodes' records that have turned a retry into a success here.
    used: Mutex<CallLog>,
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
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        });
        node.register_service(this.clone());
        tokio::spawn(permanent("the replay witness", prune_answered(Arc::downgrade(&this))));
        this
    }

    /// Records at the witness, in the background, that a non-idempotent call begins.
    ///
    /// `None`: there is no witness, or it is overloaded.
    pub(crate) fn record(&self, client: ClientId, digest: u64) -> Option<Record> {
        let (witness, permit) = (self.witness()?, self.in_flight.clone().try_acquire_owned().ok()?);
        let call = Call { client: client.0, digest };
        let (message, control) = (Message::Record { call, epoch: self.epoch }, self.control.clone());
        let sent = tokio::spawn(async move {
            // Without the record, a retry gets the source's error.
            let _ = rpc::deliver(&*control, witness, &message).await;
            drop(permit);
        });
        Some(Record { witness, call, sent: sent.map(drop).boxed().shared() })
    }

    /// Removes the record of a call that the source has refused. `false`: the witness did not confirm it.
    pub(crate) async fn withdraw(&self, Record { witness, call, sent }: Record) -> bool {
        sent.await;
        let message = Message::Remove { calls: vec![call], epoch: self.epoch };
        rpc::deliver(&*self.control, witness, &message).await.is_ok()
    }

    /// Records a call that this node abandoned when its lease ended. The client may retry it here.
    pub(crate) fn record_abandoned(&self, client: ClientId, digest: u64) {
        self.own.lock().abandon(Call { client: client.0, digest }, Instant::now());
    }

    /// Whether this node has abandoned a call of the client that may still be retried.
    pub(crate) fn has_abandoned(&self, client: ClientId) -> bool {
        self.own
            .lock()
            .abandoned
            .0
            .iter()
            .any(|logged| logged.call.client == client.0 && logged.at.elapsed() <= RECORD_TTL)
    }

    /// Uses up the record of an abandoned call. `false`: there is none.
    pub(crate) fn take_abandoned(&self, client: ClientId, digest: u64) -> bool {
        self.own.lock().take_abandoned(Call { client: client.0, digest }, Instant::now())
    }

    /// Marks another node's record as used: one execution explains one retry. `false`: it was used before.
    pub(crate) fn use_once(&self, client: ClientId, digest: u64) -> bool {
        let (call, mut used, now) = (Call { client: client.0, digest }, self.used.lock(), Instant::now());
        let is_first = !used.contains(call, self.epoch, now);
        used.add(call, NO_EPOCH, now);
        is_first
    }

    /// Queues a finished call, so that its record at the witness is removed after `ANSWERED_AFTER`. Called just before
    /// the reply is sent. Does nothing if the call was abandoned, or the queue is full.
    pub fn end_call(&self, client: ClientId, digest: u64) {
        self.own.lock().finish(Call { client: client.0, digest }, Instant::now());
    }

    /// Whether another process has recorded the call, at this node or any other.
    pub async fn was_recorded(&self, client: ClientId, digest: u64) -> bool {
        let call = Call { client: client.0, digest };
        if self.witnessed.lock().contains(call, self.epoch, Instant::now()) {
            return true;
        }
        // Ask all nodes, because the membership may have changed since the witness was chosen.
        let message = Message::Query { call, epoch: self.epoch };
        let others = self.metadata.read(|state| PeerSet::Live.ids(state, self.me));
        let query = |node| rpc::call(&*self.control, node, &message);
        let mut replies: FuturesUnordered<_> = others.into_iter().map(query).collect();
        while let Some(reply) = replies.next().await {
            if reply == Ok(true) {
                return true;
            }
        }
        false
    }

    /// The witness is the next serving node by ID, so that each node is the witness of one other.
    fn witness(&self) -> Option<NodeId> {
        self.metadata.read(|state| {
            let serving = state.nodes.iter().filter(|(id, node)| *id != self.me && node.state == NodeState::Serving);
            serving.map(|(id, _)| id).min_by_key(|id| (*id < self.me, *id))
        })
    }
}

/// Periodically removes the records of answered calls at the witness.
async fn prune_answered(this: Weak<ReplayWitness>) {
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let Some(this) = this.upgrade() else { return };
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
        let now = Instant::now();
        Some(match message {
            Message::Record { call, epoch } => {
                self.witnessed.lock().add(call, epoch, now);
                true
            }
            Message::Query { call, epoch } => self.witnessed.lock().contains(call, epoch, now),
            Message::Remove { calls, epoch } => {
                self.witnessed.lock().remove(&calls, epoch);
                true
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_bytes_are_stable() {
        let (call, epoch) = (Call { client: 5, digest: 6 }, 7);
        let bytes = |message: Message| forebay_cluster::codec::encode(&message).to_vec();
        assert_eq!(bytes(Message::Record { call, epoch }), [1_u8, 0, 5, 6, 7]);
        assert_eq!(bytes(Message::Query { call, epoch }), [1_u8, 1, 5, 6, 7]);
        assert_eq!(bytes(Message::Remove { calls: vec![call], epoch }), [1_u8, 2, 1, 5, 6, 7]);
    }

    #[test]
    fn record_of_an_abandoned_call_stays_until_its_retry() {
        let (ended, call, mut own) = (Instant::now(), |digest| Call { client: 1, digest }, OwnCalls::default());
        own.abandon(call(1), ended);
        [1, 2].into_iter().for_each(|digest| own.finish(call(digest), ended));
        let retried = ended + 2 * ANSWERED_AFTER;
        assert_eq!(own.take_answered(retried), [call(2)]);
        assert!(own.take_abandoned(call(1), retried) && !own.take_abandoned(call(1), retried));
        assert_eq!(own.take_answered(retried + 2 * ANSWERED_AFTER), [call(1)]);
    }

    #[test]
    fn entries_expire_and_are_bounded() {
        let (began, call) = (Instant::now(), |digest| Call { client: 1, digest });
        let mut log = CallLog::default();
        log.add(call(1), 7, began);
        assert!(log.contains(call(1), 8, began + RECORD_TTL));
        assert!(!log.contains(call(1), 7, began), "the caller's own entry");
        assert!(!log.contains(call(1), 8, began + RECORD_TTL + Duration::from_millis(1)));
        assert!(!log.contains(call(2), 8, began) && !log.contains(Call { client: 2, digest: 1 }, 8, began));
        (0..CALLS_MAX as u64).for_each(|digest| log.add(call(digest + 10), 7, began));
        assert!(!log.contains(call(1), 8, began) && log.contains(call(10), 8, began));
        assert_eq!(log.0.len(), CALLS_MAX);
        log.add(call(2), 7, began + RECORD_TTL * 2);
        assert_eq!(log.0.len(), 1);
        log.remove(&[call(2), call(3)], 8);
        assert!(log.contains(call(2), 9, began), "another process' call");
        log.add(call(2), 7, began + RECORD_TTL * 2);
        log.remove(&[call(2), call(3)], 7);
        assert!(log.contains(call(2), 9, began), "the call was started again");
        log.remove(&[call(2)], 7);
        assert!(!log.contains(call(2), 9, began));
    }
}
