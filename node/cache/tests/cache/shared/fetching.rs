//! Each byte is fetched from the source once, whichever nodes read it.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use forebay_cache::Consistency;
use forebay_fixtures::{apply, model::pattern, superuser};
use forebay_meta::state::NodeId;
use tokio::task::JoinSet;

use crate::shared::cluster::{Cluster, options};

const MIB: usize = 1 << 20;

/// Reads the files at all nodes concurrently, with `readers` readers each.
async fn read_everywhere(cluster: &Cluster, names: &[&str], length: usize, readers: usize) {
    finished(start_readers(cluster, names, (length, readers), &Arc::default())).await;
}

async fn finished(mut tasks: JoinSet<()>) {
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

/// Starts the readers of [`read_everywhere`], with a running count of the bytes read.
fn start_readers(
    cluster: &Cluster,
    names: &[&str],
    (length, readers): (usize, usize),
    progress: &Arc<AtomicU64>,
) -> JoinSet<()> {
    let expected = Arc::new(pattern(length));
    let mut tasks = JoinSet::new();
    for member in cluster.members.values() {
        for reader in 0..readers {
            let (cached, root, expected) = (member.cached.clone(), member.root.clone(), expected.clone());
            let name = names[reader % names.len()].to_owned();
            let progress = progress.clone();
            tasks.spawn(async move {
                let by = superuser();
                let file = cached.lookup(&by, &root, name.as_bytes()).await.unwrap();
                let mut at = 0;
                while at < expected.len() {
                    let (bytes, _) = match cached.read_now(&file, at as u64, 256 << 10) {
                        Some(read) => read,
                        None => cached.read(&by, &file, at as u64, 256 << 10).await.unwrap(),
                    };
                    assert!(!bytes.is_empty() && bytes[..] == expected[at..at + bytes.len()], "at {at}");
                    at += bytes.len();
                    progress.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                }
            });
        }
    }
    tasks
}

/// Thirty readers run at three nodes while one node joins and another leaves gracefully. The leaving node answers until
/// they finish.
#[apply(in_virtual_time)]
async fn each_byte_is_fetched_once_during_ring_changes() {
    const READERS: usize = 10;
    let mib =
        std::env::var("FOREBAY_SHARED_MIB").map_or(160, |mib| mib.parse().expect("FOREBAY_SHARED_MIB is a number"));
    let mut cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let length = mib * MIB;
    cluster.files.put("large", pattern(length));
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    cluster.upstream.delay_us.store(20_000, Ordering::Relaxed);
    let progress = Arc::new(AtomicU64::new(0));
    let all = (3 * READERS * length) as u64;
    let reading = start_readers(&cluster, &["large"], (length, READERS), &progress);
    let until = async |share: u64| {
        while progress.load(Ordering::Relaxed) < all / 100 * share {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    until(25).await;
    cluster.join(NodeId(4), options(Consistency::CloseToOpen)).await;
    until(50).await;
    cluster.leave(NodeId(2));
    finished(reading).await;
    let read = cluster.upstream.read_bytes.load(Ordering::Relaxed);
    let ratio = read as f64 / length as f64;
    println!("{mib} MiB while a node joins and another leaves: {ratio:.3} source bytes per byte");
    assert!(ratio <= 1.02, "{ratio:.3}");
}

#[apply(in_virtual_time)]
async fn three_nodes_read_each_byte_once() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let length = 80 * MIB + 12345;
    cluster.files.put("large", pattern(length));
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    read_everywhere(&cluster, &["large"], length, 3).await;
    let read = cluster.upstream.read_bytes.swap(0, Ordering::Relaxed);
    println!("cold: {:.3} source bytes per byte", read as f64 / length as f64);
    assert_eq!(read, length as u64, "cold");
    read_everywhere(&cluster, &["large"], length, 3).await;
    assert_eq!(cluster.upstream.read_bytes.load(Ordering::Relaxed), 0, "warm");
}

#[apply(in_virtual_time)]
async fn joining_node_fetches_chunks_from_previous_stripe_owners() {
    let mut cluster = Cluster::start(2, options(Consistency::CloseToOpen)).await;
    let length = 40 * MIB;
    let names = ["a", "b", "c", "d"];
    names.iter().for_each(|name| cluster.files.put(name, pattern(length)));
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    read_everywhere(&cluster, &names, length, 4).await;
    assert_eq!(cluster.upstream.read_bytes.swap(0, Ordering::Relaxed), (names.len() * length) as u64);
    cluster.join(NodeId(3), options(Consistency::CloseToOpen)).await;
    cluster.wait_converged().await;
    read_everywhere(&cluster, &names, length, 4).await;
    let read = cluster.upstream.read_bytes.load(Ordering::Relaxed);
    println!("after a join: {:.3} source bytes per byte", read as f64 / (names.len() * length) as f64);
    assert_eq!(read, 0);
}

#[apply(in_virtual_time)]
async fn stripes_of_failed_node_are_read_from_source_without_delay() {
    let mut cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let length = 70 * MIB;
    cluster.files.put("large", pattern(length));
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    cluster.kill(NodeId(2));
    let reading = start_readers(&cluster, &["large"], (length, 2), &Arc::default());
    let began = std::time::Instant::now();
    finished(reading).await;
    let took = began.elapsed();
    println!("read past a dead node in {took:?}");
    assert!(took < std::time::Duration::from_secs(1), "{took:?}");
    cluster.wait_converged().await;
    read_everywhere(&cluster, &["large"], length, 2).await;
}

#[apply(in_virtual_time)]
async fn lapsed_peer_lease_does_not_bypass_cached_data() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let length = 6 * MIB;
    cluster.files.put("large", pattern(length));
    cluster.net.loses_lease_renewals.store(true, Ordering::Relaxed);
    while cluster.members.values().any(|member| member.coherence.stamp().is_some()) {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    read_everywhere(&cluster, &["large"], length, 2).await;
    assert_eq!(cluster.upstream.read_bytes.load(Ordering::Relaxed), length as u64);
}

#[apply(in_virtual_time)]
async fn clients_of_all_nodes_share_their_misses_at_the_file_owner() {
    const ROUND_TRIP: std::time::Duration = std::time::Duration::from_millis(70);
    let (cluster, who) = (Cluster::start(3, options(Consistency::OneSecond)).await, superuser());
    cluster.files.put("small", pattern(200 << 10));
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    cluster.upstream.delay_us.store(ROUND_TRIP.as_micros() as u64, Ordering::Relaxed);
    for name in ["missing", "small"] {
        cluster.upstream.take_calls();
        let began = std::time::Instant::now();
        let clients = cluster.members.values().cycle().take(300);
        let opens = clients.map(|member| member.cached.lookup_to_open(&who, &member.root, name.as_bytes()));
        let opened = futures_util::future::join_all(opens).await;
        assert!(opened.iter().all(|opened| opened.is_ok() == (name == "small")), "{name}");
        let (calls, took) = (cluster.upstream.take_calls(), began.elapsed());
        assert!(calls.values().sum::<u64>() <= 8 && took < 4 * ROUND_TRIP, "{name}: {calls:?} in {took:?}");
    }
    // An open by name at the directory's owner brings the start of the file before its size is known.
    assert!(cluster.upstream.read_bytes.load(Ordering::Relaxed) <= 232 << 10);
}
