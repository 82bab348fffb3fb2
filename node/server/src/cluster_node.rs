//! Assembles the server of a cluster node.
//!
//! The handlers for peers' requests refer back to the server, so they can be registered only once it is in its `Arc`.
//! That `Arc` is created here and returned with all cluster services installed, so no client meets a partial set.

use std::{net::SocketAddr, sync::Arc};

use forebay_cluster::membership::Cluster;
use forebay_vfs::delegation::DelegationRegistry;

use crate::{
    cluster_state::{devices::Devices, locks::SharedLocks, replay_witness::ReplayWitness},
    encryption::Links,
    server::{
        Server,
        fencing::{Fencing, Sources},
    },
};

impl Server {
    /// Makes this the server of a cluster node. It must have been started with the node's ID and boot epoch.
    ///
    /// Failed nodes are fenced at `sources`. `links` encrypts relayed calls, and `client_address`, at which clients
    /// reach this node directly, enables pNFS. If Kerberos is enabled, its contexts are shared with the other nodes.
    /// The caller must make the result the host of `registry`, or the node receives no recalls from its peers.
    pub fn into_cluster_node(
        self,
        cluster: &Cluster,
        sources: Arc<dyn Sources>,
        registry: Arc<dyn DelegationRegistry>,
        links: Option<Links>,
        client_address: Option<SocketAddr>,
    ) -> Arc<Self> {
        let server = Arc::new(self);
        if let Some(kerberos) = server.kerberos() {
            kerberos.share(cluster);
        }
        let _ = server.cluster.locks.set(SharedLocks::begin(cluster, &server));
        let _ = server.cluster.replay_witness.set(ReplayWitness::start(cluster));
        cluster.run(Fencing::install(cluster, &server, sources).run());
        if let Some(links) = links {
            let _ = server.cluster.links.set(links);
        }
        let _ = server.cluster.delegation_registry.set(registry);
        // A node without a client address registers the handler too, since its peers ask every node for one.
        let devices = Devices::start(cluster, client_address);
        if let Some(address) = client_address {
            tracing::info!(%address, "pNFS enabled: clients can read directly from this node");
            server.share_devices(devices);
        }
        server
    }
}
