//! Handles the server's callbacks (RFC 8881 §20).
//!
//! This client does not use delegations, and returns a recalled one at once. A retransmitted callback gets the cached
//! reply.

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        Op, Status,
        callback::{
            CALLBACK_VERSION, CallbackHeader, CallbackOp, CallbackReply, CbRecallArgs, PROC_CB_COMPOUND, PROC_CB_NULL,
        },
        ops::{delegreturn::DelegReturnArgs, putfh::PutFhArgs},
    },
    rpc::{AcceptStatus, Call, ReplyHeader},
    xdr::{Encoded, Opaque, Reader, Writer, Xdr},
};
use tokio::sync::mpsc;

use super::{
    back_channel::{PROGRAM, Sequenced},
    engine::{Engine, Request},
    link::Callback,
};
use crate::{counters::Kind, rpc::supervision::Supervised as _};

/// Maximum number of operations processed per callback.
const OPERATIONS_MAX: u32 = 32;

/// Answers callbacks until the source is closed.
pub(super) async fn serve(engine: std::sync::Arc<Engine>, mut callbacks: mpsc::Receiver<Callback>) {
    loop {
        let callback = tokio::select! {
            callback = callbacks.recv() => callback,
            () = engine.closed.cancelled() => return,
        };
        let Some(Callback { record, link }) = callback else { return };
        let mut recalled = Vec::new();
        if let Some(reply) = handle_call(&engine, record, &mut recalled) {
            link.send_reply(reply);
        }
        for recall in recalled {
            return_delegation(&engine, recall.handle, recall.stateid);
        }
    }
}

/// Returns a delegation in the background. No local state depends on it.
pub(super) fn return_delegation(
    engine: &std::sync::Arc<Engine>,
    handle: forebay_proto::nfs4::FileHandle,
    stateid: forebay_proto::nfs4::Stateid,
) {
    let engine = engine.clone();
    let ops = vec![Op::PutFh(PutFhArgs { handle }), Op::DelegReturn(DelegReturnArgs { stateid })];
    tokio::spawn(async move {
        let request = Request::machine(&engine, Kind::Session, ops);
        if let Err(error) = engine.with_deadline(engine.call(request)).await {
            tracing::debug!(%error, "cannot return a delegation to the source");
        }
    });
}

/// The reply to a callback record, or `None` if the record is not a valid RPC call.
fn handle_call(engine: &Engine, record: Bytes, recalled: &mut Vec<CbRecallArgs>) -> Option<Encoded> {
    let call = Call::decode(Reader::new(record)).ok()?;
    let header = call.header;
    let rpc_reply = |status| {
        let mut writer = Writer::new();
        ReplyHeader::Accepted(status).encode(header.xid, &mut writer);
        Some(writer.finish())
    };
    if header.program != PROGRAM {
        return rpc_reply(AcceptStatus::ProgramUnavailable);
    }
    if header.version != CALLBACK_VERSION {
        return rpc_reply(AcceptStatus::ProgramMismatch { low: CALLBACK_VERSION, high: CALLBACK_VERSION });
    }
    match header.procedure {
        PROC_CB_NULL => rpc_reply(AcceptStatus::Success),
        PROC_CB_COMPOUND => {
            compound(engine, header.xid, call.arguments, recalled).or_else(|| rpc_reply(AcceptStatus::GarbageArguments))
        }
        _ => rpc_reply(AcceptStatus::ProcedureUnavailable),
    }
}

fn compound(engine: &Engine, xid: u32, mut reader: Reader, recalled: &mut Vec<CbRecallArgs>) -> Option<Encoded> {
    let header = CallbackHeader::decode(&mut reader).ok()?;
    let (mut replies, mut slot, mut status) = (Vec::new(), None, Status::Ok);
    for index in 0..header.operations.min(OPERATIONS_MAX) {
        let (reply, result) = match CallbackOp::decode(&mut reader) {
            // Unknown operations and undecodable arguments are indistinguishable here.
            Err(_) => (CallbackReply::Illegal(Err(Status::OpIllegal)), Status::OpIllegal),
            Ok(CallbackOp::Sequence(args)) if index == 0 => match engine.back.sequence(&args) {
                Sequenced::Replay(first) => return Some(first.with_prefix(&xid.to_be_bytes())),
                Sequenced::Refuse(status) => (CallbackReply::Sequence(Err(status)), status),
                Sequenced::Run(ok) => {
                    slot = Some(ok.slot);
                    (CallbackReply::Sequence(Ok(ok)), Status::Ok)
                }
            },
            Ok(op) if slot.is_none() => refuse(&op, Status::OpNotInSession),
            Ok(op) => run(engine, op, recalled),
        };
        replies.push(reply);
        status = result;
        if status != Status::Ok {
            break;
        }
    }
    let mut writer = Writer::new();
    ReplyHeader::Accepted(AcceptStatus::Success).encode(xid, &mut writer);
    status.encode(&mut writer);
    Opaque::encode(&header.tag, &mut writer);
    writer.u32(replies.len() as u32);
    replies.iter().for_each(|reply| reply.encode(&mut writer));
    let reply = writer.finish();
    if let Some(slot) = slot {
        engine.back.cache_reply(slot, &reply);
    }
    Some(reply)
}

fn run(engine: &Engine, op: CallbackOp, recalled: &mut Vec<CbRecallArgs>) -> (CallbackReply, Status) {
    match op {
        CallbackOp::Recall(recall) => {
            recalled.push(recall);
            (CallbackReply::Recall(Ok(())), Status::Ok)
        }
        // No recallable objects are held, which satisfies any limit.
        CallbackOp::RecallAny(_) => (CallbackReply::RecallAny(Ok(())), Status::Ok),
        CallbackOp::RecallSlot(args) => {
            if let Some(session) = engine.session.borrow().as_ref() {
                session.set_target(session.id, args.target_highest_slot);
            }
            (CallbackReply::RecallSlot(Ok(())), Status::Ok)
        }
        op => refuse(&op, Status::NotSupp),
    }
}

fn refuse(op: &CallbackOp, status: Status) -> (CallbackReply, Status) {
    let reply = match op {
        CallbackOp::GetAttr(_) => CallbackReply::GetAttr(Err(status)),
        CallbackOp::Recall(_) => CallbackReply::Recall(Err(status)),
        CallbackOp::LayoutRecall(_) => CallbackReply::LayoutRecall(Err(status)),
        CallbackOp::Notify(_) => CallbackReply::Notify(Err(status)),
        CallbackOp::PushDelegation(_) => CallbackReply::PushDelegation(Err(status)),
        CallbackOp::RecallAny(_) => CallbackReply::RecallAny(Err(status)),
        CallbackOp::RecallableObjectAvailable(_) => CallbackReply::RecallableObjectAvailable(Err(status)),
        CallbackOp::RecallSlot(_) => CallbackReply::RecallSlot(Err(status)),
        CallbackOp::Sequence(_) => CallbackReply::Sequence(Err(Status::SequencePos)),
        CallbackOp::WantsCancelled(_) => CallbackReply::WantsCancelled(Err(status)),
        CallbackOp::NotifyLock(_) => CallbackReply::NotifyLock(Err(status)),
        CallbackOp::NotifyDeviceId(_) => CallbackReply::NotifyDeviceId(Err(status)),
        CallbackOp::Offload(_) => CallbackReply::Offload(Err(status)),
    };
    (reply, status)
}
