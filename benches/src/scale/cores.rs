//! Measures throughput and CPU time per operation for one node with 500 clients, on a growing number of CPUs.
//!
//! Contention on locks and counters shows as more CPU time per operation, even when the generator limits throughput.

use std::time::Duration;

use anyhow::{Result, anyhow};
use serde::Serialize;

use super::nfs3::Nfs3Clients;
use crate::{
    load::Plan,
    multiplexer::Multiplexer,
    process::{CpuPartition, process_cpu},
    report::{Axis, Chart, Hue, Line, Lines, Panel, Part, Table, amount, progress},
    servers::{CacheSetup, Server},
    summary::median,
    tree::{Sizes, Tree, path_of},
    workloads::Kind,
};

/// Each workload with its NFS version.
const WORKLOADS: [(Kind, u8, Hue); 4] = [
    (Kind::Getattr, 4, Hue::Forebay),
    (Kind::RandomRead, 4, Hue::ForebayThird),
    (Kind::Getattr, 3, Hue::ForebayToo),
    (Kind::RandomRead, 3, Hue::Other),
];
/// Calls in flight per client. With fewer, the generator needs as much CPU as the node.
const DEPTH: u32 = 8;

#[derive(Clone, Copy, Debug, Serialize)]
struct Step {
    work: &'static str,
    nfs_version: u8,
    processors: usize,
    /// Generator threads with a dedicated CPU. If 0, one thread shares the node's CPUs.
    generators: usize,
    per_second: f64,
    /// The node's CPU time per operation.
    node_us: f64,
}

/// Measures with 1, 2, 4 … CPUs, and with all.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(quick: bool) -> Result<Part> {
    let mut part = Part::new("cores", "Scaling with the CPUs of one node", quick);
    let (clients, rounds, time) =
        if quick { (40, 1, Duration::from_millis(300)) } else { (500, 3, Duration::from_millis(1500)) };
    let all = std::thread::available_parallelism()?.get();
    let tree = Tree::generate(Sizes::QUICK)?;
    let source = Server::forebay(tree.path())?;
    let mut steps = Vec::new();
    for processors in counts(all) {
        progress(&format!("cores: {processors} of {all}"));
        let partition = CpuPartition::with_servers_on(processors)?;
        let node = Server::cache(&CacheSetup { source: source.address, ram: "512MiB", store: None, options: "" })?;
        partition.pin_load()?;
        let generators = (all - processors).min(processors);
        for (workload, nfs_version, _) in WORKLOADS {
            let [per_second, node_us] = if nfs_version == 3 {
                let mut clients = Nfs3Clients::connect(node.address, workload, Sizes::QUICK, clients, DEPTH)?;
                measure(&node, rounds, || clients.run(time))?
            } else {
                let plan = Plan::new(node.address, path_of(workload), workload, time);
                let plan = Plan { connections: clients, depth: Some(DEPTH), verify: false, ..plan };
                let mut multiplexers = Multiplexer::connect(&plan)?.split(generators.max(1));
                let measured = measure(&node, rounds, || Ok((run_all(&mut multiplexers, time)?, time)))?;
                multiplexers.into_iter().try_for_each(Multiplexer::close)?;
                measured
            };
            let generators = if nfs_version == 3 { generators.min(1) } else { generators };
            steps.push(Step { work: workload.name(), nfs_version, processors, generators, per_second, node_us });
        }
    }
    render(&mut part, &steps);
    part.how = vec![format!(
        "One node with all data in RAM, {clients} clients with {DEPTH} calls in flight each, medians of {rounds} \
         rounds. The generator runs on the remaining CPUs. Where it has fewer than the node, it limits the rate: \
         compare the CPU time per operation instead."
    )];
    part.figures = serde_json::to_value(&steps)?;
    Ok(part)
}

fn counts(all: usize) -> impl Iterator<Item = usize> {
    (0..).map(|power| 1 << power).take_while(move |count| *count < all).chain([all])
}

/// Returns the medians of operations per second, and of the node's CPU microseconds per operation. `round` returns its
/// operations and their time.
fn measure(node: &Server, rounds: u32, mut round: impl FnMut() -> Result<(u64, Duration)>) -> Result<[f64; 2]> {
    // Warm the cache.
    round()?;
    let mut all = Vec::new();
    for _ in 0..rounds {
        let before = process_cpu(node.pid())?;
        let (operations, time) = round()?;
        let cpu = process_cpu(node.pid())? - before;
        all.push([operations as f64 / time.as_secs_f64(), cpu.as_secs_f64() * 1e6 / operations as f64]);
    }
    Ok([0, 1].map(|at| median(all.iter().map(|sample| sample[at])).unwrap_or(f64::NAN)))
}

/// Runs each multiplexer on a thread of its own, and returns the number of operations.
fn run_all(multiplexers: &mut [Multiplexer], time: Duration) -> Result<u64> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = multiplexers
            .iter_mut()
            .map(|multiplexer| scope.spawn(move || multiplexer.run(usize::MAX, time, None)))
            .collect();
        let joined = threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a generator panicked"))?);
        joined.map(|outcome| Ok(outcome?.totals.units)).sum()
    })
}

fn render(part: &mut Part, steps: &[Step]) {
    let columns = ["work", "node CPUs", "generator CPUs", "operations/s", "node µs/op"];
    let mut table = Table::new("All clients together", &columns);
    for step in steps {
        let generators = if step.generators == 0 { "the same".into() } else { step.generators.to_string() };
        table.row([
            format!("{}, NFSv{}", step.work, step.nfs_version),
            step.processors.to_string(),
            generators,
            amount(step.per_second),
            amount(step.node_us),
        ]);
    }
    part.tables.push(table);
    let panel = |title: &str, unit, metric: fn(&Step) -> f64| {
        let line = |(workload, version, hue): (Kind, u8, Hue)| {
            let points = steps.iter().filter(|step| (step.work, step.nfs_version) == (workload.name(), version));
            Line {
                label: format!("{}, NFSv{version}", workload.name()),
                hue,
                points: points.map(|step| (step.processors as f64, metric(step))).collect(),
            }
        };
        let (x, y) = (Axis::linear("processors"), Axis::linear(unit));
        Panel::Lines(Lines { title: title.into(), x, y, lines: WORKLOADS.map(line).into(), limits: Vec::new() })
    };
    let panels = vec![
        panel("Operations per second", "operations/s", |step| step.per_second),
        panel("Node CPU time per operation", "µs", |step| step.node_us),
    ];
    part.charts.push(Chart { name: "cores".into(), title: part.title.clone(), columns: 2, panels });
}

#[cfg(test)]
mod tests {
    #[test]
    fn cpu_counts_double_up_to_the_total() {
        let counts = |all| super::counts(all).collect::<Vec<_>>();
        assert_eq!([counts(1), counts(2), counts(12)], [vec![1], vec![1, 2], vec![1, 2, 4, 8, 12]]);
    }
}
