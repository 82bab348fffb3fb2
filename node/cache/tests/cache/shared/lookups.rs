//! A client's LOOKUP needs the name and the attributes, which have different file owners.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cache::{CachedVolume, Consistency};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::volume::{
    Object,
    caching::{CachingVolume, Stateless, StatelessCall, StatelessOpen},
};
use tokio::time::sleep;

use crate::shared::cluster::{Cluster, Member, options};

const FILES: u64 = 30;

async fn cluster_with_files(consistency: Consistency) -> Cluster {
    let cluster = Cluster::start(3, options(consistency)).await;
    cluster.members.values().for_each(|member| member.cached.set_prefetching(false));
    (0..FILES).for_each(|number| cluster.files.put(&number.to_string(), "data"));
    sleep(Duration::from_secs(3)).await;
    cluster.upstream.take_calls();
    cluster
}

/// An NFSv3 LOOKUP in the root. Returns the file's size.
async fn look_up(member: &Member, number: u64) -> u64 {
    let (volume, user, began) = (CachedVolume(member.cached.clone()), superuser(), Instant::now());
    let root: Arc<dyn Object> = member.root.clone();
    let file = volume.lookup_for_client(&user, &root, number.to_string().as_bytes()).await.unwrap();
    match volume.open_statelessly(&user, &file, Stateless::Nfs3, StatelessCall::Other, began).await.unwrap() {
        StatelessOpen::Validated(version) => version.size,
        stale => panic!("{stale:?}"),
    }
}

#[apply(in_virtual_time)]
async fn first_lookup_of_a_name_costs_one_call_at_any_node_under_any_policy() {
    for consistency in [Consistency::CloseToOpen, Consistency::OneSecond, Consistency::Scratch] {
        let cluster = cluster_with_files(consistency).await;
        for number in 0..FILES {
            assert_eq!(look_up(cluster.node(1 + number % 3), number).await, 4);
        }
        assert_eq!(cluster.upstream.take_calls(), [("lookup", FILES)].into(), "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn attributes_that_came_with_a_name_hide_no_later_write_at_another_node() {
    for (first, writer, reader) in [(1, 2, 3), (2, 3, 1), (3, 1, 2), (1, 2, 1), (2, 3, 2), (3, 1, 3)] {
        let cluster = cluster_with_files(Consistency::Scratch).await;
        for number in 0..FILES {
            look_up(cluster.node(first), number).await;
            let (writer, user) = (cluster.node(writer), superuser());
            let file = writer.cached.lookup(&user, &writer.root, number.to_string().as_bytes()).await.unwrap();
            writer.cached.write(&user, &file, 4, "base".into(), false).await.unwrap();
            assert_eq!(look_up(cluster.node(reader), number).await, 8, "file {number} at node {reader}");
        }
    }
}
