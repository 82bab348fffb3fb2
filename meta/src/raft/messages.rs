//! The wire format of Raft messages. It is independent of openraft's types, so that nodes with different openraft
//! versions interoperate.
//!
//! Invariant: the encoding of the messages of release 0.1.0 never changes.

use openraft::raft::{AppendEntriesRequest, TransferLeaderError, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use super::{
    append_response::AppendResponse,
    core::Damaged,
    network::{Request, RequestOutcome, Rpc, RpcReply},
    records::{EntryRepr, LogIdRepr, Record, VoteRepr},
    types::{CommandBytes, Entry, LogIdOf, ReplyBytes, Types, Vote},
};

#[derive(Serialize, Deserialize)]
pub(super) enum RpcRepr {
    Append { vote: VoteRepr, prev: Option<LogIdRepr>, entries: Vec<EntryRepr>, committed: Option<LogIdRepr> },
    Vote(VoteRequestRepr),
    PreVote(VoteRequestRepr),
    Transfer { from: VoteRepr, to: u64, last: Option<LogIdRepr> },
    Forward(RequestRepr),
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteRequestRepr {
    vote: VoteRepr,
    last: Option<LogIdRepr>,
    /// Whether a leadership transfer triggered the election.
    is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum RequestRepr {
    Propose(CommandBytes),
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
pub(super) enum RpcReplyRepr {
    Append(AppendResponseRepr),
    Vote(VoteResponseRepr),
    PreVote(VoteResponseRepr),
    Transfer(Result<(), TransferErrorRepr>),
    Forward(OutcomeRepr),
}

#[derive(Serialize, Deserialize)]
pub(super) enum AppendResponseRepr {
    Success,
    PartialSuccess(Option<LogIdRepr>),
    Conflict,
    HigherVote(VoteRepr),
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteResponseRepr {
    vote: VoteRepr,
    is_granted: bool,
    last: Option<LogIdRepr>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum TransferErrorRepr {
    VoteChanged { expected: VoteRepr, actual: VoteRepr },
    NotFlushed { expected: Option<LogIdRepr>, actual: Option<LogIdRepr> },
}

#[derive(Serialize, Deserialize)]
pub(super) enum OutcomeRepr {
    Reply(ReplyBytes),
    ReadAt(LogIdRepr),
    NotDone(Option<u64>),
    Unknown(String),
    Refused(String),
}

fn log_id_repr(id: &Option<LogIdOf>) -> Option<LogIdRepr> {
    id.as_ref().map(Record::to_repr)
}

fn log_id(repr: Option<LogIdRepr>) -> Result<Option<LogIdOf>, Damaged> {
    repr.map(LogIdOf::from_repr).transpose()
}

impl Record for Rpc {
    type Repr = RpcRepr;

    fn to_repr(&self) -> RpcRepr {
        let vote_request = |vote_request: &VoteRequest<Types>| VoteRequestRepr {
            vote: vote_request.vote.to_repr(),
            last: log_id_repr(&vote_request.last_log_id),
            is_transfer: vote_request.leadership_transfer_from.is_some(),
        };
        match self {
            Self::Append(append) => RpcRepr::Append {
                vote: append.vote.to_repr(),
                prev: log_id_repr(&append.prev_log_id),
                entries: append.entries.iter().map(Record::to_repr).collect(),
                committed: log_id_repr(&append.leader_commit),
            },
            Self::Vote(vote) => RpcRepr::Vote(vote_request(vote)),
            Self::PreVote(vote) => RpcRepr::PreVote(vote_request(vote)),
            Self::Transfer { from, to, last } => {
                RpcRepr::Transfer { from: from.to_repr(), to: *to, last: log_id_repr(last) }
            }
            Self::Forward(Request::Propose(command)) => RpcRepr::Forward(RequestRepr::Propose(command.clone())),
            Self::Forward(Request::ReadIndex) => RpcRepr::Forward(RequestRepr::ReadIndex),
        }
    }

    fn from_repr(repr: RpcRepr) -> Result<Self, Damaged> {
        let vote_request = |vote_request: VoteRequestRepr| -> Result<VoteRequest<Types>, Damaged> {
            let mut request = VoteRequest::new(Vote::from_repr(vote_request.vote)?, log_id(vote_request.last)?);
            // The message does not name the leader that authorised the election. The endpoint supplies it.
            request.leadership_transfer_from = vote_request.is_transfer.then_some(request.vote);
            Ok(request)
        };
        Ok(match repr {
            RpcRepr::Append { vote, prev, entries, committed } => Self::Append(AppendEntriesRequest {
                vote: Vote::from_repr(vote)?,
                prev_log_id: log_id(prev)?,
                entries: entries.into_iter().map(Entry::from_repr).collect::<Result<_, _>>()?,
                leader_commit: log_id(committed)?,
            }),
            RpcRepr::Vote(vote) => Self::Vote(vote_request(vote)?),
            RpcRepr::PreVote(vote) => Self::PreVote(vote_request(vote)?),
            RpcRepr::Transfer { from, to, last } => {
                Self::Transfer { from: Vote::from_repr(from)?, to, last: log_id(last)? }
            }
            RpcRepr::Forward(RequestRepr::Propose(command)) => Self::Forward(Request::Propose(command)),
            RpcRepr::Forward(RequestRepr::ReadIndex) => Self::Forward(Request::ReadIndex),
        })
    }
}

impl Record for RpcReply {
    type Repr = RpcReplyRepr;

    fn to_repr(&self) -> RpcReplyRepr {
        let vote_response = |vote_response: &VoteResponse<Types>| VoteResponseRepr {
            vote: vote_response.vote.to_repr(),
            is_granted: vote_response.vote_granted,
            last: log_id_repr(&vote_response.last_log_id),
        };
        match self {
            Self::Append(response) => RpcReplyRepr::Append(match response {
                AppendResponse::Success => AppendResponseRepr::Success,
                AppendResponse::PartialSuccess(matched) => AppendResponseRepr::PartialSuccess(log_id_repr(matched)),
                AppendResponse::Conflict => AppendResponseRepr::Conflict,
                AppendResponse::HigherVote(vote) => AppendResponseRepr::HigherVote(vote.to_repr()),
            }),
            Self::Vote(vote) => RpcReplyRepr::Vote(vote_response(vote)),
            Self::PreVote(vote) => RpcReplyRepr::PreVote(vote_response(vote)),
            Self::Transfer(result) => RpcReplyRepr::Transfer(result.as_ref().copied().map_err(|error| match error {
                TransferLeaderError::VoteChanged { expected, actual } => {
                    TransferErrorRepr::VoteChanged { expected: expected.to_repr(), actual: actual.to_repr() }
                }
                TransferLeaderError::LogNotFlushed { expected, actual } => {
                    TransferErrorRepr::NotFlushed { expected: log_id_repr(expected), actual: log_id_repr(actual) }
                }
            })),
            Self::Forward(outcome) => RpcReplyRepr::Forward(match outcome {
                RequestOutcome::Reply(reply) => OutcomeRepr::Reply(reply.clone()),
                RequestOutcome::ReadAt(at) => OutcomeRepr::ReadAt(at.to_repr()),
                RequestOutcome::NotDone(leader) => OutcomeRepr::NotDone(*leader),
                RequestOutcome::Unknown(why) => OutcomeRepr::Unknown(why.clone()),
                RequestOutcome::Refused(why) => OutcomeRepr::Refused(why.clone()),
            }),
        }
    }

    fn from_repr(repr: RpcReplyRepr) -> Result<Self, Damaged> {
        let vote_response = |vote_response: VoteResponseRepr| -> Result<VoteResponse<Types>, Damaged> {
            Ok(VoteResponse::new(
                Vote::from_repr(vote_response.vote)?,
                log_id(vote_response.last)?,
                vote_response.is_granted,
            ))
        };
        Ok(match repr {
            RpcReplyRepr::Append(response) => Self::Append(match response {
                AppendResponseRepr::Success => AppendResponse::Success,
                AppendResponseRepr::PartialSuccess(matched) => AppendResponse::PartialSuccess(log_id(matched)?),
                AppendResponseRepr::Conflict => AppendResponse::Conflict,
                AppendResponseRepr::HigherVote(vote) => AppendResponse::HigherVote(Vote::from_repr(vote)?),
            }),
            RpcReplyRepr::Vote(vote) => Self::Vote(vote_response(vote)?),
            RpcReplyRepr::PreVote(vote) => Self::PreVote(vote_response(vote)?),
            RpcReplyRepr::Transfer(Ok(())) => Self::Transfer(Ok(())),
            RpcReplyRepr::Transfer(Err(error)) => Self::Transfer(Err(match error {
                TransferErrorRepr::VoteChanged { expected, actual } => TransferLeaderError::VoteChanged {
                    expected: Vote::from_repr(expected)?,
                    actual: Vote::from_repr(actual)?,
                },
                TransferErrorRepr::NotFlushed { expected, actual } => {
                    TransferLeaderError::LogNotFlushed { expected: log_id(expected)?, actual: log_id(actual)? }
                }
            })),
            RpcReplyRepr::Forward(outcome) => Self::Forward(match outcome {
                OutcomeRepr::Reply(reply) => RequestOutcome::Reply(reply),
                OutcomeRepr::ReadAt(at) => RequestOutcome::ReadAt(LogIdOf::from_repr(at)?),
                OutcomeRepr::NotDone(leader) => RequestOutcome::NotDone(leader),
                OutcomeRepr::Unknown(why) => RequestOutcome::Unknown(why),
                OutcomeRepr::Refused(why) => RequestOutcome::Refused(why),
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bytes::Bytes;
    use openraft::{BasicNode, EntryPayload};

    use super::*;
    use crate::raft::{
        golden,
        types::{Membership, log_id},
    };

    fn messages() -> Vec<Rpc> {
        let members = BTreeMap::from([(1, BasicNode { addr: "a:1".into() }), (300, BasicNode { addr: String::new() })]);
        let membership = Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 300])], members).unwrap();
        let command = CommandBytes(Bytes::from_static(b"\x01a command"));
        let entries = vec![
            Entry { log_id: log_id(1, 1, 0), payload: EntryPayload::Membership(membership) },
            Entry { log_id: log_id(3, 300, 1), payload: EntryPayload::Blank },
            Entry { log_id: log_id(3, 300, 200), payload: EntryPayload::Normal(command.clone()) },
        ];
        let vote = Vote::new_committed(700, 300);
        let (prev_log_id, leader_commit) = (Some(log_id(1, 1, 0)), None);
        let mut transferred = VoteRequest::new(vote, None);
        transferred.leadership_transfer_from = Some(vote);
        vec![
            Rpc::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }),
            Rpc::Vote(VoteRequest::new(Vote::new(7, 2), Some(log_id(3, 300, 200)))),
            Rpc::PreVote(transferred),
            Rpc::Transfer { from: vote, to: 2, last: Some(log_id(1, 2, 3)) },
            Rpc::Forward(Request::Propose(command)),
            Rpc::Forward(Request::ReadIndex),
        ]
    }

    fn replies() -> Vec<RpcReply> {
        let (vote, at) = (Vote::new(7, 2), log_id(3, 300, 200));
        let changed = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new_committed(8, 1) };
        let behind = TransferLeaderError::LogNotFlushed { expected: Some(at), actual: None };
        vec![
            RpcReply::Append(AppendResponse::Success),
            RpcReply::Append(AppendResponse::PartialSuccess(Some(at))),
            RpcReply::Append(AppendResponse::Conflict),
            RpcReply::Append(AppendResponse::HigherVote(vote)),
            RpcReply::Vote(VoteResponse::new(vote, Some(at), true)),
            RpcReply::PreVote(VoteResponse::new(vote, None, false)),
            RpcReply::Transfer(Ok(())),
            RpcReply::Transfer(Err(changed)),
            RpcReply::Transfer(Err(behind)),
            RpcReply::Forward(RequestOutcome::Reply(ReplyBytes(Bytes::from_static(b"a reply")))),
            RpcReply::Forward(RequestOutcome::ReadAt(at)),
            RpcReply::Forward(RequestOutcome::NotDone(Some(300))),
            RpcReply::Forward(RequestOutcome::NotDone(None)),
            RpcReply::Forward(RequestOutcome::Unknown("why".into())),
            RpcReply::Forward(RequestOutcome::Refused("why".into())),
        ]
    }

    /// The golden files were written by release 0.1.0, which serialised openraft's own types.
    fn check<R: Record + std::fmt::Debug>(name: &str, messages: &[R]) {
        let mut bytes = Vec::new();
        for message in messages {
            let repr = postcard::to_stdvec(&message.to_repr()).unwrap();
            bytes.extend_from_slice(&(repr.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&repr);
        }
        let golden = golden(name, &bytes);
        let mut rest = golden.as_slice();
        for message in messages {
            let (length, tail) = rest.split_first_chunk::<4>().unwrap();
            let (repr, tail) = tail.split_at(u32::from_le_bytes(*length) as usize);
            let decoded = R::from_repr(postcard::from_bytes(repr).unwrap()).unwrap();
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
            rest = tail;
        }
    }

    #[test]
    fn message_encoding_is_stable() {
        check("raft-messages.bin", &messages());
        check("raft-answers.bin", &replies());
    }
}
