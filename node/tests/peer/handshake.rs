//! Peer admission: only nodes of this cluster, under their own ID and with a supported protocol version.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime},
};

use forebay_cluster::{
    chunks::{Fetched, PeerError, PeerServerOptions},
    identity::{NodeKey, PeerIdentity},
};
use forebay_proto::cluster::{
    ClusterId, NodeId,
    frame::{Greeting, GreetingRefusal, frame},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::common::{
    CLIENT, CLUSTER, Cluster, EPOCH, Node, Provider, Raw, SERVER, TIMEOUT, connect, content, fetch, hello,
    one_connection, open, whole,
};

/// Connects as `identity`, and asserts that the node refuses the connection and counts it under `reason`.
async fn assert_refused(node: &Node, identity: PeerIdentity, reason: &str) {
    let before = node.metrics.refused(reason);
    let client = connect(identity, node.address, one_connection());
    let result = client.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await;
    assert!(matches!(result, Err(PeerError::Down | PeerError::Lost)), "{reason}: {result:?}");
    let name = format!("forebay_peer_refused_total{{reason=\"{reason}\"}}");
    node.metrics.until(&name, |count| count > before).await;
    client.metrics.until("forebay_peer_connect_failures_total", |count| count >= 1.0).await;
    assert!(!client.peer.is_up());
    let began = Instant::now();
    assert_eq!(client.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await, Err(PeerError::Down));
    assert!(began.elapsed() < Duration::from_secs(2), "a request to a peer that is down fails immediately");
    client.peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_peers_are_refused_and_counted() {
    let (cluster, foreign) = (Cluster::new(), Cluster::new());
    let provider = Provider::full();
    let node = Node::start(cluster.node(SERVER), provider.clone(), PeerServerOptions::default()).await;

    // The foreign CA has the same name as ours, and neither end trusts the other. The node first notices that its own
    // certificate is rejected.
    assert_refused(&node, foreign.node(CLIENT), "certificate").await;
    // A peer without a certificate or TLS.
    assert_refused(&node, open(CLIENT), "certificate").await;
    // A node of this cluster that claims another node's ID.
    let mut other_name = cluster.node(CLIENT);
    other_name.node = NodeId(3);
    assert_refused(&node, other_name, "node").await;

    assert_eq!(provider.started(), 0);
    let good = connect(cluster.node(CLIENT), node.address, one_connection());
    assert!(matches!(good.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await, Ok(Fetched::Data { .. })));
    node.stop().await;
}

/// Chunks are sent unencrypted only if both ends are configured for it. Both ends still authenticate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_are_unencrypted_only_if_both_ends_agree() {
    let (cluster, foreign) = (Cluster::new(), Cluster::new());
    for (server_clear, client_clear) in [(true, true), (true, false), (false, true)] {
        let choose = |identity: PeerIdentity, clear| if clear { identity.with_clear_chunks() } else { identity };
        let node =
            Node::start(choose(cluster.node(SERVER), server_clear), Provider::full(), PeerServerOptions::default());
        let node = node.await;
        // Record the traffic on the wire.
        let (wire, seen) = recording_proxy(node.address).await;
        let client = connect(choose(cluster.node(CLIENT), client_clear), wire, one_connection());
        let result = client.peer.fetch(EPOCH, whole(3), TIMEOUT).await;
        assert_eq!(result, Ok(Fetched::Data { bytes: content(&whole(3)), eof: true }));
        let wanted = content(&whole(3)).slice(..64);
        let is_clear = seen.lock().unwrap().windows(wanted.len()).any(|bytes| bytes == wanted);
        assert_eq!(is_clear, server_clear && client_clear);
        client.peer.close().await;
        assert_refused(&node, choose(foreign.node(CLIENT), true), "certificate").await;
        node.stop().await;
    }
}

/// Starts a proxy to `to`. Returns its address and the recorded response bytes.
async fn recording_proxy(to: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let (listener, seen) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(Mutex::new(Vec::new())));
    let (address, recording) = (listener.local_addr().unwrap(), seen.clone());
    tokio::spawn(async move {
        let (mut inbound, mut outbound) =
            (listener.accept().await.unwrap().0.into_split(), TcpStream::connect(to).await.unwrap().into_split());
        tokio::spawn(async move { tokio::io::copy(&mut inbound.0, &mut outbound.1).await });
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = outbound.0.read(&mut buffer).await {
            recording.lock().unwrap().extend_from_slice(&buffer[..count]);
            if inbound.1.write_all(&buffer[..count]).await.is_err() {
                return;
            }
        }
    });
    (address, seen)
}

/// The client accepts the node's certificate and presents one from another CA, so the node itself must refuse it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_certificate_is_refused_by_the_node_itself() {
    let (cluster, foreign) = (Cluster::new(), Cluster::new());
    let node = Node::start(cluster.node(SERVER), Provider::full(), PeerServerOptions::default()).await;
    let before = node.metrics.refused("certificate");
    // This identity trusts our CA and has a certificate from the foreign CA.
    let identity = foreign.node_trusting(CLIENT, &cluster);
    let client = connect(identity, node.address, one_connection());
    let result = client.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await;
    assert!(matches!(result, Err(PeerError::Down | PeerError::Lost)), "{result:?}");
    node.metrics.until("forebay_peer_refused_total{reason=\"certificate\"}", |count| count > before).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_is_accepted_only_within_validity_period() {
    const YEAR: Duration = Duration::from_secs(365 * 86_400);
    let cluster = Cluster::new();
    let node = Node::start(cluster.node(SERVER), Provider::full(), PeerServerOptions::default()).await;
    let now = SystemTime::now();
    for (when, good) in [(now - 6 * YEAR, false), (now + YEAR, false), (now - 4 * YEAR, true)] {
        let key = NodeKey::create().unwrap();
        let certificate = cluster.issue_at(CLIENT, &key, when);
        let identity = PeerIdentity::mutual(CLUSTER, CLIENT, cluster.certificate(), &certificate, &key).unwrap();
        if good {
            let client = connect(identity, node.address, one_connection());
            assert!(matches!(client.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await, Ok(Fetched::Data { .. })));
        } else {
            assert_refused(&node, identity, "certificate").await;
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requester_refuses_node_with_wrong_identity() {
    let (cluster, foreign) = (Cluster::new(), Cluster::new());
    for (identity, reason) in [(cluster.node(NodeId(7)), "node"), (foreign.node(SERVER), "certificate")] {
        let node = Node::start(identity, Provider::full(), PeerServerOptions::default()).await;
        let client = connect(cluster.node(CLIENT), node.address, one_connection());
        assert_eq!(client.peer.fetch(EPOCH, fetch(0, 0, 1), TIMEOUT).await, Err(PeerError::Down));
        let name = format!("forebay_peer_refused_total{{reason=\"{reason}\"}}");
        client.metrics.until(&name, |count| count >= 1.0).await;
        client.peer.close().await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hello_with_wrong_cluster_node_or_version_is_refused() {
    let node = Node::start(open(SERVER), Provider::full(), PeerServerOptions::default()).await;
    let mut other_cluster = hello(CLIENT, SERVER);
    other_cluster.cluster = ClusterId([1; 16]);
    let mut newer = hello(CLIENT, SERVER);
    (newer.oldest, newer.newest) = (7, 9);
    let cases = [
        (other_cluster, GreetingRefusal::Cluster, "cluster"),
        (hello(CLIENT, NodeId(9)), GreetingRefusal::Node, "node"),
        (newer, GreetingRefusal::Version, "version"),
    ];
    for (hello, refusal, reason) in cases {
        let mut raw = Raw::new(TcpStream::connect(node.address).await.unwrap());
        raw.send(&frame(&Greeting::Hello(hello))).await;
        assert_eq!(raw.head().await, Some(Greeting::Refused(refusal)));
        raw.closed().await;
        assert_eq!(node.metrics.refused(reason), 1.0);
    }
    // A peer whose version range extends beyond ours is compatible.
    let mut wider = hello(CLIENT, SERVER);
    wider.newest = 9;
    let mut raw = Raw::new(TcpStream::connect(node.address).await.unwrap());
    raw.send(&frame(&Greeting::Hello(wider))).await;
    assert!(
        matches!(raw.head().await, Some(Greeting::Hello(hello)) if hello.cluster == CLUSTER && hello.from == SERVER)
    );
    drop(raw);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requester_refuses_hello_with_wrong_cluster_node_or_version() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = connect(open(CLIENT), listener.local_addr().unwrap(), one_connection());
    let mut other_cluster = hello(SERVER, CLIENT);
    other_cluster.cluster = ClusterId([1; 16]);
    let mut newer = hello(SERVER, CLIENT);
    (newer.oldest, newer.newest) = (7, 9);
    let cases = [
        (other_cluster, "cluster"),
        (hello(NodeId(5), CLIENT), "node"),
        (hello(SERVER, NodeId(5)), "node"),
        (newer, "version"),
    ];
    let mut expected = std::collections::BTreeMap::new();
    for (hello, reason) in cases {
        let mut raw = Raw::new(listener.accept().await.unwrap().0);
        assert!(matches!(raw.head().await, Some(Greeting::Hello(_))));
        raw.send(&frame(&Greeting::Hello(hello))).await;
        raw.closed().await;
        let count = expected.entry(reason).or_insert(0.0);
        *count += 1.0;
        let name = format!("forebay_peer_refused_total{{reason=\"{reason}\"}}");
        client.metrics.until(&name, |value| value == *count).await;
    }
    client.peer.close().await;
}
