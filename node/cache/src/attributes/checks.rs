//! Checks, which make opens exact: a request that is sent to the source itself after the call has begun.
//!
//! No node serves an older version than one that a reply from the source has shown, so whatever the call takes from the
//! cache afterwards is at least as new. A check bypasses the file owner, and keeps this node's grant if nothing has changed.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Instant,
};

use forebay_vfs::{Credentials, FileAttributes, SourceError};

use super::{AttributeCache, revalidation::validated_by_call};
use crate::{
    context::Miss,
    file::{CachedFile, Freshness},
    freshness::Operation,
    policy::version_of,
};

/// The number of checks in flight.
#[derive(Debug, Default)]
pub(crate) struct Checks(AtomicUsize);

/// Counts a check until it is dropped.
pub(crate) struct CheckInFlight<'a> {
    checks: &'a Checks,
    /// The checks that were in flight when it began.
    pub(crate) others: usize,
}

impl Checks {
    pub(crate) fn begin(&self) -> CheckInFlight<'_> {
        CheckInFlight { checks: self, others: self.0.fetch_add(1, Relaxed) }
    }
}

impl Drop for CheckInFlight<'_> {
    fn drop(&mut self) {
        self.checks.0.fetch_sub(1, Relaxed);
    }
}

/// What was cached of an object before its check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Before {
    pub(crate) version: u64,
    /// The one-second rule would have served it.
    is_recent: bool,
}

impl Before {
    pub(crate) fn of(file: &CachedFile) -> Self {
        let state = file.state();
        Self { version: version_of(&state.attributes), is_recent: state.is_recent() }
    }
}

impl AttributeCache {
    /// Whether the freshness rule has this operation begin with a check.
    pub(crate) fn needs_check(&self, file: &CachedFile, operation: Operation) -> bool {
        let state = file.state();
        self.need(&state, operation) == Freshness::Checked && !state.is_retained()
    }

    /// Checks an object for a call that `began` then, unless another request of that call has. Returns `None` if the source
    /// is down and `serve_stale` may let the cache answer.
    pub(crate) async fn check(
        &self,
        user: &Credentials,
        file: &CachedFile,
        began: Instant,
    ) -> Result<Option<FileAttributes>, SourceError> {
        if let Some(validated) = validated_by_call(file, began) {
            return Ok(Some(validated.attributes));
        }
        let (_in_flight, before) = (self.checks.begin(), Before::of(file));
        let checked = self.unless_outage(Box::pin(self.request_check(user, file)).await)?;
        if let Some(attributes) = &checked {
            self.count_check(before, version_of(attributes) != before.version);
        }
        if file.state().gone { Err(SourceError::Stale) } else { Ok(checked) }
    }

    pub(crate) fn count_check(&self, before: Before, has_changed: bool) {
        let counters = &self.context.counters;
        match (has_changed, before.is_recent) {
            (true, _) => counters.checks_changed.increment(1),
            (false, true) => counters.checks_repeated.increment(1),
            (false, false) => counters.checks_unchanged.increment(1),
        }
    }

    /// An NFSv4 source packs the checks that wait into one COMPOUND. At an NFSv3 source, those of one object share a call.
    pub(crate) async fn request_check(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<FileAttributes, SourceError> {
        self.context.counters.revalidations.increment(1);
        let request = || self.attributes_at_source(user, file);
        if !self.context.is_nfs3 {
            return request().await;
        }
        match self.context.share((Miss::Check, file.key(), &Credentials::root()), request).await {
            // The source may have refused only another user.
            Err(SourceError::Errno(libc::EACCES | libc::EPERM)) => request().await,
            shared => shared,
        }
    }

    /// The result of a check, or `None` instead of an outage that `serve_stale` may cover.
    pub(crate) fn unless_outage<T>(&self, checked: Result<T, SourceError>) -> Result<Option<T>, SourceError> {
        match checked {
            Err(SourceError::Unavailable) if !self.context.policy().serve_stale.is_zero() => Ok(None),
            checked => checked.map(Some),
        }
    }
}
