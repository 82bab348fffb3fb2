//! The names in a directory's cache entry.

use std::time::Instant;

use bytes::Bytes;
use forebay_vfs::remote::Page;
use smallvec::SmallVec;

use super::FileState;
use crate::{dentries::DentryCache, listed_names::ListedNames};

/// Where a directory was found.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) parent: u128,
    pub(crate) name: Bytes,
    pub(crate) requested_at: Instant,
}

/// The dentry that records what the source has answered to one user. No name contains a slash.
fn personal(name: &[u8], user: u64) -> SmallVec<[u8; 128]> {
    [name, b"/", &user.to_ne_bytes()].into_iter().flatten().copied().collect()
}

impl FileState {
    /// The key that a name in this directory resolves to: `None` if it is not cached, `Some(None)` for a negative
    /// dentry.
    pub fn name(&self, name: &[u8]) -> Option<Option<u128>> {
        self.cold.as_ref()?.dentries.as_ref()?.get(name)
    }

    /// As [`FileState::name`], also for a dentry that is no longer served although the directory has probably not changed.
    pub(crate) fn expected_name(&self, name: &[u8]) -> Option<Option<u128>> {
        self.name(name).or_else(|| self.cold.as_ref()?.dentries.as_ref()?.get_retired(name).map(Some))
    }

    pub(crate) fn set_name(&mut self, name: &[u8], target: Option<u128>) {
        if let Some(dentries) = self.dentries() {
            dentries.set(name, target);
        }
    }

    /// Records what the source has resolved a name to for the user with this digest.
    pub(crate) fn set_answer(&mut self, name: &[u8], user: u64, target: Option<u128>) {
        self.set_name(&personal(name, user), target);
    }

    /// As [`FileState::name`], for the source's last answer to this user.
    pub(crate) fn answer(&self, name: &[u8], user: u64) -> Option<Option<u128>> {
        self.name(&personal(name, user))
    }

    /// Drops the dentries that a mutation of `name` may have changed, if the source ignores case or normalises Unicode.
    pub(crate) fn remove_spellings(&mut self, name: &[u8]) {
        if let Some(dentries) = self.dentries() {
            dentries.remove_spellings(name);
        }
    }

    /// Drops a dentry.
    pub fn remove_name(&mut self, name: &[u8]) {
        if let Some(dentries) = self.dentries() {
            dentries.remove(name);
        }
    }

    fn listed_names(&self) -> Option<&ListedNames> {
        self.cold.as_ref()?.dentries.as_ref().and_then(DentryCache::listed)
    }

    /// Records the page after `cookie`, which the source returned to this user for the cached version.
    pub(crate) fn add_listed_page(&mut self, user: u64, cookie: u64, page: &Page) {
        let next_cookie = page.entries.last().filter(|_| !page.eof).map(|entry| entry.cookie);
        if let Some(dentries) = self.dentries() {
            let page = page.entries.iter().map(|entry| &entry.name[..]);
            dentries.update_listing(|listed| listed.add_page(user, cookie, next_cookie, page));
        }
    }

    /// Whether the user's complete listing of the cached version is known.
    pub(crate) fn has_all_names(&self, user: u64) -> bool {
        self.listed_names().is_some_and(|listed| listed.is_complete_for(user))
    }

    /// See [`ListedNames::excludes`].
    pub(crate) fn excludes_name(&self, user: u64, name: &[u8]) -> bool {
        self.listed_names().is_some_and(|listed| listed.excludes(user, name))
    }
}
