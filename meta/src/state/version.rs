//! The cluster version, which gates replicated commands and rules that the previous release does not have.
//!
//! Until an upgrade is finalised nothing is written that the previous release cannot read, so any node can be rolled
//! back. To add a gated feature, raise [`LATEST_VERSION`] if it is released, add a [`Feature`], and name it in
//! [`Command::feature`](super::Command::feature) or check [`State::supports`](super::State::supports).

/// The lowest version at which a node serves, that of release 0.4.0. A node migrates a lower one when it starts.
pub const BASE_VERSION: u32 = 5;
/// The highest version that this program supports.
pub const LATEST_VERSION: u32 = 6;

/// The key in [`Table::Facts`](super::Table::Facts). It is absent at version 1.
pub(super) const VERSION: &[u8] = b"version";

/// A feature that is disabled until the cluster version allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Everything of release 0.4.0. Only code that runs before a node serves, or that replays a log, checks this.
    Base,
}

impl Feature {
    /// Why a command that needs the feature is refused.
    pub fn refusal(self) -> String {
        match self {
            Self::Base => "the metadata store of an earlier release is not migrated yet; try again".into(),
        }
    }

    /// Returns the first cluster version that enables the feature.
    pub const fn version(self) -> u32 {
        match self {
            Self::Base => BASE_VERSION,
        }
    }
}
