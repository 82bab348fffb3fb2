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
    engine::{Engine, Totals, Until},
    process::process_cpu,
    wire::{Calls, Head, Input},
    workloads::{self, Kind, Setup, Workload},
};

/// Receive buffer size, chosen to fit in the L2 cache with the rest of the working set.
const RECEIVE_BYTES: usize = 256 << 10;

#[derive(Clone, Debug)]
pub struct Plan {
    /// The server's addresses. Connections are assigned to them round-robin.
    pub servers: Vec<SocketAddr>,
    /// The file or directory.
    pub path: String,
    pub workload: Kind,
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
pub struct Measurement {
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
    end_time: mpsc::Receiver<Instant>,
}

impl Plan {
    /// Creates a plan for one connection, with verification and without server CPU accounting.
    pub fn new(server: SocketAddr, path: impl Into<String>, workload: Kind, time: Duration) -> Self {
        Self {
            servers: vec![server],
            path: path.into(),
            workload,
            connections: 1,
            is_one_client: false,
            depth: None,
            time,
            verify: true,
            pids: Vec::new(),
        }
    }

    fn slots(&self) -> u32 {
        self.depth.unwrap_or(self.workload.default_depth()).max(1)
    }

    fn server(&self, connection: u32) -> SocketAddr {
        self.servers[connection as usize % self.servers.len()]
    }
}

/// Warms up and measures.
///
/// # Errors
/// Fails if an operation fails. The error gives its name and status.
pub fn run(plan: &Plan) -> Result<Measurement> {
    let measured = || -> Result<Measurement> {
        let session = plan.is_one_client.then(|| shared_client(plan)).transpose()?;
        let measured = connections(plan, session.as_ref())?;
        session.map(|(client, _)| client.destroy()).transpose()?;
        Ok(measured)
    };
    measured().with_context(|| format!("{} on {}", plan.workload.name(), plan.server(0)))
}

/// Creates the client that all connections share. Returns it and the number of slots per connection.
fn shared_client(plan: &Plan) -> Result<(Client, u32)> {
    let owner = format!("forebay-benches {} {} {} all", std::process::id(), plan.workload.name(), plan.path);
    // Reserve one slot for the client itself.
    let client = Client::connect(plan.server(0), &owner, plan.slots() * plan.connections + 1)?;
    let slots_each = (client.slots - 1) / plan.connections;
    ensure!(
        slots_each > 0,
        "the server grants a session {} slots, too few for {} connections: reduce --connections",
        client.slots,
        plan.connections
    );
    Ok((client, slots_each))
}

fn connections(plan: &Plan, session: Option<&(Client, u32)>) -> Result<Measurement> {
    std::thread::scope(|scope| {
        let (ready, readies) = mpsc::channel();
        let mut starts = Vec::new();
        let mut threads = Vec::new();
        for index in 0..plan.connections {
            let (start, end_time) = mpsc::channel();
            let lane = Lane { ready: ready.clone(), end_time };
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
        let started = Instant::now();
        for start in &starts {
            // A thread that has exited reports its error when joined.
            let _ = start.send(started + plan.time);
        }
        std::thread::sleep(plan.time);
        let used = cpu()? - before;
        let window = started.elapsed();
        let mut all_totals = Vec::new();
        for thread in threads {
            all_totals.push(thread.join().map_err(|_| anyhow!("a connection's thread panicked"))??);
        }
        combine(&all_totals, depth, window, (!plan.pids.is_empty()).then_some(used.as_secs_f64()))
    })
}

/// Runs the workload once over all its data, without warm-up, so that cold reads can be measured.
///
/// # Errors
/// See [`run`].
pub fn once(plan: &Plan) -> Result<Totals> {
    let (client, mut workload, mut engine) = open(plan, 0, None)?;
    let until = Until::Units(workload.warm_units());
    let totals = engine.run(&mut *workload, until, plan.verify)?;
    finish(client, workload, &engine)?;
    Ok(totals)
}

fn combine(all_totals: &[Totals], depth: u32, window: Duration, server_cpu_s: Option<f64>) -> Result<Measurement> {
    let mut latency = Histogram::new_from(&all_totals.first().context("no connection")?.latency);
    let (mut units_per_s, mut bytes_per_s, mut elapsed) = (0.0, 0.0, Duration::ZERO);
    for totals in all_totals {
        let seconds = totals.elapsed.as_secs_f64();
        units_per_s += totals.units as f64 / seconds;
        bytes_per_s += totals.bytes as f64 / seconds;
        elapsed = elapsed.max(totals.elapsed);
        latency.add(&totals.latency).context("adding latencies")?;
    }
    // Scale the server's CPU time from its sampling window to the clients' elapsed time.
    let server_cpu_s = server_cpu_s.map(|cpu| cpu * elapsed.as_secs_f64() / window.as_secs_f64());
    Ok(Measurement {
        units_per_s,
        bytes_per_s,
        units: all_totals.iter().map(|totals| totals.units).sum(),
        bytes: all_totals.iter().map(|totals| totals.bytes).sum(),
        client_cpu_s: all_totals.iter().map(|totals| totals.cpu.as_secs_f64()).sum(),
        server_cpu_s,
        elapsed,
        latency,
        depth,
    })
}

/// Prepares, runs and closes one connection.
fn connection(plan: &Plan, index: u32, session: Option<&(Client, u32)>, lane: Lane) -> Result<Totals> {
    let (client, mut workload, mut engine) = match prepare(plan, index, session) {
        Ok(prepared) => prepared,
        Err(error) => {
            // The coordinator reports this error and ignores the thread's own result.
            let _ = lane.ready.send(Err(error));
            return Err(anyhow!("not prepared"));
        }
    };
    let _ = lane.ready.send(Ok(client.slots));
    let end = lane.end_time.recv().map_err(|_| anyhow!("another connection failed"))?;
    let totals = engine.run(&mut *workload, Until::Time(end), false)?;
    finish(client, workload, &engine)?;
    Ok(totals)
}

/// A connection with its workload.
pub type Prepared = (Client, Box<dyn Workload>, Engine);

/// Like [`open`], followed by a warm-up pass that checks every result.
fn prepare(plan: &Plan, index: u32, session: Option<&(Client, u32)>) -> Result<Prepared> {
    let (client, mut workload, mut engine) = open(plan, index, session)?;
    let warm = Until::Units(workload.warm_units());
    engine.run(&mut *workload, warm, true).context("warming up")?;
    Ok((client, workload, engine))
}

/// Connects as a new client, or joins `session`, and sets up the workload.
///
/// # Errors
/// Fails if the connection or an operation fails.
pub fn open(plan: &Plan, index: u32, session: Option<&(Client, u32)>) -> Result<Prepared> {
    let mut client = match session {
        Some((shared, slots_each)) => shared.join(plan.server(index), 1 + index * slots_each, *slots_each)?,
        None => {
            // The owner string keeps concurrent workloads apart as separate clients.
            let owner =
                format!("forebay-benches {} {} {} {index}", std::process::id(), plan.workload.name(), plan.path);
            Client::connect(plan.server(index), &owner, plan.slots())?
        }
    };
    let depth = client.slots;
    let share = (u64::from(index), u64::from(plan.connections));
    let setup = Setup { client: &mut client, path: &plan.path, depth, share, verify: plan.verify };
    let workload = workloads::build(plan.workload, setup)?;
    let head = Head::new(&client.credential, MINOR_VERSION, client.session, client.highest_slot + 1);
    let mut sequences = vec![0; depth as usize];
    sequences[0] = client.sequence;
    let calls = Calls::new(head, client.first_slot, sequences, workload.payload());
    let input = Input::new(RECEIVE_BYTES, plan.workload.buffered_max());
    let engine = Engine::new(client.socket()?, calls, input, depth);
    Ok((client, workload, engine))
}

/// Closes the workload's files, and destroys the client unless its session is shared.
///
/// # Errors
/// Fails if an operation fails.
pub fn finish(mut client: Client, mut workload: Box<dyn Workload>, engine: &Engine) -> Result<()> {
    client.sequence = engine.calls.sequence(0);
    workload.finish(&mut client)?;
    if client.first_slot == 0 { client.destroy() } else { Ok(()) }
}
