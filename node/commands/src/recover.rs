//! `forebay recover`.

use std::time::{Duration, Instant};

use forebay_admin::recover::RecoverRequest;

use super::node::{Node, fetch, send};

const EXAMPLES: &str = "\
Examples:
  forebay recover
  forebay recover --confirm-stopped

Use this when the quorum is lost for good. Run it against one surviving node, or against one new node if none has
survived. The cluster continues from that node's replica or from the newest backup, whichever is more recent, and the
other nodes join it. Clients keep their mounts, and reclaim their opens and locks. Without --confirm-stopped, the
command only names the nodes that must be stopped. It also replaces a lost place for claims, without a restart if the
cluster has a quorum.
Exit status: 0 the node serves again.";
/// A large state takes minutes to fetch and to rebuild.
const TIMEOUT_SECONDS: u64 = 3_600;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Attest that the nodes which do not respond are stopped. If they run, two clients can get the same lock.
    #[arg(long)]
    confirm_stopped: bool,
    #[command(flatten)]
    node: Node,
}

pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (admin, body) = (arguments.node.admin, RecoverRequest { confirm_stopped: arguments.confirm_stopped });
    let request = arguments.node.action_request(minreq::post, "/v1/recover")?;
    let request = request.with_header("Content-Type", "application/json").with_body(serde_json::to_string(&body)?);
    eprintln!("looking for other nodes and for backups");
    println!("{}", forebay_telemetry::text::escape(&send(request.with_timeout(TIMEOUT_SECONDS), admin)?));
    let began = Instant::now();
    while let Err(error) = fetch(admin, "/healthz", 5) {
        if began.elapsed() > START_TIMEOUT {
            return Err(error.context("the node does not serve yet; see its log"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    println!("the node serves again");
    Ok(())
}
