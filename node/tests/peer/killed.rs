//! Peers in real processes that are killed or frozen while they send.

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use forebay_cluster::{
    chunks::{Fetched, PeerError, PeerOptions, PeerServerOptions},
    identity::{NodeKey, PeerIdentity},
};
use forebay_fixtures::eventually;
use forebay_proto::cluster::NodeId;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{CLIENT, CLUSTER, Cluster, EPOCH, Node, Provider, SERVER, TIMEOUT, connect, content, data, whole};

/// A chunk that the child never delivers, so that a request is always in flight when it is killed.
const STALLED_CHUNK: u32 = 99;
const DIRECTORY: &str = "FOREBAY_TEST_PEER_DIRECTORY";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs as a child process"]
async fn child_that_serves_until_it_is_killed() {
    let directory = std::env::var_os(DIRECTORY).unwrap();
    let provider = Provider::new(|_, fetch| async move {
        if fetch.chunk == STALLED_CHUNK {
            std::future::pending::<()>().await;
        }
        data(&fetch)
    });
    let node = Node::start(restore(directory.as_ref()), provider, PeerServerOptions::default()).await;
    println!("listens at {}", node.address);
    std::future::pending::<()>().await;
}

fn save(cluster: &Cluster, node: NodeId, directory: &Path) {
    let key = NodeKey::create().unwrap();
    std::fs::write(directory.join("certificate"), cluster.issue(node, &key)).unwrap();
    std::fs::write(directory.join("authority"), cluster.certificate()).unwrap();
    std::fs::write(directory.join("key"), key.secret_key()).unwrap();
}

fn restore(directory: &Path) -> PeerIdentity {
    let read = |name: &str| std::fs::read(directory.join(name)).unwrap();
    let key = NodeKey::restore(&read("key")).unwrap();
    PeerIdentity::mutual(CLUSTER, SERVER, &read("authority"), &read("certificate"), &key).unwrap()
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn start(directory: &Path) -> (Process, SocketAddr) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "killed::child_that_serves_until_it_is_killed", "--ignored", "--nocapture"])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let address = lines.find_map(|line| line.split("listens at ").nth(1).map(|address| address.parse().unwrap()));
    (Process(child), address.expect("the child did not start"))
}

/// Fetches continuously and checks every result. Returns when the peer is down.
async fn fetch_until_down(peer: &forebay_cluster::chunks::Peer) -> (usize, usize) {
    let (mut whole_chunks, mut lost) = (0, 0);
    for chunk in 0.. {
        match peer.fetch(EPOCH, whole(chunk % 8), TIMEOUT).await {
            Ok(Fetched::Data { bytes, .. }) => {
                assert!(bytes == content(&whole(chunk % 8)), "corrupt chunk");
                whole_chunks += 1;
            }
            Err(PeerError::Lost) => lost += 1,
            Err(PeerError::Down) => break,
            other => panic!("{other:?}"),
        }
    }
    (whole_chunks, lost)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_or_frozen_process_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    save(&cluster, SERVER, directory.path());
    let options = PeerOptions { connections: 2, ..PeerOptions::default() };
    for signal in [Signal::KILL, Signal::STOP] {
        let (process, address) = start(directory.path());
        let client = connect(cluster.node(CLIENT), address, options);
        let requests = join_all((0..8).map(|_| fetch_until_down(&client.peer)));
        let killing = async {
            client.metrics.until("forebay_peer_received_bytes_total", |bytes| bytes > 20e6).await;
            let pid = Pid::from_raw(process.0.id().try_into().unwrap()).unwrap();
            kill_process(pid, signal).unwrap();
            let killed = Instant::now();
            eventually("the peer is down", || !client.peer.is_up()).await;
            killed.elapsed()
        };
        let never = client.peer.fetch(EPOCH, whole(STALLED_CHUNK), TIMEOUT);
        let (result, noticed, never) = tokio::join!(requests, killing, never);
        assert!(matches!(never, Err(PeerError::Lost)), "{never:?}");
        let (chunks, lost) = result.iter().fold((0, 0), |sum, result| (sum.0 + result.0, sum.1 + result.1));
        println!("{signal:?}: {chunks} whole chunks, {lost} requests lost, noticed after {noticed:?}");
        assert!(chunks >= 20);
        // The kernel closes a killed process's connections. For a frozen process it continues to acknowledge data.
        let silence = options.ping_after + options.dead_after;
        let expected = if signal == Signal::KILL { Duration::ZERO } else { silence };
        assert!(noticed < expected + Duration::from_secs(3), "{noticed:?}");
        client.peer.close().await;
    }
}
