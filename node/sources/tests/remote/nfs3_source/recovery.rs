//! Recovery from lost calls and replies: no mutation is lost or applied twice.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_fixtures::{apply, virtual_time::pace};
use forebay_proto::nfs3::{
    Create, GetAttr, Link, Mkdir, Procedure, Read, Remove, Rename, Rmdir, SetAttr, Status, Symlink, Write,
};
use forebay_sources::counters::Kind;
use forebay_vfs::{
    NewObject, SetAttributes, SourceError,
    remote::{Health, LookupOptions, LookupTarget, RemoteSource, SourceCalls as _},
};

use crate::{
    common::eventually,
    nfs3_source::{Bench, CALL_TIMEOUT, connect, server::Server, user, wait_until_up},
};

/// Each mutation is executed, then its reply is lost with all connections. It must succeed and take effect once,
/// whether or not the server has a duplicate request cache.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutation_with_lost_reply_succeeds_exactly_once() {
    for remembers in [true, false] {
        let bench = Bench::new().await;
        bench.server.knobs.lock().has_drc = remembers;
        let (source, by, root, none) = (&bench.source, user(0), bench.root().await, SetAttributes::default());
        let lose = |procedure: u32| {
            bench.server.clear_calls();
            bench.server.knobs.lock().lose_reply_of = Some(procedure);
        };
        // A retransmission has the same XID.
        let sent_twice = |procedure: u32| {
            let knobs = bench.server.knobs.lock();
            let xids: Vec<_> =
                knobs.received.iter().filter(|call| call.procedure == procedure).map(|call| call.xid).collect();
            assert!(xids.len() == 2 && xids[0] == xids[1], "{procedure}: {xids:?}");
        };
        lose(Create::NUMBER);
        let made = source.create(&by, &root, b"file", true, &none).await.unwrap();
        assert!(made.created && made.object.attributes.mode == 0o644);
        sent_twice(Create::NUMBER);
        lose(Create::NUMBER);
        assert!(source.create(&by, &root, b"unchecked", false, &none).await.unwrap().created);
        sent_twice(Create::NUMBER);
        lose(Mkdir::NUMBER);
        let dir = source.make(&by, &root, b"dir", &NewObject::Directory, &none).await.unwrap();
        assert!(dir.created);
        sent_twice(Mkdir::NUMBER);
        lose(Symlink::NUMBER);
        let target = NewObject::Symlink { target: Bytes::from_static(b"to") };
        assert!(source.make(&by, &root, b"sym", &target, &none).await.unwrap().created);
        sent_twice(Symlink::NUMBER);
        lose(Write::NUMBER);
        let written = source.write(&by, &made.object.id, 0, Bytes::from_static(b"abc"), false).await.unwrap();
        // The WRITE may have been executed twice, so the pre-operation change attribute is unknown.
        assert_eq!((written.count, written.changed.attributes.size, written.changed.before), (3, 3, None));
        sent_twice(Write::NUMBER);
        lose(SetAttr::NUMBER);
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        assert_eq!(source.set_attributes(&by, &made.object.id, &set).await.unwrap().attributes.mode, 0o600);
        lose(Link::NUMBER);
        source.link(&by, &made.object.id, &root, b"link").await.unwrap();
        sent_twice(Link::NUMBER);
        lose(Rename::NUMBER);
        source.rename(&by, (&root, b"file"), (&dir.object.id, b"moved")).await.unwrap();
        sent_twice(Rename::NUMBER);
        lose(Remove::NUMBER);
        source.remove(&by, &dir.object.id, b"moved").await.unwrap();
        sent_twice(Remove::NUMBER);
        lose(Rmdir::NUMBER);
        source.remove(&by, &root, b"dir").await.unwrap();
        sent_twice(Rmdir::NUMBER);
        for name in [&b"unchecked"[..], b"sym", b"link"] {
            source.remove(&by, &root, name).await.unwrap();
        }
        assert_eq!(bench.server.tree.lock().nodes.len(), 1, "only the root is left");
        assert!(source.counters().snapshot().kind(Kind::Remove).retries >= 2);
        assert_eq!(bench.server.knobs.lock().mounts, 1, "a lost connection does not cause a remount");
    }
}

/// An error caused by another client's earlier mutation is not mistaken for the effect of our own first attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn genuine_error_is_returned_after_retransmission() {
    let bench = Bench::new().await;
    let (source, by, root, none) = (&bench.source, user(0), bench.root().await, SetAttributes::default());
    bench.server.tree.lock().put("taken", b"");
    let other = bench.find(root, "taken").await;
    bench.server.tree.lock().put("linked", b"");
    let exist = SourceError::Errno(libc::EEXIST);
    let lose = |procedure: u32| bench.server.knobs.lock().lose_reply_of = Some(procedure);
    lose(Create::NUMBER);
    assert_eq!(source.create(&by, &root, b"taken", true, &none).await.unwrap_err(), exist);
    lose(Create::NUMBER);
    assert!(!source.create(&by, &root, b"taken", false, &none).await.unwrap().created);
    lose(Mkdir::NUMBER);
    assert_eq!(source.make(&by, &root, b"taken", &NewObject::Directory, &none).await.unwrap_err(), exist);
    lose(Link::NUMBER);
    assert_eq!(source.link(&by, &other, &root, b"linked").await.unwrap_err(), exist);
    lose(Rename::NUMBER);
    let renamed = source.rename(&by, (&root, b"never there"), (&root, b"nor here")).await;
    assert_eq!(renamed.unwrap_err(), SourceError::Errno(libc::ENOENT));
    // Objects of the same kind are no proof either, and neither is the absence of a name.
    let symlink = NewObject::Symlink { target: Bytes::from_static(b"to") };
    for (procedure, name, object) in
        [(Mkdir::NUMBER, b"lock.d", NewObject::Directory), (Symlink::NUMBER, b"lock.s", symlink)]
    {
        source.make(&by, &root, name, &object, &none).await.unwrap();
        lose(procedure);
        assert_eq!(source.make(&by, &root, name, &object, &none).await.unwrap_err(), exist);
    }
    lose(Rename::NUMBER);
    let renamed = source.rename(&by, (&root, b"never there"), (&root, b"taken")).await;
    assert_eq!(renamed.unwrap_err(), SourceError::Errno(libc::ENOENT));
    lose(Remove::NUMBER);
    assert_eq!(source.remove(&by, &root, b"never there").await.unwrap_err(), SourceError::Errno(libc::ENOENT));
}

/// The server restarts between two pieces of one write, so a piece is lost whichever verifier is returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pieces_with_different_write_verifiers_are_rewritten_as_stable() {
    let bench =
        Bench::with(|behavior| (behavior.write_max, behavior.restarts_after_write) = (4096, true), |_| ()).await;
    bench.server.tree.lock().put("file", b"");
    let file = bench.find(bench.root().await, "file").await;
    let written = bench.source.write(&user(0), &file, 0, vec![1; 16 << 10].into(), false).await.unwrap();
    assert_eq!((written.count, written.stable), (16 << 10, true));
}

#[apply(in_virtual_time)]
async fn jukebox_replies_are_retried() {
    tokio::spawn(pace());
    let bench = Bench::new().await;
    bench.server.tree.lock().put("file", b"data");
    let (source, by, root) = (&bench.source, user(0), bench.root().await);
    let file = bench.find(root, "file").await;
    bench.server.knobs.lock().jukebox.insert(Read::NUMBER, 3);
    bench.server.clear_calls();
    assert_eq!(source.read(&by, &file, 0, 10).await.unwrap().data.bytes, "data");
    let xids: Vec<_> = bench.server.knobs.lock().received.iter().map(|call| call.xid).collect();
    assert_eq!(xids.len(), 4);
    assert!(xids.windows(2).all(|pair| pair[0] != pair[1]), "each retry after JUKEBOX has a new XID: {xids:?}");
    // A lookup includes file data only if the server can return it at once.
    bench.server.knobs.lock().jukebox.insert(Read::NUMBER, 1000);
    let want = LookupOptions { access: true, read: 10, open: false, recalls: false };
    let result =
        source.lookup_attributes(&by, &LookupTarget::Name(root, Bytes::from_static(b"file")), want).await.unwrap();
    assert_eq!(result.object.unwrap().data, None);
    assert_eq!(source.read(&by, &file, 0, 10).await.unwrap_err(), SourceError::Unavailable);
    // A mutation is retried indefinitely, beyond any deadline.
    bench.server.knobs.lock().jukebox.insert(Remove::NUMBER, 9);
    let begun = Instant::now();
    source.remove(&by, &root, b"file").await.unwrap();
    assert!(begun.elapsed() > Duration::from_secs(4), "{:?}", begun.elapsed());
}

#[apply(in_virtual_time)]
async fn stalled_source_times_out_then_fails_fast_and_recovers() {
    tokio::spawn(pace());
    let bench = Bench::with(|_| (), |options| options.call_timeout = Duration::from_secs(2)).await;
    let (source, by, root) = (bench.source.clone(), user(0), bench.root().await);
    bench.server.stall(true);
    let begun = Instant::now();
    let target = LookupTarget::Object(root);
    assert_eq!(
        source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap_err(),
        SourceError::Unavailable
    );
    let took = begun.elapsed();
    assert!(took >= Duration::from_millis(1900) && took < Duration::from_millis(3800), "{took:?}");
    eventually("it is known to be down", || source.health() == Health::Down).await;
    let begun = Instant::now();
    // Only the first call waits for the timeout. Clients walking a cached tree would otherwise wait at every step.
    for _ in 0..20 {
        assert_eq!(
            source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap_err(),
            SourceError::Unavailable
        );
    }
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    // A mutation waits for the source.
    let changing = tokio::spawn({
        let (source, by) = (source.clone(), by.clone());
        async move { source.create(&by, &root, b"late", true, &SetAttributes::default()).await }
    });
    tokio::time::sleep(Duration::from_millis(3000)).await;
    assert!(!changing.is_finished());
    bench.server.stall(false);
    assert!(changing.await.unwrap().unwrap().created);
    wait_until_up(&source).await;
    source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap();
    assert!(!source.counters().snapshot().kinds.is_empty());
}

#[apply(in_virtual_time)]
async fn source_down_at_startup_is_connected_later() {
    tokio::spawn(pace());
    // An unused port.
    let address = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let source = connect(address.port(), |options| options.mount_port = None);
    assert_eq!(source.health(), Health::Down);
    let begun = Instant::now();
    assert_eq!(source.root(&user(0)).await.unwrap_err(), SourceError::Unavailable);
    assert!(begun.elapsed() < CALL_TIMEOUT, "{:?}", begun.elapsed());
    let server = Server::start_at(address).await;
    wait_until_up(&source).await;
    assert_eq!(source.root(&user(0)).await.unwrap().attributes.fileid, 1);
    assert!(source.counters().snapshot().up);
    drop(server);
    eventually("it is down again", || source.health() == Health::Down).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_root_is_remounted_and_mount_error_is_returned() {
    let bench = Bench::new().await;
    let (source, by) = (&bench.source, user(0));
    let old = bench.root().await;
    bench.server.cut();
    source.lookup_attributes(&by, &LookupTarget::Object(old), LookupOptions::default()).await.unwrap().object.unwrap();
    assert_eq!(bench.server.knobs.lock().mounts, 1);
    bench.server.tree.lock().generation = 2;
    let new = bench.root().await;
    assert!(new != old && bench.server.knobs.lock().mounts == 2);
    // The mount is refused: the error is returned, and a later call mounts again.
    bench.server.tree.lock().generation = 3;
    bench.server.knobs.lock().refuse_mount = Some(Status::Access);
    assert_eq!(source.root(&by).await.unwrap_err(), SourceError::Errno(libc::EACCES));
    assert_eq!(source.health(), Health::Up, "the server still responds");
    bench.server.knobs.lock().refuse_mount = None;
    for _ in 0..100 {
        match source.root(&by).await {
            Ok(_) => return,
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    panic!("the root was not remounted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mount_list_has_an_entry_only_after_a_stale_root() {
    let bench = Bench::new().await;
    let entries = || {
        let knobs = bench.server.knobs.lock();
        knobs.mounts - knobs.unmounts
    };
    bench.root().await;
    eventually("a node that vanishes leaves no entry", || entries() == 0).await;
    bench.server.tree.lock().generation = 2;
    bench.root().await;
    assert_eq!(entries(), 1, "the server may have invalidated the handle because of UMNT");
    bench.source.close().await;
    assert_eq!(entries(), 0);
}

/// The server loses a reply, and goes on answering others on the same connection.
#[apply(in_virtual_time)]
async fn mutation_is_retransmitted_if_reply_is_lost_on_live_connection() {
    tokio::spawn(pace());
    let timeout = Duration::from_millis(300);
    let bench = Bench::with(|_| (), |options| (options.call_timeout, options.connections) = (timeout, 1)).await;
    bench.server.tree.lock().put("file", b"");
    let (source, by, root) = (bench.source.clone(), user(0), bench.root().await);
    bench.server.knobs.lock().swallow_reply_of = Some(Remove::NUMBER);
    let removing = tokio::spawn({
        let (source, by) = (source.clone(), by.clone());
        async move { source.remove(&by, &root, b"file").await }
    });
    while !removing.is_finished() {
        let found = source.lookup_attributes(&by, &LookupTarget::Object(root), LookupOptions::default()).await;
        assert!(found.unwrap().object.is_ok());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    removing.await.unwrap().unwrap();
    let knobs = bench.server.knobs.lock();
    let xids: Vec<_> =
        knobs.received.iter().filter(|call| call.procedure == Remove::NUMBER).map(|call| call.xid).collect();
    assert!(xids.len() == 2 && xids[0] == xids[1], "{xids:?}");
    assert_eq!(source.counters().snapshot().connections, 1);
}

/// Cancelled calls release their slots.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_release_their_slots() {
    let bench = Bench::with(|_| (), |options| (options.slots, options.connections) = (4, 1)).await;
    let (source, by, root) = (bench.source.clone(), user(0), bench.root().await);
    bench.server.stall(true);
    for _ in 0..20 {
        let target = LookupTarget::Object(root);
        let lookup = source.lookup_attributes(&by, &target, LookupOptions::default());
        assert!(tokio::time::timeout(Duration::from_millis(20), lookup).await.is_err());
    }
    bench.server.stall(false);
    bench.server.clear_calls();
    source.lookup_attributes(&by, &LookupTarget::Object(root), LookupOptions::default()).await.unwrap().object.unwrap();
    assert!(bench.server.calls_of(GetAttr::NUMBER) >= 1);
}

/// One WRITE takes the server longer than the call timeout, although no message is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_write_does_not_undo_a_later_one() {
    let bench = Bench::with(|_| (), |options| options.call_timeout = Duration::from_secs(1)).await;
    let (source, by, root) = (&bench.source, user(0), bench.root().await);
    let made = source.create(&by, &root, b"file", false, &SetAttributes::default()).await.unwrap();
    bench.server.clear_calls();
    bench.server.knobs.lock().slow = Some((Write::NUMBER, Duration::from_secs(4)));
    let began = Instant::now();
    source.write(&by, &made.object.id, 0, Bytes::from_static(b"old"), true).await.unwrap();
    let first = began.elapsed();
    source.write(&by, &made.object.id, 0, Bytes::from_static(b"new"), true).await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let read = source.read(&by, &made.object.id, 0, 3).await.unwrap();
    println!(
        "first answered after {first:?}, {} WRITEs run, file says {:?}",
        bench.server.calls_of(Write::NUMBER),
        read.data.bytes
    );
    assert_eq!(&read.data.bytes[..], b"new");
}
