//! READDIR while the directory changes.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    ops::ControlFlow,
    time::Duration,
};

use forebay_vfs::{EntryObject, FileKind, ObjectId};

use super::*;

/// Lists from `cookie` in steps of `step`; names with their cookies, in order.
fn list(export: &Export, mut cookie: u64, step: usize, want_files: bool) -> Vec<(String, u64)> {
    let source = &export.source;
    let mut all = Vec::new();
    loop {
        let mut taken = 0;
        let end = source.read_directory(&root(), &source.root(), cookie, usize::MAX, want_files, &mut |entry| {
            if taken == step {
                return ControlFlow::Break(());
            }
            assert!(entry.cookie > 2);
            assert_eq!(entry.file.is_some(), want_files);
            if let Some(Ok(object)) = &entry.file {
                let kind = match object {
                    EntryObject::Open(file) => file.kind(),
                    EntryObject::Told { attributes, .. } => attributes.kind,
                };
                assert_eq!(Some(kind), entry.kind);
            }
            taken += 1;
            cookie = entry.cookie;
            all.push((String::from_utf8(entry.name.to_vec()).expect("ours"), entry.cookie));
            ControlFlow::Continue(())
        });
        if end.expect("a directory") {
            return all;
        }
        assert!(taken > 0, "a step makes progress");
    }
}

#[test]
fn stable_entries_are_listed_once_while_the_directory_changes() {
    for (parent, want_files) in [("/var/tmp", false), ("/dev/shm", false), ("/var/tmp", true)] {
        let export = export_at(parent, LocalOptions::default());
        for n in 0..10_000 {
            fs::write(export.path(&format!("stable{n}")), b"").expect("space");
        }
        let stop = tokio_util::sync::CancellationToken::new();
        std::thread::scope(|scope| {
            // The scope waits for the thread, also after a failed assertion.
            let _stop = stop.drop_guard_ref();
            scope.spawn(|| {
                for n in (0..500).cycle().take_while(|_| !stop.is_cancelled()) {
                    let path = export.path(&format!("moving{n}"));
                    if fs::remove_file(&path).is_err() {
                        fs::write(&path, b"").expect("space");
                    }
                }
            });
            for step in [7, 100, 1_000] {
                let mut counts: HashMap<String, u32> = HashMap::new();
                for (name, _) in list(&export, 0, step, want_files) {
                    *counts.entry(name).or_default() += 1;
                }
                let stable = (0..10_000).all(|n| counts.get(&format!("stable{n}")) == Some(&1));
                assert!(stable, "{parent} in steps of {step}");
            }
        });
    }
}

#[test]
fn listing_resumes_from_any_cookie_even_after_a_restart() {
    on_each(|export| {
        for n in 0..2_000 {
            fs::write(export.path(&format!("f{n}")), b"").expect("space");
        }
        let all = list(export, 0, usize::MAX, false);
        assert_eq!(all.len(), 2_000);
        let restarted = LocalSource::open(export.directory.path(), LocalOptions::default()).expect("there");
        for start in [0, 1, 999, 1_500, 1_998, 1_999] {
            let rest = list(export, all[start].1, 33, false);
            assert_eq!(rest[..], all[start + 1..], "from {start}");
            let mut names = Vec::new();
            let root_dir = restarted.root();
            let end = restarted.read_directory(&root(), &root_dir, all[start].1, usize::MAX, false, &mut |entry| {
                names.push((String::from_utf8(entry.name.to_vec()).expect("ours"), entry.cookie));
                ControlFlow::Continue(())
            });
            assert_eq!(end, Ok(true));
            assert_eq!(names[..], all[start + 1..], "restarted, from {start}");
        }
        for cookie in [1, 2] {
            let bad = export
                .source
                .read_directory(&root(), &export.source.root(), cookie, 1, false, &mut |_| ControlFlow::Continue(()));
            assert_eq!(bad, Err(errno(libc::EINVAL)));
        }
        for cookie in [u64::MAX, 1 << 63, (1 << 63) + 2, 3] {
            let any = export
                .source
                .read_directory(&root(), &export.source.root(), cookie, 10, false, &mut |_| ControlFlow::Continue(()));
            assert!(!matches!(any, Err(SourceError::BadHandle)), "no panic: {any:?}");
        }
    });
}

#[test]
fn max_entries_and_empty_directories() {
    on_each(|export| {
        let source = &export.source;
        let mut count = 0;
        let mut counting = |_: forebay_vfs::DirectoryEntry<_>| {
            count += 1;
            ControlFlow::Continue(())
        };
        assert_eq!(source.read_directory(&root(), &source.root(), 0, 10, true, &mut counting), Ok(true));
        for n in 0..5 {
            export.file(&root(), &format!("f{n}"));
        }
        assert_eq!(source.read_directory(&root(), &source.root(), 0, 3, true, &mut counting), Ok(false));
        assert_eq!(source.read_directory(&root(), &source.root(), 0, 0, true, &mut counting), Ok(false));
        assert_eq!(count, 3);
        let file = export.file(&root(), "x");
        assert_eq!(file.kind(), FileKind::Regular);
        let refused = source.read_directory(&root(), &file, 0, 1, false, &mut |_| ControlFlow::Continue(()));
        assert_eq!(refused, Err(errno(libc::ENOTDIR)));
    });
}

#[test]
fn entry_handle_and_attributes_match_during_renames() {
    on_each(|export| {
        let source = &export.source;
        let path = export.directory.path();
        for name in ["a", "b"] {
            std::fs::write(path.join(name), name).expect("writable");
        }
        let stop = std::sync::atomic::AtomicBool::new(false);
        let relaxed = std::sync::atomic::Ordering::Relaxed;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(relaxed) {
                    for (from, to) in [("a", "t"), ("b", "a"), ("t", "b")] {
                        std::fs::rename(path.join(from), path.join(to)).expect("there");
                    }
                    // Leave the directory unchanged now and then, so that the fast path is taken.
                    std::thread::sleep(std::time::Duration::from_micros(300));
                }
            });
            let mut quick = 0;
            for _ in 0..4000 {
                source
                    .read_directory(&root(), &source.root(), 0, 10, true, &mut |entry| {
                        if let Some(Ok(EntryObject::Told { id, attributes })) = entry.file {
                            let file = source.resolve(id.fsid, &id.handle).expect("never removed");
                            let now = source.attributes(&file).expect("there");
                            assert_eq!((now.fileid, now.size), (attributes.fileid, attributes.size));
                            quick += 1;
                        }
                        ControlFlow::Continue(())
                    })
                    .expect("a directory");
            }
            stop.store(true, relaxed);
            eprintln!("{quick} entries told without opening them");
        });
    });
}

/// Maps the names of one listing to their IDs and sizes.
fn objects(source: &LocalSource) -> BTreeMap<Vec<u8>, (ObjectId, u64)> {
    let mut all = BTreeMap::new();
    let end = source.read_directory(&root(), &source.root(), 0, usize::MAX, true, &mut |entry| {
        let object = match entry.file.expect("requested").expect("there") {
            EntryObject::Told { id, attributes } => (id, attributes.size),
            EntryObject::Open(file) => (file.id(), source.attributes(&file).expect("there").size),
        };
        all.insert(entry.name.to_vec(), object);
        ControlFlow::Continue(())
    });
    assert_eq!(end, Ok(true));
    all
}

#[test]
fn repeated_listings_match_a_fresh_listing() {
    on_each(|export| {
        let mut random = fastrand::Rng::with_seed(1);
        let mut below = |limit: u64| random.u64(..limit);
        for step in 0..120 {
            let path = |number: u64| export.path(&format!("entry{number}"));
            let (one, other) = (path(below(12)), path(below(12)));
            match below(5) {
                0 => drop(fs::remove_file(&one)),
                // A new inode, most often with the number of one that is gone.
                1 => drop(fs::remove_file(&one).and_then(|()| fs::write(&one, vec![0; below(99) as usize]))),
                2 => drop(fs::rename(&one, &other)),
                3 => drop(fs::hard_link(&one, &other)),
                _ => fs::write(&one, vec![0; below(99) as usize]).expect("space"),
            }
            if below(3) == 0 {
                // Let a coarse clock advance, so that listings are cached.
                std::thread::sleep(Duration::from_millis(12));
            }
            let fresh = LocalSource::open(export.directory.path(), LocalOptions::default()).expect("tests run as root");
            let expected = objects(&fresh);
            for time in 0..2 {
                assert_eq!(objects(&export.source), expected, "step {step}, listing {time}");
            }
        }
    });
}
