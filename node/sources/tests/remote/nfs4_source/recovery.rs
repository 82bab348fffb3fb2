//! Recovery from lost calls, replies and sessions: no mutation is lost or applied twice.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_proto::nfs4::{OpNumber, Status};
use forebay_sources::counters::Kind;
use forebay_vfs::{
    NewObject, SetAttributes, SourceError, XattrSet,
    remote::{Health, LookupOptions, LookupTarget, RemoteSource, SourceCalls as _},
};

use crate::{
    common::{Lab, eventually, ops, run, status},
    nfs4_source::{Bench, CALL_TIMEOUT, connect, user, wait_until_up},
};

/// A call that waits for this timeout makes its test hang.
const NEVER: Duration = Duration::from_secs(3_600);

/// Each mutation loses its reply with the connection, and must succeed and take effect once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutation_with_lost_reply_succeeds_exactly_once() {
    let bench = Bench::new().await;
    let (root, by, source) = (bench.root().await, user(0), &bench.source);
    let none = SetAttributes::default();
    for round in 0..3 {
        bench.proxy.cut_after_next(OpNumber::Open);
        let made = source.create(&by, &root, b"file", true, &none).await.unwrap();
        assert!(made.created);
        bench.proxy.cut_after_next(OpNumber::Create);
        let dir = source.make(&by, &root, b"dir", &NewObject::Directory, &none).await.unwrap();
        assert!(dir.created);
        bench.proxy.cut_after_next(OpNumber::Write);
        let written = source.write(&by, &made.object.id, 0, Bytes::from_static(b"abc"), round == 0).await.unwrap();
        assert_eq!((written.count, written.changed.attributes.size), (3, 3));
        bench.proxy.cut_after_next(OpNumber::Link);
        source.link(&by, &made.object.id, &root, b"link").await.unwrap();
        bench.proxy.cut_after_next(OpNumber::Rename);
        source.rename(&by, (&root, b"file"), (&dir.object.id, b"moved")).await.unwrap();
        bench.proxy.cut_after_next(OpNumber::SetXattr);
        source.xattr_set(&by, &made.object.id, b"x", &Bytes::from_static(b"v"), XattrSet::Create).await.unwrap();
        bench.proxy.cut_after_next(OpNumber::RemoveXattr);
        source.xattr_remove(&by, &made.object.id, b"x").await.unwrap();
        bench.proxy.cut_before(1);
        source.commit(&by, &made.object.id).await.unwrap();
        for (dir, name) in [(dir.object.id, &b"moved"[..]), (root, b"link"), (root, b"dir")] {
            bench.proxy.cut_after_next(OpNumber::Remove);
            source.remove(&by, &dir, name).await.unwrap();
        }
        assert_eq!(std::fs::read_dir(bench.lab.path("")).unwrap().count(), 0);
    }
    let snapshot = source.counters().snapshot();
    assert!(snapshot.kind(Kind::Create).retries >= 3 && snapshot.kind(Kind::Remove).retries >= 9, "{snapshot:?}");
}

/// Both the reply and the server's reply cache are lost. A mutation succeeds if the source's state shows its effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutation_outcome_is_inferred_after_session_loss() {
    let mut bench = Bench::with(Lab::default().grace(Duration::from_millis(300)), |_| ()).await;
    let (root, by) = (bench.root().await, user(0));
    std::fs::create_dir(bench.lab.path("dir")).unwrap();
    std::fs::write(bench.lab.path("gone"), b"").unwrap();
    std::fs::write(bench.lab.path("old"), b"").unwrap();
    let dir = bench.find(&by, root, "dir").await;
    let old = bench.find(&by, root, "old").await;
    let none = SetAttributes::default();
    for change in 0..6 {
        bench.proxy.cut_after(1);
        let (source, work_by) = (bench.source.clone(), by.clone());
        let set = none.clone();
        let work = tokio::spawn(async move {
            match change {
                0 => source.remove(&work_by, &root, b"gone").await.map(drop),
                1 => source
                    .make(&work_by, &root, b"made", &NewObject::Directory, &set)
                    .await
                    .map(|made| assert!(made.created)),
                2 => source.rename(&work_by, (&root, b"old"), (&dir, b"new")).await.map(drop),
                3 => source.link(&work_by, &old, &root, b"linked").await.map(drop),
                4 => source.create(&work_by, &root, b"created", true, &set).await.map(|made| assert!(made.created)),
                _ => source
                    .make(&work_by, &root, b"sym", &NewObject::Symlink { target: Bytes::from_static(b"to") }, &set)
                    .await
                    .map(drop),
            }
        });
        // Restart the server after the call has arrived and before its reply does.
        eventually("it arrived", || bench.proxy.accepted() > 0).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        bench.restart().await;
        work.await.unwrap().unwrap_or_else(|error| panic!("change {change}: {error}"));
        wait_until_up(&bench.source).await;
    }
    let mut names: Vec<_> = std::fs::read_dir(bench.lab.path(""))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names, ["created", "dir", "linked", "made", "sym"]);
    assert!(bench.lab.path("dir/new").exists());
    let gone = bench.source.remove(&by, &root, b"gone").await.unwrap_err();
    assert_eq!(gone, SourceError::Errno(libc::ENOENT), "an error without retransmission is returned unchanged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_reads_and_writes_survive_connection_cuts() {
    let bench = Bench::new().await;
    let (root, by) = (bench.root().await, user(0));
    let file = bench.source.create(&by, &root, b"file", true, &SetAttributes::default()).await.unwrap().object.id;
    bench.proxy.delay(Duration::from_millis(1));
    let tasks: Vec<_> = (0..16_u64)
        .map(|lane| {
            let (source, by) = (bench.source.clone(), by.clone());
            tokio::spawn(async move {
                for step in 0..30_u64 {
                    let at = (lane * 30 + step) * 4096;
                    let data = Bytes::from(vec![(at / 4096 % 251) as u8 + 1; 4096]);
                    let written = source.write(&by, &file, at, data.clone(), false).await.unwrap();
                    assert_eq!(written.count, 4096);
                    assert_eq!(source.read(&by, &file, at, 4096).await.unwrap().data.bytes, data);
                }
            })
        })
        .collect();
    let cutting = async {
        for _ in 0..12 {
            tokio::time::sleep(Duration::from_millis(60)).await;
            bench.proxy.cut();
        }
    };
    cutting.await;
    for task in tasks {
        task.await.unwrap();
    }
    let data = std::fs::read(bench.lab.path("file")).unwrap();
    assert_eq!(data.len(), 16 * 30 * 4096);
    assert!(
        data.chunks(4096).enumerate().all(|(page, bytes)| bytes.iter().all(|byte| *byte == (page % 251) as u8 + 1))
    );
    // No slot has leaked: as many concurrent calls as there are slots all complete.
    let all = (0..128).map(|_| bench.source.read(&by, &file, 0, 10));
    for read in futures_util::future::join_all(all).await {
        read.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_down_at_startup_is_connected_later() {
    let lab = Lab::default();
    let running = lab.start().await;
    let proxy = crate::nfs4_source::proxy::Proxy::start(running.address);
    proxy.refuse(true);
    let source = connect(&proxy, |options| options.call_timeout = NEVER);
    assert_eq!(source.health(), Health::Down);
    assert_eq!(source.root(&user(0)).await.unwrap_err(), SourceError::Unavailable);
    proxy.refuse(false);
    wait_until_up(&source).await;
    source.root(&user(0)).await.unwrap();
    source.close().await;
    assert_eq!(source.health(), Health::Down);
    assert_eq!(source.root(&user(0)).await.unwrap_err(), SourceError::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_source_times_out_lookups_while_mutations_wait() {
    let bench = Bench::new().await;
    let (root, by) = (bench.root().await, user(0));
    bench.proxy.stall(true);
    let waiting = tokio::spawn({
        let (source, by) = (bench.source.clone(), by.clone());
        async move { source.make(&by, &root, b"dir", &NewObject::Directory, &SetAttributes::default()).await }
    });
    let begun = Instant::now();
    let target = LookupTarget::Object(root);
    let lookups = (0..200).map(|_| bench.source.lookup_attributes(&by, &target, LookupOptions::default()));
    for result in futures_util::future::join_all(lookups).await {
        assert_eq!(result.unwrap_err(), SourceError::Unavailable);
    }
    let took = begun.elapsed();
    // Calls that queue for a slot do not wait for a second timeout.
    assert!(took > CALL_TIMEOUT * 9 / 10 && took < CALL_TIMEOUT * 19 / 10, "{took:?}");
    eventually("it is known to be down", || bench.source.health() == Health::Down).await;
    let begun = Instant::now();
    // Only the first call waits for the timeout. Clients walking a cached tree would otherwise wait at every step.
    for _ in 0..20 {
        assert_eq!(
            bench.source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap_err(),
            SourceError::Unavailable
        );
    }
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    assert!(!waiting.is_finished());
    bench.proxy.stall(false);
    let begun = Instant::now();
    assert!(waiting.await.unwrap().unwrap().created);
    wait_until_up(&bench.source).await;
    println!("back after {:?}", begun.elapsed());
    // Every slot whose state was in doubt is usable again.
    let all = (0..128).map(|_| bench.source.lookup_attributes(&by, &target, LookupOptions::default()));
    for result in futures_util::future::join_all(all).await {
        result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_leave_their_slots_usable() {
    let bench = Bench::with(Lab::default(), |options| (options.slots, options.connections) = (4, 1)).await;
    let (root, by) = (bench.root().await, user(0));
    bench.proxy.delay(Duration::from_millis(20));
    let target = LookupTarget::Object(root);
    // A round completes if this thread stalls for a round trip, and then does not count.
    let mut cancelled = 0;
    for _ in 0..40 {
        let lookups = (0..4).map(|_| bench.source.lookup_attributes(&by, &target, LookupOptions::default()));
        let timed = tokio::time::timeout(Duration::from_millis(5), futures_util::future::join_all(lookups)).await;
        cancelled += u32::from(timed.is_err());
    }
    assert!(cancelled >= 20, "only {cancelled} rounds were cancelled, although the proxy delays longer than that");
    bench.source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_is_recreated_after_server_restart() {
    let mut bench = Bench::with(Lab::default().grace(Duration::from_secs(1)), |_| ()).await;
    let (root, by) = (bench.root().await, user(0));
    std::fs::write(bench.lab.path("file"), b"hello").unwrap();
    let file = bench.find(&by, root, "file").await;
    bench.restart().await;
    // A slow restart counts as an outage, during which reads fail without waiting.
    wait_until_up(&bench.source).await;
    assert_eq!(bench.source.read(&by, &file, 0, 5).await.unwrap().data.bytes, "hello");
    // A create waits for the end of the grace period and then succeeds.
    let made = bench.source.create(&by, &root, b"new", true, &SetAttributes::default()).await.unwrap();
    assert!(made.created);
}

/// Another client's share reservation fails anonymous reads with NFS4ERR_LOCKED, and also denies OPEN.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicting_share_reservation_returns_ebusy_until_close() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), b"hello").unwrap();
    let (root, by) = (bench.root().await, user(0));
    let file = bench.find(&by, root, "file").await;
    let other = bench.running.as_ref().unwrap().client("other").await;
    let opened = value!(run(&other, ops::at_then("/data", [ops::open("o", "file", ops::BOTH, ops::READ)])).await, Open);
    assert_eq!(bench.source.read(&by, &file, 0, 5).await.unwrap_err(), SourceError::Errno(libc::EBUSY));
    bench.source.write(&by, &file, 0, Bytes::from_static(b"J"), false).await.unwrap();
    assert_eq!(status(&other, ops::at_then("/data/file", [ops::close(opened.stateid)])).await, Status::Ok);
    assert_eq!(bench.source.read(&by, &file, 0, 5).await.unwrap().data.bytes, "Jello");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_spread_over_throttled_connections() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), crate::nfs4_source::methods::pattern(1 << 20)).unwrap();
    let (root, by) = (bench.root().await, user(0));
    let file = bench.find(&by, root, "file").await;
    bench.proxy.bandwidth(1 << 20);
    let expected = crate::nfs4_source::methods::pattern(1 << 20);
    let begun = Instant::now();
    let reads = (0..4).map(|_| bench.source.read(&by, &file, 0, 1 << 20));
    for read in futures_util::future::join_all(reads).await {
        assert_eq!(read.unwrap().data.bytes, expected);
    }
    // Each connection has the full rate, so a read takes 1 s. In sequence on one connection the reads would take 4 s.
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutations_wait_out_source_outage() {
    let mut bench =
        Bench::with(Lab::default().grace(Duration::from_millis(200)), |options| options.call_timeout = NEVER).await;
    let (root, by) = (bench.root().await, user(0));
    bench.proxy.refuse(true);
    bench.proxy.cut();
    bench.running.take().unwrap().stop().await;
    let creates: Vec<_> = (0..50)
        .map(|number| {
            let (source, by) = (bench.source.clone(), by.clone());
            tokio::spawn(async move {
                let name = format!("dir{number}");
                source.make(&by, &root, name.as_bytes(), &NewObject::Directory, &SetAttributes::default()).await
            })
        })
        .collect();
    eventually("it is known to be down", || bench.source.health() == Health::Down).await;
    let target = LookupTarget::Object(root);
    assert_eq!(
        bench.source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap_err(),
        SourceError::Unavailable
    );
    assert!(creates.iter().all(|task| !task.is_finished()));
    let running = bench.lab.start().await;
    bench.proxy.set_target(running.address);
    bench.running = Some(running);
    for task in creates {
        assert!(task.await.unwrap().unwrap().created);
    }
    assert_eq!(std::fs::read_dir(bench.lab.path("")).unwrap().count(), 50);
}

/// The grace period is a minute, so I/O right after the restart can only succeed through reclaimed opens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opens_are_reclaimed_after_server_restart() {
    let mut bench = Bench::with(Lab::default(), |options| options.anonymous = false).await;
    let (root, by) = (bench.root().await, user(0));
    std::fs::write(bench.lab.path("file"), b"hello").unwrap();
    let file = bench.find(&by, root, "file").await;
    bench.source.write(&by, &file, 0, Bytes::from_static(b"J"), false).await.unwrap();
    assert_eq!(bench.source.read(&by, &file, 0, 5).await.unwrap().data.bytes, "Jello");
    let opened = bench.source.counters().snapshot().kind(Kind::Open).calls;
    assert_eq!(opened, 2, "one for reading, one for writing");
    bench.restart().await;
    // The grace period continues because another client has yet to reclaim, so a new OPEN would have to wait.
    bench.source.write(&by, &file, 0, Bytes::from_static(b"C"), false).await.unwrap();
    assert_eq!(bench.source.read(&by, &file, 0, 5).await.unwrap().data.bytes, "Cello");
    assert_eq!(bench.source.counters().snapshot().kind(Kind::Open).calls, opened + 2, "each reclaimed once");
    bench.source.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_that_is_released_during_its_reclaim_is_closed() {
    let mut bench = Bench::with(Lab::default(), |it| it.call_timeout = Duration::from_secs(60)).await;
    std::fs::write(bench.lab.path("file"), b"hello").unwrap();
    let file = bench.find(&user(0), bench.root().await, "file").await;
    let open = bench.source.keep_open(&user(0), &file).await.unwrap();
    // A released open stays in the table for 3 s.
    let delay = Duration::from_secs(6);
    bench.proxy.hold_replies_after_next(OpNumber::Open, delay);
    bench.restart().await;
    let opens = || bench.running.as_ref().unwrap().server.files.counts().0;
    eventually("the server has granted the reclaim", || opens() == 1).await;
    drop(open);
    tokio::time::sleep(delay).await;
    eventually("the reclaimed open is closed", || opens() == 0).await;
}

/// The maximum number of in-flight mutations wait for a source that restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_mutations_do_not_block_session_recovery() {
    let count = 8192;
    let mut bench = Bench::with(Lab::default().grace(Duration::from_millis(300)), |_| ()).await;
    let (root, by) = (bench.root().await, user(0));
    bench.proxy.refuse(true);
    bench.proxy.cut();
    let mut waiting = Vec::new();
    for number in 0..count {
        let (source, by) = (bench.source.clone(), by.clone());
        waiting.push(tokio::spawn(async move { source.remove(&by, &root, format!("n{number}").as_bytes()).await }));
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    bench.restart().await;
    for task in waiting {
        assert_eq!(task.await.unwrap().unwrap_err(), SourceError::Errno(libc::ENOENT));
    }
}

/// Behind a load balancer or a name with several addresses, additional connections may reach a server that does not
/// know the session. Such connections are useless but must be harmless.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_reach_another_server_are_harmless() {
    let (lab, other_lab) = (Lab::default(), Lab::default());
    std::fs::write(lab.path("file"), b"right").unwrap();
    std::fs::write(other_lab.path("file"), b"wrong").unwrap();
    let (running, other) = (lab.start().await, other_lab.start().await);
    let proxy = crate::nfs4_source::Proxy::start(running.address);
    // The first connection reaches one server, and all later ones reach the other.
    let source = connect(&proxy, |options| options.connections = 4);
    eventually("the first connection", || proxy.accepted() >= 1).await;
    proxy.set_target(other.address);
    wait_until_up(&source).await;
    let (by, want) = (user(0), LookupOptions { access: true, read: 100, open: false, recalls: false });
    let root = source.root(&by).await.unwrap().id;
    let sessions = source.counters().snapshot().kind(Kind::Session).calls;
    let begun = Instant::now();
    let mut lookups_sent = 0;
    while begun.elapsed() < Duration::from_secs(3) {
        let targets: Vec<_> = (0..16).map(|_| LookupTarget::Name(root, Bytes::from_static(b"file"))).collect();
        for result in source.lookup_attributes_many(&by, &targets, want).await.unwrap() {
            assert_eq!(result.unwrap().object.unwrap().data.unwrap().bytes, "right");
            lookups_sent += 1;
        }
    }
    let made = source.counters().snapshot().kind(Kind::Session).calls - sessions;
    assert!(lookups_sent > 500 && made < 40, "{lookups_sent} answers, {made} calls about sessions");
}

/// The source refuses a call, the reply is lost, and the source restarts. The retransmission is refused too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_stays_a_refusal_after_the_session_is_lost() {
    let mut bench = Bench::with(Lab::default().grace(Duration::from_millis(300)), |_| ()).await;
    let root = bench.root().await;
    std::fs::create_dir(bench.lab.path("lock.d")).unwrap();
    std::os::unix::fs::symlink("to", bench.lab.path("lock.s")).unwrap();
    let cases = [OpNumber::Create, OpNumber::Create, OpNumber::Rename, OpNumber::Remove];
    for (case, operation) in cases.into_iter().enumerate() {
        bench.proxy.refuse(true);
        bench.proxy.cut_after_next(operation);
        let (source, by, none) = (bench.source.clone(), user(0), SetAttributes::default());
        let symlink = NewObject::Symlink { target: Bytes::from_static(b"to") };
        let call = tokio::spawn(async move {
            match case {
                0 => source.make(&by, &root, b"lock.d", &NewObject::Directory, &none).await.map(drop),
                1 => source.make(&by, &root, b"lock.s", &symlink, &none).await.map(drop),
                2 => source.rename(&by, (&root, b"job"), (&root, b"lock.s")).await.map(drop),
                _ => source.remove(&by, &root, b"job").await.map(drop),
            }
        });
        tokio::time::sleep(Duration::from_millis(200)).await;
        bench.restart().await;
        let expected = if operation == OpNumber::Create { libc::EEXIST } else { libc::ENOENT };
        assert_eq!(call.await.unwrap(), Err(SourceError::Errno(expected)), "case {case}");
        wait_until_up(&bench.source).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_for_a_seek_is_closed_when_it_is_idle() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), "data").unwrap();
    let file = bench.find(&user(0), bench.root().await, "file").await;
    bench.source.seek(&user(0), &file, 0, forebay_vfs::SeekWhat::Hole).await.unwrap();
    bench.source.open_to_write(&user(0), &file).await.unwrap();
    let server = &bench.running.as_ref().unwrap().server;
    let export = server.namespace.tree().exports()[0].clone();
    let opens = || server.files.opens_on(&server.namespace.indices(&export).into_iter().collect());
    assert_eq!(opens(), 2);
    eventually("both opens are closed", || opens() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_permit_stops_mutations_but_not_reads() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), "data").unwrap();
    let file = bench.find(&user(0), bench.root().await, "file").await;
    let lease = std::sync::Arc::new(forebay_vfs::mutation::MutationLease::default());
    let calls = async {
        assert_eq!(bench.source.read(&user(0), &file, 0, 4).await.unwrap().data.bytes, "data");
        let written = bench.source.write(&user(0), &file, 0, Bytes::from_static(b"late"), true).await;
        assert_eq!(written.err(), Some(SourceError::Unavailable));
    };
    lease.permit(lease.term() + 1).scope(calls).await;
    assert_eq!(std::fs::read(bench.lab.path("file")).unwrap(), b"data");
}
