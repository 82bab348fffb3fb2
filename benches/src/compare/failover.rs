//! Measures how long applications stall when a server is killed under load: one node of three, a standalone node, and
//! Ganesha. The last two are restarted immediately.
//!
//! The clients are the chaos harness's light clients, which mimic Linux 6.1, including its backoff. An operation's
//! latency runs from the application's request to its reply, including all retries.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_chaos::{
    record::{Kind, Operation, Outcome, Recorder},
    workload::{ConnectOptions, client::Client},
};
use forebay_fixtures::link::Link;
use forebay_proto::nfs4::{Op, open, ops::read::ReadArgs};
use serde::Serialize;
use tokio::runtime::Runtime;

use crate::{
    client::putfh,
    pattern::PAGE,
    report::{Bar, Bars, Chart, Hue, Panel, Part, Table, progress, time},
    server_metrics::admin_get,
    servers::{CacheSetup, ClusterSetup, Fsal, GaneshaSetup, Server, find_ganesha, wait_until_converged},
    tree::{self, write_file},
};

const CLIENTS: u16 = 12;
const FILES: u32 = 50;
/// Number of READs per open.
const READS: u64 = 8;
/// The client lease, which must match the servers'.
const LEASE: Duration = Duration::from_secs(60);
/// A client's pause between two files.
const THINK_TIME: Duration = Duration::from_millis(2);
/// The fault-free period before each kill.
const WARM_UP: Duration = Duration::from_secs(2);
/// A client that waits this long counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);

/// The effect of one kill: each client's maximum READ and OPEN latency, in seconds.
#[derive(Clone, Debug, Default, Serialize)]
struct Stall {
    read: Vec<f64>,
    open: Vec<f64>,
    /// Operations that returned an error to the application.
    errors: usize,
    /// Whether the killed node was the Raft leader.
    led: bool,
}

/// Runs the failover benchmark.
///
/// # Errors
/// Fails if a server does not start or a client hangs.
pub fn run(quick: bool, skip_ganesha: bool) -> Result<Part> {
    let mut part = Part::new("failover", "Failover: application stalls when a server is killed", quick);
    let tree = tree::small()?;
    (0..FILES).try_for_each(|file| write_file(&tree.path().join(name(file)), READS * PAGE as u64))?;
    let source = Server::forebay(tree.path())?;
    let mut all: Vec<(&str, Hue, Vec<Stall>)> = Vec::new();

    progress("failover: a cluster");
    let mut nodes = Server::cluster(&ClusterSetup::new(source.address), &[64 << 20; 3])?;
    let kills = if quick { 1 } else { nodes.len() };
    all.push(("Forebay, 3 nodes: one killed", Hue::ForebayThird, kill_each(&mut nodes, kills)?));
    drop(nodes);

    progress("failover: a standalone node");
    let cache = CacheSetup { source: source.address, ram: "64MiB", store: None, options: "" };
    let stall = kill_and_restart(Server::cache(&cache)?)?;
    all.push(("Forebay, 1 node: killed and restarted", Hue::ForebayToo, vec![stall]));

    if skip_ganesha {
        part.how.push("NFS-Ganesha was skipped (--skip-ganesha).".into());
    } else {
        find_ganesha()?;
        progress("failover: NFS-Ganesha");
        let ganesha = GaneshaSetup { fsal: Fsal::Vfs(tree.path().to_owned()), has_grace: true, mount_port: None };
        let stall = kill_and_restart(Server::ganesha(&ganesha)?)?;
        all.push(("Ganesha: killed and restarted", Hue::Other, vec![stall]));
    }
    render(&mut part, &all);
    let results: BTreeMap<&str, &Vec<Stall>> = all.iter().map(|(label, _, stalls)| (*label, stalls)).collect();
    part.figures = serde_json::to_value(results)?;
    Ok(part)
}

fn name(file: u32) -> String {
    format!("file-{file:03}")
}

/// The running clients, which stop on drop.
struct Load {
    recorder: Arc<Recorder>,
    _runtime: Runtime,
}

impl Load {
    fn start(server: SocketAddr) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let (runtime, recorder) = (runtime.context("a thread for clients")?, Arc::new(Recorder::default()));
        for number in 0..CLIENTS {
            let options = ConnectOptions {
                server,
                local_address: Ipv4Addr::LOCALHOST,
                user: 0,
                timeout: Duration::from_secs(60),
                max_backoff: LEASE / 2,
                tls: None,
            };
            runtime.spawn(run_client(number, options, recorder.clone()));
        }
        let load = Self { recorder, _runtime: runtime };
        load.wait_for_all(0)?;
        Ok(load)
    }

    /// Waits until every client has completed an open and a read that began after `since_us`.
    fn wait_for_all(&self, since_us: u64) -> Result<()> {
        let started = Instant::now();
        loop {
            let pending = self.recorder.with_record(|record| {
                let has_reply = |client, kind| {
                    let mut operations = record.operations.iter().rev();
                    operations.any(|op| op.client == client && op.kind == kind && op.start_us >= since_us)
                };
                (0..CLIENTS).filter(|client| !has_reply(*client, Kind::Open) || !has_reply(*client, Kind::Read)).count()
            });
            if pending == 0 {
                return Ok(());
            }
            ensure!(
                started.elapsed() < HANG_TIMEOUT,
                "{pending} of {CLIENTS} clients got no reply within {HANG_TIMEOUT:?}"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Calls `kill` and measures the resulting stall.
    fn measure_stall(&self, kill: impl FnOnce() -> Result<()>) -> Result<Stall> {
        std::thread::sleep(WARM_UP);
        self.recorder.take();
        let killed_us = self.recorder.now_us();
        kill()?;
        self.wait_for_all(killed_us)?;
        Ok(compute_stall(&self.recorder.take().operations, killed_us))
    }
}

/// Finds each client's maximum latency among the operations that ended after the kill.
fn compute_stall(operations: &[Operation], killed_us: u64) -> Stall {
    let later = || operations.iter().filter(|op| op.start_us + op.latency_us >= killed_us);
    let longest = |kind| {
        let longest_of =
            |client| later().filter(|op| op.client == client && op.kind == kind).map(|op| op.latency_us).max();
        (0..CLIENTS).filter_map(longest_of).map(|latency_us| latency_us as f64 / 1e6).collect()
    };
    let errors = later().filter(|op| op.outcome == Outcome::Failed).count();
    Stall { read: longest(Kind::Read), open: longest(Kind::Open), errors, led: false }
}

/// Opens one file after the other and reads it.
async fn run_client(number: u16, options: ConnectOptions, recorder: Arc<Recorder>) {
    let client = Client::mount(number, options, LEASE, recorder).await;
    for round in u32::from(number).. {
        if let Ok(open) = client.open(&format!("bench/{}", name(round % FILES)), open::ACCESS_READ, false).await {
            for page in 0..READS {
                let read = || {
                    let (offset, count) = (page * PAGE as u64, PAGE as u32);
                    vec![putfh(&open.handle), Op::Read(ReadArgs { stateid: open.stateid(), offset, count })]
                };
                client.call(Kind::Read, Some(&open), read).await;
            }
            client.close(open).await;
        }
        tokio::time::sleep(THINK_TIME).await;
    }
}

/// Kills the nodes in turn, restarting each before killing the next.
fn kill_each(nodes: &mut [Server], kills: usize) -> Result<Vec<Stall>> {
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    let balancer = Link::to(&addresses)?;
    let load = Load::start(balancer.address)?;
    let mut stalls = Vec::new();
    for node in 0..kills {
        progress(&format!("failover: node {} of {} is killed", node + 1, nodes.len()));
        let mut was_leader = false;
        let stall = load.measure_stall(|| {
            was_leader = is_leader(&nodes[node])?;
            nodes[node].kill();
            Ok(())
        })?;
        stalls.push(Stall { led: was_leader, ..stall });
        if node + 1 < kills {
            nodes[node].respawn()?;
            wait_until_converged(nodes)?;
        }
    }
    Ok(stalls)
}

fn kill_and_restart(mut server: Server) -> Result<Stall> {
    let load = Load::start(server.address)?;
    load.measure_stall(|| {
        server.kill();
        server.respawn()
    })
}

/// Whether a node reports itself as the Raft leader.
fn is_leader(node: &Server) -> Result<bool> {
    let response = admin_get(node.admin.context("a Forebay node has an admin port")?, "/status")?;
    let (_, body) = response.split_once("\r\n\r\n").context("the HTTP response has an incomplete header")?;
    let status: serde_json::Value = serde_json::from_str(body)?;
    let cluster = &status["cluster"];
    Ok(cluster["leader"].is_u64() && cluster["leader"] == cluster["me"])
}

fn render(part: &mut Part, all: &[(&str, Hue, Vec<Stall>)]) {
    let columns = ["failure", "clients that waited over 1 s", "READ: longest", "OPEN or CLOSE: longest", "errors"];
    let mut table = Table::new(&format!("Longest wait among {CLIENTS} clients"), &columns);
    let mut panels =
        [("Longest wait for a READ of an open file", Vec::new()), ("Longest wait for an OPEN or CLOSE", Vec::new())];
    for (label, hue, stalls) in all {
        for stall in stalls {
            let name = if stall.led { format!("{label}, the leader") } else { (*label).to_owned() };
            let waited = (stall.read.iter().zip(&stall.open)).filter(|(read, open)| read.max(**open) > 1.0).count();
            let longest = [time(longest(&stall.read)), time(longest(&stall.open))];
            table.row([name, waited.to_string()].into_iter().chain(longest).chain([stall.errors.to_string()]));
        }
        let worst =
            |waits: fn(&Stall) -> &Vec<f64>| stalls.iter().map(|stall| longest(waits(stall))).fold(0.0, f64::max);
        for (value, (_, bars)) in [worst(|stall| &stall.read), worst(|stall| &stall.open)].into_iter().zip(&mut panels)
        {
            bars.push(Bar { label: (*label).into(), hue: *hue, value: Some(value), text: time(value) });
        }
    }
    part.tables.push(table);
    let panels = panels.into_iter().map(|(title, bars)| Panel::Bars(Bars { title: title.into(), bars }));
    let title = "Longest application stall; shorter is better".into();
    part.charts.push(Chart { name: "failover".into(), title, columns: 2, panels: panels.collect() });
    part.how.push(format!(
        "{CLIENTS} clients continuously open, read and close small files while the server process is killed. They \
         retry like Linux 6.1: 3 s after a refused connection, and with increasing backoff when the server asks them \
         to retry later. All servers have a lease of {} s; Ganesha has its default grace period.",
        LEASE.as_secs()
    ));
    part.how.push(
        "Each of the three nodes is killed once and not restarted. Its clients reconnect to another node \
         immediately, so a load balancer's detection time is not included. A standalone server is restarted \
         immediately on the same machine, so the time to detect and replace it is not included either."
            .into(),
    );
}

fn longest(waits: &[f64]) -> f64 {
    waits.iter().copied().fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_each_clients_longest_wait_after_the_kill() {
        let op = |client, kind, start_us, latency_us, outcome| Operation {
            client,
            kind,
            outcome,
            start_us,
            latency_us,
            bytes: 0,
        };
        let operations = [
            op(0, Kind::Read, 0, 900, Outcome::Acked),
            op(0, Kind::Read, 900, 3_000_000, Outcome::Acked),
            op(0, Kind::Read, 4_000_000, 10, Outcome::Acked),
            op(1, Kind::Read, 2000, 500_000, Outcome::Failed),
            op(1, Kind::Open, 2000, 1_000_000, Outcome::Acked),
        ];
        let stall = compute_stall(&operations, 1000);
        assert_eq!((stall.read, stall.open, stall.errors), (vec![3.0, 0.5], vec![1.0], 1));
    }
}
