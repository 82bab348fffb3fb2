//! Formats the simulation results as tables, with a row per metric and a column per cluster size.

use super::{
    SizeResults,
    measure::{Phase, Results, Turn},
    real_nodes::CpuPerNode,
    traffic::Kind,
};
use crate::report::{Table, amount, bytes, rate, time};

/// Selects one result of a cluster size.
type Selector<T> = fn(&Results) -> &T;

impl Phase {
    /// Converts a count to a rate per second.
    fn per_s(&self, count: u64) -> f64 {
        count as f64 / self.seconds
    }

    /// Converts a count to a rate per second and node, counting both sender and receiver.
    pub fn per_node(&self, count: u64) -> f64 {
        self.per_s(count) * 2.0 / self.nodes as f64
    }

    fn followers(&self) -> f64 {
        (self.members - 1) as f64
    }
}

fn empty(title: &str, sizes: &[SizeResults]) -> Table {
    let names: Vec<String> = sizes.iter().map(|size| format!("{} nodes", size.found.nodes)).collect();
    Table::new(title, &[""].into_iter().chain(names.iter().map(String::as_str)).collect::<Vec<_>>())
}

/// Builds the table of steady-state costs.
pub fn steady(sizes: &[SizeResults]) -> Table {
    let mut table = empty("Steady-state cost of a cluster (per node: sent and received)", sizes);
    let mut row = |name: &str, cell: &dyn Fn(&SizeResults) -> String| {
        table.row([name.to_owned()].into_iter().chain(sizes.iter().map(cell)));
    };
    let phases: [(&str, Selector<Phase>); 2] = [("idle", |results| &results.idle), ("load", |results| &results.load)];
    for (index, (name, phase)) in phases.into_iter().enumerate() {
        let mut row = |metric: &str, cell: &dyn Fn(&SizeResults, &Phase) -> String| {
            row(&format!("{name}: {metric}"), &|size| cell(size, phase(&size.found)));
        };
        row("messages/s per node", &|_, phase| amount(phase.per_node(phase.tally.all().messages)));
        row("of which heartbeats", &|_, phase| amount(phase.per_node(phase.tally.of(Kind::Heartbeat).messages)));
        row("of which file requests", &|_, phase| amount(phase.per_node(phase.tally.of(Kind::Question).messages)));
        row("bytes/s per node", &|_, phase| rate(phase.per_node(phase.tally.all().bytes)));
        row("the leader's commands/s", &|_, phase| amount(phase.per_s(phase.tally.proposals)));
        row("the leader's log", &|_, phase| rate(phase.per_s(phase.tally.log_bytes)));
        row("the log to all followers", &|_, phase| rate(phase.per_s(phase.tally.log_bytes) * phase.followers()));
        row("the leader's Raft messages/s", &|size, phase| amount(size.follower[index] * phase.followers()));
        row("rows written/s per node", &|_, phase| amount(phase.per_s(phase.tally.rows)));
        row("views built/s per node", &|_, phase| amount(phase.per_s(phase.tally.views)));
    }
    row("load: invalidations per mutation", &|size| {
        let tally = &size.found.load.tally;
        amount(tally.of(Kind::Recall).messages as f64 / 2.0 / tally.changes.max(1) as f64)
    });
    row("load: source calls/s", &|size| amount(size.found.load.per_s(size.found.load.tally.source)));
    row("memory: metadata store", &|size| bytes(size.found.memory.state));
    row("memory: coherence tables", &|size| bytes(size.found.memory.coherence));
    row("memory: a ring", &|size| bytes(size.found.memory.ring));
    row("CPU time to build a ring", &|size| time(size.found.memory.making_s));
    row("live page: from the nodes, per second", &|size| bytes(size.page.told as f64));
    row("live page: to the browser", &|size| bytes(size.page.whole as f64));
    table
}

/// Builds the table of membership changes. `hot_mib` is the size of the working set.
pub fn membership_changes(sizes: &[SizeResults], hot_mib: u64) -> Table {
    let mut table = empty("Membership changes under load, until every file has an owner", sizes);
    let events: [(&str, Selector<Turn>); 4] = [
        ("one joins", |results| &results.join),
        ("one fails", |results| &results.death),
        ("many fail", |results| &results.wave),
        ("replacements join", |results| &results.back),
    ];
    for (event, select) in events {
        let mut row = |name: &str, cell: &dyn Fn(&Turn) -> String| {
            table.row(
                [format!("{event}: {name}")].into_iter().chain(sizes.iter().map(|size| cell(select(&size.found)))),
            );
        };
        row("time to converge", &|change| time(change.phase.seconds));
        row("rings", &|change| change.rings.to_string());
        row("times that a node skipped rings", &|change| amount(change.phase.tally.left_out as f64));
        row("files that move", &|change| format!("{} %", amount(change.moved * 100.0)));
        row("hot data that moves", &|change| bytes(change.moved * (hot_mib << 20) as f64));
        row("messages per node", &|change| {
            amount(change.phase.per_node(change.phase.tally.all().messages) * change.phase.seconds)
        });
        row("commands of the metadata store", &|change| amount(change.phase.tally.proposals as f64));
        row("invalidations", &|change| amount(change.phase.tally.of(Kind::Recall).messages as f64 / 2.0));
        row("source calls", &|change| amount(change.phase.tally.source as f64));
        row("longest client wait", &|change| time(change.phase.tally.longest_ms as f64 / 1e3));
        row("rings in memory", &|change| change.most_rings.to_string());
        row("membership bytes to followers", &|change| {
            bytes(change.phase.tally.membership_bytes as f64 * change.phase.followers())
        });
    }
    table
}

/// Builds the table of idle CPU use, extrapolated linearly from a few real nodes.
pub fn idle_cpu(sizes: &[SizeResults], cost: CpuPerNode) -> Table {
    let mut table = empty("Idle CPU use (extrapolated from a few real nodes)", sizes);
    let peers = |size: &SizeResults| (size.found.nodes - 1) as f64;
    for (name, per_node) in [("the leader", cost.leader), ("another node", cost.other)] {
        table.row([name.to_owned()].into_iter().chain(sizes.iter().map(|size| amount(per_node * peers(size)))));
    }
    table
}
