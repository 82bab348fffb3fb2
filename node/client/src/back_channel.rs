//! The client side of the back channel: handles CB_COMPOUND calls for layouts and delegations, on a connection that the
//! client opened (RFC 8881 §2.10.3, §20).
//!
//! The channel has one slot, as in Linux. The caller supplies the handler for each operation.

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        SessionId, Status,
        callback::{CallbackHeader, CallbackOp, CallbackReply, CbLayoutRecallArgs, CbSequenceArgs, CbSequenceOk},
    },
    rpc::{AcceptStatus, Call, ReplyHeader},
    xdr::{Encoded, Reader, Writer, Xdr},
};

/// The slot state of a session's back channel.
#[derive(Debug, Default)]
pub struct BackChannel {
    /// The session that the slot belongs to. A different session resets the sequence ID.
    session: Option<SessionId>,
    /// `csa_sequenceid` of the last call.
    last: u32,
}

impl BackChannel {
    /// Builds the reply to a callback; `None` if the call is malformed. `on_recall` handles CB_LAYOUTRECALL.
    pub fn handle(&mut self, call: Bytes, on_recall: impl Fn(&CbLayoutRecallArgs) -> Status) -> Option<Encoded> {
        self.handle_with(call, |op| match op {
            CallbackOp::LayoutRecall(args) => {
                let status = on_recall(args);
                Some(CallbackReply::LayoutRecall(if status == Status::Ok { Ok(()) } else { Err(status) }))
            }
            // CB_NOTIFY_LOCK is only a hint, so acknowledging it is enough.
            CallbackOp::NotifyLock(_) => Some(CallbackReply::NotifyLock(Ok(()))),
            _ => None,
        })
    }

    /// Like [`BackChannel::handle`], but `run` handles every operation except CB_SEQUENCE. It returns `None` for an
    /// unsupported one, which gets NFS4ERR_OP_ILLEGAL.
    pub fn handle_with(
        &mut self,
        call: Bytes,
        mut run: impl FnMut(&CallbackOp) -> Option<CallbackReply>,
    ) -> Option<Encoded> {
        let mut call = Call::decode(Reader::new(call)).ok()?;
        let header = CallbackHeader::decode(&mut call.arguments).ok()?;
        let (mut replies, mut status) = (Vec::new(), Status::Ok);
        // Bound the work. In practice servers send at most two operations.
        for _ in 0..header.operations.min(8) {
            let reply = match CallbackOp::decode(&mut call.arguments).ok()? {
                CallbackOp::Sequence(args) => {
                    let result = self.sequence(&args);
                    status = result.as_ref().err().copied().unwrap_or(Status::Ok);
                    CallbackReply::Sequence(result)
                }
                op => {
                    let reply = run(&op).unwrap_or(CallbackReply::Illegal(Err(Status::OpIllegal)));
                    status = reply.status();
                    reply
                }
            };
            replies.push(reply);
            if status != Status::Ok {
                break;
            }
        }
        let mut writer = Writer::new();
        ReplyHeader::Accepted(AcceptStatus::Success).encode(call.header.xid, &mut writer);
        status.encode(&mut writer);
        header.tag.encode(&mut writer);
        writer.u32(u32::try_from(replies.len()).unwrap_or_default());
        replies.iter().for_each(|reply| reply.encode(&mut writer));
        Some(writer.finish())
    }

    fn sequence(&mut self, args: &CbSequenceArgs) -> Result<CbSequenceOk, Status> {
        let &CbSequenceArgs { session, sequence, slot, .. } = args;
        if self.session.replace(session) != Some(session) {
            self.last = 0;
        }
        match sequence.wrapping_sub(self.last) {
            _ if slot != 0 => Err(Status::BadSlot),
            0 => Err(Status::RetryUncachedRep),
            1 => {
                self.last = sequence;
                Ok(CbSequenceOk { session, sequence, slot, highest_slot: 0, target_highest_slot: 0 })
            }
            _ => Err(Status::SeqMisordered),
        }
    }
}
