//! Repeated READDIR of a directory whose entries change in every possible way.

use std::{
    collections::BTreeMap,
    fs::{self, File, FileTimes, OpenOptions, Permissions},
    io::{Read, Write},
    ops::ControlFlow,
    os::{
        fd::AsFd,
        unix::fs::{PermissionsExt, chown, symlink},
    },
    path::Path,
    time::{Duration, SystemTime},
};

use forebay_vfs::{EntryObject, FileAttributes, ObjectId, SetAttributes};

use super::*;

type Listed = BTreeMap<String, (ObjectId, FileAttributes)>;
/// A change of the file at a path, or of what is beside it.
type Change = fn(&Export, &Path);

/// Lists the directory in steps, as a client does.
fn list(source: &LocalSource, cred: &Credentials) -> Listed {
    let (mut all, mut cookie, mut end) = (BTreeMap::new(), 0, false);
    while !end {
        let (mut taken, start) = (0, cookie);
        let mut take = |entry: forebay_vfs::DirectoryEntry<Arc<LocalFile>>| {
            if taken == 150 {
                return ControlFlow::Break(());
            }
            let object = match entry.file.expect("requested").expect("there") {
                EntryObject::Told { id, attributes } => (id, attributes),
                EntryObject::Open(file) => (file.id(), source.attributes(&file).expect("there")),
            };
            taken += 1;
            cookie = entry.cookie;
            let twice = all.insert(String::from_utf8(entry.name.to_vec()).expect("ours"), object);
            assert!(twice.is_none(), "each entry is listed once");
            ControlFlow::Continue(())
        };
        end = source.read_directory(cred, &source.root(), start, usize::MAX, true, &mut take).expect("a directory");
    }
    all
}

/// Lists the directory through a new source with empty caches.
fn list_uncached(export: &Export) -> Listed {
    let fresh = LocalSource::open(export.directory.path(), LocalOptions::default()).expect("tests run as root");
    list(&fresh, &root())
}

/// Compares two listings, except for change attributes, which differ between sources with coarse clocks.
fn assert_same(actual: &Listed, expected: &Listed, when: &str) {
    let plain = |listed: &Listed, name: &str| {
        listed.get(name).map(|(id, attributes)| (*id, FileAttributes { change: 0, ..attributes.clone() }))
    };
    for name in actual.keys().chain(expected.keys()) {
        assert_eq!(plain(actual, name), plain(expected, name), "{name} {when}");
    }
}

/// The number of entries that the next listing would serve from the cache.
fn cached_entries(source: &LocalSource) -> usize {
    let Some(queue) = source.watches.queue() else { return 0 };
    let (epoch, root) = (queue.catch_up(), source.root());
    let changed = crate::local::directory::stable_ctime(&root).expect("there").expect("quiet");
    let (mut position, mut count) = (0, 0);
    while let Some(batch) = source.readdir_cache.find(root.key, position, changed, epoch) {
        count += batch.entries.iter().filter(|entry| entry.watch.is_some_and(|watch| queue.is_armed(watch))).count();
        match batch.entries.last() {
            Some(last) if !batch.is_end => position = last.position,
            _ => break,
        }
    }
    count
}

fn list_repeatedly(source: &LocalSource) -> Listed {
    list(source, &root());
    list(source, &root());
    list(source, &root())
}

/// Creates files and waits until they are old enough to be watched. Cached listings no longer expire, so only an event
/// can invalidate them.
fn settled_files(export: &Export, count: usize) {
    export.source.readdir_cache.set_age_max(Duration::from_secs(3_600));
    for number in 0..count {
        fs::write(export.path(&format!("f{number}")), b"content").expect("space");
    }
    std::thread::sleep(Duration::from_millis(1_100));
}

#[test]
fn every_change_is_in_the_very_next_listing() {
    let change: &[(&str, Change)] = &[
        ("write", |_, file| OpenOptions::new().append(true).open(file).unwrap().write_all(b"more").unwrap()),
        ("truncate", |_, file| OpenOptions::new().write(true).open(file).unwrap().set_len(3).unwrap()),
        ("chmod", |_, file| fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap()),
        ("chown", |_, file| chown(file, Some(ALICE), Some(BOB)).unwrap()),
        ("times", |_, file| {
            let times = FileTimes::new().set_modified(SystemTime::UNIX_EPOCH);
            File::options().write(true).open(file).unwrap().set_times(times).unwrap();
        }),
        ("read", |_, file| assert_eq!(File::open(file).unwrap().read(&mut [0; 4]).unwrap(), 3)),
        ("another name", |export, file| fs::hard_link(file, export.path("d/link")).unwrap()),
        ("write by another name", |export, _| fs::write(export.path("d/link"), b"other content").unwrap()),
        ("rename of another name", |export, _| fs::rename(export.path("d/link"), export.path("d/name")).unwrap()),
        ("removal of another name", |export, _| fs::remove_file(export.path("d/name")).unwrap()),
        ("by handle", |export, file| {
            let (handle, _) = crate::local::sys::name_to_handle(
                File::open(file.parent().unwrap()).unwrap().as_fd(),
                std::ffi::CString::new(file.file_name().unwrap().as_encoded_bytes()).unwrap().as_c_str(),
            )
            .unwrap();
            // A second source, with its own descriptors and caches.
            let other = LocalSource::open(export.directory.path(), LocalOptions::default()).unwrap();
            let found = other.resolve(other.root().fsid(), &handle).unwrap();
            assert_eq!(other.write(&root(), &found, 100, b"far", false), Ok(3));
        }),
        ("another process", |_, file| {
            let status = std::process::Command::new("truncate").args(["-s", "4321"]).arg(file).status().unwrap();
            assert!(status.success());
        }),
        ("through the source", |export, _| {
            let file = export.source.lookup(&root(), &export.source.root(), b"f7").unwrap();
            let set = SetAttributes { mode: Some(0o640), size: Some(77), ..SetAttributes::default() };
            export.source.set_attributes(&root(), &file, &set, false).unwrap();
        }),
        ("new file", |export, _| fs::write(export.path("new"), b"").unwrap()),
        ("new file in a directory", |export, _| fs::write(export.path("d/new"), b"").unwrap()),
        ("rename", |export, _| fs::rename(export.path("new"), export.path("renamed")).unwrap()),
        ("replacement", |export, file| fs::rename(export.path("renamed"), file).unwrap()),
        ("removal", |_, file| fs::remove_file(file).unwrap()),
    ];
    on_each(|export| {
        fs::create_dir(export.path("d")).expect("new");
        settled_files(export, 300);
        symlink("f1", export.path("l")).expect("new");
        std::thread::sleep(Duration::from_millis(30));
        for (what, change) in change {
            let before = list_repeatedly(&export.source);
            assert!(
                cached_entries(&export.source) >= 250,
                "{what}: {} entries are in memory",
                cached_entries(&export.source)
            );
            assert_same(&before, &list_uncached(export), &format!("before {what}"));
            change(export, &export.path("f7"));
            let after = list(&export.source, &root());
            assert_same(&after, &list_uncached(export), &format!("after {what}"));
            assert!(after != before, "{what} is a change");
            for (name, (_, now)) in &after {
                let same =
                    before.get(name).is_none_or(|(_, then)| then.changed == now.changed || then.change != now.change);
                assert!(same, "{what} gives {name} another change attribute");
            }
            // A coarse clock must advance before the directory can be cached.
            std::thread::sleep(Duration::from_millis(30));
        }
    });
}

#[test]
fn overflowed_or_closed_inotify_queue_invalidates_cached_entries() {
    let export = export_at("/var/tmp", LocalOptions::default());
    settled_files(&export, 256);
    list_repeatedly(&export.source);
    assert_eq!(cached_entries(&export.source), 256);

    // Each round queues two events, the change and the end of the watch, until the queue overflows.
    let queue = export.source.watches.queue().expect("in use");
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap().trim().parse::<usize>().unwrap();
    let noise = export.path("f255");
    let dir = export.source.root();
    for _ in 0..=limit / 2 {
        queue.watch(dir.as_fd(), c"f255", false).expect("room");
        fs::set_permissions(&noise, Permissions::from_mode(0o600)).unwrap();
    }
    fs::write(export.path("f5"), b"nobody is told of this").unwrap();
    assert_same(&list(&export.source, &root()), &list_uncached(&export), "after an overflow");
    assert_eq!(cached_entries(&export.source), 0);

    // The next sweep discards the overflowed queue.
    export.source.release_deleted();
    assert!(export.source.watches.queue().is_none());
    std::thread::sleep(Duration::from_millis(1_100));
    list_repeatedly(&export.source);
    assert_eq!(cached_entries(&export.source), 256);

    export.source.release_deleted();
    export.source.release_deleted();
    assert!(export.source.watches.queue().is_none(), "no listing occurred between two sweeps");
    fs::write(export.path("f6"), b"nobody watches").unwrap();
    assert_same(&list(&export.source, &root()), &list_uncached(&export), "without a queue");
}

#[test]
fn changes_without_inotify_events_appear_within_a_second() {
    let export = export_at("/var/tmp", LocalOptions::default());
    settled_files(&export, 10);
    let file = File::options().read(true).write(true).open(export.path("f3")).unwrap();
    list_repeatedly(&export.source);
    assert_eq!(cached_entries(&export.source), 10);
    // SAFETY: a mapping of the file's first page, written within and unmapped before the file is closed.
    unsafe {
        let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        let page = libc::mmap(std::ptr::null_mut(), 4096, access, flags, std::os::fd::AsRawFd::as_raw_fd(&file), 0);
        assert_ne!(page, libc::MAP_FAILED);
        page.cast::<u8>().write_volatile(b'X');
        libc::munmap(page, 4096);
    }
    export.source.readdir_cache.set_age_max(crate::local::readdir_cache::AGE_MAX);
    std::thread::sleep(Duration::from_millis(1_050));
    assert_same(&list(&export.source, &root()), &list_uncached(&export), "after a second");
}

#[test]
fn cached_listing_requires_read_permission() {
    let export = export_at("/var/tmp", LocalOptions::default());
    settled_files(&export, 10);
    list_repeatedly(&export.source);
    assert_eq!(list(&export.source, &user(ALICE, &[])).len(), 10);
    for mode in [0o711, 0o700] {
        fs::set_permissions(export.directory.path(), Permissions::from_mode(mode)).unwrap();
        std::thread::sleep(Duration::from_millis(30));
        list_repeatedly(&export.source);
        assert!(cached_entries(&export.source) >= 10);
        let mut refuse = |_: forebay_vfs::DirectoryEntry<_>| panic!("an entry was returned");
        let result = export.source.read_directory(&user(ALICE, &[]), &export.source.root(), 0, 99, true, &mut refuse);
        assert_eq!(result, Err(errno(libc::EACCES)), "mode {mode:o}");
    }
}

#[test]
fn change_is_visible_despite_concurrent_listings() {
    let export = export_at("/var/tmp", LocalOptions::default());
    settled_files(&export, 700);
    let stop = std::sync::atomic::AtomicBool::new(false);
    let relaxed = std::sync::atomic::Ordering::Relaxed;
    let mut random = fastrand::Rng::with_seed(1);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !stop.load(relaxed) {
                    list(&export.source, &root());
                }
            });
        }
        let mut from_memory = 0;
        for size in 1..1_500 {
            let name = format!("f{}", random.u32(..700));
            from_memory += usize::from(cached_entries(&export.source) > 0);
            let file = File::options().write(true).open(export.path(&name)).unwrap();
            file.set_len(100 + size).unwrap();
            let listed_size = list(&export.source, &root())[&name].1.size;
            if listed_size != 100 + size {
                stop.store(true, relaxed);
                panic!("{name} has {listed_size} bytes and not {}", 100 + size);
            }
        }
        stop.store(true, relaxed);
        assert!(from_memory > 100, "{from_memory} listings had something in memory");
    });
}
