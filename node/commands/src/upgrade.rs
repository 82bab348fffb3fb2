//! `forebay upgrade`.

use anyhow::Context as _;
use forebay_admin::upgrade::UpgradeStatus;

use super::node::{Node, check_status};

const EXAMPLES: &str = "\
Examples:
  forebay upgrade status
  forebay upgrade finalize --admin 10.0.0.12:9049

Features that earlier releases cannot read stay off until the upgrade is finalised. Until then, any node can be
rolled back. A new cluster is finalised from the start.
Exit status: 0 the state was shown, or the upgrade is finalised.";
const TIMEOUT_SECONDS: u64 = 30;

/// Arguments.
#[derive(Debug, clap::Subcommand)]
pub enum Arguments {
    /// Show the cluster version, and the version that each node supports.
    #[command(after_help = EXAMPLES)]
    Status(Target),
    /// Enable the features of this release. Earlier releases cannot run in the cluster afterwards.
    #[command(after_help = EXAMPLES)]
    #[command(alias = "finalise")]
    Finalize(Target),
}

/// The node to contact.
#[derive(Debug, clap::Args)]
pub struct Target {
    #[command(flatten)]
    node: Node,
}

pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let decode = |body: &str| serde_json::from_str::<UpgradeStatus>(body).context("cannot decode the node's response");
    let (Arguments::Status(Target { node }) | Arguments::Finalize(Target { node })) = arguments;
    let mut status = decode(&node.get("/v1/upgrade", TIMEOUT_SECONDS)?)?;
    if let Arguments::Finalize(_) = arguments {
        let reply = node.action_request(minreq::post, "/v1/upgrade/finalize")?.with_timeout(TIMEOUT_SECONDS).send();
        let reply = reply.with_context(|| format!("cannot reach a node at {}; is it running?", node.admin))?;
        check_status(reply.status_code, reply.as_bytes())?;
        status = decode(reply.as_str()?)?;
    }
    println!("cluster version {}", status.cluster_version);
    for node in &status.nodes {
        let supports = node.supports.map_or("does not respond".into(), |version| format!("supports version {version}"));
        println!("node {} {supports}", node.node);
    }
    let obstacles = status.obstacles();
    if status.cluster_version >= status.latest_version {
        println!("The upgrade is finalised.");
    } else if obstacles.is_empty() {
        println!("A rollback is still possible. `forebay upgrade finalize` enables version {}.", status.latest_version);
    } else {
        println!("The upgrade cannot be finalised yet: {}.", obstacles.join(", "));
    }
    Ok(())
}
