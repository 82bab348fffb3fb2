//! `forebay upgrade`.

use anyhow::Context as _;
use forebay_admin::upgrade::UpgradeStatus;
use forebay_telemetry::text::escape;

use super::node::{Node, check_status};

const EXAMPLES: &str = "\
Examples:
  forebay upgrade status
  forebay upgrade finalize --admin 10.0.0.12:9049
  forebay upgrade finalize --one-second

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
    Finalize {
        #[command(flatten)]
        target: Target,
        /// In a cluster, give the exports under close-to-open `policy=one-second,serve_stale=60`, which keeps the load on their sources.
        #[arg(long)]
        one_second: bool,
    },
}

/// The node to contact.
#[derive(Debug, clap::Args)]
pub struct Target {
    #[command(flatten)]
    node: Node,
}

fn show_changing(exports: &[String], is_one_second: bool) {
    if exports.is_empty() {
        return;
    }
    println!(
        "{}",
        match is_one_second {
            true => "These exports get policy=one-second, and serve_stale=60 unless they state it:",
            false => {
                "At the finalisation, each open in these exports begins to ask the source (not with source_writers=none),\n\
                 whose load can rise severalfold, and serve_stale becomes 0 unless it is stated.\n\
                 `policy=one-second,serve_stale=60` avoids both:"
            }
        }
    );
    exports.iter().for_each(|export| println!("  {}", escape(export)));
}

pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let decode = |body: &str| serde_json::from_str::<UpgradeStatus>(body).context("cannot decode the node's response");
    let (Arguments::Status(Target { node }) | Arguments::Finalize { target: Target { node }, .. }) = arguments;
    let mut status = decode(&node.get("/v1/upgrade", TIMEOUT_SECONDS)?)?;
    if let Arguments::Finalize { one_second, .. } = *arguments {
        let path = if one_second { "/v1/upgrade/finalize?one_second=true" } else { "/v1/upgrade/finalize" };
        let reply = node.action_request(minreq::post, path)?.with_timeout(TIMEOUT_SECONDS).send();
        let reply = reply.with_context(|| format!("cannot reach a node at {}; is it running?", node.admin))?;
        check_status(reply.status_code, reply.as_bytes())?;
        show_changing(&status.changing_exports, one_second);
        status = decode(reply.as_str()?)?;
    }
    println!("cluster version {}", status.cluster_version);
    for node in &status.nodes {
        let supports = node.supports.map_or("does not respond".into(), |version| format!("supports version {version}"));
        println!("node {} {supports}", node.node);
    }
    show_changing(&status.changing_exports, false);
    let obstacles = status.obstacles();
    if status.cluster_version >= status.latest_version {
        println!("The upgrade is finalised.");
    } else if obstacles.is_empty() {
        println!("A rollback is still possible. `forebay upgrade finalize` enables version {}.", status.latest_version);
        println!(
            "A standalone node then takes the new defaults of follow_clients=, --balancer and --id-domain, unless it states them."
        );
    } else {
        println!("The upgrade cannot be finalised yet: {}.", obstacles.join(", "));
    }
    Ok(())
}
