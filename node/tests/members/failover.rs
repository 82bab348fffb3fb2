//! Relaying of calls to a client's home node, and failover when that node stops.

use std::time::{Duration, Instant};

use forebay_client::{CallError, Connection, Session, SessionOptions};
use forebay_proto::{
    nfs3::{GetAttr, Mkdir, MkdirArgs, Remove, Rename, RenameArgs, Sattr, Status as Status3},
    nfs4::{
        LockType, Op, OpReply, Stateid, Status, open,
        ops::{
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            create::CreateType,
            sequence::SequenceArgs,
        },
        sequence_status::CB_PATH_DOWN_SESSION,
    },
};
use futures_util::{FutureExt, future::join_all};

use crate::{
    common::{
        HANG_TIMEOUT, credential,
        nfs3_client::{Client, dir_op},
        ops, run_retrying, status,
    },
    farm::{Farm, done},
};

fn three_nodes(extra: &[String]) -> Farm {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start_with(node, extra));
    farm.wait_for_ring();
    farm.wait_for_voters();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    farm
}

fn file(op: Op) -> Vec<Op> {
    [ops::at("/tree/file"), vec![op]].concat()
}

fn stateid(replies: &[OpReply]) -> Stateid {
    let found = replies.iter().find_map(|reply| match reply {
        OpReply::Open(Ok(opened)) => Some(opened.stateid),
        OpReply::Lock(forebay_proto::nfs4::ops::lock::LockReply::Ok(stateid)) => Some(*stateid),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("{replies:?}"))
}

fn options(farm: &Farm, node: usize, owner: &str) -> SessionOptions {
    SessionOptions::new(farm.nfs(node), owner, 0, 0)
}

/// A client with a file open and ten bytes of it locked.
async fn holder(farm: &Farm, node: usize, owner: &'static str) -> (Session, Stateid, Stateid) {
    let session = farm.client(node, owner).await;
    let opening = || ops::at_then("/tree", [ops::open(owner, "file", open::ACCESS_BOTH, 0)]);
    let opened = stateid(&run_retrying(&session, opening).await);
    let locking = || file(ops::lock(Stateid { seqid: 0, ..opened }, owner, LockType::Write, 0, 10));
    let locked = stateid(&run_retrying(&session, locking).await);
    (session, opened, locked)
}

/// One session is used over connections to every node, as with `nconnect` behind a load balancer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_works_over_connections_to_any_node() {
    let farm = three_nodes(&[]);
    let (session, opened, _) = holder(&farm, 0, "a").await;
    for (round, node) in [1, 2, 0, 1, 2].into_iter().enumerate() {
        let connection = Connection::connect(farm.nfs(node), options(&farm, 0, "a").credential).await.unwrap();
        let (sequence, slot) = (1 + round as u32, 60);
        let args = SequenceArgs { session: session.id, sequence, slot, highest_slot: 63, cache_this: false };
        let read = [vec![Op::Sequence(args)], file(ops::read(Stateid { seqid: 0, ..opened }, 0, 100))].concat();
        let (status, replies) = connection.compound(2, &read).await.unwrap();
        assert_eq!(status, Status::Ok, "via node {node}");
        let Some(OpReply::Read(Ok(read))) = replies.last() else { panic!("{replies:?}") };
        assert_eq!(&read.data[..], b"content");
    }
    // EXCHANGE_ID at any node returns the same client ID.
    let again = farm.client(2, "a").await;
    assert_eq!(again.clientid, session.clientid);
    let relayed =
        farm.metrics(1).lines().any(|line| line.starts_with("forebay_nfs_relayed_total ") && !line.ends_with(" 0"));
    assert!(relayed, "{}", farm.metrics(1));
}

/// More calls wait than the node allows before it limits each connection to a few.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_clients_are_answered_while_thousands_of_their_mutations_wait_for_the_source() {
    let farm = three_nodes(&["--rebalance=off".into()]);
    let root = done(&farm.client(0, "a").await, ops::at_then("/tree", [Op::GetFh(())])).await;
    let Some(OpReply::GetFh(Ok(root))) = root.last() else { panic!("{root:?}") };
    let mut clients = Vec::new();
    for number in 0..30 {
        let options = SessionOptions { slots: 128, ..options(&farm, 0, &format!("client {number}")) };
        let session = Session::open(&options).await.unwrap();
        clients.push((session, Connection::connect(farm.nfs(1), options.credential).await.unwrap()));
    }
    let call = async |(session, connection): &(Session, Connection), (slot, sequence), ops: Vec<Op>| {
        let args = SequenceArgs { session: session.id, sequence, slot, highest_slot: 127, cache_this: false };
        connection.compound(2, &[vec![Op::Sequence(args)], ops].concat()).await.unwrap().0
    };
    farm.freeze_source(true);
    let removal = || vec![ops::putfh(&root.handle), ops::remove("file")];
    let mutations = clients.iter().flat_map(|client| (10..100).map(move |slot| call(client, (slot, 1), removal())));
    let renewals = async {
        for sequence in 1..=3 {
            let statuses = join_all(clients.iter().map(|client| call(client, (100, sequence), Vec::new()))).await;
            assert!(statuses.iter().all(|status| *status == Status::Ok), "{statuses:?}");
        }
    };
    tokio::select! {
        biased;
        () = join_all(mutations).then(|_| std::future::pending()) => {}
        renewed = tokio::time::timeout(HANG_TIMEOUT, renewals) => renewed.expect("the connections are read"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_link_is_closed_with_its_node_although_the_client_stays_connected() {
    let mut farm = three_nodes(&["--rebalance=off".into()]);
    let _client = relayed_client(&farm).await;
    farm.kill(0);
    farm.wait("the link is closed", || !has_relay_link(&farm, 0));
}

/// A machine that loses its power closes no connection, so only keepalive frees an idle one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_of_nodes_have_keepalive() {
    let farm = three_nodes(&["--rebalance=off".into()]);
    let _client = relayed_client(&farm).await;
    for node in 0..3 {
        let owner = format!("pid={},", farm.nodes[node].as_ref().unwrap().id());
        let filter = format!("sport != :{}", farm.admin(node).port());
        // A socket shows another timer while it has unacknowledged data.
        let mut proven = std::collections::BTreeSet::new();
        farm.wait("each socket has shown its keepalive timer", || {
            let listing = std::process::Command::new("ss").args(["-Htnpo", "state", "established", &filter]).output();
            let listing = String::from_utf8(listing.unwrap().stdout).unwrap();
            let sockets: Vec<_> = listing.lines().filter(|line| line.contains(&owner)).collect();
            let ends = |line: &&str| line.split_whitespace().skip(2).take(2).collect::<String>();
            proven.extend(sockets.iter().filter(|line| line.contains("keepalive")).map(ends));
            !sockets.is_empty() && sockets.iter().all(|line| proven.contains(&ends(line)))
        });
    }
}

/// A client of node 0, and its connection to node 1.
async fn relayed_client(farm: &Farm) -> (Session, Connection) {
    let (session, ..) = holder(farm, 0, "a").await;
    let connection = Connection::connect(farm.nfs(1), options(farm, 0, "a").credential).await.unwrap();
    let args = SequenceArgs { session: session.id, sequence: 1, slot: 60, highest_slot: 63, cache_this: false };
    assert_eq!(connection.compound(2, &[Op::Sequence(args)]).await.unwrap().0, Status::Ok);
    assert!(has_relay_link(farm, 0));
    (session, connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_link_to_a_former_home_is_closed_once_the_client_has_a_session_here() {
    let farm = three_nodes(&["--rebalance=off".into()]);
    let (former, options) = (farm.client(0, "a").await, options(&farm, 1, "a"));
    let args = SequenceArgs { session: former.id, sequence: 1, slot: 60, highest_slot: 63, cache_this: false };
    former.close().await.unwrap();
    let connection = Connection::connect(farm.nfs(1), options.credential.clone()).await.unwrap();
    assert_eq!(connection.compound(2, &[Op::Sequence(args)]).await.unwrap().0, Status::BadSession);
    assert!(has_relay_link(&farm, 0));
    // A new name, because the second node may not have learnt yet that the old one has no home.
    let session = Session::over(connection, &SessionOptions { owner: "b".into(), ..options }).await.unwrap();
    farm.wait("the link is closed", || !has_relay_link(&farm, 0));
    assert_eq!(status_or_gone(&session).await, Some(Status::Ok));
}

fn has_relay_link(farm: &Farm, to: usize) -> bool {
    let sockets = std::process::Command::new("ss").args(["-Htnp", "dst", &farm.nfs(to).to_string()]).output().unwrap();
    String::from_utf8_lossy(&sockets.stdout).contains("\"forebay\"")
}

/// In a Spot wave, draining nodes stay in the ring until their own clients have left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_sends_new_clients_past_other_draining_nodes() {
    send_clients_past_draining_nodes(&three_nodes(&["--rebalance=off".into()]), "drain announced").await;
}

async fn send_clients_past_draining_nodes(farm: &Farm, has_begun: &str) {
    let mut held = hold_two_drains(farm, has_begun).await;
    for owner in 0..8 {
        farm.client(0, &format!("new {owner}")).await;
    }
    assert_eq!(farm.status(2).unwrap().clients, 8);
    assert!(held.try_join_next().is_none() && !farm.log(1).contains("drain timed out"), "{}", farm.log(1));
}

/// Checks a node's health as a load balancer does, until the node drains.
fn check_health(farm: &Farm, node: usize) -> std::thread::JoinHandle<()> {
    const INTERVAL: Duration = Duration::from_millis(50);
    let request = minreq::get(format!("http://{}/healthz", farm.admin(node)));
    let is_draining = move || request.clone().send().unwrap().as_str().unwrap().starts_with("draining");
    (0..5).for_each(|_| assert!(!is_draining()));
    std::thread::spawn(move || {
        while !is_draining() {
            std::thread::sleep(INTERVAL);
        }
    })
}

/// The load balancer sends some migrated clients back to the draining node, and resets their connections soon after.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_behind_a_balancer_redirects_clients_for_a_limited_number_of_times() {
    for (rebalance, is_checked, expected) in
        [("on", false, 16), ("auto", true, 16), ("auto", false, 0), ("off", true, 0)]
    {
        let farm = three_nodes(&[format!("--rebalance={rebalance}")]);
        let (migrated, live) = (farm.client(0, "migrated").await, farm.client(2, "live").await);
        let checks = is_checked.then(|| [0, 1].map(|node| check_health(&farm, node)));
        let _held = hold_two_drains(&farm, "drain announced").await;
        checks.into_iter().flatten().for_each(|checks| checks.join().unwrap());
        while migrated.connection.null().await.is_ok() {}
        let redirects = async |node, session| {
            for count in 0..100 {
                let connection = Connection::connect(farm.nfs(node), credential(0)).await.unwrap();
                let args = SequenceArgs { session, sequence: 1, slot: 60, highest_slot: 63, cache_this: false };
                match connection.compound(2, &[Op::Sequence(args)]).await {
                    Ok((status, _)) => return (count, status),
                    Err(CallError::Io(_)) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            panic!("a direct mount is never served");
        };
        assert_eq!(redirects(2, migrated.id).await, (0, Status::BadSession));
        assert_eq!(redirects(0, migrated.id).await, (expected, Status::BadSession));
        assert_eq!(redirects(1, live.id).await, (expected, Status::Ok));
        let resumed = Session::resume(&options(&farm, 0, "migrated"), migrated.clientid, migrated.sequence + 1).await;
        assert_eq!(resumed.is_ok(), expected == 0);
        farm.client(0, "a mount is not redirected").await;
        let bind = BindConnArgs { session: live.id, direction: ChannelFromClient::BackOrBoth, use_rdma: false };
        let connection = Connection::connect(farm.nfs(0), credential(0)).await.unwrap();
        assert_eq!(connection.compound(2, &[Op::BindConnToSession(bind)]).await.unwrap().0, Status::Ok);
    }
}

/// A load balancer resets only the client's side, so the relaying node keeps the link that has the back channel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_reconnects_is_asked_to_replace_a_relayed_back_channel() {
    let farm = three_nodes(&["--rebalance=off".into()]);
    let connect = async |node| Connection::connect(farm.nfs(node), credential(0)).await.unwrap();
    for (first, later, expected) in [(1, 0, CB_PATH_DOWN_SESSION), (1, 2, CB_PATH_DOWN_SESSION), (0, 1, 0)] {
        let case = format!("from node {first} to {later}");
        let client = Session::open(&SessionOptions { is_called: true, ..options(&farm, 0, &case) }).await.unwrap();
        let (session, mut sequence) = (client.id, 0);
        let bind = async |connection: &Connection| {
            let args = BindConnArgs { session, direction: ChannelFromClient::BackOrBoth, use_rdma: false };
            assert_eq!(connection.compound(2, &[Op::BindConnToSession(args)]).await.unwrap().0, Status::Ok);
        };
        let mut flags = async |connection: &Connection| {
            sequence += 1;
            let args = SequenceArgs { session, sequence, slot: 60, highest_slot: 63, cache_this: false };
            match &connection.compound(2, &[Op::Sequence(args)]).await.unwrap().1[..] {
                [OpReply::Sequence(Ok(reply))] => reply.status_flags,
                other => panic!("{case}: {other:?}"),
            }
        };
        let first = connect(first).await;
        bind(&first).await;
        assert_eq!(flags(&first).await, 0, "{case}");
        let later = connect(later).await;
        assert_eq!(flags(&later).await, expected, "{case}");
        bind(&later).await;
        assert_eq!((flags(&later).await, flags(&first).await), (0, 0), "{case}");
    }
}

/// Makes nodes 0 and 1 drain, and returns the calls that keep them from finishing. `has_begun` is a line of the log.
async fn hold_two_drains(farm: &Farm, has_begun: &str) -> tokio::task::JoinSet<Result<(), CallError>> {
    let mut writers = Vec::new();
    for (node, name) in ["a", "b"].into_iter().enumerate() {
        let session = farm.client(node, name).await;
        let created =
            done(&session, ops::at_then("/tree", [ops::create(name, name, open::ACCESS_BOTH), ops::getfh()])).await;
        let Some(OpReply::GetFh(Ok(file))) = created.last() else { panic!("{created:?}") };
        let write = vec![ops::putfh(&file.handle), ops::write(stateid(&created), 0, &b"late"[..])];
        done(&session, write.clone()).await;
        writers.push((session, write));
    }
    farm.freeze_source(true);
    let mut held = tokio::task::JoinSet::new();
    for (node, (session, write)) in writers.into_iter().enumerate() {
        // A WRITE that waits for the source keeps the client at its node. SEQUENCE is counted when that call begins.
        let sequences = || farm.metric(node, r#"forebay_nfs_operation_seconds_count{operation="SEQUENCE"}"#);
        let before = sequences();
        held.spawn(async move { session.try_call(write).await.map(drop) });
        farm.wait("the call has begun", || sequences() > before);
        let (is_draining, output) = super::growth::forebay(farm, node, &["drain", "--no-wait"]);
        assert!(is_draining, "{output}");
        farm.wait("the drain has begun", || farm.log(node).contains("moving clients to other nodes"));
        farm.wait(has_begun, || farm.log(node).contains(has_begun));
    }
    held
}

/// A farm nearly always has a client that is migrating, or that has vanished with its node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_await_adoption_begin_no_grace_period_at_a_new_node() {
    let mut farm = three_nodes(&[]);
    let (session, opened, _) = holder(&farm, 2, "a").await;
    farm.kill(2);
    farm.wait("the orphan has a deadline", || farm.status(0).is_some_and(|it| it.grace_clients_expected == 1));
    farm.start(3);
    farm.wait_for_ring();
    let other = farm.client(3, "b").await;
    std::fs::write(farm.home.path().join("tree/other"), "content").unwrap();
    assert_eq!(farm.metric(3, "forebay_nfs_grace"), 0.0);
    done(&other, ops::at_then("/tree", [ops::open("b", "other", open::ACCESS_READ, open::ACCESS_WRITE)])).await;
    let again = Session::resume(&options(&farm, 3, "a"), session.clientid, session.sequence + 1).await.unwrap();
    done(&again, file(ops::read(Stateid { seqid: 0, ..opened }, 0, 100))).await;
}

/// The home node is killed. The client fails over with its client ID, opens and locks, and reclaims nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_with_its_opens_and_locks() {
    let mut farm = three_nodes(&[]);
    let (session, opened, locked) = holder(&farm, 0, "a").await;
    let other = farm.client(1, "b").await;
    let opening = || ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_BOTH, 0)]);
    let theirs = Stateid { seqid: 0, ..stateid(&run_retrying(&other, opening).await) };
    farm.kill(0);
    let lock_ops = || file(ops::lock(theirs, "b", LockType::Write, 5, 1));
    let again = Session::resume(&options(&farm, 2, "a"), session.clientid, session.sequence + 1).await.unwrap();
    let data = run_retrying(&again, || file(ops::read(Stateid { seqid: 0, ..opened }, 0, 100))).await;
    assert!(matches!(data.last(), Some(OpReply::Read(Ok(read))) if &read.data[..] == b"content"), "{data:?}");
    let written = run_retrying(&again, || file(ops::write(Stateid { seqid: 0, ..locked }, 0, &b"CONTENT"[..]))).await;
    assert_eq!(written.last().unwrap().status(), Status::Ok);
    assert_eq!(run_retrying(&other, lock_ops).await.last().unwrap().status(), Status::Denied, "the lock is still held");
    assert_eq!(run_retrying(&again, || file(ops::locku(locked, 0, 10))).await.last().unwrap().status(), Status::Ok);
    assert_eq!(run_retrying(&other, lock_ops).await.last().unwrap().status(), Status::Ok);
    done(&again, file(ops::close(opened))).await;
    // The previous home node restarts, without state for the client.
    farm.start(0);
    farm.wait_for_ring();
    assert_eq!(run_retrying(&again, || ops::at("/tree/file")).await.last().unwrap().status(), Status::Ok);
}

/// The home node is killed before it replies to a mutation. The retransmission at another node must get the original
/// result, because Linux would pass an error on to the application.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutations_retransmitted_after_failover_return_original_result() {
    let mut farm = three_nodes(&[]);
    for name in ["removed", "old", "untouched"] {
        std::fs::write(farm.home.path().join("tree").join(name), name).unwrap();
    }
    let at = |op| ops::at_then("/tree", [op]);
    let renamed = || [ops::at("/tree"), vec![Op::SaveFh(()), ops::rename("old", "new")]].concat();
    let linked = || [file(Op::SaveFh(())), ops::at("/tree"), vec![ops::link("another")]].concat();
    let changes =
        || [at(ops::remove("removed")), renamed(), linked(), at(ops::make(CreateType::Directory, "directory"))];
    let session = farm.client(0, "a").await;
    // A directory serves as a lock, taken some time before the node fails.
    let lock = || at(ops::make(CreateType::Directory, "lock"));
    assert_eq!(run_retrying(&session, lock).await.last().unwrap().status(), Status::Ok);
    tokio::time::sleep(Duration::from_secs(8)).await;
    for change in changes() {
        assert_eq!(run_retrying(&session, || change.clone()).await.last().unwrap().status(), Status::Ok, "{change:?}");
    }
    // At once, because the node forgets a mutation a few seconds after its reply.
    farm.kill(0);
    // For clients of other nodes, the same mutations fail as already done.
    let other = farm.client(1, "b").await;
    for (change, expected) in changes().into_iter().zip([Status::NoEnt, Status::NoEnt, Status::Exist, Status::Exist]) {
        assert_eq!(run_retrying(&other, || change.clone()).await.last().unwrap().status(), expected, "{change:?}");
    }
    let again = Session::resume(&options(&farm, 2, "a"), session.clientid, session.sequence + 1).await.unwrap();
    for change in changes() {
        let replies = run_retrying(&again, || change.clone()).await;
        assert_eq!(replies.last().unwrap().status(), Status::Ok, "{change:?}: {replies:?}");
    }
    assert_eq!(
        run_retrying(&again, lock).await.last().unwrap().status(),
        Status::Exist,
        "an old MKDIR is not replayed"
    );
    // Mutations that were never executed fail as usual.
    assert_eq!(run_retrying(&again, || at(ops::remove("never"))).await.last().unwrap().status(), Status::NoEnt);
    assert_eq!(
        run_retrying(&again, || at(ops::make(CreateType::Directory, "untouched"))).await.last().unwrap().status(),
        Status::Exist
    );
    assert!(farm.metrics(2).contains("forebay_nfs_repeated_total 4"), "{}", farm.metrics(2));
}

/// After a failover, calls that failed before still fail. A REMOVE that was executed succeeds on one retry only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_turns_a_refusal_into_success_only_with_proof() {
    let mut farm = three_nodes(&[]);
    let tree = farm.home.path().join("tree");
    std::fs::create_dir(tree.join("lock.d")).unwrap();
    for name in ["lock.l", "claimed", "once", "taken"] {
        std::fs::write(tree.join(name), "holder").unwrap();
    }
    let at = |op| ops::at_then("/tree", [op]);
    let polls = || {
        [
            (at(ops::make(CreateType::Directory, "lock.d")), Status::Exist),
            ([file(Op::SaveFh(())), ops::at("/tree"), vec![ops::link("lock.l")]].concat(), Status::Exist),
            ([ops::at("/tree"), vec![Op::SaveFh(()), ops::rename("job", "claimed")]].concat(), Status::NoEnt),
            (at(ops::remove("job")), Status::NoEnt),
            (at(ops::remove("taken")), Status::NoEnt),
        ]
    };
    let session = farm.client(0, "a").await;
    // The node has a dentry for a name that another machine removes first.
    run_retrying(&session, || ops::at("/tree/taken")).await;
    std::fs::remove_file(tree.join("taken")).unwrap();
    for (poll, refusal) in polls() {
        assert_eq!(run_retrying(&session, || poll.clone()).await.last().unwrap().status(), refusal, "{poll:?}");
    }
    assert_eq!(run_retrying(&session, || at(ops::remove("once"))).await.last().unwrap().status(), Status::Ok);
    // Records reach the witness in the background.
    tokio::time::sleep(Duration::from_secs(1)).await;
    farm.kill(0);
    let again = Session::resume(&options(&farm, 2, "a"), session.clientid, session.sequence + 1).await.unwrap();
    for (poll, refusal) in polls() {
        assert_eq!(run_retrying(&again, || poll.clone()).await.last().unwrap().status(), refusal, "{poll:?}");
    }
    for expected in [Status::Ok, Status::NoEnt] {
        let status = run_retrying(&again, || at(ops::remove("once"))).await.last().unwrap().status();
        assert_eq!(status, expected, "one execution explains one retry");
    }
}

/// The same over NFSv3, which has no sessions: retransmissions are recognised by XID, shortly after a reconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs3_mutations_retransmitted_after_failover_return_original_result() {
    let mut farm = three_nodes(&[]);
    std::fs::write(farm.home.path().join("tree/removed"), "").unwrap();
    let first = Client::connect(farm.nfs(0), credential(0)).await;
    let root = first.mount("/tree").await;
    let mkdir_args = |name| MkdirArgs { place: dir_op(&root, name), attributes: Sattr::default() };
    let renamed = RenameArgs { from: dir_op(&root, "file"), to: dir_op(&root, "renamed") };
    let status = |result: Result<(), Status3>| result.err().unwrap_or(Status3::Ok);
    let change = async |client: &Client, xid: u32| {
        [
            status(client.send::<Remove>(xid, &dir_op(&root, "removed")).await.map(drop).map_err(|e| e.status)),
            status(client.send::<Rename>(xid + 1, &renamed).await.map(drop).map_err(|e| e.status)),
            status(client.send::<Mkdir>(xid + 2, &mkdir_args("directory")).await.map(drop).map_err(|e| e.status)),
        ]
    };
    assert_eq!(change(&first, 700).await, [Status3::Ok; 3]);
    // A call with another XID is not a retransmission, at any node.
    let other = Client::connect(farm.nfs(1), credential(0)).await;
    let failures = [Status3::NoEnt, Status3::NoEnt, Status3::Exist];
    assert_eq!(change(&other, 800).await, failures);
    farm.kill(0);
    // Other files take both names.
    let reused = ["removed", "file"].map(|name| farm.home.path().join("tree").join(name));
    reused.iter().for_each(|path| std::fs::write(path, "new").unwrap());
    let again = Client::connect(farm.nfs(2), credential(0)).await;
    let began = Instant::now();
    while again.call::<GetAttr>(root.clone()).await.is_err() || change(&again, 700).await.contains(&Status3::Jukebox) {
        assert!(began.elapsed() < HANG_TIMEOUT);
    }
    assert_eq!(change(&again, 700).await, [Status3::Ok; 3]);
    assert!(reused.iter().all(|path| path.exists()), "a retry leaves them alone");
    assert_eq!(change(&again, 900).await, [Status3::Ok, Status3::Ok, Status3::Exist]);
}

/// A node that was frozen for longer than a client lease sees the client as expired when it resumes. The client has
/// failed over by then, and must keep its state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_node_does_not_expire_client_that_failed_over() {
    let farm = three_nodes(&[]);
    let (session, opened, _) = holder(&farm, 0, "a").await;
    let other = farm.client(1, "b").await;
    let opening = || ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_BOTH, 0)]);
    let theirs = Stateid { seqid: 0, ..stateid(&run_retrying(&other, opening).await) };
    let lock_ops = || file(ops::lock(theirs, "b", LockType::Write, 5, 1));
    farm.freeze(0);
    let frozen = Instant::now();
    let again = Session::resume(&options(&farm, 2, "a"), session.clientid, session.sequence + 1).await.unwrap();
    let uses = || file(ops::read(Stateid { seqid: 0, ..opened }, 0, 100));
    // Client leases in the farm last 10 s. An expired client loses state that conflicts with other clients' requests.
    while frozen.elapsed() < Duration::from_secs(13) {
        assert_eq!(run_retrying(&again, uses).await.last().unwrap().status(), Status::Ok);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    farm.thaw(0);
    let thawed = Instant::now();
    while thawed.elapsed() < Duration::from_secs(8) {
        let lock = run_retrying(&other, lock_ops).await.last().unwrap().status();
        assert_eq!(lock, Status::Denied, "{:?} after node 0 woke", thawed.elapsed());
        assert_eq!(run_retrying(&again, uses).await.last().unwrap().status(), Status::Ok);
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// A call is still in flight at a frozen node long after its client has failed over. The call has no effect, and the
/// client keeps its state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_completing_after_failover_leaves_client_state_intact() {
    let farm = three_nodes(&[]);
    let (session, opened, _) = holder(&farm, 0, "a").await;
    let (clientid, sequence) = (session.clientid, session.sequence + 1);
    let other = farm.client(1, "b").await;
    let opening = || ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_BOTH, 0)]);
    let theirs = Stateid { seqid: 0, ..stateid(&run_retrying(&other, opening).await) };
    // The call blocks on the source, and then its node is frozen.
    farm.freeze_source(true);
    let create_ops = ops::at_then("/tree", [ops::create("late", "late", open::ACCESS_BOTH)]);
    let late =
        tokio::spawn(async move { session.call(create_ops).await.map(|replies| replies.last().map(OpReply::status)) });
    tokio::time::sleep(Duration::from_millis(500)).await;
    farm.freeze(0);
    let again = Session::resume(&options(&farm, 2, "a"), clientid, sequence).await.unwrap();
    farm.thaw(0);
    farm.wait("node 0 releases the client", || farm.log(0).contains("client adopted by another node"));
    farm.freeze_source(false);
    println!("the late call was told {:?}", late.await.unwrap());
    for _ in 0..5 {
        let lock = run_retrying(&other, || file(ops::lock(theirs, "b", LockType::Write, 5, 1))).await;
        assert_eq!(lock.last().unwrap().status(), Status::Denied, "the lock is still held");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let read = run_retrying(&again, || file(ops::read(Stateid { seqid: 0, ..opened }, 0, 100))).await;
    assert!(matches!(read.last(), Some(OpReply::Read(Ok(read))) if &read.data[..] == b"content"), "{read:?}");
}

/// A client migrates from node to node while other clients request its locked range. It keeps the lock at every node,
/// including those that have not yet learned of the migration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_repeated_migration() {
    let farm = three_nodes(&[]);
    let (mut session, opened, _) = holder(&farm, 0, "a").await;
    let (mut contenders, migration) = (tokio::task::JoinSet::new(), tokio::sync::watch::Sender::new(false));
    // For each contender, the number of its requests that began during a migration.
    let attempts = tokio::sync::watch::Sender::new([0_u32; 3]);
    for (node, owner) in [(0, "b"), (1, "c"), (2, "d")] {
        let (mut is_migrating, attempts) = (migration.subscribe(), attempts.clone());
        let other = farm.client(node, owner).await;
        let opening = || ops::at_then("/tree", [ops::open(owner, "file", open::ACCESS_BOTH, 0)]);
        let theirs = Stateid { seqid: 0, ..stateid(&run_retrying(&other, opening).await) };
        contenders.spawn(async move {
            loop {
                attempts.send_modify(|attempts| attempts[node] += u32::from(*is_migrating.borrow()));
                let lock = run_retrying(&other, || file(ops::lock(theirs, owner, LockType::Write, 5, 1))).await;
                assert_eq!(lock.last().unwrap().status(), Status::Denied, "{owner} got a conflicting lock");
                // Try without a pause only during a migration.
                let _ = tokio::time::timeout(Duration::from_millis(100), is_migrating.wait_for(|it| *it)).await;
            }
        });
    }
    for node in [1, 2, 0, 1, 2] {
        let (id, clientid, next) = (session.id, session.clientid, session.sequence + 1);
        drop(session);
        // The home node migrates a client that connects only through another node. The client then creates a session
        // there.
        let connection = Connection::connect(farm.nfs(node), options(&farm, node, "a").credential).await.unwrap();
        for sequence in 1.. {
            let args = SequenceArgs { session: id, sequence, slot: 60, highest_slot: 63, cache_this: false };
            match connection.compound(1, &[Op::Sequence(args)]).await {
                Ok((Status::Ok, _)) => tokio::time::sleep(Duration::from_millis(20)).await,
                _ => break,
            }
        }
        attempts.send_replace([0; 3]);
        migration.send_replace(true);
        // A second request proves that the first was denied while the client had no node.
        let mut counted = attempts.subscribe();
        tokio::select! {
            _ = counted.wait_for(|attempts| attempts.iter().all(|count| *count >= 2)) => {}
            ended = contenders.join_next() => panic!("{ended:?}"),
        }
        session = Session::resume(&options(&farm, node, "a"), clientid, next).await.unwrap();
        let lock = || file(ops::lock(Stateid { seqid: 0, ..opened }, "a", LockType::Write, 20, 1));
        assert_eq!(run_retrying(&session, lock).await.last().unwrap().status(), Status::Ok, "at node {node}");
        migration.send_replace(false);
    }
    let ended = contenders.try_join_next();
    assert!(ended.is_none(), "{ended:?}");
}

/// When a node drains, its clients move to other nodes at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_migrates_clients_without_waiting_for_node_lease() {
    let mut farm = three_nodes(&[]);
    let mut held = Vec::new();
    for owner in ["a", "b", "c"] {
        let session = farm.client(0, owner).await;
        let opening = || ops::at_then("/tree", [ops::open(owner, "file", open::ACCESS_READ, 0)]);
        let opened = stateid(&run_retrying(&session, opening).await);
        held.push((owner, session, opened));
    }
    let mut node = farm.nodes[0].take().unwrap();
    let draining = tokio::task::spawn_blocking(move || node.terminate());
    let mut longest = Duration::ZERO;
    for (owner, session, opened) in &held {
        // The connection closes as in a server shutdown.
        while status_or_gone(session).await.is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let lost = Instant::now();
        let again = Session::resume(&options(&farm, 1, owner), session.clientid, session.sequence + 1).await.unwrap();
        let read = run_retrying(&again, || file(ops::read(Stateid { seqid: 0, ..*opened }, 0, 100))).await;
        assert_eq!(read.last().unwrap().status(), Status::Ok, "{owner}: {read:?}");
        longest = longest.max(lost.elapsed());
    }
    draining.await.unwrap();
    println!("the longest pause was {longest:?}");
    // Waiting for the node lease to expire would take longer than this, regardless of machine load.
    assert!(longest < Duration::from_millis(2_500), "{longest:?}");
    let log = farm.log(0);
    for timeout in
        ["drain timed out; the remaining clients", "cache handoff timed out", r#"grace period over reason="timed out""#]
    {
        assert!(!log.contains(timeout), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_dies_after_being_sent_away_loses_its_locks_with_its_lease() {
    let mut farm = three_nodes(&[]);
    let (_dead, _, _) = holder(&farm, 0, "a").await;
    let other = farm.client(1, "b").await;
    let opening = || ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_BOTH, 0)]);
    let opened = stateid(&run_retrying(&other, opening).await);
    let sent_away = Instant::now();
    let mut node = farm.nodes[0].take().unwrap();
    let draining = tokio::task::spawn_blocking(move || node.terminate());
    while status(&other, file(ops::lock(Stateid { seqid: 0, ..opened }, "b", LockType::Write, 0, 10))).await
        != Status::Ok
    {
        assert!(sent_away.elapsed() < Duration::from_secs(30), "the lease is 10 s");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(sent_away.elapsed() > Duration::from_secs(9), "the lock was lost after {:?}", sent_away.elapsed());
    draining.await.unwrap();
}

/// A client with a call in flight is being migrated. Its new connections must get a reply before they are closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connection_gets_reply_during_client_migration() {
    let mut farm = three_nodes(&[]);
    let session = farm.client(0, "a").await;
    let (id, credential) = (session.id, options(&farm, 0, "a").credential);
    farm.freeze_source(true);
    let create_ops = ops::at_then("/tree", [ops::create("late", "late", open::ACCESS_BOTH)]);
    let late = tokio::spawn(async move { session.try_call(create_ops).await.map(drop) });
    tokio::time::sleep(Duration::from_millis(300)).await;
    let mut node = farm.nodes[0].take().unwrap();
    let draining = tokio::task::spawn_blocking(move || node.terminate());
    farm.wait("node 0 sends its clients on", || farm.log(0).contains("moving clients to other nodes"));
    let mut requests = tokio::task::JoinSet::new();
    for slot in 40..50 {
        let connection = Connection::connect(farm.nfs(0), credential.clone()).await.unwrap();
        requests.spawn(async move {
            let args = SequenceArgs { session: id, sequence: 1, slot, highest_slot: 63, cache_this: false };
            connection.compound(2, &[Op::Sequence(args)]).await.map(|(status, _)| status)
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    farm.freeze_source(false);
    for reply in requests.join_all().await {
        assert!(matches!(reply, Ok(Status::Ok | Status::BadSession)), "{reply:?}");
    }
    println!("the call in flight came to {:?}", late.await.unwrap());
    draining.await.unwrap();
}

async fn status_or_gone(session: &Session) -> Option<Status> {
    match session.try_call(ops::at("/tree/file")).await {
        Ok(replies) => Some(replies.last()?.status()),
        Err(CallError::Status { status, .. }) => Some(status),
        Err(_) => None,
    }
}

/// With `--failover=reclaim`, clients are made to reclaim their state, and other clients do not wait for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reclaim_failover_does_not_delay_other_clients() {
    let mut farm = three_nodes(&["--failover=reclaim".into()]);
    let (session, _, _) = holder(&farm, 0, "a").await;
    farm.kill(0);
    let refused = Session::resume(&options(&farm, 1, "a"), session.clientid, session.sequence + 1).await;
    assert!(matches!(refused, Err(CallError::Status { status: Status::StaleClientid, .. })), "{refused:?}");
    let again = farm.reclaiming_client(1, "a").await;
    let other = farm.client(1, "b").await;
    let opening = ops::at_then("/tree", [ops::open("b", "file", open::ACCESS_BOTH, 0)]);
    assert_eq!(status(&other, opening).await, Status::Ok, "another client's OPEN is not delayed");
    assert_eq!(
        status(&again, ops::at_then("/tree", [ops::open("a", "file", open::ACCESS_READ, 0)])).await,
        Status::Grace
    );
    let opened = stateid(&run_retrying(&again, || file(ops::reclaim("a", open::ACCESS_BOTH, 0))).await);
    let lock = || file(ops::lock_or_reclaim(Stateid { seqid: 0, ..opened }, "a", LockType::Write, 0, 10, true));
    assert_eq!(run_retrying(&again, lock).await.last().unwrap().status(), Status::Ok);
    done(&again, vec![ops::reclaim_complete()]).await;
    let late = status(&again, file(ops::reclaim("a", open::ACCESS_BOTH, 0))).await;
    assert_eq!(late, Status::NoGrace);
}

/// A draining node hands its chunks in RAM over to the other nodes, so they are not read from the source again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_hands_off_chunks_in_ram() {
    let mut farm = three_nodes(&[]);
    let names: Vec<String> = (0..12).map(|number| format!("large-{number}")).collect();
    for name in &names {
        forebay_fixtures::write_old(farm.home.path().join("tree").join(name), vec![7; 1 << 20]).unwrap();
    }
    // Wait for stable versions: data read under a tentative version is not retained.
    tokio::time::sleep(Duration::from_secs(3)).await;
    read_all(&farm, 0, &names).await;
    let before = source_bytes(&farm);
    assert!(before >= 12e6, "{before}");
    let mut node = farm.nodes[1].take().unwrap();
    tokio::task::spawn_blocking(move || node.terminate()).await.unwrap();
    assert!(farm.log(1).contains("cache handoff complete"), "{}", farm.log(1));
    read_all(&farm, 2, &names).await;
    // The directory's only other file may be prefetched, once.
    let beyond_large = source_bytes(&farm) - f64::from(12 << 20);
    assert!([0.0, "content".len() as f64].contains(&beyond_large), "{beyond_large}");
}

async fn read_all(farm: &Farm, node: usize, names: &[String]) {
    let session = farm.client(node, &format!("reader {node}")).await;
    for name in names {
        let path = format!("/tree/{name}");
        let read = || [ops::at(&path), vec![ops::read(Stateid::ANONYMOUS, 0, 1 << 20)]].concat();
        let replies = run_retrying(&session, read).await;
        let Some(OpReply::Read(Ok(read))) = replies.last() else { panic!("{replies:?}") };
        assert_eq!(read.data.len(), 1 << 20);
    }
}

/// Bytes of file data read from the source.
fn source_bytes(farm: &Farm) -> f64 {
    let metrics = farm.source_metrics();
    let line = metrics.lines().find_map(|line| line.strip_prefix("forebay_nfs_read_bytes_total "));
    line.unwrap().parse().unwrap()
}

/// The instance is interrupted before its node has found the other nodes.
#[test]
fn spot_notice_stops_node_during_bootstrap() {
    let (imds, endpoint) = forebay_chaos::lab::imds::Imds::on_loopback().unwrap();
    let mut farm = Farm::new(3);
    farm.start_with(0, &[format!("--imds={endpoint}")]);
    farm.wait("it waits", || farm.log(0).contains("found 1 of 3 nodes"));
    imds.set_spot_notice(Some(std::time::SystemTime::now() + Duration::from_secs(120)));
    let mut node = farm.nodes[0].take().unwrap();
    farm.wait("it exits", || node.exit_status().is_some());
    assert!(node.exit_status().unwrap().success(), "{}", farm.log(0));
}

/// A spot interruption notice drains a node, also one whose disks persist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spot_notice_drains_node() {
    let (imds, endpoint) = forebay_chaos::lab::imds::Imds::on_loopback().unwrap();
    let mut farm = three_nodes(&[]);
    farm.nodes[0].as_mut().unwrap().terminate();
    farm.nodes[0] = None;
    farm.start_with(0, &[format!("--imds={endpoint}"), "--persistent-disks=true".into()]);
    farm.wait_for_ring();
    let session = farm.client(0, "a").await;
    imds.set_spot_notice(Some(std::time::SystemTime::now() + Duration::from_secs(120)));
    farm.wait("the node has ended", || farm.metrics(0).is_empty());
    // The admin port closes before the drain is complete.
    farm.wait("the drain is complete", || farm.log(0).contains("drained"));
    assert!(farm.log(0).contains("Spot interruption notice"), "{}", farm.log(0));
    let again = Session::resume(&options(&farm, 1, "a"), session.clientid, session.sequence + 1).await.unwrap();
    assert_eq!(run_retrying(&again, || ops::at("/tree/file")).await.last().unwrap().status(), Status::Ok);
}
