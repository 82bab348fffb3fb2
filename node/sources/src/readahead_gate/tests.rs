//! Sequential readers on several nodes, with and without gates, in front of a simulated link.

use std::sync::Arc;

use forebay_vfs::{SourceFsid, SourceHandle};
use futures_util::future::join_all;

use super::*;

const MIB: u64 = 1 << 20;
/// The file that the source reads without its disks.
const IN_RAM: u8 = u8::MAX;

/// READs take a round trip and the time of the disk, and then share the link equally.
struct Source {
    round_trip: Duration,
    disk: Duration,
    chunk_ms: u64,
    link: tokio::sync::Mutex<()>,
}

impl Source {
    fn new((round_trip_ms, disk_ms, chunk_ms): (u64, u64, u64)) -> Arc<Self> {
        let [round_trip, disk] = [round_trip_ms, disk_ms].map(Duration::from_millis);
        Arc::new(Self { round_trip, disk, chunk_ms, link: Default::default() })
    }

    async fn read(&self, id: ObjectId) -> Result<u64, forebay_vfs::SourceError> {
        sleep(self.round_trip + if id == file(IN_RAM) { Duration::ZERO } else { self.disk }).await;
        for _ in 0..self.chunk_ms / 4 {
            let _link = self.link.lock().await;
            sleep(Duration::from_millis(4)).await;
        }
        Ok(MIB)
    }
}

struct Node {
    source: Arc<Source>,
    window: ReadWindow,
    gate: ReadAheadGate,
    is_gated: bool,
}

fn file(number: u8) -> ObjectId {
    ObjectId { fsid: SourceFsid(0), handle: SourceHandle::new(&[number]).unwrap() }
}

impl Node {
    fn new(source: &Arc<Source>, is_gated: bool) -> Arc<Self> {
        Arc::new(Self { source: source.clone(), window: ReadWindow::new(), gate: ReadAheadGate::new(), is_gated })
    }

    async fn fetch(self: Arc<Self>, file: ObjectId, index: u64, purpose: Purpose) -> bool {
        let at_gate = if self.is_gated { purpose } else { Purpose::Client };
        let ticket = self.gate.pass(&self.window, (&file, index * MIB, MIB), at_gate).await.unwrap();
        let Ok(share) = self.window.admit(&file, MIB, purpose).await else { return false };
        ticket.complete(share.run(self.source.read(file), |bytes| *bytes).await.unwrap(), self.source.round_trip);
        true
    }

    /// Reads a file, with read-ahead from the second chunk that arrives in reverse order. Returns the longest wait.
    async fn stream(self: &Arc<Self>, file: ObjectId, chunks: u64, distance: u64) -> Duration {
        let (mut fetches, mut longest) = (HashMap::new(), Duration::ZERO);
        let start = |index, purpose| tokio::spawn(self.clone().fetch(file, index, purpose));
        for index in 0..chunks {
            let began = Instant::now();
            let fetch = fetches.remove(&index).unwrap_or_else(|| start(index, Purpose::Client));
            for ahead in (index + 1..chunks.min(index + 1 + distance)).rev().filter(|_| index > 0) {
                fetches.entry(ahead).or_insert_with(|| start(ahead, Purpose::Ahead));
            }
            assert!(fetch.await.unwrap() || start(index, Purpose::Client).await.unwrap());
            longest = longest.max(began.elapsed());
        }
        longest
    }
}

#[tokio::test(start_paused = true)]
async fn readers_of_a_full_link_wait_at_most_twice_as_long_as_without_read_ahead() {
    for (nodes, readers) in [(1, 4), (3, 3), (3, 6), (8, 4)] {
        let longest = async |is_gated, distance| {
            let source = Source::new((20, 0, 84));
            let nodes: Vec<_> = (0..nodes).map(|_| Node::new(&source, is_gated)).collect();
            for node in &nodes {
                for chunks in 1..=10 {
                    node.stream(file(IN_RAM), chunks, distance).await;
                }
            }
            let streams = (0..readers).zip(nodes.iter().cycle()).map(|(it, node)| node.stream(file(it), 10, distance));
            let longest = join_all(streams).await.into_iter().max().unwrap();
            assert!(nodes.iter().all(|node| node.gate.state.lock().ends.is_empty()));
            longest
        };
        let (direct, ungated, gated) = (longest(false, 0).await, longest(false, 4).await, longest(true, 4).await);
        let case =
            format!("{readers} readers on {nodes} nodes: {direct:?} direct, {ungated:?} ungated, {gated:?} gated");
        println!("{case}");
        assert!(gated <= 2 * direct && ungated > 2 * direct, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_reader_keeps_its_rate_on_slow_links_long_links_and_slow_disks() {
    for (path, distance) in [((20, 0, 84), 8), ((20, 0, 8), 15), ((200, 0, 8), 60), ((1, 300, 0), 8), ((1, 30, 4), 20)]
    {
        let duration = async |is_gated| {
            let began = Instant::now();
            Node::new(&Source::new(path), is_gated).stream(file(0), 500, distance).await;
            began.elapsed()
        };
        let share = duration(false).await.div_duration_f64(duration(true).await);
        println!("{path:?}: {share}");
        assert!(share > 0.9, "{path:?}: {share}");
    }
}

#[tokio::test(start_paused = true)]
async fn readers_of_slow_disks_keep_their_rate_after_and_beside_quick_reads() {
    for quick_reads in [0, 1_000] {
        let duration = async |is_gated| {
            let node = Node::new(&Source::new((10, 300, 0)), is_gated);
            node.stream(file(IN_RAM), 100, 0).await;
            let began = Instant::now();
            let slow = async {
                join_all((0..8).map(|it| node.stream(file(it), 500, 8))).await;
                began.elapsed()
            };
            tokio::join!(slow, node.stream(file(IN_RAM), quick_reads, 0)).0
        };
        let share = duration(false).await.div_duration_f64(duration(true).await);
        assert!(share > 0.9, "beside {quick_reads} quick reads: {share}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_read_ahead_behind_another_read_waits_and_not_for_ever() {
    let (node, stuck) = (Node::new(&Source::new((20, 0, 84)), true), file(0));
    node.stream(stuck, 1, 0).await;
    let _ticket = node.gate.pass(&node.window, (&stuck, 0, WINDOW_MIN), Purpose::Client).await;
    let _share = node.window.admit(&stuck, WINDOW_MIN, Purpose::Client).await;
    for (file, offset, purpose, expected) in [
        (stuck, WINDOW_MIN, Purpose::Client, Duration::ZERO),
        (stuck, WINDOW_MIN, Purpose::Ahead, WAIT_MAX),
        (stuck, u64::MAX - 2 * MIB, Purpose::Ahead, REORDERING),
        (file(1), WINDOW_MIN, Purpose::Ahead, REORDERING),
    ] {
        let began = Instant::now();
        node.gate.pass(&node.window, (&file, offset, MIB), purpose).await;
        assert_eq!(began.elapsed(), expected, "{purpose:?} at {offset}");
    }
}
