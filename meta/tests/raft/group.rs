//! Tests of a Raft group's guarantees without faults and with a single fault.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::raft::{
    ChangeError, CommandBytes, Endpoint, MAX_COMMAND_BYTES, NodeId, Peer, ProposeError, ReadError, Request,
    RequestOutcome, Rpc, RpcReply, SnapshotAfter, StartError,
    in_process::{FaultModel, NoFaults},
};

use crate::{
    cluster::{Cluster, block_on, wait_for},
    ledger::{ARCHIVE, Command, Reply, append},
};

const TIMEOUT: Duration = Duration::from_secs(10);

fn cluster() -> Cluster {
    Cluster::new(Arc::new(NoFaults), SnapshotAfter::default(), TIMEOUT).with_stable_leader()
}

#[test]
fn any_node_accepts_proposals_and_serves_linearizable_reads() {
    let cluster = cluster().bootstrap(3, 4);
    for serial in 0..40_u32 {
        let writer = cluster.node(u64::from(serial % 4) + 1).unwrap();
        let reader = cluster.node(u64::from(serial / 4 % 4) + 1).unwrap();
        let reply = block_on(writer.propose(&append(1, 0, serial))).unwrap();
        assert_eq!(reply, Reply::Position(u64::from(serial)));
        let seen = block_on(reader.read_linearizable(|replica| replica.read(|core| core.all().count())));
        assert_eq!(seen.unwrap(), serial as usize + 1);
    }
    let put = Command::Put { key: b"k".to_vec(), value: b"v".to_vec() };
    block_on(cluster.node(2).unwrap().propose(&put)).unwrap();
    cluster.wait_for_catch_up();
    for (_, node) in cluster.nodes() {
        assert_eq!(node.row_local(ARCHIVE, b"k").unwrap(), Some(b"v".to_vec()));
        assert_eq!(node.read_local(|core| core.all().count()), 40);
    }
}

#[test]
fn group_can_be_initialised_only_once() {
    let cluster = cluster().bootstrap(3, 3);
    // Replicate an entry first: a node that has received nothing cannot know that the group exists.
    block_on(cluster.node(1).unwrap().propose(&append(1, 0, 0))).unwrap();
    cluster.wait_for_catch_up();
    for (_, node) in cluster.nodes() {
        let again = block_on(node.initialise([(1, "1".into())].into()));
        assert_eq!(again, Err(ChangeError::Initialised));
    }
    cluster.kill(2);
    cluster.start(2);
    let again = block_on(cluster.node(2).unwrap().initialise([(2, "2".into())].into()));
    assert_eq!(again, Err(ChangeError::Initialised), "nor after a restart");
    let node = cluster.node(2).unwrap();
    let stopped =
        async |node: &crate::cluster::Node| tokio::time::timeout(Duration::from_millis(100), node.stopped()).await;
    assert!(block_on(stopped(&node)).is_err(), "it runs");
    cluster.stop(2);
    assert!(block_on(stopped(&node)).is_ok(), "it has stopped");
}

#[test]
fn command_size_limit_is_enforced() {
    let cluster = cluster().bootstrap(3, 3);
    let put = |bytes| Command::Put { key: b"k".to_vec(), value: vec![7; bytes] };
    let node = cluster.node(3).unwrap();
    let refused = block_on(node.propose(&put(MAX_COMMAND_BYTES)));
    assert!(matches!(refused, Err(ProposeError::TooLarge(_))), "{refused:?}");
    assert_eq!(block_on(node.propose(&put(MAX_COMMAND_BYTES - 20))), Ok(Reply::Done));
}

#[test]
fn leader_rejects_unknown_command_before_appending_it() {
    let cluster = cluster().bootstrap(3, 3);
    let leader = cluster.node(cluster.leader()).unwrap();
    let unknown = Request::Propose(CommandBytes(vec![200, 1, 2].into()));
    let reply = block_on(leader.answer(Rpc::Forward(unknown))).unwrap();
    assert!(matches!(reply, RpcReply::Forward(RequestOutcome::Refused(_))), "{reply:?}");
    assert_eq!(block_on(leader.propose(&append(1, 0, 0))), Ok(Reply::Position(0)), "the group still accepts proposals");
}

#[test]
fn node_with_corrupt_log_fails_to_start_and_others_continue() {
    let after = SnapshotAfter { entries: u64::MAX, bytes: u64::MAX };
    let cluster = Cluster::new(Arc::new(NoFaults), after, TIMEOUT).with_stable_leader().bootstrap(3, 3);
    let victim = cluster.leader() % 3 + 1;
    block_on(cluster.node(victim).unwrap().propose(&append(1, 0, 0))).unwrap();
    cluster.wait_for_catch_up();
    cluster.stop(victim);
    let log = cluster.path(victim).join("log");
    let database = rocksdb::DB::open_default(&log).unwrap();
    let key = [&b"e"[..], &1_u64.to_be_bytes()].concat();
    database.put(key, b"not what was written").unwrap();
    drop(database);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let refused = runtime.block_on(cluster.start_detached(victim));
    assert!(matches!(refused, Err(StartError::Open(_))), "the node started with a corrupt log");
    let other = cluster.node(victim % 3 + 1).unwrap();
    assert_eq!(block_on(other.propose(&append(1, 0, 1))), Ok(Reply::Position(1)));
}

#[test]
fn leader_failure_stalls_writes_only_briefly() {
    let cluster = Cluster::new(Arc::new(NoFaults), SnapshotAfter::default(), TIMEOUT).bootstrap(3, 3);
    let mut longest = Duration::ZERO;
    for round in 0..3 {
        let leader = cluster.leader();
        let other = cluster.node(leader % 3 + 1).unwrap();
        block_on(other.propose(&append(1, 0, round))).unwrap();
        cluster.kill(leader);
        let start = Instant::now();
        // The first proposal may go to the dead leader and have an unknown outcome. A later one succeeds.
        let again = || block_on(other.propose(&append(1, 1, round))).ok();
        wait_for("a proposal to be done", again);
        longest = longest.max(start.elapsed());
        cluster.start(leader);
    }
    println!("longest stall: {longest:?}");
    assert!(longest < Duration::from_secs(5), "{longest:?}");
}

#[test]
fn proposals_fail_without_quorum_and_resume_with_it() {
    let cluster =
        Cluster::new(Arc::new(NoFaults), SnapshotAfter::default(), Duration::from_millis(1500)).bootstrap(3, 3);
    let node = cluster.node(1).unwrap();
    // The short timeout can expire during the first election, and such a proposal may still be committed.
    wait_for("a first proposal", || block_on(node.propose(&append(1, 0, 0))).ok());
    cluster.wait_for_catch_up();
    let committed = node.read_local(|core| core.all().count());
    assert!(committed > 0);
    cluster.kill(2);
    cluster.kill(3);
    let no_quorum = block_on(node.propose(&append(1, 0, 1)));
    assert!(matches!(no_quorum, Err(ProposeError::NoLeader | ProposeError::Unknown(_))), "{no_quorum:?}");
    let read = block_on(node.read_linearizable(|_| ()));
    assert_eq!(read, Err(ReadError::NotNow));
    assert_eq!(node.read_local(|core| core.all().count()), committed, "local reads still work");
    cluster.start(2);
    cluster.start(3);
    wait_for("the group to heal", || block_on(node.propose(&append(1, 0, 2))).ok());
}

#[test]
fn adding_several_learners_takes_one_log_entry() {
    let cluster = cluster().bootstrap(3, 3);
    let node = cluster.node(cluster.leader()).unwrap();
    block_on(node.propose(&append(2, 0, 1))).unwrap();
    let before = node.status().last;
    let peers = [4, 5].map(|id| Peer { id, address: id.to_string() });
    peers.iter().for_each(|peer| cluster.start(peer.id));
    block_on(node.add_learners(peers)).unwrap();
    let status = node.status();
    assert_eq!((status.last, status.voters), (before.map(|last| last + 1), BTreeSet::from([1, 2, 3])));
    cluster.wait_for_catch_up();
    for id in [4, 5] {
        assert_eq!(cluster.node(id).unwrap().read_local(Clone::clone), node.read_local(Clone::clone));
    }
}

#[test]
fn new_learner_receives_a_snapshot_if_the_log_is_purged() {
    let after = SnapshotAfter { entries: 100, bytes: 1 << 30 };
    let cluster = Cluster::new(Arc::new(NoFaults), after, TIMEOUT).with_stable_leader().bootstrap(3, 3);
    let leader = cluster.leader();
    let node = cluster.node(leader).unwrap();
    for serial in 0..450 {
        let row = Command::Put { key: vec![serial as u8, 9], value: vec![1; 10_000] };
        let command = if serial % 2 == 0 { row } else { append(2, 0, serial) };
        block_on(node.propose(&command)).unwrap();
    }
    wait_for("a purge", || node.status().purged.filter(|&purged| purged > 100));
    cluster.start(4);
    block_on(node.add_learner(Peer { id: 4, address: "4".into() })).unwrap();
    cluster.wait_for_catch_up();
    let newcomer = cluster.node(4).unwrap();
    assert!(newcomer.status().purged.is_some_and(|purged| purged > 100), "it got no snapshot");
    assert_eq!(newcomer.read_local(Clone::clone), node.read_local(Clone::clone));
    for serial in (0..450_u32).step_by(2) {
        assert!(newcomer.row_local(ARCHIVE, &[serial as u8, 9]).unwrap().is_some());
    }
    // The node now participates like any other member.
    block_on(node.change_voters(BTreeSet::from([1, 2, 3, 4]), false)).unwrap();
    block_on(node.change_voters(BTreeSet::from([2, 3, 4]), false)).unwrap();
    let status = wait_for("node 1 to be no member", || {
        let status = cluster.node(4).unwrap().status();
        (status.members.len() == 3).then_some(status)
    });
    assert_eq!(status.voters, BTreeSet::from([2, 3, 4]));
    let position = wait_for("the new members to go on", || block_on(newcomer.propose(&append(2, 0, 999))).ok());
    assert_eq!(position, Reply::Position(225));
}

#[test]
fn leadership_is_transferred_on_request() {
    let cluster = cluster().bootstrap(3, 3);
    let leader = cluster.leader();
    let other = leader % 3 + 1;
    block_on(cluster.node(leader).unwrap().propose(&append(1, 0, 0))).unwrap();
    cluster.wait_for_catch_up();
    block_on(cluster.node(leader).unwrap().transfer_leadership(other)).unwrap();
    wait_for("the other to lead", || (cluster.current_leader() == Some(other)).then_some(()));
    let reply = block_on(cluster.node(leader).unwrap().propose(&append(1, 0, 1)));
    assert_eq!(reply, Ok(Reply::Position(1)), "the first write after an election needs no help from the caller");
}

#[test]
fn paused_leader_applies_earlier_proposals_and_leaves_later_ones_to_its_successor() {
    struct Distant;
    impl FaultModel for Distant {
        fn passage(&self, _from: NodeId, _to: NodeId) -> Option<Duration> {
            Some(Duration::from_millis(10))
        }
    }
    let cluster =
        Cluster::new(Arc::new(Distant), SnapshotAfter::default(), TIMEOUT).with_stable_leader().bootstrap(3, 3);
    let (leader, other) = (cluster.node(cluster.leader()).unwrap(), cluster.leader() % 3 + 1);
    block_on(leader.propose(&append(1, 0, 0))).unwrap();
    let transfer = async {
        let _paused = leader.pause_proposals().await.unwrap();
        leader.transfer_leadership(other).await.unwrap();
        leader.read_local(|core| core.all().count())
    };
    let (earlier, later) = (append(1, 0, 1), append(1, 0, 2));
    let (earlier, applied, later) =
        block_on(futures_util::future::join3(leader.propose(&earlier), transfer, leader.propose(&later)));
    assert_eq!((earlier, applied, later), (Ok(Reply::Position(1)), 2, Ok(Reply::Position(2))));
    assert_eq!(cluster.current_leader(), Some(other));
}
