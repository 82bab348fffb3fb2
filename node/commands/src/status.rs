//! `forebay status`.

use anyhow::Context as _;
use forebay_admin::{
    Status,
    cluster::Members,
    doctor::{Severity, diagnose::bytes},
    problems::Problems,
    savings::Savings,
};
use forebay_assembly::fleet::FleetStatus;
use forebay_telemetry::text::escape;
use forebay_vfs::units::show_size;

use super::{
    doctor::{paragraph_of, require_no_critical},
    node::{Node, fetch},
    table,
};

const EXAMPLES: &str = "\
Examples:
  forebay status
  forebay status --admin 10.0.0.5:9049 --json

Problems of all nodes come first, each with its cause and remedy.
Exit status: 0 no critical problem, 1 a critical problem or the node is unreachable, 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    node: Node,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Fetches and prints a node's status.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let text = fetch(arguments.node.admin, "/status", 5)?;
    let mut body: serde_json::Value = serde_json::from_str(&text).context("cannot decode the node's status")?;
    let status: Status = serde_json::from_str(&text).context("cannot decode the node's status")?;
    // A node that is stopping has no list for the cluster.
    let of_cluster =
        fetch(arguments.node.admin, "/v1/problems", 5).ok().and_then(|text| serde_json::from_str(&text).ok());
    let problems = of_cluster.map_or_else(|| status.problems.clone(), |it: Problems| it.problems);
    let savings =
        arguments.node.get("/v1/savings", 5).ok().and_then(|text| serde_json::from_str::<Savings>(&text).ok());
    if arguments.json {
        body["savings"] = serde_json::to_value(savings)?;
        body["problems"] = serde_json::to_value(&problems)?;
        println!("{body}");
    } else {
        problems
            .iter()
            .filter(|it| it.finding.severity != Severity::Info)
            .for_each(|it| print!("{}", paragraph_of(it)));
        print!("{}", render(&status, savings));
        if problems.iter().any(|it| it.finding.what == "no-quorum") {
            println!("Without a quorum, this table shows the last known state.");
        }
    }
    require_no_critical(problems.iter().map(|it| &it.finding))
}

fn render_savings(day: &Savings) -> String {
    let (saved, share) =
        (day.client_bytes.saturating_sub(day.source_bytes) as f64, |part: f64, all: u64| part * 100.0 / all as f64);
    let calls = match day.client_calls.checked_sub(day.source_calls) {
        Some(saved) => format!("{saved} of {} calls", day.client_calls),
        None => format!("no calls (clients made {}, the sources got {})", day.client_calls, day.source_calls),
    };
    let (time, all) = (duration(day.seconds), show_size(day.client_bytes));
    format!(
        "saved    in {time}: {} of {all} (hit ratio {:.0} %), {calls}\n",
        bytes(saved),
        share(saved, day.client_bytes.max(1))
    )
}

fn render(status: &Status, savings: Option<Savings>) -> String {
    let grace = match (status.grace_seconds_left, status.grace_clients_expected) {
        (0, _) => "over".to_owned(),
        (seconds, clients) => format!("{seconds} s left, {clients} clients expected"),
    };
    let mut text = format!(
        "forebay {}  {}  up {}  boot epoch {}\ncluster  {}\nclients  {}  sessions {}  opens {}  locks {}\n\
         grace    {grace}\n",
        status.version,
        status.state,
        duration(status.uptime_seconds),
        status.epoch,
        status.cluster,
        status.clients,
        status.sessions,
        status.opens,
        status.locks,
    );
    if status.is_finalised == Some(false) {
        text +=
            "upgrade  not finalised: what the previous release cannot read is off until `forebay upgrade finalize`\n";
    }
    if !matches!(status.tls.as_str(), "" | "off") {
        text += &format!("tls      {}\n", status.tls);
    }
    text.extend(savings.iter().filter(|day| day.source_calls > 0 && day.client_calls > 0).map(render_savings));
    let width = status.exports.iter().map(|export| export.name.len()).max().unwrap_or(0);
    for export in &status.exports {
        text += &format!("export   {:width$}  {}  {}\n", escape(&export.name), export.access, escape(&export.source));
    }
    if !status.seals_copies {
        text += "backup   disabled: no recovery key\n";
    }
    for backup in &status.copies {
        let age = backup.age_seconds.map_or("never".to_owned(), |seconds| format!("{} ago", duration(seconds)));
        let failure = backup.error.as_ref().map_or(String::new(), |error| format!("  FAILED: {}", escape(error)));
        let state = if backup.is_current { "current" } else { "outdated" };
        text += &format!("backup   {}  {age}  {} bytes  {state}{failure}\n", escape(&backup.to), backup.bytes);
    }
    if let Some(fleet) = &status.fleet {
        text += &render_fleet(fleet);
    }
    if let Some(members) = &status.members {
        text += &render_members(members);
    }
    text
}

fn render_fleet(fleet: &FleetStatus) -> String {
    let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let notice = match (fleet.ends, fleet.at_risk) {
        (true, _) => "  TERMINATING",
        (_, true) => "  at risk of interruption",
        _ => "",
    };
    let mut text = format!(
        "machine  {}  {}  {}{notice}\ngroup    {}  {}  target health: {}\n",
        or_dash(&fleet.instance),
        or_dash(&fleet.life_cycle),
        or_dash(&fleet.zone),
        or_dash(&fleet.group),
        or_dash(&fleet.state),
        or_dash(&fleet.target),
    );
    for failing in &fleet.troubles {
        let since = duration(failing.seconds);
        text += &format!("error    {}  {} for {since}: {}\n", failing.call, failing.reason, failing.why);
    }
    text
}

fn render_members(members: &Members) -> String {
    let leader = members.leader.map_or("none".to_owned(), |leader| format!("node {leader}"));
    let rows = members.nodes.iter().cloned().map(|it| {
        let lease = if it.lease_ms == 0 { "expired".to_owned() } else { format!("{} ms", it.lease_ms) };
        let lag = it.lag.map_or("-".to_owned(), |lag| lag.to_string());
        vec![it.node.to_string(), it.state, it.role, lag, it.weight.to_string(), lease, it.zone, it.nfs, it.control]
    });
    let table = table::render(&["node", "state", "role", " lag", " weight", "lease", "zone", "nfs", "control"], rows);
    format!(
        "\n{}  this is node {}  leader {leader}  term {}  log {}  ring {} of {} nodes\n{table}",
        members.name, members.me, members.term, members.applied, members.ring_epoch, members.ring_members,
    )
}

/// Formats a duration in a unit that suits its length.
pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_assembly::fleet::FailingCallStatus;

    #[test]
    fn long_values_keep_the_columns_of_the_members_aligned() {
        let member = |role: &str, zone: &str, nfs: &str| forebay_admin::cluster::Member {
            node: 1,
            state: "serving".into(),
            has_left: false,
            role: role.into(),
            lag: None,
            weight: 64,
            lease_ms: 2_900,
            zone: zone.into(),
            nfs: nfs.into(),
            control: "control".into(),
        };
        let nodes = vec![
            member("voter", "", "10.0.0.1:2049"),
            member("learner", "ap-southeast-2a", "[2001:db8:1234:5678::1]:2049"),
        ];
        let members = Members {
            name: "farm".into(),
            me: 1,
            leader: None,
            term: 1,
            applied: 1,
            ring_epoch: 1,
            ring_members: 2,
            nodes,
        };
        let text = render_members(&members);
        let last_columns: Vec<_> = text.lines().filter_map(|line| line.find("control")).collect();
        assert_eq!(last_columns, [last_columns[0]; 3], "{text}");
    }

    #[test]
    fn status_is_rendered_as_text() {
        let export = |name: &str| forebay_admin::ExportStatus {
            name: name.into(),
            source: "file:///srv".into(),
            access: "rw".into(),
        };
        let status = Status {
            is_finalised: Some(true),
            problems: Vec::new(),
            moving: None,
            unmoved: None,
            version: "1".into(),
            cluster: "c".into(),
            state: "serving".into(),
            epoch: 3,
            uptime_seconds: 600,
            clients: 2,
            sessions: 2,
            opens: 5,
            locks: 1,
            grace_seconds_left: 12,
            grace_clients_expected: 1,
            exports: vec![export("/a"), export("/longer")],
            tls: "required".into(),
            members: Some(Members {
                name: "farm".into(),
                me: 2,
                leader: Some(1),
                term: 4,
                applied: 99,
                ring_epoch: 7,
                ring_members: 3,
                nodes: vec![forebay_admin::cluster::Member {
                    node: 1,
                    state: "serving".into(),
                    has_left: false,
                    role: "voter".into(),
                    lag: Some(0),
                    weight: 64,
                    lease_ms: 2_900,
                    zone: "a".into(),
                    nfs: "10.0.0.1:2049".into(),
                    control: "10.0.0.1:2051".into(),
                }],
            }),
            seals_copies: true,
            copies: vec![forebay_admin::backup::DestinationStatus {
                to: "/a".into(),
                age_seconds: Some(7),
                bytes: 900,
                is_current: false,
                error: Some("the source refuses root".into()),
            }],
            fleet: Some(FleetStatus {
                instance: "i-1".into(),
                zone: "eu-west-1a".into(),
                life_cycle: "spot".into(),
                at_risk: true,
                troubles: vec![FailingCallStatus {
                    call: "DescribeTargetHealth".into(),
                    reason: "denied".into(),
                    why: "the role may not".into(),
                    seconds: 150,
                }],
                ..FleetStatus::default()
            }),
        };
        let text = render(&status, None);
        assert!(
            text.contains("up 10 min")
                && text.contains("12 s left, 1 clients expected")
                && text.contains("tls      required"),
            "{text}"
        );
        assert!(text.contains("export   /a       rw  file:///srv"), "{text}");
        assert!(text.contains("farm  this is node 2  leader node 1  term 4"), "{text}");
        assert!(text.contains("1     serving  voter"), "{text}");
        assert!(text.contains("backup   /a  7 s ago  900 bytes  outdated  FAILED: the source refuses root"), "{text}");
        assert!(text.contains("machine  i-1  spot  eu-west-1a  at risk of interruption"), "{text}");
        assert!(text.contains("group    -  -") && text.contains("denied for 2 min: the role may not"), "{text}");
        let none = render(&Status { seals_copies: false, copies: vec![], ..status }, None);
        assert!(none.contains("no recovery key"), "{none}");
    }
}
