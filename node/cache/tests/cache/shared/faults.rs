//! Regression tests for coherence bugs, mostly replies that a mutation overtakes.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedOptions, Consistency, OnPartition, Policy};
use forebay_coherence::{
    coherence::Route,
    messages::{FileRequest, Response},
};
use forebay_fixtures::{File, apply, eventually, superuser};
use forebay_meta::state::NodeId;
use forebay_vfs::{
    Credentials, DirectoryEntry, SetAttributes, SourceError,
    remote::{LookupOptions, LookupTarget},
};

use crate::shared::cluster::{Cluster, Member, NAME, options};

/// The file owner of the root, followed by the two other nodes.
fn roles(cluster: &Cluster) -> [&Member; 3] {
    let key = cluster.node(1).root.cluster_key();
    let owner = (1..=3).find(|id| cluster.node(*id).coherence.route(key) == Route::Mine).unwrap();
    [owner, owner % 3 + 1, (owner + 1) % 3 + 1].map(|id| cluster.node(id))
}

async fn names(member: &Member) -> Vec<String> {
    let by = superuser();
    let mut names = Vec::new();
    let mut cookie = 0;
    loop {
        let from = cookie;
        let mut sink = |entry: DirectoryEntry<File>| {
            cookie = entry.cookie;
            names.push(String::from_utf8_lossy(&entry.name).into_owned());
            ControlFlow::Continue(())
        };
        let page = member.cached.read_directory(&by, &member.root, from, (1000, 64 << 10), false, &mut sink);
        if page.await.unwrap() {
            return names;
        }
    }
}

async fn with_files(consistency: Consistency) -> Cluster {
    let cluster = Cluster::start(3, options(consistency)).await;
    (0..10).for_each(|number| cluster.files.put(&format!("file{number}"), b"x"));
    cluster
}

/// The delay of the source's reply. `MUTATION_AT` is the time at which a mutation overtakes it.
const REPLY_DELAY: Duration = Duration::from_millis(600);
const MUTATION_AT: Duration = Duration::from_millis(150);

#[apply(in_virtual_time)]
async fn directory_page_overtaken_by_mutations_is_not_cached() {
    let cluster = with_files(Consistency::Scratch).await;
    let by = superuser();
    let [owner, reader, writer] = roles(&cluster);
    *cluster.upstream.reply_delay.lock().unwrap() = Some(("readdir", REPLY_DELAY));
    let change = async {
        tokio::time::sleep(MUTATION_AT).await;
        writer.cached.create(&by, &writer.root, b"new", true, &SetAttributes::default()).await.unwrap();
        writer.cached.remove(&by, &writer.root, b"file3", false).await.unwrap();
        owner.cached.attributes(&by, &owner.root).await.unwrap();
        reader.cached.attributes(&by, &reader.root).await.unwrap();
    };
    tokio::join!(names(reader), change);
    let listed = names(reader).await;
    assert!(listed.iter().any(|name| name == "new"), "the acknowledged create is not visible: {listed:?}");
    assert!(!listed.iter().any(|name| name == "file3"), "the acknowledged remove is not visible: {listed:?}");
    assert_eq!(reader.cached.lookup(&by, &reader.root, b"file3").await.err(), Some(SourceError::Errno(libc::ENOENT)));
}

#[apply(in_virtual_time)]
async fn lookup_overtaken_by_rename_is_not_cached() {
    let cluster = with_files(Consistency::CloseToOpen).await;
    let by = superuser();
    let [owner, reader, writer] = roles(&cluster);
    *cluster.upstream.reply_delay.lock().unwrap() = Some(("lookup", REPLY_DELAY));
    let change = async {
        eventually("the lookup is executed", || cluster.upstream.reply_delay.lock().unwrap().is_none()).await;
        tokio::time::sleep(MUTATION_AT).await;
        crate::rename(&writer.cached, &by, (&writer.root, b"file3"), (&writer.root, b"moved")).await.unwrap();
        owner.cached.attributes(&by, &owner.root).await.unwrap();
        reader.cached.attributes(&by, &reader.root).await.unwrap();
    };
    let (before, ()) = tokio::join!(reader.cached.lookup(&by, &reader.root, b"file3"), change);
    assert!(before.is_ok(), "the lookup must execute before the rename");
    for wait in [0_u64, 200, 3_000] {
        tokio::time::sleep(Duration::from_millis(wait)).await;
        let after = reader.cached.lookup(&by, &reader.root, b"file3").await;
        assert_eq!(after.err(), Some(SourceError::Errno(libc::ENOENT)), "{wait} ms after the acknowledged rename");
    }
}

/// Creates a file that all three nodes cache. Returns each node's entry, and the node IDs with the file owner first.
async fn cached_file(cluster: &Cluster) -> (BTreeMap<u64, Arc<CachedFile>>, [u64; 3]) {
    cluster.files.put("file", b"aaaaaaaa");
    let mut files = BTreeMap::new();
    for node in 1..=3 {
        let member = cluster.node(node);
        files.insert(node, member.cached.lookup(&superuser(), &member.root, b"file").await.unwrap());
    }
    let key = files[&1].cluster_key();
    let owner = (1..=3).find(|id| cluster.node(*id).coherence.route(key) == Route::Mine).unwrap();
    (files, [owner, owner % 3 + 1, (owner + 1) % 3 + 1])
}

/// Freezes the attributes that the source reports for the file, with the ctime moved back by `seconds_ago`.
fn freeze(cluster: &Cluster, seconds_ago: i64) {
    let mut frozen = cluster.files.stat("file");
    frozen.changed.seconds -= seconds_ago;
    frozen.change = 77;
    *cluster.upstream.frozen.lock().unwrap() = Some(frozen);
}

/// Overwrites the file without changing its size or mtime.
fn overwrite_undetectably(cluster: &Cluster, bytes: &[u8]) {
    let modified = cluster.files.stat("file").modified;
    cluster.files.write_at("file", 0, bytes);
    cluster.files.set_modified("file", modified);
}

async fn read(cluster: &Cluster, files: &BTreeMap<u64, Arc<CachedFile>>, node: u64) -> Vec<u8> {
    cluster.node(node).cached.read(&superuser(), &files[&node], 0, 8).await.unwrap().0.to_vec()
}

/// Runs two overlapping mutations on a file whose ctime is `seconds_ago` old. Checks what each node reads before both,
/// after the first completes, and after both.
async fn overlapping_mutations(policy: Policy, seconds_ago: i64) {
    let cluster = Cluster::start(3, CachedOptions { policy, ..CachedOptions::default() }).await;
    let (files, [_, _, writer]) = cached_file(&cluster).await;
    let (id, key) = (files[&1].id(), files[&1].cluster_key());
    freeze(&cluster, seconds_ago);
    let coherence = &cluster.node(writer).coherence;
    let hold = || coherence.acquire_intent(NAME, (&id, key), Vec::new(), false);
    let (slow, quick) = (hold().await.unwrap(), hold().await.unwrap());
    for node in 1..=3 {
        assert_eq!(read(&cluster, &files, node).await, b"aaaaaaaa");
    }
    overwrite_undetectably(&cluster, b"bbbbbbbb");
    quick.release(Some(&cluster.files.stat("file"))).await;
    for node in 1..=3 {
        assert_eq!(read(&cluster, &files, node).await, b"bbbbbbbb", "at node {node}, after the first mutation");
    }
    overwrite_undetectably(&cluster, b"cccccccc");
    slow.release(None).await;
    for wait in [0, 4] {
        tokio::time::sleep(Duration::from_secs(wait)).await;
        for node in 1..=3 {
            assert_eq!(read(&cluster, &files, node).await, b"cccccccc", "at node {node}, {wait} s after both");
        }
    }
}

#[apply(in_virtual_time)]
async fn data_read_during_mutation_is_not_cached_as_stable() {
    overlapping_mutations(Policy::preset(Consistency::CloseToOpen), 0).await;
    overlapping_mutations(Policy::preset(Consistency::CloseToOpen), 3).await;
}

#[apply(in_virtual_time)]
async fn on_partition_serve_does_not_let_connected_nodes_serve_stale_data() {
    let policy = Policy { on_partition: OnPartition::Serve, ..Policy::preset(Consistency::CloseToOpen) };
    overlapping_mutations(policy, 0).await;
}

#[apply(in_virtual_time)]
async fn new_file_owner_discards_previously_cached_state() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let (files, [owner, one, other]) = cached_file(&cluster).await;
    let (id, key) = (files[&1].id(), files[&1].cluster_key());
    // The source's clock is ahead, so no later version becomes stable.
    freeze(&cluster, -20);
    tokio::time::sleep(Duration::from_millis(3_300)).await;
    for node in [one, other] {
        assert_eq!(read(&cluster, &files, node).await, b"aaaaaaaa");
    }
    let hold = cluster.node(one).coherence.acquire_intent(NAME, (&id, key), Vec::new(), false).await.unwrap();
    overwrite_undetectably(&cluster, b"bbbbbbbb");
    hold.release(None).await;
    cluster.leave(NodeId(owner));
    let began = Instant::now();
    let mut is_taken_over = false;
    while began.elapsed() < Duration::from_secs(10) {
        tokio::time::sleep(Duration::from_millis(50)).await;
        for node in [one, other] {
            let data = read(&cluster, &files, node).await;
            assert_eq!(data, b"bbbbbbbb", "at node {node}, {:?} after the owner left", began.elapsed());
        }
        is_taken_over |= [one, other].iter().any(|node| cluster.node(*node).coherence.route(key) == Route::Mine);
    }
    assert!(is_taken_over, "the file has no new file owner after its owner left");
}

#[apply(in_virtual_time)]
async fn file_owner_refuses_request_for_export_with_different_source() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let (files, [owner, one, _]) = cached_file(&cluster).await;
    let (owner, one, id) = (cluster.node(owner), cluster.node(one), files[&1].id());
    let request = || FileRequest::Look {
        user: superuser(),
        places: vec![(LookupTarget::Object(id), 1 << 60)],
        want: LookupOptions::default(),
    };
    let reply = one.coherence.request(owner.id, NAME, request()).await;
    assert!(matches!(reply, Ok(Response::Seen(_))), "{reply:?}");
    let reply = one.coherence.request(owner.id, "/x test://y", request()).await;
    assert_eq!(reply, Ok(Response::Failed(SourceError::Unavailable)));
}

#[apply(in_virtual_time)]
async fn denied_read_does_not_fail_concurrent_read_by_permitted_user() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    let (files, [_, one, other]) = cached_file(&cluster).await;
    // Use the stripe owner and one other node.
    let key = files[&1].cluster_key();
    let data_owner = (1..=3).find(|id| cluster.node(*id).coherence.data_route(key, 0) == Route::Mine).unwrap();
    let peer = if data_owner == one { other } else { one };
    // Wait for a stable version, so that all nodes use the same version ID.
    tokio::time::sleep(Duration::from_millis(3_300)).await;
    for node in [data_owner, peer] {
        cluster.node(node).cached.attributes(&superuser(), &files[&node]).await.unwrap();
    }
    let refused = Credentials::new(7, 7, []);
    *cluster.upstream.denied_uid.lock().unwrap() = Some(refused.uid);
    cluster.upstream.delay_us.store(300_000, Ordering::Relaxed);
    let first = cluster.node(peer).cached.read(&refused, &files[&peer], 0, 8);
    let second = async {
        let is_sent = || cluster.upstream.max_in_flight.load(Ordering::Relaxed) > 0;
        eventually("the first read reaches the source", is_sent).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.node(data_owner).cached.read(&superuser(), &files[&data_owner], 0, 8).await
    };
    let (first, second) = tokio::join!(first, second);
    assert_eq!(first.unwrap_err(), SourceError::Errno(libc::EACCES));
    assert_eq!(&second.unwrap().0[..], b"aaaaaaaa");
}

/// While a node's WRITE is in flight, other nodes take over its files and cache their attributes. The WRITE must not be
/// acknowledged until they know of it, although its write intent was valid when it began.
#[apply(in_virtual_time)]
async fn write_outlasting_node_lease_is_acknowledged_only_after_invalidation() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.files.put("file", b"before");
    let files = cluster.lookup_everywhere(b"file").await;
    let is_owner =
        |(member, file): &&(&Member, Arc<CachedFile>)| member.coherence.route(file.cluster_key()) == Route::Mine;
    let (owner, owners_file) = files.iter().find(is_owner).unwrap();
    let (writer, file) = files.iter().find(|file| !is_owner(file)).unwrap();
    // A completed write leaves its shared write intent in place.
    writer.cached.write(&by, file, 0, Bytes::from_static(b"first!"), true).await.unwrap();
    let (sent, delay) = (Instant::now(), Duration::from_secs(6));
    *cluster.upstream.mutation_delay.lock().unwrap() = Some(delay);
    let write = {
        let (cached, by, file) = (writer.cached.clone(), by.clone(), file.clone());
        tokio::spawn(async move { cached.write(&by, &file, 0, Bytes::from_static(b"after!"), true).await })
    };
    eventually("the write reaches the source", || cluster.upstream.mutation_delay.lock().unwrap().is_none()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.net.cut_off(writer.id);
    let until = Instant::now() + Duration::from_secs(5);
    let mut data = Bytes::new();
    while Instant::now() < until {
        // After a stall, a read may end when the source has executed the write.
        if let Ok((bytes, _)) = owner.cached.read(&by, owners_file, 0, 100).await
            && sent.elapsed() < delay
        {
            data = bytes;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(&data[..], b"first!", "the source has not executed the write yet");
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert!(!write.is_finished(), "the write must wait until other nodes are invalidated");
    cluster.net.heal();
    write.await.unwrap().unwrap();
    let (bytes, _) = owner.cached.read(&by, owners_file, 0, 100).await.unwrap();
    assert_eq!(&bytes[..], b"after!");
}
