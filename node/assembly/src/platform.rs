//! What a node needs of the world around it. The simulation replaces all of it.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use forebay_cache::{ChunkPeers, ChunkService};
use forebay_cluster::{
    host::JoinTransport,
    join::Seeds,
    membership::{Cluster, NodeOptions},
};
use forebay_exports::source::backends::{Backends, ThisMachine};
use forebay_meta::state::Identity;
use forebay_recovery::Recovery;
use forebay_server::front::listener::{self, Listener};

#[async_trait]
pub trait Platform: Backends {
    /// Where the node looks for its cluster, given what its settings say.
    fn seeds(&self, configured: Arc<dyn Seeds>) -> Arc<dyn Seeds>;

    /// Carries the questions of a node that does not listen yet.
    fn join_transport(&self) -> Arc<dyn JoinTransport>;

    /// Returns when the node is a member, and its replica has caught up. `identity` is called to found a cluster.
    async fn join(
        &self,
        options: NodeOptions,
        identity: fn(uuid::Uuid) -> Identity,
        recovery: &Arc<Recovery>,
    ) -> anyhow::Result<Arc<Cluster>>;

    fn chunk_peers(&self, cluster: &Cluster) -> Arc<dyn ChunkPeers>;

    fn serve_chunks(&self, cluster: &Cluster, chunks: Arc<ChunkService>);

    /// The socket for NFS.
    fn listen(&self, address: SocketAddr) -> io::Result<Listener>;
}

#[async_trait]
impl Platform for ThisMachine {
    fn seeds(&self, configured: Arc<dyn Seeds>) -> Arc<dyn Seeds> {
        configured
    }

    fn join_transport(&self) -> Arc<dyn JoinTransport> {
        forebay_cluster::join::inquiry::tls_transport()
    }

    async fn join(
        &self,
        options: NodeOptions,
        identity: fn(uuid::Uuid) -> Identity,
        recovery: &Arc<Recovery>,
    ) -> anyhow::Result<Arc<Cluster>> {
        Cluster::start_observed(options, identity, &recovery.joining).await
    }

    fn chunk_peers(&self, cluster: &Cluster) -> Arc<dyn ChunkPeers> {
        cluster.peers.clone()
    }

    fn serve_chunks(&self, cluster: &Cluster, chunks: Arc<ChunkService>) {
        cluster.serve_chunks(chunks);
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        listener::bind(address).map(Listener::Tcp)
    }
}
