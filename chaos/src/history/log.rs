//! The observations and mutations of clients during a history check.

use std::ops::Range;

use super::{cell::Cell, exports::Share};

/// The end of a call that was never answered.
pub(super) const NEVER: u64 = u64::MAX;

/// A cell of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) share: Share,
    pub(super) inode: u64,
    pub(super) cell: Cell,
}

#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) client: String,
    pub(super) location: Location,
    pub(super) value: Option<u64>,
    pub(super) during_us: Range<u64>,
    /// Start time of the open to which close-to-open consistency applies.
    pub(super) opened_us: Option<u64>,
    /// The value came from the client's own cache, under a read delegation.
    pub(super) is_delegated: bool,
}

/// The intended effect of a mutation on its cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// WRITE or truncation. A file is mutated by one client only, one call at a time.
    Value(u64),
    /// An exclusive creation of the name.
    Lock,
    /// RENAME to or from the name.
    Renamed,
}

#[derive(Clone, Debug)]
pub(super) struct Mutation {
    pub(super) client: String,
    pub(super) location: Location,
    pub(super) effect: Effect,
    pub(super) during_us: Range<u64>,
    pub(super) is_acknowledged: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    pub(super) observations: Vec<Observation>,
    pub(super) mutations: Vec<Mutation>,
    /// Each fault, from its start until the cluster had recovered.
    pub(super) faults: Vec<Fault>,
    /// Violations that a client noticed itself.
    pub(super) errors: Vec<(u64, String)>,
}

#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) name: String,
    pub(super) during_us: Range<u64>,
    pub(super) targets_node: bool,
}
