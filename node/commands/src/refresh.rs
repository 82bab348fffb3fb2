//! `forebay refresh`.

use anyhow::Context as _;
use forebay_admin::refresh::{Refreshed, Request};
use forebay_telemetry::text::escape;

use super::{
    cache_client::{Paths, print_failure},
    node::Node,
};

const EXAMPLES: &str = "\
Examples:
  forebay refresh /tools/maya
  forebay refresh --files-from changed.txt

Run it after changing files at the file server. All nodes revalidate the names and attributes of the paths' exports at
their next use, and recall the delegations of changed files. Unchanged data and pins stay. A path need not exist.
Exit status: 0 all nodes have confirmed, 1 some have not or a path is in no export, 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    paths: Paths,
    #[command(flatten)]
    node: Node,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mut sum = Refreshed::default();
    let mut failed = 0;
    arguments.paths.in_batches(|batch| {
        batch.failures.iter().for_each(print_failure);
        failed += batch.failures.len();
        if batch.paths.is_empty() {
            return Ok(());
        }
        let response =
            arguments.node.post("/v1/refresh", &Request { paths: batch.paths, each: arguments.paths.is_list() })?;
        let mut refreshed: Refreshed = serde_json::from_str(&response).context("cannot decode the node's response")?;
        refreshed.failures.iter().for_each(print_failure);
        failed += refreshed.failures.len();
        refreshed.errors.retain(|error| sum.errors.iter().all(|earlier| earlier.node != error.node));
        sum.errors.append(&mut refreshed.errors);
        sum.exports.append(&mut refreshed.exports);
        sum.nodes.append(&mut refreshed.nodes);
        sum.seconds += refreshed.seconds;
        Ok(())
    })?;
    sum.nodes.retain(|node| sum.errors.iter().all(|error| error.node != *node));
    if arguments.json {
        println!("{}", serde_json::to_string(&sum)?);
    } else {
        let exports = match (sum.exports.first(), sum.exports.len()) {
            (Some(name), 1) => escape(name).into_owned(),
            (_, count) => format!("{count} exports"),
        };
        let nodes = if sum.nodes.len() == 1 { "1 node".into() } else { format!("{} nodes", sum.nodes.len()) };
        eprintln!("refreshed {exports} on {nodes} in {:.3} s", sum.seconds);
    }
    sum.errors.iter().for_each(|error| eprintln!("node {}: {}", error.node, escape(&error.error)));
    anyhow::ensure!(
        sum.errors.is_empty(),
        "the nodes above may serve the old state until their attribute timeouts; repeat the command"
    );
    anyhow::ensure!(failed == 0, "{failed} failed, listed above");
    Ok(())
}
