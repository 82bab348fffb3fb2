//! The wire format of Raft messages. It is independent of openraft's types, so that nodes with different openraft
//! versions interoperate.
//!
//! Invariant: the encoding of the messages of release 0.1.0 never changes.

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use super::{
    core::Damaged,
    network::{Request, RequestOutcome, Rpc, RpcReply},
    records::{EntryForm, LogIdForm, Record, VoteForm},
    types::{CommandBytes, Entry, LogIdOf, ReplyBytes, Types, Vote},
};

#[derive(Serialize, Deserialize)]
pub(super) enum MessageForm {
    Append { vote: VoteForm, before: Option<LogIdForm>, entries: Vec<EntryForm>, committed: Option<LogIdForm> },
    Vote(AskedForm),
    PreVote(AskedForm),
    Transfer { from: VoteForm, to: u64, last: Option<LogIdForm> },
    Forward(RequestForm),
}

#[derive(Serialize, Deserialize)]
pub(super) struct AskedForm {
    vote: VoteForm,
    last: Option<LogIdForm>,
    /// Whether a leadership transfer triggered the election.
    is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum RequestForm {
    Propose(CommandBytes),
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
pub(super) enum AnswerForm {
    Append(AppendedForm),
    Vote(VotedForm),
    PreVote(VotedForm),
    Transfer(Result<(), NotTakenForm>),
    Forward(OutcomeForm),
}

#[derive(Serialize, Deserialize)]
pub(super) enum AppendedForm {
    All,
    Until(Option<LogIdForm>),
    Conflict,
    HigherVote(VoteForm),
}

#[derive(Serialize, Deserialize)]
pub(super) struct VotedForm {
    vote: VoteForm,
    is_granted: bool,
    last: Option<LogIdForm>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum NotTakenForm {
    VoteChanged { expected: VoteForm, actual: VoteForm },
    NotFlushed { expected: Option<LogIdForm>, actual: Option<LogIdForm> },
}

#[derive(Serialize, Deserialize)]
pub(super) enum OutcomeForm {
    Reply(ReplyBytes),
    ReadAt(LogIdForm),
    NotDone(Option<u64>),
    Unknown(String),
    Refused(String),
}

fn form(id: &Option<LogIdOf>) -> Option<LogIdForm> {
    id.as_ref().map(Record::form)
}

fn log_id(form: Option<LogIdForm>) -> Result<Option<LogIdOf>, Damaged> {
    form.map(LogIdOf::from_form).transpose()
}

impl Record for Rpc {
    type Form = MessageForm;

    fn form(&self) -> MessageForm {
        let asked = |asked: &VoteRequest<Types>| AskedForm {
            vote: asked.vote.form(),
            last: form(&asked.last_log_id),
            is_transfer: asked.leadership_transfer,
        };
        match self {
            Self::Append(append) => MessageForm::Append {
                vote: append.vote.form(),
                before: form(&append.prev_log_id),
                entries: append.entries.iter().map(Record::form).collect(),
                committed: form(&append.leader_commit),
            },
            Self::Vote(vote) => MessageForm::Vote(asked(vote)),
            Self::PreVote(vote) => MessageForm::PreVote(asked(vote)),
            Self::Transfer { from, to, last } => MessageForm::Transfer { from: from.form(), to: *to, last: form(last) },
            Self::Forward(Request::Propose(command)) => MessageForm::Forward(RequestForm::Propose(command.clone())),
            Self::Forward(Request::ReadIndex) => MessageForm::Forward(RequestForm::ReadIndex),
        }
    }

    fn from_form(form: MessageForm) -> Result<Self, Damaged> {
        let asked = |asked: AskedForm| -> Result<VoteRequest<Types>, Damaged> {
            let mut request = VoteRequest::new(Vote::from_form(asked.vote)?, log_id(asked.last)?);
            request.leadership_transfer = asked.is_transfer;
            Ok(request)
        };
        Ok(match form {
            MessageForm::Append { vote, before, entries, committed } => Self::Append(AppendEntriesRequest {
                vote: Vote::from_form(vote)?,
                prev_log_id: log_id(before)?,
                entries: entries.into_iter().map(Entry::from_form).collect::<Result<_, _>>()?,
                leader_commit: log_id(committed)?,
            }),
            MessageForm::Vote(vote) => Self::Vote(asked(vote)?),
            MessageForm::PreVote(vote) => Self::PreVote(asked(vote)?),
            MessageForm::Transfer { from, to, last } => {
                Self::Transfer { from: Vote::from_form(from)?, to, last: log_id(last)? }
            }
            MessageForm::Forward(RequestForm::Propose(command)) => Self::Forward(Request::Propose(command)),
            MessageForm::Forward(RequestForm::ReadIndex) => Self::Forward(Request::ReadIndex),
        })
    }
}

impl Record for RpcReply {
    type Form = AnswerForm;

    fn form(&self) -> AnswerForm {
        let voted = |voted: &VoteResponse<Types>| VotedForm {
            vote: voted.vote.form(),
            is_granted: voted.vote_granted,
            last: form(&voted.last_log_id),
        };
        match self {
            Self::Append(appended) => AnswerForm::Append(match appended {
                AppendEntriesResponse::Success => AppendedForm::All,
                AppendEntriesResponse::PartialSuccess(until) => AppendedForm::Until(form(until)),
                AppendEntriesResponse::Conflict => AppendedForm::Conflict,
                AppendEntriesResponse::HigherVote(vote) => AppendedForm::HigherVote(vote.form()),
            }),
            Self::Vote(vote) => AnswerForm::Vote(voted(vote)),
            Self::PreVote(vote) => AnswerForm::PreVote(voted(vote)),
            Self::Transfer(taken) => AnswerForm::Transfer(taken.as_ref().copied().map_err(|error| match error {
                TransferLeaderError::VoteChanged { expected, actual } => {
                    NotTakenForm::VoteChanged { expected: expected.form(), actual: actual.form() }
                }
                TransferLeaderError::LogNotFlushed { expected, actual } => {
                    NotTakenForm::NotFlushed { expected: form(expected), actual: form(actual) }
                }
            })),
            Self::Forward(outcome) => AnswerForm::Forward(match outcome {
                RequestOutcome::Reply(reply) => OutcomeForm::Reply(reply.clone()),
                RequestOutcome::ReadAt(at) => OutcomeForm::ReadAt(at.form()),
                RequestOutcome::NotDone(leader) => OutcomeForm::NotDone(*leader),
                RequestOutcome::Unknown(why) => OutcomeForm::Unknown(why.clone()),
                RequestOutcome::Refused(why) => OutcomeForm::Refused(why.clone()),
            }),
        }
    }

    fn from_form(form: AnswerForm) -> Result<Self, Damaged> {
        let voted = |voted: VotedForm| -> Result<VoteResponse<Types>, Damaged> {
            Ok(VoteResponse::new(Vote::from_form(voted.vote)?, log_id(voted.last)?, voted.is_granted))
        };
        Ok(match form {
            AnswerForm::Append(appended) => Self::Append(match appended {
                AppendedForm::All => AppendEntriesResponse::Success,
                AppendedForm::Until(until) => AppendEntriesResponse::PartialSuccess(log_id(until)?),
                AppendedForm::Conflict => AppendEntriesResponse::Conflict,
                AppendedForm::HigherVote(vote) => AppendEntriesResponse::HigherVote(Vote::from_form(vote)?),
            }),
            AnswerForm::Vote(vote) => Self::Vote(voted(vote)?),
            AnswerForm::PreVote(vote) => Self::PreVote(voted(vote)?),
            AnswerForm::Transfer(Ok(())) => Self::Transfer(Ok(())),
            AnswerForm::Transfer(Err(error)) => Self::Transfer(Err(match error {
                NotTakenForm::VoteChanged { expected, actual } => TransferLeaderError::VoteChanged {
                    expected: Vote::from_form(expected)?,
                    actual: Vote::from_form(actual)?,
                },
                NotTakenForm::NotFlushed { expected, actual } => {
                    TransferLeaderError::LogNotFlushed { expected: log_id(expected)?, actual: log_id(actual)? }
                }
            })),
            AnswerForm::Forward(outcome) => Self::Forward(match outcome {
                OutcomeForm::Reply(reply) => RequestOutcome::Reply(reply),
                OutcomeForm::ReadAt(at) => RequestOutcome::ReadAt(LogIdOf::from_form(at)?),
                OutcomeForm::NotDone(leader) => RequestOutcome::NotDone(leader),
                OutcomeForm::Unknown(why) => RequestOutcome::Unknown(why),
                OutcomeForm::Refused(why) => RequestOutcome::Refused(why),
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
        transferred.leadership_transfer = true;
        vec![
            Rpc::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }),
            Rpc::Vote(VoteRequest::new(Vote::new(7, 2), Some(log_id(3, 300, 200)))),
            Rpc::PreVote(transferred),
            Rpc::Transfer { from: vote, to: 2, last: Some(log_id(1, 2, 3)) },
            Rpc::Forward(Request::Propose(command)),
            Rpc::Forward(Request::ReadIndex),
        ]
    }

    fn answers() -> Vec<RpcReply> {
        let (vote, at) = (Vote::new(7, 2), log_id(3, 300, 200));
        let changed = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new_committed(8, 1) };
        let behind = TransferLeaderError::LogNotFlushed { expected: Some(at), actual: None };
        vec![
            RpcReply::Append(AppendEntriesResponse::Success),
            RpcReply::Append(AppendEntriesResponse::PartialSuccess(Some(at))),
            RpcReply::Append(AppendEntriesResponse::Conflict),
            RpcReply::Append(AppendEntriesResponse::HigherVote(vote)),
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
    fn check<R: Record + std::fmt::Debug>(name: &str, said: &[R]) {
        let mut bytes = Vec::new();
        for one in said {
            let form = postcard::to_stdvec(&one.form()).unwrap();
            bytes.extend_from_slice(&(form.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&form);
        }
        let golden = golden(name, &bytes);
        let mut rest = golden.as_slice();
        for one in said {
            let (length, tail) = rest.split_first_chunk::<4>().unwrap();
            let (form, tail) = tail.split_at(u32::from_le_bytes(*length) as usize);
            let heard = R::from_form(postcard::from_bytes(form).unwrap()).unwrap();
            assert_eq!(format!("{heard:?}"), format!("{one:?}"));
            rest = tail;
        }
    }

    #[test]
    fn message_encoding_is_stable() {
        check("raft-messages.bin", &messages());
        check("raft-answers.bin", &answers());
    }
}
