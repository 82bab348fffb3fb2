//! Runs one measurement: a workload on several connections to a server or cluster for a fixed time.
//!
//! Each connection has its own thread, and all start together.

use std::{
    net::SocketAddr,
    sync::mpsc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use hdrhistogram::Histogram;

use crate::{
    client::{Client, MINOR_VERSION},
    engine::{Engine, Tally, Until},
    process::process_cpu,
    wire::{Calls, Head, Input},
    works::{self, Kind, Setup, Work},
};

/// Receive buffer size, chosen to fit in the L2 cache with the rest of the working set.
const RECEIVE: usize = 256 << 10;

#[derive(Clone, Debug)]
pub struct Plan {
    /// The server's addresses. Connections are assigned to them round-robin.
    pub servers: Vec<SocketAddr>,
    /// The file or directory.
    pub path: String,
    pub work: Kind,
    /// Connections, each with a thread of its own.
    pub connections: u32,
    /// Whether all connections share one session, as with Linux's `nconnect`. Otherwise each is a separate client.
    /// Workloads that open many files do not support this.
    pub is_one_client: bool,
    /// Slots per connection. `None` uses the workload's default.
    pub depth: Option<u32>,
    pub time: Duration,
    /// Whether to verify the files' data pattern during warm-up.
    pub verify: bool,
    /// The server's process IDs, for measuring CPU time.
    pub pids: Vec<u32>,
}

/// The result of a measurement.
#[derive(Debug)]
pub struct Measured {
    /// Operations or entries per second.
    pub units_per_s: f64,
    /// Payload bytes per second.
    pub bytes_per_s: f64,
    /// Operations or entries in all.
    pub units: u64,
    /// Payload bytes in all.
    pub bytes: u64,
    /// CPU seconds of the load generator.
    pub client_cpu_s: f64,
    /// CPU seconds of the server, if `Plan::pids` is not empty.
    pub server_cpu_s: Option<f64>,
    /// How long it took.
    pub elapsed: Duration,
    /// Latencies in nanoseconds.
    pub latency: Histogram<u64>,
    /// Slots that were in use on each connection.
    pub depth: u32,
}

/// A connection thread's channels, on which it reports readiness and receives the end time.
struct Lane {
    ready: mpsc::Sender<Result<u32>>,
    go: mpsc::Receiver<Instant>,
}

impl Plan {
    /// Creates a plan for one connection, with verification and without server CPU accounting.
    pub fn new(server: SocketAddr, path: impl Into<String>, work: Kind, time: Duration) -> Self {
        Self {
            servers: vec![server],
            path: path.into(),
            work,
            connections: 1,
            is_one_client: false,
            depth: None,
            time,
            verify: true,
            pids: Vec::new(),
        }
    }

    fn slots(&self) -> u32 {
        self.depth.unwrap_or(self.work.default_depth()).max(1)
    }

    fn server(&self, connection: u32) -> SocketAddr {
        self.servers[connection as usize % self.servers.len()]
    }
}

/// Warms up and measures.
///
/// # Errors
/// Fails if an operation fails. The error gives its name and status.
pub fn run(plan: &Plan) -> Result<Measured> {
    let measured = || -> Result<Measured> {
        let session = plan.is_one_client.then(|| one_client(plan)).transpose()?;
        let measured = connections(plan, session.as_ref())?;
        session.map(|(client, _)| client.end()).transpose()?;
        Ok(measured)
    };
    measured().with_context(|| format!("{} on {}", plan.work.name(), plan.server(0)))
}

/// Creates the client that all connections share. Returns it and the number of slots per connection.
fn one_client(plan: &Plan) -> Result<(Client, u32)> {
    let owner = format!("forebay-benches {} {} {} all", std::process::id(), plan.work.name(), plan.path);
    // Reserve one slot for the client itself.
    let client = Client::connect(plan.server(0), &owner, plan.slots() * plan.connections + 1)?;
    let each = (client.slots - 1) / plan.connections;
    ensure!(
        each > 0,
        "the server gives a session {} slots, too few for {} connections",
        client.slots,
        plan.connections
    );
    Ok((client, each))
}

fn connections(plan: &Plan, session: Option<&(Client, u32)>) -> Result<Measured> {
    std::thread::scope(|scope| {
        let (ready, readies) = mpsc::channel();
        let mut starts = Vec::new();
        let mut threads = Vec::new();
        for index in 0..plan.connections {
            let (start, go) = mpsc::channel();
            let lane = Lane { ready: ready.clone(), go };
            starts.push(start);
            threads.push(scope.spawn(move || connection(plan, index, session, lane)));
        }
        drop(ready);
        let mut depth = u32::MAX;
        for _ in 0..plan.connections {
            depth = depth.min(readies.recv().map_err(|_| anyhow!("a connection ended early"))??);
        }
        let cpu = || plan.pids.iter().map(|pid| process_cpu(*pid)).sum::<Result<Duration>>();
        let before = cpu()?;
        let began = Instant::now();
        for start in &starts {
            // A thread that has exited reports its error when joined.
            let _ = start.send(began + plan.time);
        }
        std::thread::sleep(plan.time);
        let used = cpu()? - before;
        let window = began.elapsed();
        let mut tallies = Vec::new();
        for thread in threads {
            tallies.push(thread.join().map_err(|_| anyhow!("a connection's thread panicked"))??);
        }
        combine(&tallies, depth, window, (!plan.pids.is_empty()).then_some(used.as_secs_f64()))
    })
}

/// Runs the workload once over all its data, without warm-up, so that cold reads can be measured.
///
/// # Errors
/// See [`run`].
pub fn once(plan: &Plan) -> Result<Tally> {
    let (client, mut work, mut engine) = open(plan, 0, None)?;
    let all = Until::Units(work.warm_units());
    let tally = engine.run(&mut *work, all, plan.verify)?;
    finish(client, work, &engine)?;
    Ok(tally)
}

fn combine(tallies: &[Tally], depth: u32, window: Duration, server_cpu_s: Option<f64>) -> Result<Measured> {
    let mut latency = Histogram::new_from(&tallies.first().context("no connection")?.latency);
    let (mut units_per_s, mut bytes_per_s, mut elapsed) = (0.0, 0.0, Duration::ZERO);
    for tally in tallies {
        let seconds = tally.elapsed.as_secs_f64();
        units_per_s += tally.units as f64 / seconds;
        bytes_per_s += tally.bytes as f64 / seconds;
        elapsed = elapsed.max(tally.elapsed);
        latency.add(&tally.latency).context("adding latencies")?;
    }
    // Scale the server's CPU time from its sampling window to the clients' elapsed time.
    let server_cpu_s = server_cpu_s.map(|cpu| cpu * elapsed.as_secs_f64() / window.as_secs_f64());
    Ok(Measured {
        units_per_s,
        bytes_per_s,
        units: tallies.iter().map(|tally| tally.units).sum(),
        bytes: tallies.iter().map(|tally| tally.bytes).sum(),
        client_cpu_s: tallies.iter().map(|tally| tally.cpu.as_secs_f64()).sum(),
        server_cpu_s,
        elapsed,
        latency,
        depth,
    })
}

/// Prepares, runs and closes one connection.
fn connection(plan: &Plan, index: u32, session: Option<&(Client, u32)>, lane: Lane) -> Result<Tally> {
    let (client, mut work, mut engine) = match prepare(plan, index, session) {
        Ok(prepared) => prepared,
        Err(error) => {
            // The coordinator reports this error and ignores the thread's own result.
            let _ = lane.ready.send(Err(error));
            return Err(anyhow!("not prepared"));
        }
    };
    let _ = lane.ready.send(Ok(client.slots));
    let end = lane.go.recv().map_err(|_| anyhow!("another connection failed"))?;
    let tally = engine.run(&mut *work, Until::Time(end), false)?;
    finish(client, work, &engine)?;
    Ok(tally)
}

/// A connection with its workload.
pub type Prepared = (Client, Box<dyn Work>, Engine);

/// Like [`open`], followed by a warm-up pass that checks every result.
fn prepare(plan: &Plan, index: u32, session: Option<&(Client, u32)>) -> Result<Prepared> {
    let (client, mut work, mut engine) = open(plan, index, session)?;
    let warm = Until::Units(work.warm_units());
    engine.run(&mut *work, warm, true).context("warming up")?;
    Ok((client, work, engine))
}

/// Connects as a new client, or joins `session`, and sets up the workload.
///
/// # Errors
/// Fails if the connection or an operation fails.
pub fn open(plan: &Plan, index: u32, session: Option<&(Client, u32)>) -> Result<Prepared> {
    let mut client = match session {
        Some((all, each)) => all.join(plan.server(index), 1 + index * each, *each)?,
        None => {
            // The owner string keeps concurrent workloads apart as separate clients.
            let owner = format!("forebay-benches {} {} {} {index}", std::process::id(), plan.work.name(), plan.path);
            Client::connect(plan.server(index), &owner, plan.slots())?
        }
    };
    let depth = client.slots;
    let share = (u64::from(index), u64::from(plan.connections));
    let setup = Setup { client: &mut client, path: &plan.path, depth, share, verify: plan.verify };
    let work = works::build(plan.work, setup)?;
    let head = Head::new(&client.credential, MINOR_VERSION, client.session, client.highest_slot + 1);
    let mut sequences = vec![0; depth as usize];
    sequences[0] = client.sequence;
    let calls = Calls::new(head, client.first_slot, sequences, work.payload());
    let input = Input::new(RECEIVE, plan.work.whole_max());
    let engine = Engine::new(client.socket()?, calls, input, depth);
    Ok((client, work, engine))
}

/// Closes the workload's files, and destroys the client unless its session is shared.
///
/// # Errors
/// Fails if an operation fails.
pub fn finish(mut client: Client, mut work: Box<dyn Work>, engine: &Engine) -> Result<()> {
    client.sequence = engine.calls.sequence(0);
    work.finish(&mut client)?;
    if client.first_slot == 0 { client.end() } else { Ok(()) }
}
