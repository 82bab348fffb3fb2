//! A node returns after a gap in its node lease, with clients that stayed connected to it. They must not keep state that
//! the cluster has taken from them meanwhile.

use forebay_client::{Session, SessionOptions};
use forebay_proto::nfs4::{LockType, Stateid, Status};

use crate::{
    common::{HANG_TIMEOUT, ops},
    farm::{Farm, done},
    members::{delegations::three_nodes, restore::stateid},
};

/// Writes to a file until the node has its lease again. Returns `None` if the session has ended.
async fn write(session: &Session, file: &str, stateid: Stateid, text: &'static str) -> Option<Status> {
    let writing = async {
        loop {
            let replies = session.try_call(ops::at_then(&format!("tree/{file}"), [ops::write(stateid, 0, text)])).await;
            match replies.ok()?.last()?.status() {
                Status::Delay => tokio::task::yield_now().await,
                status => return Some(status),
            }
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, writing).await.expect("the write gets DELAY for ever")
}

fn at_source(farm: &Farm, file: &str) -> String {
    std::fs::read_to_string(farm.home.path().join("tree").join(file)).unwrap()
}

/// The record also ends some minutes after its home node has failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_whose_record_has_ended_cannot_write_under_its_lock() {
    let farm = three_nodes();
    let lock = async |session: &Session| {
        let opened = stateid(&done(session, ops::at_then("tree", [ops::open("o", "file0", ops::BOTH, 0)])).await);
        stateid(&done(session, ops::at_then("tree/file0", [ops::lock(opened, "o", LockType::Write, 0, 7)])).await)
    };
    let first = farm.client(0, "a").await;
    let (lost, ring) = (lock(&first).await, farm.members(1).unwrap().ring_epoch);
    farm.freeze(0);
    farm.wait("node 0 leaves the ring", || farm.members(1).is_some_and(|members| members.ring_epoch > ring));
    let rebooted = SessionOptions { verifier: [9; 8], ..SessionOptions::new(farm.nfs(1), "a", 0, 0) };
    let second = Session::open(&rebooted).await.unwrap();
    assert_eq!(write(&second, "file0", lock(&second).await, "second!").await, Some(Status::Ok));
    farm.thaw(0);
    assert_eq!(write(&first, "file0", lost, "first!!").await, None);
    assert_eq!(at_source(&farm, "file0"), "second!");
}
