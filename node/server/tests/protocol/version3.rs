//! NFSv3 and MOUNT (RFC 1813), including interaction with NFSv4 clients.

use std::collections::BTreeMap;

use forebay_fixtures::{
    Lab, Mode, Running, apply, credential, done,
    nfs3_client::{Client, dir_op, name},
    no_squash, ops,
};
use forebay_proto::{
    nfs3::{
        self, Access, AccessArgs, Commit, CommitArgs, Create, CreateArgs, CreateHow, FileHandle, FileType, FsInfo,
        FsStat, GetAttr, Link, LinkArgs, Lookup, Mkdir, MkdirArgs, Mknod, MknodArgs, MknodData, NfsTime, PathConf,
        Read, ReadArgs, ReadDir, ReadDirArgs, ReadDirPlus, ReadDirPlusArgs, ReadLink, Remove, Rename, RenameArgs,
        Rmdir, Sattr, SetAttr, SetAttrArgs, SetTime, StableHow, Status, Symlink, SymlinkArgs, Write, WriteArgs, access,
        mount::{Export, Mnt},
    },
    nfs4::{self, open},
    xdr::Opaque,
};
use forebay_server::{
    files::{ExportOptions, Squash},
    server::ServerOptions,
};

async fn client(running: &Running, uid: u32) -> Client {
    Client::connect(running.address, credential(uid)).await
}

fn status<T, F>(result: Result<T, nfs3::Failed<F>>) -> Status {
    result.err().map_or(Status::Ok, |failed| failed.status)
}

async fn write(client: &Client, file: &FileHandle, offset: u64, data: &'static [u8]) -> nfs3::WriteOk {
    let (count, data) = (data.len() as u32, Opaque::new(data).unwrap());
    let args = WriteArgs { file: file.clone(), offset, count, stable: StableHow::Unstable, data };
    client.call::<Write>(args).await.unwrap()
}

async fn read(client: &Client, file: &FileHandle, offset: u64, count: u32) -> nfs3::ReadOk {
    client.call::<Read>(ReadArgs { file: file.clone(), offset, count }).await.unwrap()
}

#[apply(in_each_mode)]
async fn create_write_read_and_attribute_procedures_work(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let client = client(&running, 0).await;
    let root = client.mount("/data").await;
    let made = client.create(&root, "file").await;
    let file = made.file.unwrap();
    assert_eq!(made.attributes.unwrap().mode, 0o644);
    let written = write(&client, &file, 3, b"content").await;
    assert_eq!((written.count, written.file.after.unwrap().size), (7, 10));
    let committed = client.call::<Commit>(CommitArgs { file: file.clone(), offset: 0, count: 0 }).await.unwrap();
    assert_eq!(committed.verifier, written.verifier, "nothing was lost in between");
    assert_eq!(std::fs::read(lab.path("file")).unwrap(), b"\0\0\0content");

    let all = read(&client, &file, 0, 100).await;
    assert_eq!((&all.data[..], all.count, all.eof), (&b"\0\0\0content"[..], 10, true));
    let part = read(&client, &file, 3, 4).await;
    assert_eq!((&part.data[..], part.eof), (&b"cont"[..], false));
    assert_eq!(read(&client, &file, 10, 4).await.count, 0);

    let times = (SetTime::ClientTime(NfsTime { seconds: 7, nanoseconds: 8 }), SetTime::ServerTime);
    let wanted =
        Sattr { mode: Some(0o100_600), size: Some(4), accessed: times.1, modified: times.0, ..Sattr::default() };
    let set = |guard| SetAttrArgs { file: file.clone(), attributes: wanted, guard };
    let wrong = NfsTime { seconds: 1, nanoseconds: 1 };
    assert_eq!(status(client.call::<SetAttr>(set(Some(wrong))).await), Status::NotSync);
    let attrs = client.call::<GetAttr>(file.clone()).await.unwrap();
    assert_eq!((attrs.size, attrs.kind), (10, FileType::Regular), "nothing was set");
    let after = client.call::<SetAttr>(set(Some(attrs.changed))).await.unwrap().after.unwrap();
    assert_eq!((after.mode, after.size, after.modified), (0o600, 4, NfsTime { seconds: 7, nanoseconds: 8 }));

    let root_attrs = client.call::<GetAttr>(root.clone()).await.unwrap();
    assert_eq!((root_attrs.kind, root_attrs.fsid), (FileType::Directory, attrs.fsid));
    let every = AccessArgs { file: root.clone(), access: 0x3f };
    let access = client.call::<Access>(every).await.unwrap().access;
    assert_eq!(access, access::READ | access::LOOKUP | access::MODIFY | access::EXTEND | access::DELETE);
    let info = client.call::<FsInfo>(root.clone()).await.unwrap();
    assert!(info.read_max >= 1 << 20 && info.read_preferred == 1 << 20 && info.size_max > 1 << 40, "{info:?}");
    let space = client.call::<FsStat>(root.clone()).await.unwrap();
    assert!(space.total_bytes >= space.free_bytes && space.free_bytes >= space.available_bytes, "{space:?}");
    assert!(space.available_bytes > 0 && space.total_files > 0, "{space:?}");
    let limits = client.call::<PathConf>(root).await.unwrap();
    assert_eq!((limits.name_max, limits.no_truncation, limits.case_insensitive), (255, true, false));
}

#[apply(in_each_mode)]
async fn namespace_procedures_work_and_check_file_type(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let client = client(&running, 0).await;
    let root = client.mount("/data").await;
    let mode = |mode| Sattr { mode: Some(mode), ..Sattr::default() };
    let made = client.call::<Mkdir>(MkdirArgs { place: dir_op(&root, "dir"), attributes: mode(0o750) }).await.unwrap();
    let dir = made.file.unwrap();
    assert_eq!((made.attributes.unwrap().mode, made.directory.after.unwrap().links), (0o750, 3));
    let file = client.create(&dir, "file").await.file.unwrap();

    let target = Opaque::new("dir/file").unwrap();
    let link = SymlinkArgs { place: dir_op(&root, "link"), attributes: Sattr::default(), target };
    let link = client.call::<Symlink>(link).await.unwrap().file.unwrap();
    assert_eq!(&client.call::<ReadLink>(link.clone()).await.unwrap().target[..], b"dir/file");
    assert_eq!(status(client.call::<ReadLink>(file.clone()).await), Status::Inval);
    let fifo = MknodArgs { place: dir_op(&root, "fifo"), what: MknodData::Fifo(mode(0o600)) };
    assert_eq!(client.call::<Mknod>(fifo).await.unwrap().attributes.unwrap().kind, FileType::Fifo);

    let linked = client.call::<Link>(LinkArgs { file: file.clone(), to: dir_op(&root, "second") }).await.unwrap();
    assert_eq!(linked.attributes.unwrap().links, 2);
    let moved = RenameArgs { from: dir_op(&root, "second"), to: dir_op(&dir, "moved") };
    client.call::<Rename>(moved).await.unwrap();
    assert_eq!(client.find(&root, "dir/moved").await, file);
    // `..` resolves to the parent directory, except in the mounted root, where it resolves to the root.
    assert_eq!(client.find(&root, "dir/..").await, root);
    assert_eq!(client.find(&root, "../.").await, root);

    assert_eq!(status(client.call::<Remove>(dir_op(&root, "dir")).await), Status::IsDir);
    assert_eq!(status(client.call::<Rmdir>(dir_op(&root, "fifo")).await), Status::NotDir);
    assert_eq!(status(client.call::<Rmdir>(dir_op(&root, "dir")).await), Status::NotEmpty);
    assert_eq!(status(client.call::<Remove>(dir_op(&root, "none")).await), Status::NoEnt);
    for (directory, gone) in [(&dir, "file"), (&dir, "moved"), (&root, "link"), (&root, "fifo")] {
        client.call::<Remove>(dir_op(directory, gone)).await.unwrap();
    }
    client.call::<Rmdir>(dir_op(&root, "dir")).await.unwrap();
    assert_eq!(std::fs::read_dir(lab.path("")).unwrap().count(), 0);
    let missing = client.call::<Lookup>(dir_op(&root, "dir")).await.unwrap_err();
    assert_eq!((missing.status, missing.told.unwrap().links), (Status::NoEnt, 2), "with post-operation attributes");
    assert_eq!(status(client.call::<GetAttr>(dir).await), Status::Stale);
    assert_eq!(status(client.call::<GetAttr>(Opaque::new(vec![7; 64]).unwrap()).await), Status::BadHandle);
}

/// Lists a directory in calls of `count` bytes, and returns each name with its file ID.
async fn listed(client: &Client, directory: &FileHandle, count: u32) -> BTreeMap<Vec<u8>, u64> {
    let (mut names, mut cookie) = (BTreeMap::new(), 0);
    loop {
        let args = ReadDirArgs { directory: directory.clone(), cookie, verifier: [0; 8], count };
        let result = client.call::<ReadDir>(args).await.unwrap();
        for entry in &result.entries.0 {
            assert!(names.insert(entry.name.to_vec(), entry.fileid).is_none(), "{entry:?} is listed twice");
            cookie = entry.cookie;
        }
        if result.eof {
            return names;
        }
        assert!(!result.entries.0.is_empty());
    }
}

#[apply(in_each_mode)]
async fn listings_return_each_name_once_at_any_reply_size(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::create_dir(lab.path("dir")).unwrap();
    let files: Vec<String> = (0..300).map(|number| format!("a rather long name of file {number}")).collect();
    files.iter().for_each(|file| std::fs::write(lab.path("dir").join(file), file).unwrap());
    let running = lab.start().await;
    let client = client(&running, 0).await;
    let root = client.mount("/data").await;
    let dir = client.find(&root, "dir").await;
    let attrs = client.call::<GetAttr>(dir.clone()).await.unwrap();
    for count in [512, 4096, 1 << 20] {
        let names = listed(&client, &dir, count).await;
        assert_eq!(names.len(), files.len() + 2, "with `.` and `..`");
        assert_eq!(names[&b"."[..]], attrs.fileid);

        let (mut seen, mut cookie) = (Vec::new(), 0);
        loop {
            let (directory, verifier) = (dir.clone(), [0; 8]);
            let args = ReadDirPlusArgs { directory, cookie, verifier, directory_count: count, max_count: count };
            let page = client.call::<ReadDirPlus>(args).await.unwrap();
            for entry in &page.entries.0 {
                cookie = entry.cookie;
                if entry.name[..] != *b"." && entry.name[..] != *b".." {
                    let (file, attributes) = (entry.file.clone().unwrap(), entry.attributes.unwrap());
                    assert_eq!((entry.fileid, attributes.size), (names[&entry.name[..]], entry.name.len() as u64));
                    seen.push((entry.name.to_vec(), file));
                }
            }
            if page.eof {
                break;
            }
        }
        assert_eq!(seen.len(), files.len());
        let (last, handle) = &seen[seen.len() - 1];
        assert_eq!(&read(&client, handle, 0, 100).await.data[..], &last[..], "the listed filehandle is usable");
    }
    let stale = ReadDirArgs { directory: dir.clone(), cookie: 9, verifier: [1; 8], count: 4096 };
    assert_eq!(status(client.call::<ReadDir>(stale).await), Status::BadCookie);
    let tiny = ReadDirArgs { directory: dir, cookie: 0, verifier: [0; 8], count: 16 };
    assert_eq!(status(client.call::<ReadDir>(tiny).await), Status::TooSmall);
}

#[apply(in_each_mode)]
async fn mutation_retransmitted_on_another_connection_executes_once(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let (first, again) = (client(&running, 0).await, client(&running, 0).await);
    let root = first.mount("/data").await;
    first.create(&root, "file").await;
    let gone = dir_op(&root, "file");
    assert_eq!(status(first.send::<Remove>(900, &gone).await), Status::Ok);
    std::fs::write(lab.path("file"), "another").unwrap();
    assert_eq!(status(again.send::<Remove>(900, &gone).await), Status::Ok, "the cached reply is replayed");
    assert!(lab.path("file").exists(), "the retransmission is not executed");
    assert_eq!(status(again.send::<Remove>(901, &gone).await), Status::Ok, "a new XID is a new call");
    assert!(!lab.path("file").exists());

    let exclusive = |verifier| CreateArgs { place: dir_op(&root, "new"), how: CreateHow::Exclusive(verifier) };
    let made = first.call::<Create>(exclusive([7; 8])).await.unwrap().file;
    assert_eq!(again.call::<Create>(exclusive([7; 8])).await.unwrap().file, made, "the same verifier finds the file");
    assert_eq!(status(again.call::<Create>(exclusive([8; 8])).await), Status::Exist, "another verifier conflicts");
    let unchecked = CreateArgs { place: dir_op(&root, "new"), how: CreateHow::Unchecked(Sattr::default()) };
    assert_eq!(again.call::<Create>(unchecked).await.unwrap().file, made);
}

#[apply(in_each_mode)]
async fn clients_of_both_versions_see_each_others_changes(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let (three, four) = (client(&running, 0).await, running.client("four").await);
    let root = three.mount("/data").await;
    let file = three.create(&root, "file").await.file.unwrap();
    write(&three, &file, 0, b"from three").await;
    let at = |op| [ops::at("/data/file"), vec![op]].concat();
    let result = done(&four, at(ops::read(nfs4::Stateid::ANONYMOUS, 0, 100))).await;
    assert_eq!(&value!(result, Read).data[..], b"from three");
    done(&four, at(ops::write(nfs4::Stateid::ANONYMOUS, 5, &b"four!"[..]))).await;
    assert_eq!(&read(&three, &file, 0, 100).await.data[..], b"from four!");
    // An NFSv4 open with DENY_WRITE also blocks NFSv3 writes.
    let denying = ops::at_then("/data", [ops::open("owner", "file", open::ACCESS_READ, 2)]);
    done(&four, denying).await;
    let (count, data) = (1, Opaque::new("x").unwrap());
    let args = WriteArgs { file, offset: 0, count, stable: StableHow::FileSync, data };
    assert_eq!(status(three.call::<Write>(args).await), Status::Access);
}

#[apply(in_each_mode)]
async fn export_options_apply_to_nfs3(through: Mode) {
    let only = |network: &str| ExportOptions { clients: vec![network.parse().unwrap()], ..no_squash() };
    let lab = Lab::new(vec![
        ("/data", no_squash()),
        ("/readonly", ExportOptions { read_only: true, ..no_squash() }),
        ("/squashed", ExportOptions { squash: Squash::Root, ..no_squash() }),
        ("/theirs", only("10.0.0.0/8")),
        ("/four", ExportOptions { nfs3: false, ..no_squash() }),
    ])
    .mode(through);
    std::fs::create_dir_all(lab.path("real/below")).unwrap();
    std::fs::write(lab.path("file"), "").unwrap();
    for (link, target) in [("link", "./real/../real"), ("rooted", "/data/link"), ("loop", "loop")] {
        std::os::unix::fs::symlink(target, lab.path(link)).unwrap();
    }
    let running = lab.start().await;
    let root = client(&running, 0).await;
    let exports = root.call::<Export>(()).await.0;
    let exports: Vec<_> = exports.iter().map(|export| String::from_utf8_lossy(&export.path).into_owned()).collect();
    assert_eq!(exports, ["/data", "/readonly", "/squashed"]);
    for (path, expected) in [
        ("/theirs", Status::NoEnt),
        ("/four", Status::Access),
        ("/none", Status::NoEnt),
        ("/data/../data/.", Status::Ok),
        ("/data/link/below", Status::Ok),
        ("/data/rooted", Status::Ok),
        ("/data/loop", Status::Inval),
        ("/data/file", Status::NotDir),
        ("//data/", Status::Ok),
        ("/", Status::Ok),
    ] {
        let result = root.call::<Mnt>(Opaque::new(path.to_owned()).unwrap()).await;
        assert_eq!(status(result), expected, "{path}");
    }
    let above = root.mount("/").await;
    assert_eq!(client(&running, 0).await.find(&above, "data").await, root.mount("/data").await);
    assert_eq!(status(root.call::<Lookup>(dir_op(&above, "four")).await), Status::Access);

    let fixed = root.mount("/readonly").await;
    assert_eq!(status(root.call::<Remove>(dir_op(&fixed, "file")).await), Status::Rofs);
    let open = |path: &str| {
        use std::os::unix::fs::PermissionsExt as _;
        std::fs::set_permissions(lab.home().join(path), std::fs::Permissions::from_mode(0o777)).unwrap();
    };
    open("squashed");
    let squashed = root.mount("/squashed").await;
    assert_eq!(root.create(&squashed, "file").await.attributes.unwrap().uid, 65_534);

    open("data");
    let data = root.mount("/data").await;
    let secret = root.create(&data, "secret").await.file.unwrap();
    let private = Sattr { mode: Some(0o600), ..Sattr::default() };
    root.call::<SetAttr>(SetAttrArgs { file: secret.clone(), attributes: private, guard: None }).await.unwrap();
    let user = client(&running, 1000).await;
    let reading = ReadArgs { file: secret, offset: 0, count: 1 };
    assert_eq!(status(user.call::<Read>(reading).await), Status::Access);
    assert_eq!(user.create(&data, "own").await.attributes.unwrap().uid, 1000);
    let bad =
        CreateArgs { place: nfs3::DirOpArgs { directory: data, name: name("a/b") }, how: CreateHow::Exclusive([0; 8]) };
    assert_eq!(status(user.call::<Create>(bad).await), Status::Inval);
}

#[apply(in_each_mode)]
async fn nfs3_and_mount_are_refused_when_disabled(through: Mode) {
    let running =
        Lab::default().mode(through).options(|options| ServerOptions { nfs3: false, ..options }).start().await;
    let connection = running.connection(0).await;
    for (program, expected) in [
        (nfs3::PROGRAM, forebay_proto::rpc::AcceptStatus::ProgramMismatch { low: 4, high: 4 }),
        (nfs3::mount::PROGRAM, forebay_proto::rpc::AcceptStatus::ProgramUnavailable),
    ] {
        let header =
            forebay_proto::rpc::CallHeader { xid: 7, program, version: 3, procedure: 0, credential: credential(0) };
        let mut writer = forebay_proto::xdr::Writer::new();
        header.encode(&mut writer);
        let record = connection.raw(writer.finish()).await.unwrap();
        let reply = forebay_proto::rpc::Reply::decode(forebay_proto::xdr::Reader::new(record)).unwrap();
        assert_eq!(reply.header, forebay_proto::rpc::ReplyHeader::Accepted(expected));
    }
}

/// `showmount -e` of older systems speaks only version 1.
#[apply(in_each_mode)]
async fn mount_version_1_has_the_same_export_list(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let connection = running.connection(0).await;
    let mut lists = Vec::new();
    for version in [1, 3] {
        let (program, credential) = (nfs3::mount::PROGRAM, credential(0));
        let mut writer = forebay_proto::xdr::Writer::new();
        forebay_proto::rpc::CallHeader { xid: version, program, version, procedure: 5, credential }.encode(&mut writer);
        let record = connection.raw(writer.finish()).await.unwrap();
        lists.push(forebay_proto::rpc::Reply::decode(forebay_proto::xdr::Reader::new(record)).unwrap().results.rest());
    }
    assert!(lists[0] == lists[1] && lists[0].windows(5).any(|part| part == b"/data"), "{lists:?}");
}

#[apply(in_each_mode)]
async fn default_acl_of_a_local_directory_is_stored_and_inherited(through: Mode) {
    use forebay_vfs::acl::{PosixAcl, PosixAcls};
    use nfs3::acl::{ACCESS, ALL, DEFAULT, GetAcl, SetAcl};
    let lab = Lab::default().mode(through).uncached();
    std::fs::create_dir(lab.path("dir")).unwrap();
    let running = lab.start().await;
    let root = client(&running, 0).await;
    let dir = root.find(&root.mount("/data").await, "dir").await;
    let mut default = PosixAcl::of_mode(0o750);
    (default.users, default.mask) = ([(5, 4)].into(), Some(5));
    let acls = PosixAcls::new(PosixAcl::of_mode(0o755), Some(default));
    root.call::<SetAcl>((dir.clone(), acls.to_nfsacl(ACCESS | DEFAULT, (0, 0)).unwrap())).await.unwrap();
    let (_, stored) = root.call::<GetAcl>((dir.clone(), ALL)).await.unwrap();
    assert_eq!(Some(stored), acls.to_nfsacl(ALL, (0, 0)));

    let file = root.create(&dir, "file").await.file.unwrap();
    for (uid, expected) in [(5, Status::Ok), (6, Status::Access)] {
        let read = client(&running, uid).await.call::<Read>(ReadArgs { file: file.clone(), offset: 0, count: 1 }).await;
        assert_eq!(status(read), expected, "{uid}");
    }
}

#[apply(in_each_mode)]
async fn setting_one_acl_preserves_a_second_writers_change_to_the_other(through: Mode) {
    use forebay_vfs::acl::{PosixAcl, PosixAcls};
    use nfs3::acl::{ACCESS, ALL, DEFAULT, GetAcl, SetAcl};
    let lab = Lab::default().mode(through).uncached();
    std::fs::create_dir(lab.path("dir")).unwrap();
    let source = lab.start().await;
    let cache = forebay_fixtures::cache_of(source.address).await;
    let (direct, cached) = (client(&source, 0).await, client(&cache, 0).await);
    let at_source = direct.find(&direct.mount("/data").await, "dir").await;
    let in_cache = cached.find(&cached.mount("/data").await, "dir").await;
    cached.call::<GetAcl>((in_cache.clone(), ALL)).await.unwrap();

    let mut access = PosixAcl::of_mode(0o755);
    (access.users, access.mask) = ([(5, 0)].into(), Some(5));
    let acls = PosixAcls::new(access, Some(PosixAcl::of_mode(0o750)));
    direct.call::<SetAcl>((at_source.clone(), acls.to_nfsacl(ACCESS, (0, 0)).unwrap())).await.unwrap();
    cached.call::<SetAcl>((in_cache, acls.to_nfsacl(DEFAULT, (0, 0)).unwrap())).await.unwrap();
    let excluded = client(&source, 5).await.call::<Lookup>(dir_op(&at_source, "name")).await;
    assert_eq!(status(excluded), Status::Access);
}

/// `readdir` skips entries with the file ID 0.
#[apply(in_each_mode)]
async fn entries_without_attributes_have_a_file_id(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::create_dir(lab.path("unsearchable")).unwrap();
    std::fs::write(lab.path("unsearchable/name"), "").unwrap();
    std::fs::set_permissions(lab.path("unsearchable"), std::os::unix::fs::PermissionsExt::from_mode(0o744)).unwrap();
    let running = lab.start().await;
    let client = Client::connect(running.address, credential(4002)).await;
    let directory = client.find(&client.mount("/data").await, "unsearchable").await;
    let (cookie, verifier, count) = (0, [0; 8], 4096);
    let plain = client.call::<ReadDir>(ReadDirArgs { directory: directory.clone(), cookie, verifier, count }).await;
    let plus = ReadDirPlusArgs { directory, cookie, verifier, directory_count: count, max_count: count };
    let plus = client.call::<ReadDirPlus>(plus).await.unwrap().entries.0.into_iter().map(|entry| entry.fileid);
    let ids: Vec<u64> = plain.unwrap().entries.0.into_iter().map(|entry| entry.fileid).chain(plus).collect();
    assert!(ids.len() == 6 && !ids.contains(&0), "{ids:?}");
}

/// Linux fails the READs of a mount with EIO if only some replies have attributes.
#[apply(in_each_mode)]
async fn read_that_outlasts_the_attribute_timeout_returns_attributes(through: Mode) {
    use forebay_cache::CachedOptions;
    let (mut options, timeout) = (CachedOptions::default(), std::time::Duration::from_millis(100));
    (options.policy.acregmin, options.policy.acregmax) = (timeout, timeout);
    let lab = Lab::default().mode(through).cached(options);
    std::fs::write(lab.path("file"), vec![7; 3 << 20]).unwrap();
    let running = lab.start().await;
    let client = client(&running, 0).await;
    let file = client.find(&client.mount("/data").await, "file").await;
    running.upstreams[0].delay_us.store(300_000, std::sync::atomic::Ordering::Relaxed);
    for offset in [2 << 20, 0] {
        assert_eq!(read(&client, &file, offset, 10).await.attributes.map(|it| it.size), Some(3 << 20));
    }
}
