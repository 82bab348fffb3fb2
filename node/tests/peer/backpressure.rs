//! Backpressure: peers that do not read their replies, and overloaded nodes.

use std::{sync::atomic::Ordering, time::Duration};

use forebay_cluster::chunks::{Fetched, PeerServerOptions, Provided};
use forebay_fixtures::eventually;
use forebay_proto::cluster::frame::{Fetch, IN_FLIGHT_MAX, PeerOp, Priority, ReplyBody, Request, frame};
use tokio::sync::{Notify, Semaphore};

use crate::common::{
    CLIENT, EPOCH, Node, Provider, Raw, SERVER, TIMEOUT, connect, content, data, fetch, one_connection, open, whole,
};

const MIB: f64 = (1 << 20) as f64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_replies_use_bounded_memory() {
    let provider = Provider::full();
    let options = PeerServerOptions { connection_bytes: 4 << 20, ..PeerServerOptions::default() };
    let node = Node::start(open(SERVER), provider.clone(), options).await;
    let mut raw = Raw::handshake(node.address).await;
    for id in 0..IN_FLIGHT_MAX as u64 {
        raw.request(id, PeerOp::Fetch(whole(id as u32))).await;
    }
    eventually("4 requests have started", || provider.started() >= 4).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let begun = provider.started();
    let held = node.metrics.value("forebay_peer_held_bytes") / MIB;
    // Replies that fit into the socket buffers are released, which lets a few more requests start.
    println!("{begun} of {IN_FLIGHT_MAX} requests begun, {held:.2} MiB held while nothing is taken");
    assert!(begun < IN_FLIGHT_MAX / 2 && held < 5.0, "{begun} {held}");
    for _ in 0..IN_FLIGHT_MAX {
        let (reply, payload) = raw.read_reply().await.unwrap();
        assert!(payload == content(&whole(reply.id as u32)), "{reply:?}");
    }
    node.metrics.until("forebay_peer_held_bytes", |held| held == 0.0).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_peer_is_disconnected() {
    let options = PeerServerOptions { stall: Duration::from_millis(400), ..PeerServerOptions::default() };
    let node = Node::start(open(SERVER), Provider::full(), options).await;
    let mut raw = Raw::handshake(node.address).await;
    for id in 0..64 {
        raw.request(id, PeerOp::Fetch(whole(0))).await;
    }
    node.metrics.until("forebay_peer_refused_total{reason=\"stalled\"}", |count| count == 1.0).await;
    // A peer that stalls in the middle of a frame is also disconnected. An idle peer is not.
    let mut half = Raw::handshake(node.address).await;
    half.send(&[0, 0, 0]).await;
    let mut idle = Raw::handshake(node.address).await;
    half.closed().await;
    node.metrics.until("forebay_peer_refused_total{reason=\"stalled\"}", |count| count == 2.0).await;
    idle.request(1, PeerOp::Ping).await;
    assert!(matches!(idle.read_reply().await, Some((reply, _)) if reply.answer == ReplyBody::Pong(EPOCH)));
    assert_eq!(node.metrics.value("forebay_peer_connections{side=\"in\"}"), 1.0);
    drop(idle);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_of_requests_and_cancels_gets_backpressure() {
    let provider = Provider::new(|_, _| std::future::pending::<Provided>());
    let node = Node::start(open(SERVER), provider.clone(), PeerServerOptions::default()).await;
    let mut raw = Raw::handshake(node.address).await;
    let mut id = 0;
    // The socket buffers absorb about 100,000 replies. After that the node must stop reading.
    loop {
        let mut bytes = Vec::new();
        for _ in 0..1_000 {
            for op in [PeerOp::Fetch(fetch(0, 0, 1)), PeerOp::Cancel] {
                bytes.extend_from_slice(&frame(&Request { id, epoch: EPOCH, op }));
            }
            id += 1;
        }
        if tokio::time::timeout(Duration::from_secs(1), raw.send(&bytes)).await.is_err() {
            break;
        }
        assert!(id < 5_000_000, "the node keeps reading although no reply is consumed");
    }
    println!("{} of {id} requests were begun and cancelled until nothing more was read", provider.started());
    let held = node.metrics.value("forebay_peer_held_bytes");
    assert!(held < 100e3, "{held}");
    drop(raw);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_node_replies_busy() {
    let (release, limit) = (std::sync::Arc::new(Notify::new()), 3 << 20);
    let provider = {
        let release = release.clone();
        Provider::new(move |_, fetch| {
            let release = release.clone();
            async move {
                release.notified().await;
                data(&fetch)
            }
        })
    };
    let options = PeerServerOptions { all_bytes: limit, ..PeerServerOptions::default() };
    let node = Node::start(open(SERVER), provider.clone(), options).await;
    let mut first = Raw::handshake(node.address).await;
    for id in 0..2 {
        first.request(id, PeerOp::Fetch(whole(0))).await;
    }
    eventually("2 requests have started", || provider.started() == 2).await;
    let client = connect(open(CLIENT), node.address, one_connection());
    tokio::select! {
        result = client.peer.fetch(EPOCH, fetch(0, 0, 1 << 19), TIMEOUT) => panic!("{result:?}"),
        () = eventually("3 requests have started", || provider.started() == 3) => {}
    }
    // That request was cancelled, which leaves capacity for exactly one more.
    node.metrics.until("forebay_peer_held_bytes", |held| held == 2.0 * MIB).await;
    let refused = async {
        eventually("4 requests have started", || provider.started() == 4).await;
        client.peer.fetch(EPOCH, whole(0), TIMEOUT).await
    };
    tokio::select! {
        result = client.peer.fetch(EPOCH, whole(0), TIMEOUT) => panic!("{result:?}"),
        result = refused => assert_eq!(result, Ok(Fetched::Busy)),
    }
    drop(first);
    eventually("all memory is released", || node.metrics.value("forebay_peer_held_bytes") == 0.0).await;
    release.notify_one();
    assert!(matches!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Ok(Fetched::Data { .. })));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reads_have_priority_over_read_ahead_and_background() {
    let (gate, order) =
        (std::sync::Arc::new(Semaphore::new(0)), std::sync::Arc::new(parking_lot::Mutex::new(Vec::new())));
    let provider = {
        let (gate, order) = (gate.clone(), order.clone());
        Provider::new(move |_, fetch| {
            let gate = gate.clone();
            order.lock().push(fetch.chunk);
            async move {
                gate.acquire().await.unwrap().forget();
                data(&fetch)
            }
        })
    };
    let options = PeerServerOptions { connection_bytes: 1 << 20, ..PeerServerOptions::default() };
    let node = Node::start(open(SERVER), provider.clone(), options).await;
    let mut raw = Raw::handshake(node.address).await;
    let priorities =
        [Priority::Background, Priority::Background, Priority::ReadAhead, Priority::Reader, Priority::Reader];
    for (id, priority) in (0..).zip(priorities) {
        raw.request(id, PeerOp::Fetch(Fetch { priority, ..whole(id as u32) })).await;
    }
    raw.request(99, PeerOp::Ping).await;
    assert!(matches!(raw.read_reply().await, Some((reply, _)) if reply.id == 99));
    assert_eq!(*order.lock(), [0], "one at a time");
    gate.add_permits(5);
    let mut replies = Vec::new();
    for _ in 0..5 {
        replies.push(raw.read_reply().await.unwrap().0.id);
    }
    assert_eq!((replies, order.lock().clone()), (vec![0, 3, 4, 2, 1], vec![0, 3, 4, 2, 1]));
    assert_eq!(provider.started.load(Ordering::SeqCst), 5);
    node.stop().await;
}
