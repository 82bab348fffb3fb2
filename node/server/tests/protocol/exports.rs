//! What an export's options allow: read-only, client networks, squashing.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_fixtures::{Lab, Mode, apply, done, no_squash, ops::*, status};
use forebay_proto::nfs4::{
    Attr, Attributes, Op, Stateid, Status, access as bits,
    attr::Principal,
    ops::{create::CreateType, setxattr::SetXattrOption},
};
use forebay_server::files::{ExportOptions, Squash};

/// Backups of the metadata store are in an export's root, under a name that clients can neither see nor create, unless
/// the export's clients are Forebay nodes.
#[apply(in_each_mode)]
async fn backup_directory_is_hidden_only_in_export_root(through: Mode) {
    let visible = ExportOptions { hides_copies: false, ..no_squash() };
    let lab = Lab::new(vec![("/data", no_squash()), ("/visible", visible)]).mode(through);
    std::fs::create_dir_all(lab.path(".forebay/below")).unwrap();
    std::fs::create_dir_all(lab.path("sub/.forebay")).unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let ours = ".forebay";
    let moved = |old, new| at_then("data", [Op::SaveFh(()), rename(old, new)]);
    for (ops, expected) in [
        (at_then("data", [lookup(ours)]), Status::NoEnt),
        (at_then("data", [remove(ours)]), Status::NoEnt),
        (at_then("data", [open("o", ours, READ, 0)]), Status::NoEnt),
        (at_then("data", [make(CreateType::Directory, ours)]), Status::Access),
        (at_then("data", [symlink(ours, "elsewhere")]), Status::Access),
        (at_then("data", [create("o", ours, READ)]), Status::Access),
        (moved("sub", ours), Status::Access),
        (moved(ours, "mine"), Status::NoEnt),
        (at_then("data/sub", [lookup(ours)]), Status::Ok),
        (at_then("visible", [make(CreateType::Directory, ours)]), Status::Ok),
        (at_then("visible", [lookup(ours)]), Status::Ok),
    ] {
        assert_eq!(status(&session, ops.clone()).await, expected, "{ops:?}");
    }
    assert!(lab.path(".forebay/below").is_dir() && lab.path("sub").is_dir());
}

#[apply(in_each_mode)]
async fn read_only_export_refuses_every_mutation(through: Mode) {
    let lab =
        Lab::new(vec![("/ro", ExportOptions { read_only: true, ..no_squash() }), ("/rw", no_squash())]).mode(through);
    std::fs::write(lab.path("file"), "content").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let anonymous = Stateid::ANONYMOUS;
    let in_directory = [
        remove("file"),
        make(CreateType::Directory, "new"),
        symlink("new", "x"),
        create("o", "new", READ),
        create("o", "file", READ),
        exclusive("o", "new", [1; 8]),
        open("o", "file", WRITE, 0),
        open("o", "file", BOTH, 0),
        setattr(anonymous, &mode(0o777)),
        setxattr(SetXattrOption::Either, "x", "y"),
    ];
    for op in in_directory {
        assert_eq!(status(&session, at_then("ro", [op.clone()])).await, Status::Rofs, "{op:?}");
    }
    let on_file = [
        write(anonymous, 0, "x"),
        setattr(anonymous, &size(0)),
        setattr(anonymous, &Attributes { owner: Some(Principal::Id(1)), ..Attributes::default() }),
        setxattr(SetXattrOption::Either, "x", "y"),
        removexattr("x"),
        allocate(anonymous, 0, 9),
        deallocate(anonymous, 0, 9),
        open_fh("o", WRITE, 0),
    ];
    for op in on_file {
        assert_eq!(status(&session, at_then("ro/file", [op.clone()])).await, Status::Rofs, "{op:?}");
    }
    let saved = |path, op| at_then(path, [Op::SaveFh(())]).into_iter().chain(at_then("ro", [op]));
    assert_eq!(status(&session, saved("ro", rename("file", "new"))).await, Status::Rofs);
    assert_eq!(status(&session, saved("ro/file", link("new"))).await, Status::Rofs);
    let copied = at_then("ro/file", [Op::SaveFh(()), copy((anonymous, 0), (anonymous, 0), 1)]);
    assert_eq!(status(&session, copied).await, Status::Rofs);
    let granted = value!(done(&session, at_then("ro/file", [access(0x3f)])).await, Access).access;
    assert_eq!(granted & (bits::MODIFY | bits::EXTEND | bits::DELETE), 0);
    assert_eq!(status(&session, at_then("ro", [open("o", "file", READ, 0)])).await, Status::Ok);
    // The pseudo file system is always read-only.
    for op in [remove("ro"), make(CreateType::Directory, "new"), create("o", "new", BOTH), setattr(anonymous, &mode(0))]
    {
        assert_eq!(status(&session, at_then("", [op.clone()])).await, Status::Rofs, "{op:?}");
    }
    assert_eq!(std::fs::read(lab.path("file")).unwrap(), b"content");
    assert_eq!(std::fs::read_dir(lab.path("")).unwrap().count(), 1);
}

/// A client outside the export's networks cannot see it, or access it with a filehandle from another client.
#[apply(in_each_mode)]
async fn export_is_hidden_from_clients_outside_its_networks(through: Mode) {
    let seen =
        Lab::new(vec![("/data", ExportOptions { clients: vec!["127.0.0.0/8".parse().unwrap()], ..no_squash() })])
            .mode(through);
    let running = seen.start().await;
    let session = running.client("a").await;
    let handle = value!(done(&session, at_then("data", [getfh()])).await, GetFh).handle;
    drop((session, running));
    let elsewhere = ExportOptions { clients: vec!["192.0.2.0/24".parse().unwrap()], ..no_squash() };
    let hidden = Lab::new(vec![("/data", elsewhere)]).mode(through);
    let running = hidden.start().await;
    let session = running.client("a").await;
    assert_eq!(status(&session, at("data")).await, Status::NoEnt);
    let result = status(&session, [putfh(&handle), getattr(&[Attr::Size])]).await;
    assert!(matches!(result, Status::Access | Status::Stale), "{result:?}");
}

#[apply(in_each_mode)]
async fn squashing_determines_owner_of_new_files(through: Mode) {
    let anonymous = ExportOptions { anonymous_uid: 4000, anonymous_gid: 4001, ..no_squash() };
    let rows = [
        ("/none", Squash::None, (0, 0), (1000, 1000)),
        ("/root", Squash::Root, (4000, 4001), (1000, 1000)),
        ("/all", Squash::All, (4000, 4001), (4000, 4001)),
    ];
    let exports = rows.map(|(name, squash, ..)| (name, ExportOptions { squash, ..anonymous.clone() })).to_vec();
    let lab = Lab::new(exports).mode(through);
    let running = lab.start().await;
    let (root, user) = (running.client_as("root", 0).await, running.client_as("user", 1000).await);
    for (name, _, by_root, by_user) in rows {
        let directory = lab.home().join(&name[1..]);
        std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o777)).unwrap();
        for (session, file, expected) in [(&root, "root", by_root), (&user, "user", by_user)] {
            done(session, at_then(name, [create("o", file, BOTH)])).await;
            done(session, at_then(name, [make(CreateType::Directory, format!("{file}-dir"))])).await;
            for made in [file.to_owned(), format!("{file}-dir")] {
                let found = std::fs::metadata(directory.join(&made)).unwrap();
                assert_eq!((found.uid(), found.gid()), expected, "{name} {made}");
            }
        }
    }
    // A squashed or unprivileged user can neither create devices nor give files away.
    let device = || make(CreateType::CharDevice(forebay_proto::nfs4::DeviceNumbers { major: 1, minor: 3 }), "null");
    assert_eq!(status(&root, at_then("root", [device()])).await, Status::Perm);
    assert_eq!(status(&user, at_then("none", [device()])).await, Status::Perm);
    assert_eq!(status(&root, at_then("none", [device()])).await, Status::Ok);
    let chown = setattr(Stateid::ANONYMOUS, &Attributes { owner: Some(Principal::Id(1)), ..Attributes::default() });
    assert_eq!(status(&root, at_then("root/root", [chown])).await, Status::Perm);
}

/// When an OPEN races with the removal of its export, no open state may remain for the removed export.
#[apply(in_each_mode_on_threads)]
async fn open_racing_with_export_removal_leaves_no_state(through: Mode) {
    // A strict cache must call the source, which makes an OPEN take a while.
    let strict = CachedOptions { policy: Policy::preset(Consistency::Strict), ..CachedOptions::default() };
    let lab = Lab::new(vec![("/goes", no_squash()), ("/stays", no_squash())]).mode(through).cached(strict);
    (0..8).for_each(|number| std::fs::write(lab.path(&format!("file{number}")), "").unwrap());
    let running = lab.start().await;
    running.upstreams[0].delay_us.store(1000, std::sync::atomic::Ordering::Relaxed);
    let server = running.server.clone();
    let all = server.namespace.tree().exports().to_vec();
    let mut removed = std::collections::HashSet::new();
    let mut opened = 0;
    for round in 0..30 {
        let mut tasks = Vec::new();
        for number in 0..4 {
            let session = running.client(&format!("{round}-{number}")).await;
            tasks.push(tokio::spawn(async move {
                for step in 0.. {
                    let file = format!("file{}", step % 8);
                    match status(&session, at_then("goes", [open("o", &file, BOTH, 0)])).await {
                        Status::Ok => {}
                        Status::Stale | Status::NoEnt => return step,
                        other => panic!("{other:?}"),
                    }
                }
                0
            }));
        }
        tokio::time::sleep(std::time::Duration::from_millis(40)).await;
        let fsids = server.namespace.replace(all[1..].to_vec()).unwrap();
        removed.extend(fsids);
        server.files.release_file_systems(&removed);
        for task in tasks {
            opened += task.await.unwrap();
        }
        assert_eq!(server.files.opens_on(&removed), 0, "round {round}");
        server.namespace.replace(all.clone()).unwrap();
    }
    assert!(opened > 100, "{opened}");
    drop(server);
    running.stop().await;
}
