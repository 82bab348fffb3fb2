use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use forebay_cluster::control::{CallError, Handlers};
use forebay_fixtures::{apply, in_virtual_time};
use forebay_meta::{
    Command, Reply,
    state::{Identity, NodeDescription},
};

use super::*;

const NFS4: ClientId = ClientId(1);

/// The nodes' handlers, and the number of requests to the second node that will time out.
#[derive(Default)]
struct Network([Arc<Handlers>; 3], AtomicU32);

#[async_trait]
impl Control for Network {
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        if to == NodeId(2) && self.1.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |it| it.checked_sub(1)).is_ok() {
            tokio::time::sleep(timeout).await;
            return Err(CallError::Unknown("timeout".into()));
        }
        Ok(self.0[to.0 as usize - 1].find(topic as u32).unwrap().answer(to, message).await.unwrap())
    }
}

/// Three nodes, of which the first has executed call 7 of an NFSv4 and of an NFSv3 client.
async fn after_two_calls() -> (Vec<Arc<ReplayWitness>>, Arc<Network>) {
    let plane = MetadataStore::in_memory(Identity { cluster: "c".into(), handle_key: [1; 16] });
    let (network, mut nodes) = (Arc::new(Network::default()), Vec::new());
    for (node, answerers) in (1..).map(NodeId).zip(network.0.clone()) {
        let [nfs, peer, control, zone] = Default::default();
        let description = NodeDescription { nfs, peer, control, zone, weight: 1, may_vote: true };
        plane.propose(Command::Join { node, description }).await.unwrap();
        let Reply::Epoch(epoch) = plane.propose(Command::StartEpoch { node }).await.unwrap() else { panic!() };
        plane.propose(Command::SetNodeState { node, epoch, state: NodeState::Serving }).await.unwrap();
        let (plane, control) = (plane.clone(), network.clone());
        nodes.push(ReplayWitness::start(&ThisNode { me: node, epoch, plane, control, answerers }));
    }
    for client in [NFS4, WITHOUT_SESSION] {
        nodes[0].record(client, 7, None).unwrap().delivered().await;
        nodes[0].end_call(client, 7);
    }
    (nodes, network)
}

#[apply(in_virtual_time)]
async fn nfs3_call_is_recognised_after_a_slow_reconnection() {
    let (nodes, _) = after_two_calls().await;
    tokio::time::sleep(RECORD_TTL / 2).await;
    assert!(nodes[2].was_recorded(WITHOUT_SESSION, 7).await && !nodes[2].was_recorded(NFS4, 7).await);
}

#[apply(in_virtual_time)]
async fn records_are_displaced_only_by_those_of_their_process_and_protocol() {
    let (nodes, _) = after_two_calls().await;
    for (sender, kept) in [(2, WITHOUT_SESSION), (0, NFS4)] {
        for digest in 10..10 + CALLS_MAX as u64 {
            let (call, epoch) = (Call { client: WITHOUT_SESSION.0, digest }, nodes[sender].epoch);
            nodes[1].handle(nodes[sender].me, Message::Record { call, epoch }).await;
        }
        assert!(nodes[2].was_recorded(kept, 7).await);
    }
}

#[apply(in_virtual_time)]
async fn slow_witness_is_awaited_but_not_for_ever() {
    let (nodes, network) = after_two_calls().await;
    for (timeouts, is_found) in [(3, true), (u32::MAX, false)] {
        network.1.store(timeouts, Ordering::SeqCst);
        assert_eq!(nodes[2].was_recorded(WITHOUT_SESSION, 7).await, is_found);
    }
}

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
    own.abandoned.add(call(1), ended);
    [1, 2].into_iter().for_each(|digest| own.finish(call(digest), ended));
    let retried = ended + 2 * ANSWERED_AFTER;
    assert_eq!(own.take_answered(retried), [call(2)]);
    assert!(own.take_abandoned(call(1), retried) && !own.take_abandoned(call(1), retried));
    assert_eq!(own.take_answered(retried + 2 * ANSWERED_AFTER), [call(1)]);
}

#[test]
fn entries_expire_and_are_bounded() {
    let (began, call) = (Instant::now(), |digest| Call { client: 1, digest });
    let mut logs = Witnessed::default();
    logs.log(call(1), 7).add(call(1), began);
    assert!(logs.contains(call(1), 8, began + RECORD_TTL));
    assert!(!logs.contains(call(1), 7, began), "the caller's own entry");
    assert!(!logs.contains(call(1), 8, began + RECORD_TTL + Duration::from_millis(1)));
    assert!(!logs.contains(call(2), 8, began) && !logs.contains(Call { client: 2, digest: 1 }, 8, began));
    let (log, later) = (logs.log(call(1), 7), began + RECORD_TTL * 2);
    (0..CALLS_MAX as u64).for_each(|digest| log.add(call(digest + 10), began));
    assert!(!log.contains(call(1), began) && log.contains(call(10), began));
    assert_eq!(log.times.len(), CALLS_MAX);
    (0..3).for_each(|_| log.add(call(2), later));
    assert_eq!(log.times.len(), 3);
    assert!(log.remove(call(2), later) && log.contains(call(2), later), "the call was started again");
    assert!(!logs.log(call(2), 8).remove(call(2), later), "another process' call");
    logs.expire(later + RECORD_TTL * 2);
    assert!(logs.0.is_empty());
}
