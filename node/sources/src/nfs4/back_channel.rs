//! The slot table of the back channel (RFC 8881 §2.10.6.1). A retransmitted callback gets the cached reply.

use forebay_proto::{
    nfs4::{
        Status,
        callback::{CbSequenceArgs, CbSequenceOk},
    },
    xdr::Encoded,
};
use parking_lot::Mutex;

/// The number our callback program has; any in the transient range will do.
pub(super) const PROGRAM: u32 = 0x4f42_0001;
/// Slots we grant the server.
pub(super) const SLOTS: u32 = 16;

#[derive(Clone, Debug, Default)]
struct Slot {
    sequence: u32,
    reply: Option<Encoded>,
}

/// The back channel's state.
#[derive(Debug, Default)]
pub(super) struct BackChannel {
    slots: Mutex<Vec<Slot>>,
}

/// The outcome of CB_SEQUENCE: execute, replay the cached reply, or fail.
pub(super) enum Sequenced {
    Run(CbSequenceOk),
    Replay(Encoded),
    Refuse(Status),
}

impl BackChannel {
    /// Resets the slots for a new session.
    pub fn reset(&self) {
        *self.slots.lock() = vec![Slot::default(); SLOTS as usize];
    }

    pub fn sequence(&self, args: &CbSequenceArgs) -> Sequenced {
        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(args.slot as usize) else { return Sequenced::Refuse(Status::BadSlot) };
        if args.sequence == slot.sequence
            && let Some(reply) = &slot.reply
        {
            return Sequenced::Replay(reply.clone());
        }
        if args.sequence != slot.sequence.wrapping_add(1) {
            return Sequenced::Refuse(Status::SeqMisordered);
        }
        *slot = Slot { sequence: args.sequence, reply: None };
        Sequenced::Run(CbSequenceOk {
            session: args.session,
            sequence: args.sequence,
            slot: args.slot,
            highest_slot: SLOTS - 1,
            target_highest_slot: SLOTS - 1,
        })
    }

    pub fn cache_reply(&self, slot: u32, reply: &Encoded) {
        if let Some(slot) = self.slots.lock().get_mut(slot as usize) {
            slot.reply = Some(reply.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        nfs4::{SessionId, callback::CallbackReply},
        xdr::{List, Writer, Xdr as _},
    };

    use super::*;

    fn args(sequence: u32, slot: u32) -> CbSequenceArgs {
        let session = SessionId([1; 16]);
        CbSequenceArgs { session, sequence, slot, highest_slot: 0, cache_this: true, referring: List::default() }
    }

    #[test]
    fn retransmitted_callback_gets_the_cached_reply_and_misordered_one_fails() {
        let back = BackChannel::default();
        back.reset();
        assert!(matches!(back.sequence(&args(1, 0)), Sequenced::Run(_)));
        let mut writer = Writer::new();
        CallbackReply::Recall(Ok(())).encode(&mut writer);
        let reply = writer.finish();
        back.cache_reply(0, &reply);
        match back.sequence(&args(1, 0)) {
            Sequenced::Replay(replayed) => assert_eq!(replayed.to_bytes(), reply.to_bytes()),
            _ => panic!("not repeated"),
        }
        assert!(matches!(back.sequence(&args(3, 0)), Sequenced::Refuse(Status::SeqMisordered)));
        assert!(matches!(back.sequence(&args(1, SLOTS)), Sequenced::Refuse(Status::BadSlot)));
        assert!(matches!(back.sequence(&args(2, 0)), Sequenced::Run(_)));
    }
}
