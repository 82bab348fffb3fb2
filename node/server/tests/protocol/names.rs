//! Every operation that takes a name rejects invalid names, and no name leads out of an export (§14).

use std::os::unix::ffi::OsStrExt;

use forebay_fixtures::{Lab, Mode, apply, done, ops::*, run, status};
use forebay_proto::nfs4::{
    Attr, Op, Status,
    ops::{create::CreateType, open::CreateHow, setxattr::SetXattrOption},
};

type NameOp = fn(&[u8]) -> Op;

fn open_bytes(file: &[u8], how: Option<CreateHow>) -> Op {
    let Op::Open(mut args) = open("o", "x", READ, 0) else { unreachable!("an OPEN") };
    args.claim = forebay_proto::nfs4::ops::open::OpenClaim::Null(name(file));
    if let Some(how) = how {
        args.how = forebay_proto::nfs4::ops::open::OpenHow::Create(how);
    }
    Op::Open(args)
}

/// Every operation that takes a name: its label, whether it creates the name, and its constructor.
const OPERATIONS: &[(&str, bool, NameOp)] = &[
    ("LOOKUP", false, |file| lookup(file)),
    ("OPEN", false, |file| open_bytes(file, None)),
    ("REMOVE", false, |file| remove(file)),
    ("RENAME from", false, |file| rename(file, "new")),
    ("SECINFO", false, |file| secinfo(file)),
    ("RENAME to", true, |file| rename("there", file)),
    ("LINK", true, |file| link(file)),
    ("CREATE directory", true, |file| make(CreateType::Directory, file)),
    ("CREATE fifo", true, |file| make(CreateType::Fifo, file)),
    ("OPEN unchecked", true, |file| open_bytes(file, Some(CreateHow::Unchecked(fattr(&mode(0o600)))))),
    ("OPEN guarded", true, |file| open_bytes(file, Some(CreateHow::Guarded(fattr(&mode(0o600)))))),
    ("OPEN exclusive", true, |file| open_bytes(file, Some(CreateHow::Exclusive([1; 8])))),
];

#[apply(in_each_mode)]
async fn invalid_names_are_rejected_by_every_operation(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("there"), "").unwrap();
    std::fs::create_dir(lab.path("inside")).unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let long = [b'a'; 256];
    let rows: [(&[u8], Status); 9] = [
        (b"", Status::Inval),
        (b".", Status::BadName),
        (b"..", Status::BadName),
        (b"a/b", Status::BadChar),
        (b"/", Status::BadChar),
        (b"../there", Status::BadChar),
        (b"a\0", Status::BadChar),
        (b"\0", Status::BadChar),
        (&long, Status::NameTooLong),
    ];
    for &(operation, _, op) in OPERATIONS {
        for (bad, expected) in rows {
            // RENAME and LINK take a saved filehandle: the same directory, or the file that is to be linked.
            let saved = if operation == "LINK" { at("data/there") } else { at("data/inside") };
            let saved = if operation == "RENAME to" { at("data") } else { saved };
            let ops = saved.into_iter().chain([Op::SaveFh(())]).chain(at_then("data/inside", [op(bad)]));
            assert_eq!(status(&session, ops).await, expected, "{operation} of {:?}", bad.escape_ascii().to_string());
        }
    }
    assert_eq!(std::fs::read_dir(lab.path("inside")).unwrap().count(), 0);
    assert!(lab.path("there").exists());
}

#[apply(in_each_mode)]
async fn long_unicode_and_unusual_names_are_accepted(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    let long = "ä".repeat(127) + "b";
    for file in [long.as_str(), "日本語", "...", "..a", " ", "a\nb", "*", "-rf", "COM1", "a\\b"] {
        assert_eq!(status(&session, at_then("data", [guarded("o", file)])).await, Status::Ok, "{file:?}");
        assert!(lab.path(file).exists(), "{file:?}");
        assert_eq!(status(&session, at_then("data", [lookup(file)])).await, Status::Ok);
        assert_eq!(status(&session, at_then("data", [remove(file)])).await, Status::Ok);
    }
}

#[apply(in_each_mode)]
async fn non_utf8_names_are_accepted(through: Mode) {
    let lab = Lab::default().mode(through);
    let (raw, other) = (b"caf\xe9", b"na\xefve");
    let path = |name: &[u8]| lab.path("").join(std::ffi::OsStr::from_bytes(name));
    std::fs::write(path(raw), "latin").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let listed = value!(done(&session, at_then("data", [readdir(0, [0; 8], 4096, &[Attr::Size])])).await, ReadDir);
    assert!(listed.entries.iter().any(|entry| entry.name[..] == raw[..]), "{listed:?}");
    done(&session, at_then("data", [lookup(raw), getattr(&[Attr::Size])])).await;
    done(&session, at_then("data", [remove(raw)])).await;
    assert!(!path(raw).exists());
    for &(operation, makes, op) in OPERATIONS {
        if makes {
            std::fs::write(path(b"there"), "").unwrap();
            let saved = if operation == "LINK" { at("data/there") } else { at("data") };
            let ops = saved.into_iter().chain([Op::SaveFh(())]).chain(at_then("data", [op(other)]));
            assert_eq!(status(&session, ops).await, Status::Ok, "{operation}");
            assert!(path(other).exists(), "{operation}");
            done(&session, at_then("data", [remove(other)])).await;
        } else {
            let ops = at_then("data", [Op::SaveFh(()), op(other)]);
            assert_eq!(status(&session, ops).await, Status::NoEnt, "{operation}");
        }
    }
}

/// The server never follows a symbolic link. It returns the link's target to the client.
#[apply(in_each_mode)]
async fn symlinks_cannot_escape_export(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.home().join("secret"), "outside").unwrap();
    let outside = lab.home().join("secret");
    let running = lab.start().await;
    let session = running.client("a").await;
    for (file, target) in [("up", "../secret"), ("absolute", outside.to_str().unwrap()), ("here", "."), ("above", "..")]
    {
        done(&session, at_then("data", [symlink(file, target)])).await;
        let linked = at(&format!("data/{file}"));
        let result = value!(done(&session, linked.clone().into_iter().chain([Op::ReadLink(())])).await, ReadLink);
        assert_eq!(&result.target[..], target.as_bytes());
        let anonymous = forebay_proto::nfs4::Stateid::ANONYMOUS;
        for (op, expected) in [
            (lookup("secret"), Status::Symlink),
            (lookup("data"), Status::Symlink),
            (Op::LookupP(()), Status::Symlink),
            (read(anonymous, 0, 10), Status::Symlink),
            (write(anonymous, 0, "x"), Status::Symlink),
            (setattr(anonymous, &size(0)), Status::Symlink),
            (readdir(0, [0; 8], 4096, &[]), Status::Symlink),
            (create("o", "x", READ), Status::Symlink),
            (open_fh("o", READ, 0), Status::Symlink),
        ] {
            let found = status(&session, linked.clone().into_iter().chain([op.clone()])).await;
            assert_eq!(found, expected, "{op:?} through {file}");
        }
        let by_name = run(&session, at_then("data", [open("o", file, READ, 0)])).await;
        assert_eq!(by_name.last().unwrap().status(), Status::Symlink);
        let through = status(&session, at_then("data", [create("o", file, WRITE)])).await;
        assert!(matches!(through, Status::Symlink | Status::Exist), "{file}: {through:?}");
        done(&session, linked.into_iter().chain([setattr(anonymous, &Default::default())])).await;
    }
    assert_eq!(std::fs::read(outside).unwrap(), b"outside");
}

#[apply(in_each_mode)]
async fn lookupp_leads_from_export_root_to_pseudo_root_and_stops(through: Mode) {
    let lab =
        Lab::new(vec![("/a", forebay_fixtures::no_squash()), ("/deep/b", forebay_fixtures::no_squash())]).mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    let handle = |ops: Vec<Op>| async { value!(done(&session, ops.into_iter().chain([getfh()])).await, GetFh).handle };
    let root = handle(at("")).await;
    assert_eq!(handle(at_then("a", [Op::LookupP(())])).await, root);
    assert_eq!(handle(at_then("deep/b", [Op::LookupP(()), Op::LookupP(())])).await, root);
    assert_eq!(handle(at_then("deep/b", [Op::LookupP(())])).await, handle(at("deep")).await);
    assert_eq!(status(&session, at_then("", [Op::LookupP(())])).await, Status::NoEnt);
    std::fs::create_dir(lab.path("sub")).unwrap();
    assert_eq!(handle(at_then("a/sub", [Op::LookupP(())])).await, handle(at("a")).await);
}

#[apply(in_each_mode)]
async fn xattr_names_are_valid_as_on_linux(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let long = [b'x'; 251];
    let rows: [(&[u8], Status); 4] =
        [(b"", Status::Inval), (b"a\0b", Status::Inval), (b"\xff", Status::Ok), (&long, Status::NameTooLong)];
    for (name, expected) in rows {
        for op in [setxattr(SetXattrOption::Either, name, "v"), getxattr(name), removexattr(name)] {
            assert_eq!(status(&session, at_then("data/file", [op.clone()])).await, expected, "{op:?}");
        }
    }
}
