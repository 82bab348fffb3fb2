//! Sessions that are added for more slots end with the first, whatever ends that.

use std::{sync::Arc, time::Duration};

use forebay_server::server::ServerOptions;
use forebay_sources::{
    counters::SourceCounters,
    nfs4::{Nfs4Options, fence::fence},
};
use forebay_vfs::remote::{LookupOptions, LookupTarget, RemoteSource, SourceCalls as _};
use futures_util::future::join_all;

use crate::{
    common::{Lab, eventually},
    nfs4_source::{Bench, Proxy, connect, user, wait_until_up},
};

const OWNER: &str = "a node with many clients";

/// Makes calls until the source, which grants four slots for each, has `wanted` sessions.
async fn grow(bench: &Bench, wanted: usize) {
    look_up_until(bench, || bench.running.as_ref().unwrap().server.sessions.len() >= wanted).await;
}

/// Keeps 64 lookups waiting until `is_done`.
async fn look_up_until(bench: &Bench, is_done: impl Fn() -> bool) {
    let (name, by) = (LookupTarget::Name(bench.root().await, "missing".into()), user(0));
    let client = async |_| {
        while !is_done() {
            // A read-only call fails if the source has just been unreachable.
            let _ = bench.source.lookup_attributes(&by, &name, LookupOptions::default()).await;
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(forebay_fixtures::HANG_TIMEOUT, join_all((0..64).map(client))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_are_added_up_to_the_limit_and_end_with_a_fence_or_a_close() {
    let lab = Lab::default().options(|options| ServerOptions { slots: 4, ..options });
    let running = lab.start().await;
    // The source is distant from the start. One that becomes slower counts as busy.
    let proxy = Proxy::start(running.address);
    proxy.delay(Duration::from_millis(30));
    let source = connect(&proxy, |options| (options.slots, options.owner) = (12, OWNER.into()));
    wait_until_up(&source).await;
    let bench = Bench { lab, running: Some(running), proxy, source };
    let running = bench.running.as_ref().unwrap();
    grow(&bench, 3).await;
    let (root, by) = (bench.root().await, user(0));
    let create = async |number: u32| {
        let name = number.to_string();
        bench.source.create(&by, &root, name.as_bytes(), true, &Default::default()).await.unwrap().created
    };
    // Each is retransmitted in its own session, and so runs once.
    bench.proxy.cut_after(20);
    assert!(join_all((0..64).map(create)).await.into_iter().all(|created| created));
    assert_eq!(running.server.sessions.len(), 3, "twelve slots suffice for twelve calls");

    bench.proxy.stall(true);
    let options = Nfs4Options { reserved_port: false, ..Nfs4Options::new("127.0.0.1", running.address.port(), "", "") };
    fence(options, &[OWNER.into()], Arc::new(SourceCounters::new("fence")), None).await.unwrap();
    assert_eq!(running.server.sessions.len(), 0);
    bench.proxy.stall(false);

    assert!(create(64).await);
    grow(&bench, 3).await;
    let clientid = running.server.clients.lock().expired(0, forebay_server::state::Now(u64::MAX)).pop().unwrap();
    let first = running.server.sessions.with_back_channel(clientid).unwrap().id;
    for added in running.server.sessions.of_client(clientid).iter().filter(|session| session.id != first) {
        running.server.sessions.remove(&added.id);
    }
    // The loss of the added sessions ends the first, as soon as one of them is needed.
    look_up_until(&bench, || running.server.sessions.find(&first).is_err()).await;

    grow(&bench, 3).await;
    bench.source.close().await;
    eventually("all sessions are destroyed", || running.server.sessions.is_empty()).await;
}
