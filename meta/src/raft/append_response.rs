//! A follower's response to AppendEntries as nodes exchange it. Unlike openraft's result, it is relative to its request.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use super::types::{LogIdOf, Types, Vote};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    /// The follower has all entries of the request.
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogIdOf>),
    /// The follower lacks the entry that precedes those of the request.
    Conflict,
    HigherVote(Vote),
}

/// The log positions of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    previous: Option<LogIdOf>,
    last: Option<LogIdOf>,
}

impl Span {
    pub(super) fn of(request: &AppendEntriesRequest<Types>) -> Self {
        let previous = request.prev_log_id;
        Self { previous, last: request.entries.last().map(|entry| entry.log_id).or(previous) }
    }

    pub(super) fn response(self, result: AppendResult<Types>) -> AppendResponse {
        match result {
            Ok(matched) if matched == self.last => AppendResponse::Success,
            Ok(matched) => AppendResponse::PartialSuccess(matched),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }

    /// `None` if no follower could have given this response to the request.
    pub(super) fn result(self, response: AppendResponse) -> Option<AppendResult<Types>> {
        Some(match response {
            AppendResponse::Success => Ok(self.last),
            AppendResponse::PartialSuccess(matched) if (self.previous..=self.last).contains(&matched) => Ok(matched),
            AppendResponse::PartialSuccess(_) => return None,
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: self.previous?, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    #[test]
    fn results_survive_the_wire_and_impossible_responses_are_rejected() {
        let at = |index| Some(log_id(1, 1, index));
        let span = Span { previous: at(4), last: at(7) };
        let conflict = AppendError::Conflict { log_id: log_id(1, 1, 4), hint: None };
        for result in [Ok(at(7)), Ok(at(5)), Ok(at(4)), Err(conflict), Err(AppendError::HigherVote(Vote::new(2, 2)))] {
            assert_eq!(span.result(span.response(result.clone())), Some(result));
        }
        assert_eq!(span.result(AppendResponse::PartialSuccess(at(8))), None);
        assert_eq!(Span { previous: None, last: at(0) }.result(AppendResponse::Conflict), None);
    }
}
