//! Attributes returned with data or names are never newer than those, despite concurrent changes at the server.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use fastrand::Rng;
use forebay_proto::nfs3::{Lookup, Procedure, Read, ReadDirPlus};
use forebay_vfs::{
    SourceError,
    remote::{LookupOptions, LookupTarget, SourceCalls as _},
};
use parking_lot::Mutex;

use crate::nfs3_source::{Bench, pattern, user};

/// The change attribute of each version of the file, keyed by its first byte.
type Versions = Arc<Mutex<HashMap<u8, u64>>>;

/// The file is written at varying rates between a READ and its post-operation attributes. Data must never be returned
/// under a newer version than its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_data_is_never_older_than_its_attributes() {
    let seed = 0x0bad_cafe_u64;
    println!("seed {seed:#x}");
    for (percent, pieces) in [(0, false), (30, false), (30, true), (100, false), (100, true)] {
        let bench = Bench::with(
            |behavior| {
                if pieces {
                    behavior.read_max = 512
                }
            },
            |_| (),
        )
        .await;
        let id = bench.server.tree.lock().put("file", &[0; 2000]);
        let versions = Versions::default();
        let change = move |tree: &crate::nfs3_source::tree::Tree| {
            let changed = tree.fattr(id).unwrap().changed;
            u64::from(changed.seconds) * 1_000_000_000 + u64::from(changed.nanoseconds)
        };
        versions.lock().insert(0, change(&bench.server.tree.lock()));
        let (history, mut version, mut random) = (versions.clone(), 0_u8, Rng::with_seed(seed));
        let writes = Arc::new(AtomicUsize::new(0));
        let wrote = writes.clone();
        bench.server.tree.lock().hook = Some(Box::new(move |tree, procedure| {
            if procedure == Read::NUMBER && random.u64(..100) < percent && version < 250 {
                version += 1;
                tree.overwrite(id, &[version; 2000]);
                history.lock().insert(version, change(tree));
                wrote.fetch_add(1, Ordering::Relaxed);
            }
        }));
        let (root, by) = (bench.root().await, user(0));
        let file = bench.find(root, "file").await;
        for round in 0..40 {
            let (attributes, data) = if round % 2 == 0 {
                let read = bench.source.read(&by, &file, 0, 2000).await.unwrap();
                (read.attributes, read.data)
            } else {
                let target = LookupTarget::Name(root, Bytes::from_static(b"file"));
                let want = LookupOptions { access: true, read: 500, open: false, recalls: false };
                let object = bench.source.lookup_attributes(&by, &target, want).await.unwrap().object.unwrap();
                (object.attributes, object.data.unwrap())
            };
            for byte in data.bytes.iter() {
                let of_data = versions.lock()[byte];
                assert!(of_data >= attributes.change, "{percent}% round {round}: {of_data} < {}", attributes.change);
            }
        }
        let writes = writes.load(Ordering::Relaxed);
        println!("{percent}% pieces {pieces}: {} READs, {writes} writes", bench.server.calls_of(Read::NUMBER));
        assert_eq!(writes > 0, percent > 0);
        // Under a continuous writer, a read is attempted at most three times.
        let per_call = if pieces { 4 } else { 1 };
        assert!(bench.server.calls_of(Read::NUMBER) <= 40 * 3 * per_call);
    }
}

/// A name is created between its LOOKUP and the directory's post-operation attributes. ENOENT must come with the
/// directory's earlier attributes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enoent_is_returned_with_pre_lookup_directory_attributes() {
    let bench = Bench::new().await;
    let (root, by) = (bench.root().await, user(0));
    let before = bench.source.root(&by).await.unwrap().attributes.change;
    bench.server.tree.lock().hook = Some(Box::new(|tree, procedure| {
        if procedure == Lookup::NUMBER && tree.named("late").is_none() {
            tree.put("late", b"");
        }
    }));
    let target = LookupTarget::Name(root, Bytes::from_static(b"late"));
    let result = bench.source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap();
    let dir_change = result.directory.unwrap().change;
    match result.object {
        // The lookup was retried because the directory had changed.
        Ok(_) => assert!(dir_change > before),
        Err(SourceError::Errno(libc::ENOENT)) => assert_eq!(dir_change, before),
        Err(other) => panic!("{other}"),
    }
    assert_eq!(bench.server.calls_of(Lookup::NUMBER), 2);
    // If the name never exists and the directory changes continuously, the older attributes are finally returned.
    let mut number = 0;
    bench.server.tree.lock().hook = Some(Box::new(move |tree, procedure| {
        if procedure == Lookup::NUMBER {
            number += 1;
            tree.put(&format!("other{number}"), b"");
        }
    }));
    let target = LookupTarget::Name(root, Bytes::from_static(b"never"));
    let result = bench.source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap();
    let now = bench.source.root(&by).await.unwrap().attributes.change;
    assert_eq!(result.object.err(), Some(SourceError::Errno(libc::ENOENT)));
    assert!(result.directory.unwrap().change < now);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_is_returned_with_pre_readdir_directory_attributes() {
    let bench = Bench::new().await;
    let (root, by) = (bench.root().await, user(0));
    let mut number = 0;
    bench.server.tree.lock().hook = Some(Box::new(move |tree, procedure| {
        if procedure == ReadDirPlus::NUMBER {
            number += 1;
            tree.put(&format!("n{number}"), b"");
        }
    }));
    for _ in 0..3 {
        let page = bench.source.read_directory(&by, &root, 0, 0, 4096).await.unwrap();
        let now = bench.source.root(&by).await.unwrap().attributes.change;
        assert!(page.directory.change < now, "an entry was created after the listing");
        // The page lacks the entry that was created after the listing.
        let all = bench.server.tree.lock().nodes.len() - 1;
        assert!(page.entries.len() < all, "{} of {all}", page.entries.len());
    }
}

/// Old cached attributes are not returned, even if the server sends none with READ.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_does_not_return_outdated_cached_attributes() {
    let bench = Bench::new().await;
    let id = bench.server.tree.lock().put("file", b"old");
    let (root, by) = (bench.root().await, user(0));
    let file = bench.find(root, "file").await;
    bench.server.tree.lock().overwrite(id, b"newer");
    bench.server.tree.lock().behavior.post_attributes = false;
    let read = bench.source.read(&by, &file, 0, 100).await.unwrap();
    assert_eq!((&read.data.bytes[..], read.attributes.size), (&b"newer"[..], 5));
    bench.server.tree.lock().overwrite(id, &pattern(9));
    let result = bench
        .source
        .lookup_attributes(
            &by,
            &LookupTarget::Object(file),
            LookupOptions { access: true, read: 100, open: false, recalls: false },
        )
        .await
        .unwrap();
    let object = result.object.unwrap();
    assert_eq!((object.attributes.size, object.data.unwrap().bytes.len()), (9, 9));
}
