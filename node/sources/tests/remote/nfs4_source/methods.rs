//! Tests of each method of the source trait.

use std::{os::unix::fs::PermissionsExt, time::Duration};

use bytes::Bytes;
use forebay_sources::counters::Kind;
use forebay_vfs::{
    Credentials, FileKind, NewObject, SeekWhat, SetAttributes, SetTime, SourceError, Time, XattrSet,
    remote::{LookupOptions, LookupTarget, Purpose, RemoteSource, RequestContext, SourceCalls as _},
};

use crate::{
    common::{HANG_TIMEOUT, Lab, eventually},
    nfs4_source::{Bench, user},
};

const ENOENT: SourceError = SourceError::Errno(libc::ENOENT);
const EEXIST: SourceError = SourceError::Errno(libc::EEXIST);

fn name(dir: forebay_vfs::ObjectId, name: &str) -> LookupTarget {
    LookupTarget::Name(dir, Bytes::copy_from_slice(name.as_bytes()))
}

/// Test data in which the bytes depend on their offset.
pub use forebay_fixtures::model::pattern;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookup_returns_attributes_access_and_data_in_one_round_trip() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), b"hello").unwrap();
    let (root, by) = (bench.root().await, user(0));
    let before = bench.source.counters().snapshot().round_trips;
    let want = LookupOptions { access: true, read: 100, open: false, recalls: false };
    let result = bench.source.lookup_attributes(&by, &name(root, "file"), want).await.unwrap();
    assert_eq!(bench.source.counters().snapshot().round_trips, before + 1);
    assert_eq!(result.directory.unwrap().kind, FileKind::Directory);
    let object = result.object.unwrap();
    assert_eq!((object.attributes.size, object.attributes.kind), (5, FileKind::Regular));
    assert!(object.access.unwrap().read && object.access.unwrap().write);
    let data = object.data.unwrap();
    assert_eq!((&data.bytes[..], data.eof), (&b"hello"[..], true));
    let again = bench.source.lookup_attributes(&by, &LookupTarget::Object(object.id), want).await.unwrap();
    assert_eq!(again.object.unwrap().data.unwrap().bytes, data.bytes);
    let none = bench.source.lookup_attributes(&by, &name(root, "none"), want).await.unwrap();
    assert_eq!((none.directory.is_some(), none.object.unwrap_err()), (true, ENOENT));
    // The piggybacked READ fails on a directory without affecting the other results.
    let dir = bench.source.lookup_attributes(&by, &LookupTarget::Object(root), want).await.unwrap().object.unwrap();
    assert_eq!((dir.data, dir.access.unwrap().execute), (None, true));
    let up = bench.source.parent(&by, &root).await;
    assert!(up.is_ok(), "{up:?}");
    let space = bench.source.space(&by, &root).await.unwrap();
    assert!(space.space_total > 0 && space.name_max == 255);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_are_listed_across_pages_and_up_to_the_limit() {
    let bench = Bench::new().await;
    let expected: Vec<Bytes> = (0..6000).map(|number| format!("{number:0250}").into()).collect();
    for name in &expected {
        std::fs::write(bench.lab.path(std::str::from_utf8(name).unwrap()), "").unwrap();
    }
    let (root, by) = (bench.root().await, user(0));
    let before = bench.source.counters().snapshot().round_trips;
    let mut names = bench.source.list_names(&by, &root, usize::MAX).await.unwrap();
    assert!(bench.source.counters().snapshot().round_trips > before + 1, "the names fit into one page");
    names.sort();
    assert!(names == expected, "{} names", names.len());
    assert_eq!(bench.source.list_names(&by, &root, 7).await.unwrap().len(), 7);
}

/// Another machine may remove a file that one of our clients has open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_open_file_stays_readable_after_removal() {
    let bench = Bench::new().await;
    let data = pattern(300_000);
    for file in ["kept", "gone"] {
        std::fs::write(bench.lab.path(file), &data).unwrap();
    }
    let (root, by) = (bench.root().await, user(0));
    let (retained, gone) = (bench.find(&by, root, "kept").await, bench.find(&by, root, "gone").await);
    let open = bench.source.keep_open(&by, &retained).await.unwrap().expect("NFSv4 has opens");
    let another = bench.source.keep_open(&by, &retained).await.unwrap();
    for file in [&b"kept"[..], b"gone"] {
        bench.source.remove(&by, &root, file).await.unwrap();
    }
    drop(another);
    let read = bench.source.read(&by, &retained, 0, 1 << 20).await.unwrap();
    assert!(read.data.bytes == data, "{} bytes", read.data.bytes.len());
    assert_eq!(read.attributes.links, 0, "a removed file has no links");
    assert_eq!(bench.source.read(&by, &gone, 0, 10).await.unwrap_err(), SourceError::Stale);
    drop(open);
    // The CLOSE is sent in the background.
    let begun = std::time::Instant::now();
    while bench.source.read(&by, &retained, 0, 10).await.is_ok() {
        assert!(begun.elapsed() < HANG_TIMEOUT, "the file was never closed");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_to_write_distinguishes_rofs_from_access_denied() {
    let forbidden = SourceError::Errno(libc::EACCES);
    for (read_only, expected) in [(false, Err(forbidden)), (true, Err(SourceError::Errno(libc::EROFS)))] {
        let options = forebay_server::files::ExportOptions { read_only, ..crate::common::no_squash() };
        let lab = Lab::new(vec![("/data", options)]);
        std::fs::write(lab.path("file"), "x").unwrap();
        let bench = Bench::with(lab, |_| ()).await;
        let file = bench.find(&user(0), bench.root().await, "file").await;
        assert_eq!(bench.source.open_to_write(&user(1000), &file).await, expected, "{read_only}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_commit_and_read_work_with_any_session_limits() {
    let small = |options: &mut forebay_sources::nfs4::Nfs4Options| {
        (options.io_max, options.operations, options.slots, options.connections) = (16 << 10, 8, 3, 2);
    };
    for bench in [Bench::new().await, Bench::with(Lab::default(), small).await] {
        let (root, by, data) = (bench.root().await, user(0), Bytes::from(pattern((1 << 20) + 12_345)));
        let set = SetAttributes { mode: Some(0o640), ..SetAttributes::default() };
        let made = bench.source.create(&by, &root, b"file", true, &set).await.unwrap();
        assert!(made.created && made.directory.before != made.directory.after);
        assert_eq!((made.object.attributes.mode, made.object.attributes.kind), (0o640, FileKind::Regular));
        let file = made.object.id;
        let (mut offset, mut verifier) = (0, None);
        while offset < data.len() {
            let end = (offset + (1 << 20)).min(data.len());
            let written = bench.source.write(&by, &file, offset as u64, data.slice(offset..end), false).await.unwrap();
            assert!(written.count > 0);
            offset += written.count as usize;
            assert_eq!(written.changed.attributes.size, offset as u64);
            assert_eq!(*verifier.get_or_insert(written.verifier), written.verifier);
        }
        let committed = bench.source.commit(&by, &file).await.unwrap();
        assert_eq!(Some(committed.verifier), verifier);
        assert_eq!(std::fs::read(bench.lab.path("file")).unwrap(), data);
        for (offset, count) in
            [(0_usize, 1 << 20), (0, 10), (4096, 65_536), (777, 300_001), (1 << 20, 1 << 20), (2 << 20, 9)]
        {
            let read = bench.source.read(&by, &file, offset as u64, count).await.unwrap();
            let expected = data.get(offset..(offset + count as usize).min(data.len())).unwrap_or_default();
            assert_eq!(read.data.bytes, expected, "{offset}+{count}");
            assert_eq!(read.data.eof, offset + count as usize >= data.len(), "{offset}+{count}");
            assert_eq!(read.attributes.size, data.len() as u64);
        }
        let stable = bench.source.write(&by, &file, 0, Bytes::from_static(b"x"), true).await.unwrap();
        assert!(stable.stable && stable.changed.before.is_some());
        assert_ne!(stable.changed.before, Some(stable.changed.attributes.change));
        bench.source.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_link_rename_and_remove_work() {
    let bench = Bench::new().await;
    let (root, by, source) = (bench.root().await, user(0), &bench.source);
    let set = SetAttributes { mode: Some(0o755), ..SetAttributes::default() };
    let dir = source.make(&by, &root, b"dir", &NewObject::Directory, &set).await.unwrap();
    assert!(dir.created && dir.object.attributes.kind == FileKind::Directory);
    assert_eq!(dir.directory.attributes.as_ref().unwrap().change, dir.directory.after);
    assert_eq!(source.make(&by, &root, b"dir", &NewObject::Directory, &set).await.unwrap_err(), EEXIST);
    let link = NewObject::Symlink { target: Bytes::from_static(b"dir/x") };
    let made = source.make(&by, &root, b"link", &link, &SetAttributes::default()).await.unwrap();
    assert_eq!(source.read_link(&by, &made.object.id).await.unwrap(), "dir/x");
    let fifo = source.make(&by, &root, b"fifo", &NewObject::Fifo, &set).await.unwrap();
    assert_eq!(fifo.object.attributes.kind, FileKind::Fifo);

    let file = source.create(&by, &root, b"file", true, &set).await.unwrap();
    assert_eq!(source.create(&by, &root, b"file", true, &set).await.unwrap_err(), EEXIST);
    let same = source.create(&by, &root, b"file", false, &set).await.unwrap();
    assert_eq!((same.created, same.object.id), (false, file.object.id));
    let other = source.create(&by, &root, b"dir", false, &set).await.unwrap();
    assert_eq!((other.created, other.object.attributes.kind), (false, FileKind::Directory));

    let linked = source.link(&by, &file.object.id, &dir.object.id, b"again").await.unwrap();
    assert_ne!(linked.before, linked.after);
    assert_eq!(bench.find(&by, dir.object.id, "again").await, file.object.id);
    let (from, to) = source.rename(&by, (&root, b"file"), (&dir.object.id, b"moved")).await.unwrap();
    assert!(from.attributes.is_some() && to.attributes.unwrap().change == to.after);
    assert_eq!(bench.find(&by, dir.object.id, "moved").await, file.object.id);
    let full = source.remove(&by, &root, b"dir").await.unwrap_err();
    assert_eq!(full, SourceError::Errno(libc::ENOTEMPTY));
    for (dir, name) in [(dir.object.id, &b"moved"[..]), (dir.object.id, b"again"), (root, b"dir"), (root, b"fifo")] {
        source.remove(&by, &dir, name).await.unwrap();
    }
    assert_eq!(source.remove(&by, &root, b"dir").await.unwrap_err(), ENOENT);
    let gone =
        source.lookup_attributes(&by, &LookupTarget::Object(file.object.id), LookupOptions::default()).await.unwrap();
    assert_eq!(gone.object.unwrap_err(), SourceError::Stale);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setattr_and_create_set_attributes_and_times() {
    let bench = Bench::new().await;
    let (root, by, source) = (bench.root().await, user(0), &bench.source);
    let made = source.create(&by, &root, b"file", true, &SetAttributes::default()).await.unwrap();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() as i64;
    let attributes = made.object.attributes;
    assert!(
        (attributes.modified.seconds - now).abs() < 60 && (attributes.accessed.seconds - now).abs() < 60,
        "{attributes:?}"
    );
    let time = Time { seconds: 1_000_000, nanoseconds: 7 };
    let set = SetAttributes {
        size: Some(100),
        mode: Some(0o600),
        umask: None,
        uid: Some(7),
        gid: Some(8),
        accessed: Some(SetTime::Now),
        modified: Some(SetTime::To(time)),
    };
    let changed = source.set_attributes(&by, &made.object.id, &set).await.unwrap();
    let attrs = changed.attributes;
    assert_eq!((attrs.size, attrs.mode, attrs.uid, attrs.gid, attrs.modified), (100, 0o600, 7, 8, time));
    assert_eq!(changed.before, Some(attributes.change));
    let late = SetAttributes { modified: Some(SetTime::To(time)), mode: Some(0o644), ..SetAttributes::default() };
    let made = source.create(&by, &root, b"late", true, &late).await.unwrap();
    assert_eq!(made.object.attributes.modified, time);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readdir_returns_pages_with_filehandles_and_attributes() {
    let bench = Bench::new().await;
    let expected: Vec<_> = (0..500).map(|number| format!("file{number:03}")).collect();
    for name in &expected {
        std::fs::write(bench.lab.path(name), name).unwrap();
    }
    let (root, by) = (bench.root().await, user(0));
    let (mut names, mut cookie, mut verifier, mut pages) = (Vec::new(), 0, 0, 0);
    loop {
        let page = bench.source.read_directory(&by, &root, cookie, verifier, 16 << 10).await.unwrap();
        pages += 1;
        assert_eq!(page.directory.kind, FileKind::Directory);
        for entry in &page.entries {
            let object = entry.object.as_ref().unwrap();
            assert_eq!((object.attributes.size, object.attributes.kind), (7, FileKind::Regular));
            names.push(String::from_utf8(entry.name.to_vec()).unwrap());
        }
        cookie = page.entries.last().map_or(cookie, |entry| entry.cookie);
        verifier = page.verifier;
        if page.eof {
            break;
        }
    }
    names.sort();
    assert_eq!(names, expected);
    assert!(pages > 5, "{pages}");
    let object = bench.find(&by, root, "file007").await;
    let entry = bench.source.read_directory(&by, &root, 0, 0, 1 << 20).await.unwrap();
    let listed_entry = entry.entries.iter().find(|entry| entry.name == "file007").unwrap();
    assert_eq!(listed_entry.object.as_ref().unwrap().id, object);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seek_allocate_and_xattrs_require_minor_version_2() {
    let bench = Bench::new().await;
    let (root, by, source) = (bench.root().await, user(0), &bench.source);
    let file = source.create(&by, &root, b"file", true, &SetAttributes::default()).await.unwrap().object.id;
    source.write(&by, &file, 1 << 20, Bytes::from_static(b"end"), false).await.unwrap();
    assert_eq!(source.seek(&by, &file, 0, SeekWhat::Hole).await.unwrap(), Some(0));
    assert_eq!(source.seek(&by, &file, 0, SeekWhat::Data).await.unwrap(), Some(1 << 20));
    assert_eq!(source.seek(&by, &file, 9 << 20, SeekWhat::Data).await.unwrap(), None);
    let changed = source.allocate(&by, &file, 0, 2 << 20, false).await.unwrap();
    assert_eq!(changed.attributes.size, 2 << 20);
    source.allocate(&by, &file, 1 << 20, 1 << 20, true).await.unwrap();
    assert_eq!(&source.read(&by, &file, 1 << 20, 3).await.unwrap().data.bytes[..], b"\0\0\0");

    let value = Bytes::from_static(b"value");
    source.xattr_set(&by, &file, b"one", &value, XattrSet::Create).await.unwrap();
    let twice = source.xattr_set(&by, &file, b"one", &value, XattrSet::Create).await.unwrap_err();
    assert_eq!(twice, EEXIST);
    source.xattr_set(&by, &file, b"two", &value, XattrSet::Either).await.unwrap();
    assert_eq!(source.xattr_get(&by, &file, b"one").await.unwrap(), value);
    let mut names = source.xattr_list(&by, &file).await.unwrap();
    names.sort();
    assert_eq!(names, ["one", "two"]);
    source.xattr_remove(&by, &file, b"one").await.unwrap();
    assert_eq!(source.xattr_get(&by, &file, b"one").await.unwrap_err(), SourceError::Errno(libc::ENODATA));

    let old = Bench::with(Lab::default(), |options| options.minor_versions = vec![1]).await;
    let root = old.root().await;
    let file = old.source.create(&by, &root, b"file", true, &SetAttributes::default()).await.unwrap().object.id;
    assert_eq!(old.source.seek(&by, &file, 0, SeekWhat::Data).await.unwrap_err(), SourceError::UNSUPPORTED);
    assert_eq!(old.source.xattr_list(&by, &file).await.unwrap_err(), SourceError::UNSUPPORTED);
    assert_eq!(old.source.allocate(&by, &file, 0, 1, false).await.unwrap_err(), SourceError::UNSUPPORTED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_checks_permissions_of_calling_user() {
    let bench = Bench::new().await;
    let (root, source) = (bench.root().await, &bench.source);
    std::fs::set_permissions(bench.lab.path(""), std::fs::Permissions::from_mode(0o777)).unwrap();
    let made = source
        .create(&user(1000), &root, b"mine", true, &SetAttributes { mode: Some(0o600), ..Default::default() })
        .await
        .unwrap();
    assert_eq!((made.object.attributes.uid, made.object.attributes.gid), (1000, 1000));
    source.write(&user(1000), &made.object.id, 0, Bytes::from_static(b"secret"), false).await.unwrap();
    let denied = source.read(&user(1001), &made.object.id, 0, 10).await.unwrap_err();
    assert_eq!(denied, SourceError::Errno(libc::EACCES));
    let result = source
        .lookup_attributes(
            &user(1001),
            &LookupTarget::Object(made.object.id),
            LookupOptions { access: true, read: 10, open: false, recalls: false },
        )
        .await
        .unwrap();
    let object = result.object.unwrap();
    assert_eq!((object.access.unwrap().read, object.data), (false, None));
    source
        .set_attributes(
            &user(0),
            &made.object.id,
            &SetAttributes { gid: Some(2000), mode: Some(0o640), ..Default::default() },
        )
        .await
        .unwrap();
    let member = RequestContext { user: Credentials::new(1001, 1001, [5, 2000]), purpose: Purpose::Ahead };
    assert_eq!(source.read(&member, &made.object.id, 0, 10).await.unwrap().data.bytes, "secret");
    let refused = source.write(&member, &made.object.id, 0, Bytes::from_static(b"x"), false).await.unwrap_err();
    assert_eq!(refused, SourceError::Errno(libc::EACCES));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_reply_pins_little_more_memory_than_its_data() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), pattern(1 << 20)).unwrap();
    let (root, by) = (bench.root().await, user(0));
    let file = bench.find(&by, root, "file").await;
    let read = bench.source.read(&by, &file, 0, 1 << 20).await.unwrap();
    assert_eq!(read.data.bytes.len(), 1 << 20);
    // A sole owner can take over the allocation, whose capacity is the memory that the reply pins.
    let mut owned = read.data.bytes.try_into_mut().unwrap();
    let spare = owned.try_reclaim(owned.len() + (8 << 10));
    assert!(!spare, "more than 8 KiB allocated beyond the data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_errors_and_bytes_are_counted() {
    let bench = Bench::new().await;
    std::fs::write(bench.lab.path("file"), b"12345").unwrap();
    let (root, by) = (bench.root().await, user(0));
    let file = bench.find(&by, root, "file").await;
    bench.source.read(&by, &file, 0, 5).await.unwrap();
    let _ = bench.source.read_link(&by, &file).await.unwrap_err();
    let snapshot = bench.source.counters().snapshot();
    assert_eq!((snapshot.kind(Kind::Read).calls, snapshot.kind(Kind::Read).errors), (1, 0));
    assert_eq!((snapshot.kind(Kind::ReadLink).calls, snapshot.kind(Kind::ReadLink).errors), (1, 1));
    assert_eq!(snapshot.read_bytes, 5);
    assert!(snapshot.up && snapshot.kind(Kind::Read).rtt > Duration::ZERO);
    eventually("four connections", || bench.source.counters().snapshot().connections == 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relink_reports_the_file_in_the_same_round_trip_and_outlives_a_stale_one() {
    use forebay_vfs::remote::relink::{Known, Relink};
    let bench = Bench::new().await;
    std::fs::create_dir(bench.lab.path("dir")).unwrap();
    ["f", "other"].into_iter().for_each(|name| std::fs::write(bench.lab.path(name), b"data").unwrap());
    let (root, by, source) = (bench.root().await, user(0), &bench.source);
    let find =
        async |it| source.lookup_attributes(&by, &name(root, it), LookupOptions::default()).await.unwrap().object;
    let (file, dir) = (find("f").await.unwrap(), find("dir").await.unwrap().id);
    let mut change = file.attributes.change;
    for (how, links) in [
        (Relink::Link { file: &file.id, to: (&root, b"g") }, Some(2)),
        (
            Relink::Rename { from: (&root, b"g"), to: (&root, b"h"), known: [Known::Is(&file.id), Known::Nothing] },
            Some(2),
        ),
        (
            Relink::Rename { from: (&root, b"h"), to: (&dir, b"h"), known: [Known::Is(&file.id), Known::Nothing] },
            Some(2),
        ),
        (Relink::Remove { from: (&dir, b"h"), known: Known::Is(&file.id) }, Some(1)),
    ] {
        let before = source.counters().snapshot().round_trips;
        let done = source.relink(&by, how, Some(&file.id)).await.unwrap();
        assert_eq!(source.counters().snapshot().round_trips, before + 1, "{how:?}");
        assert!(done.directories.0.attributes.is_some() && done.directories.1.attributes.is_some(), "{how:?}");
        let wcc = done.file.unwrap();
        assert_eq!((wcc.before, Some(wcc.attributes.links)), (Some(change), links), "{how:?}");
        change = wcc.attributes.change;
    }
    for refuted in [
        Relink::Remove { from: (&root, b"other"), known: Known::Is(&file.id) },
        Relink::Remove { from: (&root, b"missing"), known: Known::Is(&file.id) },
        Relink::Rename {
            from: (&root, b"f"),
            to: (&root, b"other"),
            known: [Known::Is(&file.id), Known::MissingAt(1)],
        },
    ] {
        assert_eq!(source.relink(&by, refuted, Some(&file.id)).await.err(), Some(SourceError::NOT_SAME), "{refuted:?}");
    }
    source
        .relink(&by, Relink::Remove { from: (&root, b"f"), known: Known::Is(&file.id) }, Some(&file.id))
        .await
        .unwrap();
    let how = Relink::Rename { from: (&root, b"other"), to: (&root, b"f"), known: [Known::Nothing; 2] };
    source.relink(&by, how, Some(&file.id)).await.unwrap();
    assert_eq!((find("f").await.is_ok(), find("other").await.unwrap_err()), (true, ENOENT));
}
