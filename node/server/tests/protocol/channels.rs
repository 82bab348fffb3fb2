//! A session's negotiated channel limits: sizes, operation count and cached reply size (§2.10.6.4, §18.36).

use forebay_client::Connection;
use forebay_fixtures::{Lab, Mode, Running, apply, ops::*};
use forebay_proto::{
    nfs4::{
        Attr, Attributes, ClientId, LockType, Op, OpReply, SessionId, Status,
        ops::{
            create_session::{ChannelAttributes, CreateSessionArgs, CreateSessionOk},
            reclaim_complete::ReclaimCompleteArgs,
        },
    },
    xdr::List,
};

use super::{clients::exchange_id, slots::sequence};

pub fn channel() -> ChannelAttributes {
    ChannelAttributes {
        header_pad_size: 0,
        max_request_size: 1 << 16,
        max_response_size: 1 << 16,
        max_response_size_cached: 2048,
        max_operations: 64,
        max_requests: 8,
        rdma_ird: List::default(),
    }
}

pub fn create_session(clientid: ClientId, sequence: u32, fore: ChannelAttributes) -> Op {
    Op::CreateSession(CreateSessionArgs {
        clientid,
        sequence,
        flags: 0,
        fore,
        back: channel(),
        callback_program: 0x4000_0000,
        callback_security: List::default(),
    })
}

/// A session with channel attributes chosen by the test. Slot 0 has been used once.
struct LimitedSession {
    connection: Connection,
    id: SessionId,
    next: u32,
}

impl LimitedSession {
    async fn open(running: &Running, fore: ChannelAttributes) -> (Self, ChannelAttributes) {
        let connection = running.connection(0).await;
        let exchanged = value!(connection.compound(2, &[exchange_id("narrow", 1, 0)]).await.unwrap().1, ExchangeId);
        let create = create_session(exchanged.clientid, exchanged.sequence, fore);
        let created: CreateSessionOk = value!(connection.compound(2, &[create]).await.unwrap().1, CreateSession);
        let mut session = Self { connection, id: created.session, next: 1 };
        let complete = Op::ReclaimComplete(ReclaimCompleteArgs { one_fs: false });
        assert_eq!(session.call(false, vec![complete]).await.0, Status::Ok);
        (session, created.fore)
    }

    async fn call(&mut self, cache: bool, ops: Vec<Op>) -> (Status, Vec<OpReply>) {
        let all: Vec<_> = std::iter::once(sequence(self.id, 0, self.next, cache)).chain(ops).collect();
        let reply = self.connection.compound(2, &all).await.unwrap();
        if matches!(reply.1.first(), Some(OpReply::Sequence(Ok(_)))) {
            self.next += 1;
        }
        reply
    }
}

#[apply(in_each_mode)]
async fn unusably_small_channel_gets_toosmall(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let connection = running.connection(0).await;
    let exchanged = value!(connection.compound(2, &[exchange_id("small", 1, 0)]).await.unwrap().1, ExchangeId);
    for fore in [
        ChannelAttributes { max_request_size: 8, ..channel() },
        ChannelAttributes { max_response_size: 8, ..channel() },
        ChannelAttributes { max_operations: 0, ..channel() },
        ChannelAttributes { max_requests: 0, ..channel() },
    ] {
        let create = create_session(exchanged.clientid, exchanged.sequence, fore);
        assert_eq!(connection.compound(2, &[create]).await.unwrap().0, Status::TooSmall);
    }
}

#[apply(in_each_mode)]
async fn channel_attributes_are_granted_up_to_server_limits(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let (_, fore) = LimitedSession::open(&running, channel()).await;
    assert_eq!(fore, channel());
    let all = u32::MAX;
    let maximum = ChannelAttributes {
        max_request_size: all,
        max_response_size: all,
        max_response_size_cached: all,
        max_operations: all,
        max_requests: all,
        ..channel()
    };
    let running = Lab::default().mode(through).start().await;
    let (_, fore) = LimitedSession::open(&running, maximum).await;
    assert!(fore.max_operations >= 64 && fore.max_request_size >= 1 << 20 && fore.max_response_size >= 1 << 20);
    assert!(fore.max_requests < 4096 && fore.max_response_size_cached <= 1 << 16, "memory is bounded");
}

#[apply(in_each_mode)]
async fn large_write_and_read_each_fit_in_one_operation(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let wide = ChannelAttributes { max_request_size: 1 << 22, max_response_size: 1 << 22, ..channel() };
    let (mut session, _) = LimitedSession::open(&running, wide).await;
    let data: Vec<u8> = (0..(2 << 20) + 123_u32).map(|byte| (byte / 7) as u8).collect();
    let stateid = value!(session.call(false, at_then("data", [create("o", "large", BOTH)])).await.1, Open).stateid;
    let written = value!(session.call(false, at_then("data/large", [write(stateid, 0, data.clone())])).await.1, Write);
    assert_eq!(written.count as usize, data.len());
    for (offset, count, eof) in [(0, 3 << 20, true), (7, 2 << 20, false), (0, data.len() as u32, true)] {
        let read = value!(session.call(false, at_then("data/large", [read(stateid, offset, count)])).await.1, Read);
        let end = data.len().min(offset as usize + count as usize);
        assert!(*read.data == data[offset as usize..end] && read.eof == eof, "{count} bytes at {offset}");
    }
    let all = value!(session.call(false, at_then("data/large", [read(stateid, 0, u32::MAX)])).await.1, Read);
    let result = value!(session.call(false, at_then("data/large", [getattr(&[Attr::MaxRead])])).await.1, GetAttr);
    assert!(
        Attributes::from_fattr(&result).unwrap().max_read.unwrap() >= all.data.len() as u64,
        "READ returned more than maxread"
    );
}

#[apply(in_each_mode)]
async fn oversized_request_is_not_executed(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let (mut session, _) =
        LimitedSession::open(&running, ChannelAttributes { max_request_size: 600, ..channel() }).await;
    let long = at_then("data", [guarded("o", "one"), setxattr_of(600)]);
    assert_eq!(session.call(false, long).await.0, Status::ReqTooBig);
    assert!(!lab.path("one").exists());
    assert_eq!(session.call(false, at("data")).await.0, Status::Ok, "the slot is unchanged");
}

fn setxattr_of(length: usize) -> Op {
    setxattr(forebay_proto::nfs4::ops::setxattr::SetXattrOption::Either, "x", vec![0; length])
}

#[apply(in_each_mode)]
async fn compound_with_too_many_operations_is_not_executed(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let (mut session, _) = LimitedSession::open(&running, ChannelAttributes { max_operations: 5, ..channel() }).await;
    let six = at_then("data", [make(forebay_proto::nfs4::ops::create::CreateType::Directory, "d"), getfh(), getfh()]);
    assert_eq!(session.call(false, six).await.0, Status::TooManyOps);
    assert!(!lab.path("d").exists());
    assert_eq!(session.call(false, at_then("data", [getfh(), getfh()])).await.0, Status::Ok);
}

#[apply(in_each_mode)]
async fn a_compound_of_more_than_64_operations_runs(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let session = running.client("a").await;
    let replies = forebay_fixtures::done(&session, at_then("data", (0..100).map(|_| getfh()))).await;
    assert_eq!(replies.len(), 102);
}

#[apply(in_each_mode)]
async fn oversized_reply_ends_compound_with_rep_too_big(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), vec![1; 8192]).unwrap();
    let running = lab.start().await;
    let (mut session, _) =
        LimitedSession::open(&running, ChannelAttributes { max_response_size: 400, ..channel() }).await;
    let many = at_then("data/file", (0..20).map(|_| getfh()));
    let (status, replies) = session.call(false, many).await;
    assert_eq!(status, Status::RepTooBig);
    assert!(replies.len() > 4 && matches!(replies.last(), Some(OpReply::GetFh(Err(_)))), "{replies:?}");
}

/// A mutation must not be executed if its result would not fit in the reply (§2.10.6.4), since the client could not
/// learn of it.
#[apply(in_each_mode)]
async fn mutation_is_not_executed_if_its_reply_would_not_fit(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "").unwrap();
    std::fs::write(lab.path("other"), "").unwrap();
    let running = lab.start().await;
    let (mut session, _) =
        LimitedSession::open(&running, ChannelAttributes { max_response_size_cached: 300, ..channel() }).await;
    let directory = forebay_proto::nfs4::ops::create::CreateType::Directory;
    for last in [
        guarded("o", "made"),
        make(directory, "made"),
        remove("file"),
        rename("file", "made"),
        setattr(forebay_proto::nfs4::Stateid::ANONYMOUS, &mode(0o777)),
    ] {
        // GETFH results fill the reply until little space is left.
        for fill in 1..12 {
            let mut ops = at_then("data", [Op::SaveFh(())]);
            ops.extend((0..fill).map(|_| getfh()));
            ops.push(last.clone());
            let (status, replies) = session.call(true, ops).await;
            if status == Status::Ok {
                // The result fitted: undo the mutation and fill the reply further.
                std::fs::remove_dir(lab.path("made")).or_else(|_| std::fs::remove_file(lab.path("made"))).ok();
                std::fs::write(lab.path("file"), "").unwrap();
                std::fs::set_permissions(lab.path(""), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
                continue;
            }
            assert_eq!(status, Status::RepTooBigToCache, "{replies:?}");
            let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(lab.path("")).unwrap().permissions());
            let (made, file) = (lab.path("made").exists(), lab.path("file").exists());
            assert_eq!((made, file, mode & 0o777), (false, true, 0o755), "{last:?} was executed");
        }
    }
}

#[apply(in_each_mode)]
async fn zero_cached_reply_size_gets_rep_too_big_to_cache(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let none = ChannelAttributes { max_response_size_cached: 0, ..channel() };
    let (mut session, _) = LimitedSession::open(&running, none).await;
    assert_eq!(session.call(true, at("data")).await.0, Status::RepTooBigToCache);
    assert_eq!(session.call(false, at("data")).await.0, Status::Ok);
}

#[apply(in_each_mode)]
async fn lock_denial_with_long_lock_owner_gets_rep_too_big(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    std::fs::write(lab.path("file"), "x").unwrap();
    let holder = running.client("holder").await;
    let opened = forebay_fixtures::done(&holder, at_then("data", [open("o", "file", 3, 0)])).await;
    let stateid = value!(opened, Open).stateid;
    let name = "h".repeat(1000);
    let locked = [lookup("file"), lock(stateid, &name, LockType::Write, 0, 10)];
    forebay_fixtures::done(&holder, at_then("data", locked)).await;
    let fore = ChannelAttributes { max_response_size: 400, ..channel() };
    let (mut narrow, _) = LimitedSession::open(&running, fore).await;
    let test = [lookup("file"), lockt("me", LockType::Write, 0, 10)];
    assert_eq!(narrow.call(false, at_then("data", test)).await.0, Status::RepTooBig);
}
