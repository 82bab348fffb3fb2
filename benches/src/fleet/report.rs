//! Formats the simulation results as tables, with a row per metric and a column per cluster size.

use super::{
    Size,
    measure::{Found, Phase, Turn},
    real::Further,
    tally::Kind,
};
use crate::report::{Table, amount, bytes, rate, time};

/// Selects one result of a cluster size.
type Of<T> = fn(&Found) -> &T;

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

fn empty(title: &str, sizes: &[Size]) -> Table {
    let names: Vec<String> = sizes.iter().map(|size| format!("{} nodes", size.found.nodes)).collect();
    Table::new(title, &[""].into_iter().chain(names.iter().map(String::as_str)).collect::<Vec<_>>())
}

/// Builds the table of steady-state costs.
pub fn steady(sizes: &[Size]) -> Table {
    let mut table = empty("What a fleet costs all the time (of a node: what it sends and receives)", sizes);
    let mut row = |name: &str, cell: &dyn Fn(&Size) -> String| {
        table.row([name.to_owned()].into_iter().chain(sizes.iter().map(cell)));
    };
    let phases: [(&str, Of<Phase>); 2] = [("idle", |found| &found.idle), ("load", |found| &found.load)];
    for (place, (name, phase)) in phases.into_iter().enumerate() {
        let mut row = |what: &str, cell: &dyn Fn(&Size, &Phase) -> String| {
            row(&format!("{name}: {what}"), &|size| cell(size, phase(&size.found)));
        };
        row("messages/s of a node", &|_, at| amount(at.per_node(at.tally.all().messages)));
        row("of them heartbeats", &|_, at| amount(at.per_node(at.tally.of(Kind::Heartbeat).messages)));
        row("of them questions about files", &|_, at| amount(at.per_node(at.tally.of(Kind::Question).messages)));
        row("bytes/s of a node", &|_, at| rate(at.per_node(at.tally.all().bytes)));
        row("the leader's commands/s", &|_, at| amount(at.per_s(at.tally.proposals)));
        row("the leader's log", &|_, at| rate(at.per_s(at.tally.log_bytes)));
        row("the same to all followers", &|_, at| rate(at.per_s(at.tally.log_bytes) * at.followers()));
        row("the leader's Raft messages/s", &|size, at| amount(size.follower[place] * at.followers()));
        row("rows that each node writes/s", &|_, at| amount(at.per_s(at.tally.rows)));
        row("views that each node makes/s", &|_, at| amount(at.per_s(at.tally.views)));
    }
    row("load: recalls for each change", &|size| {
        let tally = &size.found.load.tally;
        amount(tally.of(Kind::Recall).messages as f64 / 2.0 / tally.changes.max(1) as f64)
    });
    row("load: the source is asked, times/s", &|size| amount(size.found.load.per_s(size.found.load.tally.source)));
    row("memory: metadata store", &|size| bytes(size.found.memory.state));
    row("memory: owner's and holder's tables", &|size| bytes(size.found.memory.coherence));
    row("memory: a ring", &|size| bytes(size.found.memory.ring));
    row("processor time to make a ring", &|size| time(size.found.memory.making_s));
    row("live page: nodes tell, each second", &|size| bytes(size.page.told as f64));
    row("live page: the browser gets", &|size| bytes(size.page.whole as f64));
    table
}

/// Builds the table of membership changes. `hot_mib` is the size of the working set.
pub fn turns(sizes: &[Size], hot_mib: u64) -> Table {
    let mut table = empty("What happens when nodes come and go, under load, until all files are owned", sizes);
    let events: [(&str, Of<Turn>); 4] = [
        ("one comes", |found| &found.join),
        ("one dies", |found| &found.death),
        ("many die", |found| &found.wave),
        ("others come", |found| &found.back),
    ];
    for (event, turn) in events {
        let mut row = |name: &str, cell: &dyn Fn(&Turn) -> String| {
            table.row([format!("{event}: {name}")].into_iter().chain(sizes.iter().map(|size| cell(turn(&size.found)))));
        };
        row("until all is owned", &|turn| time(turn.phase.seconds));
        row("rings", &|turn| turn.rings.to_string());
        row("times that a node left rings out", &|turn| amount(turn.phase.tally.left_out as f64));
        row("files that move", &|turn| format!("{} %", amount(turn.moved * 100.0)));
        row("hot data that moves", &|turn| bytes(turn.moved * (hot_mib << 20) as f64));
        row("messages of a node", &|turn| {
            amount(turn.phase.per_node(turn.phase.tally.all().messages) * turn.phase.seconds)
        });
        row("commands of the metadata store", &|turn| amount(turn.phase.tally.proposals as f64));
        row("recalls", &|turn| amount(turn.phase.tally.of(Kind::Recall).messages as f64 / 2.0));
        row("the source is asked", &|turn| amount(turn.phase.tally.source as f64));
        row("a client waits at most", &|turn| time(turn.phase.tally.longest_ms as f64 / 1e3));
        row("rings in memory", &|turn| turn.most_rings.to_string());
        row("names of members to followers", &|turn| {
            bytes(turn.phase.tally.membership_bytes as f64 * turn.phase.followers())
        });
    }
    table
}

/// Builds the table of idle CPU use, extrapolated linearly from a few real nodes.
pub fn processors(sizes: &[Size], further: Further) -> Table {
    let mut table = empty("Processors used while nobody works (estimated, from a few real nodes)", sizes);
    let more = |size: &Size| (size.found.nodes - 1) as f64;
    for (name, each) in [("the leader", further.leader), ("another node", further.other)] {
        table.row([name.to_owned()].into_iter().chain(sizes.iter().map(|size| amount(each * more(size)))));
    }
    table
}
