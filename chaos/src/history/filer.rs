//! The source of a history check: an NFS server over the model volumes, behind a network path that can be slow, hang,
//! lose replies, or deliver requests long after their sender has gone.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use forebay_fixtures::{
    link::{Link, Shape},
    model::ModelVolume,
};
use forebay_meta::{MetadataStore, state::Identity};
use forebay_server::{
    files::{Export, ExportOptions, Squash},
    front::listener,
    server::{Server, ServerOptions},
};
use forebay_vfs::volume::Volume;
use parking_lot::Mutex;
use tokio::{runtime::Runtime, time::sleep};
use tokio_util::sync::CancellationToken;

use super::exports::{NFS3_PORT, NFS4_PORT, Share};
use crate::lab::namespace;

/// The state of the network path.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Path {
    pub(super) delay: Duration,
    pub(super) blocks_requests: bool,
    pub(super) blocks_replies: bool,
    /// This node's NFSv4 requests are delayed, and delivered even if it resets its connections meanwhile. NFSv3 has no
    /// fencing (see `docs/consistency.md`), so its requests are subject to ordinary partitions only.
    pub(super) delayed_node: Option<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Filer {
    /// For NFSv4 and NFSv3.
    links: [Link; 2],
    volumes: Vec<Arc<ModelVolume>>,
    store: MetadataStore,
    /// Ends the current run of the server.
    shutdown: Mutex<CancellationToken>,
    /// One thread, so that a task on it never runs in the middle of a COMPOUND.
    pub(super) runtime: Runtime,
}

impl Filer {
    /// Serves one volume for each [`Share`] in a network namespace.
    pub(super) fn start(namespace: &str, volumes: Vec<Arc<ModelVolume>>) -> Result<Self> {
        let namespace = namespace.to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || namespace::enter(&namespace).expect("the network outlives the filer"))
            .build()?;
        let store = MetadataStore::in_memory(Identity { cluster: "filer".into(), handle_key: [7; 16] });
        let link = |port| runtime.spawn(async move { Link::at((Ipv4Addr::UNSPECIFIED, port).into(), &[]) });
        let links = [runtime.block_on(link(NFS4_PORT))??, runtime.block_on(link(NFS3_PORT))??];
        let filer = Self { links, volumes, store, shutdown: Mutex::default(), runtime };
        filer.restart()?;
        Ok(filer)
    }

    pub(super) fn set_path(&self, path: Path) {
        for (link, blocked_client) in self.links.iter().zip([path.delayed_node, None]) {
            let shape = Shape { delay: path.delay, ..Shape::default() };
            link.shape(|calls, replies| {
                *calls = Shape { is_blocked: path.blocks_requests, blocked_client, ..shape };
                *replies = Shape { is_blocked: path.blocks_replies, ..shape };
            });
        }
    }

    /// Replaces the server by one that has no sessions and no cached replies.
    pub(super) fn restart(&self) -> Result<()> {
        for link in &self.links {
            link.set_servers(&[]);
            link.cut();
        }
        let shutdown = CancellationToken::new();
        std::mem::replace(&mut *self.shutdown.lock(), shutdown.clone()).cancel();
        let export = |(share, volume): (&Share, &Arc<ModelVolume>)| {
            let options = ExportOptions { squash: Squash::None, sync: false, ..ExportOptions::default() };
            Export::new(
                share.path().into(),
                format!("model:{}", share.path()),
                options,
                volume.clone() as Arc<dyn Volume>,
            )
        };
        let (exports, store) = (Share::ALL.iter().zip(&self.volumes).map(export).collect(), self.store.clone());
        let start = async move {
            let options = ServerOptions { grace: Duration::from_secs(1), ..ServerOptions::default() };
            let home = Server::begin_epoch(&store).await?;
            let server = Server::standalone(exports, store, home, options, Default::default())?;
            let socket = listener::bind((Ipv4Addr::LOCALHOST, 0).into())?;
            let address = socket.local_addr()?;
            tokio::spawn(listener::serve(server.clone(), socket, shutdown.clone()));
            tokio::spawn(shutdown.run_until_cancelled_owned(async move {
                loop {
                    sleep(Duration::from_millis(200)).await;
                    server.tick().await;
                }
            }));
            anyhow::Ok(address)
        };
        let address = self.runtime.block_on(self.runtime.spawn(start))??;
        self.links.iter().for_each(|link| link.set_servers(&[address]));
        Ok(())
    }
}
