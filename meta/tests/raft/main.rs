//! Integration tests of the replicated metadata store: storage, snapshots, and Raft groups under faults.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod cluster;
mod group;
mod ledger;
mod log;
mod released;
mod simulation;
mod state;
mod storage_suite;
mod transport;
