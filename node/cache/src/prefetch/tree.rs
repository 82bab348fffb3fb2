//! Tree prefetch: the directories to list ahead of a user who walks a tree. The module does no I/O and reads no clock.

use std::{
    collections::{HashSet, VecDeque},
    time::{Duration, Instant},
};

use crate::key::Key;

/// A walk ends after a pause of this length.
const IDLE: Duration = Duration::from_secs(10);
/// The maximum number of listings in flight, and of listings that a walk may be ahead of its user.
const RUNNING_MAX: usize = 48;
const ALLOWANCE_MAX: usize = 512;
/// Memory limits.
const FRONTIER_MAX: usize = 4_096;
const VISITED_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct Walk {
    /// The directories to list, the most urgent first.
    frontier: VecDeque<Key>,
    visited: HashSet<Key>,
    /// How many more directories may be listed.
    allowance: usize,
    running: usize,
    last: Instant,
}

impl Walk {
    pub(super) fn new(now: Instant) -> Self {
        Self { frontier: VecDeque::new(), visited: HashSet::new(), allowance: 0, running: 0, last: now }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last) > IDLE
    }

    /// Records a step of the user, which pays for this many listings.
    pub(super) fn on_step(&mut self, listings: usize, now: Instant) {
        (self.allowance, self.last) = ((self.allowance + listings).min(ALLOWANCE_MAX), now);
    }

    /// Puts directories at the front of the frontier, in their order, since most programs walk depth first.
    pub(super) fn expect(&mut self, directories: impl Iterator<Item = Key>) {
        let new: Vec<_> = directories.filter(|key| !self.visited.contains(key)).take(ALLOWANCE_MAX).collect();
        new.into_iter().rev().for_each(|key| self.frontier.push_front(key));
        self.frontier.truncate(FRONTIER_MAX);
    }

    /// The directories to list now. Each must be reported to [`Walk::on_listed`].
    pub(super) fn take_due(&mut self) -> Vec<Key> {
        if self.visited.len() >= VISITED_MAX {
            self.visited.clear();
        }
        let mut due = Vec::new();
        // Waiting for half of the listings lets the next ones share a request for permissions.
        let room = if self.running <= RUNNING_MAX / 2 { RUNNING_MAX - self.running } else { 0 };
        while due.len() < room.min(self.allowance)
            && let Some(key) = self.frontier.pop_front()
        {
            due.extend(self.visited.insert(key).then_some(key));
        }
        (self.running, self.allowance) = (self.running + due.len(), self.allowance - due.len());
        due
    }

    pub(super) fn on_listed(&mut self, subdirectories: impl Iterator<Item = Key>) {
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
        walk.on_step(100, Instant::now());
        walk.expect([Key::from(1), Key::from(1)].into_iter());
        while let due @ [_, ..] = &walk.take_due()[..] {
            assert!(due.len() <= RUNNING_MAX);
            for &key in due {
                assert!(listed.insert(key));
                walk.on_listed((0..10).map(|child| Key::from(u128::from(key) * 10 + child)));
            }
        }
        assert_eq!(listed.len(), 100);
    }
}
