//! Mounts of servers that are slow or unusual.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_fixtures::{apply, virtual_time::pace};
use forebay_proto::nfs3::{
    Null, Procedure, acl,
    mount::{Mnt, Umnt},
};
use forebay_sources::nfs3::Nfs3Source;
use forebay_vfs::remote::{LookupOptions, LookupTarget, RemoteSource, SourceCalls as _};

use crate::{
    common::eventually,
    nfs3_source::{
        connect,
        server::{Knobs, Server},
        user,
    },
};

async fn start(timeout_seconds: u64, configure: impl FnOnce(&mut Knobs)) -> (Server, Arc<Nfs3Source>) {
    let server = Server::start().await;
    configure(&mut server.knobs.lock());
    let source = connect(server.address.port(), |it| it.call_timeout = Duration::from_secs(timeout_seconds));
    (server, source)
}

fn delay<P: Procedure>(knobs: &mut Knobs, seconds: u64) {
    knobs.delays.insert((P::PROGRAM, P::NUMBER), Duration::from_secs(seconds));
}

async fn wait_until_mounted(source: &Nfs3Source, case: &str) {
    let began = Instant::now();
    while let Err(error) = source.root(&user(0)).await {
        assert!(began.elapsed().as_secs() < 30, "{case}: {error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// `mountd` may wait for a name server, or for the mounts of hundreds of other machines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_mount_service_is_mounted_with_any_timeout() {
    let mount = async |seconds, timeout| {
        let (_server, source) = start(timeout, |knobs| delay::<Mnt>(knobs, seconds)).await;
        wait_until_mounted(&source, &format!("MNT takes {seconds} s, timeout={timeout}s")).await;
    };
    tokio::join!(mount(6, 10), mount(3, 1));
}

/// A source that wrongly appears to have no ACLs makes `cp -a` drop them without an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_support_is_detected_despite_slow_and_lost_replies() {
    let has_acls = async |seconds, ignored_calls| {
        let configure = |knobs: &mut Knobs| {
            delay::<Null>(knobs, seconds);
            delay::<acl::Null>(knobs, seconds);
            knobs.ignored_acl_calls = ignored_calls;
        };
        let (_server, source) = start(3, configure).await;
        wait_until_mounted(&source, &format!("replies take {seconds} s, ignored calls: {ignored_calls:?}")).await;
        source.acl_model().is_some()
    };
    let (slow, lost, ignored, absent) =
        tokio::join!(has_acls(2, Some(0)), has_acls(0, Some(1)), has_acls(0, Some(usize::MAX)), has_acls(2, None));
    assert_eq!((slow, lost, ignored, absent), (true, true, false, false));
}

#[apply(in_virtual_time)]
async fn unanswered_umnt_does_not_hold_up_the_mount() {
    tokio::spawn(pace());
    let (_server, source) = start(60, |knobs| delay::<Umnt>(knobs, 3600)).await;
    tokio::time::timeout(Duration::from_secs(4), wait_until_mounted(&source, "UMNT")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_invalidates_filehandles_at_umnt_is_mounted_again() {
    let (server, source) = start(3, |knobs| knobs.unmount_invalidates = true).await;
    wait_until_mounted(&source, "the first mount").await;
    eventually("UMNT has arrived", || server.knobs.lock().unmounts == 1).await;
    let root = LookupTarget::Object(source.root(&user(0)).await.unwrap().id);
    source.lookup_attributes(&user(0), &root, LookupOptions::default()).await.unwrap().object.unwrap();
    let knobs = server.knobs.lock();
    assert_eq!((knobs.mounts, knobs.unmounts), (2, 1));
}
