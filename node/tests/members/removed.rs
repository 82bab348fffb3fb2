//! A node that was removed from the cluster after a long outage.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use forebay_cluster::{
    membership::{Cluster, NodeOptions},
    options::{ClusterConfig, Token},
};
use forebay_meta::{
    Command,
    state::{Identity, NodeId},
};
use forebay_server::server::Failover;

use crate::farm::{Farm, TOKEN};

const LOCALHOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Starts a one-node cluster in this process, so that the test can remove a node without waiting for hours.
async fn bootstrap(data: &Path) -> Arc<Cluster> {
    let cluster = ClusterConfig {
        name: "farm".into(),
        token: Token(TOKEN.into()),
        expect: Some(1),
        seeds: vec![],
        group: None,
        control: LOCALHOST,
        peer: LOCALHOST,
        advertise: None,
        clients: None,
        zone: String::new(),
        may_vote: Some(true),
        voters: 1,
        encrypt_chunks: true,
        failover: Failover::Adopt,
        drain: Duration::from_secs(10),
        imds: None,
        cloudwatch: None,
    };
    let options = NodeOptions { data_dir: data.to_owned(), nfs: LOCALHOST, cache_bytes: 1 << 30, seeds: None, cluster };
    let identity = |cluster: uuid::Uuid| Identity { cluster: cluster.to_string(), handle_key: [7; 16] };
    Cluster::start(options, identity).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_rejoins_with_new_id() {
    let mut farm = Farm::new(0);
    let first = bootstrap(&farm.home.path().join("first")).await;
    let control = first.plane.read(|state| state.nodes.node(first.me).unwrap().description.control.clone());
    let join = [format!("--join={control}")];
    farm.start_with(0, &join);
    let other = |farm: &Farm, than: Option<u64>| {
        farm.wait("it is a member", || farm.members(0).is_some_and(|status| Some(status.me) != than));
        farm.members(0).unwrap().me
    };
    let once = other(&farm, None);
    let remove = async |farm: &Farm, node| {
        first.plane.propose(Command::Leave { node: NodeId(node) }).await.unwrap();
        // Until it has left the Raft group, the node could rejoin with its old ID.
        farm.wait("it is out of the group", || !first.plane.group().status().members.contains_key(&node));
    };

    farm.kill(0);
    remove(&farm, once).await;
    farm.start_with(0, &join);
    let again = other(&farm, Some(once));
    assert!(farm.log(0).contains("was removed from the cluster"), "{}", farm.log(0));
    assert!(first.plane.read(|state| state.nodes.node(NodeId(again)).is_some()));

    // A running node that was only partitioned detects its removal by itself.
    remove(&farm, again).await;
    other(&farm, Some(again));
    farm.kill(0);
    first.close().await;
    first.plane.close().await;
}
