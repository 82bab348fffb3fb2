//! Classifies a reply by its SEQUENCE result. The engine acts on the classification.

use bytes::Bytes;
use forebay_proto::nfs4::{OpReply, Status, ops::sequence::SequenceOk};
use forebay_vfs::SourceError;

use super::wire::{self, DecodeError};

/// What a reply means for its slot and session.
pub(super) enum Verdict {
    /// The result of SEQUENCE, and those of the other operations.
    Done { sequence: SequenceOk, replies: Vec<OpReply> },
    /// Retry later with the same slot and sequence ID.
    Repeat,
    /// The connection must be bound to the session first.
    Bind,
    /// The sequence ID is consumed, but the results are unavailable.
    Used,
    /// The COMPOUND has more operations than the server accepts.
    TooMany,
    /// The server at the other end of this connection does not know the session, and has run nothing.
    Unknown,
    /// The session is gone.
    Lost,
    /// The call failed and is not retried.
    Failed(SourceError),
}

/// Classifies a reply record. `unknown`: an earlier transmission may have been executed.
pub(super) fn judge(record: Bytes, unknown: bool) -> Verdict {
    let (status, mut replies) = match wire::decode(record) {
        Ok(decoded) => decoded,
        Err(DecodeError::Refused(refused)) => {
            tracing::warn!(?refused, "the source refused a call");
            return Verdict::Failed(SourceError::Errno(libc::EACCES));
        }
        Err(error) => {
            tracing::warn!(%error, "malformed reply from the source");
            return Verdict::Failed(SourceError::Errno(libc::EIO));
        }
    };
    if not_kept(&replies) {
        return Verdict::Used;
    }
    let first = if replies.is_empty() { None } else { Some(replies.remove(0)) };
    match first {
        Some(OpReply::Sequence(Ok(sequence))) => Verdict::Done { sequence, replies },
        Some(OpReply::Sequence(Err(status))) => sequence_failed(status, unknown),
        _ => sequence_failed(status, unknown),
    }
}

fn sequence_failed(status: Status, unknown: bool) -> Verdict {
    match status {
        Status::Delay => Verdict::Repeat,
        Status::ConnNotBoundToSession => Verdict::Bind,
        Status::SeqFalseRetry => Verdict::Used,
        Status::BadSession => Verdict::Unknown,
        Status::DeadSession
        | Status::StaleClientid
        | Status::Expired
        | Status::BadSlot
        | Status::BadHighSlot
        | Status::SeqMisordered => {
            tracing::debug!(status = status.name(), unknown, "session with the source lost");
            Verdict::Lost
        }
        // Some servers grant more operations than they accept.
        Status::Resource | Status::TooManyOps => Verdict::TooMany,
        other => {
            tracing::warn!(status = other.name(), "the source refused SEQUENCE");
            Verdict::Failed(SourceError::Errno(libc::EIO))
        }
    }
}

/// Whether the server reports that it did not cache the original reply.
fn not_kept(replies: &[OpReply]) -> bool {
    replies.iter().take(2).any(|reply| reply.status() == Status::RetryUncachedRep)
}
