//! Clusters of real processes: bootstrap, joining, restarts, refused nodes, leader failure and loss of quorum.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "../common/mod.rs"]
#[macro_use]
#[allow(unused_macros, unused_imports, reason = "each test file uses what it needs")]
mod common;

mod ahead;
mod delegations;
mod disks;
mod encryption;
mod exports;
mod failover;
mod farm;
mod fencing;
mod forgotten;
mod growth;
mod holders;
mod layouts;
mod lives;
mod lost;
mod quorum;
mod ranges;
mod recalls;
mod refusals;
mod state;
mod traces;
