//! A client's LOOKUP needs the name and the attributes, which have different file owners.

use std::time::Duration;

use forebay_cache::Consistency;
use forebay_fixtures::{apply, superuser};
use tokio::time::sleep;

use crate::shared::cluster::{Cluster, options};

const FILES: u64 = 30;

async fn cluster_with_files(consistency: Consistency) -> Cluster {
    let cluster = Cluster::start(3, options(consistency)).await;
    cluster.members.values().for_each(|member| member.cached.set_prefetching(false));
    (0..FILES).for_each(|number| cluster.files.put(&number.to_string(), "data"));
    sleep(Duration::from_secs(3)).await;
    cluster.upstream.take_calls();
    cluster
}

#[apply(in_virtual_time)]
async fn first_lookup_of_a_name_costs_one_call_at_any_node_under_any_policy() {
    for consistency in [Consistency::CloseToOpen, Consistency::OneSecond, Consistency::Scratch] {
        let cluster = cluster_with_files(consistency).await;
        for number in 0..FILES {
            assert_eq!(cluster.node(1 + number % 3).nfs3_lookup(&number.to_string()).await, 4);
        }
        assert_eq!(cluster.upstream.take_calls(), [("lookup", FILES)].into(), "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn attributes_that_came_with_a_name_hide_no_later_write_at_another_node() {
    for (first, writer, reader) in [(1, 2, 3), (2, 3, 1), (3, 1, 2), (1, 2, 1), (2, 3, 2), (3, 1, 3)] {
        let cluster = cluster_with_files(Consistency::Scratch).await;
        for number in 0..FILES {
            cluster.node(first).nfs3_lookup(&number.to_string()).await;
            let (writer, user) = (cluster.node(writer), superuser());
            let file = writer.cached.lookup(&user, &writer.root, number.to_string().as_bytes()).await.unwrap();
            writer.cached.write(&user, &file, 4, "base".into(), false).await.unwrap();
            assert_eq!(
                cluster.node(reader).nfs3_lookup(&number.to_string()).await,
                8,
                "file {number} at node {reader}"
            );
        }
    }
}
