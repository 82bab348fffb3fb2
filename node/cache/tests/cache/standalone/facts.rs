//! Link targets, ACLs, extended attributes and holes are cached for each version of an object.

use std::{ops::ControlFlow, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use forebay_cache::{CachedVolume, Consistency};
use forebay_fixtures::{apply, model::Content, superuser, user};
use forebay_vfs::{
    SeekWhat, SourceError, XattrSet,
    volume::{Object, Use, Volume},
};
use tokio::time::sleep;

use crate::standalone::Bench;

const NONE: Result<Bytes, SourceError> = Err(SourceError::Errno(libc::ENODATA));

async fn with_file() -> Bench {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.put("file", vec![1; 1 << 20]);
    bench.settle().await;
    bench
}

#[apply(in_virtual_time)]
async fn each_fact_is_fetched_once_even_if_it_is_none_or_unsupported() {
    let (bench, who) = (with_file().await, superuser());
    let (file, volume) = (bench.open("file").await.unwrap(), CachedVolume(bench.cached.clone()));
    let object: std::sync::Arc<dyn Object> = file.clone();
    for is_cached in [false, true] {
        bench.upstream.take_calls();
        assert_eq!(
            CachedVolume(bench.cached.clone())
                .xattr_get(&who, &(file.clone() as _), b"tag", Use::Attributes.now())
                .await,
            NONE
        );
        assert_eq!(
            CachedVolume(bench.cached.clone()).xattr_list(&who, &(file.clone() as _), Use::Attributes.now()).await,
            Ok(Vec::new())
        );
        assert_eq!(bench.cached.seek(&who, &file, 0, SeekWhat::Hole).await, Ok(Some(1 << 20)));
        assert_eq!(volume.acl(&who, &object, Use::Attributes.now()).await, Err(SourceError::UNSUPPORTED));
        assert_eq!(bench.calls() == 0, is_cached);
    }
}

#[apply(in_virtual_time)]
async fn extended_attribute_follows_changes_through_the_cache_and_at_the_source() {
    let (bench, who) = (with_file().await, superuser());
    let file = bench.open("file").await.unwrap();
    let at_source = bench
        .files
        .0
        .lookup(&who, &bench.files.0.root(&who).await.unwrap(), b"file", Use::Exact.now())
        .await
        .unwrap()
        .object;
    for value in ["one", "two"].map(Bytes::from) {
        bench.cached.xattr_set(&who, &file, b"tag", &value, XattrSet::Either).await.unwrap();
        assert_eq!(
            CachedVolume(bench.cached.clone())
                .xattr_get(&who, &(file.clone() as _), b"tag", Use::Attributes.now())
                .await,
            Ok(value)
        );
    }
    bench.settle().await;
    bench.open("file").await.unwrap();
    assert_eq!(
        CachedVolume(bench.cached.clone()).xattr_get(&who, &(file.clone() as _), b"tag", Use::Attributes.now()).await,
        Ok("two".into())
    );
    bench.files.0.xattr_remove(&who, &at_source, b"tag").await.unwrap();
    bench.open("file").await.unwrap();
    assert_eq!(
        CachedVolume(bench.cached.clone()).xattr_get(&who, &(file.clone() as _), b"tag", Use::Attributes.now()).await,
        NONE
    );
}

#[apply(in_virtual_time)]
async fn extended_attribute_is_served_only_to_a_user_who_has_read_it_and_may_still_read() {
    let bench = with_file().await;
    let file = bench.open("file").await.unwrap();
    let asks = async |uid| {
        bench.upstream.take_calls();
        CachedVolume(bench.cached.clone())
            .xattr_list(&user(uid), &(file.clone() as _), Use::Attributes.now())
            .await
            .unwrap();
        bench.upstream.take_calls().contains_key("listxattrs")
    };
    assert_eq!([asks(1).await, asks(2).await, asks(1).await, asks(2).await], [true, true, false, false]);
    sleep(Duration::from_secs(100)).await;
    bench.open_as(&user(1), "file").await.unwrap();
    assert_eq!([asks(1).await, asks(2).await], [false, true]);
}

#[apply(in_virtual_time)]
async fn sparse_file_keeps_its_holes_while_its_change_attribute_moves() {
    let bench = Bench::new(Consistency::CloseToOpen).await;
    bench.files.create("image", Content::File { size: 1 << 30, extents: Default::default() });
    let file = bench.open("image").await.unwrap();
    sleep(Duration::from_millis(100)).await;
    bench.files.chmod("image", 0o600);
    assert_eq!(bench.cached.seek(&superuser(), &file, 0, SeekWhat::Hole).await, Ok(Some(0)));
}

#[apply(in_virtual_time)]
async fn listing_of_links_waits_for_few_of_their_targets() {
    const LINKS: u32 = 300;
    let (bench, round_trip) = (Bench::new(Consistency::CloseToOpen).await, Duration::from_millis(20));
    (0..LINKS).for_each(|number| bench.files.create(&number.to_string(), Content::Symlink("target".into())));
    bench.settle().await;
    let mut names = Vec::new();
    let mut sink = |entry: forebay_vfs::DirectoryEntry<_>| {
        names.push(String::from_utf8(entry.name.to_vec()).unwrap());
        ControlFlow::Continue(())
    };
    bench.cached.read_directory(&superuser(), &bench.root, 0, (1_000, 1 << 20), true, &mut sink).await.unwrap();
    bench.upstream.delay_us.store(round_trip.as_micros() as u64, Relaxed);
    let began = tokio::time::Instant::now();
    for name in &names {
        let link = bench.lookup(name).await.unwrap();
        assert_eq!(bench.cached.read_link(&superuser(), &link).await.unwrap(), "target");
    }
    assert_eq!((names.len(), bench.upstream.take_calls()["readlink"]), (LINKS as usize, LINKS.into()));
    assert!(began.elapsed() < 25 * round_trip, "{:?}", began.elapsed());
}
