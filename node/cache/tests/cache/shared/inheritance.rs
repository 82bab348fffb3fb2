//! Cached data survives mutations that do not touch it, and no other. Written files can be fetched in the background.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use forebay_cache::{CachedVolume, Consistency};
use forebay_fixtures::{apply, model::pattern, superuser};
use forebay_vfs::{
    SetAttributes, SetTime,
    volume::{Use, Volume as _},
};

use crate::shared::cluster::{Cluster, Member, options};

const MIB: usize = 1 << 20;
const LENGTH: usize = 13 * MIB;

async fn pass(milliseconds: u64) {
    tokio::time::sleep(Duration::from_millis(milliseconds)).await;
}

/// Opens and reads a file at every node. Returns the bytes that this took from the source.
async fn read_everywhere(cluster: &Cluster, name: &str, expected: &[u8]) -> usize {
    for node in cluster.members.values() {
        let file = node.cached.lookup(&superuser(), &node.root, name.as_bytes()).await.unwrap();
        node.cached.refresh_to_open(&superuser(), &file).await.unwrap();
        for (index, expected) in expected.chunks(MIB).enumerate() {
            let (bytes, _) = node.cached.read(&superuser(), &file, (index * MIB) as u64, MIB).await.unwrap();
            assert!(bytes == expected, "{name} has other data at {index} MiB on node {:?}", node.id);
        }
    }
    cluster.upstream.read_bytes.swap(0, Relaxed) as usize
}

/// A cluster that has cached the file `f`, on a source whose clock has this tick.
async fn warm(consistency: Consistency, length: usize, tick: Duration) -> Cluster {
    let cluster = Cluster::start(3, options(consistency)).await;
    cluster.files.0.model.lock().set_tick(tick);
    cluster.files.put("f", pattern(length));
    pass(3_000).await;
    assert!(read_everywhere(&cluster, "f", &pattern(length)).await >= length);
    cluster
}

async fn set(node: &Member, set: SetAttributes) {
    let file = node.cached.lookup(&superuser(), &node.root, b"f").await.unwrap();
    node.cached.set_attributes(&superuser(), &file, &set).await.unwrap();
}

async fn write(node: &Member, offset: usize, data: &[u8]) {
    let file = node.cached.lookup(&superuser(), &node.root, b"f").await.unwrap();
    node.cached.write(&superuser(), &file, offset as u64, Bytes::copy_from_slice(data), false).await.unwrap();
}

/// Runs a command that keeps the name `f`.
async fn run(node: &Member, command: &str) {
    let (user, root, cached) = (superuser(), &node.root, &node.cached);
    let lookup = async |name: &[u8]| cached.lookup(&user, root, name).await.unwrap();
    match command {
        "ln f g" => drop(cached.link(&user, &lookup(b"f").await, root, b"g").await.unwrap()),
        "mv g h" => {
            lookup(b"g").await;
            crate::rename(cached, &user, (root, b"g"), (root, b"h")).await.unwrap();
        }
        "rm h" => {
            cached.attributes(&user, &lookup(b"h").await).await.unwrap();
            cached.remove(&user, root, b"h", false).await.unwrap();
        }
        _ => set(node, SetAttributes { mode: Some(0o444), ..SetAttributes::default() }).await,
    }
}

const COMMANDS: [&str; 4] = ["ln f g", "mv g h", "rm h", "chmod"];

#[apply(in_virtual_time)]
async fn link_rename_unlink_and_chmod_at_any_node_keep_the_data() {
    for (first, pause) in [(1, 3_000), (2, 20), (3, 1_500)] {
        for (consistency, length) in [(Consistency::CloseToOpen, LENGTH), (Consistency::Scratch, 100_000)] {
            let (cluster, data) = (warm(consistency, length, Duration::ZERO).await, pattern(length));
            for (number, command) in (first..).zip(COMMANDS) {
                run(cluster.node(number % 3 + 1), command).await;
                pass(pause).await;
                assert_eq!(read_everywhere(&cluster, "f", &data).await, 0, "{pause} ms after {command}, {length}");
            }
            pass(120_000).await;
            assert_eq!(read_everywhere(&cluster, "f", &data).await, 0, "later, {length}");
        }
    }
}

#[apply(in_virtual_time)]
async fn rewrite_that_restores_the_mtime_is_not_hidden_by_a_chmod_before_or_after_it() {
    let mut changed = pattern(LENGTH);
    changed[..3].copy_from_slice(b"new");
    for (chmod_at, write_at) in (1..=3).flat_map(|one| (1..=3).map(move |other| (one, other))) {
        // In one tick, all three mutations leave the same change attribute.
        let cluster = warm(Consistency::Scratch, LENGTH, Duration::from_millis(500)).await;
        pass(1_500 - u64::from(std::time::UNIX_EPOCH.elapsed().unwrap().subsec_millis())).await;
        let modified = Some(SetTime::To(cluster.files.stat("f").modified));
        run(cluster.node(chmod_at), "chmod").await;
        let after_chmod = cluster.files.stat("f");
        write(cluster.node(write_at), 0, b"new").await;
        set(cluster.node(write_at), SetAttributes { modified, ..SetAttributes::default() }).await;
        assert_eq!(cluster.files.stat("f"), after_chmod);
        for pause in [0, 120_000] {
            pass(pause).await;
            read_everywhere(&cluster, "f", &changed).await;
        }
    }
    for command in ["chmod", "ln f g"] {
        let cluster = warm(Consistency::Scratch, LENGTH, Duration::ZERO).await;
        let modified = cluster.files.stat("f").modified;
        cluster.files.write_at("f", 0, b"new");
        cluster.files.set_modified("f", modified);
        run(cluster.node(1), command).await;
        for pause in [0, 120_000] {
            pass(pause).await;
            read_everywhere(&cluster, "f", &changed).await;
        }
    }
}

#[apply(in_virtual_time)]
async fn write_whose_attributes_lag_is_not_hidden_by_a_chmod_before_it() {
    let mut changed = pattern(LENGTH);
    changed[..3].copy_from_slice(b"new");
    for (chmod_at, write_at) in (1..=3).flat_map(|one| (1..=3).map(move |other| (one, other))) {
        let cluster = warm(Consistency::Scratch, LENGTH, Duration::ZERO).await;
        run(cluster.node(chmod_at), "chmod").await;
        *cluster.upstream.lagging.lock().unwrap() = Some(cluster.files.stat("f"));
        write(cluster.node(write_at), 0, b"new").await;
        read_everywhere(&cluster, "f", &changed).await;
    }
}

#[apply(in_virtual_time)]
async fn permissions_are_requested_again_after_a_change_that_keeps_the_mode() {
    for at in 1..=3 {
        let cluster = warm(Consistency::Scratch, 100_000, Duration::ZERO).await;
        let files = cluster.lookup_everywhere(b"f").await;
        set(cluster.node(at), SetAttributes { mode: Some(0o644), ..SetAttributes::default() }).await;
        for (node, file) in &files {
            node.cached.attributes(&superuser(), file).await.unwrap();
            let cached = CachedVolume(node.cached.clone()).access_now(&superuser(), &**file, Use::Attributes.now());
            assert!(cached.is_none(), "node {:?} after a chmod at {at}", node.id);
        }
    }
}

#[apply(in_virtual_time)]
async fn data_is_fetched_again_under_strict() {
    let cluster = warm(Consistency::Strict, LENGTH, Duration::ZERO).await;
    for (node, command) in (1..=3).zip(COMMANDS) {
        run(cluster.node(node), command).await;
    }
    pass(3_000).await;
    assert!(read_everywhere(&cluster, "f", &pattern(LENGTH)).await >= LENGTH);
}

#[apply(in_virtual_time)]
async fn written_file_is_fetched_once_if_enabled_but_not_after_a_small_write() {
    for (node, is_enabled) in [(1, true), (2, true), (3, true), (1, false)] {
        let (cluster, data) = (Cluster::start(3, options(Consistency::CloseToOpen)).await, pattern(20 * MIB));
        let fetched = || cluster.upstream.read_bytes.swap(0, Relaxed) as usize;
        cluster.node(node).cached.set_fetching_written(is_enabled);
        cluster.files.put("f", []);
        for (index, part) in data.chunks(MIB).enumerate() {
            write(cluster.node(node), index * MIB, part).await;
            pass(1_000).await;
        }
        assert_eq!(fetched(), 0, "while it is being written");
        pass(10_000).await;
        let expected = if is_enabled { [data.len(), 0] } else { [0, data.len()] };
        assert_eq!([fetched(), read_everywhere(&cluster, "f", &data).await], expected);
        write(cluster.node(node), data.len(), b"a line").await;
        pass(10_000).await;
        assert_eq!(fetched(), 0, "after an append");
    }
}
