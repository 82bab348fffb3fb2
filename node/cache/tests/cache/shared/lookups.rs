//! A client's LOOKUP needs the name and the attributes, which have different file owners.

use std::{sync::Arc, time::Duration};

use forebay_cache::{CachedVolume, Consistency};
use forebay_fixtures::{apply, superuser, user};
use forebay_vfs::{
    SourceError,
    volume::{Object, Volume as _},
};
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

#[apply(in_virtual_time)]
async fn lookup_that_a_chmod_overtakes_at_the_owner_proves_no_search_permission() {
    let policies = [Consistency::CloseToOpen, Consistency::OneSecond, Consistency::Scratch];
    for (consistency, at) in policies.into_iter().flat_map(|it| [1, 2, 3].map(|at| (it, at))) {
        for name in [&b"missing"[..], b"1"] {
            let (cluster, who) = (cluster_with_files(consistency).await, user(1000));
            let member = cluster.node(at);
            let open = async |user| member.cached.lookup_to_open(user, &member.root, b"0").await.map(drop);
            open(&who).await.unwrap();
            *cluster.upstream.reply_delay.lock().unwrap() = Some(("lookup", Duration::from_millis(300)));
            let overtake = async {
                sleep(Duration::from_millis(100)).await;
                *cluster.upstream.reply_delay.lock().unwrap() = None;
                cluster.files.chmod("", 0o700);
                // The other nodes report the new version to the owner.
                for member in cluster.members.values().filter(|other| other.id != member.id) {
                    let root: Arc<dyn Object> = member.root.clone();
                    CachedVolume(member.cached.clone()).attributes_at_source(&superuser(), &root).await.unwrap();
                }
                for member in cluster.members.values().filter(|other| other.id != member.id) {
                    let _ = member.cached.lookup(&superuser(), &member.root, name).await;
                }
            };
            // This lookup began before the change, so either result is valid.
            let _ = tokio::join!(member.cached.lookup(&who, &member.root, name), overtake);
            let root = superuser();
            open(&root).await.unwrap();
            assert_eq!(open(&who).await, Err(SourceError::Errno(libc::EACCES)), "{consistency:?}, node {at}, {name:?}");
        }
    }
}
