//! A duplicate request cache that survives the failure of its node.
//!
//! While a client's home node lives, sessions give exactly-once semantics (RFC 8881 §2.10.6). After a failover the
//! client resends its unanswered calls, and a REMOVE that was executed would fail with NOENT. The home node therefore
//! records each non-idempotent call at one other node, the witness, without delaying the call. The adopting node looks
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
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, Control, MESSAGE_MAX, ThisNode, Topic},
    form::{decode, encode},
    others,
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState},
};
use forebay_proto::nfs4::ClientId;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// Maximum number of records: a few minutes of calls, in two megabytes.
const CALLS_MAX: usize = 1 << 16;
/// Lifetime of a record. Clients reconnect within half a minute, and may then get DELAY.
const KEPT: Duration = Duration::from_secs(180);
/// This long after a call ended, its client is assumed to have the reply.
const ANSWERED: Duration = Duration::from_secs(5);
/// The interval and the batch size for removing records at the witness.
const FORGET_EVERY: Duration = Duration::from_secs(1);
const FORGOTTEN_AT_ONCE: usize = 1024;
/// Timeout of a request to another node.
const ASK: Duration = Duration::from_secs(1);
/// Maximum number of records in flight. Beyond it the witness is overloaded, and calls proceed without a record.
const TOLD_AT_ONCE: usize = 512;

/// No process has this epoch.
const NO_EPOCH: u32 = 0;

/// A record that was sent to a witness.
#[derive(Debug)]
pub(crate) struct Record {
    witness: NodeId,
    call: Call,
    sent: tokio::task::JoinHandle<()>,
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
    Begins(Call, u32),
    /// Asks whether a process other than the sender has recorded the call.
    HasBegun(Call, u32),
    /// Removes the records of calls whose results the client knows.
    Answered(Vec<Call>, u32),
}

/// Recorded calls, oldest first, each with the boot epoch of its process.
#[derive(Debug, Default)]
struct Begun(VecDeque<(Call, u32, Instant)>);

impl Begun {
    fn add(&mut self, call: Call, by: u32, now: Instant) {
        while self.0.len() >= CALLS_MAX || self.0.front().is_some_and(|(.., at)| now.duration_since(*at) > KEPT) {
            self.0.pop_front();
        }
        self.0.push_back((call, by, now));
    }

    fn forget(&mut self, calls: &[Call], by: u32) {
        let mut often = HashMap::<Call, usize>::new();
        calls.iter().for_each(|call| *often.entry(*call).or_default() += 1);
        // Remove the oldest records first, since the same call may have begun again.
        self.0.retain(|(call, begun_by, _)| match often.get_mut(call).filter(|left| *begun_by == by && **left > 0) {
            Some(left) => {
                *left -= 1;
                false
            }
            None => true,
        });
    }

    /// Whether a process other than `asker`, which has just recorded its own attempt, has begun the call.
    fn has(&self, call: Call, asker: u32, now: Instant) -> bool {
        let of_late = self.0.iter().rev().take_while(|(.., at)| now.duration_since(*at) <= KEPT);
        of_late.into_iter().any(|(begun, by, _)| *begun == call && *by != asker)
    }
}

/// Records this node's non-idempotent calls at its witness, and stores the records of other nodes.
pub struct Duplicates {
    me: NodeId,
    epoch: u32,
    plane: MetadataStore,
    control: Arc<dyn Control>,
    begun: Mutex<Begun>,
    /// This node's calls whose outcome is unknown.
    abandoned: Mutex<Begun>,
    /// Other nodes' records that have turned a retry into a success here.
    used: Mutex<Begun>,
    /// This node's finished calls, oldest first.
    over: Mutex<VecDeque<(Call, Instant)>>,
    telling: Arc<Semaphore>,
}

impl std::fmt::Debug for Duplicates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Duplicates").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Duplicates {
    /// Creates this node's cache and registers the handler for peers' records.
    pub fn begin(node: &ThisNode) -> Arc<Self> {
        let duplicates = Arc::new(Self {
            me: node.me,
            epoch: node.epoch,
            plane: node.plane.clone(),
            control: node.control.clone(),
            begun: Mutex::default(),
            abandoned: Mutex::default(),
            used: Mutex::default(),
            over: Mutex::default(),
            telling: Arc::new(Semaphore::new(TOLD_AT_ONCE)),
        });
        node.register(Topic::Duplicates, duplicates.clone());
        tokio::spawn(let_forget(Arc::downgrade(&duplicates)));
        duplicates
    }

    /// Records at the witness, in the background, that a non-idempotent call begins.
    pub fn begins(&self, client: ClientId, digest: u64) {
        self.record(client, digest);
    }

    /// As [`Duplicates::begins`]. `None`: there is no witness, or it is overloaded.
    pub(crate) fn record(&self, client: ClientId, digest: u64) -> Option<Record> {
        let (witness, permit) = (self.witness()?, self.telling.clone().try_acquire_owned().ok()?);
        let call = Call { client: client.0, digest };
        let (message, control) = (encode(&Message::Begins(call, self.epoch)), self.control.clone());
        let sent = tokio::spawn(async move {
            // Without the record, a retry gets the source's error.
            let _ = control.call(witness, Topic::Duplicates, message, ASK).await;
            drop(permit);
        });
        Some(Record { witness, call, sent })
    }

    /// Removes the record of a call that the source has refused. `false`: the witness did not confirm it.
    pub(crate) async fn withdraw(&self, Record { witness, call, sent }: Record) -> bool {
        let _ = sent.await;
        let message = encode(&Message::Answered(vec![call], self.epoch));
        self.control.call(witness, Topic::Duplicates, message, ASK).await.is_ok()
    }

    /// Records a call that this node abandoned when its lease ended. The client may retry it here.
    pub(crate) fn record_abandoned(&self, client: ClientId, digest: u64) {
        self.abandoned.lock().add(Call { client: client.0, digest }, NO_EPOCH, Instant::now());
    }

    /// Whether this node has abandoned a call of the client that may still be retried.
    pub(crate) fn has_abandoned(&self, client: ClientId) -> bool {
        self.abandoned.lock().0.iter().any(|(call, _, at)| call.client == client.0 && at.elapsed() <= KEPT)
    }

    /// Uses up the record of an abandoned call. `false`: there is none.
    pub(crate) fn take_abandoned(&self, client: ClientId, digest: u64) -> bool {
        let (call, mut abandoned) = (Call { client: client.0, digest }, self.abandoned.lock());
        let is_recorded = abandoned.has(call, self.epoch, Instant::now());
        abandoned.forget(&[call], NO_EPOCH);
        is_recorded
    }

    /// Marks another node's record as used: one execution explains one retry. `false`: it was used before.
    pub(crate) fn use_once(&self, client: ClientId, digest: u64) -> bool {
        let (call, mut used, now) = (Call { client: client.0, digest }, self.used.lock(), Instant::now());
        let is_first = !used.has(call, self.epoch, now);
        used.add(call, NO_EPOCH, now);
        is_first
    }

    /// Notes that a recorded call has finished and its reply is about to be sent.
    pub fn ends(&self, client: ClientId, digest: u64) {
        let mut over = self.over.lock();
        if over.len() < CALLS_MAX {
            over.push_back((Call { client: client.0, digest }, Instant::now()));
        }
    }

    /// Removes and returns a batch of calls whose clients must have received their replies.
    fn answered(&self, now: Instant) -> Vec<Call> {
        let mut over = self.over.lock();
        let count = over.iter().take_while(|(_, at)| now.duration_since(*at) > ANSWERED).count();
        over.drain(..count.min(FORGOTTEN_AT_ONCE)).map(|(call, _)| call).collect()
    }

    /// Whether another process has recorded the call, at this node or any other.
    pub async fn had_begun(&self, client: ClientId, digest: u64) -> bool {
        let call = Call { client: client.0, digest };
        if self.begun.lock().has(call, self.epoch, Instant::now()) {
            return true;
        }
        // Ask all nodes, because the membership may have changed since the witness was chosen.
        let message = encode(&Message::HasBegun(call, self.epoch));
        let others = self.plane.read(|state| others(state, self.me));
        let ask = |node| self.control.call(node, Topic::Duplicates, message.clone(), ASK);
        let mut answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_ok_and(|answer| decode(&answer, MESSAGE_MAX) == Some(true)) {
                return true;
            }
        }
        false
    }

    /// The witness is the next serving node by ID, so that each node is the witness of one other.
    fn witness(&self) -> Option<NodeId> {
        self.plane.read(|state| {
            let serving = state.nodes.iter().filter(|(id, node)| *id != self.me && node.state == NodeState::Serving);
            serving.map(|(id, _)| id).min_by_key(|id| (*id < self.me, *id))
        })
    }
}

/// Periodically removes the records of answered calls at the witness.
async fn let_forget(duplicates: Weak<Duplicates>) {
    loop {
        tokio::time::sleep(FORGET_EVERY).await;
        let Some(duplicates) = duplicates.upgrade() else { return };
        loop {
            let calls = duplicates.answered(Instant::now());
            let (is_last, Some(witness)) = (calls.len() < FORGOTTEN_AT_ONCE, duplicates.witness()) else { break };
            if !calls.is_empty() {
                let message = encode(&Message::Answered(calls, duplicates.epoch));
                // If this is lost, the records expire later.
                let _ = duplicates.control.call(witness, Topic::Duplicates, message, ASK).await;
            }
            if is_last {
                break;
            }
        }
    }
}

#[async_trait]
impl Answerer for Duplicates {
    async fn answer(&self, _from: NodeId, message: Bytes) -> Option<Bytes> {
        let now = Instant::now();
        Some(encode(&match decode(&message, MESSAGE_MAX)? {
            Message::Begins(call, by) => {
                self.begun.lock().add(call, by, now);
                true
            }
            Message::HasBegun(call, asker) => self.begun.lock().has(call, asker, now),
            Message::Answered(calls, by) => {
                self.begun.lock().forget(&calls, by);
                true
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_are_bounded() {
        let (began, call) = (Instant::now(), |digest| Call { client: 1, digest });
        let mut begun = Begun::default();
        begun.add(call(1), 7, began);
        assert!(begun.has(call(1), 8, began + KEPT));
        assert!(!begun.has(call(1), 7, began), "the caller's own entry");
        assert!(!begun.has(call(1), 8, began + KEPT + Duration::from_millis(1)));
        assert!(!begun.has(call(2), 8, began) && !begun.has(Call { client: 2, digest: 1 }, 8, began));
        (0..CALLS_MAX as u64).for_each(|digest| begun.add(call(digest + 10), 7, began));
        assert!(!begun.has(call(1), 8, began) && begun.has(call(10), 8, began));
        assert_eq!(begun.0.len(), CALLS_MAX);
        begun.add(call(2), 7, began + KEPT * 2);
        assert_eq!(begun.0.len(), 1);
        begun.forget(&[call(2), call(3)], 8);
        assert!(begun.has(call(2), 9, began), "another process' call");
        begun.add(call(2), 7, began + KEPT * 2);
        begun.forget(&[call(2), call(3)], 7);
        assert!(begun.has(call(2), 9, began), "the call was started again");
        begun.forget(&[call(2)], 7);
        assert!(!begun.has(call(2), 9, began));
    }
}
