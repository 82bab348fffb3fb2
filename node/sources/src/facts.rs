//! What a server says about itself and an export, for `forebay probe`.
use std::time::Duration;

/// Properties of a server and of the file system at a source's path. `None`: the server does not say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerFacts {
    /// Maximum bytes per READ.
    pub read_max: u32,
    /// Maximum bytes per WRITE.
    pub write_max: u32,
    /// The session's slots.
    pub slots: Option<u32>,
    /// Maximum operations per COMPOUND.
    pub operations: Option<u32>,
    pub lease: Option<Duration>,
    /// The granularity of timestamps.
    pub time_delta: Option<Duration>,
    pub is_case_insensitive: Option<bool>,
    pub has_volatile_handles: Option<bool>,
    /// The domain of owner names; `None` if owners are numeric.
    pub owner_domain: Option<String>,
}
