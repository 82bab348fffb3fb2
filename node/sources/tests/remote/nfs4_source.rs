//! The NFSv4 source against a server in this process, through a proxy that delays, cuts, stalls and counts.

mod contention;
mod copy;
mod methods;
mod opens;
mod paths;
mod proxy;
mod real;
mod recovery;
mod sessions;
mod slow;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use forebay_fixtures::Running;
use forebay_server::server::Security;
use forebay_sources::{
    counters::SourceCounters,
    nfs4::{Nfs4Options, Nfs4Source},
};
use forebay_vfs::{
    Credentials, ObjectId,
    remote::{Health, LookupOptions, LookupTarget, Purpose, RemoteSource, RequestContext, SourceCalls as _},
};

use proxy::Proxy;

use crate::common::{Lab, authority::Authority, eventually};

/// The default call timeout of the tests. A call that fails sooner has not waited for it.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A server, a proxy in front of it, and the NFSv4 source as its client.
struct Bench {
    lab: Lab,
    running: Option<Running>,
    proxy: Proxy,
    source: Arc<Nfs4Source>,
}

impl Bench {
    async fn new() -> Self {
        Self::with(Lab::default(), |_| ()).await
    }

    async fn with(lab: Lab, change: impl FnOnce(&mut Nfs4Options)) -> Self {
        let running = lab.start().await;
        let proxy = Proxy::start(running.address);
        let source = connect(&proxy, change);
        wait_until_up(&source).await;
        Self { lab, running: Some(running), proxy, source }
    }

    /// Restarts the server with its persistent state.
    async fn restart(&mut self) {
        self.proxy.refuse(true);
        self.proxy.cut();
        self.running.take().unwrap().stop().await;
        let running = self.lab.start().await;
        self.proxy.set_target(running.address);
        self.running = Some(running);
    }

    async fn root(&self) -> ObjectId {
        self.source.root(&user(0)).await.unwrap().id
    }

    async fn find(&self, by: &RequestContext, dir: ObjectId, name: &str) -> ObjectId {
        let target = LookupTarget::Name(dir, name.as_bytes().to_vec().into());
        self.source.lookup_attributes(by, &target, LookupOptions::default()).await.unwrap().object.unwrap().id
    }
}

fn connect(proxy: &Proxy, change: impl FnOnce(&mut Nfs4Options)) -> Arc<Nfs4Source> {
    connect_to(proxy.address, change)
}

fn connect_to(address: SocketAddr, change: impl FnOnce(&mut Nfs4Options)) -> Arc<Nfs4Source> {
    let mut options = Nfs4Options::new("127.0.0.1", address.port(), "/data", "forebay test nfs://x/data");
    options.call_timeout = CALL_TIMEOUT;
    options.reserved_port = false;
    change(&mut options);
    Nfs4Source::connect(options, Arc::new(SourceCounters::new("nfs://x/data")))
}

/// The context of a client request by `uid`.
pub fn user(uid: u32) -> RequestContext {
    RequestContext { user: Credentials::new(uid, uid, []), purpose: Purpose::Client }
}

async fn wait_until_up(source: &Nfs4Source) {
    eventually("the source is up", || source.health() == Health::Up).await;
}

/// A server that requires TLS.
pub async fn start_with_tls(lab: &Lab, authority: &Authority) -> Running {
    let encryption = Some(forebay_config::encryption::for_clients(&authority.files("127.0.0.1", true)).unwrap());
    lab.start_secure(|_| Security { encryption, ..Security::default() }).await
}

/// RFC 9289: a source may refuse unencrypted connections.
#[tokio::test]
async fn source_that_requires_tls_is_accessed_over_tls() {
    let (lab, authority) = (Lab::default(), Authority::new());
    std::fs::write(lab.path("file"), "content").unwrap();
    let running = start_with_tls(&lab, &authority).await;
    let (clear, other_ca) = (connect_to(running.address, |_| ()), Authority::new().client(None));
    let distrusting = connect_to(running.address, |options| options.encrypts = Some(other_ca));
    let source = connect_to(running.address, |options| options.encrypts = Some(authority.client(None)));
    wait_until_up(&source).await;
    let root = source.root(&user(0)).await.unwrap().id;
    let target = LookupTarget::Name(root, b"file".to_vec().into());
    let found = source.lookup_attributes(&user(0), &target, LookupOptions::default()).await.unwrap();
    assert!(found.object.is_ok());
    assert_ne!(clear.health(), Health::Up);
    assert_ne!(distrusting.health(), Health::Up);
}
