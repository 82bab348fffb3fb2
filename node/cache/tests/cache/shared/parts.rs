//! Parts of chunks: a miss costs the source its blocks, once for the whole cluster.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use forebay_cache::{
    CachedFile, CachedOptions, Consistency,
    manage::{
        Target,
        inspection::{Verification, own_presence},
        progress::Progress,
    },
};
use forebay_fixtures::{apply, model::pattern, superuser, virtual_time::seed};
use forebay_meta::state::NodeId;
use forebay_store::{ChunkKey, parts::BLOCK};

use crate::shared::cluster::{Cluster, options};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 40 * MIB + 70_001;

struct Scene {
    cluster: Cluster,
    content: Vec<u8>,
}

impl Scene {
    async fn start(nodes: u64, options: CachedOptions) -> Self {
        let (cluster, content) = (Cluster::start(nodes, options).await, pattern(SIZE as usize));
        cluster.files.put("f", &content);
        tokio::time::sleep(Duration::from_secs(3)).await;
        Self { cluster, content }
    }

    async fn without_prefetching(nodes: u64) -> Self {
        let scene = Self::start(nodes, options(Consistency::CloseToOpen)).await;
        scene.cluster.members.values().for_each(|node| node.cached.set_prefetching(false));
        scene
    }

    async fn open(&self, node: u64) -> Arc<CachedFile> {
        let node = self.cluster.node(node);
        let file = node.cached.lookup(&superuser(), &node.root, b"f").await.unwrap();
        node.cached.refresh_to_open(&superuser(), &file).await.unwrap();
        file
    }

    async fn read(&self, node: u64, offset: u64, count: u64) {
        let (file, cached) = (self.open(node).await, &self.cluster.node(node).cached);
        let (data, is_eof) = match cached.read_now(&file, offset, count as usize) {
            Some(read) => read,
            None => cached.read(&superuser(), &file, offset, count as usize).await.unwrap(),
        };
        let end = SIZE.min(offset + count);
        assert!(data == self.content[offset as usize..end as usize] && is_eof == (end == SIZE), "{offset}+{count}");
    }

    /// The bytes that the source has sent since the last call, once all fetches have ended.
    async fn take_fetched(&self) -> u64 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.cluster.upstream.read_bytes.swap(0, Relaxed)
    }

    async fn target(&self, node: u64) -> Target {
        let (top, node) = (self.open(node).await, self.cluster.node(node));
        let (source, above) = (node.cached.clone(), Some(node.root.clone()));
        Target { source, user: superuser(), top, above, name: "f".into(), label: "f".into(), pattern: None }
    }

    /// What `forebay check` reports.
    async fn cached_bytes(&self) -> u64 {
        let progress = Progress::default();
        self.target(1).await.select(Default::default()).check(&progress, None, None).await;
        progress.now().0.ram_bytes
    }
}

#[apply(in_virtual_time)]
async fn concurrent_unaligned_reads_fetch_each_touched_block_once() {
    let (scene, mut random) = (Scene::without_prefetching(3).await, fastrand::Rng::with_seed(seed()));
    scene.cluster.upstream.delay_us.store(5_000, Relaxed);
    let mut blocks = std::collections::HashSet::new();
    for _ in 0..12 {
        let read = |_| (random.u64(1..=3), random.u64(..SIZE), random.u64(1..2 << 20) >> random.u32(..12) | 1);
        let reads: Vec<_> = (0..16).map(read).collect();
        futures_util::future::join_all(reads.iter().map(|it| scene.read(it.0, it.1, it.2))).await;
        blocks.extend(reads.iter().flat_map(|(_, at, count)| at / BLOCK..SIZE.min(at + count).div_ceil(BLOCK)));
    }
    assert_eq!(scene.take_fetched().await, blocks.iter().map(|block| BLOCK.min(SIZE - block * BLOCK)).sum::<u64>());
}

#[apply(in_virtual_time)]
async fn parts_are_found_after_the_cluster_has_grown() {
    let mut scene = Scene::without_prefetching(2).await;
    for (node, fetched) in [(1, 40 * BLOCK), (5, 0)] {
        for chunk in 0..40 {
            scene.read(node, chunk * MIB + 200_000, 100).await;
        }
        assert_eq!(scene.take_fetched().await, fetched);
        for node in (3..=5).map(NodeId) {
            scene.cluster.join(node, options(Consistency::CloseToOpen)).await;
            scene.cluster.members[&node].cached.set_prefetching(false);
        }
        scene.cluster.wait_converged().await;
    }
}

#[apply(in_virtual_time)]
async fn chunk_that_many_reads_touch_is_completed() {
    let scene = Scene::start(1, options(Consistency::CloseToOpen)).await;
    scene.cluster.upstream.delay_us.store(1_000, Relaxed);
    for block in [3, 12, 6, 15, 1, 9, 4, 13] {
        scene.read(1, 5 * MIB + block * BLOCK + 7, 100).await;
    }
    assert_eq!((scene.take_fetched().await, scene.cached_bytes().await), (MIB + 8 * 100, MIB));
    scene.read(1, 5 * MIB, 100).await;
    assert_eq!(scene.take_fetched().await, 0);
}

#[apply(in_virtual_time)]
async fn check_evict_and_new_versions_cover_parts() {
    let mut scene = Scene::without_prefetching(1).await;
    for is_evicted in [true, false] {
        for (offset, count) in [(100, 1), (3 * MIB - 1, 2), (SIZE - 1, 1)] {
            scene.read(1, offset, count).await;
        }
        let bytes = 3 * BLOCK + SIZE % BLOCK;
        assert_eq!((scene.take_fetched().await, scene.cached_bytes().await), (bytes, bytes));
        if is_evicted {
            scene.target(1).await.evict(&Progress::default()).await;
        } else {
            scene.content[100] ^= 1;
            scene.cluster.files.write_at("f", 100, &scene.content[100..101]);
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(scene.cached_bytes().await, 0);
    }
    scene.read(1, 100, 1).await;
}

#[apply(in_virtual_time)]
async fn expired_part_does_not_hide_a_newer_one() {
    let ttl = Some(Duration::from_secs(60));
    let scene = Scene::start(1, CachedOptions { ttl, readahead: 0, ..options(Consistency::CloseToOpen) }).await;
    scene.read(1, MIB, 7 * BLOCK).await;
    tokio::time::sleep(Duration::from_secs(100)).await;
    scene.take_fetched().await;
    for fetched in [BLOCK, 0] {
        scene.read(1, MIB + 3 * BLOCK, 10).await;
        assert_eq!(scene.take_fetched().await, fetched);
    }
}

#[apply(in_virtual_time)]
async fn reader_is_read_ahead_whatever_others_have_read_of_its_file() {
    let scene = Scene::start(1, options(Consistency::CloseToOpen)).await;
    scene.cluster.upstream.delay_us.store(1_000, Relaxed);
    for chunk in (0..20).chain(0..9).chain(25..36) {
        scene.read(1, chunk * MIB, MIB).await;
    }
    scene.take_fetched().await;
    assert!(scene.cached_bytes().await >= 35 * MIB);
}

#[apply(in_virtual_time)]
async fn each_byte_is_counted_once_however_many_readers_wait_for_it() {
    let scene = Scene::start(3, options(Consistency::CloseToOpen)).await;
    scene.cluster.upstream.delay_us.store(5_000, Relaxed);
    for offset in (0..SIZE).step_by(MIB as usize) {
        futures_util::future::join_all([1, 2, 3].repeat(4).into_iter().map(|node| scene.read(node, offset, MIB))).await;
    }
    let nodes = scene.cluster.members.values().map(|node| node.cached.counters().served());
    let served = nodes.reduce(|one, other| one.plus(other)).unwrap();
    assert_eq!((served.source, served.total(), scene.take_fetched().await), (SIZE, 12 * SIZE, SIZE));
}

#[apply(in_virtual_time)]
async fn verification_names_and_discards_what_differs_from_the_source() {
    let mut scene = Scene::without_prefetching(1).await;
    *scene.cluster.upstream.lagging.lock().unwrap() = Some(scene.cluster.files.stat("f"));
    let target = scene.target(1).await;
    let verify = async || {
        let (progress, how) = (Progress::default(), Verification { percent: 100, node: 1 });
        target.select(Default::default()).check(&progress, Some(how), None).await;
        progress.failures().into_iter().map(|failure| failure.reason[..28].to_owned()).collect::<Vec<_>>()
    };
    for offset in [0, 2 * MIB] {
        scene.read(1, offset, MIB).await;
    }
    assert!(verify().await.is_empty());
    let (cache, version) = (target.source.cache(), target.top.state().version_id());
    let mut wrong = scene.content[..MIB as usize].to_vec();
    wrong[1_234] ^= 1;
    cache
        .replace_in_ram(ChunkKey { file: target.top.key(), version, index: 0 }, wrong.into(), Default::default())
        .await;
    assert_eq!(verify().await, ["byte 1234 in RAM of node 1 d"]);
    scene.content[2_100_000] ^= 1;
    scene.cluster.files.write_at("f", 2_100_000, &scene.content[2_100_000..][..1]);
    assert_eq!(verify().await, ["byte 2100000 in RAM of node "]);
    scene.read(1, 0, 3 * MIB).await;
}

#[apply(in_virtual_time)]
async fn row_of_a_checked_file_has_the_time_since_its_validation() {
    let scene = Scene::without_prefetching(1).await;
    scene.read(1, 0, MIB).await;
    let (target, (rows, mut checked)) = (scene.target(1).await, tokio::sync::mpsc::channel(1));
    target.select(Default::default()).check(&Progress::default(), None, Some(&rows)).await;
    let (sources, files) = ([target.source.clone()], [checked.recv().await.unwrap().version]);
    let age = || own_presence(&sources, &files)[0].validated.map(|age| age.as_secs());
    assert_eq!(age(), Some(0));
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(age(), Some(2));
}
