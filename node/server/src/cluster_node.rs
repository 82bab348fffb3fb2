//! Assembles the server of a cluster node.

use std::{net::SocketAddr, sync::Arc};

use forebay_cluster::control::ThisNode;
use forebay_meta::state::Home;
use forebay_vfs::delegation::{DelegationHost, DelegationRegistry};

use crate::{
    cluster_state::{devices::Devices, locks::SharedLocks, replay_witness::ReplayWitness},
    encryption::Links,
    files::Export,
    ops::recalls::ServerDelegationHost,
    server::{
        ClusterServices, Security, Server, ServerOptions, StartError,
        fencing::{Fencing, Sources},
    },
};

/// What the server of a cluster node needs from the rest of the node.
pub struct ClusterParts {
    /// Where failed nodes are fenced.
    pub sources: Arc<dyn Sources>,
    pub registry: Arc<dyn DelegationRegistry>,
    /// Encrypts relayed calls.
    pub links: Option<Links>,
    /// The address at which clients reach this node directly. It enables pNFS.
    pub client_address: Option<SocketAddr>,
}

impl Server {
    /// The server of a cluster node. `parts` gets the host through which the registry recalls the
    /// delegations of this server's clients.
    ///
    /// # Errors
    /// The metadata store does not yield a namespace.
    pub fn in_cluster(
        cluster: &ThisNode,
        exports: Vec<Export>,
        options: ServerOptions,
        security: Security,
        parts: impl FnOnce(Arc<dyn DelegationHost>) -> ClusterParts,
    ) -> Result<Arc<Self>, StartError> {
        let home = Home { node: cluster.me, epoch: cluster.epoch };
        let server = Self::new(exports, (cluster.plane.clone(), home), options, security, |server| {
            let ClusterParts { sources, registry, links, client_address } =
                parts(Arc::new(ServerDelegationHost(server.clone())));
            // A node without a client address registers the handler too, since its peers ask every node for one.
            let devices = Devices::start(cluster, client_address);
            client_address
                .inspect(|address| tracing::info!(%address, "pNFS enabled: clients can read directly from this node"));
            Some(ClusterServices {
                locks: SharedLocks::begin(cluster, server.clone()),
                replay_witness: ReplayWitness::start(cluster),
                fencing: Fencing::start(cluster, server.clone(), sources),
                delegation_registry: registry,
                links,
                devices: client_address.map(|_| devices),
            })
        })?;
        if server.devices().is_some() {
            server.namespace.enable_layouts();
        }
        Ok(server)
    }

    /// Fences the nodes that fail at the sources, until the future is dropped.
    pub async fn fence_failed_nodes(self: Arc<Self>) {
        if let Some(fencing) = self.cluster.as_ref().map(|services| services.fencing.clone()) {
            drop(self);
            fencing.run().await;
        }
    }
}
