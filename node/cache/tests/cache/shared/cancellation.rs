//! Cancelled mutations, and mutations that wait for each other, must not block others.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedSource, Consistency};
use forebay_coherence::coherence::Route;
use forebay_fixtures::{apply, eventually, model::Content, superuser};
use forebay_meta::state::NodeId;
use forebay_vfs::SourceError;
use futures_util::FutureExt;

use crate::shared::cluster::{Cluster, NAME, options};

const FILES: u64 = 40;
/// Shorter than the 10 s after which an unreleased write intent expires.
const DEADLINE: Duration = Duration::from_secs(5);

/// A mutation that is cancelled at any stage blocks neither later mutations nor a node that takes over files.
#[apply(in_virtual_time)]
async fn cancelled_mutations_do_not_block_others() {
    let mut cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.net.delay_us.store(4_000, Ordering::Relaxed);
    for file in 0..FILES {
        cluster.files.put(&format!("file{file}"), b"0000");
    }
    for file in 0..FILES {
        for node in 1..=3 {
            let member = cluster.node(node);
            let found = member.cached.lookup(&by, &member.root, format!("file{file}").as_bytes()).await.unwrap();
            for step in 0..8 {
                let write = member.cached.write(&by, &found, 0, Bytes::from_static(b"1111"), true);
                // The write may also complete before the timeout.
                let _ = tokio::time::timeout(Duration::from_micros(step * 700), write).await;
            }
        }
    }
    cluster.net.delay_us.store(0, Ordering::Relaxed);
    let began = Instant::now();
    cluster.join(NodeId(4), options(Consistency::Scratch)).await;
    cluster.wait_converged().await;
    assert!(began.elapsed() < DEADLINE, "a node took {:?} to take its files over", began.elapsed());
    for file in 0..FILES {
        let member = cluster.node(file % 4 + 1);
        let found = member.cached.lookup(&by, &member.root, format!("file{file}").as_bytes()).await.unwrap();
        let began = Instant::now();
        member.cached.write(&by, &found, 0, Bytes::from_static(b"2222"), true).await.unwrap();
        assert!(began.elapsed() < DEADLINE, "a mutation took {:?}", began.elapsed());
    }
}

/// The file owner must learn of a mutation even if the release that reports it is cancelled.
#[apply(in_virtual_time)]
async fn cancelled_release_continues_until_the_file_owner_confirms_it() {
    let cluster = Cluster::start(2, options(Consistency::Scratch)).await;
    let mut nodes = [cluster.node(1), cluster.node(2)].into_iter();
    let writer = nodes.find(|node| node.coherence.route(node.root.cluster_key()) != Route::Mine).unwrap();
    let (id, key) = (writer.root.id(), writer.root.cluster_key());
    let intent = writer.coherence.acquire_intent(NAME, (&id, key), Vec::new(), false).await.unwrap();
    cluster.net.cut_off(writer.id);
    assert!(intent.release(None).now_or_never().is_none());
    assert!(writer.coherence.is_changing(key), "the mutation ended before the file owner knew of it");
    cluster.net.heal();
    eventually("the mutation ends", || !writer.coherence.is_changing(key)).await;
}

/// Between two mutations of one client.
const PAUSE: Duration = Duration::from_millis(250);

/// Renames a file back and forth until `until`, and returns the duration of the slowest rename.
async fn rename_until(cached: Arc<CachedSource>, dirs: [Arc<CachedFile>; 2], until: Instant) -> Duration {
    let (by, mut longest, mut from) = (superuser(), Duration::ZERO, 0);
    while Instant::now() < until {
        let began = Instant::now();
        while let Err(error) = crate::rename(&cached, &by, (&dirs[from], b"file"), (&dirs[1 - from], b"file")).await {
            assert_eq!(error, SourceError::Unavailable);
        }
        longest = longest.max(began.elapsed());
        tokio::time::sleep(PAUSE).await;
        from = 1 - from;
    }
    longest
}

/// A rename registers up to four write intents at as many file owners. If one of them fails, the others wait until all
/// its grants have expired.
#[apply(in_virtual_time)]
async fn renames_do_not_deadlock_when_node_fails() {
    let mut cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let (by, until) = (superuser(), Instant::now() + Duration::from_secs(12));
    let mut renaming = Vec::new();
    for pair in 0..100 {
        let member = cluster.node(pair % 2 + 2);
        let names = [0, 1].map(|side| format!("dir{pair}-{side}"));
        names.iter().for_each(|name| cluster.files.create(name, Content::EMPTY_DIRECTORY));
        cluster.files.put(&format!("{}/file", names[0]), b"0000");
        let find = async |name: &String| member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
        let dirs = [find(&names[0]).await, find(&names[1]).await];
        renaming.push(tokio::spawn(rename_until(member.cached.clone(), dirs, until)));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.kill(NodeId(1));
    let mut longest = Duration::ZERO;
    for task in renaming {
        longest = longest.max(task.await.unwrap());
    }
    println!("the longest rename took {longest:?}");
    // The bound covers the node lease and the peer leases. A deadlock between two mutations would take 8 s.
    assert!(longest < Duration::from_millis(7_500), "{longest:?}");
}

/// Writes a file until `until`, and returns the duration of the slowest WRITE.
async fn write_until(cached: Arc<CachedSource>, file: Arc<CachedFile>, until: Instant) -> Duration {
    let (by, mut longest) = (superuser(), Duration::ZERO);
    while Instant::now() < until {
        let began = Instant::now();
        while let Err(error) = cached.write(&by, &file, 0, Bytes::from_static(b"1111"), true).await {
            assert_eq!(error, SourceError::Unavailable);
        }
        longest = longest.max(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    longest
}

/// A frozen process accepts connections and messages but never answers. Requests to it proceed once its files have new
/// owners.
#[apply(in_virtual_time)]
async fn frozen_file_owner_stops_blocking_writes_after_ring_change() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let (by, until) = (superuser(), Instant::now() + Duration::from_secs(12));
    let mut writing = Vec::new();
    for file in 0..60 {
        let (member, name) = (cluster.node(file % 2 + 2), format!("file{file}"));
        cluster.files.put(&name, b"0000");
        let file = member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
        writing.push(tokio::spawn(write_until(member.cached.clone(), file, until)));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.net.cut_off(NodeId(1));
    let mut longest = Duration::ZERO;
    for task in writing {
        longest = longest.max(task.await.unwrap());
    }
    println!("the longest WRITE took {longest:?}");
    // The bound covers the node lease and the peer leases. The request timeout is 8 s.
    assert!(longest < Duration::from_millis(7_500), "{longest:?}");
}

/// Once a node has announced its graceful shutdown, mutations do not wait for its grants.
#[apply(in_virtual_time)]
async fn mutations_do_not_wait_for_grants_of_drained_node() {
    let mut cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    let names: Vec<String> = (0..20).map(|file| format!("file{file}")).collect();
    names.iter().for_each(|name| cluster.files.put(name, b"0000"));
    cluster.leave(NodeId(3));
    tokio::time::sleep(Duration::from_secs(1)).await;
    for name in &names {
        let leaving = cluster.node(3);
        let file = leaving.cached.lookup(&by, &leaving.root, name.as_bytes()).await.unwrap();
        leaving.cached.attributes(&by, &file).await.unwrap();
    }
    cluster.shut_down(NodeId(3));
    let member = cluster.node(1);
    for name in &names {
        let file = member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
        let began = Instant::now();
        member.cached.write(&by, &file, 0, Bytes::from_static(b"1111"), false).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
}

/// A node that restarts within its lease is never marked as failed. Its old write intents must not last longer than if
/// it had been.
#[apply(in_virtual_time)]
async fn write_intents_of_restarted_node_expire_promptly() {
    let mut cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    let names: Vec<String> = (0..12).map(|file| format!("file{file}")).collect();
    for name in &names {
        cluster.files.put(name, b"0000");
        let cached = cluster.node(2).cached.clone();
        let file = cached.lookup(&by, &cluster.node(2).root, name.as_bytes()).await.unwrap();
        *cluster.upstream.reply_delay.lock().unwrap() = Some(("write", Duration::from_secs(30)));
        tokio::spawn(async move { cached.write(&superuser(), &file, 0, Bytes::from_static(b"1111"), true).await });
        while cluster.upstream.reply_delay.lock().unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    cluster.kill(NodeId(2));
    cluster.join(NodeId(2), options(Consistency::Scratch)).await;
    let began = Instant::now();
    let writes = names.iter().map(async |name| {
        let member = cluster.node(1);
        let file = member.cached.lookup(&by, &member.root, name.as_bytes()).await.unwrap();
        while let Err(error) = member.cached.write(&by, &file, 0, Bytes::from_static(b"2222"), true).await {
            assert_eq!(error, SourceError::Unavailable);
        }
    });
    futures_util::future::join_all(writes).await;
    println!("the longest WRITE took {:?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_millis(7_500), "{:?}", began.elapsed());
}

/// The source loses one WRITE of a file. Concurrent WRITEs to the same file are still acknowledged.
#[apply(in_virtual_time)]
async fn stalled_write_does_not_block_other_writes_to_same_file() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let by = superuser();
    cluster.files.put("file", b"0000");
    for node in 1..=3 {
        let member = cluster.node(node);
        let file = member.cached.lookup(&by, &member.root, b"file").await.unwrap();
        *cluster.upstream.reply_delay.lock().unwrap() = Some(("write", Duration::from_secs(20)));
        let write = |at| member.cached.write(&by, &file, at, Bytes::from_static(b"1"), true);
        let (mut first, mut second) = (Box::pin(write(0)), Box::pin(write(1)));
        let began = Instant::now();
        let done = tokio::select! { done = &mut first => done, done = &mut second => done };
        done.unwrap();
        assert!(began.elapsed() < DEADLINE, "{:?}", began.elapsed());
    }
}
