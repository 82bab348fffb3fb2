//! The caches of several nodes in one process, over one source. Requests go to file owners, each byte is fetched once,
//! and no node or network failure makes a node serve state from before an acknowledged mutation.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "../common/mod.rs"]
#[macro_use]
#[allow(unused_macros, unused_imports, reason = "each test file uses what it needs")]
mod common;

mod cancellation;
mod cluster;
mod delegation_clients;
mod delegations;
mod faults;
mod fetching;
mod histories;
mod linearizability;
mod outside_writers;
mod pnfs;
mod prefetch;
mod publishing;
mod ring_change;
mod visibility;
