//! Tests with traffic captured from a Linux client (`testdata/golden`). Every record must decode completely, re-encode
//! to the same bytes, and contain the expected values.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

use std::{collections::BTreeMap, path::Path};

use bytes::{Bytes, BytesMut};
use forebay_proto::{
    limits::RECORD_MAX,
    nfs4::{
        Attr, Attributes, CompoundHeader, LockType, Op, OpReply, PROC_COMPOUND, PROGRAM, ReplyHeader, StableHow,
        Status, VERSION,
        attr::Principal,
        ops::{
            create::CreateType,
            lock::{LockReply, Locker},
            open::{CreateHow, OpenClaim, OpenHow},
            seek::SeekContent,
            setxattr::SetXattrOption,
        },
    },
    rpc::{AcceptStatus, Call, Credential, RecordReader, Reply, ReplyHeader as RpcReply},
    xdr::{Reader, Writer, Xdr},
};

/// A decoded call and its reply.
struct Pair {
    minor_version: u32,
    ops: Vec<Op>,
    replies: Vec<OpReply>,
}

#[test]
fn captured_linux_traffic_round_trips() {
    let files = golden();
    assert!(files.len() > 60, "{} files", files.len());
    for (name, bytes) in &files {
        let (call, reply) = records(bytes);
        let (header, ops) = call_parts(&call);
        let mut writer = Writer::new();
        let rpc = Call::decode(Reader::new(call.clone())).unwrap().header;
        assert_eq!((rpc.program, rpc.version, rpc.procedure), (PROGRAM, VERSION, PROC_COMPOUND), "{name}");
        assert!(matches!(&rpc.credential, Credential::Sys(sys) if sys.uid == 0), "{name}");
        rpc.encode(&mut writer);
        header.encode(&mut writer);
        ops.iter().for_each(|op| op.encode(&mut writer));
        assert_eq!(writer.finish().to_bytes(), call, "the call of {name}");

        let (rpc, header, replies) = reply_parts(&reply);
        assert_eq!(rpc.header, RpcReply::Accepted(AcceptStatus::Success), "{name}");
        let mut writer = Writer::new();
        rpc.header.encode(rpc.xid, &mut writer);
        header.encode(&mut writer);
        replies.iter().for_each(|reply| reply.encode(&mut writer));
        assert_eq!(writer.finish().to_bytes(), reply, "the reply of {name}");
        for (op, reply) in ops.iter().zip(&replies) {
            assert_eq!(op.number() as u32, reply.number(), "{name}");
        }
    }
}

/// An operation's name and a check of its arguments and result against the captured workload.
type Expectation = (&'static str, fn(&Op, &OpReply) -> bool);

/// A row applies to both minor versions if both have the operation.
const EXPECTATIONS: &[Expectation] = &[
    ("ACCESS", |op, reply| match (op, reply) {
        (Op::Access(args), OpReply::Access(Ok(ok))) => args.access != 0 && ok.access & !ok.supported == 0,
        _ => false,
    }),
    ("ALLOCATE", |op, _| matches!(op, Op::Allocate(args) if (args.offset, args.length) == (0, 8192))),
    ("CLOSE", |op, _| matches!(op, Op::Close(args) if args.stateid.other != [0; 12])),
    ("COPY", |op, reply| match (op, reply) {
        (Op::Copy(args), reply) => args.source_servers.is_empty() && reply.status() == Status::Ok,
        _ => false,
    }),
    ("CREATE", |op, _| match op {
        Op::Create(args) => match &args.kind {
            CreateType::Directory => &args.name[..] == b"d",
            CreateType::Symlink(target) => (&args.name[..], &target[..]) == (b"s", b"f"),
            kind => *kind == CreateType::Fifo && &args.name[..] == b"p",
        },
        _ => false,
    }),
    ("CREATE_SESSION", |op, reply| match (op, reply) {
        (Op::CreateSession(args), OpReply::CreateSession(Ok(ok))) => {
            args.sequence == ok.sequence && ok.fore.max_operations <= args.fore.max_operations
        }
        _ => false,
    }),
    ("DEALLOCATE", |op, _| matches!(op, Op::Deallocate(args) if (args.offset, args.length) == (0, 4096))),
    ("EXCHANGE_ID", |op, reply| match (op, reply) {
        (Op::ExchangeId(args), OpReply::ExchangeId(Ok(ok))) => {
            args.owner.owner.starts_with(b"Linux NFSv4.") && ok.implementation[0].name.starts_with(b"forebay")
        }
        _ => false,
    }),
    ("GETATTR", |op, reply| match (op, reply) {
        (Op::GetAttr(args), OpReply::GetAttr(Ok(ok))) => {
            ok.mask.is_subset_of(&args.attributes) && Attributes::from_fattr(ok).is_ok()
        }
        _ => false,
    }),
    ("GETFH", |_, reply| matches!(reply, OpReply::GetFh(Ok(ok)) if ok.handle.len() <= 64)),
    ("GETXATTR", |op, reply| match (op, reply) {
        (Op::GetXattr(args), OpReply::GetXattr(Ok(ok))) => (&args.name[..], &ok.value[..]) == (b"one", b"value"),
        _ => false,
    }),
    ("LINK", |op, _| matches!(op, Op::Link(args) if &args.name[..] == b"h")),
    ("LISTXATTRS", |_, reply| match reply {
        OpReply::ListXattrs(Ok(ok)) => ok.eof && ok.names.iter().all(|name| &name[..] == b"one"),
        _ => false,
    }),
    ("LOCK", |op, reply| match (op, reply) {
        (Op::Lock(args), OpReply::Lock(LockReply::Ok(ok))) => {
            let new = matches!(&args.locker, Locker::New(_));
            let write = matches!(args.kind, LockType::Write | LockType::WriteWait);
            new && write && (args.offset, args.length) == (0, 10) && ok.seqid == 1
        }
        _ => false,
    }),
    ("LOCKT", |op, _| matches!(op, Op::LockT(args) if (args.offset, args.length) == (50, 5))),
    ("LOCKU", |op, _| matches!(op, Op::LockU(args) if args.offset == 0)),
    ("LOOKUP", |op, _| matches!(op, Op::Lookup(args) if !args.name.is_empty())),
    ("OPEN", |op, reply| match (op, reply) {
        (Op::Open(args), OpReply::Open(Ok(ok))) => {
            let named = matches!(&args.claim, OpenClaim::Null(_) | OpenClaim::FileHandle);
            let is_expected_mode = matches!(
                &args.how,
                OpenHow::NoCreate | OpenHow::Create(CreateHow::Exclusive41(_) | CreateHow::Unchecked(_))
            );
            named && is_expected_mode && ok.stateid.seqid > 0
        }
        _ => false,
    }),
    ("OPEN_DOWNGRADE", |op, _| matches!(op, Op::OpenDowngrade(args) if args.share_access & 3 != 3)),
    ("READ", |_, reply| matches!(reply, OpReply::Read(Ok(ok)) if ok.eof && ok.data.len() < 4096)),
    ("READDIR", |_, reply| match reply {
        OpReply::ReadDir(Ok(ok)) => ok.entries.iter().all(|entry| Attributes::from_fattr(&entry.attributes).is_ok()),
        _ => false,
    }),
    ("READLINK", |_, reply| matches!(reply, OpReply::ReadLink(Ok(ok)) if &ok.target[..] == b"f")),
    ("RECLAIM_COMPLETE", |op, _| matches!(op, Op::ReclaimComplete(args) if !args.one_fs)),
    ("REMOVE", |op, _| matches!(op, Op::Remove(args) if args.name.len() < 5)),
    ("REMOVEXATTR", |op, _| matches!(op, Op::RemoveXattr(args) if &args.name[..] == b"one")),
    ("RENAME", |op, _| match op {
        Op::Rename(args) => (&args.old_name[..], &args.new_name[..]) == (b"h", b"m"),
        _ => false,
    }),
    ("SECINFO_NO_NAME", |_, reply| matches!(reply, OpReply::SecInfoNoName(Ok(ok)) if !ok.flavors.is_empty())),
    ("SEEK", |op, _| matches!(op, Op::Seek(args) if matches!(args.what, SeekContent::Data | SeekContent::Hole))),
    ("SEQUENCE", |op, reply| match (op, reply) {
        (Op::Sequence(args), OpReply::Sequence(Ok(ok))) => {
            (args.session, args.sequence, args.slot) == (ok.session, ok.sequence, ok.slot)
        }
        _ => false,
    }),
    ("SETATTR", |op, reply| match (op, reply) {
        (Op::SetAttr(args), OpReply::SetAttr(ok)) => {
            Attributes::from_fattr(&args.attributes).is_ok() && ok.attributes_set == args.attributes.mask
        }
        _ => false,
    }),
    ("SETXATTR", |op, _| match op {
        Op::SetXattr(args) => args.option == SetXattrOption::Either && &args.value[..] == b"value",
        _ => false,
    }),
    ("WRITE", |op, reply| match (op, reply) {
        (Op::Write(args), OpReply::Write(Ok(ok))) => {
            args.data.len() == ok.count as usize && ok.committed >= StableHow::Unstable
        }
        _ => false,
    }),
];

#[test]
fn captured_operations_have_the_expected_values() {
    let mut seen = BTreeMap::new();
    for (file, bytes) in golden() {
        let (version, operation) = file.split_once('-').unwrap();
        let pair = decode_pair(&bytes);
        assert_eq!(format!("4.{}", pair.minor_version), version);
        let found = pair.ops.iter().zip(&pair.replies).find(|(op, _)| op.number().name() == operation);
        let (op, reply) = found.unwrap_or_else(|| panic!("no {operation} in {file}"));
        if let Some((name, check)) = EXPECTATIONS.iter().find(|(name, _)| *name == operation) {
            assert!(check(op, reply), "{file}: {op:?} {reply:?}");
            *seen.entry(name).or_insert(0) += 1;
        }
    }
    for (name, _) in EXPECTATIONS {
        assert!(seen.contains_key(name), "no golden {name}");
    }
}

#[test]
fn owners_in_attributes_are_digits() {
    let owners = golden().into_values().flat_map(|bytes| decode_pair(&bytes).replies).filter_map(|reply| match reply {
        OpReply::GetAttr(Ok(ok)) if ok.mask.has(Attr::Owner) => Attributes::from_fattr(&ok).unwrap().owner,
        _ => None,
    });
    let owners: Vec<_> = owners.collect();
    assert!(!owners.is_empty() && owners.iter().all(|owner| *owner == Principal::Id(0)), "{owners:?}");
}

fn golden() -> BTreeMap<String, Bytes> {
    let directory = Path::new("testdata/golden");
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let golden = paths.filter(|path| path.extension().is_some_and(|extension| extension == "bin"));
    let name = |path: &Path| path.file_stem().unwrap().to_string_lossy().into_owned();
    golden.map(|path| (name(&path), std::fs::read(&path).unwrap().into())).collect()
}

fn records(bytes: &Bytes) -> (Bytes, Bytes) {
    let (mut reader, mut input) = (RecordReader::new(RECORD_MAX), BytesMut::from(&bytes[..]));
    let mut next = || reader.next_record(&mut input).unwrap().expect("a record");
    let pair = (next(), next());
    assert!(input.is_empty(), "two records and no more");
    pair
}

fn decode_pair(bytes: &Bytes) -> Pair {
    let (call, reply) = records(bytes);
    let (header, ops) = call_parts(&call);
    Pair { minor_version: header.minor_version, ops, replies: reply_parts(&reply).2 }
}

fn call_parts(record: &Bytes) -> (CompoundHeader, Vec<Op>) {
    let mut arguments = Call::decode(Reader::new(record.clone())).unwrap().arguments;
    let header = CompoundHeader::decode(&mut arguments).unwrap();
    let ops = (0..header.operations).map(|_| Op::decode(&mut arguments).unwrap()).collect();
    arguments.finish().unwrap();
    (header, ops)
}

fn reply_parts(record: &Bytes) -> (Reply, ReplyHeader, Vec<OpReply>) {
    let mut reply = Reply::decode(Reader::new(record.clone())).unwrap();
    let (header, replies) = ReplyHeader::decode_all(&mut reply.results).unwrap();
    reply.results.finish().unwrap();
    (reply, header, replies)
}
