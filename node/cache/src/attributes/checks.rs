//! Checks, which make calls exact: a request that is sent to the source itself after the call has begun.
//!
//! No node serves an older version than one that a reply from the source has shown, so whatever the call takes from the
//! cache afterwards is at least as new. A check bypasses the file owner, and keeps this node's grant if nothing has changed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use forebay_vfs::{Credentials, FileAttributes, SourceError, remote::LookupOptions};

use super::{Asked, AttributeCache};
use crate::{
    context::Miss,
    file::{CachedFile, FileState, Freshness, Validated},
    freshness::Operation,
    policy::version_of,
};

/// The age at which the entry of a file that is being read is checked in the background, so that no READ waits for that.
const RENEW_AFTER: Duration = Duration::from_millis(750);
/// The renewals that follow the last READ.
const RENEWALS: u8 = 4;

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

    /// Checks an object. Returns `None` if the source is down and `serve_stale` may let the cache answer.
    pub(crate) async fn check(
        &self,
        user: &Credentials,
        file: &CachedFile,
        operation: Operation,
    ) -> Result<Option<Validated>, SourceError> {
        let (_in_flight, before, began) = (self.checks.begin(), Before::of(file), Instant::now());
        let recalls = operation.recalls(&self.context.policy());
        let checked = self.unless_outage(Box::pin(self.request_check(user, file, recalls)).await)?;
        if let Some(attributes) = &checked {
            self.count_check(before, version_of(attributes) != before.version);
        }
        if file.state().gone { Err(SourceError::Stale) } else { Ok(checked.map(|it| Validated::exact(it, began))) }
    }

    /// Records a use of a file's entry, and returns whether its [renewals](AttributeCache::renew) must be started. A brief
    /// open has none.
    #[inline]
    pub(crate) fn starts_renewals(&self, state: &mut FileState, operation: Operation, now: Instant) -> bool {
        if operation != Operation::Data {
            return false;
        }
        if state.cold().is_some_and(|cold| cold.renewals > 0) {
            state.cold_mut().renewals = RENEWALS;
            return false;
        }
        state.asked.is_some_and(|asked| now.saturating_duration_since(asked) > RENEW_AFTER)
            && state.version.is_stable()
            && !state.is_retained()
            && self.need(state, operation) == Freshness::Recent
    }

    /// Checks a file in the background for as long as it is being read. `is_due`: no request for it is about to be sent.
    pub(crate) fn renew(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        state: &mut FileState,
        is_due: bool,
    ) {
        let (this, user, file) = (Arc::downgrade(self), user.clone(), file.clone());
        state.cold_mut().renewals = RENEWALS;
        let mut due = Instant::now() + if is_due { Duration::ZERO } else { RENEW_AFTER };
        tokio::spawn(async move {
            loop {
                tokio::time::sleep_until(due.into()).await;
                let Some(this) = this.upgrade() else { return };
                // Replies to READs renew the entry too.
                let (now, asked) = (Instant::now(), file.state().asked);
                let renewed = asked.filter(|asked| *asked + RENEW_AFTER > now);
                let has_failed = renewed.is_none() && this.request_check(&user, &file, false).await.is_err();
                due = renewed.unwrap_or(now) + RENEW_AFTER;
                let mut state = file.state();
                let is_useless = has_failed || !state.version.is_stable();
                let left = &mut state.cold_mut().renewals;
                *left = if is_useless { 0 } else { *left - 1 };
                if *left == 0 {
                    return;
                }
            }
        });
    }

    pub(crate) fn count_check(&self, before: Before, has_changed: bool) {
        let counters = &self.context.counters;
        match (has_changed, before.is_recent) {
            (true, _) => counters.checks_changed.increment(1),
            (false, true) => counters.checks_repeated.increment(1),
            (false, false) => counters.checks_unchanged.increment(1),
        }
    }

    /// The checks of one object share a request, whatever their users. An NFSv4 source also packs those of several objects.
    pub(crate) async fn request_check(
        &self,
        user: &Credentials,
        file: &CachedFile,
        recalls: bool,
    ) -> Result<FileAttributes, SourceError> {
        self.context.counters.revalidations.increment(1);
        let options = LookupOptions { recalls, ..LookupOptions::default() };
        let request = || async { Ok(self.fetch(user, file, options, Asked::Source).await?.0.attributes) };
        let key = (Miss::Check(options), file.key(), user);
        // Only a user who may read a file recalls it.
        match recalls && !self.may_read(user, file, &file.state()) {
            true => self.context.share(key, request).await,
            false => self.context.share_among_users(key, None, request).await,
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
