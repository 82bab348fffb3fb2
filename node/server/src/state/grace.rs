//! A node's grace period: why it lasts, which requests it blocks, and when it may end (RFC 8881 §8.4.2).
//!
//! Two groups of clients may reclaim. [`Recovery`] tracks those of this node's earlier process, and the metadata store
//! tracks orphaned clients, which may reclaim at any node.
//!
//! Invariant: only [`Grace::end`] ends the grace period. The server calls it once the metadata store has removed the
//! clients that did not return. If that fails, the next tick reports again that the period may end.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{Now, recovery::Recovery};

/// An OPEN, LOCK or LOCKT, as far as the grace period depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LockingRequest {
    /// It is an OPEN with a deny mode.
    pub(crate) has_deny_mode: bool,
    /// Its client has not sent RECLAIM_COMPLETE.
    pub(crate) is_reclaiming: bool,
    /// The metadata store reserves the locks that may be reclaimed, as it does in a cluster.
    pub(crate) are_locks_reserved: bool,
}

/// The clients of this node's earlier process that may still reclaim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Remaining {
    pub(crate) clients: usize,
    pub(crate) ms: u64,
}

/// The state of the grace period. It does no I/O and reads no clock.
#[derive(Debug)]
pub(crate) struct Grace {
    /// Outside the lock, because every OPEN and LOCK reads it.
    is_active: AtomicBool,
    awaits_unrecorded: bool,
    recovery: Mutex<Recovery>,
}

impl Grace {
    /// The state at start-up. `awaits_unrecorded`: the metadata store was restored from a backup, so its clients have
    /// state that it does not know. Other orphans begin no grace period until one of them asks to reclaim.
    pub(crate) fn new(recovery: Recovery, awaits_unrecorded: bool) -> Self {
        Self {
            is_active: AtomicBool::new(recovery.in_grace() || awaits_unrecorded),
            awaits_unrecorded,
            recovery: Mutex::new(recovery),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Whether a request could conflict with a reclaim, and so falls under the grace period.
    pub(crate) fn blocks(&self, request: LockingRequest) -> bool {
        let LockingRequest { has_deny_mode, is_reclaiming, are_locks_reserved } = request;
        self.is_active() && (has_deny_mode || is_reclaiming || !are_locks_reserved || self.awaits_unrecorded)
    }

    pub(crate) fn remaining(&self, now: Now) -> Remaining {
        let recovery = self.recovery.lock();
        Remaining { clients: recovery.expected(), ms: recovery.left_ms(now) }
    }

    /// Records that a client owner has finished reclaiming. Returns whether the period may end, orphans aside.
    pub(crate) fn finish_reclaim(&self, owner: &[u8]) -> bool {
        let mut recovery = self.recovery.lock();
        recovery.done(owner) || self.outlasts(&recovery)
    }

    /// Stops waiting for this node's clients if their time is up. Returns whether the period may end, orphans aside.
    pub(crate) fn tick(&self, now: Now) -> bool {
        let mut recovery = self.recovery.lock();
        recovery.tick(now) || self.outlasts(&recovery)
    }

    /// Whether the period is active although no client of this node is expected.
    fn outlasts(&self, recovery: &Recovery) -> bool {
        self.is_active() && !recovery.in_grace()
    }

    /// Begins a grace period for newly orphaned clients.
    pub(crate) fn begin_for_orphans(&self) {
        self.is_active.store(true, Ordering::Release);
    }

    pub(crate) fn end(&self) {
        self.is_active.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expecting(owners: &[u8], awaits_unrecorded: bool) -> Grace {
        Grace::new(Recovery::new(owners.iter().map(|owner| vec![*owner]), Now(100)), awaits_unrecorded)
    }

    #[test]
    fn grace_stays_active_after_the_last_reclaim_until_it_is_ended() {
        let grace = expecting(&[1, 2], false);
        assert!(!grace.finish_reclaim(&[1]));
        assert!(!grace.finish_reclaim(&[3]), "an unknown owner does not count");
        assert_eq!(grace.remaining(Now(40)), Remaining { clients: 1, ms: 60 });
        assert!(grace.finish_reclaim(&[2]));
        assert!(grace.is_active());
        assert!(grace.tick(Now(50)), "the timer retries if the metadata store was unavailable");
        grace.end();
        assert!(!grace.is_active() && !grace.tick(Now(200)) && !grace.finish_reclaim(&[2]));
    }

    #[test]
    fn grace_may_end_at_its_deadline() {
        let grace = expecting(&[1], false);
        assert!(!grace.tick(Now(99)));
        assert!(grace.tick(Now(100)));
        assert_eq!(grace.remaining(Now(100)), Remaining { clients: 0, ms: 0 });
    }

    #[test]
    fn orphans_begin_grace_without_local_clients() {
        assert!(expecting(&[], true).is_active());
        let grace = expecting(&[], false);
        assert!(!grace.is_active() && !grace.tick(Now(0)));
        grace.begin_for_orphans();
        assert!(grace.is_active() && grace.tick(Now(0)), "only the metadata store delays the end");
    }

    #[test]
    fn reserved_locks_exempt_plain_requests_except_after_a_restore() {
        let plain = LockingRequest { are_locks_reserved: true, ..LockingRequest::default() };
        let others = [
            LockingRequest { has_deny_mode: true, ..plain },
            LockingRequest { is_reclaiming: true, ..plain },
            LockingRequest { are_locks_reserved: false, ..plain },
        ];
        let grace = expecting(&[1], false);
        assert!(!grace.blocks(plain));
        assert!(others.iter().all(|request| grace.blocks(*request)));
        let restored = expecting(&[], true);
        assert!(restored.blocks(plain));
        restored.end();
        assert!(!restored.blocks(plain) && !others.iter().any(|request| restored.blocks(*request)));
    }
}
