//! A standalone cache in front of a source that other machines write to.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use forebay_cache::{CachedOptions, CachedVolume, Consistency, Policy};
use forebay_fixtures::{apply, model::Content, superuser};
use forebay_vfs::{
    SetAttributes, SourceError,
    volume::{
        Use,
        caching::{CachingVolume as _, Client},
    },
};
use tokio::time::sleep;

use crate::standalone::Bench;

const MIB: usize = 1 << 20;

fn with_timeout(consistency: Consistency, timeout: Duration) -> CachedOptions {
    let policy = Policy { acregmin: timeout, acregmax: timeout, ..Policy::preset(consistency) };
    CachedOptions { policy, ..CachedOptions::default() }
}

#[apply(in_virtual_time)]
async fn rename_does_not_reuse_a_dentry_of_a_directory_that_changed_at_the_source() {
    for (target_directory, linked) in [("published", false), ("work", false), ("published", true)] {
        let bench = Bench::new(Consistency::Scratch).await;
        let who = superuser();
        bench.files.put("work/shot", "draft");
        bench.files.put("published/other", "");
        if linked {
            bench.files.link("work/shot", "published/new");
        }
        let (from, to) = (bench.lookup("work").await.unwrap(), bench.lookup(target_directory).await.unwrap());
        bench.cached.lookup(&who, &from, b"shot").await.unwrap();
        assert_eq!(bench.cached.lookup(&who, &to, b"new").await.is_ok(), linked);
        if linked {
            // The cache still maps both names to one file, for which RENAME would be a no-op.
            bench.files.remove("published/new");
        } else {
            bench.files.rename("work/shot", "work/shot.bak");
            bench.files.put("work/shot", "final");
        }
        crate::rename(&bench.cached, &who, (&from, b"shot"), (&to, b"new")).await.unwrap();
        let found = bench.cached.lookup(&who, &to, b"new").await.unwrap();
        assert_eq!(bench.read(&found, 0, 100).await, if linked { "draft" } else { "final" }, "{target_directory}");
        let old = bench.cached.lookup(&who, &from, b"shot").await;
        assert_eq!(old.err(), Some(SourceError::Errno(libc::ENOENT)), "the old name is gone");
    }
}

#[apply(in_virtual_time)]
async fn continuous_writes_do_not_hide_an_outside_write_beyond_the_policy() {
    let second = Duration::from_secs(1);
    for (options, bound) in [
        (with_timeout(Consistency::Strict, Duration::ZERO), Duration::ZERO),
        (with_timeout(Consistency::CloseToOpen, 60 * second), second),
        (with_timeout(Consistency::Scratch, second), second),
    ] {
        let bench = Bench::with(options).await;
        bench.files.put("f", vec![0; 2 * MIB]);
        let file = bench.open("f").await.unwrap();
        bench.cat("f").await;
        *bench.upstream.concurrent_write.lock().unwrap() = Some((MIB as u64, Bytes::from_static(b"outside")));
        bench.write(&file, 0, b"head").await;
        let written = std::time::Instant::now();
        while written.elapsed() < bound {
            sleep(Duration::from_millis(100)).await;
            bench.write(&file, 0, b"head").await;
        }
        assert_eq!(&bench.cat("f").await[MIB..MIB + 7], b"outside", "{:?}", options.policy.consistency);
    }
}

#[apply(in_virtual_time)]
async fn overlapping_mutations_are_not_ordered_by_their_attributes() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.upstream.stopped_clock.store(true, Ordering::Relaxed);
    bench.files.put("f", "");
    let file = bench.open("f").await.unwrap();
    // The WRITE is executed first and answered last.
    *bench.upstream.reply_delay.lock().unwrap() = Some(("write", Duration::from_millis(200)));
    let truncate = async {
        sleep(Duration::from_millis(50)).await;
        let size = SetAttributes { size: Some(5), ..SetAttributes::default() };
        bench.cached.set_attributes(&superuser(), &file, &size).await.unwrap();
    };
    tokio::join!(bench.write(&file, 0, &[b'x'; 1000]), truncate);
    assert_eq!(bench.size(&file).await, 5);
}

#[apply(in_virtual_time)]
async fn replies_that_overtake_each_other_do_not_bring_an_old_version_back() {
    // Either the earlier request is executed last, or the later one is answered last.
    for later_is_answered_last in [false, true] {
        let bench = Bench::new(Consistency::Scratch).await;
        bench.files.put("f", "old");
        let file = bench.open("f").await.unwrap();
        let (who, id) = (superuser(), file.id());
        *bench.upstream.queued.lock().unwrap() = Some(("getattr", Duration::from_millis(200)));
        let earlier = bench.cached.resolve(&who, id.fsid, &id.handle);
        let later = async {
            if later_is_answered_last {
                *bench.upstream.reply_delay.lock().unwrap() = Some(("getattr", Duration::from_millis(400)));
            }
            bench.cached.resolve(&who, id.fsid, &id.handle).await
        };
        // `join!` first polls these in order, so the write follows the later request and precedes the queued one.
        let outside = async { bench.files.put("f", "the new one") };
        let (earlier, later, ()) = tokio::join!(earlier, later, outside);
        assert!(earlier.is_ok() && later.is_ok());
        assert_eq!(bench.size(&file).await, 11, "{later_is_answered_last}");
    }
}

#[apply(in_virtual_time)]
async fn attributes_of_a_replaced_symlink_are_stale_after_a_second() {
    let bench = Bench::with(with_timeout(Consistency::CloseToOpen, Duration::from_secs(60))).await;
    bench.files.create("out", Content::Symlink("run-a".into()));
    bench.files.create("next", Content::Symlink("run-b".into()));
    sleep(Duration::from_secs(100)).await;
    let link = bench.lookup("out").await.unwrap();
    bench.files.rename("next", "out");
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(bench.cached.attributes(&superuser(), &link).await.err(), Some(SourceError::Stale));
}

#[apply(in_virtual_time)]
async fn writer_cannot_open_a_replaced_file_by_handle_after_a_second() {
    let bench = Bench::new(Consistency::Scratch).await;
    bench.files.put("log", "old");
    bench.files.put("next", "new");
    sleep(Duration::from_secs(100)).await;
    let (writer, user) = (CachedVolume(bench.cached.clone()).view(Client::Writer), superuser());
    let file = writer.lookup(&user, &writer.root(&user).await.unwrap(), b"log", Use::Open.now()).await.unwrap().object;
    bench.files.rename("next", "log");
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(writer.attributes(&user, &file, Use::Open.now()).await, Err(SourceError::Stale));
}

#[apply(in_virtual_time)]
async fn symlink_target_is_read_again_when_the_link_changes() {
    let bench = Bench::new(Consistency::Strict).await;
    bench.files.create("link", Content::Symlink("target".into()));
    let link = bench.lookup("link").await.unwrap();
    assert_eq!(bench.cached.read_link(&superuser(), &link).await.unwrap(), "target");
    // A source that reuses handles shows a new link as new attributes under the old handle.
    bench.files.chown("link", 7);
    bench.size(&link).await;
    bench.upstream.take_calls();
    bench.cached.read_link(&superuser(), &link).await.unwrap();
    assert_eq!(bench.upstream.take_calls().get("readlink"), Some(&1));
}
