//! A chunk on any live node is found, however many rings have passed.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use forebay_cache::Consistency;
use forebay_cluster::control::Topic;
use forebay_fixtures::{apply, model::pattern, superuser};
use forebay_meta::state::NodeId;

use crate::shared::cluster::{Cluster, options};

const FILES: usize = 300;

/// Small files, whose data comes with their attributes, and larger ones.
fn length(file: usize) -> usize {
    if file.is_multiple_of(2) { 1_000 + file } else { 270_000 }
}

/// Reads each file at some node. Returns the share of the files' bytes that came from the source.
async fn read_all(cluster: &Cluster, files: impl Iterator<Item = usize>) -> f64 {
    let (nodes, user, mut bytes): (Vec<_>, _, _) = (cluster.members.values().collect(), superuser(), 0);
    for number in files {
        let node = nodes[number / 2 % nodes.len()];
        let file = node.cached.lookup(&user, &node.root, number.to_string().as_bytes()).await.unwrap();
        node.cached.refresh_to_open(&user, &file).await.unwrap();
        assert!(node.cached.read(&user, &file, 0, 1 << 20).await.unwrap().0 == pattern(length(number)));
        bytes += length(number);
    }
    cluster.upstream.read_bytes.swap(0, Relaxed) as f64 / bytes as f64
}

async fn warm(nodes: u64) -> Cluster {
    let cluster = Cluster::start(nodes, options(Consistency::Scratch)).await;
    (0..FILES).for_each(|file| cluster.files.put(&file.to_string(), pattern(length(file))));
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(read_all(&cluster, 0..FILES).await >= 1.0);
    cluster
}

#[apply(in_virtual_time)]
async fn growth_from_3_to_32_nodes_fetches_nothing_again() {
    let mut cluster = warm(3).await;
    for node in 4..=32 {
        cluster.join(NodeId(node), options(Consistency::Scratch)).await;
        cluster.wait_converged().await;
    }
    for first in 0..2 {
        assert_eq!(read_all(&cluster, (first..FILES).step_by(2)).await, 0.0, "files of {} bytes", length(first));
    }
}

#[apply(in_virtual_time)]
async fn draining_nodes_are_searched_after_their_rings_are_forgotten() {
    let mut cluster = warm(10).await;
    (3..=10).for_each(|node| cluster.leave(NodeId(node)));
    for node in 11..=22 {
        cluster.join(NodeId(node), options(Consistency::Scratch)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.shut_down(NodeId(node));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // One more node also gives most files another reader, which lacks them in its RAM.
    cluster.join(NodeId(23), options(Consistency::Scratch)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(read_all(&cluster, 0..FILES).await, 0.0);
}

#[apply(in_virtual_time)]
async fn open_by_name_at_any_node_fetches_nothing_again_after_growth() {
    for (reader, has_names) in (2..=5).flat_map(|node| [(node, false), (node, true)]) {
        let mut cluster = warm(1).await;
        for node in 2..=5 {
            cluster.join(NodeId(node), options(Consistency::Scratch)).await;
        }
        cluster.wait_converged().await;
        let (node, user) = (cluster.node(reader), superuser());
        for number in (0..FILES).step_by(7) {
            let name = number.to_string();
            if has_names {
                node.cached.lookup(&user, &node.root, name.as_bytes()).await.unwrap();
            }
            let (file, _) = node.cached.lookup_to_open(&user, &node.root, name.as_bytes()).await.unwrap();
            let has_data = node.cached.read_now(&file, 0, 1).is_some();
            assert!(has_data || number % 2 == 1, "a small file's data comes with its open");
            assert!(node.cached.read(&user, &file, 0, 1 << 20).await.unwrap().0 == pattern(length(number)));
        }
        assert_eq!(cluster.upstream.read_bytes.load(Relaxed), 0, "at {:?}, names cached: {has_names}", node.id);
    }
}

#[apply(in_virtual_time)]
async fn small_file_that_has_changed_is_not_taken_from_its_former_owner() {
    let mut cluster = warm(3).await;
    (0..FILES).step_by(2).for_each(|file| cluster.files.write_at(&file.to_string(), 0, b"new"));
    cluster.join(NodeId(4), options(Consistency::Scratch)).await;
    cluster.wait_converged().await;
    tokio::time::sleep(Duration::from_secs(61)).await;
    let (node, user) = (cluster.node(4), superuser());
    for name in (0..FILES).step_by(2).map(|file| file.to_string()) {
        let file = node.cached.lookup(&user, &node.root, name.as_bytes()).await.unwrap();
        node.cached.refresh_to_open(&user, &file).await.unwrap();
        assert_eq!(node.cached.read(&user, &file, 0, 1 << 20).await.unwrap().0, cluster.files.get(&name));
    }
}

#[apply(in_virtual_time)]
async fn node_that_ignores_the_search_delays_only_the_first_miss_of_each_other_node() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    (0..FILES).for_each(|file| cluster.files.put(&file.to_string(), pattern(length(file))));
    tokio::time::sleep(Duration::from_secs(3)).await;
    *cluster.net.hangs.lock().unwrap() = Some((NodeId(2), Topic::Holdings));
    let began = Instant::now();
    read_all(&cluster, 0..FILES).await;
    assert!((4..6).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
}

#[apply(in_virtual_time)]
async fn silent_node_is_left_out_however_rare_misses_are_until_it_responds() {
    let mut cluster = warm(1).await;
    cluster.join(NodeId(2), options(Consistency::Scratch)).await;
    cluster.wait_converged().await;
    *cluster.net.hangs.lock().unwrap() = Some((NodeId(1), Topic::Holdings));
    let mut delayed = 0;
    for first in (0..100).step_by(10) {
        let began = Instant::now();
        read_all(&cluster, first..first + 10).await;
        delayed += u32::from(began.elapsed() >= Duration::from_secs(1));
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    assert_eq!(delayed, 1);
    *cluster.net.hangs.lock().unwrap() = None;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(read_all(&cluster, 100..FILES).await, 0.0);
}
