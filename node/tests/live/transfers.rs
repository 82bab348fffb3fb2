//! Cached data stays in the cluster when a node drains or is killed, and stays where it is when one restarts.

use forebay_client::{Session, SessionOptions};
use forebay_fixtures::{model::pattern, ops};
use forebay_proto::nfs4::{OpReply, Stateid};

use crate::{
    farm::{Farm, done},
    live::{jobs::sum, operations::run},
};

const FILES: u64 = 48;
/// The sizes of files whose data comes with their attributes, and of the others.
const SIZES: [u64; 2] = [100 << 10, 600 << 10];
const BYTES: u64 = FILES / 2 * (SIZES[0] + SIZES[1]);
const ZONES: [&str; 3] = ["a", "a", "b"];

fn start(farm: &mut Farm, node: usize, extra: &[String]) {
    let store = format!("--cache={}", farm.home.path().join(format!("store-{node}")).display());
    farm.start_with(node, &[&[store, "--cache-size=110MiB".into(), format!("--zone={}", ZONES[node])], extra].concat());
}

/// Three nodes that have each file on one disk, and have read none twice.
fn warm() -> Farm {
    warm_with(Farm::new(3), &[])
}

/// `extra` has further arguments for the last node.
fn warm_with(farm: Farm, extra: &[String]) -> Farm {
    let farm = started(farm, extra);
    run(&farm, 0, &["warm", "/tree"]);
    farm
}

fn started(mut farm: Farm, extra: &[String]) -> Farm {
    for file in 0..FILES {
        let path = farm.home.path().join(format!("tree/{file}"));
        forebay_fixtures::write_old(path, vec![file as u8; SIZES[file as usize % 2] as usize]).unwrap();
    }
    (0..3).for_each(|node| start(&mut farm, node, if node == 2 { extra } else { &[] }));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

fn total(farm: &Farm, metric: &str) -> u64 {
    farm.running().into_iter().map(|node| sum(&farm.metrics(node), metric)).sum()
}

fn stored_chunks(farm: &Farm, node: usize) -> u64 {
    let metrics = farm.metrics(node);
    let line = metrics.lines().find_map(|line| line.strip_prefix("forebay_cache_chunks{tier=\"nvme\"} "));
    line.unwrap().parse().unwrap()
}

/// Reads all files at a node, and returns the number of those that came from the source.
async fn read_all(farm: &Farm, node: usize) -> u64 {
    let sent = || sum(&farm.source_metrics(), "forebay_nfs_read_bytes_total");
    let (before, name) = (sent(), format!("reader {}", fastrand::u64(..)));
    let session = Session::open(&SessionOptions::new(farm.nfs(node), name, 0, 0)).await.unwrap();
    for file in 0..FILES {
        done(&session, ops::at_then(&format!("/tree/{file}"), [ops::read(Stateid::ANONYMOUS, 0, 1 << 20)])).await;
    }
    (sent() - before) / SIZES[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_moves_nothing_and_drain_moves_the_disk() {
    let mut farm = warm();
    farm.nodes[2].take().unwrap().terminate();
    assert_eq!(total(&farm, "forebay_transfer_received_bytes_total"), 0);
    start(&mut farm, 2, &[]);
    farm.wait_for_ring();
    // After the restart its chunks are only on its disk.
    let text = run(&farm, 2, &["drain"]);
    assert!((text.contains("% of") || text.contains(", moving ")) && text.contains("the node has stopped"), "{text}");
    farm.nodes[2] = None;
    farm.wait_for_ring();
    farm.wait("the others have all chunks", || stored_chunks(&farm, 0) + stored_chunks(&farm, 1) == FILES);
    assert_eq!(read_all(&farm, 0).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_chunks_survive_a_restart_and_a_drain() {
    let mut farm = Farm::new(3);
    farm.options = "no_root_squash,prefetch=off";
    forebay_fixtures::write_old(farm.home.path().join("tree/large"), pattern(100 << 20)).unwrap();
    let mut farm = started(farm, &[]);
    // This returns once the version of a later file is stable.
    run(&farm, 0, &["warm", "/tree/0"]);
    let (content, sent) =
        (pattern(100 << 20), |farm: &Farm| sum(&farm.source_metrics(), "forebay_nfs_read_bytes_total"));
    let read_parts = async |farm: &Farm, node: usize| {
        let (before, options) = (sent(farm), SessionOptions::new(farm.nfs(node), format!("reader {node}"), 0, 0));
        let session = Session::open(&options).await.unwrap();
        // A read of less than half of its block would be sent ahead of it.
        for offset in (0..100).map(|chunk| (chunk << 20) + 270_001) {
            let read = ops::read(Stateid::ANONYMOUS, offset as u64, 39_999);
            let replies = done(&session, ops::at_then("/tree/large", [read])).await;
            let Some(OpReply::Read(Ok(read))) = replies.last() else { panic!("{replies:?}") };
            assert!(read.data.as_bytes()[..] == content[offset..offset + 39_999]);
        }
        sent(farm) - before
    };
    assert_eq!(read_parts(&farm, 2).await, 100 * (64 << 10));
    farm.nodes[2].take().unwrap().terminate();
    start(&mut farm, 2, &[]);
    farm.wait_for_ring();
    run(&farm, 2, &["drain"]);
    farm.nodes[2] = None;
    farm.wait_for_ring();
    assert_eq!(read_parts(&farm, 0).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_was_read_again_has_a_copy_in_another_zone_and_survives_a_kill() {
    let mut farm = warm();
    let deadline = std::time::Instant::now() + forebay_fixtures::HANG_TIMEOUT;
    // An owner learns of a read only if it is its own client's, or the first of another node.
    while stored_chunks(&farm, 2) < FILES || stored_chunks(&farm, 0) + stored_chunks(&farm, 1) < FILES {
        assert!(std::time::Instant::now() < deadline, "each zone has a copy of each file");
        for node in 0..3 {
            assert_eq!(read_all(&farm, node).await, 0);
        }
    }
    assert!(total(&farm, "forebay_peer_cross_zone_bytes_total") >= BYTES);
    farm.kill(2);
    farm.wait_for_ring();
    assert_eq!(read_all(&farm, 0).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_data_has_a_copy_in_each_zone_which_readers_prefer() {
    let mut farm = Farm::new(3);
    // Prefetched small files come from their file owner, in whichever zone.
    farm.options = "no_root_squash,prefetch=off";
    let farm = warm_with(farm, &[]);
    run(&farm, 0, &["pin", "/tree"]);
    farm.wait("each zone has each file", || {
        stored_chunks(&farm, 2) == FILES && stored_chunks(&farm, 0) + stored_chunks(&farm, 1) == FILES
    });
    let before = total(&farm, "forebay_peer_cross_zone_bytes_total");
    for node in 0..3 {
        assert_eq!(read_all(&farm, node).await, 0);
    }
    assert_eq!(total(&farm, "forebay_peer_cross_zone_bytes_total"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_recommendation_copies_the_disk_while_the_node_serves_on() {
    let (imds, endpoint) = forebay_chaos::lab::imds::Imds::on_loopback().unwrap();
    let mut farm = warm_with(Farm::new(3), &[format!("--imds={endpoint}")]);
    let elsewhere = |farm: &Farm| stored_chunks(farm, 0) + stored_chunks(farm, 1);
    assert!(elsewhere(&farm) < FILES);
    imds.set("events/recommendations/rebalance", Some(r#"{"noticeTime":"2026-01-01T00:00:00Z"}"#.into()));
    farm.wait("the others have all chunks", || elsewhere(&farm) == FILES);
    assert_eq!(read_all(&farm, 2).await, 0);
    farm.kill(2);
    farm.wait_for_ring();
    assert_eq!(read_all(&farm, 0).await, 0);
}
