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
    workload::{Way, client::Client},
};
use forebay_proto::nfs4::{Op, open, ops::read::ReadArgs};
use serde::Serialize;
use tokio::runtime::Runtime;

use crate::{
    client::put,
    counted::page,
    pattern::PAGE,
    proxy::Proxy,
    report::{Bar, Bars, Chart, Hue, Panel, Part, Table, progress, time},
    servers::{CacheSetup, ClusterSetup, GaneshaSetup, Layer, Server, find_ganesha, wait_until_whole},
    tree::{self, write_file},
};

const CLIENTS: u16 = 12;
const FILES: u32 = 50;
/// Number of READs per open.
const READS: u64 = 8;
/// The client lease, which must match the servers'.
const LEASE: Duration = Duration::from_secs(60);
/// A client's pause between two files.
const REST: Duration = Duration::from_millis(2);
/// The fault-free period before each kill.
const CALM: Duration = Duration::from_secs(2);
/// A client that waits this long counts as hung.
const LIMIT: Duration = Duration::from_secs(180);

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
    let mut part = Part::new("failover", "A server is killed: how long applications wait", quick);
    let tree = tree::small()?;
    (0..FILES).try_for_each(|file| write_file(&tree.path().join(name(file)), READS * PAGE as u64))?;
    let source = Server::forebay(tree.path())?;
    let mut all: Vec<(&str, Hue, Vec<Stall>)> = Vec::new();

    progress("failover: a cluster");
    let mut nodes = Server::cluster(&ClusterSetup::new(source.address), &[64 << 20; 3])?;
    let kills = if quick { 1 } else { nodes.len() };
    all.push(("Forebay, 3 nodes: one killed", Hue::ForebayThird, kill_each(&mut nodes, kills)?));
    drop(nodes);

    progress("failover: a node on its own");
    let cache = CacheSetup { source: source.address, ram: "64MiB", store: None, options: "" };
    let stall = kill_and_start_again(Server::cache(&cache)?)?;
    all.push(("Forebay, 1 node: killed, started again", Hue::ForebayToo, vec![stall]));

    if skip_ganesha {
        part.how.push("NFS-Ganesha was left out (--skip-ganesha).".into());
    } else {
        find_ganesha()?;
        progress("failover: NFS-Ganesha");
        let ganesha = GaneshaSetup { layer: Layer::Vfs(tree.path().to_owned()), has_grace: true, mount_port: None };
        let stall = kill_and_start_again(Server::ganesha(&ganesha)?)?;
        all.push(("Ganesha: killed, started again", Hue::Other, vec![stall]));
    }
    show(&mut part, &all);
    let figures: BTreeMap<&str, &Vec<Stall>> = all.iter().map(|(label, _, stalls)| (*label, stalls)).collect();
    part.figures = serde_json::to_value(figures)?;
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
    fn begin(server: SocketAddr) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let (runtime, recorder) = (runtime.context("a thread for clients")?, Arc::new(Recorder::default()));
        for number in 0..CLIENTS {
            let way = Way {
                server,
                own: Ipv4Addr::LOCALHOST,
                patience: Duration::from_secs(60),
                longest_pause: LEASE / 2,
                encrypts: None,
            };
            runtime.spawn(work(number, way, recorder.clone()));
        }
        let load = Self { recorder, _runtime: runtime };
        load.wait_for_all(0)?;
        Ok(load)
    }

    /// Waits until every client has completed an open and a read that began after `since_us`.
    fn wait_for_all(&self, since_us: u64) -> Result<()> {
        let began = Instant::now();
        loop {
            let silent = self.recorder.note(|record| {
                let answered = |client, kind| {
                    let mut operations = record.operations.iter().rev();
                    operations.any(|one| one.client == client && one.kind == kind && one.begun_us >= since_us)
                };
                (0..CLIENTS).filter(|client| !answered(*client, Kind::Open) || !answered(*client, Kind::Read)).count()
            });
            if silent == 0 {
                return Ok(());
            }
            ensure!(began.elapsed() < LIMIT, "{silent} of {CLIENTS} clients had no answer for {LIMIT:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Calls `kill` and measures the resulting stall.
    fn watch(&self, kill: impl FnOnce() -> Result<()>) -> Result<Stall> {
        std::thread::sleep(CALM);
        self.recorder.take();
        let killed_us = self.recorder.now_us();
        kill()?;
        self.wait_for_all(killed_us)?;
        Ok(judge(&self.recorder.take().operations, killed_us))
    }
}

/// Finds each client's maximum latency among the operations that ended after the kill.
fn judge(operations: &[Operation], killed_us: u64) -> Stall {
    let later = || operations.iter().filter(|one| one.begun_us + one.took_us >= killed_us);
    let longest = |kind| {
        let of = |client| later().filter(|one| one.client == client && one.kind == kind).map(|one| one.took_us).max();
        (0..CLIENTS).filter_map(of).map(|took_us| took_us as f64 / 1e6).collect()
    };
    let errors = later().filter(|one| one.outcome == Outcome::Failed).count();
    Stall { read: longest(Kind::Read), open: longest(Kind::Open), errors, led: false }
}

/// Opens one file after the other and reads it.
async fn work(number: u16, way: Way, recorder: Arc<Recorder>) {
    let client = Client::mount(number, way, LEASE, recorder).await;
    for turn in u32::from(number).. {
        if let Ok(open) = client.open(&format!("bench/{}", name(turn % FILES)), open::ACCESS_READ, false).await {
            for page in 0..READS {
                let read = || {
                    let (offset, count) = (page * PAGE as u64, PAGE as u32);
                    vec![put(&open.handle), Op::Read(ReadArgs { stateid: open.stateid(), offset, count })]
                };
                client.call(Kind::Read, Some(&open), read).await;
            }
            client.close(open).await;
        }
        tokio::time::sleep(REST).await;
    }
}

/// Kills the nodes in turn, restarting each before killing the next.
fn kill_each(nodes: &mut [Server], kills: usize) -> Result<Vec<Stall>> {
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    let balancer = Proxy::start(&addresses)?;
    let load = Load::begin(balancer.address)?;
    let mut stalls = Vec::new();
    for node in 0..kills {
        progress(&format!("failover: node {} of {} is killed", node + 1, nodes.len()));
        let mut led = false;
        let stall = load.watch(|| {
            led = leads(&nodes[node])?;
            nodes[node].kill();
            Ok(())
        })?;
        stalls.push(Stall { led, ..stall });
        if node + 1 < kills {
            nodes[node].start_again()?;
            wait_until_whole(nodes)?;
        }
    }
    Ok(stalls)
}

fn kill_and_start_again(mut server: Server) -> Result<Stall> {
    let load = Load::begin(server.address)?;
    load.watch(|| {
        server.kill();
        server.start_again()
    })
}

/// Whether a node reports itself as the Raft leader.
fn leads(node: &Server) -> Result<bool> {
    let answer = page(node.admin.context("a Forebay has an admin port")?, "/status")?;
    let (_, body) = answer.split_once("\r\n\r\n").context("an answer without an end to its head")?;
    let status: serde_json::Value = serde_json::from_str(body)?;
    let cluster = &status["cluster"];
    Ok(cluster["leader"].is_u64() && cluster["leader"] == cluster["me"])
}

fn show(part: &mut Part, all: &[(&str, Hue, Vec<Stall>)]) {
    let columns = ["what happens", "clients that waited over 1 s", "READ: longest", "OPEN or CLOSE: longest", "errors"];
    let mut table = Table::new(&format!("{CLIENTS} clients, and the longest that one of them waited"), &columns);
    let mut panels =
        [("Longest wait for a READ of an open file", Vec::new()), ("Longest wait for an OPEN or CLOSE", Vec::new())];
    for (label, hue, stalls) in all {
        for stall in stalls {
            let what = if stall.led { format!("{label}, the leader") } else { (*label).to_owned() };
            let waited = (stall.read.iter().zip(&stall.open)).filter(|(read, open)| read.max(**open) > 1.0).count();
            let longest = [time(longest(&stall.read)), time(longest(&stall.open))];
            table.row([what, waited.to_string()].into_iter().chain(longest).chain([stall.errors.to_string()]));
        }
        let of = |waits: fn(&Stall) -> &Vec<f64>| stalls.iter().map(|stall| longest(waits(stall))).fold(0.0, f64::max);
        for (value, (_, bars)) in [of(|stall| &stall.read), of(|stall| &stall.open)].into_iter().zip(&mut panels) {
            bars.push(Bar { label: (*label).into(), hue: *hue, value: Some(value), text: time(value) });
        }
    }
    part.tables.push(table);
    let panels = panels.into_iter().map(|(title, bars)| Panel::Bars(Bars { title: title.into(), bars }));
    let title = "The longest that any application waited; shorter is better".into();
    part.charts.push(Chart { name: "failover".into(), title, columns: 2, panels: panels.collect() });
    part.how.push(format!(
        "{CLIENTS} clients open, read and close small files all the time; the server's process is killed outright. They behave as Linux 6.1 does: whoever finds \
         nobody listening waits 3 s before he tries again, and whoever is told to come later waits longer each time. Leases are {} s everywhere; Ganesha's grace \
         period is its default.",
        LEASE.as_secs()
    ));
    part.how.push(
        "Of three nodes each is killed once and stays away; its clients connect to another one at once: what a balancer takes to notice comes on top. A server on its \
         own is started again in the same moment, on the same machine: how long that takes in real life is not in its figures."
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
        let one =
            |client, kind, begun_us, took_us, outcome| Operation { client, kind, outcome, begun_us, took_us, bytes: 0 };
        let operations = [
            one(0, Kind::Read, 0, 900, Outcome::Acked),
            one(0, Kind::Read, 900, 3_000_000, Outcome::Acked),
            one(0, Kind::Read, 4_000_000, 10, Outcome::Acked),
            one(1, Kind::Read, 2000, 500_000, Outcome::Failed),
            one(1, Kind::Open, 2000, 1_000_000, Outcome::Acked),
        ];
        let stall = judge(&operations, 1000);
        assert_eq!((stall.read, stall.open, stall.errors), (vec![3.0, 0.5], vec![1.0], 1));
    }
}
