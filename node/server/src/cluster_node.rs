//! Assembles the server of a cluster node.

use std::{net::SocketAddr, sync::Arc};

use forebay_cluster::control::ThisNode;
use forebay_meta::state::Home;
use forebay_vfs::delegation::{DelegationHost, DelegationRegistry};
use futures_util::future::BoxFuture;

use crate::{
    cluster_state::{devices::Devices, locks::SharedLocks, replay_witness::ReplayWitness},
    encryption::Links,
    ops::recalls::ServerDelegationHost,
    server::{
        ClusterServices, Security, Server, ServerOptions, StartError,
        fencing::{Fencing, Sources},
    },
};

/// What the server of a cluster node needs from the rest of the node.
pub struct ClusterParts<S> {
    /// Where failed nodes are fenced.
    pub sources: Arc<S>,
    pub registry: Arc<dyn DelegationRegistry>,
    /// Encrypts relayed calls.
    pub links: Option<Links>,
    /// The address at which clients reach this node directly. It enables pNFS.
    pub client_address: Option<SocketAddr>,
}

impl Server {
    /// The server of a cluster node, without exports, and the sources of its parts. `parts` gets the host through which the
    /// registry recalls the delegations of this server's clients. `run` gets the task that fences failed nodes.
    ///
    /// # Errors
    /// The metadata store does not yield a namespace.
    pub fn in_cluster<S: Sources + 'static>(
        cluster: &ThisNode,
        options: ServerOptions,
        security: Security,
        parts: impl FnOnce(Arc<dyn DelegationHost>) -> ClusterParts<S>,
        run: impl FnOnce(BoxFuture<'static, ()>),
    ) -> Result<(Arc<Self>, Arc<S>), StartError> {
        let home = Home { node: cluster.me, epoch: cluster.epoch };
        let mut built = None;
        let server = Self::new(Vec::new(), (cluster.plane.clone(), home), options, security, |server| {
            let ClusterParts { sources, registry, links, client_address } =
                parts(Arc::new(ServerDelegationHost(server.clone())));
            // A node without a client address registers the handler too, since its peers ask every node for one.
            let devices = Devices::start(cluster, client_address);
            client_address
                .inspect(|address| tracing::info!(%address, "pNFS enabled: clients can read directly from this node"));
            let fencing = Fencing::start(cluster, server.clone(), sources.clone());
            built = Some((sources, fencing.clone()));
            Some(ClusterServices {
                locks: SharedLocks::begin(cluster, server.clone()),
                replay_witness: ReplayWitness::start(cluster),
                fencing,
                delegation_registry: registry,
                links,
                devices: client_address.map(|_| devices),
            })
        })?;
        if server.devices().is_some() {
            server.namespace.enable_layouts();
        }
        let (sources, fencing) = built.expect("a server is built with its parts");
        run(Box::pin(async move { fencing.run().await }));
        Ok((server, sources))
    }
}
