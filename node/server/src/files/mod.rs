//! Files as clients see them: the pseudo file system over all exports, filehandles, attributes and squashing.
//!
//! Invariants: a filehandle that this cluster did not issue gets BADHANDLE, and nothing outside an export is reachable.

pub mod attributes;
pub mod clients;
pub mod export;
mod export_metrics;
pub(crate) mod fast_attributes;
pub mod handle;
mod handle_candidates;
pub mod handle_collector;
mod handle_table;
pub mod hosts;
pub mod key;
pub(crate) mod machine;
mod mount_points;
pub(crate) mod name_table;
pub mod names;
pub mod namespace;
pub mod object;
pub(crate) mod opened;
pub mod security;
pub mod tree;

pub use export::{
    Caller, Delegations, Export, ExportId, ExportOptions, HIDDEN_DIRECTORY, InnerVolumes, Locking, OutageLimit, Squash,
};
pub use namespace::{Namespace, Node};
pub use object::ExportObject;
