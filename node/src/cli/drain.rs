//! `forebay drain`.

use std::time::Duration;

use anyhow::Context as _;

use super::node::{Node, check_status};
use crate::admin::Status;

const EXAMPLES: &str = "\
Examples:
  forebay drain
  forebay drain --admin 10.0.0.12:9049

The node fails its health check, moves its clients to other nodes and exits, as on SIGTERM. Clients pause for well
under a second.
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
        if let Ok(status) = serde_json::from_str::<Status>(response.as_str().unwrap_or_default())
            && last_printed.replace(status.clients) != Some(status.clients)
        {
            eprintln!("{} clients remaining", status.clients);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    eprintln!("the node has stopped");
    Ok(())
}
