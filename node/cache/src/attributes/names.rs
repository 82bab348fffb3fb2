//! Evicts the dentries of cold directories when the dentry budget runs low, by the CLOCK algorithm.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::AttributeCache;
use crate::{CachedFile, key::Key};

/// Eviction keeps `1 / RESERVE_SHARE` of the budget free, and at most the maximum. That covers a page of a listing.
const RESERVE_SHARE: i64 = 8;
const RESERVE_MAX: i64 = 4096;
/// The directories that one call examines.
const STEPS_MAX: usize = 64;

/// The directories that may have dentries. Locked only to push or pop one.
#[derive(Debug, Default)]
pub(super) struct NameClock(Mutex<VecDeque<Key>>);

impl AttributeCache {
    /// Called when names are cached in `dir`. No entry may be locked.
    pub(crate) fn make_room_for_names(&self, dir: &CachedFile) {
        let queue = &self.name_clock.0;
        let is_new = dir.state().dentries().is_some_and(|names| !std::mem::replace(&mut names.is_queued, true));
        if is_new {
            queue.lock().push_back(dir.key().into());
        }
        let reserve = (self.context.options().dentries_max() / RESERVE_SHARE).min(RESERVE_MAX);
        for _ in 0..STEPS_MAX {
            // Directories that have left the object table stay in the queue until their turn.
            let is_overlong = is_new && queue.lock().len() > 2 * self.table.len();
            let is_due = is_overlong || self.dentry_budget.left() < reserve;
            let Some(key) = is_due.then(|| queue.lock().pop_front()).flatten() else { return };
            let Some(cold) = self.table.peek(key.into()) else { continue };
            let mut state = cold.state();
            let Some(names) = state.dentries() else { continue };
            // The directory that is being filled loses its names only once the budget is spent.
            if names.take_used() || cold.key() == dir.key() && self.dentry_budget.left() > 0 {
                drop(state);
                queue.lock().push_back(key);
            } else {
                names.clear();
                names.is_queued = false;
            }
        }
    }
}
