//! Tree prefetch: the directories to list ahead of a user who walks a tree. The module does no I/O and reads no clock.

use std::{
    collections::{HashSet, VecDeque},
    time::{Duration, Instant},
};

use crate::key::Key;

/// A walk ends after a pause of this length.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of listings in flight, and of listings that a walk may be ahead of its user.
const RUNNING_MAX: usize = 48;
const ALLOWANCE_MAX: usize = 512;
/// What remains of the allowance once a tree is listed completely. The user's next tree may not be walked at all.
const ALLOWANCE_SAVED_MAX: usize = 32;
/// How many listings a step pays for. A search is weaker evidence of a walk than a listing.
const LISTINGS_PER_LISTING: usize = 8;
const LISTINGS_PER_SEARCH: usize = 4;
/// Once this many listings are unused, a search that the walk did not predict pays for only one.
const UNUSED_MAX: usize = 96;
/// Memory limits.
const FRONTIER_MAX: usize = 4_096;
const VISITED_MAX: usize = 16_384;

/// A user's entry into a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) dir: Key,
    /// The user has listed the directory, and not only searched it.
    pub(crate) is_listing: bool,
    /// The walk has prefetched the directory.
    pub(crate) is_predicted: bool,
}

#[derive(Debug)]
pub(crate) struct Walk {
    /// The directories to list, the most urgent first.
    frontier: VecDeque<Key>,
    visited: HashSet<Key>,
    /// The directories that the user has entered, and whether that was for a listing.
    entered: HashSet<(Key, bool)>,
    /// How many more directories may be listed.
    allowance: usize,
    /// The directories that were listed and that the user has not entered.
    unused: usize,
    running: usize,
    last: Instant,
}

impl Walk {
    pub(crate) fn new(now: Instant) -> Self {
        let (visited, entered) = (HashSet::new(), HashSet::new());
        Self { frontier: VecDeque::new(), visited, entered, allowance: 0, unused: 0, running: 0, last: now }
    }

    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last) > IDLE_TIMEOUT
    }

    /// Records a step of the user, which pays for further listings.
    pub(crate) fn on_step(&mut self, step: Step, now: Instant) {
        self.unused = self.unused.saturating_sub(step.is_predicted.into());
        if self.entered.len() >= VISITED_MAX {
            self.entered.clear();
        }
        let is_new = !self.entered.contains(&(step.dir, true)) && self.entered.insert((step.dir, step.is_listing));
        let listings = match step {
            // A search of a path list returns to the same directories, and so do the clients that run one job.
            Step { .. } if !is_new => 0,
            Step { is_listing: true, .. } => LISTINGS_PER_LISTING,
            Step { is_predicted: false, .. } if self.unused >= UNUSED_MAX => 1,
            Step { .. } => LISTINGS_PER_SEARCH,
        };
        (self.allowance, self.last) = ((self.allowance + listings).min(ALLOWANCE_MAX), now);
    }

    /// Puts directories at the front of the frontier, in their order, since most programs walk depth first.
    pub(crate) fn expect(&mut self, directories: impl Iterator<Item = Key>) {
        let new: Vec<_> = directories.filter(|key| !self.visited.contains(key)).take(ALLOWANCE_MAX).collect();
        new.into_iter().rev().for_each(|key| self.frontier.push_front(key));
        self.frontier.truncate(FRONTIER_MAX);
    }

    /// The directories to list now. Each must be reported to [`Walk::on_listed`].
    pub(crate) fn take_due(&mut self) -> Vec<Key> {
        if self.visited.len() >= VISITED_MAX {
            self.visited.clear();
        }
        let mut due = Vec::new();
        // Waiting for half of the listings lets the next ones share a request for permissions.
        let free_slots = if self.running <= RUNNING_MAX / 2 { RUNNING_MAX - self.running } else { 0 };
        while due.len() < free_slots.min(self.allowance)
            && let Some(key) = self.frontier.pop_front()
        {
            due.extend(self.visited.insert(key).then_some(key));
        }
        (self.running, self.allowance) = (self.running + due.len(), self.allowance - due.len());
        self.unused += due.len();
        if self.frontier.is_empty() && self.running == 0 {
            self.allowance = self.allowance.min(ALLOWANCE_SAVED_MAX);
        }
        due
    }

    pub(crate) fn on_listed(&mut self, subdirectories: impl Iterator<Item = Key>) {
        self.running = self.running.saturating_sub(1);
        self.expect(subdirectories);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_tree_is_listed_only_within_the_users_credit() {
        let (mut walk, mut listed) = (Walk::new(Instant::now()), HashSet::new());
        // Fifty clients list the same ten directories.
        (0..500).for_each(|step| {
            walk.on_step(Step { dir: Key::from(step % 10), is_listing: true, is_predicted: false }, Instant::now())
        });
        walk.expect([Key::from(1), Key::from(1)].into_iter());
        while let due @ [_, ..] = &walk.take_due()[..] {
            assert!(due.len() <= RUNNING_MAX);
            for &key in due {
                assert!(listed.insert(key));
                walk.on_listed((0..10).map(|child| Key::from(u128::from(key) * 10 + child)));
            }
        }
        assert_eq!(listed.len(), 10 * LISTINGS_PER_LISTING);
    }

    #[test]
    fn allowance_of_a_finished_tree_is_not_spent_on_the_next() {
        let mut walk = Walk::new(Instant::now());
        for dir in 0..100 {
            walk.on_step(Step { dir: Key::from(dir), is_listing: true, is_predicted: true }, Instant::now());
            assert!(walk.take_due().is_empty());
        }
        walk.expect((1_000..2_000).map(Key::from));
        assert_eq!(walk.take_due().len(), ALLOWANCE_SAVED_MAX);
    }

    #[test]
    fn searches_that_use_no_listing_pay_for_one_each() {
        let (mut walk, mut next) = (Walk::new(Instant::now()), 0..);
        let mut search = |dir: u128, is_predicted| {
            walk.on_step(Step { dir: dir.into(), is_listing: false, is_predicted }, Instant::now());
            walk.expect(next.by_ref().take(10).map(Key::from));
            let due = walk.take_due();
            due.iter().for_each(|_| walk.on_listed(std::iter::empty()));
            due.len()
        };
        let listed: usize = (0..1_000).map(|dir| search(dir, false)).sum();
        assert!((1_000..1_000 + UNUSED_MAX).contains(&listed), "{listed}");
        assert_eq!(search(0, false), 0, "a repeated search");
        assert_eq!(search(1_000, true), LISTINGS_PER_SEARCH, "a used listing restores the rate");
    }
}
