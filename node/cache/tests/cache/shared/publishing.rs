//! Publishing at the source under `read-mostly`: clients of one node or of three get the old version or the new one.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_cache::{CachedOptions, CachedVolume, Consistency, Policy};
use forebay_fixtures::{HANG_TIMEOUT, apply, superuser};
use forebay_vfs::{
    Credentials, NewObject, SeekWhat, SetAttributes, SourceError,
    volume::{
        FileAt, Lister, NameIn, Object, Use, Volume,
        caching::{CachingVolume, Client, Stateless, StatelessCall},
    },
};

use crate::shared::cluster::{Cluster, Member};

const MIB: usize = 1 << 20;
const NODES: [u64; 2] = [1, 3];

async fn start(nodes: u64, policy: Policy) -> Cluster {
    let cluster = Cluster::start(nodes, CachedOptions { policy, readahead: 0, ..CachedOptions::default() }).await;
    cluster.members.values().for_each(|member| member.cached.set_prefetching(false));
    cluster
}

async fn read_mostly(nodes: u64) -> Cluster {
    start(nodes, Policy::preset(Consistency::Scratch)).await
}

/// The files expire while their directory is still valid.
async fn with_expired_files(nodes: u64) -> Cluster {
    let files = Duration::from_nanos(1);
    start(nodes, Policy { acregmin: files, acregmax: files, ..Policy::preset(Consistency::Scratch) }).await
}

fn volume(member: &Member) -> CachedVolume {
    CachedVolume(member.cached.clone())
}

async fn open_by_getattr(volume: &dyn Volume, file: &Arc<dyn Object>) {
    let (cache, now) = (volume.as_cache().unwrap(), std::time::Instant::now());
    cache.open_statelessly(&superuser(), file, Stateless::Nfs3, StatelessCall::GetAttr, now).await.unwrap();
}

async fn walk(member: &Member, path: &str) -> Result<Arc<dyn Object>, SourceError> {
    let mut object: Arc<dyn Object> = member.root.clone();
    for name in path.split('/') {
        object = volume(member).lookup(&superuser(), &object, name.as_bytes(), Use::Attributes.now()).await?.object;
    }
    Ok(object)
}

/// Opens a file by its filehandle and reads as many bytes as its size says, as a kernel does.
async fn cat(member: &Member, file: &Arc<dyn Object>) -> Result<Vec<u8>, SourceError> {
    let (volume, user, mut all) = (volume(member), superuser(), Vec::new());
    volume.attributes(&user, file, Use::Open.now()).await?;
    let size = volume.attributes(&user, file, Use::Attributes.now()).await?.size as usize;
    while all.len() < size {
        let (bytes, _) = volume.read(&user, file, all.len() as u64, MIB.min(size - all.len()), Use::Data.now()).await?;
        assert!(!bytes.is_empty(), "the file ends at {} of {size}", all.len());
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

#[apply(in_virtual_time)]
async fn vanished_file_repairs_the_whole_path_on_all_nodes_before_the_reply() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        cluster.files.put("tools/current/bin/tool", b"old");
        cluster.files.put("tools/next/bin/tool", b"new");
        let mut known = Vec::new();
        for member in cluster.members.values() {
            known.push(walk(member, "tools/current/bin/tool").await.unwrap());
        }
        swap(&cluster, "tools/current", "tools/next");

        assert_eq!(cat(cluster.node(1), &known[0]).await, Err(SourceError::Stale));
        for member in cluster.members.values() {
            let file = walk(member, "tools/current/bin/tool").await.unwrap();
            assert_eq!(cat(member, &file).await.unwrap(), b"new", "{:?} of {nodes}", member.id);
        }
    }
}

async fn list(member: &Member, dir: &Arc<dyn Object>) -> Result<Vec<String>, SourceError> {
    let mut listed = Vec::new();
    let mut sink = |entry: forebay_vfs::DirectoryEntry<Arc<dyn Object>>| {
        // The server omits an entry with such an error.
        if !matches!(entry.file, Some(Err(SourceError::Stale))) {
            listed.push(String::from_utf8(entry.name.to_vec()).unwrap());
        }
        ControlFlow::Continue(())
    };
    assert!(
        volume(member)
            .read_directory(&superuser(), dir, 0, (100, MIB).into(), Some(Lister::default()), &mut sink)
            .await?
    );
    listed.sort();
    Ok(listed)
}

/// Replaces the directory `current` with `next`, and removes the old tree.
fn swap(cluster: &Cluster, current: &str, next: &str) {
    cluster.files.rename(current, "old");
    cluster.files.rename(next, current);
    cluster.files.remove("old");
}

#[apply(in_virtual_time)]
async fn removed_directory_that_the_source_keeps_for_an_open_file_is_stale() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        let (user, set) = (superuser(), SetAttributes::default());
        cluster.files.0.model.lock().keeps_removed = true;
        cluster.files.put("file", b"");
        for member in cluster.members.values() {
            for call in ["lookup", "open", "list", "attributes", "create", "mkdir", "link"] {
                let current = format!("{call} at {}", member.id.0);
                cluster.files.put(&format!("{current}/library"), b"old");
                cluster.files.put("next/library", b"new");
                let (volume, dir) = (volume(member), walk(member, &current).await.unwrap());
                swap(&cluster, &current, "next");

                let result = match call {
                    "lookup" => volume.lookup(&user, &dir, b"library", Use::Attributes.now()).await.map(drop),
                    "open" => volume.lookup(&user, &dir, b"library", Use::Open.now()).await.map(drop),
                    "list" => list(member, &dir).await.map(drop),
                    "attributes" => volume.attributes(&user, &dir, Use::Exact.now()).await.map(drop),
                    "create" => volume.create(&user, &dir, b"log", true, &set).await.map(drop),
                    "link" => volume.link(&user, &walk(member, "file").await.unwrap(), &dir, b"link").await.map(drop),
                    _ => volume.make(&user, &dir, b"logs", &NewObject::Directory, &set).await.map(drop),
                };
                assert_eq!(result, Err(SourceError::Stale), "{current} of {nodes}");
                for member in cluster.members.values() {
                    let file = walk(member, &format!("{current}/library")).await.unwrap();
                    assert_eq!(cat(member, &file).await.unwrap(), b"new", "{current} of {nodes}");
                }
            }
        }
    }
}

#[apply(in_virtual_time)]
async fn vanished_directory_repairs_the_path_although_a_client_has_mutated_it() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        for member in cluster.members.values() {
            let (current, set) = (format!("at {}", member.id.0), SetAttributes::default());
            cluster.files.put(&format!("{current}/bin/tool"), b"old");
            cluster.files.put("next/bin/tool", b"new");
            let (volume, dir) = (volume(member), walk(member, &format!("{current}/bin")).await.unwrap());
            let refused = volume.make(&superuser(), &dir, b"tool", &NewObject::Directory, &set).await;
            assert_eq!(refused.map(drop), Err(SourceError::Errno(libc::EEXIST)));
            swap(&cluster, &current, "next");

            assert_eq!(volume.attributes(&superuser(), &dir, Use::Attributes.now()).await, Err(SourceError::Stale));
            let file = walk(member, &format!("{current}/bin/tool")).await.unwrap();
            assert_eq!(cat(member, &file).await.unwrap(), b"new", "{current} of {nodes}");
        }
    }
}

#[apply(in_virtual_time)]
async fn silent_node_does_not_block_a_repair_and_gets_it_later() {
    // No timeout ends during the test.
    let hour = Duration::from_secs(3_600);
    let cluster = start(3, Policy { acregmin: hour, acdirmin: hour, ..Policy::preset(Consistency::Scratch) }).await;
    let (reader, silent) = (cluster.node(1), cluster.node(3));
    // The silent node is the owner of some of these parents.
    let trees: Vec<_> = (0..24).map(|number| format!("{number}/current")).collect();
    trees.iter().for_each(|tree| cluster.files.put(&format!("{tree}/old"), b""));
    let mut known = Vec::new();
    for tree in &trees {
        known.push(walk(silent, tree).await.unwrap().id());
    }
    let first = walk(reader, &trees[0]).await.unwrap();
    cluster.net.cut_off(silent.id);
    for tree in &trees {
        cluster.files.put("next/new", b"");
        swap(&cluster, tree, "next");
    }

    assert_eq!(list(reader, &first).await, Err(SourceError::Stale));
    assert_eq!(list(reader, &walk(reader, &trees[0]).await.unwrap()).await.unwrap(), ["new"]);
    cluster.net.heal();
    for (tree, old) in trees.iter().zip(known) {
        let repaired = async {
            while walk(silent, tree).await.unwrap().id() == old {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, repaired).await.unwrap_or_else(|_| panic!("{tree} stays outdated"));
    }
}

/// Replaces a file as `rsync` does.
fn replace(cluster: &Cluster, path: &str, content: &[u8]) {
    cluster.files.put(".temporary", content);
    cluster.files.rename(".temporary", path);
}

#[apply(in_virtual_time)]
async fn file_that_was_opened_after_its_removal_stays_readable_until_it_is_closed() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        for member in cluster.members.values() {
            let (name, volume, user) = (format!("at {}", member.id.0), volume(member), superuser());
            // Permissions have coarse times, and are not cached in the tick of an expiry.
            tokio::time::sleep(Duration::from_millis(125)).await;
            cluster.files.put(&name, b"old");
            let file = walk(member, &name).await.unwrap();
            cat(member, &file).await.unwrap();
            replace(&cluster, &name, b"new");

            volume.attributes(&user, &file, Use::Open.now()).await.unwrap();
            let pin = volume.keep_open(&user, &file).await.unwrap().unwrap();
            cluster.members.values().for_each(|member| member.cached.expire_metadata());
            assert_eq!(volume.attributes(&user, &file, Use::Exact.now()).await.map(|it| it.links), Ok(0));
            assert!(volume.resolve_now(file.fsid(), &file.id().handle).is_some());
            assert_eq!(volume.attributes(&user, &file, Use::Attributes.now()).await.unwrap().size, 3);
            assert_eq!(volume.read(&user, &file, 0, 3, Use::Data.now()).await.unwrap().0, "old", "{name} of {nodes}");
            assert_eq!(cat(member, &walk(member, &name).await.unwrap()).await.unwrap(), b"new");
            drop(pin);
            assert_eq!(volume.read(&user, &file, 0, 3, Use::Data.now()).await, Err(SourceError::Stale));
        }
    }
}

#[apply(in_virtual_time)]
async fn replaced_file_does_not_expire_other_directories() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        cluster.files.put("tools/tool", b"old");
        cluster.files.put("assets/wood", b"");
        let member = cluster.node(1);
        let (tools, assets) = (walk(member, "tools").await.unwrap(), walk(member, "assets").await.unwrap());
        list(member, &tools).await.unwrap();
        volume(member).attributes(&superuser(), &assets, Use::Attributes.now()).await.unwrap();
        let file = walk(member, "tools/tool").await.unwrap();
        walk(cluster.node(nodes), "tools/tool").await.unwrap();
        replace(&cluster, "tools/tool", b"new");

        assert_eq!(cat(member, &file).await, Err(SourceError::Stale));
        assert!(volume(member).attributes_now(&*assets, Use::Attributes.now()).is_some(), "of {nodes}");
        for member in cluster.members.values() {
            assert_ne!(walk(member, "tools/tool").await.unwrap().id(), file.id(), "{:?} of {nodes}", member.id);
        }
    }
}

#[apply(in_virtual_time)]
async fn cached_listing_of_a_removed_directory_has_the_old_names() {
    for nodes in NODES {
        let cluster = with_expired_files(nodes).await;
        for member in cluster.members.values() {
            let current = format!("at {}", member.id.0);
            cluster.files.put(&format!("{current}/old"), b"");
            cluster.files.put("next/new", b"");
            let dir = walk(member, &current).await.unwrap();
            assert_eq!(list(member, &dir).await.unwrap(), ["old"]);
            swap(&cluster, &current, "next");

            assert_eq!(list(member, &dir).await.unwrap(), ["old"], "{current} of {nodes}");
            let dir = walk(member, &current).await.unwrap();
            assert_eq!(list(member, &dir).await.unwrap(), ["new"], "{current} of {nodes}");

            // A listing that needs a second call would end early.
            cluster.files.put("next/newer", b"");
            swap(&cluster, &current, "next");
            let mut is_full = |_| ControlFlow::Break(());
            let listed = volume(member)
                .read_directory(&superuser(), &dir, 0, (100, MIB).into(), Some(Lister::default()), &mut is_full)
                .await;
            assert_eq!(listed, Err(SourceError::Stale), "{current} of {nodes}");
        }
    }
}

#[apply(in_virtual_time)]
async fn listing_has_the_names_of_files_that_were_replaced() {
    for nodes in NODES {
        let cluster = with_expired_files(nodes).await;
        let names: Vec<_> = (10..40).map(|number| format!("f{number}")).collect();
        names.iter().for_each(|name| cluster.files.put(&format!("d/{name}"), b"old"));
        for replaced in [0, 10] {
            names[..replaced].iter().for_each(|name| replace(&cluster, &format!("d/{name}"), b"new"));
            for member in cluster.members.values() {
                let dir = walk(member, "d").await.unwrap();
                assert_eq!(list(member, &dir).await.unwrap(), names, "{:?} of {nodes}", member.id);
            }
        }
    }
}

#[apply(in_virtual_time)]
async fn partly_cached_file_is_opened_at_its_new_version() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        for size in [7, 2 * MIB, 3 * MIB, 5 * MIB + 1] {
            for reader in cluster.members.values() {
                let name = format!("{size} at {}", reader.id.0);
                cluster.files.put(&name, vec![b'o'; 3 * MIB]);
                let file = walk(reader, &name).await.unwrap();
                volume(reader).read(&superuser(), &file, 0, 100, Use::Data.now()).await.unwrap();
                cluster.files.put(&name, vec![b'n'; size]);
                assert!(cat(reader, &file).await.unwrap() == vec![b'n'; size], "{name} of {nodes}");
            }
        }
    }
}

#[apply(in_virtual_time)]
async fn file_with_several_links_gets_no_read_delegation() {
    let cluster = read_mostly(1).await;
    cluster.files.put("single", b"text");
    cluster.files.put("linked", b"text");
    cluster.files.link("linked", "link");
    for (name, is_allowed) in [("single", true), ("linked", false)] {
        let file = walk(cluster.node(1), name).await.unwrap();
        cat(cluster.node(1), &file).await.unwrap();
        assert_eq!(volume(cluster.node(1)).allows_delegation(&*file), is_allowed, "{name}");
    }
}

#[apply(in_virtual_time)]
async fn seek_does_not_report_the_holes_of_another_version() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        cluster.files.put("image", vec![b'o'; 2 * MIB]);
        let (member, user) = (cluster.node(1), superuser());
        let file = walk(member, "image").await.unwrap();
        cat(member, &file).await.unwrap();
        cluster.files.edit("image", |content| [0, 2 * MIB as u64].into_iter().for_each(|size| content.truncate(size)));

        let data = volume(member).seek(&user, FileAt { file: &file, offset: 0 }, SeekWhat::Data).await.unwrap();
        let (bytes, _) = volume(member).read(&user, &file, 0, 1, Use::Data.now()).await.unwrap();
        assert!(data == Some(0) || bytes[0] == 0, "a hole is reported where READ returns data");
    }
}

#[apply(in_virtual_time)]
async fn cached_refusal_does_not_block_a_write_that_the_source_allows() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        let user = Credentials::new(1000, 1000, []);
        cluster.files.put("shared", b"text");
        let mut files = Vec::new();
        for member in cluster.members.values() {
            let file = walk(member, "shared").await.unwrap();
            assert!(!volume(member).access(&user, &file, Use::Attributes.now()).await.unwrap().write);
            files.push((member, file));
        }
        cluster.files.chmod("shared", 0o666);
        for (member, file) in files {
            assert!(
                volume(member).access(&user, &file, Use::OpenToWrite.now()).await.unwrap().write,
                "{:?} of {nodes}",
                member.id
            );
        }
    }
}

#[apply(in_virtual_time)]
async fn mutation_applies_to_all_spellings_at_a_source_that_ignores_case() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        cluster.upstream.ignores_case.store(true, Ordering::Relaxed);
        let (writer, user) = (volume(cluster.node(1)), superuser());
        let root: Arc<dyn Object> = cluster.node(1).root.clone();
        let assert_exists = async |expected: bool| {
            for member in cluster.members.values() {
                assert_eq!(walk(member, "README").await.is_ok(), expected, "{:?} of {nodes}", member.id);
            }
        };
        assert_exists(false).await;
        writer.create(&user, &root, b"readme", true, &SetAttributes::default()).await.unwrap();
        assert_exists(true).await;
        let (old, new) = ("readme".into(), "other".into());
        let (from, to) = (NameIn::new(&root, &old), NameIn::new(&root, &new));
        writer.rename(&user, from, to, &|_| false).await.unwrap();
        assert_exists(false).await;
    }
}

#[apply(in_virtual_time)]
async fn node_takes_the_stale_entries_of_the_owners_in_an_outage() {
    for serve_stale in [Duration::from_secs(60), Duration::ZERO] {
        for node in 2..=3 {
            let cluster = start(3, Policy { serve_stale, ..Policy::preset(Consistency::CloseToOpen) }).await;
            cluster.files.put("tools/bin/tool", b"old");
            cat(cluster.node(1), &walk(cluster.node(1), "tools/bin/tool").await.unwrap()).await.unwrap();
            cluster.upstream.down.store(true, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(2)).await;
            let member = cluster.node(node);
            let read = async { cat(member, &walk(member, "tools/bin/tool").await?).await };
            let expected = if serve_stale.is_zero() { Err(SourceError::Unavailable) } else { Ok(b"old".to_vec()) };
            assert_eq!(read.await, expected, "node {node}");
        }
    }
}

/// The source's calls while a writer at each node opens and reads a file that is cached.
async fn calls_of_writers(cluster: &Cluster) -> std::collections::BTreeMap<&'static str, u64> {
    cluster.files.put("file", b"one");
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.upstream.take_calls();
        for member in cluster.members.values() {
            let writer = volume(member).view(Client::Writer);
            let file = writer
                .lookup(&superuser(), &(member.root.clone() as _), b"file", Use::Attributes.now())
                .await
                .unwrap()
                .object;
            open_by_getattr(&*writer, &file).await;
            cat(member, &file).await.unwrap();
        }
    }
    cluster.upstream.take_calls()
}

#[apply(in_virtual_time)]
async fn nodes_share_one_revalidation_a_second_for_writers() {
    let calls = calls_of_writers(&read_mostly(3).await).await;
    assert_eq!(calls, [("lookup_attributes", 2)].into(), "the directory and the file");
}

#[apply(in_virtual_time)]
async fn nodes_share_revalidations_however_slow_the_source() {
    let cluster = start(3, Policy::preset(Consistency::CloseToOpen)).await;
    cluster.files.put("file", b"one");
    let round = async || {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let opens = cluster.members.values().map(async |member| {
            let (volume, root) = (volume(member), member.root.clone() as _);
            volume.attributes(&superuser(), &root, Use::Attributes.now()).await.unwrap();
        });
        futures_util::future::join_all(opens).await;
        cluster.upstream.take_calls()
    };
    round().await;
    cluster.upstream.delay_us.store(1_200_000, Ordering::Relaxed);
    assert_eq!(round().await, [("lookup_attributes", 1)].into());
}

#[apply(in_virtual_time)]
async fn owners_copy_of_a_small_file_gives_nfs3_readers_the_attribute_timeout() {
    let cluster = read_mostly(3).await;
    cluster.files.put("file", b"some data");
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut files = Vec::new();
    for member in cluster.members.values() {
        let file = walk(member, "file").await.unwrap();
        let key = forebay_vfs::volume::downcast::<forebay_cache::CachedFile>(&*file).unwrap().cluster_key();
        if member.coherence.ring().unwrap().file_owner(key) == member.id {
            cat(member, &file).await.unwrap();
        }
        files.push((member, file));
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.upstream.take_calls();
    for (member, file) in &files {
        open_by_getattr(&volume(member), file).await;
    }
    assert_eq!(cluster.upstream.take_calls(), [].into());
}

#[apply(in_virtual_time)]
async fn sole_writer_keeps_the_timeouts_of_readers() {
    for nodes in NODES {
        let cluster = read_mostly(nodes).await;
        cluster.members.values().for_each(|member| member.cached.set_sole_writer(true));
        assert_eq!(calls_of_writers(&cluster).await, [].into(), "{nodes} nodes");
    }
}
