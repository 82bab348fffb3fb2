//! Builds the NFS server from the configuration. A server is returned complete, and does not listen yet.

use std::{net::SocketAddr, sync::Arc};

use forebay_client::socket::Dialer;
use forebay_cluster::{
    control::ThisNode,
    membership::Cluster,
    options::{ClientAddress, Failover},
};
use forebay_coherence::coherence::Coherence;
use forebay_config::{Settings, encryption, kerberos, memory_limit};
use forebay_exports::{
    source::network::{ClusterServices, RemoteSources, Storage},
    table::Origin,
};
use forebay_idmap::IdMap;
use forebay_meta::MetadataStore;
use forebay_server::{
    ClusterParts, memory_budget,
    server::{Security, Server, ServerOptions},
};

/// Builds the server of a standalone node, with the configured exports.
pub(super) async fn start_standalone(
    settings: &Settings,
    dialer: Dialer,
    metadata: MetadataStore,
    network: &Arc<RemoteSources>,
) -> anyhow::Result<Arc<Server>> {
    let mut opened = Vec::new();
    for export in settings.exports.iter().filter(|export| !export.is_rule()) {
        opened.push(forebay_exports::open(export, (network, &metadata), Origin::Configured)?);
        let access = if export.options.read_only { "ro" } else { "rw" };
        tracing::info!(name = %export.name, source = %export.url, access, "serving export");
    }
    let home = Server::begin_epoch(&metadata).await?;
    let security = security(settings, network.id_map(), home.epoch, None)?;
    Ok(Server::standalone(opened, metadata, home, options(settings, dialer), security)?)
}

/// Builds the server of a cluster node, and its sources. It has no exports until [`forebay_exports::Exports`] applies the
/// cluster's.
pub(super) fn start_in_cluster(
    settings: &Settings,
    cluster: &Cluster,
    storage: Storage,
    platform: &dyn crate::Platform,
) -> anyhow::Result<(Arc<Server>, Arc<RemoteSources>)> {
    let security = security(settings, &storage.client.ids, cluster.epoch, Some(cluster))?;
    let clients = settings.cluster.as_ref().and_then(|cluster| cluster.clients);
    let client_address = clients.and_then(|clients| client_address(clients, cluster, settings.listen));
    let parts = |host| {
        let coherence = Coherence::begin(cluster, host);
        let services =
            ClusterServices { me: cluster.me, coherence: coherence.clone(), chunks: platform.chunk_peers(cluster) };
        let sources = Arc::new(RemoteSources::new(storage, Some(services)));
        ClusterParts { sources, registry: coherence, links: encryption::links(cluster), client_address }
    };
    Ok(Server::in_cluster(cluster, options(settings, platform.dialer()), security, parts, |fencing| {
        cluster.run(fencing)
    })?)
}

fn options(settings: &Settings, dialer: Dialer) -> ServerOptions {
    ServerOptions {
        lease: settings.lease,
        grace: settings.grace,
        slots: settings.slots,
        failover: settings.cluster.as_ref().map_or(Failover::default(), |cluster| cluster.failover),
        nfs3: settings.nfs3,
        nfs4: settings.nfs4,
        delegations: settings.delegations,
        has_balancer: settings.stated.has_balancer,
        client_limits: settings.client_limits,
        memory_bytes: memory_budget(settings.cache.ram, memory_limit::own_memory_limit()),
        dialer,
        ..ServerOptions::default()
    }
}

fn security(settings: &Settings, ids: &Arc<IdMap>, epoch: u32, peers: Option<&ThisNode>) -> anyhow::Result<Security> {
    Ok(Security {
        ids: ids.clone(),
        encryption: settings.tls.as_ref().map(encryption::for_clients).transpose()?,
        kerberos: settings.keytab.as_ref().map(|keytab| kerberos::for_clients(keytab, epoch, peers)).transpose()?,
    })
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
