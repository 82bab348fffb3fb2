//! An NFSv3 client reconnects, repeats a mutation and sends later ones. The original must not run after those.

use std::time::Duration;

use forebay_fixtures::{
    Lab, Mode, Running, apply, credential, done,
    holder::{Holder, OnRecall, return_op},
    in_virtual_time,
    nfs3_client::{Client, dir_op},
    ops::at_then,
};
use forebay_proto::{nfs3, nfs4::Stateid};
use forebay_server::files::Delegations;
use tokio::time::timeout;

/// A server at which a first connection's REMOVE waits for a delegation of the file `held`.
async fn with_a_waiting_call() -> (Lab, Running, Holder, Stateid) {
    let lab = super::delegations::lab(Mode::Cached, Delegations::Read).lease(Duration::from_secs(90));
    ["held", "one", "two"].into_iter().for_each(|file| lab.files().put(file, ""));
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::AckOnly).await;
    let delegation = holder.read_delegation("held").await;
    let first = Client::connect(running.address, credential(0)).await;
    tokio::spawn(async move { remove(&first, "held").await });
    holder.callbacks.recv().await.unwrap();
    (lab, running, holder, delegation)
}

async fn remove(client: &Client, file: &str) -> Result<(), nfs3::Status> {
    let root = client.mount("/data").await;
    client.call::<nfs3::Remove>(dir_op(&root, file)).await.map(drop).map_err(|failed| failed.status)
}

#[apply(in_virtual_time)]
async fn new_connection_waits_for_a_call_between_its_attempts() {
    let (_lab, running, _holder, _) = with_a_waiting_call().await;
    let second = Client::connect(running.address, credential(0)).await;
    assert_eq!(remove(&second, "one").await, Err(nfs3::Status::Jukebox));
}

#[apply(in_virtual_time)]
async fn waiting_call_of_a_closed_connection_is_not_executed() {
    let (_lab, running, holder, delegation) = with_a_waiting_call().await;
    let second = Client::connect(running.address, credential(0)).await;
    timeout(Duration::from_secs(1), remove(&second, "one")).await.unwrap_err();
    drop(second);
    done(&holder.session, at_then("data/held", [return_op(delegation)])).await;
    let third = Client::connect(running.address, credential(0)).await;
    assert_eq!([remove(&third, "two").await, remove(&third, "one").await], [Ok(()); 2]);
}
