//! The gRPC transport between nodes: Raft and [`Control`] messages over mutual TLS, and the join endpoint.
//!
//! Payloads are opaque here, and a [`JoinHandler`] decides on admission.
//!
//! A connection without a certificate from this cluster's CA can reach only the join endpoint. A message is accepted
//! only if the connection's certificate names its sender and this node is its addressee.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    raft::{
        Endpoint,
        channel_cache::ChannelCache,
        transport::{Grpc, SpeaksFor, is_unconnected},
    },
    state::NodeId,
};
use forebay_telemetry::{panics::permanent, trace, trace::Call};
use futures_util::stream;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, ServerName},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
    time,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Request, Response, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Uri, server::Connected},
};

use crate::{
    chunks::{PeerMetrics, Refused},
    control::{CallError, Control, Handlers, MESSAGE_MAX, Topic},
    identity::{IdentityError, PeerIdentity, UNAUTHENTICATED_NAME, unauthenticated_client, unauthenticated_server},
    lease_runtime::LeaseRuntime,
    listen::{Acceptor, tune},
};

#[allow(clippy::all, reason = "generated from the schema, which has the comments")]
mod schema {
    tonic::include_proto!("forebay.control.v1");
}

use schema::{
    Envelope,
    control_client::ControlClient,
    control_server::{Control as Service, ControlServer},
};

/// The refusal of a join request. Released nodes send this text.
pub const JOIN_REJECTED: &str = "join request rejected; check the join token";
/// The ALPN name of HTTP/2 for Raft and heartbeats, which the lease threads serve.
const ALPN_LEASE: &[u8] = b"forebay-lease";
const FRAME_MAX: usize = MESSAGE_MAX + 1024;
/// TLS handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is pinged after this much silence.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is closed if a ping gets no response within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// After a failure to connect, calls to that node fail immediately for this long, so that callers can fall back.
const DOWN_BACKOFF: Duration = Duration::from_millis(300);
/// Maximum concurrent handshakes, in total and per IP address, so that one host cannot lock out the others.
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKES_PER_ADDRESS: usize = 32;
/// Limits for unauthenticated connections, which need only a few small, sequential requests.
const JOIN_FRAME_MAX: usize = 16 << 10;
const JOIN_STREAMS_MAX: u32 = 4;
const JOIN_CALL_TIMEOUT: Duration = Duration::from_secs(20);
const JOIN_CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);
/// Maximum unauthenticated connections. Each can buffer one frame per stream.
const JOIN_CONNECTIONS_MAX: usize = 256;
/// Capacity of the queue of connections between the accept loop and a gRPC server.
const ACCEPT_QUEUE: usize = 64;
/// Length of the TLS channel binding, which ties a join HMAC to its connection.
pub(crate) const BINDING_BYTES: usize = 32;
/// The exporter label of the channel binding (RFC 5705).
const BINDING_LABEL: &[u8] = b"EXPORTER-forebay-enter";

/// The authentication data of an incoming connection.
#[derive(Clone, Debug)]
pub struct PeerAuth {
    /// The peer's certificate chain, if it presented one. It was verified against this cluster's CA.
    chain: Option<Arc<Vec<CertificateDer<'static>>>>,
    /// The channel binding, known only to the two ends of this connection.
    pub binding: [u8; BINDING_BYTES],
    pub address: SocketAddr,
}

impl PeerAuth {
    /// A connection without a certificate.
    pub fn anonymous(binding: [u8; BINDING_BYTES], address: SocketAddr) -> Self {
        Self { chain: None, binding, address }
    }
}

/// The handler of the join endpoint.
#[async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    /// Handles a request from a peer that TLS need not have authenticated.
    async fn handle_join_request(&self, auth: &PeerAuth, message: Bytes) -> Result<Bytes, Refused>;
}

/// An accepted TLS connection.
struct TlsConnection {
    stream: server::TlsStream<TcpStream>,
    auth: PeerAuth,
    /// For an unauthenticated connection, its permit under the limit on joining nodes.
    join_permit: Option<OwnedSemaphorePermit>,
}

impl TlsConnection {
    /// Moves a connection for Raft or heartbeats to the lease threads, and returns their queue.
    fn move_to(&mut self, (queue, runtime): (Incoming, LeaseRuntime)) -> Option<Incoming> {
        let (socket, session) = self.stream.get_mut();
        (session.alpn_protocol() == Some(ALPN_LEASE) && runtime.adopt(socket).is_ok()).then_some(queue)
    }
}

impl Connected for TlsConnection {
    type ConnectInfo = PeerAuth;
    fn connect_info(&self) -> PeerAuth {
        self.auth.clone()
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

type Incoming = mpsc::Sender<io::Result<TlsConnection>>;

/// The listener's current TLS configuration, and the queues of the servers behind it.
struct Routes {
    tls: Arc<ServerConfig>,
    /// The queue for unauthenticated connections.
    joining: Incoming,
    /// The queue for members' connections; `None` until this node is a member itself.
    members: Option<Incoming>,
    /// The queue for those of them that have negotiated [`ALPN_LEASE`].
    leases: Option<(Incoming, LeaseRuntime)>,
}

/// The server side of the control port.
pub(crate) struct ControlListener {
    routes: Arc<RwLock<Routes>>,
    handlers: Arc<Handlers>,
    metrics: Arc<PeerMetrics>,
    join_handler: Arc<dyn JoinHandler>,
    tasks: Mutex<JoinSet<()>>,
    stop: CancellationToken,
}

impl ControlListener {
    /// Starts listening. Only the join endpoint is served until [`ControlListener::become_node`].
    ///
    /// # Errors
    /// The temporary certificate cannot be generated.
    pub fn start(
        listener: TcpListener,
        join_handler: Arc<dyn JoinHandler>,
        metrics: Arc<PeerMetrics>,
    ) -> Result<Arc<Self>, IdentityError> {
        let (connections, incoming) = mpsc::channel(ACCEPT_QUEUE);
        let routes = Routes { tls: unauthenticated_server()?, joining: connections, members: None, leases: None };
        let routes = Arc::new(RwLock::new(routes));
        let control = Self {
            routes: routes.clone(),
            handlers: Arc::default(),
            metrics: metrics.clone(),
            join_handler,
            tasks: Mutex::default(),
            stop: CancellationToken::new(),
        };
        let service = control.service(None).max_decoding_message_size(JOIN_FRAME_MAX);
        let mut server = tonic::transport::Server::builder()
            .max_concurrent_streams(JOIN_STREAMS_MAX)
            .timeout(JOIN_CALL_TIMEOUT)
            .max_connection_age(JOIN_CONNECTION_AGE_MAX)
            .max_connection_age_grace(JOIN_CALL_TIMEOUT);
        control.serve(server.add_service(service), incoming);
        let stop = control.stop.clone();
        control.tasks.lock().spawn(permanent("the control port", accept(listener, routes, metrics, stop)));
        Ok(Arc::new(control))
    }

    /// Starts authenticating new connections with `identity`, and serving Raft and control RPCs to members. `leases` is the
    /// runtime for the connections of Raft and heartbeats.
    pub(crate) fn become_node(
        &self,
        identity: &PeerIdentity,
        raft: Arc<dyn Endpoint>,
        leases: Option<&LeaseRuntime>,
    ) -> Result<(), IdentityError> {
        let (_, mut tls) = identity.control()?;
        let members = self.serve_members(identity, raft.clone());
        let leases = leases.map(|runtime| {
            Arc::make_mut(&mut tls).alpn_protocols.insert(0, ALPN_LEASE.to_vec());
            let _entered = runtime.handle().enter();
            (self.serve_members(identity, raft), runtime.clone())
        });
        let mut routes = self.routes.write();
        (routes.tls, routes.members, routes.leases) = (tls, Some(members), leases);
        Ok(())
    }

    /// Starts a server for members on the current runtime, and returns its queue.
    fn serve_members(&self, identity: &PeerIdentity, raft: Arc<dyn Endpoint>) -> Incoming {
        let (connections, incoming) = mpsc::channel(ACCEPT_QUEUE);
        let verifier = identity.clone();
        let authenticate = move |request| require_node(&verifier, request);
        let raft = InterceptedService::new(Grpc::service(identity.node.0, raft), authenticate);
        let service = self.service(Some(identity.clone()));
        // Members cancel calls routinely. By default, twenty that a busy node has not yet seen would end the connection.
        let mut server = tonic::transport::Server::builder().http2_max_pending_accept_reset_streams(Some(usize::MAX));
        self.serve(server.add_service(service).add_service(raft), incoming);
        connections
    }

    /// The request handlers, by topic.
    pub fn handlers(&self) -> &Arc<Handlers> {
        &self.handlers
    }

    /// Stops the listener and its gRPC servers.
    pub async fn close(&self) {
        self.stop.cancel();
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        while let Some(result) = tasks.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "control listener task failed; this is a bug");
            }
        }
    }

    fn service(&self, identity: Option<PeerIdentity>) -> ControlServer<ControlService> {
        let service = ControlService {
            identity,
            handlers: self.handlers.clone(),
            join_handler: self.join_handler.clone(),
            metrics: self.metrics.clone(),
        };
        ControlServer::new(service).max_decoding_message_size(FRAME_MAX).max_encoding_message_size(FRAME_MAX)
    }

    fn serve(&self, router: tonic::transport::server::Router, incoming: mpsc::Receiver<io::Result<TlsConnection>>) {
        let incoming = stream::unfold(incoming, async |mut incoming| Some((incoming.recv().await?, incoming)));
        let stop = self.stop.clone();
        self.tasks.lock().spawn(async move {
            // Only a server with a shutdown signal ends its connections when it is dropped.
            let server = router.serve_with_incoming_shutdown(incoming, std::future::pending());
            let server = permanent("the control server", server);
            tokio::select! {
                result = server => if let Err(error) = result {
                    tracing::warn!(%error, "control server failed");
                },
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Rejects Raft requests without a certificate, and attaches the check that a sender uses its own node ID.
fn require_node(identity: &PeerIdentity, mut request: Request<()>) -> Result<Request<()>, Status> {
    let chain = request.extensions().get::<PeerAuth>().and_then(|auth| auth.chain.clone());
    let chain = chain.ok_or_else(|| Status::permission_denied("not a node of this cluster"))?;
    let identity = identity.clone();
    let speaks_for = SpeaksFor(Arc::new(move |node| identity.is_authenticated(&chain, NodeId(node))));
    request.extensions_mut().insert(speaks_for);
    Ok(request)
}

async fn accept(
    listener: TcpListener,
    routes: Arc<RwLock<Routes>>,
    metrics: Arc<PeerMetrics>,
    stop: CancellationToken,
) {
    let (handshakes, join_permits) = (Arc::new(Handshakes::default()), Arc::new(Semaphore::new(JOIN_CONNECTIONS_MAX)));
    let on_accept = |stream, address: SocketAddr| {
        let Some(permit) = handshakes.start(address.ip()) else {
            metrics.refuse(Refused::Busy);
            return None;
        };
        let (tls, joining, members, leases) = {
            let routes = routes.read();
            (routes.tls.clone(), routes.joining.clone(), routes.members.clone(), routes.leases.clone())
        };
        let join_permits = join_permits.clone();
        let metrics = metrics.clone();
        Some(async move {
            match time::timeout(HANDSHAKE_TIMEOUT, accept_tls(stream, address, tls)).await {
                Ok(Ok(mut connection)) => {
                    let members = match connection.auth.chain {
                        Some(_) => leases.and_then(|leases| connection.move_to(leases)).or(members),
                        None => None,
                    };
                    let connections = match members {
                        Some(members) => members,
                        None => {
                            let Ok(join_permit) = join_permits.try_acquire_owned() else {
                                return metrics.refuse(Refused::Busy);
                            };
                            connection.join_permit = Some(join_permit);
                            joining
                        }
                    };
                    // This fails only if the server has stopped.
                    drop(connections.send(Ok(connection)).await);
                }
                Ok(Err(error)) => {
                    // An alert from the peer is not our refusal: it probably expected the node that had this address
                    // before.
                    let is_local = !error.to_string().contains("received fatal alert");
                    if error.kind() == io::ErrorKind::InvalidData && is_local {
                        metrics.refuse(Refused::Certificate);
                        tracing::warn!(%address, %error, "connection rejected: not a node of this cluster");
                    }
                }
                Err(_) => metrics.refuse(Refused::Stalled),
            }
            drop(permit);
        })
    };
    // Only handshakes run in this loop, so shutdown need not wait for them.
    let acceptor = Acceptor { whose: "nodes", connections_max: usize::MAX, drain: Duration::ZERO };
    acceptor.run(listener, stop, on_accept).await;
}

/// The number of handshakes in progress, by IP address.
#[derive(Default)]
struct Handshakes(Mutex<HashMap<IpAddr, usize>>);

struct Handshake {
    all: Arc<Handshakes>,
    from: IpAddr,
}

impl Handshakes {
    /// Registers a handshake. Returns `None` if a limit has been reached.
    fn start(self: &Arc<Self>, from: IpAddr) -> Option<Handshake> {
        let mut in_progress = self.0.lock();
        let (total, count) = (in_progress.values().sum::<usize>(), in_progress.get(&from).copied().unwrap_or(0));
        if total >= HANDSHAKES_MAX || count >= HANDSHAKES_PER_ADDRESS {
            return None;
        }
        in_progress.insert(from, count + 1);
        Some(Handshake { all: self.clone(), from })
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut in_progress = self.all.0.lock();
        match in_progress.get_mut(&self.from) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(in_progress.remove(&self.from)),
        }
    }
}

async fn accept_tls(stream: TcpStream, address: SocketAddr, tls: Arc<ServerConfig>) -> io::Result<TlsConnection> {
    tune(&stream)?;
    let stream = TlsAcceptor::from(tls).accept(stream).await?;
    let connection = stream.get_ref().1;
    let chain = connection.peer_certificates().map(|chain| chain.iter().cloned().map(CertificateDer::into_owned));
    let chain = chain.map(|chain| Arc::new(chain.collect::<Vec<_>>()));
    let binding = connection
        .export_keying_material([0; BINDING_BYTES], BINDING_LABEL, None)
        .map_err(|error| io::Error::other(error.to_string()))?;
    Ok(TlsConnection { auth: PeerAuth { chain, binding, address }, stream, join_permit: None })
}

/// The gRPC control service. Without an identity it serves only the join endpoint.
struct ControlService {
    identity: Option<PeerIdentity>,
    handlers: Arc<Handlers>,
    join_handler: Arc<dyn JoinHandler>,
    metrics: Arc<PeerMetrics>,
}

impl ControlService {
    fn refuse<T>(&self, reason: Refused, text: &str) -> Result<T, Status> {
        self.metrics.refuse(reason);
        Err(Status::permission_denied(text))
    }
}

#[async_trait]
impl Service for ControlService {
    async fn call(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
        let auth = request.extensions().get::<PeerAuth>().cloned();
        let envelope = request.into_inner();
        let Some(identity) = &self.identity else {
            return self.refuse(Refused::Node, "the caller is not authenticated as a node");
        };
        let from = NodeId(envelope.from);
        let chain = auth.and_then(|auth| auth.chain);
        if !chain.is_some_and(|chain| identity.is_authenticated(&chain, from)) {
            return self.refuse(Refused::Node, "the certificate does not belong to the sender");
        }
        if envelope.to != identity.node.0 {
            // This status guarantees to the caller that the request was not processed.
            return Err(Status::failed_precondition(format!("this is node {}", identity.node.0)));
        }
        let handler = self.handlers.find(envelope.topic);
        let handler = handler.ok_or_else(|| Status::failed_precondition(crate::control::UNKNOWN_TOPIC))?;
        let trace_context = (envelope.call, &envelope.trace[..]);
        let response = handler.answer(from, envelope.payload);
        match trace::server_span("answer node", from.0, trace_context, response).await {
            Some(payload) => {
                let (from, to) = (identity.node.0, envelope.from);
                Ok(Response::new(Envelope { from, to, topic: envelope.topic, payload, ..Envelope::default() }))
            }
            None => self.refuse(Refused::Protocol, "invalid message"),
        }
    }

    async fn enter(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
        let Some(auth) = request.extensions().get::<PeerAuth>().cloned() else {
            return self.refuse(Refused::Protocol, "the connection has no TLS session information");
        };
        let envelope = request.into_inner();
        match self.join_handler.handle_join_request(&auth, envelope.payload).await {
            Ok(payload) => Ok(Response::new(Envelope { topic: envelope.topic, payload, ..Envelope::default() })),
            Err(reason) => {
                tracing::warn!(address = %auth.address, reason = reason.name(), "join request rejected");
                self.refuse(reason, JOIN_REJECTED)
            }
        }
    }
}

/// Looks up a node's control address.
pub type AddressLookup = Arc<dyn Fn(NodeId) -> Option<SocketAddr> + Send + Sync>;

/// The client side of the control port: gRPC channels to other nodes.
pub struct ControlChannels {
    identity: PeerIdentity,
    tls: Arc<rustls::ClientConfig>,
    /// As `tls`, for a connection that the lease threads of both ends serve.
    lease_tls: Arc<rustls::ClientConfig>,
    find: AddressLookup,
    /// By node, address, and whether the lease threads use it.
    channels: ChannelCache<(NodeId, SocketAddr, bool)>,
    /// The time of a recent failure to connect, by node and by whether the lease threads had it.
    down: Mutex<HashMap<(NodeId, bool), Instant>>,
}

impl ControlChannels {
    /// Creates a client that looks up addresses with `find`. Channels are opened on demand.
    ///
    /// # Errors
    /// The identity has no TLS credentials.
    pub fn new(identity: PeerIdentity, find: AddressLookup) -> Result<Arc<Self>, IdentityError> {
        let (tls, _) = identity.control()?;
        let mut lease_tls = tls.clone();
        Arc::make_mut(&mut lease_tls).alpn_protocols.insert(0, ALPN_LEASE.to_vec());
        Ok(Arc::new(Self { identity, tls, lease_tls, find, channels: ChannelCache::default(), down: Mutex::default() }))
    }

    /// A channel to a node at a fixed address. It connects on first use.
    pub fn channel(&self, node: NodeId, address: SocketAddr) -> Channel {
        self.channel_to(node, Arc::new(move |_| Some(address)), &self.tls)
    }

    /// A channel on the lease threads that looks up the node's address each time it connects, and falls back to `fallback`.
    pub(crate) fn raft_channel(&self, runtime: &LeaseRuntime, node: NodeId, fallback: Option<SocketAddr>) -> Channel {
        let (find, _entered) = (self.find.clone(), runtime.handle().enter());
        self.channel_to(node, Arc::new(move |node| find(node).or(fallback)), &self.lease_tls)
    }

    /// The channel's tasks run on the current runtime.
    fn channel_to(&self, node: NodeId, find: AddressLookup, tls: &Arc<rustls::ClientConfig>) -> Channel {
        let connector = TlsConnector::from(tls.clone());
        let name = self.identity.server_name(node);
        let connect = tower::service_fn(move |_: Uri| {
            let (connector, name, address) = (connector.clone(), name.clone(), find(node));
            async move {
                let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("node {} has no address", node.0));
                dial(address.ok_or_else(unknown)?, connector, name, None).await.map(TokioIo::new)
            }
        });
        endpoint().connect_with_connector_lazy(connect)
    }

    fn cached_channel(&self, node: NodeId) -> Result<Channel, CallError> {
        let is_for_leases = LeaseRuntime::is_current();
        let is_down = self.down.lock().get(&(node, is_for_leases)).is_some_and(|since| since.elapsed() < DOWN_BACKOFF);
        if is_down {
            return Err(CallError::NotSent(format!("node {} was recently unreachable", node.0)));
        }
        let address = (self.find)(node).ok_or_else(|| CallError::NotSent(format!("node {} is unknown", node.0)))?;
        let tls = if is_for_leases { &self.lease_tls } else { &self.tls };
        let create = || Ok(self.channel_to(node, Arc::new(move |_| Some(address)), tls));
        self.channels.get((node, address, is_for_leases), Instant::now(), create)
    }
}

fn endpoint() -> tonic::transport::Endpoint {
    // The URI is a placeholder: the connector chooses the address and the TLS server name.
    Channel::from_static("http://node.forebay.internal")
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT)
}

async fn dial(
    address: SocketAddr,
    connector: TlsConnector,
    name: ServerName<'static>,
    binding: Option<Arc<OnceLock<[u8; BINDING_BYTES]>>>,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out");
    let stream = time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(timed_out)??;
    tune(&stream)?;
    let stream = time::timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await.map_err(timed_out)??;
    if let Some(binding) = binding {
        let bytes = stream.get_ref().1.export_keying_material([0; BINDING_BYTES], BINDING_LABEL, None);
        let bytes = bytes.map_err(|error| io::Error::other(error.to_string()))?;
        // A join exchange uses only one connection, so this is set once.
        let _ = binding.set(bytes);
    }
    Ok(stream)
}

#[async_trait]
impl Control for ControlChannels {
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        trace::client_span("ask node", to.0, self.send(to, topic, message, timeout)).await
    }
}

impl ControlChannels {
    async fn send(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let client = ControlClient::new(self.cached_channel(to)?);
        let mut client = client.max_decoding_message_size(FRAME_MAX).max_encoding_message_size(FRAME_MAX);
        let (from, (call, trace)) =
            (self.identity.node.0, Call::current().map(|call| call.to_wire()).unwrap_or_default());
        let envelope = Envelope { from, to: to.0, topic: topic as u32, payload: message, call, trace };
        let response = time::timeout(timeout, client.call(envelope)).await;
        let response = response.map_err(|_| CallError::Unknown("timed out".into()))?;
        match response {
            Ok(response) => {
                self.down.lock().remove(&(to, LeaseRuntime::is_current()));
                Ok(response.into_inner().payload)
            }
            Err(status) => {
                let error = call_error(&status);
                if matches!(error, CallError::NotSent(_)) && status.code() == Code::Unavailable {
                    let mut down = self.down.lock();
                    down.retain(|_, since| since.elapsed() < DOWN_BACKOFF);
                    down.insert((to, LeaseRuntime::is_current()), Instant::now());
                }
                Err(error)
            }
        }
    }
}

/// Classifies a failed call by whether the request may have been processed.
fn call_error(status: &Status) -> CallError {
    let reason = format!("{:?}: {}", status.code(), status.message());
    if is_unconnected(status) {
        return CallError::NotSent(reason);
    }
    match status.code() {
        Code::FailedPrecondition | Code::PermissionDenied => CallError::NotSent(reason),
        _ => CallError::Unknown(reason),
    }
}

/// A client connection to a join endpoint. The server is not authenticated yet, and may belong to any cluster or none.
pub struct JoinConnection {
    client: ControlClient<Channel>,
    /// The channel binding, known only to the two ends of this connection.
    pub binding: [u8; BINDING_BYTES],
}

impl JoinConnection {
    /// Connects to the join endpoint at `address`.
    ///
    /// # Errors
    /// The TCP connection or the TLS handshake fails.
    pub async fn connect(address: SocketAddr) -> Result<Self, String> {
        let connector = TlsConnector::from(unauthenticated_client().map_err(|error| error.to_string())?);
        let binding = Arc::new(OnceLock::new());
        let name = ServerName::try_from(UNAUTHENTICATED_NAME).expect("the constant is a valid DNS name");
        let slot = binding.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let (connector, name, slot) = (connector.clone(), name.clone(), slot.clone());
            // Do not reconnect: a new connection would have a different channel binding.
            let is_first = slot.get().is_none();
            async move {
                if !is_first {
                    return Err(io::Error::other("the connection was lost"));
                }
                dial(address, connector, name, Some(slot)).await.map(TokioIo::new)
            }
        });
        let channel = endpoint().connect_with_connector(connect).await.map_err(|error| error.to_string())?;
        let binding = *binding.get().ok_or("the connection has no TLS channel binding")?;
        let client = ControlClient::new(channel).max_decoding_message_size(FRAME_MAX);
        Ok(Self { client, binding })
    }

    /// Sends a discovery, bootstrap or join request and returns the reply.
    ///
    /// # Errors
    /// The request is refused, or no reply arrives in time.
    pub async fn call(&mut self, message: Bytes, timeout: Duration) -> Result<Bytes, String> {
        let envelope = Envelope { payload: message, ..Envelope::default() };
        let response = time::timeout(timeout, self.client.enter(envelope)).await;
        let response = response.map_err(|_| "timed out".to_owned())?;
        response.map(|response| response.into_inner().payload).map_err(|status| status.message().to_owned())
    }
}

#[cfg(test)]
mod busy_node;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_are_limited_per_address_and_in_total() {
        let handshakes = Arc::new(Handshakes::default());
        let at = |last: u8| IpAddr::from([10, 0, 0, last]);
        let mut first: Vec<_> = (0..HANDSHAKES_MAX).filter_map(|_| handshakes.start(at(1))).collect();
        assert_eq!(first.len(), HANDSHAKES_PER_ADDRESS);
        let others: Vec<_> = (2..=255).filter_map(|last| handshakes.start(at(last))).collect();
        assert_eq!(first.len() + others.len(), HANDSHAKES_MAX);
        first.pop();
        assert!(handshakes.start(at(1)).is_some());
        drop((first, others));
        assert!(handshakes.0.lock().is_empty());
    }
}
