//! Errors of proposals and reads.

/// Maximum size of an encoded command. The handles of a directory with 10,000 entries fit in one or two.
pub const MAX_COMMAND_BYTES: usize = 2 << 20;

/// The reason why a proposal has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("the command has {0} bytes; the limit is {MAX_COMMAND_BYTES}")]
    TooLarge(usize),
    /// The command was not applied: no leader was available before the timeout.
    #[error("not applied: no Raft leader is reachable")]
    NoLeader,
    /// The outcome is unknown: the command may have been applied, or may be applied later.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The command was not applied, and a retry would fail too.
    #[error("refused: {0}")]
    Refused(String),
    /// The command was applied, but this node cannot decode the reply.
    #[error("cannot decode the reply: {0}")]
    Reply(#[from] Damaged),
}

/// An error from a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader was available, or this node did not catch up, before the timeout.
    #[error("no Raft leader is reachable, or this node has not caught up")]
    NotNow,
    /// This node has stopped.
    #[error("this node has stopped: {0}")]
    Stopped(String),
}

/// Corrupt or undecodable data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(pub String);

impl Damaged {
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}
