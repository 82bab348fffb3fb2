//! `forebay drain`.

use std::{io::ErrorKind, time::Duration};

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
Exit status: 0 the node has stopped (with --no-wait: the drain has started), 1 it has refused or does not respond.";
/// Interval between polls of the drain's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// If these all time out, they take a minute.
const FAILED_POLLS_MAX: u32 = 10;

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
    follow(|| {
        std::thread::sleep(POLL_INTERVAL);
        Ok(minreq::get(format!("http://{admin}/status")).with_timeout(5).send()?.as_str()?.to_owned())
    })?;
    eprintln!("the node has stopped");
    Ok(())
}

/// Prints the progress until the node has stopped. One that only fails to respond may still be moving its data.
fn follow(mut poll: impl FnMut() -> Result<String, minreq::Error>) -> anyhow::Result<()> {
    let (mut last_printed, mut failures) = (None, 0);
    loop {
        let text = match poll() {
            Ok(text) => text,
            Err(minreq::Error::IoError(error)) if error.kind() == ErrorKind::ConnectionRefused => return Ok(()),
            // The address of a container disappears with its process.
            Err(_) if failures > 0 && last_printed == Some((0, Some(100))) => return Ok(()),
            Err(error) if failures == FAILED_POLLS_MAX => {
                return Err(error)
                    .context("the node no longer responds, and may still be draining; see `forebay node list`");
            }
            Err(_) => {
                failures += 1;
                continue;
            }
        };
        failures = 0;
        let moving = serde_json::from_str::<StatusAndProblems>(&text).ok().and_then(|it| it.moving);
        if let Ok(status) = serde_json::from_str::<Status>(&text) {
            let percent = moving.map(|it| (it.done_bytes * 100).checked_div(it.bytes).unwrap_or(100));
            if last_printed.replace((status.clients, percent)) != Some((status.clients, percent)) {
                let data = moving
                    .zip(percent)
                    .map(|(it, percent)| format!(", {percent} % of {} moved", bytes(it.bytes as f64)));
                eprintln!("{} clients remaining{}", status.clients, data.unwrap_or_default());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_does_not_show_that_the_node_has_stopped() {
        let fail = |kind: ErrorKind| Err(minreq::Error::IoError(kind.into()));
        let mut polls = vec![fail(ErrorKind::ConnectionRefused), Ok("{}".into()), fail(ErrorKind::TimedOut)];
        assert!(follow(|| polls.pop().unwrap()).is_ok() && polls.is_empty());
        assert!(follow(|| fail(ErrorKind::TimedOut)).is_err());
    }
}
