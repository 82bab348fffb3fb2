//! Write delegations in a cluster: clients of any node see the data that a delegation holder has not yet flushed.

use std::time::{Duration, Instant};

use forebay_client::{Connection, Session};
use forebay_proto::nfs4::{
    Attr, Attributes, Op, Stateid,
    ops::{destroy_session::DestroySessionArgs, open::OpenDelegation},
};
use futures_util::future::join_all;

use crate::{
    common::{
        HANG_TIMEOUT,
        holder::{DIRTY_DATA, Holder, OnRecall},
        ops, run_retrying,
    },
    farm::{Farm, done},
    members::delegations::{options, three_nodes},
};

/// Enough files that each node is the file owner of some.
const FILES: usize = 12;

pub fn name(number: usize) -> String {
    format!("made{number}")
}

fn at(number: usize, op: Op) -> Vec<Op> {
    ops::at_then(&format!("tree/{}", name(number)), [op])
}

/// A client of node 0 that has created and closed files under write delegations, without flushing their data.
async fn writer(farm: &Farm) -> Holder {
    let holder = Holder::connect(options(farm, 0, "holder"), OnRecall::Flush, None).await;
    for number in 0..FILES {
        create_delegated(&holder.session, number).await;
    }
    holder
}

/// Creates a file and retries until it is delegated: a node that has just joined may not know the ring yet.
pub async fn create_delegated(session: &Session, number: usize) -> Stateid {
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        let create = || ops::at_then("tree", [ops::create("o", &name(number), ops::BOTH)]);
        let made = value!(run_retrying(session, create).await, Open);
        done(session, at(number, ops::close(made.stateid))).await;
        if let OpenDelegation::Write(delegation) = &made.delegation {
            return delegation.stateid;
        }
        assert!(Instant::now() < until, "{made:?} of file {number}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn read(client: &Session, number: usize) -> Vec<u8> {
    let replies = run_retrying(client, || at(number, ops::read(Stateid::ANONYMOUS, 0, 100))).await;
    value!(replies, Read).data.to_vec()
}

async fn size(client: &Session, number: usize) -> Option<u64> {
    let replies = run_retrying(client, || at(number, ops::getattr(&[Attr::Size]))).await;
    Attributes::from_fattr(&value!(replies, GetAttr)).unwrap().size
}

async fn listed_sizes(client: &Session) -> Vec<Option<u64>> {
    let listed = run_retrying(client, || ops::at_then("tree", [ops::readdir(0, [0; 8], 60_000, &[Attr::Size])])).await;
    let listed = value!(listed, ReadDir);
    let made = listed.entries.iter().filter(|entry| entry.name.as_bytes().starts_with(b"made"));
    made.map(|entry| Attributes::from_fattr(&entry.attributes).unwrap().size).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_delegation_is_flushed_on_access_from_any_node() {
    let farm = three_nodes();
    let _holder = writer(&farm).await;
    let others = [farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await];
    for number in 0..FILES / 2 {
        let (client, began) = (&others[number % 3], Instant::now());
        if number % 2 == 0 {
            assert_eq!(read(client, number).await, DIRTY_DATA.as_bytes(), "file {number}");
        } else {
            assert_eq!(size(client, number).await, Some(DIRTY_DATA.len() as u64), "file {number}");
        }
        println!("file {number} took {:?}", began.elapsed());
    }
    assert_eq!(listed_sizes(&others[1]).await, [Some(DIRTY_DATA.len() as u64); FILES]);
}

/// The holder's home node is killed. No client sees the files as empty, and after the failover all data is there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_delegation_survives_failover() {
    let mut farm = three_nodes();
    let holder = writer(&farm).await;
    let (clientid, sequence) = (holder.session.clientid, holder.session.sequence);
    let other = std::sync::Arc::new(farm.client(1, "b").await);
    farm.kill(0);
    let reads = (0..FILES).map(|number| {
        let other = other.clone();
        tokio::spawn(async move { read(&other, number).await })
    });
    let reads: Vec<_> = reads.collect();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(reads.iter().all(|read| !read.is_finished()), "reads must wait for the holder's flush");
    let adopted = Instant::now();
    let session = Session::resume(&options(&farm, 2, "holder"), clientid, sequence + 1).await.unwrap();
    let again = Holder::with_session(session, OnRecall::Flush, None);
    for read in reads {
        assert_eq!(read.await.unwrap(), DIRTY_DATA.as_bytes());
    }
    println!("all was read {:?} after it had come", adopted.elapsed());
    create_delegated(&again.session, FILES).await;
    assert_eq!(read(&other, FILES).await, DIRTY_DATA.as_bytes(), "the new home node grants write delegations");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsent_data_reaches_the_source_before_all_nodes_stop() {
    let mut farm = three_nodes();
    let _holder = writer(&farm).await;
    farm.nodes.iter().flatten().for_each(|node| node.signal(libc::SIGTERM));
    farm.nodes.iter_mut().flatten().for_each(|node| assert!(node.wait(HANG_TIMEOUT).unwrap().success()));
    for number in 0..FILES {
        let written = std::fs::read_to_string(farm.home.path().join("tree").join(name(number))).unwrap();
        assert_eq!(written, DIRTY_DATA, "file {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_waits_for_a_recalled_write_delegation_until_its_time_limit() {
    let mut farm = three_nodes();
    let holder = Holder::connect(options(&farm, 0, "holder"), OnRecall::AckOnly, None).await;
    create_delegated(&holder.session, 0).await;
    assert!(farm.nodes[0].as_mut().unwrap().terminate().success());
    assert!(farm.log(0).contains("have not returned their write delegations"), "{}", farm.log(0));
}

/// The new home cannot resolve the delegated files when it adopts the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_delegations_survive_a_failover_while_the_source_hangs() {
    let mut farm = Farm::new(3);
    farm.options = "no_root_squash,policy=scratch,delegations=on,timeout=1s";
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let holder = writer(&farm).await;
    let (clientid, sequence) = (holder.session.clientid, holder.session.sequence);
    farm.freeze_source(true);
    farm.kill(0);
    let session = Session::resume(&options(&farm, 2, "holder"), clientid, sequence + 1).await.unwrap();
    let _again = Holder::with_session(session, OnRecall::Flush, None);
    farm.freeze_source(false);
    let others = [farm.client(1, "b").await, farm.client(2, "c").await];
    for number in 0..FILES {
        assert_eq!(read(&others[number % 2], number).await, DIRTY_DATA.as_bytes(), "file {number}");
    }
}

/// Writes that the holder flushed at its previous home node do not count as out-of-band changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushed_writes_do_not_cause_recall_after_failover() {
    let mut farm = three_nodes();
    let session = writer(&farm).await.session;
    for number in 0..FILES {
        done(&session, at(number, ops::write(Stateid::ANONYMOUS, 0, "sent"))).await;
    }
    farm.kill(0);
    let again = Session::resume(&options(&farm, 2, "holder"), session.clientid, session.sequence + 1).await;
    let mut again = Holder::with_session(again.unwrap(), OnRecall::Flush, None);
    for _ in 0..8 {
        done(&again.session, []).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(again.take_callbacks(), []);
    assert_eq!(
        read(&farm.client(1, "b").await, 0).await,
        DIRTY_DATA.as_bytes(),
        "the client still holds the delegation"
    );
}

/// The new home node never sees an EXCHANGE_ID of the client, and no delegation record describes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_delegations_gets_write_delegations_after_a_failover() {
    let mut farm = three_nodes();
    let session = Holder::connect(options(&farm, 0, "holder"), OnRecall::Flush, None).await.session;
    farm.kill(0);
    let again = Session::resume(&options(&farm, 2, "holder"), session.clientid, session.sequence + 1).await;
    let again = Holder::with_session(again.unwrap(), OnRecall::Flush, None);
    create_delegated(&again.session, 0).await;
}

async fn reconnect(session: &mut Session, farm: &Farm, node: usize) {
    let credential = session.connection.credential().clone();
    session.connection = Connection::connect(farm.nfs(node), credential).await.unwrap().into();
}

/// The client is connected to a node other than its home node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callbacks_reach_client_through_relaying_node() {
    let farm = three_nodes();
    let others = [farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await];
    let first = Session::open(&options(&farm, 0, "holder")).await.unwrap();
    for number in 0..FILES {
        create_delegated(&first, number).await;
    }
    let again = Session::resume(&options(&farm, 1, "holder"), first.clientid, first.sequence + 1).await.unwrap();
    done(&again, [Op::DestroySession(DestroySessionArgs { session: first.id })]).await;
    let _holder = Holder::with_session(again, OnRecall::Flush, None);
    for number in 0..FILES {
        let began = Instant::now();
        assert_eq!(read(&others[number % 3], number).await, DIRTY_DATA.as_bytes(), "file {number}");
        println!("file {number} took {:?}", began.elapsed());
    }
}

/// The client reconnects to another node without binding a back channel. It is migrated as soon as one of its
/// delegations has to be recalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_migrates_relayed_client_without_back_channel() {
    let farm = three_nodes();
    let others = [farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await];
    let mut session = Session::open(&options(&farm, 0, "holder")).await.unwrap();
    for number in 0..FILES {
        create_delegated(&session, number).await;
    }
    reconnect(&mut session, &farm, 1).await;
    let disconnected = Instant::now();
    let failover = async {
        while session.call(Vec::new()).await.is_ok() {
            // Clients that are relayed for 10 s migrate anyway, but only one per second, which is too late for most.
            assert!(
                disconnected.elapsed() < Duration::from_secs(9),
                "the client without a back channel was not migrated"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let again = Session::resume(&options(&farm, 1, "holder"), session.clientid, session.sequence + 1).await;
        Holder::with_session(again.unwrap(), OnRecall::Flush, None)
    };
    let reads = join_all((0..3).map(|number| read(&others[number], number)));
    let sizes = join_all((3..6).map(|number| size(&others[number % 3], number)));
    let (_holder, reads, sizes, listed) = tokio::join!(failover, reads, sizes, listed_sizes(&others[0]));
    assert_eq!(reads, [DIRTY_DATA.as_bytes(); 3]);
    assert_eq!([sizes, listed].concat(), [Some(DIRTY_DATA.len() as u64); 3 + FILES]);
    println!("all was told after {:?}", disconnected.elapsed());
}

/// Each client waits for the other's file, and a client is not migrated while it has a call in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_clients_recall_each_others_delegations_without_deadlock() {
    let farm = &three_nodes();
    let mut sessions = Vec::new();
    // One pair of clients shares a home node; the other pair has two.
    for (number, home) in [0, 0, 0, 2].into_iter().enumerate() {
        let mut session = Session::open(&options(farm, home, &name(number))).await.unwrap();
        create_delegated(&session, number).await;
        reconnect(&mut session, farm, 1).await;
        sessions.push(session);
    }
    let all = join_all(sessions.iter().enumerate().map(|(number, session)| async move {
        while session.try_call(at(number ^ 1, ops::read(Stateid::ANONYMOUS, 0, 100))).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let again = Session::resume(&options(farm, 1, &name(number)), session.clientid, session.sequence + 1).await;
        read(&Holder::with_session(again.unwrap(), OnRecall::Flush, None).session, number ^ 1).await
    }));
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), all).await.unwrap(), [DIRTY_DATA.as_bytes(); 4]);
}
