//! `forebay drain`.

use std::time::Duration;

use anyhow::Context as _;

use super::node::{Node, check_status};
use crate::admin::{Status, StatusAndProblems, doctor::diagnose::bytes};

const EXAMPLES: &str = "\
Examples:
  forebay drain
  forebay drain --admin 10.0.0.12:9049

The node fails its health check, moves its clients and its cached data to other nodes, and exits, within its
--drain-seconds. Clients pause for well under a second. To restart a node with its disk, send it SIGTERM instead, which
moves no data.
Exit status: 0 the node has stopped (with --no-wait: the drain has started).";
/// Interval between polls of the drain's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    node: Node,
    /// Return immediately instead of waiting for the node to stop.
    #[arg(long)]
    no_wait: bool,
}

/// Drains a node.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let admin = arguments.node.admin;
    let response = arguments.node.action_request(minreq::post, "/v1/drain")?.with_timeout(5).send();
    let response = response.with_context(|| format!("cannot reach a node at {admin}; is it running?"))?;
    check_status(response.status_code, response.as_bytes())?;
    if arguments.no_wait {
        eprintln!("the node is draining");
        return Ok(());
    }
    let mut last_printed = None;
    while let Ok(response) = minreq::get(format!("http://{admin}/status")).with_timeout(5).send() {
        let text = response.as_str().unwrap_or_default();
        let moving = serde_json::from_str::<StatusAndProblems>(text).ok().and_then(|it| it.moving);
        if let Ok(status) = serde_json::from_str::<Status>(text) {
            let percent = moving.map(|it| (it.done_bytes * 100).checked_div(it.bytes).unwrap_or(100));
            if last_printed.replace((status.clients, percent)) != Some((status.clients, percent)) {
                let data = moving
                    .zip(percent)
                    .map(|(it, percent)| format!(", {percent} % of {} moved", bytes(it.bytes as f64)));
                eprintln!("{} clients remaining{}", status.clients, data.unwrap_or_default());
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    eprintln!("the node has stopped");
    Ok(())
}
