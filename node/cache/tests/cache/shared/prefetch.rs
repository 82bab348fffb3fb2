//! Prefetching on a cluster node, where most objects have other file owners.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_cache::{CachedOptions, CachedVolume, Consistency, Policy};
use forebay_coherence::coherence::Route;
use forebay_fixtures::{apply, superuser};
use forebay_vfs::{
    DirectoryEntry, EntryObject, FileKind,
    remote::{LookupOptions, LookupTarget, Purpose, RequestContext, SourceCalls as _},
    volume::{Lister, Object, Use, Volume},
};
use tokio::time::sleep;

use crate::shared::cluster::{Cluster, Member, options};

const TIMEOUT: Duration = Duration::from_secs(6);
const DIRECTORIES: u64 = 40;
const FILES: u64 = 12;

/// Lists the whole tree with attributes, as `du` does. Returns the size of each file by name.
async fn walk(member: &Member) -> BTreeMap<String, u64> {
    let (volume, user) = (CachedVolume(member.cached.clone()), superuser());
    let (mut stack, mut sizes) = (vec![member.root.clone() as Arc<dyn Object>], BTreeMap::new());
    while let Some(dir) = stack.pop() {
        let mut subdirectories = Vec::new();
        let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| {
            match entry.file {
                _ if entry.kind == Some(FileKind::Directory) => subdirectories.push(entry.name),
                Some(Ok(EntryObject::Told { attributes, .. })) => {
                    sizes.insert(entry.name.escape_ascii().to_string(), attributes.size);
                }
                _ => {}
            }
            ControlFlow::Continue(())
        };
        assert!(
            volume
                .read_directory(&user, &dir, 0, (1_000, 1 << 20).into(), Some(Lister::default()), &mut sink)
                .await
                .unwrap()
        );
        for name in subdirectories.iter().rev() {
            stack.push(volume.lookup(&user, &dir, name, Use::Attributes.now()).await.unwrap().object);
        }
        // The prefetcher runs while a client handles the reply.
        sleep(Duration::from_millis(20)).await;
    }
    sizes
}

#[apply(in_virtual_time)]
async fn expired_tree_is_revalidated_by_listings_and_shows_out_of_band_changes() {
    let (acregmin, acregmax, acdirmin, acdirmax) = (TIMEOUT, TIMEOUT, TIMEOUT, TIMEOUT);
    let policy = Policy { acregmin, acregmax, acdirmin, acdirmax, ..Policy::preset(Consistency::Scratch) };
    let cluster = Cluster::start(3, CachedOptions { policy, ..CachedOptions::default() }).await;
    for dir in 0..DIRECTORIES {
        (0..FILES).for_each(|file| cluster.files.put(&format!("{dir}/{dir}-{file}"), b"old"));
    }
    // The root's cached attributes predate the directories.
    sleep(TIMEOUT).await;
    assert_eq!(walk(cluster.node(1)).await.len() as u64, DIRECTORIES * FILES);
    (0..DIRECTORIES).for_each(|dir| cluster.files.put(&format!("{dir}/{dir}-0"), b"changed"));
    sleep(TIMEOUT + Duration::from_secs(1)).await;
    cluster.upstream.take_calls();

    let sizes = walk(cluster.node(1)).await;
    assert_eq!(sizes.len() as u64, DIRECTORIES * FILES);
    for (name, size) in sizes {
        assert_eq!(size, if name.ends_with("-0") { 7 } else { 3 }, "{name}");
    }
    let calls = cluster.upstream.take_calls();
    assert!(calls.get("readdir_ahead").is_some_and(|listings| *listings >= DIRECTORIES / 2), "{calls:?}");
}

#[apply(in_virtual_time)]
async fn beginning_of_a_file_seen_while_it_was_new_is_fetched_once() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    cluster.files.put("large", vec![7; 3 << 20]);
    let files = cluster.lookup_everywhere(b"large").await;
    // The cached versions are tentative. The next revalidation replaces them with the stable one.
    sleep(Duration::from_millis(2_100)).await;
    cluster.upstream.delay_us.store(20_000, Ordering::Relaxed);
    for (member, file) in files {
        let (volume, file) = (CachedVolume(member.cached.clone()), file as Arc<dyn Object>);
        volume.attributes(&superuser(), &file, Use::Open.now()).await.unwrap();
        assert_eq!(volume.read(&superuser(), &file, 0, 1, Use::Data.now()).await.unwrap().0[..], [7]);
    }
    let read = cluster.upstream.read_bytes.load(Ordering::Relaxed);
    assert!((1..=1 << 20).contains(&read), "{read} bytes of the first chunk");
}

#[apply(in_virtual_time)]
async fn nodes_that_prefetch_the_same_files_share_the_owners_request() {
    const SIZE: u32 = 1_000;
    let cluster = Cluster::start(5, options(Consistency::Scratch)).await;
    cluster.files.put("file", vec![7; SIZE as usize]);
    sleep(Duration::from_millis(2_100)).await;
    let file = cluster.node(1).cached.lookup(&superuser(), &cluster.node(1).root, b"file").await.unwrap();
    cluster.upstream.delay_us.store(20_000, Ordering::Relaxed);
    let (ctx, targets) =
        (RequestContext { user: superuser(), purpose: Purpose::Ahead }, [LookupTarget::Object(file.id())]);
    let options = LookupOptions { access: true, read: SIZE, open: false, recalls: false };
    let peers = cluster.members.values().filter(|member| member.coherence.route(file.cluster_key()) != Route::Mine);
    let prefetches = peers.map(|member| member.cached.remote().lookup_attributes_many(&ctx, &targets, options));
    for replies in futures_util::future::join_all(prefetches).await {
        assert!(replies.unwrap().remove(0).unwrap().object.unwrap().data.is_some());
    }
    assert_eq!(cluster.upstream.read_bytes.load(Ordering::Relaxed), u64::from(SIZE));
}

#[apply(in_virtual_time)]
async fn nodes_that_walk_one_tree_together_share_its_listings() {
    let policy = Policy::preset(Consistency::Scratch);
    let cluster = Cluster::start(3, CachedOptions { policy, ..CachedOptions::default() }).await;
    for dir in 0..DIRECTORIES {
        (0..FILES).for_each(|file| cluster.files.put(&format!("{dir}/{dir}-{file}"), b"data"));
    }
    // The root's cached attributes predate the directories.
    sleep(policy.acdirmin).await;
    cluster.upstream.delay_us.store(70_000, Ordering::Relaxed);
    cluster.upstream.take_calls();
    for sizes in futures_util::future::join_all((1..=3).map(|node| walk(cluster.node(node)))).await {
        assert_eq!(sizes.len() as u64, DIRECTORIES * FILES);
    }
    let calls = cluster.upstream.take_calls();
    let listings: u64 = calls.iter().filter(|(kind, _)| kind.starts_with("readdir")).map(|(_, count)| count).sum();
    assert!(listings <= DIRECTORIES * 3 / 2, "{calls:?}");
}
