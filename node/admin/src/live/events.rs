//! Derives events by comparing consecutive snapshots of the node's state, and logs the most recent ones.
//!
//! The functions are pure. The first observation of anything is not an event, so a starting node does not report
//! earlier history.

use std::collections::{BTreeMap, VecDeque};

use forebay_meta::state::NodeState;

use super::view::EventView;
use crate::doctor::Severity;

/// Capacity of the event log.
const EVENTS_MAX: usize = 100;
/// Grant invalidations per second at which a storm begins. Each costs the file's next reader a request.
const STORM_START_RATE: f64 = 500.0;
/// The rate below which the storm is over.
const STORM_END_RATE: f64 = 50.0;
/// Samples without growth after which adopted clients are reported. They arrive one by one, but make one event.
const STABLE_SAMPLES: u32 = 3;

/// A snapshot of the state from which events are derived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The cluster's nodes, each with its membership state and boot epoch.
    pub nodes: BTreeMap<u64, (NodeState, u32)>,
    /// Nodes that recently announced a graceful departure.
    pub departed: Vec<u64>,
    /// The last known leader.
    pub leader: Option<u64>,
    /// The ring epoch and the number of ring members.
    pub ring: (u64, usize),
    /// Whether each export's source is reachable. Sources that have never responded are omitted.
    pub sources: BTreeMap<String, bool>,
    /// The NVMe store has failed.
    pub store_failed: bool,
    /// An invalidation storm is in progress.
    pub is_stormy: bool,
    /// Total clients adopted from other nodes.
    pub taken_over: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub severity: Severity,
    /// A stable identifier for the kind of event.
    pub what: &'static str,
    /// A description for operators.
    pub text: String,
    /// The event concerns only this node, so other nodes do not observe it.
    pub is_own: bool,
}

/// Whether the invalidation rate amounts to a storm, with hysteresis. `was`: the previous result.
pub(crate) fn is_stormy(was: bool, invalidations_per_second: f64) -> bool {
    invalidations_per_second >= if was { STORM_END_RATE } else { STORM_START_RATE }
}

/// A debounced counter, whose value is reported once it has stopped growing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Debouncer {
    latest: u64,
    unchanged: u32,
    reported: u64,
}

impl Debouncer {
    /// Records the current count, and returns the last settled one.
    pub fn record(&mut self, now: u64) -> u64 {
        self.unchanged = if now == self.latest { self.unchanged.saturating_add(1) } else { 0 };
        self.latest = now;
        if self.unchanged >= STABLE_SAMPLES {
            self.reported = now;
        }
        self.reported
    }
}

/// The events between two snapshots.
pub fn changes(before: &Snapshot, after: &Snapshot) -> Vec<Event> {
    let mut events = Vec::new();
    let mut emit = |severity, what, text, is_own| events.push(Event { severity, what, text, is_own });
    for (node, now) in &after.nodes {
        let announced = after.departed.contains(node);
        if let Some((severity, what, text)) = node_event(before.nodes.get(node), now, announced) {
            emit(severity, what, format!("node {node} {text}"), false);
        }
    }
    for node in before.nodes.keys().filter(|node| !after.nodes.contains_key(node)) {
        emit(Severity::Info, "node-forgotten", format!("node {node} was removed"), false);
    }
    if let (Some(_), Some(leader)) = (before.leader, after.leader)
        && before.leader != after.leader
    {
        emit(Severity::Info, "leader", format!("node {leader} is the leader"), false);
    }
    if before.ring.0 != 0 && before.ring.0 != after.ring.0 {
        let owners = pluralize(after.ring.1 as u64, "node owns", "nodes own");
        emit(Severity::Info, "ring", format!("ring change: {owners} files"), false);
    }
    for (export, is_up) in &after.sources {
        match (before.sources.get(export), is_up) {
            (Some(true), false) => {
                emit(Severity::Critical, "source-away", format!("the source of {export} is unreachable"), true);
            }
            (Some(false), true) => {
                emit(Severity::Info, "source-back", format!("the source of {export} is reachable again"), true);
            }
            _ => {}
        }
    }
    match (before.store_failed, after.store_failed) {
        (false, true) => {
            let text = "the cache store failed; data is cached only in RAM";
            emit(Severity::Critical, "store-failed", text.into(), true);
        }
        (true, false) => emit(Severity::Info, "store-back", "the cache store has recovered".into(), true),
        _ => {}
    }
    match (before.is_stormy, after.is_stormy) {
        (false, true) => {
            let text = "invalidation storm: other nodes change hundreds of cached files a second";
            emit(Severity::Warning, "recall-storm", text.into(), true);
        }
        (true, false) => emit(Severity::Info, "recall-storm-over", "the invalidation storm is over".into(), true),
        _ => {}
    }
    if after.taken_over > before.taken_over {
        let clients = pluralize(after.taken_over - before.taken_over, "client", "clients");
        emit(Severity::Info, "clients-taken-over", format!("{clients} moved to this node"), true);
    }
    events
}

fn pluralize(count: u64, one: &str, many: &str) -> String {
    if count == 1 { format!("1 {one}") } else { format!("{count} {many}") }
}

/// The event for a node's change of state. `announced`: the node announced its departure, which identifies a drain that
/// completed between two snapshots.
fn node_event(
    before: Option<&(NodeState, u32)>,
    after: &(NodeState, u32),
    announced: bool,
) -> Option<(Severity, &'static str, &'static str)> {
    use NodeState::{Draining, Joining, Lost, Serving};
    let Some((was, epoch)) = before else { return Some((Severity::Info, "node-joined", "has joined")) };
    match (was, after.0) {
        (Lost, Joining | Serving) => Some((Severity::Info, "node-back", "is back")),
        (Joining | Serving, Lost) if !announced => Some((Severity::Warning, "node-lost", "is lost")),
        (Joining | Serving | Draining, Lost) => Some((Severity::Info, "node-left", "has left")),
        (Joining | Serving, Draining) => Some((Severity::Info, "node-drains", "is draining")),
        // A new node has epoch 0 until just after it joins. That first change is not a restart.
        (Joining | Serving | Draining, Joining | Serving) if *epoch != 0 && *epoch != after.1 => {
            Some((Severity::Info, "node-restarted", "has restarted"))
        }
        _ => None,
    }
}

/// The most recent events with their times.
#[derive(Debug, Default)]
pub struct Log(VecDeque<(u64, Event)>);

impl Log {
    /// Appends an event, and drops the oldest if the log is full.
    pub fn push(&mut self, at_ms: u64, event: Event) {
        if self.0.len() == EVENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((at_ms, event));
    }

    /// The events, newest first, as node `me` reports them.
    pub fn views(&self, now_ms: u64, me: u64) -> Vec<EventView> {
        let view = |(at_ms, event): &(u64, Event)| EventView {
            age_ms: now_ms.saturating_sub(*at_ms),
            severity: event.severity,
            what: event.what.into(),
            text: event.text.clone(),
            nodes: if event.is_own { vec![me] } else { Vec::new() },
        };
        self.0.iter().rev().map(view).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot() -> Snapshot {
        Snapshot {
            nodes: [(1, (NodeState::Serving, 4)), (2, (NodeState::Serving, 5)), (3, (NodeState::Draining, 6))].into(),
            leader: Some(1),
            ring: (7, 2),
            sources: [("/a".to_owned(), true), ("/b".to_owned(), false)].into(),
            ..Snapshot::default()
        }
    }

    type Change = fn(&mut Snapshot);

    #[test]
    fn each_state_change_yields_one_event() {
        let table: &[(Change, &[&str])] = &[
            (|_| {}, &[]),
            (
                |now| {
                    now.nodes.insert(4, (NodeState::Joining, 0));
                },
                &["node 4 has joined"],
            ),
            (
                |now| {
                    now.nodes.insert(2, (NodeState::Lost, 5));
                },
                &["node 2 is lost"],
            ),
            (
                |now| {
                    now.nodes.insert(2, (NodeState::Lost, 5));
                    now.departed.push(2);
                },
                &["node 2 has left"],
            ),
            (
                |now| {
                    now.nodes.insert(2, (NodeState::Draining, 5));
                },
                &["node 2 is draining"],
            ),
            (
                |now| {
                    now.nodes.insert(2, (NodeState::Joining, 9));
                },
                &["node 2 has restarted"],
            ),
            (
                |now| {
                    now.nodes.insert(3, (NodeState::Lost, 6));
                },
                &["node 3 has left"],
            ),
            (
                |now| {
                    now.nodes.remove(&3);
                },
                &["node 3 was removed"],
            ),
            (|now| now.leader = Some(2), &["node 2 is the leader"]),
            (|now| now.leader = None, &[]),
            (|now| now.ring = (8, 1), &["ring change: 1 node owns files"]),
            (
                |now| {
                    now.sources.insert("/a".into(), false);
                },
                &["the source of /a is unreachable"],
            ),
            (
                |now| {
                    now.sources.insert("/b".into(), true);
                },
                &["the source of /b is reachable again"],
            ),
            (
                |now| {
                    now.sources.insert("/c".into(), true);
                },
                &[],
            ),
            (|now| now.store_failed = true, &["the cache store failed; data is cached only in RAM"]),
            (|now| now.is_stormy = true, &["invalidation storm: other nodes change hundreds of cached files a second"]),
            (|now| now.taken_over = 1, &["1 client moved to this node"]),
            (|now| now.taken_over = 3, &["3 clients moved to this node"]),
        ];
        for (number, (change, expected)) in table.iter().enumerate() {
            let mut after = snapshot();
            change(&mut after);
            let texts: Vec<_> = changes(&snapshot(), &after).into_iter().map(|event| event.text).collect();
            assert_eq!(texts, *expected, "row {number}");
        }
    }

    #[test]
    fn recoveries_yield_events_and_storms_have_hysteresis() {
        let mut before = snapshot();
        (before.store_failed, before.is_stormy) = (true, true);
        before.nodes.insert(2, (NodeState::Lost, 5));
        let kinds: Vec<_> = changes(&before, &snapshot()).into_iter().map(|event| event.what).collect();
        assert_eq!(kinds, ["node-back", "store-back", "recall-storm-over"]);
        // The first start of a node that has just joined is not a separate event.
        before = Snapshot { nodes: [(4, (NodeState::Joining, 0))].into(), ..Snapshot::default() };
        let after = Snapshot { nodes: [(4, (NodeState::Serving, 9))].into(), ..Snapshot::default() };
        assert_eq!(changes(&before, &after), []);
        for (was, rate, expected) in
            [(false, 499.0, false), (false, 500.0, true), (true, 60.0, true), (true, 9.0, false)]
        {
            assert_eq!(is_stormy(was, rate), expected, "{was} {rate}");
        }
    }

    #[test]
    fn consecutive_failovers_are_reported_together() {
        let mut debouncer = Debouncer::default();
        let reported: Vec<u64> = [0, 1, 4, 4, 9, 9, 9, 9, 9, 10].map(|now| debouncer.record(now)).into();
        assert_eq!(reported, [0, 0, 0, 0, 0, 0, 0, 9, 9, 9]);
    }

    #[test]
    fn event_log_is_bounded_and_newest_first() {
        let mut log = Log::default();
        for number in 0..500 {
            let event =
                Event { severity: Severity::Info, what: "x", text: number.to_string(), is_own: number % 2 == 1 };
            log.push(number * 10, event);
        }
        let views = log.views(5_000, 3);
        assert_eq!((views.len(), views[0].text.as_str(), views[0].age_ms), (EVENTS_MAX, "499", 10));
        assert_eq!((&views[0].nodes[..], &views[1].nodes[..]), (&[3][..], &[][..]));
    }
}
