//! Peer connections with kernel TLS. The host kernel may lack it, so this test binary runs again in a virtual machine.

use std::{io::ErrorKind, time::Duration};

use forebay_chaos::lab::{kernel_client::KernelClient, net::Net};
use forebay_cluster::chunks::{Fetched, PeerServerOptions};
use forebay_ktls::{RECORDS_MAX, Stream, prepare};
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::common::{CLIENT, Cluster, EPOCH, Node, Provider, SERVER, TIMEOUT, connect, content, one_connection, whole};

const GUEST: &str = r#"
printf '#!/bin/sh\nexec modprobe -d /run/kmod "$@"\n' >/run/modprobe
chmod +x /run/modprobe
echo /run/modprobe >/proc/sys/kernel/modprobe
modprobe -d /run/kmod tls
ip link set lo up
/run/lab/peer --color never --nocapture --test-threads 1 --include-ignored within_guest forged:: fetched_bytes_are_unchanged draining_node_completes_started
"#;

#[test]
fn peer_tests_pass_with_kernel_tls() {
    let guest = KernelClient::new(GUEST).file_server().memory_mb(1024).limit(Duration::from_secs(300));
    let outcome = guest.program("peer", &std::env::current_exe().unwrap()).run(&Net::create().unwrap()).unwrap();
    println!("{}", outcome.output);
    assert!(outcome.status == 0 && outcome.output.contains("ok. 7 passed"));
}

/// The number of connections handed to kernel TLS so far.
fn offloaded() -> usize {
    let counts = std::fs::read_to_string("/proc/net/tls_stat").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("TlsRxSw")).unwrap().trim().parse().unwrap()
}

#[tokio::test]
#[ignore = "runs in a guest"]
async fn within_guest_each_end_has_its_own_way_to_encrypt() {
    assert!(forebay_ktls::is_available());
    for (server_ktls, client_ktls) in [(true, true), (true, false), (false, true), (false, false)] {
        let (cluster, before) = (Cluster::new(), offloaded());
        let identity =
            |node, by_kernel| if by_kernel { cluster.node(node) } else { cluster.node(node).without_kernel_tls() };
        let node = Node::start(identity(SERVER, server_ktls), Provider::full(), PeerServerOptions::default()).await;
        let client = connect(identity(CLIENT, client_ktls), node.address, one_connection());
        for chunk in (0..3).map(whole) {
            let fetched = client.peer.fetch(EPOCH, chunk, TIMEOUT).await;
            assert!(matches!(fetched, Ok(Fetched::Data { bytes, .. }) if bytes == content(&chunk)));
        }
        assert_eq!(offloaded() - before, usize::from(server_ktls) + usize::from(client_ktls));
        assert_eq!(node.stop().await.refused("protocol") + client.metrics.refused("protocol"), 0.0);
    }
}

async fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
}

/// A kernel TLS stream whose sequence numbers start at `records` in both directions.
fn encrypted(tcp: TcpStream, records: u64) -> Stream {
    let secrets = || (records, ConnectionTrafficSecrets::Aes256Gcm { key: [1; 32].into(), iv: [2; 12].into() });
    prepare(&tcp).unwrap();
    Stream::start(tcp, &ExtractedSecrets { tx: secrets(), rx: secrets() }).unwrap()
}

#[tokio::test]
#[ignore = "runs in a guest"]
async fn within_guest_what_came_before_the_keys_is_read_to_its_end() {
    let (local, remote) = connected().await;
    let mut local = encrypted(local, 0);
    local.write_all(b"early").await.unwrap();
    local.shutdown().await.unwrap();
    let mut received = Vec::new();
    timeout(TIMEOUT, encrypted(remote, 0).read_to_end(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, b"early");
}

#[tokio::test]
#[ignore = "runs in a guest"]
async fn within_guest_keys_are_not_used_beyond_what_they_are_good_for() {
    let (local, remote) = connected().await;
    let [mut local, mut remote] = [local, remote].map(|tcp| encrypted(tcp, RECORDS_MAX / 2 - 1));
    let (payload, mut received) = (vec![7; 32 << 20], Vec::new());
    let both = async { tokio::join!(local.write_all(&payload), remote.read_to_end(&mut received)) };
    let (written, read) = timeout(TIMEOUT, both).await.unwrap();
    assert_eq!([written.unwrap_err().kind(), read.unwrap_err().kind()], [ErrorKind::ConnectionAborted; 2]);
    assert!(!received.is_empty() && payload.starts_with(&received));
}
