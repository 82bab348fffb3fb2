//! READDIR (§18.23): cookies, limits and concurrent changes.

use std::collections::HashSet;

use forebay_client::Session;
use forebay_fixtures::{Lab, Mode, apply, done, no_squash, ops::*, status};
use forebay_proto::nfs4::{Attr, Attributes, Status, Verifier};

/// Lists all names in calls of `max` bytes, and runs `between` between calls.
async fn list(session: &Session, max: u32, mut between: impl FnMut(usize)) -> Vec<String> {
    let (mut names, mut cookie, mut verifier) = (Vec::new(), 0, Verifier::default());
    for call in 0.. {
        let listed =
            value!(done(session, at_then("data", [readdir(cookie, verifier, max, &[Attr::FileId])])).await, ReadDir);
        for entry in &listed.entries {
            assert!(entry.cookie > 2, "cookies 0 to 2 are reserved");
            names.push(String::from_utf8(entry.name.to_vec()).unwrap());
        }
        if listed.eof {
            break;
        }
        (cookie, verifier) = (listed.entries.last().expect("progress").cookie, listed.verifier);
        between(call);
    }
    names
}

#[apply(in_each_mode)]
async fn readdir_returns_each_entry_once_at_any_reply_size(through: Mode) {
    let lab = Lab::default().mode(through);
    let all: HashSet<String> = (0..300).map(|number| format!("file-{number}-{}", "x".repeat(number % 40))).collect();
    all.iter().for_each(|name| std::fs::write(lab.path(name), "").unwrap());
    let running = lab.start().await;
    let session = running.client("a").await;
    for max in [160, 512, 4096, 1 << 20] {
        let names = list(&session, max, |_| {}).await;
        assert_eq!(names.len(), all.len(), "{max}");
        assert_eq!(names.into_iter().collect::<HashSet<_>>(), all, "{max}");
    }
}

#[apply(in_each_mode)]
async fn readdir_returns_unchanged_entries_once_during_concurrent_changes(through: Mode) {
    let lab = Lab::default().mode(through);
    let stays: HashSet<String> = (0..200).map(|number| format!("stays-{number}")).collect();
    stays.iter().for_each(|name| std::fs::write(lab.path(name), "").unwrap());
    (0..200).for_each(|number| std::fs::write(lab.path(&format!("goes-{number}")), "").unwrap());
    let running = lab.start().await;
    let session = running.client("a").await;
    let names = list(&session, 700, |call| {
        let _ = std::fs::remove_file(lab.path(&format!("goes-{call}")));
        let _ = std::fs::remove_file(lab.path(&format!("goes-{}", 199 - call)));
        std::fs::write(lab.path(&format!("comes-{call}")), "").unwrap();
    })
    .await;
    let unique: HashSet<_> = names.iter().cloned().collect();
    assert_eq!(unique.len(), names.len(), "no duplicate entries");
    assert!(stays.is_subset(&unique), "no unchanged entry is missed");
}

#[apply(in_each_mode)]
async fn readdir_rejects_invalid_cookies_verifiers_and_sizes(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("a-file-of-a-name"), "").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let first = value!(done(&session, at_then("data", [readdir(0, [0; 8], 4096, &[])])).await, ReadDir);
    let (cookie, verifier) = (first.entries[0].cookie, first.verifier);
    for (op, expected) in [
        (readdir(1, verifier, 4096, &[]), Status::BadCookie),
        (readdir(2, verifier, 4096, &[]), Status::BadCookie),
        (readdir(cookie, [9; 8], 4096, &[]), Status::NotSame),
        (readdir(cookie, verifier, 4096, &[]), Status::Ok),
        (readdir(0, [0; 8], 0, &[]), Status::TooSmall),
        (readdir(0, [0; 8], 15, &[]), Status::TooSmall),
        (readdir(0, [0; 8], 40, &[]), Status::TooSmall),
        (readdir(0, [0; 8], 4096, &[Attr::TimeAccessSet]), Status::Inval),
    ] {
        assert_eq!(status(&session, at_then("data", [op.clone()])).await, expected, "{op:?}");
    }
    let at_file = at_then("data/a-file-of-a-name", [readdir(0, [0; 8], 4096, &[])]);
    assert_eq!(status(&session, at_file).await, Status::NotDir);
}

#[apply(in_each_mode)]
async fn readdir_reply_respects_maxcount(through: Mode) {
    let lab = Lab::default().mode(through);
    (0..100).for_each(|number| std::fs::write(lab.path(&format!("f{number}")), "").unwrap());
    let running = lab.start().await;
    let session = running.client("a").await;
    let attrs = [Attr::Type, Attr::Size, Attr::FileHandle, Attr::Owner, Attr::TimeModify];
    for max in (200..2000).step_by(97) {
        let listed = value!(done(&session, at_then("data", [readdir(0, [0; 8], max, &attrs)])).await, ReadDir);
        let bytes = forebay_proto::xdr::Xdr::to_bytes(&listed).len();
        assert!(bytes <= max as usize, "{bytes} for {max}");
        assert!(bytes + 220 > max as usize || listed.eof, "{bytes} for {max}: more would have fitted");
    }
}

#[apply(in_each_mode)]
async fn pseudo_file_system_lists_only_visible_exports(through: Mode) {
    let hidden = forebay_server::files::ExportOptions { clients: vec!["192.0.2.0/24".parse().unwrap()], ..no_squash() };
    let lab = Lab::new(vec![("/a", no_squash()), ("/deep/b", no_squash()), ("/hidden", hidden)]).mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    let attrs = [Attr::Type, Attr::FileId, Attr::MountedOnFileId, Attr::RdattrError];
    let listed = value!(done(&session, at_then("", [readdir(0, [0; 8], 4096, &attrs)])).await, ReadDir);
    let mut names: Vec<_> =
        listed.entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()).collect();
    names.sort();
    assert_eq!((names, listed.eof), (vec!["a".to_owned(), "deep".to_owned()], true));
    for entry in &listed.entries {
        let attrs = Attributes::from_fattr(&entry.attributes).unwrap();
        assert_eq!(
            (attrs.kind, attrs.rdattr_error),
            (Some(forebay_proto::nfs4::FileType::Directory), Some(Status::Ok))
        );
        // The value must match what a GETATTR of the export's root returns.
        let inside = at_then(std::str::from_utf8(&entry.name).unwrap(), [getattr(&[Attr::MountedOnFileId])]);
        let inside = Attributes::from_fattr(&value!(done(&session, inside).await, GetAttr)).unwrap();
        assert_eq!(attrs.mounted_on_fileid, inside.mounted_on_fileid);
    }
}

/// Exports are added and removed between the calls of one listing. Each export that exists throughout is listed once.
#[apply(in_each_mode)]
async fn pseudo_root_listing_continues_across_export_changes(through: Mode) {
    let names = ["/a", "/b", "/c", "/d", "/e", "/f", "/g", "/h"];
    let lab = Lab::new(names.iter().map(|name| (*name, no_squash())).collect()).mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    let namespace = &running.server.namespace;
    let all = namespace.tree().exports().to_vec();
    let change = async || {
        let attributes = value!(done(&session, at_then("", [getattr(&[Attr::Change])])).await, GetAttr);
        Attributes::from_fattr(&attributes).unwrap().change.unwrap()
    };
    let whole = change().await;
    for (removed, remaining) in [(0, 1..8), (7, 0..7), (3, 4..8)] {
        let (mut entries, mut cookie, mut is_complete) = (Vec::new(), 0, true);
        loop {
            // Space for one or two entries.
            let list = at_then("", [readdir(cookie, [0; 8], 120, &[Attr::FileId])]);
            let listed = value!(done(&session, list).await, ReadDir);
            entries.extend(listed.entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()));
            if listed.eof {
                break;
            }
            cookie = listed.entries.last().unwrap().cookie;
            let without =
                all.iter().enumerate().filter(|(index, _)| *index != removed).map(|(_, export)| export.clone());
            is_complete = !is_complete;
            namespace.replace(if is_complete { all.clone() } else { without.collect() }).unwrap();
            assert_eq!(change().await == whole, is_complete);
        }
        for index in remaining {
            let times = entries.iter().filter(|name| **name == names[index][1..]).count();
            assert_eq!(times, 1, "{} without {}: {entries:?}", names[index], names[removed]);
        }
        namespace.replace(all.clone()).unwrap();
    }
    // The filehandle and name of a removed export.
    let handle = value!(done(&session, at_then("b", [getfh()])).await, GetFh).handle;
    namespace.replace(all[2..].to_vec()).unwrap();
    assert_eq!(status(&session, [putfh(&handle), getattr(&[Attr::Size])]).await, Status::Stale);
    assert_eq!(status(&session, at("b")).await, Status::NoEnt);
    namespace.replace(all.clone()).unwrap();
    assert_eq!(status(&session, [putfh(&handle), getattr(&[Attr::Size])]).await, Status::Ok);
}
