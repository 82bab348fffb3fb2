//! Formats the live view as aligned rows, for the screen and, without colours, for `--once`. The only dependence on the
//! terminal's size is `is_wide`.

use forebay_admin::{
    doctor::{Severity, diagnose::bytes},
    live::view::{BudgetView, EventView, ExportView, LiveView, NodeRow, NodeView, SourceView, StoreView},
};
use forebay_cache::tiers::Tiers;
use forebay_server::slowest::SlowView;
use forebay_vfs::units::show_size;
use ratatui::{
    style::{Color, Style, Stylize as _},
    text::{Line, Span},
};

use crate::{status::duration, table};

/// A table; columns whose head begins with a space are right-aligned.
struct Table {
    head: Vec<&'static str>,
    rows: Vec<(Vec<String>, Style)>,
}

impl Table {
    fn lines(self) -> Vec<Line<'static>> {
        let (rows, styles): (Vec<_>, Vec<_>) = self.rows.into_iter().unzip();
        let styles = [Style::new().dim()].into_iter().chain(styles);
        let text = table::render(&self.head, rows.into_iter());
        text.lines().zip(styles).map(|(line, style)| Line::from(line.to_owned()).style(style)).collect()
    }
}

fn rate(bytes_per_second: u64) -> String {
    if bytes_per_second == 0 { "0".into() } else { format!("{}/s", show_size(bytes_per_second)) }
}

/// The label above the chart.
pub(crate) fn peak_label(bytes_per_second: u64) -> String {
    format!("peak of the last ten minutes: {}", rate(bytes_per_second))
}

/// Formats a count, with `k` or `M` if it is large.
fn count(count: f64) -> String {
    match count {
        ..1e4 => format!("{count:.0}"),
        ..1e6 => format!("{:.1} k", count / 1e3),
        _ => format!("{:.1} M", count / 1e6),
    }
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".into(), |share| format!("{:.1} %", share * 100.0))
}

fn ago(age_ms: u64) -> String {
    duration(age_ms / 1000)
}

fn colour(severity: Severity) -> Style {
    match severity {
        Severity::Critical => Style::new().fg(Color::Red).bold(),
        Severity::Warning => Style::new().fg(Color::Yellow),
        Severity::Info => Style::new(),
    }
}

/// The colour of each tier, in the order of [`Tiers::named`].
pub(crate) const COLOURS: [Color; 5] = [Color::Blue, Color::Cyan, Color::Yellow, Color::Red, Color::Green];

pub fn title(view: &LiveView) -> String {
    let Some(cluster) = &view.cluster else { return "Forebay  standalone node".into() };
    let serving = view.nodes.iter().filter(|node| node.state == "serving" && node.silence.is_none()).count();
    let leader = cluster.leader.map_or_else(|| "no leader".into(), |leader| format!("leader: node {leader}"));
    let (name, ring, me) = (&cluster.name, cluster.ring, view.me);
    format!("{name}  {serving} nodes serving  {leader}  ring epoch {ring}  reported by node {me}")
}

/// Current problems, most severe first.
pub fn problems(view: &LiveView) -> Vec<Line<'static>> {
    let problems =
        view.troubles.iter().map(|found| &found.finding).filter(|finding| finding.severity != Severity::Info);
    let problems: Vec<_> =
        problems.map(|finding| Line::from(finding.why.clone()).style(colour(finding.severity))).collect();
    if problems.is_empty() { vec![Line::from("healthy").fg(Color::Green)] } else { problems }
}

/// Sums of all nodes. A wide screen has room for more.
pub(crate) fn sums(view: &LiveView, is_wide: bool) -> Line<'static> {
    let nodes = || view.nodes.iter().filter_map(|node| node.now.as_ref());
    let sum = |field: fn(&NodeView) -> f64| nodes().map(field).sum::<f64>();
    let read = nodes().map(|node| node.read).sum();
    let hits = view.exports.iter().fold(Tiers::default(), |sum, export| export.served.plus(sum)).hit_ratio();
    let mut stats = vec![
        (rate(read), "read"),
        (percent(hits), "from cache"),
        (count(sum(|node| node.operations)), "ops/s"),
        (count(sum(|node| node.clients as f64)), "clients"),
        (count(sum(|node| node.relayed)), "relayed/s"),
    ];
    let pnfs: u64 = nodes().map(|node| node.straight).sum();
    if pnfs > 0 {
        stats.insert(1, (rate(pnfs), "through pNFS"));
    }
    let delegated = sum(|node| node.delegated as f64);
    if delegated > 0.0 {
        stats.push((count(delegated), "delegations held"));
    }
    if is_wide {
        stats.push((count(sum(|node| node.connections as f64)), "connections"));
    }
    let spans = stats.into_iter().flat_map(|(value, what)| [Span::from(value).bold(), format!(" {what}  ").into()]);
    spans.collect::<Vec<_>>().into()
}

/// The chart's legend, with each tier's current rate.
pub(crate) fn legend(view: &LiveView) -> Line<'static> {
    let tiers =
        view.served.named().into_iter().zip(COLOURS).filter(|((name, value), _)| *name != "local" || *value > 0);
    let spans = tiers
        .flat_map(|((name, value), colour)| [Span::from("■ ").fg(colour), format!("{name} {}   ", rate(value)).into()]);
    spans.collect::<Vec<_>>().into()
}

/// All nodes. A wide screen has room for more columns.
pub fn nodes(view: &LiveView, is_wide: bool) -> Vec<Line<'static>> {
    let leader = view.cluster.as_ref().and_then(|cluster| cluster.leader);
    let mut head = vec![" NODE", "STATE", "ROLE", " OWNS", " RAM", " NVME", " HITS", " CLIENTS", " READ", " CPU"];
    if is_wide {
        head.extend([" CONNECTIONS", " RELAYED", " MEMORY", "ZONE", "ADDRESS"]);
    }
    let rows = view.nodes.iter().map(|node| node_row(node, leader == Some(node.node), is_wide)).collect();
    Table { head, rows }.lines()
}

fn node_row(node: &NodeRow, is_leader: bool, is_wide: bool) -> (Vec<String>, Style) {
    let role = if is_leader { "leader".into() } else { node.role.clone() };
    let share = format!("{:.0} %", node.share * 100.0);
    let Some(now) = &node.now else {
        let (state, severity) = match &node.silence {
            Some(_) => ("silent", Severity::Critical),
            None => (node.state.as_str(), Severity::Warning),
        };
        return (vec![node.node.to_string(), state.into(), role, share], colour(severity));
    };
    let store = |store: StoreView| match store.capacity {
        0 => "-".into(),
        capacity if is_wide => format!("{} of {}", show_size(store.used), show_size(capacity)),
        _ => show_size(store.used),
    };
    let (hits, lookups) = (now.ram.hits + now.nvme.hits, now.ram.hits + now.nvme.hits + now.misses);
    let mut row = vec![
        node.node.to_string(),
        now.state.clone(),
        role,
        share,
        store(now.ram),
        store(now.nvme),
        if lookups == 0 { "-".into() } else { format!("{:.0} %", hits as f64 * 100.0 / lookups as f64) },
        count(now.clients as f64),
        rate(now.read),
        format!("{:.1}", now.cores_used),
    ];
    if is_wide {
        let (connections, memory) = (count(now.connections as f64), show_size(now.resident_bytes));
        let zone = if node.zone.is_empty() { "-".into() } else { node.zone.clone() };
        row.extend([connections, format!("{}/s", count(now.relayed)), memory, zone, node.address.clone()]);
    }
    let style = if now.state == "serving" { Style::new() } else { colour(Severity::Warning) };
    (row, style)
}

pub fn slowest(view: &LiveView) -> Vec<Line<'static>> {
    let row = |slow: &SlowView| {
        let client = if slow.host.is_empty() { slow.client.clone() } else { format!("{} {}", slow.host, slow.client) };
        let duration = format!("{:.1} ms", slow.took_ms);
        let cells = vec![
            duration,
            slow.operation.clone(),
            slow.status.clone(),
            ago(slow.age_ms),
            client,
            slow.export.clone(),
            slow.node.to_string(),
        ];
        (cells, Style::new())
    };
    let head = vec![" DURATION", "OPERATION", "STATUS", " AGO", "CLIENT", "EXPORT", " NODE"];
    Table { head, rows: view.slowest.iter().map(row).collect() }.lines()
}

pub fn events(view: &LiveView) -> Vec<Line<'static>> {
    let row = |event: &EventView| {
        let nodes: Vec<_> = event.nodes.iter().map(ToString::to_string).collect();
        (vec![ago(event.age_ms), nodes.join(" "), event.text.clone()], colour(event.severity))
    };
    Table { head: vec![" AGO", "NODE", "EVENT"], rows: view.events.iter().map(row).collect() }.lines()
}

/// File servers and their budgets.
pub fn sources(view: &LiveView) -> Vec<Line<'static>> {
    let row = |source: &SourceView| {
        let BudgetView { used, baseline, balance, slope, hours_to_empty } = source.budget;
        let (state, severity) = match source.silent_to.len() {
            0 => ("up".to_owned(), Severity::Info),
            nodes => (format!("unreachable ({nodes})"), Severity::Critical),
        };
        let baseline = baseline.map_or_else(|| "-".into(), |baseline| format!("{}/s", bytes(baseline)));
        let balance_text = balance.map_or_else(|| "-".into(), bytes);
        let sign = if slope < 0.0 { "-" } else { "+" };
        let slope = balance.map_or_else(|| "-".into(), |_| format!("{sign}{}/s", bytes(slope.abs())));
        let empty = hours_to_empty.map_or_else(|| "-".into(), |hours| format!("{hours:.1} h"));
        let used = format!("{}/s", bytes(used));
        let cells = vec![source.export.clone(), state, used, baseline, balance_text, slope, empty, source.url.clone()];
        (cells, colour(severity))
    };
    let head = vec!["EXPORT", "STATE", " METERED USE", " BASELINE", " BALANCE", " TREND", " EMPTY IN", "SOURCE"];
    Table { head, rows: view.sources.iter().map(row).collect() }.lines()
}

/// Bytes served per export.
pub fn exports(view: &LiveView) -> Vec<Line<'static>> {
    let row = |export: &ExportView| {
        let served = export.served.named().map(|(_, value)| show_size(value));
        let [ram, nvme, peer, source, local] = served;
        let total = show_size(export.served.total());
        (
            vec![export.name.clone(), percent(export.served.hit_ratio()), total, ram, nvme, peer, source, local],
            Style::new(),
        )
    };
    let head = vec!["EXPORT", " HITS", " READ", " RAM", " NVME", " PEER", " SOURCE", " LOCAL"];
    Table { head, rows: view.exports.iter().map(row).collect() }.lines()
}

/// The whole view as plain text, for `--once`.
pub fn plain(view: &LiveView) -> String {
    let sections = [
        ("nodes", nodes(view, true)),
        ("sources and budgets", sources(view)),
        ("exports, last ten minutes", exports(view)),
        ("slowest operations, last ten minutes", slowest(view)),
        ("events", events(view)),
    ];
    let mut lines = vec![Line::from(title(view))];
    lines.extend(problems(view));
    lines.extend([sums(view, true), legend(view)]);
    for (name, section) in sections {
        lines.extend([Line::default(), Line::from(name)]);
        if section.len() > 1 { lines.extend(section) } else { lines.push("none".into()) }
    }
    lines.iter().map(|line| forebay_telemetry::text::escape(line.to_string().trim_end()).into_owned() + "\n").collect()
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use forebay_admin::{
        doctor::{Finding, NodeFinding},
        live::view::{ClusterView, History},
    };

    /// A cluster of three nodes, one of them unresponsive.
    pub fn farm() -> LiveView {
        let served = Tiers { ram: 900 << 20, nvme: 80 << 20, peer: 10 << 20, source: 10 << 20, ..Tiers::default() };
        let now = NodeView {
            state: "serving".into(),
            operations: 61_234.5,
            clients: 104,
            read: 1000 << 20,
            ram: StoreView { used: 12 << 30, capacity: 16 << 30, hits: 900 },
            misses: 100,
            ..NodeView::default()
        };
        let node = |node, now, silence| NodeRow {
            node,
            state: "serving".into(),
            role: "voter".into(),
            share: 0.34,
            now,
            silence,
            ..NodeRow::default()
        };
        let budget = BudgetView {
            used: 3e6,
            baseline: Some(1e6),
            balance: Some(1e12),
            slope: -2e6,
            hours_to_empty: Some(138.9),
        };
        let finding = Finding {
            severity: Severity::Critical,
            what: "node-silent".into(),
            why: "node 3 does not respond: connection refused".into(),
            advice: String::new(),
        };
        LiveView {
            me: 1,
            cluster: Some(ClusterView { name: "farm".into(), leader: Some(2), ring: 7 }),
            nodes: vec![
                node(1, Some(now.clone()), None),
                node(2, Some(now), None),
                node(3, None, Some("connection refused".into())),
            ],
            served: served.plus(served),
            history: History { step_ms: 5_000, age_ms: 2_000, served: served.map(|rate| vec![rate; 120]) },
            exports: vec![ExportView { name: "/tools".into(), served }],
            sources: vec![SourceView {
                export: "/tools".into(),
                url: "nfs://filer/tools".into(),
                silent_to: vec![],
                budget,
            }],
            slowest: vec![SlowView {
                took_ms: 812.25,
                operation: "READ".into(),
                status: "OK".into(),
                client: "10.0.3.17".into(),
                host: "render-17".into(),
                export: "/tools".into(),
                age_ms: 190_000,
                node: 2,
            }],
            events: vec![EventView {
                age_ms: 5_000,
                severity: Severity::Warning,
                what: "node-lost".into(),
                text: "node 3 is lost".into(),
                nodes: vec![],
            }],
            troubles: vec![NodeFinding { node: Some(3), finding }],
            ..LiveView::default()
        }
    }

    #[test]
    fn plain_text_has_everything_in_aligned_rows() {
        let text = plain(&farm());
        for line in [
            "farm  2 nodes serving  leader: node 2  ring epoch 7  reported by node 1",
            "node 3 does not respond: connection refused",
            "2.0 GiB/s read  99.0 % from cache  122.5 k ops/s  208 clients  0 relayed/s  0 connections",
            "   3  silent   voter   34 %",
            "/tools  up       2.9 MiB/s  976.6 KiB/s  931.3 GiB  -1.9 MiB/s   138.9 h  nfs://filer/tools",
            "812.2 ms  READ       OK      3 min  render-17 10.0.3.17  /tools     2",
            "5 s        node 3 is lost",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains('\u{1b}'), "no colours");
        let empty = plain(&LiveView::default());
        assert!(empty.starts_with("Forebay  standalone node\nhealthy\n0 read  - from cache"), "{empty}");
        assert!(empty.contains("events\nnone\n"), "{empty}");
    }

    #[test]
    fn numbers_are_abbreviated() {
        let counts = [0.4, 9_999.0, 10_000.0, 1_234_567.0].map(count);
        assert_eq!(counts, ["0", "9999", "10.0 k", "1.2 M"]);
        assert_eq!([1_999, 119_999, 120_000, 7_200_000].map(ago), ["1 s", "119 s", "2 min", "2 h"]);
    }
}
