//! Sources that share a connection, each with its own path.

use std::{
    os::unix::fs::symlink,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_cache::CachedOptions;
use forebay_server::state::Now;
use forebay_sources::{
    budget::{Budget, BudgetMode},
    counters::SourceCounters,
    metered::MeteredSource,
    nfs4::{Nfs4Connection, Nfs4Options, Nfs4Source},
};
use forebay_vfs::{
    SourceError,
    remote::{Health, RemoteSource, SourceCalls as _},
};

use crate::{
    common::{Lab, Running, no_squash},
    nfs4_source::{user, wait_until_up},
};

/// Returns a function that makes a source for a path.
fn connection_to(running: &Running, call_timeout: Duration) -> impl Fn(&str) -> Arc<Nfs4Source> {
    let mut options = Nfs4Options::new("127.0.0.1", running.address.port(), "/", "forebay test");
    (options.call_timeout, options.reserved_port) = (call_timeout, false);
    let counters = |name: &str| Arc::new(SourceCounters::new(name));
    let connection = Nfs4Connection::open(options, Arc::default(), counters(""), None);
    move |path| Nfs4Source::on(connection.clone(), path, counters(path))
}

#[tokio::test]
async fn path_is_resolved_through_symbolic_links() {
    let lab = Lab::default();
    std::fs::create_dir_all(lab.path("real/inner")).unwrap();
    for (name, target) in
        [("relative", "real"), ("absolute", "/data/real"), ("real/up", "../absolute/."), ("loop", "loop")]
    {
        symlink(target, lab.path(name)).unwrap();
    }
    let running = lab.start().await;
    let source = connection_to(&running, Duration::from_secs(10));
    let direct = source("/data/real/inner");
    wait_until_up(&direct).await;
    let expected = direct.root(&user(0)).await.unwrap().id;
    for path in ["/data/relative/inner", "/data/absolute/inner", "/data/real/up/up/inner"] {
        assert_eq!(source(path).root(&user(0)).await.map(|root| root.id), Ok(expected), "{path}");
    }
    assert_eq!(source("/data/loop").root(&user(0)).await.err(), Some(SourceError::Errno(libc::ELOOP)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_export_does_not_mark_its_server_down() {
    let lab = Lab::new(vec![("/hung", no_squash()), ("/well", no_squash())]).cached(CachedOptions::default());
    let running = lab.start().await;
    let source = connection_to(&running, Duration::from_secs(2));
    let (hung, well) = (source("/hung"), source("/well"));
    wait_until_up(&well).await;
    running.upstreams[0].delay_us.store(30_000_000, Ordering::Relaxed);
    assert_eq!(hung.root(&user(0)).await.err(), Some(SourceError::Unavailable));
    assert_eq!(well.health(), Health::Up);
    well.root(&user(0)).await.unwrap();
}

/// After a failover, an ACL can be the first thing that a node itself requests from a source.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_support_is_determined_before_any_other_request() {
    let lab = Lab::default();
    let running = lab.start().await;
    // Unlike a source with a connection of its own, this one sends nothing until it is used.
    let source = connection_to(&running, Duration::from_secs(60))("/data");
    let metered =
        MeteredSource::new(source, Budget::new(BudgetMode::None, None, 0.0), "test", Some(Box::new(|_| None)));
    assert_eq!(metered.acl_model(), None);
    assert_eq!(metered.determine_acl_model().await, Ok(Some(forebay_vfs::acl::AclModel::Nfs4)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unattended_calls_leave_a_source_idle() {
    let lab = Lab::default();
    let running = lab.start().await;
    let source = connection_to(&running, Duration::from_secs(60))("/data");
    let metered = MeteredSource::new(source, Budget::new(BudgetMode::None, None, 0.0), "test", None);
    forebay_sources::metered::unattended(metered.root(&user(0))).await.unwrap();
    assert_eq!(metered.idle_for(), None);
    metered.root(&user(0)).await.unwrap();
    assert!(metered.idle_for().is_some());
}

/// The source learns of the loss only from the reply to its next call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_is_resolved_in_a_new_session_if_the_server_has_dropped_the_old() {
    let lab = Lab::default();
    std::fs::create_dir(lab.path("plain")).unwrap();
    let running = lab.start().await;
    let source_of = connection_to(&running, forebay_fixtures::HANG_TIMEOUT);
    let (source, by) = (source_of("/data"), user(0));
    let root = source.root(&by).await.unwrap().id;
    let drop_session = || {
        let client = running.server.clients.lock().expired(0, Now(u64::MAX)).pop().unwrap();
        running.server.sessions.remove(&running.server.sessions.of_client(client)[0].id);
    };
    drop_session();
    assert_eq!(source.root(&by).await.map(|root| root.id), Ok(root));
    let no_referral = source.referral(&by, &root, b"plain").await.err();
    drop_session();
    assert_eq!(source.referral(&by, &root, b"plain").await.err(), no_referral);
    drop_session();
    assert_eq!(source_of("/data/plain").locate().await.map(|referral| referral.is_some()), Ok(false));
}
