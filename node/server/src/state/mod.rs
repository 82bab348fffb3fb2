//! This node's NFS state: clients, sessions, opens, locks, delegations and the grace period.
//!
//! The tables of clients, files and recovery do no I/O and take the time as `now`. Invariants: a stateid names one
//! owner's state on one file, and no two conflicting locks or share reservations are ever held.

pub mod callbacks;
pub(crate) mod callers;
pub mod clients;
pub mod drc;
pub(crate) mod duplicate_names;
pub(crate) mod fair_share;
pub mod files;
pub(crate) mod grace;
pub(crate) mod holds;
pub(crate) mod horizons;
mod layout_backoff;
pub(crate) mod lifecycle;
pub mod locks;
mod migration;
pub(crate) mod mutations;
pub(crate) mod nfs3_locks;
pub(crate) mod openings;
pub(crate) mod provisional_ctimes;
pub(crate) mod recall;
pub mod recovery;
pub(crate) mod redirect_counts;
pub(crate) mod refused_unlinks;
pub(crate) mod released;
pub(crate) mod reports;
pub mod sessions;
pub(crate) mod stale_opens;
pub(crate) mod turns;
pub(crate) mod visits;
pub(crate) mod waiting;

pub use crate::files::key::StateKey;

/// Milliseconds since this process started. Leases use this clock because wall clocks can jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Now(pub u64);

impl Now {
    /// Milliseconds from `earlier` to `self`, or 0 if `earlier` is after `self`.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}
