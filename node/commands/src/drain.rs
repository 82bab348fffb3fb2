//! `forebay drain`.

use std::{
    io::ErrorKind,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_admin::{Status, Unmoved};
use forebay_telemetry::text::escape;
use forebay_vfs::units::show_size;

use super::node::{Node, check_status};

const EXAMPLES: &str = "\
Examples:
  forebay drain
  forebay drain --admin 10.0.0.12:9049

The node fails its health check, moves its clients and its cached data to other nodes, and exits, within its
--drain-seconds. Clients only pause while they move. To restart a node with its disk, send it SIGTERM instead, which
moves no data.
Exit status: 0 the node has stopped (with --no-wait: the drain has started), 1 it has refused or does not respond.";
/// Interval between polls of the drain's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For how long polls may fail before the node has finished.
const SILENCE_MAX: Duration = Duration::from_secs(60);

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
    let mut unmoved = None;
    let mut status = || -> Result<_, minreq::Error> {
        let response = minreq::get(format!("http://{admin}/status")).with_timeout(5).send()?;
        let text = response.as_str()?;
        unmoved = serde_json::from_str::<Status>(text).ok().and_then(|it| it.unmoved).or(unmoved.take());
        Ok(Progress::parse(text))
    };
    let epoch = if arguments.no_wait { None } else { status().ok().flatten().map(|progress| progress.epoch) };
    let response = arguments.node.action_request(minreq::post, "/v1/drain")?.with_timeout(5).send();
    let response = response.with_context(|| format!("cannot reach a node at {admin}; is it running?"))?;
    check_status(response.status_code, response.as_bytes())?;
    if arguments.no_wait {
        eprintln!("the node is draining");
        return Ok(());
    }
    follow(epoch, || {
        let began = Instant::now();
        std::thread::sleep(POLL_INTERVAL);
        (status(), began.elapsed())
    })?;
    if let Some(Unmoved { reason, bytes: rest }) = unmoved {
        eprintln!(
            "{} were not moved, because {}; the other nodes will fetch them from the source",
            show_size(rest),
            escape(&reason)
        );
    }
    eprintln!("the node has stopped");
    Ok(())
}

/// What a poll of `/status` shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    epoch: u64,
    clients: usize,
    /// The percentage of the data that has been moved, and its total in bytes.
    moved: Option<(u64, u64)>,
}

impl Progress {
    /// `None` while a node is starting.
    fn parse(text: &str) -> Option<Self> {
        let Status { epoch, clients, moving, .. } = serde_json::from_str(text).ok()?;
        let moved = moving.map(|it| (it.done_bytes.saturating_mul(100).checked_div(it.bytes).unwrap_or(100), it.bytes));
        Some(Self { epoch, clients, moved })
    }

    fn is_complete(self) -> bool {
        self.clients == 0 && self.moved.is_some_and(|(percent, _)| percent == 100)
    }
}

/// The result of a poll, and the time that it has taken.
type Poll = (Result<Option<Progress>, minreq::Error>, Duration);

/// Prints the progress until the process of boot epoch `epoch` has stopped. One that only fails to respond may still be
/// moving its data.
fn follow(epoch: Option<u64>, mut poll: impl FnMut() -> Poll) -> anyhow::Result<()> {
    let (mut last, mut silence) = (None::<Progress>, Duration::ZERO);
    loop {
        let (result, took) = poll();
        match result {
            // A supervisor has restarted the node.
            Ok(progress) if epoch.is_some() && progress.map(|it| it.epoch) != epoch => return Ok(()),
            Ok(progress) => {
                silence = Duration::ZERO;
                if let Some(progress) = progress.filter(|it| last.replace(*it) != Some(*it)) {
                    let data = |(percent, total)| match percent {
                        0 => format!(", moving {}", show_size(total)),
                        _ => format!(", {percent} % of {} moved", show_size(total)),
                    };
                    eprintln!("{} clients remaining{}", progress.clients, progress.moved.map(data).unwrap_or_default());
                }
            }
            Err(minreq::Error::IoError(error)) if error.kind() == ErrorKind::ConnectionRefused => return Ok(()),
            // The address of a container disappears with its process.
            Err(_) if !silence.is_zero() && last.is_some_and(Progress::is_complete) => return Ok(()),
            Err(_) if silence + took < SILENCE_MAX => silence += took,
            Err(error) => {
                return Err(error)
                    .context("the node no longer responds, and may still be draining; see `forebay node list`");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows polls of a second each. Returns whether the node counts as stopped, and after how many polls.
    fn outcome(polls: &[Result<Progress, ErrorKind>]) -> (bool, usize) {
        let mut count = 0;
        let result = follow(Some(1), || {
            count += 1;
            let poll = polls[(count - 1).min(polls.len() - 1)];
            (poll.map(Some).map_err(|kind| minreq::Error::IoError(kind.into())), Duration::from_secs(1))
        });
        (result.is_ok(), count)
    }

    #[test]
    fn node_has_stopped_only_if_it_refuses_has_restarted_or_vanishes_when_done() {
        let moved = |percent| Ok(Progress { epoch: 1, clients: 0, moved: Some((percent, 1 << 30)) });
        let (timeout, refusal) = (Err(ErrorKind::TimedOut), Err(ErrorKind::ConnectionRefused));
        assert_eq!(outcome(&[timeout, moved(50), refusal]), (true, 3));
        assert_eq!(outcome(&[moved(50), Ok(Progress { epoch: 2, clients: 9, moved: None }), refusal]), (true, 2));
        assert_eq!(outcome(&[moved(100), timeout, moved(100), timeout]), (true, 5));
        assert_eq!(outcome(&[timeout, moved(50), Err(ErrorKind::ConnectionReset)]), (false, 62));
    }
}
