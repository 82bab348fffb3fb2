//! Tests of the NFSv3 source against an in-process server that loses replies, stalls, and changes files concurrently.
#![allow(clippy::result_large_err, reason = "the server's results are those of the wire, attributes included")]

mod encrypted;
mod methods;
mod mounting;
mod ordering;
mod real;
mod recovery;
mod server;
mod tree;

use std::{sync::Arc, time::Duration};

use forebay_fixtures::model::pattern;
use forebay_sources::{
    counters::SourceCounters,
    nfs3::{Nfs3Options, Nfs3Source},
};
use forebay_vfs::{
    ObjectId,
    remote::{Health, LookupOptions, LookupTarget, RemoteSource, SourceCalls as _},
};
use server::Server;

use crate::{common::eventually, nfs4_source::user};

/// The default call timeout of the tests. A call that fails sooner has not waited for it.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A server and a source connected to it.
struct Bench {
    server: Server,
    source: Arc<Nfs3Source>,
}

impl Bench {
    async fn new() -> Self {
        Self::with(|_| (), |_| ()).await
    }

    async fn with(behavior: impl FnOnce(&mut tree::Behavior), change: impl FnOnce(&mut Nfs3Options)) -> Self {
        let server = Server::start().await;
        behavior(&mut server.tree.lock().behavior);
        let source = connect(server.address.port(), change);
        wait_until_up(&source).await;
        Self { server, source }
    }

    async fn root(&self) -> ObjectId {
        self.source.root(&user(0)).await.unwrap().id
    }

    async fn find(&self, dir: ObjectId, name: &str) -> ObjectId {
        let target = LookupTarget::Name(dir, name.as_bytes().to_vec().into());
        self.source.lookup_attributes(&user(0), &target, LookupOptions::default()).await.unwrap().object.unwrap().id
    }
}

fn connect(port: u16, change: impl FnOnce(&mut Nfs3Options)) -> Arc<Nfs3Source> {
    let mut options = Nfs3Options::new("127.0.0.1", "/data");
    (options.port, options.mount_port) = (Some(port), Some(port));
    options.call_timeout = CALL_TIMEOUT;
    options.reserved_port = false;
    change(&mut options);
    Nfs3Source::connect(options, Arc::new(SourceCounters::new("nfs3://x/data")))
}

async fn wait_until_up(source: &Nfs3Source) {
    eventually("the source is up", || source.health() == Health::Up).await;
}
