//! Prefetch of a name that a program looks for in every directory, such as that of a per-directory configuration file.
//!
//! A listing cannot prove that a name is missing unless the name is plain, so the source is asked, but ahead of the
//! client and for many directories at once.

use std::{collections::HashSet, sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::Credentials;
use futures_util::{StreamExt, stream};

use super::{CALLS_MAX, Prefetcher, Probe};
use crate::{
    LookupCache,
    file::CachedFile,
    key::Key,
    listed_names::is_plain,
    prefetch::ledger::{CALL_COST, Item, Mechanism, Price},
    speculative,
};

/// The maximum number of directories that one search for candidates visits.
const VISITED_MAX: usize = 4_096;

impl Prefetcher {
    /// Records that the source has denied a name, and looks it up in nearby directories if that is due.
    pub(super) fn on_missing_name(self: &Arc<Self>, user: &Credentials, dir: &CachedFile, name: &[u8]) {
        if is_plain(name) || self.context.policy().lookupcache != LookupCache::All || !self.context.may_speculate() {
            return;
        }
        let (key, name) = (Key::from(dir.key()), Bytes::copy_from_slice(name));
        let (flight, leader) = self.probing.join(name.clone());
        drop(flight);
        let Some(leader) = leader else { return };
        let count = {
            let (probes, now) = (&mut self.state.lock().probes, Instant::now());
            let mut probe = probes.get(&name).copied().unwrap_or_else(|| Probe::new(key, now));
            let count = probe.on_missing(key, now);
            probes.insert(name.clone(), probe);
            count
        };
        if count == 0 {
            return;
        }
        let (this, ctx) = (self.clone(), speculative(user));
        tokio::spawn(async move {
            let probe = async |dir: Arc<CachedFile>| {
                let Some(_permit) = this.admit(1).await else { return };
                if this.context.issue(
                    &ctx.user,
                    Item::Name(dir.key().into()),
                    Mechanism::Tree,
                    Price::of_metadata(CALL_COST),
                ) {
                    this.directories.prefetch_name(&ctx, &dir, &name).await;
                }
            };
            stream::iter(this.nearby_directories(key, &name, count)).for_each_concurrent(CALLS_MAX, probe).await;
            drop(leader);
        });
    }

    /// Up to `count` cached directories without a dentry for `name`: those below `start`, and then below its ancestors.
    fn nearby_directories(&self, start: Key, name: &[u8], count: usize) -> Vec<Arc<CachedFile>> {
        let (mut found, mut visited, mut top) = (Vec::new(), HashSet::new(), Some(start));
        while let Some(ancestor) = top.filter(|ancestor| !visited.contains(ancestor)) {
            let mut stack = vec![ancestor];
            while let Some(key) = stack.pop() {
                if found.len() == count || visited.len() == VISITED_MAX {
                    return found;
                }
                let Some(dir) = self.attributes.table.peek(key.into()).filter(|_| visited.insert(key)) else {
                    continue;
                };
                stack
                    .extend(self.directories.first_page(&dir).iter().flat_map(|page| page.subdirectories.iter().rev()));
                if dir.state().name(name).is_none() {
                    found.push(dir);
                }
            }
            top = self
                .attributes
                .table
                .peek(ancestor.into())
                .and_then(|dir| dir.state().listed())
                .map(|(page, _)| page.dir);
        }
        found
    }
}
