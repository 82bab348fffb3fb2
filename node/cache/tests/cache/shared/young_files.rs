//! Files that were written at the source in the last 40 s, whose data may change without their attributes.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use forebay_cache::{
    CachedVolume, Consistency,
    manage::{progress::Progress, warm::WarmOptions},
};
use forebay_fixtures::{File, apply, model::pattern, superuser};
use forebay_vfs::{
    Time,
    volume::{Call, Use, Volume as _},
};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    shared::cluster::{Cluster, Member, options},
    whole_tree,
};

const MIB: usize = 1 << 20;
const SIZES: [usize; 2] = [100, 3 * MIB];
const YOUNG_FOR: Duration = Duration::from_secs(40);
/// The attributes are final after this time.
const TICK: Duration = Duration::from_secs(3);

/// A cluster whose source has a file that has just been written there.
async fn start(nodes: u64, consistency: Consistency, size: usize) -> Cluster {
    let cluster = Cluster::start(nodes, options(consistency)).await;
    cluster.files.put("file", pattern(size));
    cluster.files.write_at("file", 0, b"draft");
    cluster.upstream.delay_us.store(10_000, Relaxed);
    sleep(TICK).await;
    cluster
}

struct Open {
    volume: CachedVolume,
    file: File,
    began: Instant,
}

impl Open {
    async fn at(member: &Member) -> Self {
        let (volume, root, call) = (CachedVolume(member.cached.clone()), member.root.clone() as File, Use::Open.now());
        let file = volume.lookup(&superuser(), &root, b"file", call).await.unwrap().object;
        Self { volume, file, began: call.began }
    }

    async fn read_all(&self) -> Vec<u8> {
        let mut all = Vec::new();
        loop {
            let (call, offset) = (Call { opened: Some(self.began), ..Use::Data.now() }, all.len() as u64);
            let (data, is_eof) = match self.volume.read_now(&*self.file, offset, MIB, call) {
                Some(read) => read.unwrap(),
                None => self.volume.read(&superuser(), &self.file, offset, MIB, call).await.unwrap(),
            };
            all.extend(data);
            if is_eof {
                return all;
            }
        }
    }
}

/// Reads the file at each node in turn. Returns how many times the source has sent it.
async fn read_everywhere(cluster: &Cluster) -> u64 {
    let (before, data) = (cluster.upstream.read_bytes.load(Relaxed), cluster.files.get("file"));
    for member in cluster.members.values() {
        let read = Open::at(member).await.read_all().await;
        assert!(read == data, "{:?} has {:?}", member.id, String::from_utf8_lossy(&read[..5]));
    }
    (cluster.upstream.read_bytes.load(Relaxed) - before).div_ceil(data.len() as u64)
}

#[apply(in_virtual_time)]
async fn every_open_sees_the_mapped_writes_before_it_and_old_data_is_cached() {
    for (nodes, consistency) in [(1, Consistency::CloseToOpen), (3, Consistency::CloseToOpen), (3, Consistency::Strict)]
    {
        for size in SIZES {
            let cluster = start(nodes, consistency, size).await;
            for (pause, text) in [(0, b"one.."), (0, b"two.."), (30, b"three")] {
                sleep(Duration::from_secs(pause)).await;
                read_everywhere(&cluster).await;
                cluster.files.write_mapped("file", 0, text);
                cluster.files.write_mapped("file", size as u64 - 5, text);
            }
            sleep(YOUNG_FOR).await;
            read_everywhere(&cluster).await;
            assert_eq!(read_everywhere(&cluster).await, 0, "{nodes} nodes, {consistency:?}, {size} bytes");
        }
    }
}

#[apply(in_virtual_time)]
async fn clients_that_have_opened_a_young_file_share_their_nodes_fetches() {
    for (nodes, size) in [1, 3].into_iter().flat_map(|nodes| SIZES.map(|size| (nodes, size))) {
        let cluster = start(nodes, Consistency::CloseToOpen, size).await;
        read_everywhere(&cluster).await;
        let opens = join_all(cluster.members.values().flat_map(|member| [member; 20]).map(Open::at)).await;
        let before = cluster.upstream.read_bytes.load(Relaxed);
        join_all(opens.iter().map(Open::read_all)).await;
        assert_eq!(cluster.upstream.read_bytes.load(Relaxed) - before, nodes * size as u64);
    }
}

#[apply(in_virtual_time)]
async fn read_without_an_open_gets_only_its_own_bytes_from_the_source() {
    let cluster = start(1, Consistency::CloseToOpen, 3 * MIB).await;
    let open = Open::at(cluster.node(1)).await;
    open.read_all().await;
    cluster.files.write_mapped("file", 0, b"final");
    cluster.upstream.take_calls();
    let (data, _) = open.volume.read(&superuser(), &open.file, 0, 5, Use::Reread.now()).await.unwrap();
    assert_eq!((data, cluster.upstream.take_calls()), ("final".into(), [("read", 1)].into()));
}

#[apply(in_virtual_time)]
async fn file_that_was_written_through_any_node_is_not_young() {
    for writer in 1..=3 {
        let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
        cluster.files.put("file", "");
        let (user, member) = (superuser(), cluster.node(writer));
        let file = member.cached.lookup(&user, &member.root, b"file").await.unwrap();
        let write = |index| member.cached.write(&user, &file, (index * MIB) as u64, pattern(MIB).into(), true);
        assert!(join_all((0..3).map(write)).await.iter().all(Result::is_ok));
        sleep(TICK).await;
        assert_eq!([read_everywhere(&cluster).await, read_everywhere(&cluster).await], [1, 0], "written at {writer}");
    }
}

#[apply(in_virtual_time)]
async fn file_with_a_future_mtime_stops_being_young() {
    let cluster = start(3, Consistency::CloseToOpen, 100).await;
    cluster.files.set_modified("file", Time { seconds: 1 << 40, nanoseconds: 0 });
    sleep(TICK).await;
    read_everywhere(&cluster).await;
    cluster.files.write_mapped("file", 0, b"final");
    read_everywhere(&cluster).await;
    sleep(YOUNG_FOR).await;
    assert_eq!([read_everywhere(&cluster).await, read_everywhere(&cluster).await], [1, 0]);
}

#[apply(in_virtual_time)]
async fn other_policies_trust_a_young_file() {
    for consistency in [Consistency::OneSecond, Consistency::Scratch] {
        let cluster = start(3, consistency, 3 * MIB).await;
        assert_eq!([read_everywhere(&cluster).await, read_everywhere(&cluster).await], [1, 0]);
    }
}

#[apply(in_virtual_time)]
async fn warming_waits_until_a_file_is_old_enough() {
    for size in SIZES {
        let cluster = start(1, Consistency::CloseToOpen, size).await;
        let (member, progress) = (cluster.node(1), Progress::default());
        let (target, options) = (whole_tree(&member.cached, &member.root), WarmOptions { parallel: None, pin: false });
        let write = async {
            sleep(Duration::from_secs(30)).await;
            cluster.files.write_mapped("file", 0, b"final");
        };
        tokio::join!(target.warm(&options, &progress), write);
        let (totals, _) = progress.now();
        assert_eq!((totals.done_files, totals.done_bytes, totals.failed), (1, size as u64, 0));
        assert_eq!(read_everywhere(&cluster).await, 0);
    }
}
