//! A mutation costs one call to the source, also if the source does not report changes of directories as atomic.

use std::{sync::atomic::Ordering, time::Duration};

use forebay_cache::Consistency;
use forebay_fixtures::{Lab, apply, done, ops::*, superuser};
use forebay_proto::nfs4::{Stateid, open::ACCESS_WRITE};
use forebay_vfs::SourceError;
use tokio::time::sleep;

use crate::standalone::Bench;

const MISSING: Option<SourceError> = Some(SourceError::Errno(libc::ENOENT));

/// A cache that has looked up ten files at a source without atomic change attributes.
async fn bench(consistency: Consistency) -> Bench {
    let bench = Bench::new(consistency).await;
    bench.upstream.is_not_atomic.store(true, Ordering::Relaxed);
    (0..10).for_each(|number| bench.files.put(&number.to_string(), "data"));
    bench.settle().await;
    for number in 0..10 {
        bench.cat(&number.to_string()).await;
    }
    bench.cached.access(&superuser(), &bench.root).await.unwrap();
    bench.upstream.take_calls();
    bench
}

async fn remove(bench: &Bench, name: &str) {
    bench.cached.remove(&superuser(), &bench.root, name.as_bytes(), false).await.unwrap();
}

#[apply(in_virtual_time)]
async fn names_and_permissions_survive_removals() {
    for consistency in [Consistency::Scratch, Consistency::CloseToOpen] {
        let bench = bench(consistency).await;
        for name in (0..10).map(|number| number.to_string()) {
            bench.cached.access(&superuser(), &bench.root).await.unwrap();
            bench.lookup(&name).await.unwrap();
            remove(&bench, &name).await;
        }
        assert_eq!(bench.upstream.take_calls(), [("remove", 10)].into(), "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn change_before_a_mutation_is_visible_after_it() {
    let bench = bench(Consistency::Scratch).await;
    bench.files.remove("9");
    remove(&bench, "0").await;
    assert_eq!(bench.lookup("9").await.err(), MISSING);
}

#[apply(in_virtual_time)]
async fn change_behind_a_mutation_is_visible_within_the_policy_however_many_follow() {
    for (consistency, limit) in [(Consistency::Scratch, 60), (Consistency::CloseToOpen, 1)] {
        let bench = bench(consistency).await;
        *bench.upstream.concurrent_rename.lock().unwrap() = Some(("9", "moved"));
        for number in 0..4 {
            remove(&bench, &number.to_string()).await;
            assert!(bench.lookup("9").await.is_ok(), "the change is hidden");
            sleep(Duration::from_secs(limit) / 4).await;
        }
        assert_eq!(bench.lookup("9").await.err(), MISSING, "{consistency:?}");
    }
    let bench = bench(Consistency::CloseToOpen).await;
    *bench.upstream.concurrent_rename.lock().unwrap() = Some(("9", "moved"));
    let file = bench.lookup("9").await.unwrap();
    remove(&bench, "0").await;
    sleep(Duration::from_millis(1100)).await;
    remove(&bench, "1").await;
    bench.cached.refresh_to_open(&superuser(), &file).await.unwrap();
    assert_eq!(bench.open("9").await.err(), MISSING, "close-to-open");
}

/// A client keeps its names for as long as the directory's change attribute stays the same.
#[apply(in_virtual_time)]
async fn change_attribute_changes_when_an_expiry_reveals_a_hidden_change() {
    let bench = bench(Consistency::Scratch).await;
    *bench.upstream.concurrent_rename.lock().unwrap() = Some(("9", "moved"));
    let change = async || bench.cached.attributes(&superuser(), &bench.root).await.unwrap().change;
    let (removal, _) = bench.cached.remove(&superuser(), &bench.root, b"0", false).await.unwrap();
    assert!(bench.lookup("9").await.is_ok() && change().await == removal.after);
    sleep(Duration::from_millis(1)).await;
    bench.cached.expire_metadata();
    sleep(Duration::from_millis(1)).await;
    assert_eq!(bench.lookup("9").await.err(), MISSING);
    assert_ne!(change().await, removal.after);
}

#[apply(in_virtual_time)]
async fn opens_in_a_busy_directory_still_share_a_revalidation() {
    let bench = bench(Consistency::OneSecond).await;
    for number in 0..4 {
        remove(&bench, &number.to_string()).await;
        sleep(Duration::from_millis(1500)).await;
        bench.open("9").await.unwrap();
        bench.upstream.take_calls();
        bench.open("9").await.unwrap();
        assert_eq!(bench.calls(), 0, "after removal {number}");
    }
}

#[apply(in_virtual_time)]
async fn each_append_costs_a_revalidation_and_a_write_under_read_mostly() {
    let policy = forebay_cache::Policy::preset(Consistency::Scratch);
    let lab = Lab::default().in_memory().cached(forebay_cache::CachedOptions { policy, ..Default::default() });
    lab.files().put("log", "");
    let running = lab.start().await;
    let (session, upstream) = (running.client("a").await, &running.upstreams[0]);
    let log = forebay_fixtures::value!(done(&session, at_then("data/log", [getfh()])).await, GetFh).handle;
    let append = async |at| {
        done(&session, vec![putfh(&log), open_fh("o", ACCESS_WRITE, 0), write(Stateid::CURRENT, at, "x")]).await;
    };
    append(0).await;
    upstream.take_calls();
    for at in 1..20 {
        sleep(Duration::from_millis(900)).await;
        append(at).await;
    }
    assert_eq!(upstream.take_calls(), [("lookup_attributes", 19), ("write", 19)].into());
}

#[apply(in_virtual_time)]
async fn cached_name_in_a_directory_that_has_changed_costs_a_revalidation_and_a_lookup() {
    let bench = bench(Consistency::CloseToOpen).await;
    bench.files.put("new", "");
    sleep(Duration::from_secs(3)).await;
    bench.lookup("1").await.unwrap();
    assert_eq!(bench.upstream.take_calls(), [("lookup", 1), ("lookup_attributes", 1)].into());
}

#[apply(in_virtual_time)]
async fn refresh_expires_permissions() {
    let (bench, user) = (bench(Consistency::Scratch).await, forebay_fixtures::user(1000));
    bench.cached.access(&user, &bench.root).await.unwrap();
    *bench.upstream.locked_out_uid.lock().unwrap() = Some(1000);
    sleep(Duration::from_secs(1)).await;
    bench.cached.access(&user, &bench.root).await.unwrap();
    bench.cached.expire_metadata();
    // Another user's revalidation finds the attributes unchanged.
    bench.cached.attributes(&superuser(), &bench.root).await.unwrap();
    assert_eq!(bench.cached.access(&user, &bench.root).await, Err(SourceError::Errno(libc::EACCES)));
}

#[apply(in_virtual_time)]
async fn rename_moves_a_dentry_unless_a_ctime_may_hide_its_replacement() {
    for (url, is_settled, is_moved) in
        [("nfs://filer/x", false, true), ("nfs3://filer/x", true, true), ("nfs3://filer/x", false, false)]
    {
        let bench = Bench::with_url(url, forebay_cache::CachedOptions::default()).await;
        bench.files.put("old", "");
        sleep(Duration::from_millis(if is_settled { 70_000 } else { 1_100 })).await;
        bench.cached.access(&superuser(), &bench.root).await.unwrap();
        bench.lookup("old").await.unwrap();
        crate::rename(&bench.cached, &superuser(), (&bench.root, b"old"), (&bench.root, b"new")).await.unwrap();
        assert_eq!(
            bench.cached.lookup_now(&superuser(), &bench.root, b"new").is_some(),
            is_moved,
            "{url}, settled: {is_settled}"
        );
    }
}
