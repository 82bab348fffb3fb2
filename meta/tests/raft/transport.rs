//! Tests of a Raft group over gRPC on loopback.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::raft::{
    Endpoint, Group, NodeId, Options, Peer, Request, RequestOutcome, Rpc, RpcReply, SnapshotAfter, Transport,
    TransportError, Vote, transport::Grpc,
};
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tonic::transport::{Channel, server::TcpIncoming};

use crate::{
    cluster::STABLE_TIMING,
    ledger::{ARCHIVE, Command, Ledger, Reply, append},
};

fn grpc_transport() -> Arc<Grpc> {
    Grpc::new(Arc::new(|peer: &Peer| {
        let endpoint = Channel::from_shared(format!("http://{}", peer.address)).map_err(|error| error.to_string())?;
        Ok(endpoint.connect_timeout(Duration::from_secs(5)).connect_lazy())
    }))
}

async fn serve(id: NodeId, endpoint: Arc<dyn Endpoint>) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder().add_service(Grpc::service(id, endpoint));
    let serving = server.serve_with_incoming(TcpIncoming::from(listener));
    (address, tokio::spawn(async move { serving.await.unwrap() }))
}

/// A node whose address is known before it runs.
#[derive(Default)]
struct LateEndpoint(Mutex<Option<Group<Ledger>>>);

impl LateEndpoint {
    fn node(&self) -> Result<Group<Ledger>, String> {
        self.0.lock().clone().ok_or_else(|| "not yet".into())
    }
}

#[async_trait]
impl Endpoint for LateEndpoint {
    async fn answer(&self, message: Rpc) -> Result<RpcReply, String> {
        self.node()?.answer(message).await
    }

    async fn take_snapshot(&self, vote: Vote, chunks: mpsc::Receiver<Bytes>) -> Result<Vote, String> {
        self.node()?.take_snapshot(vote, chunks).await
    }
}

struct Served {
    node: Group<Ledger>,
    address: String,
    server: JoinHandle<()>,
}

async fn start(id: NodeId, directory: &std::path::Path) -> Served {
    let endpoint = Arc::new(LateEndpoint::default());
    let (address, server) = serve(id, endpoint.clone()).await;
    let options = Options {
        id,
        directory: directory.join(id.to_string()),
        timing: STABLE_TIMING,
        snapshot_after: SnapshotAfter { entries: 50, bytes: 1 << 30 },
        patience: Duration::from_secs(10),
    };
    let node = Group::start(options, grpc_transport()).await.unwrap();
    *endpoint.0.lock() = Some(node.clone());
    Served { node, address: address.to_string(), server }
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < end, "waited a minute for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_replicates_and_fails_over_with_grpc() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, start(id, directory.path()).await);
    }
    let members = nodes.iter().map(|(&id, served)| (id, served.address.clone())).collect();
    nodes[&1].node.initialise(members).await.unwrap();
    for serial in 0..120_u32 {
        let node = &nodes[&(u64::from(serial % 3) + 1)].node;
        let reply = node.propose(&append(1, 0, serial)).await.unwrap();
        assert_eq!(reply, Reply::Position(u64::from(serial)));
        let other = &nodes[&(u64::from(serial / 3 % 3) + 1)].node;
        let count = other.read_linearizable(|replica| replica.read(|core| core.all().count())).await.unwrap();
        assert_eq!(count, serial as usize + 1);
    }
    // Three megabytes make a snapshot of several chunks, and each command is close to the size limit.
    for key in 0..2_u8 {
        let put = Command::Put { key: vec![key], value: vec![key; 1_500_000] };
        nodes[&3].node.propose(&put).await.unwrap();
    }
    let leader = nodes.values().find(|served| served.node.status().leads).unwrap().node.clone();
    leader.snapshot_now().await.unwrap();
    wait_until("a purge", || leader.status().purged.is_some_and(|purged| purged > 0)).await;
    nodes.insert(4, start(4, directory.path()).await);
    leader.add_learner(Peer { id: 4, address: nodes[&4].address.clone() }).await.unwrap();
    let last = leader.status().last;
    wait_until("the newcomer to have everything", || nodes[&4].node.status().applied >= last).await;
    assert!(nodes[&4].node.status().purged.is_some(), "it got no snapshot");
    assert_eq!(nodes[&4].node.row_local(ARCHIVE, &[1]).unwrap(), Some(vec![1; 1_500_000]));

    // The leader fails: its connections break and its port refuses new ones.
    let failed = nodes.remove(&leader.status().id).unwrap();
    failed.server.abort();
    failed.node.shutdown().await;
    let start = Instant::now();
    let survivor = nodes.values().next().unwrap().node.clone();
    loop {
        if survivor.propose(&append(2, 0, 0)).await.is_ok() {
            break;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "no new leader");
    }
    for served in nodes.into_values() {
        served.node.shutdown().await;
        served.server.abort();
    }
}

fn read_index() -> Rpc {
    Rpc::Forward(Request::ReadIndex)
}

struct FixedReply(Result<RpcReply, String>);

#[async_trait]
impl Endpoint for FixedReply {
    async fn answer(&self, _message: Rpc) -> Result<RpcReply, String> {
        self.0.clone()
    }

    async fn take_snapshot(&self, _vote: Vote, mut chunks: mpsc::Receiver<Bytes>) -> Result<Vote, String> {
        let mut count = 0;
        while chunks.recv().await.is_some() {
            count += 1;
        }
        Err(format!("{count} chunks"))
    }
}

#[tokio::test]
async fn transport_distinguishes_unsent_from_possibly_delivered() {
    let timeout = Duration::from_secs(5);
    let done = RpcReply::Forward(RequestOutcome::NotDone(Some(3)));
    let (address, server) = serve(1, Arc::new(FixedReply(Ok(done)))).await;
    let peer = |id| Peer { id, address: address.to_string() };
    let grpc = grpc_transport();
    let reply = grpc.call(&peer(1), read_index(), timeout).await.unwrap();
    assert!(matches!(reply, RpcReply::Forward(RequestOutcome::NotDone(Some(3)))));
    let another = grpc.call(&peer(2), read_index(), timeout).await;
    assert!(matches!(another, Err(TransportError::NotSent(_))), "the address now belongs to another node: {another:?}");
    let vote = Rpc::Vote(VoteRequest::new(Vote::new(1, 1), None));
    let mismatched = grpc.call(&peer(1), vote, timeout).await.unwrap();
    assert!(matches!(mismatched, RpcReply::Forward(_)), "the caller validates the reply type");

    let (sender, chunks) = mpsc::channel(4);
    for chunk in ["a", "b"] {
        sender.send(Ok(Bytes::from(chunk))).await.unwrap();
    }
    sender.send(Err(std::io::Error::other("the disk"))).await.unwrap();
    let broken = grpc.snapshot(&peer(1), Vote::new(1, 1), chunks, timeout).await;
    assert!(matches!(&broken, Err(TransportError::Lost(why)) if why.contains("2 chunks")), "{broken:?}");

    server.abort();
    let _ = server.await;
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let refused = grpc.call(&Peer { id: 1, address: free.to_string() }, read_index(), timeout).await;
    assert!(matches!(refused, Err(TransportError::NotSent(_))), "{refused:?}");

    // This peer accepts the connection but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = Peer { id: 1, address: listener.local_addr().unwrap().to_string() };
    let start = Instant::now();
    let timed_out = grpc.call(&silent, read_index(), Duration::from_millis(200)).await;
    assert!(matches!(timed_out, Err(TransportError::Lost(_))), "{timed_out:?}");
    assert!(start.elapsed() < Duration::from_secs(10));
    let (stopped, server) = serve(1, Arc::new(FixedReply(Err("it has stopped".into())))).await;
    let stopped = grpc.call(&Peer { id: 1, address: stopped.to_string() }, read_index(), timeout).await;
    assert!(matches!(stopped, Err(TransportError::Lost(_))), "{stopped:?}");
    server.abort();
}
