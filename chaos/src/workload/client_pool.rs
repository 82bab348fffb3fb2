//! Runs hundreds of light clients in one process, each with its own address in a cluster's network.
//!
//! The client threads run in the clients' namespace. Operations in flight at shutdown are recorded as unknown.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use rustls::ClientConfig;
use tokio::{runtime::Runtime, task::JoinSet};

use super::{ConnectOptions, append::Log, client::Client, closed_files::ClosedFiles, corpus::Corpus, locks, names};
use crate::{
    lab::{
        cluster::{Cluster, light_address},
        namespace,
    },
    random::Random,
    record::Recorder,
};

#[derive(Clone, Debug)]
pub struct Options {
    pub clients: u16,
    /// Mean pause between a client's operations.
    pub pause: Duration,
    /// Number of files in the corpus.
    pub files: u32,
    pub changing: u32,
    pub lease: Duration,
    /// The TLS configuration, if clients use TLS.
    pub tls: Option<Arc<ClientConfig>>,
}

/// The running light clients.
#[derive(Debug)]
pub struct ClientPool {
    // Declared first, so that the tasks are dropped before what they use.
    tasks: JoinSet<()>,
    logs: Vec<Arc<Log>>,
    pub corpus: Arc<Corpus>,
    closed_files: Arc<ClosedFiles>,
    recorder: Arc<Recorder>,
    runtime: Runtime,
}

/// Number of clients that rewrite the corpus, each in its own files.
const WRITERS: u16 = 2;
/// One client in this many ignores layout recalls.
const IGNORE_RECALLS_EVERY: u16 = 20;

/// How the light client of this number connects: as root, and without TLS.
pub fn connect_options(cluster: &Cluster<'_>, number: u16, lease: Duration) -> ConnectOptions {
    ConnectOptions {
        server: cluster.frontend(number),
        local_address: light_address(number),
        user: 0,
        timeout: Duration::from_secs(60),
        max_backoff: lease / 2,
        tls: None,
    }
}

impl ClientPool {
    /// Creates the corpus and starts the clients, staggered over one second.
    ///
    /// # Errors
    /// Fails if files or threads cannot be created.
    pub fn start(cluster: &Cluster<'_>, options: Options, seed: u64, recorder: Arc<Recorder>) -> Result<Self> {
        let corpus = Arc::new(Corpus::create(&cluster.tree(), options.files, options.changing)?);
        std::fs::create_dir_all(cluster.tree().join("logs"))?;
        let namespace = cluster.client_namespace().to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || namespace::enter(&namespace).expect("the cluster outlives its clients"))
            .build()
            .context("threads for clients")?;
        let mut pool =
            Self { tasks: JoinSet::new(), logs: Vec::new(), corpus, closed_files: Arc::default(), recorder, runtime };
        for number in 0..options.clients {
            pool.spawn_client(cluster, &options, number, seed);
        }
        Ok(pool)
    }

    fn spawn_client(&mut self, cluster: &Cluster<'_>, options: &Options, number: u16, seed: u64) {
        let connect_options =
            ConnectOptions { tls: options.tls.clone(), ..connect_options(cluster, number, options.lease) };
        let (lease, clients) = (options.lease, options.clients);
        let (recorder, corpus, pause) = (self.recorder.clone(), self.corpus.clone(), options.pause);
        let (log, closed_files) = (Arc::new(Log::new(number)), self.closed_files.clone());
        // Of every ten clients, six read (one under delegations, three through pNFS), two append, one locks, and one
        // either churns names or writes under delegations. The first `WRITERS` clients rewrite the corpus instead.
        let role = if number < WRITERS { 10 } else { number % 10 };
        if matches!(role, 6 | 7) {
            self.logs.push(log.clone());
        }
        let delay = Duration::from_millis(u64::from(number) * 1000 / u64::from(clients));
        let work = async move {
            tokio::time::sleep(delay).await;
            let client = Client::mount_with(
                number,
                connect_options.clone(),
                lease,
                recorder,
                number % IGNORE_RECALLS_EVERY == 3,
            )
            .await;
            let random = Random::new(seed, u64::from(number));
            match role {
                0 => corpus.read_delegated(client, random, pause).await,
                1 | 2 => corpus.read(client, random, pause).await,
                3..=5 => corpus.read_pnfs(client, connect_options, random, pause).await,
                6 | 7 => log.append(client, random, pause).await,
                8 => locks::contend(client, random, pause).await,
                9 if number % 20 == 9 => names::churn(client, random, pause).await,
                9 => closed_files.create_and_read(client, random, pause).await,
                _ => corpus.rewrite(client, random, (number.into(), WRITERS.into()), pause * 4).await,
            }
        };
        self.spawn(work);
    }

    /// Runs a further workload in the clients' namespace, until the pool is shut down.
    pub fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(work, self.runtime.handle());
    }

    /// Waits until every client has completed another operation. Returns those that have not within `timeout`.
    pub fn hung_clients(&self, clients: u16, timeout: Duration) -> Vec<u16> {
        let (start_us, started) = (self.recorder.now_us(), Instant::now());
        loop {
            let mut has_replied = vec![false; clients.into()];
            self.recorder.with_record(|record| {
                let since = record.operations.iter().rev().take_while(|op| op.start_us + op.latency_us >= start_us);
                since.for_each(|op| has_replied[usize::from(op.client)] = true);
            });
            let hung: Vec<u16> = (0..clients).filter(|client| !has_replied[usize::from(*client)]).collect();
            if hung.is_empty() || started.elapsed() > timeout {
                return hung;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Stops all clients and verifies their append logs against the source.
    pub fn shutdown(mut self, tree: &Path) {
        self.runtime.block_on(self.tasks.shutdown());
        let ledgers: Vec<_> = self.logs.iter().map(|log| log.audit(tree)).collect();
        self.recorder.with_record(|record| record.ledgers.extend(ledgers));
        // Cancel the remaining lease renewal tasks.
        self.runtime.shutdown_timeout(Duration::from_secs(1));
    }
}
