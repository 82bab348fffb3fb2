//! Builds the NFS server from the configuration. A server is returned complete, and does not listen yet.

use std::{net::SocketAddr, sync::Arc};

use forebay_cluster::{
    membership::Cluster,
    options::{ClientAddress, Failover},
};
use forebay_meta::{MetadataStore, state::Home};
use forebay_server::{
    metrics::NfsMetrics,
    ops::recalls::ServerDelegationHost,
    server::{Server, ServerOptions},
};

use crate::{config::Config, encryption, exports, kerberos, machine, source::network::RemoteSources};

/// Builds the server of a standalone node, with the configured exports.
pub(super) async fn start_standalone(
    config: &Config,
    metadata: MetadataStore,
    network: &Arc<RemoteSources>,
) -> anyhow::Result<Arc<Server>> {
    let mut opened = Vec::new();
    for export in config.exports.iter().filter(|export| !export.is_rule()) {
        opened.push(exports::open(export, network)?);
        let access = if export.options.read_only { "ro" } else { "rw" };
        tracing::info!(name = %export.name, source = %export.url, access, "serving export");
    }
    let server = Server::start(opened, metadata, options(config), Arc::new(NfsMetrics::new())).await?;
    server.size_memory(config.cache.ram, machine::own_memory_limit());
    enable_security(&server, config)?;
    Ok(Arc::new(server))
}

/// Builds the server of a cluster node. It has no exports until [`exports::Exports`] applies the cluster's.
pub(super) fn start_in_cluster(
    config: &Config,
    cluster: &Cluster,
    network: &Arc<RemoteSources>,
) -> anyhow::Result<Arc<Server>> {
    let coherence = network.coherence().expect("the storage of a cluster node runs the coherence protocol");
    let home = Home { node: cluster.me, epoch: cluster.epoch };
    let metrics = Arc::new(NfsMetrics::new());
    let server = Server::start_at(Vec::new(), cluster.plane.clone(), options(config), metrics, home)?;
    server.size_memory(config.cache.ram, machine::own_memory_limit());
    enable_security(&server, config)?;
    let clients = config.cluster.as_ref().and_then(|cluster| cluster.clients);
    let address = clients.and_then(|clients| client_address(clients, cluster, config.listen));
    let links = encryption::links(cluster);
    let server = server.into_cluster_node(cluster, network.clone(), coherence.clone(), links, address);
    coherence.set_delegation_host(Arc::new(ServerDelegationHost(Arc::downgrade(&server))));
    Ok(server)
}

fn options(config: &Config) -> ServerOptions {
    ServerOptions {
        lease: config.lease,
        grace: config.grace,
        slots: config.slots,
        failover: config.cluster.as_ref().map_or(Failover::default(), |cluster| cluster.failover),
        nfs3: config.nfs3,
        delegations: config.delegations,
        ..ServerOptions::default()
    }
}

/// Enables TLS and Kerberos for clients, where configured.
fn enable_security(server: &Server, config: &Config) -> anyhow::Result<()> {
    if let Some(tls) = &config.tls {
        encryption::enable(server, tls)?;
    }
    if let Some(keytab) = &config.keytab {
        kerberos::enable(server, keytab)?;
    }
    Ok(())
}

/// The address at which clients reach this node directly, for pNFS.
fn client_address(clients: ClientAddress, cluster: &Cluster, listen: SocketAddr) -> Option<SocketAddr> {
    match clients {
        ClientAddress::At(address, port) => Some(SocketAddr::new(address, port.unwrap_or(listen.port()))),
        ClientAddress::Advertised => {
            let address = cluster.plane.read(|state| state.nodes.node(cluster.me)?.description.nfs.parse().ok());
            if address.is_none() {
                tracing::warn!(
                    "pNFS disabled: this node advertises a host name, not an IP address; use --client-address ADDRESS"
                );
            }
            address
        }
    }
}
