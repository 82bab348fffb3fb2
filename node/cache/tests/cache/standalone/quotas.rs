//! The space limits of write delegations.

use std::time::Duration;

use forebay_cache::CachedOptions;
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::{
    Lab, apply, done,
    holder::{Holder, OnRecall},
    no_squash,
    ops::*,
    status,
};
use forebay_proto::nfs4::{
    Stateid, Status,
    callback::CallbackOp,
    open::ACCESS_BOTH,
    ops::open::{OpenDelegation, SpaceLimit},
};
use forebay_server::files::{Delegations, ExportOptions};

fn lab() -> Lab {
    Lab::new(vec![("/data", ExportOptions { delegations: Delegations::On, ..no_squash() })])
        .in_memory()
        .cached(CachedOptions::default())
}

async fn delegation(session: &Session, name: &str) -> (Stateid, u64) {
    match value!(done(session, at_then("data", [create("o", name, ACCESS_BOTH)])).await, Open).delegation {
        OpenDelegation::Write(delegation) => match delegation.space_limit {
            SpaceLimit::Size(limit) => (delegation.stateid, limit),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

#[apply(in_virtual_time)]
async fn space_limit_is_granted_only_within_known_quota() {
    for (quota, expected) in [(None, 0), (Some(2 << 20), 0), (Some(1 << 30), 256 << 10)] {
        let lab = lab();
        let running = lab.start().await;
        *running.upstreams[0].quota.lock().unwrap() = quota;
        let holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
        assert_eq!(delegation(&holder.session, "file").await.1, expected, "{quota:?}");
    }
}

#[apply(in_virtual_time)]
async fn exceeded_quota_recalls_write_delegations_and_zeroes_space_limit() {
    let lab = lab();
    let running = lab.start().await;
    let mut holder = Holder::connect(running.options("a", 0), OnRecall::Return, None).await;
    let (stateid, limit) = delegation(&holder.session, "first").await;
    assert!(limit > 0);
    *running.upstreams[0].quota.lock().unwrap() = Some(0);
    assert_eq!(status(&holder.session, at_then("data/first", [write(stateid, 0, "x")])).await, Status::Dquot);
    let callback = tokio::time::timeout(Duration::from_secs(5), holder.callbacks.recv()).await;
    assert!(matches!(&callback, Ok(Some(CallbackOp::Recall(args))) if args.stateid == stateid), "{callback:?}");
    assert_eq!(delegation(&holder.session, "second").await.1, 0);
}

/// An idle client whose connection was closed makes no call until it renews its lease.
#[apply(in_virtual_time)]
async fn holder_of_buffered_data_has_its_whole_lease_to_reconnect() {
    let lease = Duration::from_secs(6);
    let lab = lab().lease(lease);
    let running = lab.start().await;
    *running.upstreams[0].quota.lock().unwrap() = Some(1 << 30);
    let holder = Session::open(&SessionOptions { is_called: true, ..running.options("a", 0) }).await.unwrap();
    assert!(delegation(&holder, "file").await.1 > 0);
    drop(holder);
    let (other, began) = (running.client("b").await, std::time::Instant::now());
    forebay_fixtures::run_retrying(&other, || at_then("data/file", [read(Stateid::ANONYMOUS, 0, 1)])).await;
    assert!(began.elapsed() > lease * 3 / 4, "revoked after {:?}", began.elapsed());
}
