//! Share reservations, locks and filehandles across nodes, including while nodes fail and return.

use std::time::{Duration, Instant};

use forebay_proto::nfs4::{LockType, Op, OpReply, Stateid, Status, open};

use crate::{
    common::{ops, retry_status, run, status},
    farm::{Farm, done},
};

/// `OPEN4_SHARE_DENY_READ` and `_WRITE`.
const DENY_READ: u32 = 1;
const DENY_WRITE: u32 = 2;

fn three_nodes() -> Farm {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm
}

fn opened(replies: &[OpReply]) -> Stateid {
    let opened = replies.iter().find_map(|reply| match reply {
        OpReply::Open(Ok(opened)) => Some(opened.stateid),
        _ => None,
    });
    opened.expect("no successful OPEN")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_reservations_and_locks_are_enforced_across_nodes() {
    let farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let (a, b) = (farm.client(0, "a").await, farm.client(1, "b").await);
    let open = |who: &'static str, access, deny| ops::at_then("/tree", [ops::open(who, "file", access, deny)]);

    // No client may write while `a` has the file open with DENY_WRITE.
    let denying = opened(&done(&a, open("a", open::ACCESS_READ, DENY_WRITE)).await);
    assert_eq!(retry_status(&b, || open("b", open::ACCESS_WRITE, 0)).await, Status::ShareDenied);
    let reading = opened(&done(&b, open("b", open::ACCESS_READ, 0)).await);
    // `a` cannot deny an access that `b` already has.
    let deny_read = || open("a", open::ACCESS_READ, DENY_READ);
    assert_eq!(retry_status(&a, deny_read).await, Status::ShareDenied);
    let file = || ops::at("/tree/file");
    assert_eq!(
        retry_status(&b, || open("b", open::ACCESS_WRITE, 0)).await,
        Status::ShareDenied,
        "the share reservation of `a` still applies"
    );
    let close = |stateid: Stateid| [file(), vec![ops::close(Stateid { seqid: 0, ..stateid })]].concat();
    done(&a, close(denying)).await;
    let both = opened(&done(&b, open("b", open::ACCESS_WRITE, 0)).await);
    assert_eq!(both.other, reading.other);

    // Byte-range locks.
    let writing = opened(&done(&a, open("a", open::ACCESS_READ | open::ACCESS_WRITE, 0)).await);
    let lock = |stateid: Stateid, who: &'static str, first, length| {
        [file(), vec![ops::lock(Stateid { seqid: 0, ..stateid }, who, LockType::Write, first, length)]].concat()
    };
    assert_eq!(retry_status(&a, || lock(writing, "p", 0, 100)).await, Status::Ok);
    match run(&b, lock(both, "q", 50, 10)).await.last() {
        Some(OpReply::Lock(forebay_proto::nfs4::ops::lock::LockReply::Denied(by))) => {
            assert_eq!((by.offset, by.length), (0, 100));
        }
        other => panic!("{other:?}"),
    }
    let test = || [file(), vec![ops::lockt("q", LockType::Read, 99, 1)]].concat();
    assert_eq!(retry_status(&b, test).await, Status::Denied);
    assert_eq!(retry_status(&b, || lock(both, "q", 100, 10)).await, Status::Ok);
    // CLOSE releases the locks that were taken through the open.
    done(&a, close(writing)).await;
    assert_eq!(retry_status(&b, || lock(both, "q", 0, 100)).await, Status::Ok);
}

/// A client holds a lock and a share reservation when its node is killed and restarted. Both are enforced until it has
/// reclaimed. State that it does not reclaim is released at RECLAIM_COMPLETE.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_share_reservations_are_enforced_during_node_restart() {
    let mut farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    farm.wait_for_voters();
    let at_file = |extra: Vec<Op>| [ops::at("/tree/file"), extra].concat();
    let both = open::ACCESS_READ | open::ACCESS_WRITE;
    let a = farm.client(0, "a").await;
    let mine = opened(&done(&a, ops::at_then("/tree", [ops::open("a", "file", both, DENY_READ)])).await);
    let lock = |stateid: Stateid, who: &'static str, first, reclaim| {
        let stateid = Stateid { seqid: 0, ..stateid };
        at_file(vec![ops::lock_or_reclaim(stateid, who, LockType::Write, first, 10, reclaim)])
    };
    assert_eq!(retry_status(&a, || lock(mine, "p", 0, false)).await, Status::Ok);
    assert_eq!(retry_status(&a, || lock(mine, "q", 100, false)).await, Status::Ok);
    let b = farm.client(1, "b").await;
    let reads = || ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_READ, 0)]);
    assert_eq!(retry_status(&b, reads).await, Status::ShareDenied);
    let theirs = opened(&done(&b, ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_WRITE, 0)])).await);

    farm.kill(0);
    let excluded = async |when: &str| {
        // While the node is down or recovering, conflicting requests are denied or delayed, never granted.
        let first = status(&b, lock(theirs, "b", 0, false)).await;
        assert!(matches!(first, Status::Denied | Status::Delay), "{first:?} {when}");
        let read = status(&b, reads()).await;
        assert!(matches!(read, Status::ShareDenied | Status::Delay), "{read:?} {when}");
    };
    excluded("while it is down").await;
    farm.start(0);
    farm.wait_for_ring();
    excluded("before the client is there").await;
    let again = farm.reclaiming_client(0, "a").await;
    excluded("before it has reclaimed").await;
    let reopen = || at_file(vec![ops::reclaim("a", both, DENY_READ)]);
    let mine = opened(&done(&again, reopen()).await);
    excluded("before it has reclaimed its ranges").await;
    assert_eq!(retry_status(&again, || lock(mine, "p", 0, true)).await, Status::Ok);
    assert_eq!(retry_status(&b, || lock(theirs, "b", 100, false)).await, Status::Denied, "still reclaimable");
    assert_eq!(retry_status(&again, || vec![ops::reclaim_complete()]).await, Status::Ok);
    excluded("since it has reclaimed").await;
    assert_eq!(
        retry_status(&b, || lock(theirs, "b", 100, false)).await,
        Status::Ok,
        "the unreclaimed lock is released"
    );
    done(&again, at_file(vec![ops::close(Stateid { seqid: 0, ..mine })])).await;
    assert_eq!(retry_status(&b, || lock(theirs, "b", 0, false)).await, Status::Ok);
    assert_eq!(retry_status(&b, reads).await, Status::Ok);
}

/// With two of three nodes down, cached data is still served and mutations wait. Both recover when the nodes return.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_quorum_reads_continue_and_mutations_wait() {
    let mut farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let session = farm.client(0, "a").await;
    let opening = ops::at_then("/tree", [ops::open("a", "file", open::ACCESS_READ | open::ACCESS_WRITE, 0)]);
    let stateid = Stateid { seqid: 0, ..opened(&done(&session, opening).await) };
    let read = || [ops::at("/tree/file"), vec![ops::read(stateid, 0, 100)]].concat();
    let write = |text: &'static [u8]| [ops::at("/tree/file"), vec![ops::write(stateid, 0, text)]].concat();
    assert_eq!(retry_status(&session, read).await, Status::Ok);
    farm.wait_for_voters();
    farm.kill(1);
    farm.kill(2);
    tokio::time::sleep(Duration::from_secs(4)).await;
    let begun = Instant::now();
    for _ in 0..20 {
        assert_eq!(status(&session, read()).await, Status::Ok);
    }
    println!("twenty reads without a majority in {:?}", begun.elapsed());
    let waits = tokio::time::timeout(Duration::from_secs(12), status(&session, write(b"CONTENT"))).await;
    assert!(matches!(waits, Err(_) | Ok(Status::Delay)), "{waits:?}");
    assert_eq!(std::fs::read_to_string(farm.home.path().join("tree/file")).unwrap(), "content");
    farm.start(1);
    farm.start(2);
    farm.wait_for_ring();
    assert_eq!(retry_status(&session, || write(b"CONTENT")).await, Status::Ok);
    assert_eq!(std::fs::read_to_string(farm.home.path().join("tree/file")).unwrap(), "CONTENT");
    let other = farm.client(2, "b").await;
    let read = ops::at_then("/tree/file", [ops::read(Stateid::ANONYMOUS, 0, 100)]);
    assert_eq!(&value!(done(&other, read).await, Read).data[..], b"CONTENT");
}

/// A filehandle from one node is valid at every other node immediately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filehandle_is_valid_at_every_node() {
    let farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let (a, b, c) = (farm.client(0, "a").await, farm.client(1, "b").await, farm.client(2, "c").await);
    let replies = done(&a, [ops::at("/tree/file"), vec![ops::getfh()]].concat()).await;
    let Some(OpReply::GetFh(Ok(result))) = replies.last() else { panic!("{replies:?}") };
    for session in [&b, &c] {
        let read = vec![ops::putfh(&result.handle), ops::read(Stateid::ANONYMOUS, 0, 100), ops::getfh()];
        let replies = done(session, read).await;
        let Some(OpReply::GetFh(Ok(again))) = replies.last() else { panic!("{replies:?}") };
        assert_eq!(again.handle, result.handle);
    }
}

/// Each node is a separate NFS client of the source. Nodes that shared a client owner would end each other's sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_has_its_own_source_session() {
    let farm = three_nodes();
    for name in ["a", "b", "c"] {
        std::fs::write(farm.home.path().join("tree").join(name), "content").unwrap();
    }
    for round in 0..10 {
        for (node, name) in ["a", "b", "c"].into_iter().enumerate() {
            let session = farm.client(node, &format!("{name} {round}")).await;
            let writes = || ops::at_then("/tree", [ops::create("w", &format!("{name}-{round}"), open::ACCESS_WRITE)]);
            assert_eq!(retry_status(&session, writes).await, Status::Ok);
            let reads = || ops::at_then("/tree", [ops::lookup(name), ops::read(Stateid::ANONYMOUS, 0, 100)]);
            assert_eq!(retry_status(&session, reads).await, Status::Ok);
        }
    }
    for node in 0..3 {
        assert_eq!(farm.log(node).matches("session established with the source").count(), 1, "{}", farm.log(node));
    }
    assert!(farm.source_metrics().contains("\nforebay_nfs_clients 3\n"), "{}", farm.source_metrics());
}

/// A client that connects to different nodes in turn remains one client, with the same state at every node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_state_is_the_same_at_every_node() {
    let farm = three_nodes();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let (mut sessions, mut clientids) = (Vec::new(), std::collections::BTreeSet::new());
    for node in [0, 1, 2, 1, 0, 2, 0] {
        let session = farm.client(node, "wanderer").await;
        clientids.insert(session.clientid);
        let writes = || ops::at_then("/tree", [ops::open("w", "file", open::ACCESS_BOTH, DENY_WRITE)]);
        assert_eq!(retry_status(&session, writes).await, Status::Ok, "at node {node}: no conflict with itself");
        sessions.push(session);
    }
    assert_eq!(clientids.len(), 1, "{clientids:?}");
    for session in &sessions {
        assert_eq!(retry_status(session, || ops::at("/tree/file")).await, Status::Ok);
    }
    let other = farm.client(1, "another client").await;
    let writes = || ops::at_then("/tree", [ops::open("o", "file", open::ACCESS_WRITE, 0)]);
    assert_eq!(retry_status(&other, writes).await, Status::ShareDenied);
}
