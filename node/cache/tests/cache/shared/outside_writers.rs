//! A cluster in front of a source that other machines write to: no node serves a version older than one that a client
//! has seen.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedOptions, Consistency, Policy};
use forebay_fixtures::{apply, superuser};
use forebay_vfs::{SetAttributes, SourceError};
use tokio::time::sleep;

use crate::shared::cluster::{Cluster, Member, options};

const MIB: usize = 1 << 20;
/// Enough files that each node is the owner of some.
const FILES: usize = 12;

fn names() -> impl Iterator<Item = String> {
    (0..FILES).map(|number| format!("f{number}"))
}

/// Attributes are cached for a minute, so that only an invalidation can make a change visible.
async fn cluster_with(consistency: Consistency, content: &[u8]) -> Cluster {
    let policy = Policy { acregmin: Duration::from_secs(60), ..Policy::preset(consistency) };
    let cluster = Cluster::start(3, CachedOptions { policy, readahead: 0, ..CachedOptions::default() }).await;
    names().for_each(|name| cluster.files.put(&name, content));
    sleep(Duration::from_millis(2100)).await;
    for name in names() {
        for (member, file) in cluster.lookup_everywhere(name.as_bytes()).await {
            assert_eq!(read(member, &file, 0).await.0[0], content[0]);
        }
    }
    cluster
}

async fn read(member: &Member, file: &Arc<CachedFile>, offset: usize) -> (Bytes, bool) {
    member.cached.read(&superuser(), file, offset as u64, MIB).await.unwrap()
}

async fn assert_all_nodes_serve(cluster: &Cluster, name: &str, content: &[u8]) {
    for (member, file) in cluster.lookup_everywhere(name.as_bytes()).await {
        let mut all = Vec::new();
        loop {
            let (bytes, eof) = read(member, &file, all.len()).await;
            all.extend_from_slice(&bytes);
            if eof {
                break;
            }
        }
        assert!(all == content, "{name} at {:?}: {} bytes that begin with {:?}", member.id, all.len(), all.first());
    }
}

#[apply(in_virtual_time)]
async fn version_seen_by_an_open_is_served_by_all_nodes() {
    let cluster = cluster_with(Consistency::CloseToOpen, b"old").await;
    names().for_each(|name| cluster.files.put(&name, b"new and longer"));
    sleep(Duration::from_millis(1100)).await;
    for name in names() {
        let opener = cluster.node(1);
        opener.cached.lookup_to_open(&superuser(), &opener.root, name.as_bytes()).await.unwrap();
        assert_all_nodes_serve(&cluster, &name, b"new and longer").await;
    }
}

#[apply(in_virtual_time)]
async fn version_seen_by_a_read_is_served_by_all_nodes() {
    for size in [4 * MIB, MIB + 5, 7] {
        let cluster = cluster_with(Consistency::Scratch, &vec![b'o'; 3 * MIB]).await;
        let content = vec![b'n'; size];
        for name in names() {
            cluster.files.put(&name, &content);
            let (reader, file) = cluster.lookup_everywhere(name.as_bytes()).await.remove(0);
            let (bytes, eof) = read(reader, &file, 2 * MIB).await;
            assert_eq!((bytes.len(), eof), if size > 3 * MIB { (MIB, false) } else { (0, true) }, "{name} of {size}");
            assert_all_nodes_serve(&cluster, &name, &content).await;
        }
    }
}

#[apply(in_virtual_time)]
async fn version_seen_in_a_listing_is_served_by_all_nodes() {
    let cluster = cluster_with(Consistency::Scratch, b"old").await;
    names().for_each(|name| cluster.files.put(&name, b"new and longer"));
    let lister = cluster.node(1);
    let mut sink = |_| ControlFlow::Continue(());
    lister.cached.read_directory(&superuser(), &lister.root, 0, (100, MIB), true, &mut sink).await.unwrap();
    for name in names() {
        assert_all_nodes_serve(&cluster, &name, b"new and longer").await;
    }
}

#[apply(in_virtual_time)]
async fn listing_revalidates_granted_files_and_leaves_them_subject_to_invalidation() {
    let cluster = cluster_with(Consistency::OneSecond, b"old").await;
    let (lister, user) = (cluster.node(1), superuser());
    lister.cached.set_prefetching(false);
    let open = async |name: &str| lister.cached.lookup_to_open(&user, &lister.root, name.as_bytes()).await.unwrap();
    for name in names() {
        open(&name).await;
    }
    sleep(Duration::from_millis(1100)).await;
    let mut sink = |_| ControlFlow::Continue(());
    lister.cached.read_directory(&user, &lister.root, 0, (100, MIB), true, &mut sink).await.unwrap();
    cluster.upstream.take_calls();
    for name in names() {
        open(&name).await;
    }
    let calls = cluster.upstream.take_calls();
    // The listing validates opens for one second.
    assert!(calls.values().sum::<u64>() <= 2, "{calls:?} for {FILES} opens");
    for name in names() {
        let (writer, file) = cluster.lookup_everywhere(name.as_bytes()).await.remove(2);
        writer.cached.write(&user, &file, 0, Bytes::from_static(b"new"), true).await.unwrap();
        assert_all_nodes_serve(&cluster, &name, b"new").await;
    }
}

#[apply(in_virtual_time)]
async fn truncation_in_the_clock_tick_of_a_write_reaches_the_owner() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    cluster.upstream.stopped_clock.store(true, Ordering::Relaxed);
    for name in names() {
        cluster.files.put(&name, b"");
        let nodes = cluster.lookup_everywhere(name.as_bytes()).await;
        for (member, file) in &nodes {
            member.cached.attributes(&superuser(), file).await.unwrap();
        }
        let (writer, file) = &nodes[0];
        writer.cached.write(&superuser(), file, 0, vec![b'x'; 1000].into(), false).await.unwrap();
        let size = SetAttributes { size: Some(5), ..SetAttributes::default() };
        writer.cached.set_attributes(&superuser(), file, &size).await.unwrap();
        sleep(Duration::from_millis(50)).await;
        for (member, file) in &nodes {
            assert_eq!(
                member.cached.attributes(&superuser(), file).await.unwrap().size,
                5,
                "{name} at {:?}",
                member.id
            );
        }
    }
}

#[apply(in_virtual_time)]
async fn report_that_is_lost_is_repeated() {
    let cluster = cluster_with(Consistency::Scratch, b"old").await;
    names().for_each(|name| cluster.files.put(&name, b"new and longer"));
    let lister = cluster.node(1);
    cluster.net.loses_reports.store(true, Ordering::Relaxed);
    let mut sink = |_| ControlFlow::Continue(());
    lister.cached.read_directory(&superuser(), &lister.root, 0, (100, MIB), true, &mut sink).await.unwrap();
    cluster.net.loses_reports.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(1)).await;
    // Well within the attribute timeout, so that only the repeated report can make the change visible.
    let deadline = Instant::now() + Duration::from_secs(10);
    for name in names() {
        for (member, file) in cluster.lookup_everywhere(name.as_bytes()).await {
            while member.cached.attributes(&superuser(), &file).await.unwrap().size == 3 {
                assert!(Instant::now() < deadline, "{name} is not invalidated at {:?}", member.id);
                sleep(Duration::from_millis(20)).await;
            }
        }
        assert_all_nodes_serve(&cluster, &name, b"new and longer").await;
    }
}

#[apply(in_virtual_time)]
async fn change_behind_a_nodes_mutation_is_hidden_from_no_other_node() {
    for remover in 1..=3 {
        let cluster = cluster_with(Consistency::Scratch, b"data").await;
        cluster.upstream.is_not_atomic.store(true, Ordering::Relaxed);
        let (node, names) = (cluster.node(remover), names().collect::<Vec<_>>());
        *cluster.upstream.concurrent_rename.lock().unwrap() = Some((names[0].clone().leak(), "moved"));
        node.cached.remove(&superuser(), &node.root, names[1].as_bytes(), false).await.unwrap();
        for other in (1..=3).filter(|other| *other != remover).map(|other| cluster.node(other)) {
            let found = other.cached.lookup(&superuser(), &other.root, names[0].as_bytes()).await;
            let missing = Some(SourceError::Errno(libc::ENOENT));
            assert_eq!(found.err(), missing, "{:?} after a removal at node {remover}", other.id);
        }
    }
}

#[apply(in_virtual_time)]
async fn every_node_opens_the_current_file_with_one_call() {
    let cluster = cluster_with(Consistency::CloseToOpen, b"old").await;
    let (who, nodes) = (superuser(), || (1..=3).map(|id| cluster.node(id)));
    let open = async |member: &Member, name: &str, file: Option<&Arc<CachedFile>>| match file {
        Some(file) => member.cached.refresh_to_open(&who, file).await.map(|()| file.clone()).unwrap(),
        None => member.cached.lookup_to_open(&who, &member.root, name.as_bytes()).await.unwrap().0,
    };
    for (name, member) in names().flat_map(|name| nodes().map(move |member| (name.clone(), member))) {
        let file = open(member, &name, None).await;
        sleep(Duration::from_millis(1100)).await;
        for by_handle in [None, Some(&file)] {
            cluster.upstream.take_calls();
            open(member, &name, by_handle).await;
            member.cached.access(&who, &file).await.unwrap();
            assert_eq!(read(member, &file, 0).await.0, "old");
            assert_eq!(cluster.upstream.calls(), 1, "{name} at {:?}", member.id);
        }
    }
    for (round, name) in names().flat_map(|name| (0..12).map(move |round| (round, name.clone()))) {
        let (member, content) = (cluster.node(round % 3 + 1), "x".repeat(round as usize + 1));
        let known = open(member, &name, None).await;
        // Half of the changes replace the file, which only its name shows.
        let is_replaced = round % 2 == 0;
        if is_replaced {
            cluster.files.rename(&name, &format!("{name}.{round}"));
        }
        cluster.files.put(&name, &content);
        let file = open(member, &name, Some(&known).filter(|_| !is_replaced)).await;
        assert_eq!(read(member, &file, 0).await.0, content, "{name}, round {round}");
        sleep(Duration::from_secs(if round % 4 == 0 { 3 } else { 0 })).await;
    }
}
