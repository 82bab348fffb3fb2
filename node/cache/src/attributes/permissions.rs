//! Access masks, as the source reports them for each user.
//!
//! A refusal to write that the mode does not explain may come from a read-only file system, and then ends without a
//! change of the object. Such refusals are served only while the source has repeated one of them within the last
//! second, so a source that stays read-only gets one call a second and not one for each file.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, SourceError,
    remote::{LookupOptions, ObjectInfo},
    volume::AccessAndAttributes,
};
use parking_lot::Mutex;

use super::{Asked, AttributeCache, horizons::Horizon};
use crate::{
    context::Miss,
    file::{CachedFile, CoarseHorizon, CoarseTime, FileState, Freshness, digest},
    freshness::Operation,
    journal::Subject,
    mode,
    policy::OPEN_VALIDITY,
};

/// What is known of the refusals that the mode does not explain.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// Until when they may be served, by a hash of the user ID. One user's refusal may outlast another's.
    confirmed: [Horizon; 31],
    /// Those requested before this time are void, because one of them has ended.
    lifted: CoarseHorizon,
}

impl Refusals {
    fn confirmed(&self, user: &Credentials) -> &Horizon {
        &self.confirmed[user.uid as usize % self.confirmed.len()]
    }
}

/// The number of [`RecentUsers`].
const RECENT_USERS_MAX: usize = 64;

/// The users whose rights to a directory the source has last reported, the latest first. Stored names include them.
#[derive(Debug, Default)]
pub(super) struct RecentUsers(Mutex<VecDeque<Credentials>>);

/// Whether the mode alone would let the user write.
fn mode_allows_write(user: &Credentials, attributes: &FileAttributes) -> bool {
    matches!(attributes.kind, FileKind::Regular | FileKind::Directory) && mode::expected(user, attributes).write
}

impl AttributeCache {
    /// A user's access mask, if it is cached and has not expired. The entry itself is not validated.
    pub(crate) fn cached_access(
        &self,
        user: &Credentials,
        file: &CachedFile,
        state: &FileState,
        now: Instant,
    ) -> Option<AccessMask> {
        let mask = state.access(digest(user), self.access_cutoff(file, now))?;
        if mask.write || !mode_allows_write(user, &state.attributes) {
            return Some(mask);
        }
        state.access(digest(user), self.refusals.lifted.get()).filter(|_| self.refusals.confirmed(user).covers(now))
    }

    /// Whether the cached mask lets a user read.
    pub(crate) fn may_read(&self, user: &Credentials, file: &CachedFile, state: &FileState) -> bool {
        self.cached_access(user, file, state, Instant::now()).is_some_and(|mask| mask.read)
    }

    /// Whether a user may be able to modify a file. Without an access mask, the group bits stand for an ACL.
    pub(crate) fn may_modify(&self, user: &Credentials, file: &CachedFile, state: &FileState, now: Instant) -> bool {
        match state.access(digest(user), self.access_cutoff(file, now)) {
            Some(mask) => mask.write,
            None => mode_allows_write(user, &state.attributes) || state.attributes.mode & 0o020 != 0,
        }
    }

    /// Notes a user's mask for the stored names. A refusal that the mode explains comes with a new version.
    pub(crate) fn see_access(&self, user: &Credentials, attributes: &FileAttributes, mask: AccessMask) {
        if !self.context.serves_stale() {
            return;
        }
        let expected = mode::expected(user, attributes);
        if attributes.kind != FileKind::Symlink && (expected.read && !mask.read || expected.execute && !mask.execute) {
            self.context.journal.see(Subject::Rights(attributes.fileid, digest(user)), None);
        } else if attributes.kind == FileKind::Directory && mask.execute {
            let mut users = self.users.0.lock();
            users.retain(|other| other != user);
            users.push_front(user.clone());
            users.truncate(RECENT_USERS_MAX);
        }
    }

    /// The recent users who have searched the directory with this key, and the other recent users.
    pub(crate) fn users_of(&self, dir: u128) -> (Vec<Credentials>, Vec<Credentials>) {
        let (users, dir) = (self.users.0.lock().clone(), self.table.peek(dir));
        let has_searched =
            |user: &Credentials| dir.iter().any(|it| it.state().may_search(digest(user), CoarseTime::NEVER));
        users.into_iter().partition(has_searched)
    }

    /// Caches the mask in the reply to a request that was sent at `sent`.
    pub(super) fn cache_access(&self, user: &Credentials, state: &mut FileState, mask: AccessMask, sent: Instant) {
        let was_refused = state.access(digest(user), CoarseTime::NEVER).is_some_and(|before| !before.write);
        if mask.write && was_refused {
            self.refusals.lifted.advance(CoarseTime::after(sent));
        } else if !mask.write && mode_allows_write(user, &state.attributes) {
            self.refusals.confirmed(user).advance(Instant::now() + OPEN_VALIDITY);
        }
        state.add_access(digest(user), mask, CoarseTime::at(sent), &self.access_overflow);
    }

    /// Fetches and caches a user's access mask and the attributes from the source itself.
    pub(crate) async fn access_at_source(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        recalls: bool,
    ) -> Result<ObjectInfo, SourceError> {
        let options = LookupOptions { access: true, recalls, ..LookupOptions::default() };
        let request = || async { Ok(self.fetch(user, file, options, Asked::Source).await?.0) };
        self.context.share((Miss::Check(options), file.key(), user), request).await
    }

    /// The oldest request time for which an access mask is still valid. Masks last for the maximum attribute timeout,
    /// or until a refresh.
    pub(crate) fn access_cutoff(&self, file: &CachedFile, now: Instant) -> CoarseTime {
        let oldest = now.checked_sub(self.context.policy().max_timeout(file.kind()));
        oldest.map_or(CoarseTime::NEVER, CoarseTime::at).max(self.horizons.permissions())
    }

    /// A user's access mask, if it is cached and valid for a call that `began` then.
    pub(crate) fn access_now(
        &self,
        user: &Credentials,
        file: &CachedFile,
        operation: Operation,
        began: Instant,
    ) -> Option<AccessMask> {
        let state = file.state();
        self.is_hit(file, &state, operation, began).then(|| self.cached_access(user, file, &state, began))?
    }

    /// As [`AttributeCache::attributes_now`], with a user's access mask.
    pub(crate) fn access_and_attributes_now(
        &self,
        user: &Credentials,
        file: &CachedFile,
        operation: Operation,
        began: Instant,
    ) -> Option<AccessAndAttributes> {
        let state = file.state();
        if !self.is_hit(file, &state, operation, began) && !state.is_valid_for_call(began) {
            return None;
        }
        let may = self.cached_access(user, file, &state, began)?;
        Some(AccessAndAttributes { may, attributes: Some(self.client_attributes(&state, &state.attributes)) })
    }

    /// A user's access mask as the source reports it, from the cache if possible.
    pub(crate) async fn access(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        operation: Operation,
        began: Instant,
    ) -> Result<AccessMask, SourceError> {
        if let Some(mask) = self.access_now(user, file, operation, began) {
            return Ok(mask);
        }
        // An object is revalidated far more often than its masks expire, and all users share that request.
        if self.has_reusable_access(user, file, began) {
            if self.revalidate(user, file, operation, began).await?.is_stale {
                return self.stale_access(user, file, operation);
            }
            if let Some(mask) = self.access_now(user, file, operation, began) {
                return Ok(mask);
            }
        }
        let fetched = match self.needs_check(file, operation) {
            true => {
                self.access_at_source(user, file, false).await.and_then(|it| it.access.ok_or(SourceError::UNSUPPORTED))
            }
            false => {
                self.context.share((Miss::Access, file.key(), user), || self.fetch_access(user, file, operation)).await
            }
        };
        if fetched == Err(SourceError::Unavailable) { self.stale_access(user, file, operation) } else { fetched }
    }

    /// Whether the user's mask is cached, and a revalidation that finds no change would leave it.
    pub(crate) fn has_reusable_access(&self, user: &Credentials, file: &CachedFile, now: Instant) -> bool {
        let state = file.state();
        self.context.policy().caches_attributes()
            && state.version.is_stable()
            && state.asked.is_some()
            && self.cached_access(user, file, &state, now).is_some()
    }

    fn stale_access(
        &self,
        user: &Credentials,
        file: &CachedFile,
        operation: Operation,
    ) -> Result<AccessMask, SourceError> {
        let state = file.state();
        let is_refused = self.context.journal.has_refused(state.attributes.fileid, digest(user));
        let cached = state.access(digest(user), CoarseTime::NEVER).filter(|_| !is_refused);
        cached.filter(|_| self.answers_in_outage(file, &state, operation)).ok_or(SourceError::Unavailable)
    }

    async fn fetch_access(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        operation: Operation,
    ) -> Result<AccessMask, SourceError> {
        if let Some(mask) = self.access_now(user, file, operation, Instant::now()) {
            return Ok(mask);
        }
        let open = self.need(&file.state(), operation) == Freshness::Recent;
        let options = LookupOptions { access: true, open, ..LookupOptions::default() };
        self.fetch(user, file, options, Asked::Owner).await?.0.access.ok_or(SourceError::UNSUPPORTED)
    }
}
