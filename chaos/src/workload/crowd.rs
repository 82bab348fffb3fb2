//! Runs hundreds of light clients in one process, each with its own address in a fleet's network.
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

use super::{Way, ahead::Made, append::Log, client::Client, corpus::Corpus, locks, names};
use crate::{
    lab::{
        fleet::{Fleet, light_address},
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
    pub encrypts: Option<Arc<ClientConfig>>,
}

/// The running light clients.
#[derive(Debug)]
pub struct Crowd {
    // Declared first, so that the tasks are dropped before what they use.
    tasks: JoinSet<()>,
    logs: Vec<Arc<Log>>,
    pub corpus: Arc<Corpus>,
    made: Arc<Made>,
    recorder: Arc<Recorder>,
    runtime: Runtime,
}

/// Number of clients that rewrite the corpus, each in its own files.
const WRITERS: u16 = 2;
/// One client in this many ignores layout recalls.
const DEAF: u16 = 20;

impl Crowd {
    /// Creates the corpus and starts the clients, staggered over one second.
    ///
    /// # Errors
    /// Fails if files or threads cannot be created.
    pub fn gather(fleet: &Fleet<'_>, options: Options, seed: u64, recorder: Arc<Recorder>) -> Result<Self> {
        let corpus = Arc::new(Corpus::create(&fleet.tree(), options.files, options.changing)?);
        std::fs::create_dir_all(fleet.tree().join("logs"))?;
        let namespace = fleet.clients().to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || namespace::enter(&namespace).expect("the fleet outlives its clients"))
            .build()
            .context("threads for clients")?;
        let mut crowd =
            Self { tasks: JoinSet::new(), logs: Vec::new(), corpus, made: Arc::default(), recorder, runtime };
        for number in 0..options.clients {
            crowd.let_in(fleet, &options, number, seed);
        }
        Ok(crowd)
    }

    fn let_in(&mut self, fleet: &Fleet<'_>, options: &Options, number: u16, seed: u64) {
        let way = Way {
            server: fleet.entrance(),
            own: light_address(number),
            patience: Duration::from_secs(60),
            longest_pause: options.lease / 2,
            encrypts: options.encrypts.clone(),
        };
        let (lease, clients) = (options.lease, options.clients);
        let (recorder, corpus, pause) = (self.recorder.clone(), self.corpus.clone(), options.pause);
        let (log, made) = (Arc::new(Log::new(number)), self.made.clone());
        // Of every ten clients, six read (one under delegations, three through pNFS), two append, one locks, and one
        // either churns names or writes under delegations. The first `WRITERS` clients rewrite the corpus instead.
        let role = if number < WRITERS { 10 } else { number % 10 };
        if matches!(role, 6 | 7) {
            self.logs.push(log.clone());
        }
        let late = Duration::from_millis(u64::from(number) * 1000 / u64::from(clients));
        let work = async move {
            tokio::time::sleep(late).await;
            let client = Client::mount_as(number, way.clone(), lease, recorder, number % DEAF == 3).await;
            let random = Random::new(seed, u64::from(number));
            match role {
                0 => corpus.keep(client, random, pause).await,
                1 | 2 => corpus.read(client, random, pause).await,
                3..=5 => corpus.read_straight(client, way, random, pause).await,
                6 | 7 => log.append(client, random, pause).await,
                8 => locks::contend(client, random, pause).await,
                9 if number % 20 == 9 => names::churn(client, random, pause).await,
                9 => made.make_and_read(client, random, pause).await,
                _ => corpus.rewrite(client, random, (number.into(), WRITERS.into()), pause * 4).await,
            }
        };
        self.tasks.spawn_on(work, self.runtime.handle());
    }

    /// Waits until every client has completed another operation. Returns those that have not within `limit`.
    pub fn silent(&self, clients: u16, limit: Duration) -> Vec<u16> {
        let (asked_us, asked) = (self.recorder.now_us(), Instant::now());
        loop {
            let mut is_heard = vec![false; clients.into()];
            self.recorder.note(|record| {
                let since = record.operations.iter().rev().take_while(|one| one.begun_us + one.took_us >= asked_us);
                since.for_each(|one| is_heard[usize::from(one.client)] = true);
            });
            let silent: Vec<u16> = (0..clients).filter(|client| !is_heard[usize::from(*client)]).collect();
            if silent.is_empty() || asked.elapsed() > limit {
                return silent;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Stops all clients and verifies their append logs against the source.
    pub fn disperse(mut self, tree: &Path) {
        self.runtime.block_on(self.tasks.shutdown());
        let ledgers: Vec<_> = self.logs.iter().map(|log| log.audit(tree)).collect();
        self.recorder.note(|record| record.ledgers.extend(ledgers));
        // Cancel the remaining lease renewal tasks.
        self.runtime.shutdown_timeout(Duration::from_secs(1));
    }
}
