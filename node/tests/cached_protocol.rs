//! Runs the protocol tests again, against a server that caches a remote source. The source's filehandles are 128 bytes
//! long, so clients receive only keys into the filehandle table.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "common/mod.rs"]
#[macro_use]
mod common;

#[path = "protocol/access.rs"]
mod access;
#[path = "protocol/attributes.rs"]
mod attributes;
#[path = "protocol/channels.rs"]
mod channels;
#[path = "protocol/clients.rs"]
mod clients;
#[path = "protocol/compound.rs"]
mod compound;
#[path = "protocol/data.rs"]
mod data;
#[path = "protocol/delegation_changes.rs"]
mod delegation_changes;
#[path = "protocol/delegations.rs"]
mod delegations;
#[path = "protocol/exclusive.rs"]
mod exclusive;
#[path = "protocol/exports.rs"]
mod exports;
#[path = "protocol/grace.rs"]
mod grace;
#[path = "protocol/groups.rs"]
mod groups;
#[path = "protocol/handles.rs"]
mod handles;
#[path = "protocol/large_reads.rs"]
mod large_reads;
#[path = "protocol/leases.rs"]
mod leases;
#[path = "protocol/listing.rs"]
mod listing;
#[path = "protocol/locks.rs"]
mod locks;
#[path = "protocol/long_handles.rs"]
mod long_handles;
#[path = "protocol/names.rs"]
mod names;
#[path = "protocol/opens.rs"]
mod opens;
#[path = "protocol/slots.rs"]
mod slots;
#[path = "protocol/stateids.rs"]
mod stateids;
#[path = "protocol/version3.rs"]
mod version3;
#[path = "protocol/versions.rs"]
mod versions;

/// ACCESS denies writing in both cases, but a permission error would send users looking for the wrong cause.
#[tokio::test]
async fn open_for_write_on_read_only_source_returns_rofs() {
    use common::ops::{READ, WRITE, at_then, open};
    use forebay_proto::nfs4::Status;
    let lab = common::Lab::default();
    std::fs::write(lab.path("file"), "x").unwrap();
    let running = lab.start().await;
    let session = running.client_as("a", 1000).await;
    for (read_only, expected) in [(false, Status::Access), (true, Status::Rofs)] {
        running.upstreams[0].read_only.store(read_only, std::sync::atomic::Ordering::Relaxed);
        assert_eq!(common::status(&session, at_then("data", [open("o", "file", WRITE, 0)])).await, expected);
        assert_eq!(common::status(&session, at_then("data", [open("o", "file", READ, 0)])).await, Status::Ok);
    }
}
