//! NFS protocol rules, tested against an in-process server by a client that may violate them. Each test is named after
//! its rule. Section numbers refer to RFC 8881.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[macro_use]
extern crate forebay_fixtures;

mod access;
#[path = "../../../../proto/tests/allocation/mod.rs"]
#[allow(dead_code, reason = "these tests need only a part of it")]
mod allocation;
mod attributes;
mod channels;
mod clients;
mod compound;
mod data;
mod delegation_changes;
mod delegations;
mod exact_opens;
mod exclusive;
mod exports;
mod freshness;
mod grace;
mod groups;
mod handles;
mod large_reads;
mod leases;
mod listing;
mod locks;
mod long_handles;
mod memory;
mod names;
mod nested;
mod nfs3_locks;
mod nfs3_order;
mod opens;
mod read_only;
mod slots;
mod stateids;
mod version3;
mod versions;
