//! `forebay drain`.

use std::time::Duration;

use anyhow::Context as _;

use super::node::{Node, obeyed};
use crate::admin::Status;

const EXAMPLES: &str = "\
Examples:
  forebay drain
  forebay drain --admin 10.0.0.12:9049

The node says to its balancer that it is not to be sent clients, hands those that it has over to the other nodes, and ends: the same as after SIGTERM.
Clients notice a pause of well under a second. Exit status: 0 it has ended.";
/// Interval between polls of the drain's progress.
const LOOK: Duration = Duration::from_millis(500);

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    node: Node,
    /// Return at once instead of when the node has ended.
    #[arg(long)]
    no_wait: bool,
}

/// Drains a node.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let admin = arguments.node.admin;
    let asked = arguments.node.act(minreq::post, "/v1/drain")?.with_timeout(5).send();
    let answer = asked.with_context(|| format!("no answer from {admin}; does a node run there?"))?;
    obeyed(answer.status_code, answer.as_bytes())?;
    if arguments.no_wait {
        eprintln!("the node drains");
        return Ok(());
    }
    let mut told = None;
    while let Ok(answer) = minreq::get(format!("http://{admin}/status")).with_timeout(5).send() {
        if let Ok(status) = serde_json::from_str::<Status>(answer.as_str().unwrap_or_default())
            && told.replace(status.clients) != Some(status.clients)
        {
            eprintln!("{} clients are still here", status.clients);
        }
        std::thread::sleep(LOOK);
    }
    eprintln!("the node has ended");
    Ok(())
}
