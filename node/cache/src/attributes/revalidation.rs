//! Attributes: served from the cache, or revalidated by one request that concurrent callers share.

use std::{sync::Arc, time::Instant};

use forebay_telemetry::trace;
use forebay_vfs::{
    Credentials, FileAttributes, SourceError,
    remote::{AttributeSource, LookupOptions, LookupTarget},
};

use super::AttributeCache;
use crate::{
    context::Miss,
    file::{CachedFile, FileState, Freshness, Validated},
    for_client,
    single_flight::{self, Flight},
};

impl AttributeCache {
    /// Fetches and caches attributes from the source itself, bypassing the cache and the file owner.
    pub(crate) async fn attributes_at_source(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<FileAttributes, SourceError> {
        let stamp = self.stamp_request();
        let reply = self.lookup_at_source(user, LookupTarget::Object(file.id()), LookupOptions::default()).await;
        let object = reply.and_then(|reply| reply.object).map_err(|error| self.mark_if_stale(file, error))?;
        let mut state = file.state();
        if !self.confirm_grant(file, &mut state, &object.attributes, stamp) {
            self.observe(file, &mut state, (&object.attributes, stamp), &object.attributes_from);
        }
        Ok(object.attributes)
    }

    /// The cached attributes, if they are valid.
    pub(crate) fn attributes_now(&self, file: &CachedFile) -> Option<FileAttributes> {
        let now = Instant::now();
        let state = file.state();
        let fresh = self.is_hit(file, &state, now);
        fresh.then(|| self.client_attributes(&state, state.attributes.clone()))
    }

    /// The attributes, if they were requested since `began`, as after a WRITE. They are correct for a call that began
    /// then, even if they are no longer valid for new calls.
    pub(crate) fn attributes_since(&self, file: &CachedFile, began: Instant) -> Option<FileAttributes> {
        let state = file.state();
        state.is_valid_for_call(began).then(|| self.client_attributes(&state, state.attributes.clone()))
    }

    /// Adjusts attributes for clients, which validate their caches by the change attribute. If that is a timestamp, a
    /// further mutation could leave it unchanged. A tentative version therefore gets an offset, so that it differs from
    /// the value returned later.
    #[inline]
    pub(crate) fn client_attributes(&self, state: &FileState, attributes: FileAttributes) -> FileAttributes {
        FileAttributes { change: self.client_change(state, attributes.change), ..attributes }
    }

    /// The change attribute of [`AttributeCache::client_attributes`].
    #[inline]
    pub(crate) fn client_change(&self, state: &FileState, change: u64) -> u64 {
        /// Half of the shortest clock tick, so that the values of different ticks never collide.
        const CHANGE_OFFSETS: u64 = 500_000;
        if state.may_hide_change() {
            return state.disguise(change);
        }
        if !self.context.is_nfs3 || state.version.is_stable() {
            return change;
        }
        change.wrapping_add(1 + state.version_id() % (CHANGE_OFFSETS - 1))
    }

    pub(crate) async fn attributes(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<FileAttributes, SourceError> {
        let attributes = self.revalidate(user, file, Freshness::Timeout).await?;
        Ok(self.client_attributes(&file.state(), attributes))
    }

    /// Returns attributes that satisfy `need`: from the cache, from a request in flight, or from a new request.
    pub(crate) async fn revalidate(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Freshness,
    ) -> Result<FileAttributes, SourceError> {
        self.revalidate_or_stale(user, file, need).await.map(|validated| validated.attributes)
    }

    /// As [`AttributeCache::revalidate`], with what the validation has proved.
    pub(crate) async fn revalidate_or_stale(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Freshness,
    ) -> Result<Validated, SourceError> {
        self.revalidate_since(user, file, need, Instant::now()).await
    }

    /// As [`AttributeCache::revalidate_or_stale`], for an operation that `began` earlier.
    pub(crate) async fn revalidate_since(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Freshness,
        began: Instant,
    ) -> Result<Validated, SourceError> {
        if need == Freshness::Now {
            // All callers that arrive during one request share the next.
            let earlier = file.state().flight().filter(|(sent, _)| *sent < began).map(|(_, flight)| flight.clone());
            if let Some(earlier) = earlier
                && earlier.await.is_err_and(|error| error == SourceError::Unavailable)
            {
                return self.stale_after(file, SourceError::Unavailable);
            }
        }
        let mut may_join = true;
        loop {
            let (flight, joined) = {
                let mut state = file.state();
                if state.gone {
                    return Err(SourceError::Stale);
                }
                if self.is_valid(file, &state, need, began) {
                    let (attributes, is_stable) = (state.attributes.clone(), state.version.is_stable());
                    return Ok(Validated { attributes, is_stable, is_stale: false, need });
                }
                // A request in flight can be joined if it was sent recently enough.
                let is_recent_enough =
                    |sent| may_join && state.would_be_fresh(sent, &self.context.policy(), need, began);
                match state.flight().filter(|(sent, _)| is_recent_enough(*sent)).cloned() {
                    Some((_, flight)) => (flight, true),
                    None => {
                        let sent = Instant::now();
                        let flight = self.spawn_revalidation(user, file, need, sent);
                        state.set_flight(Some((sent, flight.clone())));
                        (flight, false)
                    }
                }
            };
            if may_join {
                self.context.counters.revalidations.increment(1);
            }
            match flight.await {
                // It was sent after this call began. The age of an owner's grant does not show that.
                Ok(validated) if need == Freshness::Now && validated.need == need => return Ok(validated),
                // The reply may have been invalidated in transit, so the entry is checked again.
                Ok(_) if joined => may_join = false,
                Ok(validated) => return Ok(validated),
                // The source may have refused only the other user.
                Err(SourceError::Errno(libc::EACCES | libc::EPERM)) if joined => {
                    let retry = || self.spawn_revalidation(user, file, need, Instant::now());
                    let retried = self.context.share((Miss::Attributes(need), file.key(), user), retry).await;
                    return retried.or_else(|error| self.stale_after(file, error));
                }
                Err(error) => return self.stale_after(file, error),
            }
        }
    }

    fn stale_after(&self, file: &CachedFile, error: SourceError) -> Result<Validated, SourceError> {
        Ok(Validated {
            attributes: self.or_stale(file, Err(error))?,
            is_stable: false,
            is_stale: true,
            need: Freshness::Timeout,
        })
    }

    /// Returns `result`, or the cached attributes if the source is unreachable and the policy allows stale ones.
    pub(crate) fn or_stale(
        &self,
        file: &CachedFile,
        result: Result<FileAttributes, SourceError>,
    ) -> Result<FileAttributes, SourceError> {
        if result == Err(SourceError::Unavailable) {
            let state = file.state();
            if self.may_serve_stale(file, &state) {
                self.context.counters.stale.increment(1);
                return Ok(state.attributes.clone());
            }
        }
        result
    }

    /// Starts a revalidation as a task, which continues if its callers are cancelled.
    fn spawn_revalidation(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Freshness,
        began: Instant,
    ) -> Flight<Validated> {
        let (this, file, ctx) = (self.clone(), file.clone(), for_client(user));
        single_flight::spawn(trace::propagate(async move {
            let stamp = this.stamp_request();
            // A file owner takes an open with ACCESS for a certain one.
            let options = LookupOptions { open: need != Freshness::Timeout, access: need == Freshness::Now, read: 0 };
            let reply = this.context.remote.lookup_attributes(&ctx, &LookupTarget::Object(file.id()), options).await;
            let reply = reply.and_then(|reply| reply.object).map(|reply| (reply.attributes, reply.attributes_from));
            let (result, origin) = match reply {
                Ok((attributes, origin)) => (Ok(attributes), origin),
                Err(error) => (Err(error), AttributeSource::Source),
            };
            let mut state = file.state();
            // Clear only this task's own flight: another may have started after a mutation.
            if state.flight().is_some_and(|(started, _)| *started == began) {
                state.set_flight(None);
            }
            match &result {
                Ok(attributes) if attributes.kind != file.kind() => {
                    this.mark_gone(&mut state);
                    return Err(SourceError::Stale);
                }
                Ok(attributes) => {
                    this.observe(&file, &mut state, (attributes, stamp), &origin);
                }
                Err(SourceError::Stale | SourceError::BadHandle) => this.mark_gone(&mut state),
                Err(_) => {}
            }
            let reply_stamp = this.stamp_reply(stamp, &origin, file.cluster_key());
            result.map(|attributes| Validated {
                is_stable: reply_stamp.proves_stable(&attributes),
                attributes,
                is_stale: false,
                need,
            })
        }))
    }

    /// Marks the object as gone if `error` is `Stale` or `BadHandle`. Returns `error` unchanged.
    pub(crate) fn mark_if_stale(&self, file: &CachedFile, error: SourceError) -> SourceError {
        if matches!(error, SourceError::Stale | SourceError::BadHandle) {
            self.mark_gone(&mut file.state());
        }
        error
    }

    pub(super) fn mark_gone(&self, state: &mut FileState) {
        state.gone = !state.is_retained();
        // Voids the validation of the pages that list the object.
        self.next_mutation_seq();
    }
}
