//! The processes of one machine. Each is the node that `forebay serve` assembles.

use std::{sync::Arc, time::Duration};

use forebay_assembly::{Departure, Surroundings};
use forebay_cluster::join::Seeds;
use forebay_fixtures::model::Files;
use forebay_recovery::Request;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    drive::Drive,
    filer::Filer,
    network::{MACHINES, Network},
    node::{self, Node, Setup},
    platform::Simulated,
    sockets::Host,
    source::FILES,
    trace::Trace,
    wire::Wire,
};

const RESTART_TIME: Duration = Duration::from_millis(100);

/// The node of each machine, while it accepts clients.
pub(crate) type Serving = [Option<Arc<Node>>; MACHINES];

/// What all machines share.
pub(crate) struct World {
    pub(crate) network: Arc<Network>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) serving: watch::Sender<Serving>,
    pub(crate) files: Files,
    /// What is written at the filer gets an old mtime, as from `rsync -t`. Otherwise it is young, and nodes hardly cache it.
    pub(crate) dates_back: bool,
    pub(crate) filer: Arc<Filer>,
    /// The parent of the tokens that reset the clients' connections.
    pub(crate) balancer: Mutex<CancellationToken>,
    /// The turn to write each data file.
    pub(crate) writers: [tokio::sync::Mutex<()>; FILES],
}

#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) platform: Arc<Simulated>,
    pub(crate) requests: mpsc::Sender<Request>,
    is_draining: CancellationToken,
}

pub(crate) struct Machine {
    pub(crate) number: usize,
    pub(crate) setup: Setup,
    pub(crate) drive: Arc<Drive>,
    pub(crate) world: Arc<World>,
    pub(crate) process: Mutex<Option<Process>>,
}

impl Machine {
    /// Runs a process, and another whenever it asks for a restart, until one is ended or fails.
    pub(crate) async fn supervise(self: Arc<Self>, seeds: Arc<dyn Seeds>, setup: Setup) -> anyhow::Result<()> {
        loop {
            let World { network, filer, .. } = &*self.world;
            let wire = Wire::new(self.number, network.clone(), self.drive.clone(), filer.plants.bug);
            let (ended, (requests, receiver)) = (wire.port.closed.clone(), mpsc::channel(1));
            let host = Host::new(network, self.number, ended.clone());
            let platform = Arc::new(Simulated::new(wire, self.drive.clone(), seeds.clone(), host));
            let process = self
                .process
                .lock()
                .insert(Process { platform, requests, is_draining: CancellationToken::new() })
                .clone();
            let running = ended.run_until_cancelled(self.run(process, setup.clone(), receiver));
            let Some(error) = running.await else { return Ok(()) };
            self.world.trace.log(format!("machine {}: {error:#}", self.number));
            self.end();
            if !forebay_assembly::is_restart(&error) {
                return Err(error);
            }
        }
    }

    async fn run(&self, process: Process, setup: Setup, requests: mpsc::Receiver<Request>) -> anyhow::Error {
        tokio::time::sleep(RESTART_TIME).await;
        let settings = node::settings(self.number, &self.drive.data_dir, setup);
        let around = Surroundings { platform: process.platform.clone(), fleet: None, status: watch::Sender::default() };
        let node = match forebay_assembly::start(settings, around, requests).await {
            Ok(assembled) => Arc::new(Node::new(assembled, process.platform.wire.clone())),
            Err(error) => return error,
        };
        self.world.trace.log(format!("machine {} serves as node {}", self.number, node.cluster.me.0));
        self.world.serving.send_modify(|serving| serving[self.number] = Some(node.clone()));
        match process.is_draining.run_until_cancelled(node.assembled.until_ended()).await {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Sends new connections elsewhere.
    pub(crate) fn withdraw(&self) -> Option<Arc<Node>> {
        let mut node = None;
        self.world.serving.send_modify(|serving| node = serving[self.number].take());
        node
    }

    /// Drains the node, which must serve. `is_for_good` is as `forebay drain`, and otherwise it is as SIGTERM.
    pub(crate) async fn drain(&self, is_for_good: bool) {
        let (node, process) = self.withdraw().zip(self.process.lock().clone()).expect("all nodes serve");
        process.is_draining.cancel();
        node.assembled.drain(&Departure { is_for_good, ..Departure::default() }).await;
        process.platform.writer.wait().await;
        self.end();
    }

    /// Ends the process at once. It loses what is not durable.
    pub(crate) fn end(&self) {
        let (node, Some(Process { platform, .. })) = (self.withdraw(), self.process.lock().take()) else { return };
        self.world.trace.log(format!("machine {} stops", self.number));
        if let Some(search) = platform.recovery.get().and_then(|recovery| recovery.joining.search.get()) {
            self.drive.note_time(search.metadata.read(|state| state.now_ms));
        }
        platform.wire.port.closed.cancel();
        self.drive.replica.lock().cut_power();
        self.drive.nvme.cut_power();
        // Nothing that its tasks do has an effect any more, but they would slow the run.
        tokio::spawn(async move {
            if let Some(node) = node {
                tokio::join!(
                    node.assembled.tasks.stop(),
                    node.cluster.close(),
                    node.assembled.services.network.close()
                );
            }
            if let Some(search) = platform.recovery.get().and_then(|recovery| recovery.joining.search.get()) {
                search.metadata.close().await;
            }
        });
    }
}
