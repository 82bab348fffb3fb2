//! Tracks the AWS calls that are currently failing, for the log, the status and the metrics.
//!
//! A failure is logged when it begins, when its reason changes and when it ends. The node continues to serve without
//! AWS.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use metrics::{counter, gauge};
use parking_lot::Mutex;

/// The category of a failure. Its name is a stable metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The service is unreachable or timed out.
    Unreachable,
    /// The request was rate limited.
    Throttled,
    /// The instance's role lacks the permission.
    Denied,
    /// Credentials are missing, invalid or expired.
    Credentials,
    /// The service had an internal error.
    Failing,
    /// The service rejected the request as invalid.
    Refused,
}

impl Reason {
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Throttled => "throttled",
            Self::Denied => "denied",
            Self::Credentials => "credentials",
            Self::Failing => "failing",
            Self::Refused => "refused",
        }
    }

    /// Classifies a failure by AWS error code and HTTP status. Both are `None` if there was no response.
    pub fn of(code: Option<&str>, status: Option<u16>) -> Self {
        match (code.unwrap_or_default(), status) {
            (code, _) if code.starts_with("Throttling") || code == "RequestLimitExceeded" => Self::Throttled,
            (
                "ExpiredToken"
                | "ExpiredTokenException"
                | "InvalidClientTokenId"
                | "UnrecognizedClientException"
                | "SignatureDoesNotMatch"
                | "RequestExpired"
                | "AuthFailure",
                _,
            ) => Self::Credentials,
            (code, _) if code.starts_with("AccessDenied") || code == "UnauthorizedOperation" => Self::Denied,
            (_, Some(429)) => Self::Throttled,
            (_, Some(401 | 403)) => Self::Denied,
            (_, Some(500..)) => Self::Failing,
            (_, Some(_)) => Self::Refused,
            (_, None) => Self::Unreachable,
        }
    }
}

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {why}", reason.name())]
pub struct Failure {
    /// The category of the failure.
    pub reason: Reason,
    /// The error message.
    pub why: String,
}

/// A call that is currently failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingCall {
    /// `imds`, or the name of the AWS action.
    pub call: &'static str,
    pub failure: Failure,
    /// How long the call has been failing.
    pub lasts: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct FailingCalls(Mutex<BTreeMap<&'static str, (Failure, Instant)>>);

impl FailingCalls {
    /// Records the outcome of a call and returns it unchanged.
    pub fn record<T>(&self, call: &'static str, outcome: Result<T, Failure>) -> Result<T, Failure> {
        match &outcome {
            Ok(_) => self.clear(call),
            Err(failure) => self.record_failure(call, failure.clone()),
        }
        outcome
    }

    fn record_failure(&self, call: &'static str, failure: Failure) {
        let reason = failure.reason.name();
        counter!("forebay_fleet_call_failures_total", "call" => call, "reason" => reason).increment(1);
        let mut all = self.0.lock();
        let previous = all.get(call).map(|(previous, since)| (previous.reason, *since));
        let since = previous.map_or_else(Instant::now, |(_, since)| since);
        if previous.is_none_or(|(previous, _)| previous != failure.reason) {
            if let Some((previous, _)) = previous {
                set_gauge(call, previous, 0.0);
            }
            tracing::warn!(call, reason, why = failure.why, "AWS call failed; the node continues to run");
            set_gauge(call, failure.reason, 1.0);
        }
        all.insert(call, (failure, since));
    }

    /// Clears a call's failure, because it has succeeded or is no longer needed.
    pub fn clear(&self, call: &'static str) {
        if let Some((failure, since)) = self.0.lock().remove(call) {
            set_gauge(call, failure.reason, 0.0);
            tracing::info!(call, seconds = since.elapsed().as_secs(), "AWS call no longer failing");
        }
    }

    /// Returns the calls that are currently failing.
    pub fn list(&self) -> Vec<FailingCall> {
        let all = self.0.lock();
        let entry = |(call, (failure, since)): (&&'static str, &(Failure, Instant))| FailingCall {
            call,
            failure: failure.clone(),
            lasts: since.elapsed(),
        };
        all.iter().map(entry).collect()
    }
}

fn set_gauge(call: &'static str, reason: Reason, value: f64) {
    gauge!("forebay_fleet_trouble", "call" => call, "reason" => reason.name()).set(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_errors_are_classified_by_code_and_status() {
        for (code, status, expected) in [
            (Some("Throttling"), Some(400), Reason::Throttled),
            (Some("ThrottlingException"), Some(400), Reason::Throttled),
            (None, Some(429), Reason::Throttled),
            (Some("ExpiredToken"), Some(403), Reason::Credentials),
            (Some("InvalidClientTokenId"), Some(403), Reason::Credentials),
            (Some("AccessDenied"), Some(403), Reason::Denied),
            (Some("AccessDeniedException"), Some(400), Reason::Denied),
            (None, Some(403), Reason::Denied),
            (Some("InternalFailure"), Some(500), Reason::Failing),
            (None, Some(503), Reason::Failing),
            (Some("ValidationError"), Some(400), Reason::Refused),
            (None, None, Reason::Unreachable),
        ] {
            assert_eq!(Reason::of(code, status), expected, "{code:?} {status:?}");
        }
    }

    #[test]
    fn failure_is_listed_until_the_call_succeeds() {
        let failing = FailingCalls::default();
        let failure = |reason| Failure { reason, why: "because".into() };
        let _ = failing.record::<()>("Describe", Err(failure(Reason::Throttled)));
        let _ = failing.record::<()>("Describe", Err(failure(Reason::Failing)));
        let list = failing.list();
        assert_eq!((list.len(), list[0].call, list[0].failure.reason), (1, "Describe", Reason::Failing));
        assert_eq!(failing.record("Describe", Ok(1)), Ok(1));
        assert!(failing.list().is_empty());
    }
}
