//! A source that is exported read-only.

use forebay_fixtures::{
    Lab, Mode,
    ops::{READ, WRITE, at_then, open},
    status,
};
use forebay_proto::nfs4::Status;

/// ACCESS denies writing in both cases, but a permission error would send users looking for the wrong cause.
#[tokio::test]
async fn open_for_write_on_read_only_source_returns_rofs() {
    let lab = Lab::default().mode(Mode::Cached);
    std::fs::write(lab.path("file"), "x").unwrap();
    let running = lab.start().await;
    let session = running.client_as("a", 1000).await;
    for (read_only, expected) in [(false, Status::Access), (true, Status::Rofs)] {
        running.upstreams[0].read_only.store(read_only, std::sync::atomic::Ordering::Relaxed);
        assert_eq!(status(&session, at_then("data", [open("o", "file", WRITE, 0)])).await, expected);
        assert_eq!(status(&session, at_then("data", [open("o", "file", READ, 0)])).await, Status::Ok);
    }
}
