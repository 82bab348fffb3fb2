//! Clusters of real processes: bootstrap, joining, restarts, refused nodes, leader failure and loss of quorum.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "../common/mod.rs"]
#[macro_use]
#[allow(unused_macros, unused_imports, reason = "each test file uses what it needs")]
mod common;

mod admission;
mod delegations;
mod disks;
mod encryption;
mod exports;
mod failover;
mod farm;
mod fencing;
mod growth;
mod layouts;
mod lifecycle;
mod lock_contention;
mod proxies;
mod publishing;
mod quorum;
mod ranges;
mod recalls;
mod removed;
mod restore;
mod standalone;
mod state;
mod traces;
mod write_delegations;
