//! Read delegations in a cluster: mutations at other nodes, and the loss of the holder's home node.

use std::time::{Duration, Instant};

use forebay_client::{Connection, Session, SessionOptions};
use forebay_proto::nfs4::{
    Op, OpReply, Stateid, Status,
    callback::CallbackOp,
    ops::{destroy_session::DestroySessionArgs, open::OpenDelegation},
};
use futures_util::future::join_all;

use crate::{
    common::{
        HANG_TIMEOUT,
        holder::{Holder, OnRecall, return_op},
        ops, run_retrying, status,
    },
    farm::{Farm, done},
};

/// Each node is the file owner of some in 98 of 100 runs. No assertion may depend on that.
const FILES: usize = 12;

pub fn three_nodes() -> Farm {
    three_nodes_with("no_root_squash,policy=read-mostly,locks=local,delegations=on")
}

/// Otherwise a client gets no read delegation for a file that it may modify.
fn three_nodes_of_sole_writer() -> Farm {
    three_nodes_with("no_root_squash,policy=read-mostly,locks=local,delegations=on,source_writers=none")
}

fn three_nodes_with(options: &'static str) -> Farm {
    let mut farm = Farm::new(3);
    farm.options = options;
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    (0..FILES).for_each(|number| std::fs::write(farm.home.path().join("tree").join(name(number)), "content").unwrap());
    farm
}

fn name(number: usize) -> String {
    format!("file{number}")
}

fn options(farm: &Farm, node: usize, owner: &str) -> SessionOptions {
    SessionOptions { is_called: true, ..SessionOptions::new(farm.nfs(node), owner, 0, 0) }
}

/// A client of node 0 that holds read delegations for all files.
async fn holder(farm: &Farm, on_recall: OnRecall) -> (Holder, Vec<Stateid>) {
    let mut holder = Holder::connect(options(farm, 0, "holder"), on_recall).await;
    holder.directory = "tree";
    let mut stateids = Vec::new();
    for number in 0..FILES {
        stateids.push(read_delegation(&holder, number).await);
    }
    (holder, stateids)
}

/// Obtains a read delegation, with retries: a node that has just joined needs a moment to take over its files.
async fn read_delegation(holder: &Holder, number: usize) -> Stateid {
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        match holder.open_close(&name(number), ops::READ).await {
            OpenDelegation::Read(delegation) => return delegation.stateid,
            other => assert!(Instant::now() < until, "{other:?} of file {number}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn at(number: usize, op: Op) -> Vec<Op> {
    ops::at_then(&format!("tree/{}", name(number)), [op])
}

fn change(number: usize) -> Vec<Op> {
    at(number, ops::setattr(Stateid::ANONYMOUS, &ops::mode(0o640)))
}

fn recalled(holder: &mut Holder) -> usize {
    holder.take_callbacks().iter().filter(|op| matches!(op, CallbackOp::Recall(_))).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutation_at_any_node_waits_for_delegation_return() {
    let farm = three_nodes_of_sole_writer();
    let (mut holder, stateids) = holder(&farm, OnRecall::Return).await;
    let others = [farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await];
    let mut longest = Duration::ZERO;
    for (number, stateid) in stateids.iter().enumerate() {
        assert_eq!(recalled(&mut holder), 0, "file {number} has no conflict yet");
        let began = Instant::now();
        let replies = run_retrying(&others[number % 3], || change(number)).await;
        longest = longest.max(began.elapsed());
        assert_eq!(replies.last().unwrap().status(), Status::Ok, "{replies:?}");
        assert_eq!(recalled(&mut holder), 1, "file {number}");
        let read = at(number, ops::read(*stateid, 0, 100));
        assert_eq!(status(&holder.session, read).await, Status::BadStateid, "the delegation was already returned");
    }
    println!("the longest took {longest:?}");
    let again = holder.open_close(&name(0), ops::READ).await;
    assert_eq!(again, OpenDelegation::None, "a recalled file is not delegated during its cooldown");
}

/// The holder's home node, which owns some of the files, is killed. The delegations stay valid during and after the
/// failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutation_waits_for_delegation_holder_whose_home_node_failed() {
    let mut farm = three_nodes_of_sole_writer();
    let (holder, stateids) = holder(&farm, OnRecall::Return).await;
    let (clientid, sequence) = (holder.session.clientid, holder.session.sequence);
    let other = std::sync::Arc::new(farm.client(1, "b").await);
    farm.kill(0);
    let killed = Instant::now();
    let changes = (1..FILES).map(|number| {
        let other = other.clone();
        tokio::spawn(async move {
            let replies = run_retrying(&other, || change(number)).await;
            (replies.last().unwrap().status(), killed.elapsed())
        })
    });
    let changes: Vec<_> = changes.collect();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(changes.iter().all(|change| !change.is_finished()), "mutations must wait for the delegation return");
    let failover_time = killed.elapsed();
    let session = Session::resume(&options(&farm, 2, "holder"), clientid, sequence + 1).await.unwrap();
    let mut again = Holder::with_session(session, OnRecall::Return);
    again.directory = "tree";
    let read = done(&again.session, at(0, ops::read(stateids[0], 0, 100))).await;
    assert!(matches!(read.last(), Some(OpReply::Read(Ok(read))) if &read.data[..] == b"content"), "{read:?}");
    for change in changes {
        let (status, after) = change.await.unwrap();
        assert_eq!(status, Status::Ok);
        assert!(
            after > failover_time && after < failover_time + Duration::from_secs(5),
            "{after:?}, failover after {failover_time:?}"
        );
    }
    assert_eq!(recalled(&mut again), FILES - 1);
    println!("it came after {failover_time:?}, and the changes were made after {:?}", killed.elapsed());
}

/// The holder's home node is drained. No delegation is recalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_delegations_survive_drain() {
    let mut farm = three_nodes_of_sole_writer();
    let (holder, stateids) = holder(&farm, OnRecall::Return).await;
    let (clientid, sequence) = (holder.session.clientid, holder.session.sequence);
    farm.nodes[0].as_mut().unwrap().terminate();
    let session = Session::resume(&options(&farm, 1, "holder"), clientid, sequence + 1).await.unwrap();
    let mut again = Holder::with_session(session, OnRecall::Return);
    again.directory = "tree";
    for (number, stateid) in stateids.iter().enumerate() {
        let read = done(&again.session, at(number, ops::read(*stateid, 0, 100))).await;
        assert!(matches!(read.last(), Some(OpReply::Read(Ok(read))) if &read.data[..] == b"content"), "{read:?}");
    }
    let other = farm.client(2, "b").await;
    for number in 0..FILES {
        let replies = run_retrying(&other, || change(number)).await;
        assert_eq!(replies.last().unwrap().status(), Status::Ok);
        assert_eq!(recalled(&mut again), 1, "file {number}");
    }
}

/// Returns reach the registry in batches. The client would deny having these delegations, and mutations would wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delegations_that_are_returned_just_before_a_drain_are_not_adopted() {
    const RETURNED: usize = 3;
    let farm = three_nodes_of_sole_writer();
    // The frozen source can cause a recall, whose return would race with the migration.
    let (holder, stateids) = holder(&farm, OnRecall::AckOnly).await;
    let session = &holder.session;
    // The call waits for the source until the drain has begun, and its end lets the migration proceed.
    let mut call = ops::at_then("tree", [ops::setattr(Stateid::ANONYMOUS, &ops::mode(0o777))]);
    call.extend((0..RETURNED).flat_map(|number| at(number, return_op(stateids[number]))));
    let sequences = || farm.metric(0, r#"forebay_nfs_operation_seconds_count{operation="SEQUENCE"}"#);
    let before = sequences();
    farm.freeze_source(true);
    let returning = tokio::spawn({
        let session = session.clone();
        async move { done(&session, call).await }
    });
    farm.wait("the call has begun", || sequences() > before);
    farm.nodes[0].as_ref().unwrap().signal(libc::SIGTERM);
    farm.wait("the drain is announced", || farm.log(0).contains("drain announced"));
    farm.freeze_source(false);
    returning.await.unwrap();
    while session.connection.null().await.is_ok() {}
    let session = Session::resume(&options(&farm, 1, "holder"), session.clientid, session.sequence + 1).await.unwrap();
    let (mut again, other) = (Holder::with_session(session, OnRecall::Return), farm.client(2, "b").await);
    for number in 0..RETURNED {
        assert_eq!(run_retrying(&other, || change(number)).await.last().unwrap().status(), Status::Ok);
    }
    assert_eq!(recalled(&mut again), 0);
}

async fn reconnect(session: &mut Session, farm: &Farm, node: usize) {
    let credential = session.connection.credential().clone();
    session.connection = Connection::connect(farm.nfs(node), credential).await.unwrap().into();
}

/// Opens a file until the client has a read delegation of it.
async fn delegate(session: &Session, number: usize) {
    let open = || ops::at_then("tree", [ops::open("o", &name(number), ops::READ, 0), ops::close(Stateid::CURRENT)]);
    let delegated = async { while value!(run_retrying(session, open).await, Open).delegation.stateid().is_none() {} };
    tokio::time::timeout(HANG_TIMEOUT, delegated).await.expect("a delegation");
}

fn chmod(number: usize) -> Vec<Op> {
    ops::at_then(&format!("tree/{}", name(number)), [ops::setattr(Stateid::ANONYMOUS, &ops::mode(0o640))])
}

fn recalls(holder: &mut Holder) -> usize {
    holder.take_callbacks().iter().filter(|op| matches!(op, CallbackOp::Recall(_))).count()
}

/// The client is connected to a node other than its home node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callbacks_reach_client_through_relaying_node() {
    let farm = three_nodes_of_sole_writer();
    let others = [farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await];
    let first = Session::open(&options(&farm, 0, "holder")).await.unwrap();
    for number in 0..FILES {
        delegate(&first, number).await;
    }
    let again = Session::resume(&options(&farm, 1, "holder"), first.clientid, first.sequence + 1).await.unwrap();
    done(&again, [Op::DestroySession(DestroySessionArgs { session: first.id })]).await;
    let mut holder = Holder::with_session(again, OnRecall::Return);
    for number in 0..FILES {
        run_retrying(&others[number % 3], || chmod(number)).await;
        assert!(recalls(&mut holder) > 0, "file {number}");
    }
}

/// The clients reconnect to another node without a back channel, and are migrated for a recall. Each waits for the
/// other's file, although a client is not migrated while it has a call in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_clients_recall_each_others_delegations_without_deadlock() {
    let farm = &three_nodes_of_sole_writer();
    let mut sessions = Vec::new();
    // One pair of clients shares a home node; the other pair has two.
    for (number, home) in [0, 0, 0, 2].into_iter().enumerate() {
        let mut session = Session::open(&options(farm, home, &name(number))).await.unwrap();
        delegate(&session, number).await;
        reconnect(&mut session, farm, 1).await;
        sessions.push(session);
    }
    let all = join_all(sessions.iter().enumerate().map(|(number, session)| async move {
        while session.try_call(chmod(number ^ 1)).await.is_ok() {}
        let again = Session::resume(&options(farm, 1, &name(number)), session.clientid, session.sequence + 1).await;
        let holder = Holder::with_session(again.unwrap(), OnRecall::Return);
        run_retrying(&holder.session, || chmod(number ^ 1)).await;
        holder
    }));
    for mut holder in tokio::time::timeout(HANG_TIMEOUT, all).await.unwrap() {
        assert!(recalls(&mut holder) > 0);
    }
}
