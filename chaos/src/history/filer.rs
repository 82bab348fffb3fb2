//! The source of a history check: an NFS server over the model volumes, behind a network path that can be slow, hang,
//! lose replies, or deliver requests long after their sender has gone.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use forebay_meta::{MetadataStore, state::Identity};
use forebay_node::{
    admin::metrics::NfsMetrics,
    files::{Export, ExportOptions, Squash},
    front::listener,
    server::{Server, ServerOptions},
    source::volume::Volume,
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::Runtime,
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    exports::{NFS3_PORT, NFS4_PORT, Share},
    volume::ModelVolume,
};
use crate::lab::namespace;

/// The path forwards at most this much per delay and connection.
const SEGMENT_BYTES: usize = 256 << 10;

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

/// One run of the server. Its connections end with it.
#[derive(Clone, Debug)]
struct Incarnation {
    address: SocketAddr,
    shutdown: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Filer {
    pub(super) path: watch::Sender<Path>,
    volumes: Vec<Arc<ModelVolume>>,
    store: MetadataStore,
    current: Arc<Mutex<Option<Incarnation>>>,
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
        let filer = Self { path: watch::Sender::default(), volumes, store, current: Arc::default(), runtime };
        filer.restart()?;
        for port in [NFS4_PORT, NFS3_PORT] {
            let listener = filer.runtime.spawn(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)));
            let listener = filer.runtime.block_on(listener)?.context("the filer cannot listen")?;
            filer.runtime.spawn(accept(listener, port == NFS4_PORT, filer.current.clone(), filer.path.subscribe()));
        }
        Ok(filer)
    }

    /// Replaces the server by one that has no sessions and no cached replies.
    pub(super) fn restart(&self) -> Result<()> {
        if let Some(old) = self.current.lock().take() {
            old.shutdown.cancel();
        }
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
            let server = Arc::new(Server::start(exports, store, options, Arc::new(NfsMetrics::new())).await?);
            let socket = listener::bind((Ipv4Addr::LOCALHOST, 0).into())?;
            let incarnation = Incarnation { address: socket.local_addr()?, shutdown: CancellationToken::new() };
            tokio::spawn(listener::serve(server.clone(), socket, incarnation.shutdown.clone()));
            tokio::spawn(incarnation.shutdown.clone().run_until_cancelled_owned(async move {
                loop {
                    sleep(Duration::from_millis(200)).await;
                    server.tick().await;
                }
            }));
            anyhow::Ok(incarnation)
        };
        let incarnation = self.runtime.block_on(self.runtime.spawn(start))??;
        *self.current.lock() = Some(incarnation);
        Ok(())
    }
}

async fn accept(
    listener: TcpListener,
    is_nfs4: bool,
    current: Arc<Mutex<Option<Incarnation>>>,
    path: watch::Receiver<Path>,
) {
    while let Ok((node, address)) = listener.accept().await {
        let Some(Incarnation { address: server, shutdown }) = current.lock().clone() else { continue };
        let delayable = is_nfs4.then_some(address.ip());
        tokio::spawn(shutdown.run_until_cancelled_owned(forward(node, server, delayable, path.clone())));
    }
}

async fn forward(
    node: TcpStream,
    server: SocketAddr,
    delayable: Option<IpAddr>,
    path: watch::Receiver<Path>,
) -> io::Result<()> {
    let server = TcpStream::connect(server).await?;
    node.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_node, to_node), (from_server, to_server)) = (node.into_split(), server.into_split());
    let blocks_requests = |path: &Path| path.blocks_requests || delayable.is_some() && path.delayed_node == delayable;
    tokio::join!(
        pump(from_node, to_server, path.clone(), blocks_requests),
        pump(from_server, to_node, path, |path| path.blocks_replies)
    );
    Ok(())
}

/// Forwards one direction. Data already read is delivered even if the sender disconnects.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut path: watch::Receiver<Path>,
    is_blocked: impl Fn(&Path) -> bool,
) {
    let (sender, mut segments) = mpsc::unbounded_channel();
    let receive = async move {
        loop {
            let mut segment = Vec::with_capacity(SEGMENT_BYTES);
            if from.read_buf(&mut segment).await.unwrap_or(0) == 0 || sender.send(segment).is_err() {
                return;
            }
        }
    };
    let deliver = async move {
        while let Some(mut segment) = segments.recv().await {
            let delay = path.borrow().delay;
            sleep(delay).await;
            while segment.len() < SEGMENT_BYTES
                && let Ok(more) = segments.try_recv()
            {
                segment.extend(more);
            }
            if path.wait_for(|path| !is_blocked(path)).await.is_err() || to.write_all(&segment).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(receive, deliver);
}
