//! Opens the cache and the remote sources, and makes the cache available to other nodes.

use std::sync::Arc;

use forebay_cache::{Transfers, handoff::HandoffReceiver};
use forebay_cluster::{control::ThisNode, membership::Cluster};
use forebay_coherence::coherence::Coherence;
use forebay_idmap::IdMap;
use forebay_meta::state::Identity;

use crate::{
    config::{Config, Interop},
    encryption,
    fleet::Fleet,
    source::{
        cluster_budget,
        network::{ClusterServices, RemoteSources},
    },
};

const RISK_POLL: std::time::Duration = std::time::Duration::from_secs(1);

/// Opens the cache, and in a cluster starts the coherence protocol. Sources are connected when their exports are
/// opened.
pub(super) async fn open(
    (config, interop): (&Config, &Interop),
    identity: &Identity,
    cluster: Option<&Cluster>,
) -> anyhow::Result<Arc<RemoteSources>> {
    let services = cluster.map(|cluster| ClusterServices {
        me: cluster.me,
        coherence: Coherence::begin(cluster),
        chunks: cluster.peers.clone(),
    });
    let cache = (&config.cache, &interop.further_stores[..]);
    let network = Arc::new(RemoteSources::open_on(&config.exports, cache, identity, services.as_ref()).await?);
    configure_tls(&network, config, interop)?;
    network.set_id_map(Arc::new(IdMap::new(interop.id_domain.clone())));
    if let Some(cluster) = cluster {
        network.follow_version(cluster.plane.clone());
    } else {
        network.set_succession(crate::source::restart::Succession::read(&config.data_dir));
    }
    Ok(network)
}

/// Connections to the sources for a node that is not a member yet, under a client owner that no other process has.
pub(super) async fn without_cache(config: &Config, interop: &Interop) -> anyhow::Result<Arc<RemoteSources>> {
    let identity = Identity { cluster: format!("starting {}", uuid::Uuid::new_v4()), handle_key: [0; 16] };
    let network = RemoteSources::open(&[], &config.cache, &identity, None).await?;
    configure_tls(&network, config, interop)?;
    Ok(Arc::new(network))
}

fn configure_tls(network: &RemoteSources, config: &Config, interop: &Interop) -> anyhow::Result<()> {
    if config.source_authorities.is_some() || interop.source_identity.is_some() {
        let authorities = config.source_authorities.as_deref();
        network.set_tls_config(encryption::source_config_as(authorities, interop.source_identity.as_ref())?);
    }
    Ok(())
}

/// Starts watching the sources, sharing their budgets, serving chunks, and exchanging them with other nodes.
pub(super) fn serve_peers(cluster: &Cluster, network: &Arc<RemoteSources>) -> Option<Arc<Transfers>> {
    cluster.watch_file_servers(network.clone());
    cluster.run(cluster_budget::run(ThisNode::clone(cluster), network.clone()));
    if let Some(chunks) = network.chunks() {
        cluster.serve_chunks(chunks);
    }
    let (cache, coherence) = (network.cache()?, network.coherence()?);
    HandoffReceiver::begin(cluster, coherence.clone(), cache.clone());
    let transfers = Transfers::new(cache.clone(), cluster.peers.clone(), coherence.clone());
    transfers.handlers().into_iter().for_each(|(topic, handler)| cluster.register(topic, handler));
    let copying = cache.has_store().then(|| transfers.clone())?;
    cluster.run(async move { copying.keep_copies().await });
    Some(transfers)
}

/// Copies the stores' data to other nodes when EC2 recommends a rebalance. The node serves on.
pub(super) async fn copy_out_when_at_risk(fleet: Fleet, transfers: Arc<Transfers>) {
    while !fleet.status().at_risk {
        tokio::time::sleep(RISK_POLL).await;
    }
    tracing::info!("rebalance recommendation received; copying the cache to other nodes");
    transfers.copy_out().await;
}
