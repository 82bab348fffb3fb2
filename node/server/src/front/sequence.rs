//! SEQUENCE (RFC 8881 §2.10.6, §18.46): size limits, slots and replays.

use std::{sync::Arc, time::Duration};

use forebay_proto::{
    nfs4::{
        Status,
        ops::sequence::{SequenceArgs, SequenceOk},
    },
    xdr::Encoded,
};

use crate::{
    server::Server,
    state::{
        Now,
        clients::MigrationState,
        sessions::{Sequenced, Session},
    },
};

/// The size of a reply with only a SEQUENCE result. A smaller reply cache can hold nothing.
const SMALLEST_REPLY: u32 = 24 + 12 + 8 + 36;
/// How long a retransmission waits for its original. After NFS4ERR_DELAY from SEQUENCE, Linux pauses for 15 s and keeps the
/// slot, which also holds up any recovery of its session.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The properties of a call that are checked against the session's limits.
#[derive(Clone, Copy, Debug)]
pub struct CallShape {
    /// Bytes of the record.
    pub length: usize,
    pub operations: u32,
}

/// A slot in use. If dropped without [`SlotGuard::finish`], as on cancellation, it frees the slot with no cached reply.
#[derive(Debug)]
pub struct SlotGuard {
    pub session: Arc<Session>,
    pub slot: u32,
    cache: bool,
    finished: bool,
}

impl SlotGuard {
    /// Whether the client asked for the reply to be cached.
    pub fn caches(&self) -> bool {
        self.cache
    }

    /// Frees the slot, and caches the reply if requested.
    pub fn finish(mut self, reply: &Encoded) {
        self.finished = true;
        self.session.finish(self.slot, self.cache.then_some(reply));
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.session.finish(self.slot, None);
        }
    }
}

/// The result of SEQUENCE.
pub enum SequenceStart {
    /// A new call, with its SEQUENCE result and slot.
    New(SequenceOk, SlotGuard),
    /// A retransmission, with the cached reply.
    Replay(Encoded),
}

/// Validates SEQUENCE and takes the slot. `digest` is a non-zero hash of what follows it.
///
/// If the client is migrating, this waits for the outcome. A retransmission waits for the end of the original call.
pub async fn begin(
    server: &Server,
    args: &SequenceArgs,
    shape: CallShape,
    digest: u64,
) -> Result<SequenceStart, Status> {
    let deadline = tokio::time::Instant::now() + ORIGINAL_TIMEOUT;
    loop {
        if let Some(start) = begin_now(server, args, shape, digest, server.now()) {
            return start;
        }
        let session = server.sessions.find(&args.session)?;
        if session.client.has_left().await {
            return Err(Status::BadSession);
        }
        tokio::time::timeout_at(deadline, session.until_free(args.slot)).await.map_err(|_| Status::Delay)?;
    }
}

/// Like [`begin`], but returns `None` if it would wait.
pub(crate) fn begin_now(
    server: &Server,
    args: &SequenceArgs,
    shape: CallShape,
    digest: u64,
    now: Now,
) -> Option<Result<SequenceStart, Status>> {
    let session = match server.sessions.find(&args.session) {
        Ok(session) if session.client.migration() == MigrationState::Here => session,
        Ok(_) => return None,
        Err(status) => return Some(Err(status)),
    };
    let start = take_slot(session, args, shape, (digest, now));
    match &start {
        Err(Status::Delay) => None,
        // Check again after taking the slot, because a migration first sets the state and then checks the slots.
        Ok(SequenceStart::New(_, slot)) if slot.session.client.migration() != MigrationState::Here => None,
        _ => Some(start),
    }
}

fn take_slot(
    session: Arc<Session>,
    args: &SequenceArgs,
    shape: CallShape,
    (digest, now): (u64, Now),
) -> Result<SequenceStart, Status> {
    if shape.length > session.fore.max_request_size as usize {
        return Err(Status::ReqTooBig);
    }
    if shape.operations > session.fore.max_operations {
        return Err(Status::TooManyOps);
    }
    if args.cache_this && session.fore.max_response_size_cached < SMALLEST_REPLY {
        return Err(Status::RepTooBigToCache);
    }
    let sequenced = session.sequence(args, digest)?;
    session.client.renew(now);
    if let Sequenced::Replay(reply) = sequenced {
        return Ok(SequenceStart::Replay(reply));
    }
    let highest = session.highest_slot();
    let reply = SequenceOk {
        session: args.session,
        sequence: args.sequence,
        slot: args.slot,
        highest_slot: highest,
        target_highest_slot: highest,
        status_flags: 0,
    };
    Ok(SequenceStart::New(reply, SlotGuard { session, slot: args.slot, cache: args.cache_this, finished: false }))
}
