//! A man in the middle modifies, duplicates and replays the traffic between two nodes.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use forebay_cluster::chunks::{Fetched, PeerError, PeerServerOptions};
use forebay_fixtures::eventually;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::common::{CLIENT, Cluster, EPOCH, Node, Provider, Raw, SERVER, TIMEOUT, connect, fetch, one_connection};

/// Modifies bytes on their way to the node.
type Tamper = Arc<Mutex<dyn FnMut(&mut Vec<u8>) + Send>>;

/// Proxies connections to `to`. The bytes sent there are recorded and tampered with.
async fn tampering_proxy(to: SocketAddr, tamper: Tamper) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, seen) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let recording = seen.clone();
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            let (tamper, recording) = (tamper.clone(), recording.clone());
            let (mut from_read, mut from_write) = from.into_split();
            let (mut to_read, mut to_write) = TcpStream::connect(to).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut to_read, &mut from_write).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 64 << 10];
                while let Ok(count @ 1..) = from_read.read(&mut buffer).await {
                    let mut bytes = buffer[..count].to_vec();
                    recording.lock().extend_from_slice(&bytes);
                    tamper.lock()(&mut bytes);
                    if to_write.write_all(&bytes).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    (address, seen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_connection_is_refused() {
    let cluster = Cluster::new();
    let provider = Provider::full();
    let node = Node::start(cluster.node(SERVER), provider.clone(), PeerServerOptions::default()).await;
    let (address, seen) = tampering_proxy(node.address, Arc::new(Mutex::new(|_: &mut Vec<u8>| {}))).await;
    let client = connect(cluster.node(CLIENT), address, one_connection());
    assert!(matches!(client.peer.fetch(EPOCH, fetch(0, 0, 10), TIMEOUT).await, Ok(Fetched::Data { .. })));
    client.peer.close().await;
    let begun = provider.started();
    let recorded = seen.lock().clone();
    assert!(recorded.len() > 500, "a handshake with a certificate, and a request");
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    let _ = stream.write_all(&recorded).await;
    Raw::new(stream).closed().await;
    node.metrics.until("forebay_peer_refused_total{reason=\"certificate\"}", |count| count == 1.0).await;
    assert_eq!(provider.started(), begun, "the replayed request must not be executed");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn modified_or_duplicated_record_closes_connection() {
    for repeat in [false, true] {
        let cluster = Cluster::new();
        let provider = Provider::full();
        let node = Node::start(cluster.node(SERVER), provider.clone(), PeerServerOptions::default()).await;
        let armed = Arc::new(Mutex::new(false));
        let tamper = {
            let armed = armed.clone();
            move |bytes: &mut Vec<u8>| {
                if !std::mem::take(&mut *armed.lock()) {
                } else if repeat {
                    let again = bytes.clone();
                    bytes.extend(again);
                } else {
                    let middle = bytes.len() / 2;
                    bytes[middle] ^= 1;
                }
            }
        };
        let (address, _) = tampering_proxy(node.address, Arc::new(Mutex::new(tamper))).await;
        let client = connect(cluster.node(CLIENT), address, one_connection());
        assert!(matches!(client.peer.fetch(EPOCH, fetch(0, 0, 10), TIMEOUT).await, Ok(Fetched::Data { .. })));
        *armed.lock() = true;
        let result = client.peer.fetch(EPOCH, fetch(1, 0, 10), TIMEOUT).await;
        // The request may have been answered before its duplicate closed the connection.
        assert!(repeat || result == Err(PeerError::Lost), "{result:?}");
        node.metrics.until("forebay_peer_refused_total{reason=\"protocol\"}", |count| count == 1.0).await;
        assert!(provider.started() <= 2, "no request is executed twice");
        eventually("the peer is up", || client.peer.is_up()).await;
        let after = tokio::time::timeout(TIMEOUT, async {
            while !matches!(client.peer.fetch(EPOCH, fetch(2, 0, 10), TIMEOUT).await, Ok(Fetched::Data { .. })) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        after.await.expect("the next connection should work");
        node.stop().await;
    }
}
