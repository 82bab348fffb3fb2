//! Filehandles: only those that the server issued are valid, and only while their object exists (§4.2).

use bytes::Bytes;
use forebay_fixtures::{Lab, Mode, apply, done, no_squash, ops::*, status};
use forebay_meta::{
    Command, Reply,
    state::{ExportRecord, FsidKey},
};
use forebay_proto::nfs4::{Attr, Attributes, FileHandle, Status, attr::Principal};
use forebay_server::files::{
    ExportOptions, Squash,
    handle::{HandleCodec, Parsed},
};
use forebay_vfs::SourceHandle;

#[path = "../properties/filehandle.rs"]
mod properties;

#[apply(in_each_mode)]
async fn altered_filehandle_gets_badhandle(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    for path in ["", "data", "data/file"] {
        let handle = value!(done(&session, at_then(path, [getfh()])).await, GetFh).handle;
        let mut altered: Vec<Vec<u8>> = (0..handle.len() * 8)
            .map(|bit| {
                let mut bytes = handle.to_vec();
                bytes[bit / 8] ^= 1 << (bit % 8);
                bytes
            })
            .collect();
        altered.extend((0..handle.len()).map(|length| handle[..length].to_vec()));
        altered.push([&handle[..], &[0]].concat());
        altered.push(vec![0; 128]);
        for bytes in altered {
            let handle = FileHandle::new(Bytes::from(bytes)).unwrap();
            assert_eq!(status(&session, [putfh(&handle)]).await, Status::BadHandle, "{path}: {handle:?}");
        }
        assert_eq!(status(&session, [putfh(&handle), getattr(&[Attr::Type])]).await, Status::Ok);
    }
}

#[apply(in_each_mode)]
async fn filehandle_survives_rename_and_restart_and_is_stale_after_removal(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::create_dir(lab.path("directory")).unwrap();
    std::fs::write(lab.path("file"), "same").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let handle = value!(done(&session, at_then("data/file", [getfh()])).await, GetFh).handle;
    std::fs::rename(lab.path("file"), lab.path("directory/moved")).unwrap();
    assert_eq!(status(&session, [putfh(&handle), getattr(&[Attr::Size])]).await, Status::Ok);
    drop(session);
    running.stop().await;
    let running = lab.start().await;
    let session = running.client("a").await;
    let replies = done(&session, [putfh(&handle), read(forebay_proto::nfs4::Stateid::ANONYMOUS, 0, 9)]).await;
    assert_eq!(&value!(replies, Read).data[..], b"same");
    done(&session, at_then("data/directory", [remove("moved")])).await;
    // A new file may reuse the inode number, but is still a different object.
    for number in 0..50 {
        std::fs::write(lab.path(&format!("new-{number}")), "new").unwrap();
    }
    assert_eq!(status(&session, [putfh(&handle), getattr(&[Attr::Size])]).await, Status::Stale);
    assert_eq!(status(&session, [putfh(&handle), open_fh("o", READ, 0)]).await, Status::Stale);
}

/// Two exports of one directory: a filehandle permits what its own export allows, however it was obtained.
#[apply(in_each_mode)]
async fn a_handle_stays_bound_to_the_export_it_came_from(through: Mode) {
    let squashed = ExportOptions { squash: Squash::All, anonymous_uid: 4000, anonymous_gid: 4001, ..no_squash() };
    let lab = Lab::new(vec![("/open", no_squash()), ("/squashed", squashed)]).mode(through);
    std::fs::set_permissions(lab.home().join("squashed"), std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    std::fs::write(lab.home().join("squashed/private"), "private").unwrap();
    std::fs::set_permissions(lab.home().join("squashed/private"), std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let directory = value!(done(&session, at_then("squashed", [getfh()])).await, GetFh).handle;
    let private = value!(done(&session, at_then("squashed/private", [getfh()])).await, GetFh).handle;
    let anonymous = forebay_proto::nfs4::Stateid::ANONYMOUS;
    assert_eq!(
        status(&session, [putfh(&private), read(anonymous, 0, 9)]).await,
        Status::Access,
        "root is squashed in that export"
    );
    let ops =
        at_then("open", [putfh(&directory), create("o", "made", BOTH), getattr(&[Attr::Owner, Attr::OwnerGroup])]);
    let attrs = Attributes::from_fattr(&value!(done(&session, ops).await, GetAttr)).unwrap();
    assert_eq!((attrs.owner, attrs.owner_group), (Some(Principal::Id(4000)), Some(Principal::Id(4001))));
    // RENAME and LINK between the two exports are refused.
    let save = [putfh(&private), forebay_proto::nfs4::Op::SaveFh(())];
    let into_open = save.into_iter().chain(at_then("open", [link("linked")]));
    assert_eq!(status(&session, into_open).await, Status::Xdev);
    let save = [putfh(&directory), forebay_proto::nfs4::Op::SaveFh(())];
    let into_open = save.into_iter().chain(at_then("open", [rename("private", "moved")]));
    assert_eq!(status(&session, into_open).await, Status::Xdev);
}

#[test]
fn filehandle_codec_rejects_random_bytes_and_round_trips() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..20_000 {
        let mut bytes = [0; 72];
        random.fill(&mut bytes);
        properties::filehandle(&bytes[..random.usize(..73)]);
    }
}

#[apply(in_each_mode)]
async fn table_filehandles_work_and_survive_restart(through: Mode) {
    let with_table = ExportOptions { table_handles: true, ..no_squash() };
    let lab = Lab::new(vec![("/data", with_table), ("/plain", no_squash())]).mode(through);
    std::fs::write(lab.path("file"), "same").unwrap();
    std::fs::write(lab.path("../plain/file"), "").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let handle = value!(done(&session, at_then("data/file", [getfh()])).await, GetFh).handle;
    let proposals = running.server.namespace.handle_proposals();
    assert!(proposals >= 1);
    // An export's root filehandle, as returned by READDIR of its parent in the pseudo file system.
    let page = readdir(0, [0; 8], 65_536, &[Attr::FileHandle]);
    let page = value!(done(&session, at_then("", [page])).await, ReadDir);
    for entry in &page.entries {
        let root = Attributes::from_fattr(&entry.attributes).unwrap().filehandle.unwrap();
        assert_eq!(status(&session, [putfh(&root), getattr(&[Attr::Type])]).await, Status::Ok);
    }
    let proposals = running.server.namespace.handle_proposals();
    let again = value!(done(&session, at_then("data/file", [getfh()])).await, GetFh).handle;
    assert_eq!((&again, running.server.namespace.handle_proposals()), (&handle, proposals), "already in the table");
    done(&session, at_then("plain/file", [getfh()])).await;
    std::fs::rename(lab.path("file"), lab.path("moved")).unwrap();
    drop(session);
    running.stop().await;
    let running = lab.start().await;
    let session = running.client("a").await;
    let replies = done(&session, [putfh(&handle), read(forebay_proto::nfs4::Stateid::ANONYMOUS, 0, 9)]).await;
    assert_eq!(&value!(replies, Read).data[..], b"same");
}

/// Another node may issue filehandles for an export that this node has not applied yet. They must not be reported as
/// stale, which clients treat as final.
#[apply(in_each_mode)]
async fn filehandle_of_export_not_yet_applied_gets_delay(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    let meta = &running.server.plane;
    let reply = meta.propose(Command::AssignFsid(FsidKey::new("/later nfs://filer/later", 7))).await.unwrap();
    let Reply::Fsid(index) = reply else { panic!("{reply:?}") };
    let parsed = Parsed::Inline(index, SourceHandle::new(&[1; 16]).unwrap());
    let handle = HandleCodec::new(b"a fixed test key").encode(&parsed).unwrap();
    assert_eq!(status(&session, [putfh(&handle)]).await, Status::Stale, "the metadata store has no such export");
    let record = ExportRecord { source: "nfs://filer/later".into(), options: Vec::new() };
    let add = |record| Command::PutExport { name: "/later".into(), record };
    assert_eq!(meta.propose(add(record)).await.unwrap(), Reply::Done);
    assert_eq!(status(&session, [putfh(&handle)]).await, Status::Delay);
    meta.propose(Command::RemoveExport { name: "/later".into() }).await.unwrap();
    assert_eq!(status(&session, [putfh(&handle)]).await, Status::Stale);
}
