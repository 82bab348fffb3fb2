//! Atomicity of directory mutations: a client that receives an atomic change keeps its cached entries.

use std::{collections::BTreeSet, fs};

use forebay_vfs::remote::DirectoryChange;

use super::*;
use crate::local::{change_info::EntryChange, volume::with_name};

/// Makes a file as clients do.
fn make(export: &Export, name: &str) -> DirectoryChange {
    make_while(export, name, || {})
}

/// Like `make`, and runs `meanwhile` before the mutation completes.
fn make_while(export: &Export, name: &str, meanwhile: impl FnOnce()) -> DirectoryChange {
    let entry = (&export.source.root(), EntryChange::Created(name.as_bytes()));
    let make = || {
        export.file(&root(), name);
        meanwhile();
        Ok(())
    };
    with_name(&export.source, entry, make, |()| true).expect("a new name").1
}

fn change(export: &Export) -> u64 {
    export.source.attributes(&export.source.root()).expect("it is there").change
}

#[test]
fn change_info_is_atomic_without_concurrent_mutations() {
    on_each(|export| {
        let mut expected = make(export, "first").after;
        for number in 0..50 {
            let info = make(export, &format!("own {number}"));
            assert!(
                info.atomic && info.before == expected && info.after != expected,
                "{number}: {info:?}, expected before = {expected}"
            );
            expected = info.after;
        }
        assert!(!make_while(export, "a", || fs::write(export.path("foreign"), "").expect("writable")).atomic);
        assert!(!make_while(export, "b", || fs::remove_file(export.path("foreign")).expect("there")).atomic);
        let other = || assert!(!make(export, "of another client").atomic);
        assert!(!make_while(export, "c", other).atomic);
        let taken = with_name(
            &export.source,
            (&export.source.root(), EntryChange::Created(b"taken")),
            || {
                fs::write(export.path("taken"), "").expect("writable");
                Err::<(), _>(errno(libc::EEXIST))
            },
            |()| true,
        );
        assert_eq!(taken.map(drop), Err(errno(libc::EEXIST)));
        assert!(make(export, "alone again").atomic);
    });
}

/// Own mutations never cause a touch: the reported change attribute is the one that GETATTR returns afterwards.
#[test]
fn own_mutations_are_not_mistaken_for_out_of_band_changes() {
    on_each(|export| {
        let source = &export.source;
        let root = source.root();
        fs::create_dir(export.path("other")).expect("writable");
        open_to_all(&export.path("other"));
        let other = source.lookup(&super::root(), &root, b"other").expect("there");
        let change_of = |dir: &LocalFile| source.attributes(dir).expect("there").change;
        for number in 0..20 {
            make(export, "file");
            let (from, to) = (EntryChange::Removed(b"file"), EntryChange::Created(b"moved"));
            for (target, entry) in [(&root, to), (&other, to)] {
                let moved = || source.rename(&super::root(), &root, b"file", target, b"moved");
                let into = || with_name(source, (target, entry), moved, |_| true);
                let ((_, into), _) = with_name(source, (&root, from), into, |_| true).expect("moved");
                assert_eq!(change_of(target), into.after, "{number}");
                make(export, "file");
            }
            let remove = || source.remove(&super::root(), &root, b"file");
            let (_, removed) = with_name(source, (&root, from), remove, |_| true).expect("there");
            assert!(removed.atomic);
            assert_eq!(change_of(&root), removed.after, "{number}");
        }
    });
}

/// This must hold even within one tick of a coarse clock.
#[test]
fn out_of_band_change_right_after_a_mutation_is_detected() {
    on_each(|export| {
        for number in 0..200 {
            let info = make(export, &format!("own {number}"));
            fs::write(export.path(&format!("foreign {number}")), "").expect("writable");
            assert_ne!(change(export), info.after, "{number}");
        }
    });
}

/// Only the first of these changes causes a touch. A client may list the directory between any two of them.
#[test]
fn every_out_of_band_change_in_a_row_is_detected() {
    on_each(|export| {
        for number in 0..200 {
            let mut listed_at = make(export, &format!("own {number}")).after;
            let path = export.path("foreign");
            for step in 0..4 {
                // On tmpfs a removal keeps the directory's `ctime` within a tick, even with multigrain timestamps.
                if step % 2 == 0 { fs::write(&path, "") } else { fs::remove_file(&path) }.expect("writable");
                let earlier = std::mem::replace(&mut listed_at, change(export));
                assert_ne!(listed_at, earlier, "{number} {step}");
            }
        }
    });
}

/// A client that caches names for as long as the protocol allows.
struct CachingClient<'a> {
    export: &'a Export,
    change: u64,
    names: BTreeSet<String>,
    /// How often the client had to read the directory again.
    relistings: u32,
}

impl CachingClient<'_> {
    fn make(&mut self, name: String) {
        let info = make(self.export, &name);
        if info.atomic && info.before == self.change {
            self.change = info.after;
            self.names.insert(name);
        } else {
            self.change = change(self.export);
            self.names = names(self.export);
            self.relistings += 1;
        }
    }
}

fn names(export: &Export) -> BTreeSet<String> {
    let listed = fs::read_dir(export.directory.path()).expect("there");
    listed.map(|entry| entry.expect("an entry").file_name().into_string().expect("ours")).collect()
}

#[test]
fn dentry_cache_based_on_change_info_stays_complete_under_concurrency() {
    on_each(|export| {
        let mut client = CachingClient { export, change: 0, names: BTreeSet::new(), relistings: 0 };
        for round in 0..40 {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for number in 0..10 {
                        let path = export.path(&format!("foreign {round} {number}"));
                        fs::write(&path, "").expect("writable");
                        if number % 3 == 0 {
                            fs::remove_file(&path).expect("there");
                        }
                    }
                });
                (0..10).for_each(|number| client.make(format!("own {round} {number}")));
            });
            // These uncontended mutations must not hide a change that was missed above.
            (10..13).for_each(|number| client.make(format!("own {round} {number}")));
            if client.change == change(export) {
                assert_eq!(client.names, names(export), "round {round}");
            }
        }
        println!("it asked for all names {} times", client.relistings);
        assert!(client.relistings < 500, "the cached names were never valid");
    });
}
