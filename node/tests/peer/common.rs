//! Test fixtures: in-process nodes, a scriptable chunk provider, and a raw connection that sends hand-built frames.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use forebay_cluster::{
    chunks::{Caller, ChunkProvider, Peer, PeerMetrics, PeerOptions, PeerServerOptions, Provided, server},
    identity::{ClusterAuthority, NodeKey, PeerIdentity},
};
use forebay_fixtures::eventually;
use forebay_proto::{
    cluster::{
        ClusterId, FileKey, NodeId, RingEpoch, Version,
        frame::{
            ChunkRange, Fetch, Greeting, Hello, Magic, NEWEST, OLDEST, PAYLOAD_MAX, PeerOp, Priority, Reply, ReplyBody,
            Request, frame, take_head,
        },
    },
    xdr::Xdr,
};
use futures_util::future::BoxFuture;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

pub const CLUSTER: ClusterId = ClusterId([0xfb; 16]);
pub const SERVER: NodeId = NodeId(1);
pub const CLIENT: NodeId = NodeId(2);
pub const EPOCH: RingEpoch = RingEpoch(10);
/// Longer than any operation here takes, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster's CA, which issues node identities.
pub struct Cluster(ClusterAuthority);

impl Cluster {
    pub fn new() -> Self {
        Self(ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap())
    }

    pub fn certificate(&self) -> &[u8] {
        self.0.certificate()
    }

    pub fn issue(&self, node: NodeId, key: &NodeKey) -> Vec<u8> {
        self.issue_at(node, key, SystemTime::now())
    }

    pub fn issue_at(&self, node: NodeId, key: &NodeKey, now: SystemTime) -> Vec<u8> {
        self.0.issue(node, key.public_key(), now).unwrap()
    }

    pub fn node(&self, node: NodeId) -> PeerIdentity {
        self.node_trusting(node, self)
    }

    /// An identity with a certificate from this cluster that trusts the CA of `other`.
    pub fn node_trusting(&self, node: NodeId, other: &Self) -> PeerIdentity {
        let key = NodeKey::create().unwrap();
        let certificate = self.issue(node, &key);
        PeerIdentity::mutual(CLUSTER, node, other.certificate(), &certificate, &key).unwrap()
    }
}

pub fn open(node: NodeId) -> PeerIdentity {
    PeerIdentity::open(CLUSTER, node)
}

type Handler = dyn Fn(Caller, Fetch) -> BoxFuture<'static, Provided> + Send + Sync;

/// A chunk provider that responds as the test specifies and counts requests.
pub struct Provider {
    pub epoch: AtomicU64,
    pub started: AtomicUsize,
    handler: Box<Handler>,
}

impl Provider {
    pub fn new<F: Future<Output = Provided> + Send + 'static>(
        handler: impl Fn(Caller, Fetch) -> F + Send + Sync + 'static,
    ) -> Arc<Self> {
        let handler: Box<Handler> = Box::new(move |caller, fetch| Box::pin(handler(caller, fetch)));
        Arc::new(Self { epoch: AtomicU64::new(EPOCH.0), started: AtomicUsize::new(0), handler })
    }

    /// A provider that has every chunk.
    pub fn full() -> Arc<Self> {
        Self::new(|_, fetch| std::future::ready(data(&fetch)))
    }

    pub fn started(&self) -> usize {
        self.started.load(Ordering::SeqCst)
    }
}

impl ChunkProvider for Provider {
    fn epoch(&self) -> RingEpoch {
        RingEpoch(self.epoch.load(Ordering::SeqCst))
    }
    fn fetch(&self, caller: Caller, fetch: Fetch) -> BoxFuture<'_, Provided> {
        self.started.fetch_add(1, Ordering::SeqCst);
        (self.handler)(caller, fetch)
    }
}

/// The expected byte at `offset` of `chunk`.
pub fn byte(chunk: u32, offset: usize) -> u8 {
    (chunk as usize * 31 + offset * 7 + offset / 256) as u8
}

/// The response of [`Provider::full`].
pub fn data(fetch: &Fetch) -> Provided {
    Provided::Data { bytes: content(fetch), eof: fetch.chunk % 2 == 1 }
}

pub fn content(fetch: &Fetch) -> Bytes {
    let range = fetch.range;
    (range.offset()..range.offset() + range.length()).map(|offset| byte(fetch.chunk, offset)).collect::<Vec<_>>().into()
}

pub fn fetch(chunk: u32, offset: u32, length: u32) -> Fetch {
    Fetch {
        file: FileKey { fsid: 1, fileid: 2 },
        version: Version::from_id(3),
        chunk,
        range: ChunkRange::new(offset, length).unwrap(),
        priority: Priority::Reader,
    }
}

pub fn whole(chunk: u32) -> Fetch {
    fetch(chunk, 0, PAYLOAD_MAX)
}

/// Metrics that a test can read.
pub struct Metrics {
    recorder: PrometheusRecorder,
    pub inner: Arc<PeerMetrics>,
}

impl Metrics {
    pub fn new() -> Self {
        // It calibrates its clock by spinning, which in virtual time would put `std::time` ahead of the timers.
        let recorder = std::thread::spawn(|| PrometheusBuilder::new().build_recorder()).join().unwrap();
        let metrics = metrics::with_local_recorder(&recorder, || Arc::new(PeerMetrics::default()));
        Self { recorder, inner: metrics }
    }

    /// The value of the metric whose line in the Prometheus text begins with `name`.
    pub fn value(&self, name: &str) -> f64 {
        let text = self.recorder.handle().render();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {name} in {text}")).parse().unwrap()
    }

    pub fn refused(&self, reason: &str) -> f64 {
        self.value(&format!("forebay_peer_refused_total{{reason=\"{reason}\"}}"))
    }

    /// Waits until a metric satisfies `condition`.
    pub async fn until(&self, name: &str, condition: impl Fn(f64) -> bool) {
        eventually(name, || condition(self.value(name))).await;
    }
}

/// A running peer server.
pub struct Node {
    pub address: SocketAddr,
    pub metrics: Metrics,
    drain: CancellationToken,
    task: JoinHandle<()>,
}

impl Node {
    pub async fn start(identity: PeerIdentity, provider: Arc<dyn ChunkProvider>, options: PeerServerOptions) -> Self {
        Self::start_at(identity, provider, options, "127.0.0.1:0".parse().unwrap()).await
    }

    pub async fn start_at(
        identity: PeerIdentity,
        provider: Arc<dyn ChunkProvider>,
        options: PeerServerOptions,
        address: SocketAddr,
    ) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (metrics, drain) = (Metrics::new(), CancellationToken::new());
        let serving = server::serve(identity, provider, metrics.inner.clone(), options, listener, drain.clone());
        Self { address, metrics, drain, task: tokio::spawn(serving) }
    }

    /// Starts the drain, after which the node starts no more requests.
    pub fn drain(&self) {
        self.drain.cancel();
    }

    /// Drains the node and waits until all its requests have completed.
    pub async fn stop(self) -> Metrics {
        self.drain.cancel();
        tokio::time::timeout(TIMEOUT, self.task).await.expect("the node did not stop").expect("the node panicked");
        self.metrics
    }

    /// Simulates a crash, which aborts all requests in flight.
    pub async fn kill(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
    }
}

/// The client side of a peer connection, with its metrics.
pub struct Client {
    pub peer: Peer,
    pub metrics: Metrics,
}

pub fn connect(identity: PeerIdentity, address: SocketAddr, options: PeerOptions) -> Client {
    // The first probe loads kernel modules, which in an emulator can outlast the timeout of a handshake.
    forebay_ktls::is_available();
    let metrics = Metrics::new();
    let new = || Peer::new(identity, SERVER, address, options, metrics.inner.clone());
    let peer = metrics::with_local_recorder(&metrics.recorder, new);
    Client { peer, metrics }
}

/// A stall of the machine does not count as a dead peer.
pub fn one_connection() -> PeerOptions {
    PeerOptions { connections: 1, dead_after: TIMEOUT, ..PeerOptions::default() }
}

pub fn with_pauses(pauses: (Duration, Duration)) -> PeerOptions {
    PeerOptions { pauses, ..one_connection() }
}

/// Starts a node that serves `provider`, and a peer that connects to it over TLS.
pub async fn pair(provider: Arc<Provider>, options: PeerServerOptions) -> (Node, Client) {
    let cluster = Cluster::new();
    let node = Node::start(cluster.node(SERVER), provider, options).await;
    let client = connect(cluster.node(CLIENT), node.address, one_connection());
    (node, client)
}

/// One end of a connection without TLS, which sends arbitrary frames.
pub struct Raw {
    pub stream: TcpStream,
    pub input: BytesMut,
}

impl Raw {
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new() }
    }

    /// Connects to a node as [`CLIENT`] and completes the greeting.
    pub async fn handshake(address: SocketAddr) -> Self {
        let mut raw = Self::new(TcpStream::connect(address).await.unwrap());
        raw.send(&frame(&Greeting::Hello(hello(CLIENT, SERVER)))).await;
        assert!(matches!(raw.head().await, Some(Greeting::Hello(_))));
        raw
    }

    /// Accepts a connection as [`SERVER`] and completes the greeting.
    pub async fn accepted(listener: &TcpListener) -> Self {
        let mut raw = Self::new(listener.accept().await.unwrap().0);
        assert!(matches!(raw.head().await, Some(Greeting::Hello(_))));
        raw.send(&frame(&Greeting::Hello(hello(SERVER, CLIENT)))).await;
        raw
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    pub async fn request(&mut self, id: u64, op: PeerOp) {
        self.send(&frame(&Request { id, epoch: EPOCH, op })).await;
    }

    pub async fn reply(&mut self, id: u64, answer: ReplyBody) {
        self.send(&frame(&Reply { id, answer })).await;
    }

    /// The next frame header, or `None` if the other end has closed.
    pub async fn head<T: Xdr>(&mut self) -> Option<T> {
        loop {
            if let Some(head) = take_head(&mut self.input).unwrap() {
                return Some(head);
            }
            let read =
                tokio::time::timeout(TIMEOUT, self.stream.read_buf(&mut self.input)).await.expect("no frame arrived");
            if read.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    /// A reply and its payload.
    pub async fn read_reply(&mut self) -> Option<(Reply, BytesMut)> {
        let reply: Reply = self.head().await?;
        let ReplyBody::Data(head) = &reply.answer else { return Some((reply, BytesMut::new())) };
        while self.input.len() < head.length.bytes() {
            if self.stream.read_buf(&mut self.input).await.unwrap() == 0 {
                return None;
            }
        }
        let payload = self.input.split_to(head.length.bytes());
        Some((reply, payload))
    }

    /// Waits until the other end closes, ignoring any data before that.
    pub async fn closed(&mut self) {
        let reading = async { while self.stream.read_buf(&mut self.input).await.unwrap_or(0) > 0 {} };
        tokio::time::timeout(TIMEOUT, reading).await.expect("the connection was not closed");
    }
}

pub fn hello(from: NodeId, to: NodeId) -> Hello {
    Hello { magic: Magic, oldest: OLDEST, newest: NEWEST, cluster: CLUSTER, from, to, epoch: EPOCH }
}
