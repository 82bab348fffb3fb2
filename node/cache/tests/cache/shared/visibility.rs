//! A mutation at one node is visible at the others.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedOptions, CachedVolume, Consistency, OnPartition, Policy};
use forebay_coherence::coherence::Route;
use forebay_fixtures::{File, apply, superuser};
use forebay_vfs::{
    DirectoryEntry, EntryObject, SetAttributes, SetTime, SourceError, Time,
    volume::{Call, Use, Volume as _},
};
use futures_util::StreamExt as _;

use crate::shared::cluster::{Cluster, Member, options};

/// After a mutation is acknowledged, every node serves the new state, whatever it had cached.
#[apply(in_virtual_time)]
async fn acknowledged_mutation_is_visible_at_every_node() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    for number in 0..20_u32 {
        cluster.files.put(&format!("file{number}"), format!("{number:08}").as_bytes());
    }
    for number in 0..20_u32 {
        let name = format!("file{number}");
        let mut files = Vec::new();
        for node in 1..=3 {
            let member = cluster.node(node);
            let file = member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
            let (bytes, eof) = member.cached.read(&by, &file, 0, 100).await.unwrap();
            assert_eq!((&bytes[..], eof), (format!("{number:08}").as_bytes(), true));
            files.push(file);
        }
        for writer in 1..=3_u64 {
            let text = format!("{writer:03}{number:05}");
            let member = cluster.node(writer);
            let file = &files[writer as usize - 1];
            member.cached.write(&by, file, 0, Bytes::from(text.clone()), true).await.unwrap();
            for node in 1..=3 {
                let member = cluster.node(node);
                let file = &files[node as usize - 1];
                let (bytes, _) = match member.cached.read_now(file, 0, 100) {
                    Some(read) => read,
                    None => member.cached.read(&by, file, 0, 100).await.unwrap(),
                };
                assert_eq!(&bytes[..], text.as_bytes(), "file {number}, written at {writer}, read at {node}");
            }
            let set = SetAttributes {
                modified: Some(SetTime::To(Time { seconds: i64::from(number) * 10 + writer as i64, nanoseconds: 0 })),
                ..SetAttributes::default()
            };
            member.cached.set_attributes(&by, file, &set).await.unwrap();
            for node in 1..=3 {
                let attrs = cluster.node(node).cached.attributes(&by, &files[node as usize - 1]).await.unwrap();
                assert_eq!({ attrs.modified.seconds }, i64::from(number) * 10 + writer as i64);
            }
        }
        let member = cluster.node(u64::from(number) % 3 + 1);
        let renamed = format!("renamed{number}");
        let root = &member.root;
        crate::rename(&member.cached, &by, (root, name.as_bytes()), (root, renamed.as_bytes())).await.unwrap();
        for node in 1..=3 {
            let member = cluster.node(node);
            let old = member.cached.lookup(&by, &member.root, name.as_bytes()).await.map(|file| file.id());
            assert_eq!(old, Err(SourceError::Errno(libc::ENOENT)), "at {node}");
            let new = member.cached.lookup(&by, &member.root, renamed.as_bytes()).await.unwrap();
            assert_eq!(new.id(), files[0].id());
        }
        let member = cluster.node((u64::from(number) + 1) % 3 + 1);
        member.cached.remove(&by, &member.root, renamed.as_bytes(), false).await.unwrap();
        for node in 1..=3 {
            let member = cluster.node(node);
            let gone = member.cached.attributes(&by, &files[node as usize - 1]).await;
            assert_eq!(gone, Err(SourceError::Stale), "at {node}");
        }
    }
}

/// A grant holder serves the file without any request until the grant is invalidated.
#[apply(in_virtual_time)]
async fn valid_grant_avoids_request_to_owner() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.files.put("file", b"12345678");
    let mut files = Vec::new();
    for node in 1..=3 {
        let member = cluster.node(node);
        let file = member.cached.lookup(&by, &member.root, b"file").await.unwrap();
        member.cached.attributes(&by, &file).await.unwrap();
        files.push(file);
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.upstream.take_calls();
    for _ in 0..1000 {
        for node in 1..=3 {
            assert!(cluster.node(node).cached.attributes_now(&files[node as usize - 1]).is_some());
        }
    }
    assert_eq!(cluster.upstream.calls(), 0);
    let calls = cluster.net.calls.load(Ordering::Relaxed);
    cluster.node(1).cached.write(&by, &files[0], 0, Bytes::from_static(b"abcdefgh"), true).await.unwrap();
    assert!(cluster.net.calls.load(Ordering::Relaxed) > calls, "the write must invalidate the other nodes' grants");
    let cached = (1..=3).filter(|node| {
        let attrs = cluster.node(*node).cached.attributes_now(&files[*node as usize - 1]);
        attrs.is_some_and(|attrs| attrs.change != 0)
    });
    assert!(cached.count() <= 1, "only the file owner may still have valid attributes");
}

/// The file owner's attribute timeout grows while a file is unchanged. Grant holders must inherit it, or they would
/// query the file owner on every access until it revalidates.
#[apply(in_virtual_time)]
async fn grant_holders_inherit_attribute_timeout_of_file_owner() {
    let first = Duration::from_millis(200);
    let policy = Policy { acregmin: first, acregmax: Duration::from_secs(60), ..Policy::preset(Consistency::Scratch) };
    let cluster = Cluster::start(3, CachedOptions { policy, ..CachedOptions::default() }).await;
    let by = superuser();
    cluster.files.put("file", b"12345678");
    let files = cluster.lookup_everywhere(b"file").await;
    let is_owner = |member: &Member, file: &CachedFile| member.coherence.route(file.cluster_key()) == Route::Mine;
    let until = Instant::now() + first * 20;
    while Instant::now() < until {
        let (owner, file) = files.iter().find(|(member, file)| is_owner(member, file)).unwrap();
        owner.cached.attributes(&by, file).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The timeout is now at least 3 s, and may have just begun or be about to expire.
    for (member, file) in files.iter().filter(|(member, file)| !is_owner(member, file)) {
        let mut calls = 0;
        for _ in 0..60 {
            calls += u32::from(member.cached.attributes_now(file).is_none());
            member.cached.attributes(&by, file).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(calls <= 4, "{calls} of 60 times");
    }
}

/// Concurrent WRITEs to a file share a write intent. Once they are acknowledged, all nodes serve them.
#[apply(in_virtual_time)]
async fn concurrent_writes_share_one_write_intent() {
    const WRITES: u64 = 16;
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.files.put("file", [b'0'; WRITES as usize]);
    for writer in 1..=3 {
        let member = cluster.node(writer);
        let file = member.cached.lookup(&by, &member.root, b"file").await.unwrap();
        let (byte, before) = (b'0' + writer as u8, cluster.net.calls.load(Ordering::Relaxed));
        let began = Instant::now();
        let writes = (0..WRITES).map(|at| member.cached.write(&by, &file, at, Bytes::copy_from_slice(&[byte]), true));
        for written in futures_util::future::join_all(writes).await {
            assert_eq!(written.unwrap().count, 1);
        }
        // Two messages per write would be twice this bound, not counting invalidations and heartbeats.
        let calls = cluster.net.calls.load(Ordering::Relaxed) - before;
        let beats = 10 * began.elapsed().as_secs();
        assert!(calls < WRITES + beats, "{calls} messages between nodes");
        for node in 1..=3 {
            let member = cluster.node(node);
            let file = member.cached.lookup(&by, &member.root, b"file").await.unwrap();
            let (bytes, _) = member.cached.read(&by, &file, 0, 100).await.unwrap();
            assert_eq!(&bytes[..], [byte; WRITES as usize], "written at {writer}, read at {node}");
        }
    }
}

/// Sequential WRITEs share one write intent, and every node serves each write as soon as it is acknowledged.
#[apply(in_virtual_time)]
async fn sequential_writes_share_one_write_intent() {
    const WRITES: u64 = 200;
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.files.put("file", b"00000000");
    let files = cluster.lookup_everywhere(b"file").await;
    for (writer, file) in &files {
        // Wait until the previous writer releases its write intent. Its mutation would force this writer to revalidate.
        tokio::time::sleep(Duration::from_millis(400)).await;
        let before = cluster.net.calls.load(Ordering::Relaxed);
        let began = Instant::now();
        for number in 0..WRITES {
            let (text, began) = (Bytes::from(format!("{number:08}")), Instant::now());
            writer.cached.write(&by, file, 0, text.clone(), true).await.unwrap();
            // A client sends GETATTR in the same COMPOUND.
            let since =
                |began| CachedVolume(writer.cached.clone()).attributes_now(&**file, Call { began, ..Use::Exact.now() });
            let attrs = since(began).unwrap().unwrap();
            assert_eq!(attrs.size, 8);
            assert_eq!(since(Instant::now()), None, "a later call must revalidate");
            if number % 50 == 0 {
                for (reader, file) in &files {
                    let (bytes, _) = reader.cached.read(&by, file, 0, 100).await.unwrap();
                    assert_eq!(bytes, text, "written at {:?}, read at {:?}", writer.id, reader.id);
                }
            }
        }
        let calls = cluster.net.calls.load(Ordering::Relaxed) - before;
        // Allow for heartbeats. Two messages per write would be 400.
        let beats = 10 * (1 + began.elapsed().as_secs());
        assert!(calls < WRITES / 4 + beats, "{calls} messages between nodes in {:?}", began.elapsed());
    }
    // After the writes stop, nodes obtain grants again.
    tokio::time::sleep(Duration::from_millis(400)).await;
    // Shorter than the 10 s after which an unreleased write intent expires.
    let deadline = Instant::now() + Duration::from_secs(5);
    for (reader, file) in &files {
        reader.cached.attributes(&by, file).await.unwrap();
        while reader.cached.attributes_now(file).is_none() {
            assert!(Instant::now() < deadline, "no grant at {:?}", reader.id);
            tokio::time::sleep(Duration::from_millis(20)).await;
            reader.cached.attributes(&by, file).await.unwrap();
        }
    }
}

/// Lists the root at a node, and returns each name with its mtime.
async fn list(member: &Member) -> BTreeMap<Bytes, i64> {
    let (mut mtimes, mut cookie, by) = (BTreeMap::new(), 0, superuser());
    loop {
        let from = cookie;
        let mut sink = |entry: DirectoryEntry<File>| {
            cookie = entry.cookie;
            let Some(Ok(EntryObject::Told { attributes, .. })) = entry.file else { panic!("{entry:?}") };
            mtimes.insert(entry.name, attributes.modified.seconds);
            ControlFlow::Continue(())
        };
        let limits = (1000, 64 << 10);
        if member.cached.read_directory(&by, &member.root, from, limits, true, &mut sink).await.unwrap() {
            return mtimes;
        }
    }
}

/// Names and attributes in listings reflect every acknowledged mutation.
#[apply(in_virtual_time)]
async fn listings_reflect_every_acknowledged_mutation() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    for number in 0..50 {
        cluster.files.put(&format!("file{number:02}"), b"x");
    }
    for round in 0..30_i64 {
        let member = cluster.node(round as u64 % 3 + 1);
        let name = format!("file{:02}", round % 50);
        let file = member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
        let modified = Some(SetTime::To(Time { seconds: 1000 + round, nanoseconds: 0 }));
        let set = SetAttributes { modified, ..SetAttributes::default() };
        member.cached.set_attributes(&by, &file, &set).await.unwrap();
        let made = format!("made{round}");
        member.cached.create(&by, &member.root, made.as_bytes(), true, &SetAttributes::default()).await.unwrap();
        for node in 1..=3 {
            let member = cluster.node(node);
            let listed = list(member).await;
            assert_eq!(listed.get(name.as_bytes()), Some(&(1000 + round)), "round {round} at {node}");
            assert_eq!(listed.len(), 50 + round as usize + 1, "round {round} at {node}");
        }
    }
}

/// Every node serves a frequently listed directory from RAM, whichever nodes own its files, and refreshes it after a
/// mutation.
#[apply(in_virtual_time)]
async fn frequently_listed_directory_is_served_without_source_calls() {
    const FILES: usize = 3000;
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    for number in 0..FILES {
        cluster.files.put(&format!("file{number:04}"), b"x");
    }
    // Recently modified files are cached only briefly, so wait for stable versions.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    for node in 1..=3 {
        for _ in 0..3 {
            assert_eq!(list(cluster.node(node)).await.len(), FILES);
        }
    }
    cluster.upstream.take_calls();
    for node in 1..=3 {
        assert_eq!(list(cluster.node(node)).await.len(), FILES);
    }
    assert_eq!(cluster.upstream.calls(), 0, "{:?}", cluster.upstream.take_calls());
    let (by, member) = (superuser(), cluster.node(1));
    let file = member.cached.lookup(&by, &member.root, b"file0007").await.unwrap();
    let set =
        SetAttributes { modified: Some(SetTime::To(Time { seconds: 7, nanoseconds: 0 })), ..SetAttributes::default() };
    member.cached.set_attributes(&by, &file, &set).await.unwrap();
    for node in 1..=3 {
        assert_eq!(list(cluster.node(node)).await.get(&b"file0007"[..]), Some(&7), "at {node}");
    }
}

/// A node that reaches neither its peers nor the source serves cached data only if the export allows it.
#[apply(in_virtual_time)]
async fn partitioned_node_serves_cached_data_only_if_configured() {
    for (on_partition, serves) in [(OnPartition::Refuse, false), (OnPartition::Serve, true)] {
        let base = options(Consistency::CloseToOpen);
        let policy = Policy { on_partition, serve_stale: Duration::from_secs(60), ..base.policy };
        let cluster = Cluster::start(3, CachedOptions { policy, ..base }).await;
        cluster.files.put("file", b"12345678");
        let (by, member) = (superuser(), cluster.node(1));
        let file = member.cached.lookup(&by, &member.root, b"file").await.unwrap();
        member.cached.read(&by, &file, 0, 8).await.unwrap();
        cluster.net.cut_off(member.id);
        // Wait until the node lease and all peer leases have expired.
        tokio::time::sleep(Duration::from_secs(4)).await;
        cluster.upstream.down.store(true, Ordering::Relaxed);
        let read = member.cached.read(&by, &file, 0, 8).await.map(|(bytes, _)| bytes);
        assert_eq!(read.is_ok(), serves, "{on_partition:?}: {read:?}");
        cluster.upstream.down.store(false, Ordering::Relaxed);
        let read = member.cached.read(&by, &file, 0, 8).await.unwrap();
        assert_eq!(&read.0[..], b"12345678", "a reachable source suffices for reads");
        cluster.net.heal();
    }
}

/// The state that a LOOKUP needs is fetched once, whichever nodes own the directory and its files, and however many
/// lookups run concurrently.
#[apply(in_virtual_time)]
async fn concurrent_lookups_are_cached_at_every_node() {
    const FILES: usize = 300;
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    for number in 0..FILES {
        cluster.files.put(&format!("file{number}"), b"x");
    }
    // Wait until the directory's version is stable; before that, names could change undetected.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    for node in 1..=3 {
        let member = cluster.node(node);
        for _ in 0..2 {
            let stat = |number: usize| {
                let (cached, root, by) = (member.cached.clone(), member.root.clone(), by.clone());
                async move {
                    let file = cached.lookup(&by, &root, format!("file{number}").as_bytes()).await.unwrap();
                    cached.access(&by, &file).await.unwrap();
                    cached.attributes(&by, &file).await.unwrap();
                }
            };
            let mut stats = futures_util::stream::iter((0..FILES).map(stat)).buffer_unordered(32);
            while stats.next().await.is_some() {}
        }
        let is_cached = |number: &usize| {
            let name = format!("file{number}");
            let file = member.cached.lookup_now(&by, &member.root, name.as_bytes()).and_then(Result::ok);
            file.is_some_and(|file| {
                CachedVolume(member.cached.clone()).access_now(&by, &*file, Use::Attributes.now()).is_some()
                    && member.cached.attributes_now(&file).is_some()
            })
        };
        let cached = (0..FILES).filter(is_cached).count();
        assert_eq!(cached, FILES, "at node {node}");
    }
}
