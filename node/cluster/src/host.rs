//! The sockets and the disk below a node's membership. The cluster simulation replaces them.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    MetadataStore,
    raft::{Peer, transport::Grpc},
    state::NodeId,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, runtime::Handle};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    address,
    chunks::PeerMetrics,
    control::{Control, Handlers},
    identity::PeerIdentity,
    lease_runtime::LeaseRuntime,
    listen,
    options::ClusterConfig,
    transport::{BINDING_BYTES, ControlChannels, ControlListener, JoinConnection, JoinHandler},
};

/// A value that only the two ends of a connection know.
pub type Binding = [u8; BINDING_BYTES];
/// Finds a node's control address.
pub type Locate = Arc<dyn Fn(NodeId) -> Option<SocketAddr> + Send + Sync>;

/// Carries requests to the join endpoints of other nodes.
#[async_trait]
pub trait JoinTransport: Send + Sync {
    /// Connects to `address` and sends the request that `request` makes for that connection. Returns the reply.
    async fn call_join(
        &self,
        address: SocketAddr,
        request: &(dyn for<'a> Fn(&'a Binding) -> Bytes + Sync),
        timeout: Duration,
    ) -> Result<(Binding, Bytes), String>;
}

/// The machine of one process of a node.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    fn join_transport(&self) -> &dyn JoinTransport;

    /// Starts serving the join endpoint. Returns the addresses to advertise: for NFS, chunks and control messages.
    async fn listen(&self, join: Arc<dyn JoinHandler>) -> anyhow::Result<[String; 3]>;

    /// Opens the replica of the metadata store, and starts serving Raft and the requests for `Handlers` to members.
    async fn open(
        &self,
        identity: &PeerIdentity,
        locate: Locate,
    ) -> anyhow::Result<(MetadataStore, Arc<dyn Control>, Arc<Handlers>)>;

    /// Takes the socket for chunk requests.
    fn take_chunk_listener(&self) -> Option<TcpListener> {
        None
    }

    /// The runtime on which node leases are renewed.
    fn lease_runtime(&self) -> Handle {
        Handle::current()
    }

    /// Stops serving.
    async fn close(&self);
}

/// Join requests over TLS.
pub(crate) struct TlsJoin;

#[async_trait]
impl JoinTransport for TlsJoin {
    async fn call_join(
        &self,
        address: SocketAddr,
        request: &(dyn for<'a> Fn(&'a Binding) -> Bytes + Sync),
        timeout: Duration,
    ) -> Result<(Binding, Bytes), String> {
        let connecting = tokio::time::timeout(timeout, JoinConnection::connect(address));
        let mut connection = connecting.await.map_err(|_| "timed out")??;
        let binding = connection.binding;
        Ok((binding, connection.call(request(&binding), timeout).await?))
    }
}

/// A real machine: gRPC over TCP, and RocksDB in the data directory.
pub(crate) struct Machine {
    config: ClusterConfig,
    data_dir: PathBuf,
    /// The local addresses for NFS, chunks and control messages.
    addresses: [SocketAddr; 3],
    metrics: Arc<PeerMetrics>,
    control: Mutex<Option<TcpListener>>,
    chunks: Mutex<Option<TcpListener>>,
    listener: OnceLock<Arc<ControlListener>>,
    leases: LeaseRuntime,
}

impl Machine {
    /// Binds the ports for other nodes.
    pub(crate) fn bind(
        config: &ClusterConfig,
        data_dir: PathBuf,
        nfs: SocketAddr,
        metrics: Arc<PeerMetrics>,
    ) -> anyhow::Result<Self> {
        let bind = |address: SocketAddr, purpose: &str| {
            listen::bind(address).with_context(|| format!("cannot listen for {purpose} on {address}"))
        };
        let (control, chunks) = (bind(config.control, "control messages")?, bind(config.peer, "chunk requests")?);
        Ok(Self {
            config: config.clone(),
            data_dir,
            addresses: [nfs, chunks.local_addr()?, control.local_addr()?],
            metrics,
            control: Mutex::new(Some(control)),
            chunks: Mutex::new(Some(chunks)),
            listener: OnceLock::new(),
            leases: LeaseRuntime::start().context("cannot start the threads for node leases")?,
        })
    }
}

#[async_trait]
impl Host for Machine {
    fn join_transport(&self) -> &dyn JoinTransport {
        &TlsJoin
    }

    async fn listen(&self, join: Arc<dyn JoinHandler>) -> anyhow::Result<[String; 3]> {
        let socket = self.control.lock().take().context("the control port is already served")?;
        let _ = self.listener.set(ControlListener::start(socket, join, self.metrics.clone())?);
        let [.., control] = self.addresses;
        let host = address::advertised(self.config.advertise, control.ip(), &self.config.seeds).await?;
        Ok(self.addresses.map(|socket| address::on_host(socket, host)))
    }

    async fn open(
        &self,
        identity: &PeerIdentity,
        locate: Locate,
    ) -> anyhow::Result<(MetadataStore, Arc<dyn Control>, Arc<Handlers>)> {
        let listener = self.listener.get().context("the control port is not served yet")?;
        let client = ControlChannels::new(identity.clone(), locate)?;
        let (channels, leases) = (client.clone(), self.leases.clone());
        // Prefer the address in the metadata store. A new node has only the one in the Raft membership.
        let connect = move |peer: &Peer| Ok(channels.raft_channel(&leases, NodeId(peer.id), peer.address.parse().ok()));
        let (data_dir, node) = (self.data_dir.clone(), identity.node);
        let open = async move { MetadataStore::member(&data_dir, node, Grpc::new(Arc::new(connect))).await };
        let metadata = AbortOnDropHandle::new(self.leases.handle().spawn(open)).await??;
        listener.become_node(identity, Arc::new(metadata.group().clone()), Some(&self.leases))?;
        Ok((metadata, client, listener.handlers().clone()))
    }

    fn take_chunk_listener(&self) -> Option<TcpListener> {
        self.chunks.lock().take()
    }

    fn lease_runtime(&self) -> Handle {
        self.leases.handle().clone()
    }

    async fn close(&self) {
        if let Some(listener) = self.listener.get() {
            listener.close().await;
        }
    }
}
