//! Attributes: served from the cache, or revalidated by one request that concurrent callers share.

use std::{sync::Arc, time::Instant};

use forebay_vfs::{
    Credentials, FileAttributes, SourceError,
    remote::{LookupOptions, LookupTarget, ObjectInfo, SourceCalls as _},
};

use super::{Asked, AttributeCache};
use crate::{
    context::Miss,
    file::{CachedFile, FileState, Freshness, Validated},
    for_client,
    freshness::{Operation, Verdict},
    journal::Subject,
    lookup_marks::READER_MARK,
    policy::{OPEN_VALIDITY, version_of},
};

/// Less than this is added to the change attribute of a tentative version, if that is a timestamp. It is half of the
/// shortest clock tick, so that the values of different ticks never collide.
const CHANGE_OFFSETS: u64 = 500_000;

impl AttributeCache {
    /// Fetches and caches attributes from the source itself, bypassing the cache and the file owner.
    pub(crate) async fn attributes_at_source(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<FileAttributes, SourceError> {
        Ok(self.fetch(user, file, LookupOptions::default(), Asked::Source).await?.0.attributes)
    }

    /// Whether the source still has the cached version. The cache does not adopt another one, because clients are
    /// reading this one.
    pub(crate) async fn is_version_at_source(
        &self,
        user: &Credentials,
        file: &CachedFile,
    ) -> Result<bool, SourceError> {
        let (ctx, target) = (for_client(user), LookupTarget::Object(file.id()));
        let reply = self.context.ownership.source().lookup_attributes(&ctx, &target, LookupOptions::default()).await;
        let at_source = match reply.and_then(|reply| reply.object) {
            Err(SourceError::Stale) => return Ok(false),
            reply => reply?.attributes,
        };
        let state = file.state();
        // An invalid entry will be revalidated before the next read, and so adopts the source's version anyway.
        let is_served = self.verdict(file, &state, Operation::Read, Instant::now()).is_hit();
        Ok(!is_served || version_of(&at_source) == version_of(&state.attributes))
    }

    /// The cached attributes, if they answer an operation that `began` then. Those that were requested since, as with a WRITE,
    /// always do, even if they are no longer valid for new calls.
    pub(crate) fn attributes_now(
        &self,
        file: &CachedFile,
        operation: Operation,
        began: Instant,
    ) -> Option<FileAttributes> {
        let state = file.state();
        let fresh = self.is_hit(file, &state, operation, began) || state.is_valid_for_call(began);
        fresh.then(|| self.client_attributes(&state, &state.attributes))
    }

    /// Adjusts attributes for clients, which validate their caches by the change attribute. If that is a timestamp, a
    /// further mutation could leave it unchanged. A tentative version therefore gets an offset, so that it differs from
    /// the value returned later.
    #[inline]
    pub(crate) fn client_attributes(&self, state: &FileState, attributes: &FileAttributes) -> FileAttributes {
        let change = match !self.context.is_nfs3 || state.version.is_stable() || state.may_hide_change() {
            true => state.shown_change(attributes.change),
            false => attributes.change.wrapping_add(1 + state.version_id() % (CHANGE_OFFSETS - 1)),
        };
        FileAttributes { change, ..*attributes }
    }

    /// Returns attributes for an operation that `began` then: from the cache, from a request in flight, or from a new
    /// request.
    pub(crate) async fn revalidate(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        mut operation: Operation,
        began: Instant,
    ) -> Result<Validated, SourceError> {
        loop {
            let need = {
                let mut state = file.state();
                let verdict = self.verdict(file, &state, operation, began);
                if verdict != Verdict::Gone && self.starts_renewals(&mut state, operation, began) {
                    self.renew(user, file, &mut state, verdict.is_hit());
                }
                match verdict {
                    Verdict::Gone => return Err(SourceError::Stale),
                    Verdict::Revalidate(need) => need,
                    Verdict::Serve | Verdict::ServeAndConfirm | Verdict::ServeStale => {
                        return Ok(cached(&state, began));
                    }
                }
            };
            if need != Freshness::Checked {
                return Box::pin(self.request(user, file, (operation, need), began)).await;
            }
            // While the object is being mutated the reply is not cached, and a second one would not be either.
            if let Some(checked) = self.check(user, file, operation).await?.filter(|_| file.state().changing > 0) {
                return Ok(checked);
            }
            operation = Operation::AFTER_CHECK;
        }
    }

    /// As [`AttributeCache::revalidate`], for a call that uses only the attributes. Those that have left the source since
    /// it began need no grant.
    pub(crate) async fn revalidate_attributes(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        operation: Operation,
        began: Instant,
    ) -> Result<Validated, SourceError> {
        if let Some(validated) =
            Some(file.state()).filter(|it| it.is_valid_for_call(began)).map(|it| cached(&it, began))
        {
            return Ok(validated);
        }
        if !self.needs_check(file, operation) {
            return self.revalidate(user, file, operation, began).await;
        }
        match self.check(user, file, operation).await? {
            Some(checked) => Ok(checked),
            None => self.revalidate(user, file, Operation::AFTER_CHECK, began).await,
        }
    }

    /// As [`AttributeCache::revalidate`], after the verdict that it needs a request.
    pub(crate) async fn request(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        (operation, need): (Operation, Freshness),
        began: Instant,
    ) -> Result<Validated, SourceError> {
        self.context.counters.revalidations.increment(1);
        let lacks_only_data = self.lacks_only_data(file, operation);
        let is_too_old = |validated: &Validated| {
            need == Freshness::Recent && !lacks_only_data && validated.requested_at + OPEN_VALIDITY <= began
        };
        let at_source = || async {
            let (requested_at, recalls) = (Instant::now(), operation.recalls(&self.context.policy()));
            Ok(Validated::exact(self.access_at_source(user, file, recalls).await?.attributes, requested_at))
        };
        let read = if lacks_only_data { READER_MARK } else { 0 };
        let requested = match need {
            Freshness::Now => at_source().await,
            _ => match self.request_at_owner(user, file, (operation, need), (read, began)).await {
                // The file owner's entry is stale.
                Ok(validated) if is_too_old(&validated) => at_source().await,
                requested => requested,
            },
        };
        requested.or_else(|error| self.or_stale(file, operation, error))
    }

    /// Whether a stateless open of another node's file would have the attribute timeout if this node had the data.
    fn lacks_only_data(&self, file: &CachedFile, operation: Operation) -> bool {
        let Operation::StatelessOpen { is_whole: false, may_modify } = operation else { return false };
        !self.context.ownership.is_owner(file.cluster_key())
            && self.need(&file.state(), Operation::StatelessOpen { is_whole: true, may_modify }) == Freshness::Timeout
    }

    async fn request_at_owner(
        &self,
        user: &Credentials,
        file: &CachedFile,
        (operation, need): (Operation, Freshness),
        (read, began): (u32, Instant),
    ) -> Result<Validated, SourceError> {
        // A file owner takes an open with ACCESS for an OPEN, and one without for a stateless open.
        let options =
            LookupOptions { open: need != Freshness::Timeout, access: need == Freshness::Open, read, recalls: false };
        let request = || async {
            let sent = Instant::now();
            let (ObjectInfo { attributes, .. }, stamp) = self.fetch(user, file, options, Asked::Owner).await?;
            Ok((
                sent,
                Validated { is_stable: stamp.proves_stable(&attributes), ..Validated::exact(attributes, stamp.at) },
            ))
        };
        let mut since = began.checked_sub(file.state().max_age(&self.context.policy(), need));
        loop {
            let key = (Miss::Attributes(options), file.key(), user);
            let (sent, validated) = self.context.share_among_users(key, since.replace(began), request).await?;
            if sent >= began {
                return Ok(validated);
            }
            // The reply to an earlier request may have been invalidated in transit.
            let state = file.state();
            if self.verdict(file, &state, operation, began) == Verdict::Serve {
                return Ok(cached(&state, began));
            }
        }
    }

    /// Returns `error`, or the cached attributes if the source is unreachable and they may answer the operation then.
    pub(crate) fn or_stale(
        &self,
        file: &CachedFile,
        operation: Operation,
        error: SourceError,
    ) -> Result<Validated, SourceError> {
        let state = file.state();
        if error != SourceError::Unavailable || !self.answers_in_outage(file, &state, operation) {
            return Err(error);
        }
        self.context.counters.stale.increment(1);
        Ok(Validated { is_stable: false, is_stale: true, ..cached(&state, Instant::now()) })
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
        if self.context.serves_stale() {
            self.context.journal.see(Subject::File(state.attributes.fileid), Some(&state.attributes));
        }
        // Voids the validation of the pages that list the object.
        self.next_mutation_seq();
    }
}

/// The attributes of an entry that answers a call which `began` then.
fn cached(state: &FileState, began: Instant) -> Validated {
    let (attributes, is_stable) = (state.attributes.clone(), state.version.is_stable());
    Validated { attributes, is_stable, is_stale: false, requested_at: began }
}
