//! The processes of one machine: each settles its claims, joins, serves and may restart, as `forebay serve` does.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use forebay_cluster::join::Seeds;
use forebay_fixtures::{model::Files, upstream::Upstream};
use forebay_meta::backup::Seed;
use forebay_recovery::{Environment, Place, Recovery, Request, Restart, backup::RecoveryKey};
use forebay_vfs::remote::RemoteSource;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::{
    drive::{self, Drive, NAME},
    network::{MACHINES, Network},
    node::{self, EXPORT, Node, Settings},
    trace::Trace,
    wire::Wire,
};

const SOURCE_LATENCY_US: u64 = 5_000;
const RESTART_TIME: Duration = Duration::from_millis(100);
/// Longer than any client holds the lock.
const GRACE: Duration = Duration::from_secs(2);

/// The node of each machine, while it accepts clients.
pub(crate) type Serving = [Option<Arc<Node>>; MACHINES];

/// What all machines share.
pub(crate) struct World {
    pub(crate) network: Arc<Network>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) serving: watch::Sender<Serving>,
    pub(crate) files: Files,
}

/// A process's paths to the source: that of its cache, and those that recovery opens and closes.
pub(crate) struct Paths {
    files: Files,
    pub(crate) main: Arc<Upstream>,
    others: Mutex<Vec<Arc<Upstream>>>,
}

impl std::fmt::Debug for Paths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Paths")
    }
}

fn connect(files: &Files) -> Arc<Upstream> {
    let source = Upstream::new(files.0.clone());
    source.delay_us.store(SOURCE_LATENCY_US, Ordering::Relaxed);
    source
}

impl Paths {
    pub(crate) fn cut(&self, is_cut: bool) {
        self.others.lock().iter().chain([&self.main]).for_each(|source| source.down.store(is_cut, Ordering::Relaxed));
    }
}

#[async_trait]
impl Environment for Paths {
    async fn connect(&self, _url: &str) -> io::Result<Arc<dyn RemoteSource>> {
        let source = connect(&self.files);
        source.down.store(self.main.down.load(Ordering::Relaxed), Ordering::Relaxed);
        self.others.lock().push(source.clone());
        Ok(source)
    }

    fn seed(&self) -> Seed {
        drive::seed
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) wire: Wire,
    pub(crate) paths: Arc<Paths>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) requests: mpsc::Sender<Request>,
}

pub(crate) struct Machine {
    pub(crate) number: usize,
    pub(crate) may_vote: bool,
    pub(crate) drive: Arc<Drive>,
    pub(crate) world: Arc<World>,
    pub(crate) process: Mutex<Option<Process>>,
}

impl Machine {
    /// Runs a process, and another whenever it asks for a restart, until one is ended.
    pub(crate) async fn supervise(self: Arc<Self>, seeds: Arc<dyn Seeds>, key: Option<RecoveryKey>) {
        loop {
            let process = self.spawn(key.clone());
            let settings =
                Settings { may_vote: self.may_vote, seeds: process.recovery.guard(seeds.clone()), key: key.clone() };
            let ended = process.wire.port.closed.clone();
            let Some(restart) = ended.run_until_cancelled(self.run(&process, settings)).await else { return };
            self.world.trace.log(format!("machine {}: {restart}", self.number));
            self.end();
        }
    }

    fn spawn(&self, key: Option<RecoveryKey>) -> Process {
        let World { network, files, .. } = &*self.world;
        let paths = Arc::new(Paths { files: files.clone(), main: connect(files), others: Mutex::default() });
        let (home, places) = ((NAME.into(), self.drive.data_dir.clone()), vec![Place::export(EXPORT.1.into())]);
        let (requests, receiver) = mpsc::channel(1);
        let recovery = Recovery::new(home, key, (places, paths.clone()), GRACE, receiver);
        let wire = Wire::new(self.number, network.clone(), self.drive.clone());
        self.process.lock().insert(Process { wire, paths, recovery, requests }).clone()
    }

    async fn run(&self, process: &Process, settings: Settings) -> Restart {
        tokio::time::sleep(RESTART_TIME).await;
        let recovery = &process.recovery;
        recovery.settle(&watch::Sender::default()).await.expect("the data directory is intact");
        self.drive.provide_key().expect("the directory is the run's own");
        let joining = node::join(&process.wire, self.drive.data_dir.clone(), &settings, &recovery.joining);
        let cluster = tokio::select! {
            cluster = joining => cluster,
            restart = recovery.watch() => return restart,
        };
        let node = Node::start(process.wire.clone(), process.paths.main.clone(), cluster, settings.key);
        self.world.trace.log(format!("machine {} serves as node {}", self.number, node.cluster.me.0));
        let is_draining = node.is_draining.clone();
        self.world.serving.send_modify(|serving| serving[self.number] = Some(Arc::new(node)));
        match is_draining.run_until_cancelled(recovery.watch()).await {
            Some(restart) => restart,
            None => std::future::pending().await,
        }
    }

    /// Sends the clients of the node elsewhere.
    pub(crate) fn withdraw(&self) -> Option<Arc<Node>> {
        let mut node = None;
        self.world.serving.send_modify(|serving| node = serving[self.number].take());
        node
    }

    /// Drains the node, which must serve.
    pub(crate) async fn drain(&self) {
        let (node, process) = self.withdraw().zip(self.process.lock().clone()).expect("all nodes serve");
        node.leave().await;
        if node.cluster.is_last() {
            process.recovery.write_final_backup().await;
        }
        self.end();
    }

    /// Ends the process at once. It loses what is not durable.
    pub(crate) fn end(&self) {
        let (node, Some(process)) = (self.withdraw(), self.process.lock().take()) else { return };
        self.world.trace.log(format!("machine {} stops", self.number));
        process.wire.port.closed.cancel();
        process.paths.cut(true);
        self.drive.replica.lock().cut_power();
        tokio::spawn(async move {
            if let Some(node) = node {
                node.cluster.close().await;
            }
            if let Some(search) = process.recovery.joining.search.get() {
                search.metadata.close().await;
            }
        });
    }
}
