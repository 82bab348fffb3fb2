//! [Checks](crate::attributes::checks) of names, for an OPEN or a LOOKUP.
//!
//! A lookup at the source checks the directory, the name and the object in one round trip, but serves only one user and
//! name. While other checks are in flight, a cached name is instead proved by the attributes of the directory and the
//! object, whose requests all users and names share.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, SourceError,
    remote::{CROWD, LookupOptions},
};

use super::{
    CachedName, DirectoryCache, FOLLOWER_WAIT, PAGE_BYTES,
    lookup::{Opened, must_be_directory},
    open::UNKNOWN_SIZE,
};
use crate::{
    NO_ENTRY,
    attributes::checks::Before,
    file::{CachedFile, digest},
    for_client,
    policy::LookupCache,
};

/// A check carries the page of a directory with at most this many entries or, if none is cached, of this size.
const CARRIED_MAX: usize = 512;
const CARRIED_SIZE_MAX: u64 = 4096;

impl DirectoryCache {
    /// Checks a directory by fetching its first page, if a listing is likely to follow. It would need that page anyway, since its
    /// attributes must be as new as the open. In a cluster, a page brings no grants and so serves no later call.
    pub(crate) async fn check_with_page(&self, user: &Credentials, dir: &Arc<CachedFile>) {
        let in_flight = self.attributes.checks.begin();
        if self.context.is_nfs3 || self.context.ownership.owners() > 1 || in_flight.others >= CROWD {
            return;
        }
        let (size, access) = {
            let state = dir.state();
            (state.attributes.size, self.attributes.cached_access(user, dir, &state, Instant::now()))
        };
        let is_small = self.first_page(dir).map_or(size <= CARRIED_SIZE_MAX, |it| it.eof && it.len() <= CARRIED_MAX);
        if is_small
            && access.is_none_or(|mask| mask.read)
            && let (_, Some(_leader)) = self.listing.join((dir.key(), 0, digest(user)))
            && self.has_listed.swap(false, Relaxed)
        {
            // After an error, the check follows.
            let _ = self.fetch_page(&for_client(user), dir, (0, PAGE_BYTES), true).await;
        }
    }

    /// Whether a client's LOOKUP of this name needs a check.
    pub(crate) fn lookup_needs_check(&self, user: &Credentials, dir: &CachedFile, name: &[u8]) -> bool {
        self.attributes.needs_check(dir, self.ask()) && !matches!(self.dentry(user, dir, name), CachedName::Negative)
    }

    /// Resolves a name as the source has it after the call `began`. For an open, a request also brings the user's access
    /// mask and the data of a small file. `None` in an outage that `serve_stale` may cover.
    pub(crate) async fn check_name(
        &self,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &[u8]),
        is_open: bool,
        began: Instant,
    ) -> Result<Option<(Arc<CachedFile>, u64)>, SourceError> {
        must_be_directory(dir)?;
        let dentry = self.cached_name(dir, name);
        let cached = match &dentry {
            CachedName::Positive(file) => Some((Before::of(file), Some(file.key()))),
            CachedName::Negative => Some((Before::of(dir), None)),
            CachedName::Uncached => None,
        };
        let found = Box::pin(self.request_name(user, (dir, name), is_open.then_some(&dentry), began)).await;
        match (cached, &found) {
            (Some((before, key)), Ok((file, _))) => {
                let has_changed = key != Some(file.key()) || Before::of(file).version != before.version;
                self.attributes.count_check(before, has_changed);
            }
            (Some((before, key)), Err(NO_ENTRY)) => self.attributes.count_check(before, key.is_some()),
            _ => self.context.counters.name_misses.increment(1),
        }
        self.attributes.unless_outage(found)
    }

    /// `opened` is the name's dentry, if the call is an OPEN.
    async fn request_name(
        &self,
        user: &Credentials,
        (dir, name): (&Arc<CachedFile>, &[u8]),
        opened: Option<&CachedName>,
        began: Instant,
    ) -> Opened {
        let in_flight = self.attributes.checks.begin();
        let missing_data = opened.map_or(0, |dentry| self.missing_data(dentry));
        let lacks_access = opened.is_some_and(|dentry| !self.has_access(user, dentry, began));
        let mut leader = None;
        if missing_data > 0 {
            // One request brings the data for all users.
            let flight;
            (flight, leader) = self.opening.join((dir.key(), Bytes::copy_from_slice(name)));
            if leader.is_none() {
                let _ = tokio::time::timeout(FOLLOWER_WAIT, flight).await;
            }
        }
        // At an NFSv3 source, two checks are more calls than one lookup.
        let proves_existing = in_flight.others >= CROWD && !self.context.is_nfs3 && !lacks_access;
        if in_flight.others > 0
            && leader.is_none()
            && let Some(proven) = self.prove_name(user, (dir, name), (proves_existing, opened.is_some()), began).await
        {
            return proven;
        }
        // An NFSv3 source takes a second round trip for an access mask.
        let access = !self.context.is_nfs3 || lacks_access;
        let read = if leader.is_some() { missing_data } else { 0 };
        self.request_at_source(user, (dir, name), LookupOptions { access, read, open: true, recalls: opened.is_some() })
            .await
    }

    /// Checks the directory and the object of a cached name. `None` if that does not prove the name.
    async fn prove_name(
        &self,
        user: &Credentials,
        (dir, name): (&CachedFile, &[u8]),
        (proves_existing, is_open): (bool, bool),
        began: Instant,
    ) -> Option<Opened> {
        let file = self.provable_name(user, (dir, name), began)?;
        if file.is_some() && !proves_existing {
            return None;
        }
        let check_file = async { Some(self.attributes.request_check(user, file.as_ref()?, is_open).await) };
        let (directory, object) = tokio::join!(self.attributes.request_check(user, dir, false), check_file);
        let change = match directory {
            Ok(directory) => directory.change,
            Err(error) => return (error == SourceError::Unavailable).then_some(Err(error)),
        };
        object.transpose().ok()?;
        let proven = self.provable_name(user, (dir, name), began)?;
        if proven.as_ref().map(|it| it.key()) != file.map(|it| it.key()) || !dir.state().is_valid_for_call(began) {
            return None;
        }
        Some(proven.map(|file| (file, change)).ok_or(NO_ENTRY))
    }

    /// What a name resolves to for this user for as long as the directory keeps its change attribute.
    fn provable_name(
        &self,
        user: &Credentials,
        (dir, name): (&CachedFile, &[u8]),
        now: Instant,
    ) -> Option<Option<Arc<CachedFile>>> {
        {
            let state = dir.state();
            let is_settled = state.version.is_stable() && state.changing == 0 && !self.attributes.is_expired(&state);
            let may_search = state.may_search(digest(user), self.attributes.access_cutoff(dir, now));
            if !is_settled || !may_search || self.context.policy().lookupcache == LookupCache::None {
                return None;
            }
        }
        match self.resolve_name(user, dir, name) {
            // The source may hide the name from other users.
            CachedName::Positive(file) => {
                (dir.state().answer(name, digest(user)) == Some(Some(file.key()))).then_some(Some(file))
            }
            CachedName::Negative => Some(None),
            CachedName::Uncached => None,
        }
    }

    fn has_access(&self, user: &Credentials, dentry: &CachedName, now: Instant) -> bool {
        let CachedName::Positive(file) = dentry else { return false };
        self.attributes.cached_access(user, file, &file.state(), now).is_some()
    }

    /// The bytes that the lookup for an open should bring. In a cluster, other nodes may have them.
    fn missing_data(&self, dentry: &CachedName) -> u32 {
        match dentry {
            _ if self.context.ownership.owners() > 1 => 0,
            CachedName::Positive(file) => self.data.piggyback_len(file, &file.state()),
            CachedName::Negative => 0,
            CachedName::Uncached => UNKNOWN_SIZE,
        }
    }
}
