//! Peers that crash, become unreachable and return.

use std::time::{Duration, Instant};

use forebay_cluster::chunks::{Fetched, PeerError, PeerOptions, PeerServerOptions, Provided};
use forebay_fixtures::{apply, eventually, in_virtual_time, virtual_time::pace};
use forebay_proto::cluster::frame::{Data, PayloadLength, PeerOp, ReplyBody, Request, frame};
use futures_util::future::join_all;
use tokio::net::TcpListener;

use crate::common::{
    CLIENT, Cluster, EPOCH, Node, Provider, Raw, SERVER, TIMEOUT, connect, content, fetch, one_connection, open, pair,
    whole,
};

/// The bound for events that must be detected immediately.
const DETECTION_DEADLINE: Duration = Duration::from_millis(100);

#[apply(in_virtual_time)]
async fn killed_node_is_detected_immediately_and_reconnected() {
    tokio::spawn(pace());
    let cluster = Cluster::new();
    let waiting = Provider::new(|_, _| std::future::pending::<Provided>());
    let node = Node::start(cluster.node(SERVER), waiting.clone(), PeerServerOptions::default()).await;
    let (identity, address) = (cluster.node(CLIENT), node.address);
    let client = connect(identity, address, PeerOptions { connections: 3, ..PeerOptions::default() });
    let requests = join_all((0..20).map(|chunk| client.peer.fetch(EPOCH, fetch(chunk, 0, 10), TIMEOUT)));
    let killing = async {
        eventually("20 requests have started", || waiting.started() == 20).await;
        let killed = Instant::now();
        node.kill().await;
        killed
    };
    let (result, killed) = tokio::join!(requests, killing);
    assert!(killed.elapsed() < DETECTION_DEADLINE, "{:?}", killed.elapsed());
    assert!(result.iter().all(|result| matches!(result, Err(PeerError::Lost))), "{result:?}");
    eventually("the peer is down", || !client.peer.is_up()).await;
    let began = Instant::now();
    assert_eq!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Err(PeerError::Down));
    println!("lost after {:?}, refused in {:?}", killed.elapsed(), began.elapsed());
    assert!(began.elapsed() < DETECTION_DEADLINE);
    client.metrics.until("forebay_peer_up{node=\"1\"}", |up| up == 0.0).await;

    let node = Node::start_at(cluster.node(SERVER), Provider::full(), PeerServerOptions::default(), address).await;
    eventually("the peer is up", || client.peer.is_up()).await;
    assert!(matches!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Ok(Fetched::Data { .. })));
    client.metrics.until("forebay_peer_connections{side=\"out\"}", |count| count == 3.0).await;
    client.metrics.until("forebay_peer_up{node=\"1\"}", |up| up == 1.0).await;
    client.peer.close().await;
    assert_eq!(client.metrics.value("forebay_peer_connections{side=\"out\"}"), 0.0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_chunk_is_discarded() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = connect(open(CLIENT), listener.local_addr().unwrap(), one_connection());
    let crash = async {
        let mut raw = Raw::accepted(&listener).await;
        let Some(Request { id, op: PeerOp::Fetch(wanted), .. }) = raw.head().await else { panic!("no request") };
        let length = PayloadLength::new(1 << 20).unwrap();
        raw.reply(id, ReplyBody::Data(Data { length, eof: false })).await;
        raw.send(&content(&wanted)[..1 << 19]).await;
    };
    let (result, ()) = tokio::join!(client.peer.fetch(EPOCH, whole(0), TIMEOUT), crash);
    assert_eq!(result, Err(PeerError::Lost));
    // After a reconnect, the transfer starts from the beginning.
    let whole_reply = async {
        let mut raw = Raw::accepted(&listener).await;
        let (id, wanted) = loop {
            match raw.head().await {
                Some(Request { id, op: PeerOp::Fetch(wanted), .. }) => break (id, wanted),
                // On a busy machine the other end may send a ping, or may have replaced this connection.
                Some(Request { id, op: PeerOp::Ping, .. }) => raw.reply(id, ReplyBody::Pong(EPOCH)).await,
                Some(other) => panic!("expected a fetch, got {other:?}"),
                None => raw = Raw::accepted(&listener).await,
            }
        };
        let length = PayloadLength::new(wanted.range.length()).unwrap();
        let head =
            frame(&forebay_proto::cluster::frame::Reply { id, answer: ReplyBody::Data(Data { length, eof: true }) });
        // Send the reply in unaligned pieces.
        for piece in [&head[..], &content(&wanted)[..]].concat().chunks(9_973) {
            raw.send(piece).await;
        }
        raw
    };
    let requests = async {
        loop {
            eventually("the peer is up", || client.peer.is_up()).await;
            match client.peer.fetch(EPOCH, whole(1), TIMEOUT).await {
                // On a busy machine this connection may also time out, which fails its requests.
                Err(PeerError::Lost | PeerError::Down) => {}
                result => return result,
            }
        }
    };
    let exchange = async { tokio::join!(requests, whole_reply) };
    let (result, _raw) = tokio::time::timeout(forebay_fixtures::HANG_TIMEOUT, exchange).await.unwrap();
    assert_eq!(result, Ok(Fetched::Data { bytes: content(&whole(1)), eof: true }));
    client.peer.close().await;
}

#[apply(in_virtual_time)]
async fn node_that_ignores_pings_is_disconnected() {
    tokio::spawn(pace());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (ping_after, dead_after) = (Duration::from_millis(200), Duration::from_millis(400));
    let options = PeerOptions { ping_after, dead_after, ..one_connection() };
    let client = connect(open(CLIENT), listener.local_addr().unwrap(), options);
    let silent = async {
        let mut raw = Raw::accepted(&listener).await;
        let request: Request = raw.head().await.unwrap();
        let ping: Request = raw.head().await.unwrap();
        assert!(matches!((request.op, ping.op), (PeerOp::Fetch(_), PeerOp::Ping)));
        // Answer one ping and no more.
        raw.reply(ping.id, ReplyBody::Pong(EPOCH)).await;
        raw.closed().await;
    };
    let began = Instant::now();
    let (result, ()) = tokio::join!(client.peer.fetch(EPOCH, whole(0), TIMEOUT), silent);
    println!("given up after {:?}", began.elapsed());
    assert_eq!(result, Err(PeerError::Lost));
    assert!((ping_after + dead_after..2 * (ping_after + dead_after)).contains(&began.elapsed()));
    assert_eq!(client.metrics.refused("stalled"), 1.0);
    client.peer.close().await;
}

#[apply(in_virtual_time)]
async fn slow_source_does_not_mark_peer_dead() {
    tokio::spawn(pace());
    let slow = Provider::new(|_, _| async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        Provided::Miss
    });
    let cluster = Cluster::new();
    let node = Node::start(cluster.node(SERVER), slow, PeerServerOptions::default()).await;
    let options = PeerOptions {
        ping_after: Duration::from_millis(100),
        dead_after: Duration::from_millis(2_500),
        ..one_connection()
    };
    let client = connect(cluster.node(CLIENT), node.address, options);
    assert_eq!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Ok(Fetched::Miss));
    node.stop().await;
}

#[apply(in_virtual_time)]
async fn unreachable_node_fails_fast() {
    tokio::spawn(pace());
    let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let client = connect(Cluster::new().node(CLIENT), address, PeerOptions::default());
    let began = Instant::now();
    assert_eq!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Err(PeerError::Down));
    assert!(began.elapsed() < DETECTION_DEADLINE);
    client.peer.close().await;
    assert_eq!(client.peer.fetch(EPOCH, whole(0), TIMEOUT).await, Err(PeerError::Down));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_releases_connections_and_memory() {
    let waiting = Provider::new(|_, _| std::future::pending::<Provided>());
    let (node, client) = pair(waiting.clone(), PeerServerOptions::default()).await;
    let closing = async {
        eventually("the request has started", || waiting.started() == 1).await;
        client.peer.close().await;
    };
    let (result, ()) = tokio::join!(client.peer.fetch(EPOCH, whole(0), TIMEOUT), closing);
    assert_eq!(result, Err(PeerError::Lost));
    node.metrics.until("forebay_peer_connections{side=\"in\"}", |count| count == 0.0).await;
    node.metrics.until("forebay_peer_held_bytes", |count| count == 0.0).await;
    // Dropping a peer without closing it also closes its connections.
    let cluster_node = Node::start(open(SERVER), waiting, PeerServerOptions::default()).await;
    let dropped = connect(open(CLIENT), cluster_node.address, one_connection());
    cluster_node.metrics.until("forebay_peer_connections{side=\"in\"}", |count| count == 1.0).await;
    drop(dropped.peer);
    cluster_node.metrics.until("forebay_peer_connections{side=\"in\"}", |count| count == 0.0).await;
    cluster_node.stop().await;
    node.stop().await;
}
