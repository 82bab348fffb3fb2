//! Live monitoring of a cluster of real processes: through any node, in a browser, with and without the admin token.

mod browser;
mod cluster;
mod disks;
mod jobs;
mod load;
mod operations;
mod page;
mod privacy;
mod problems;
mod terminal;
mod tracing;
mod transfers;

use std::{
    net::SocketAddr,
    process::{Command, Output},
};

use forebay_admin::live::view::{LiveView, NodeRow};

use crate::farm::Farm;

/// The token that authorizes admin actions.
pub const ADMIN_TOKEN: &str = "a-token-for-operators";

/// Fetches a node's view of the whole cluster.
pub fn live(admin: SocketAddr) -> LiveView {
    let reply = minreq::get(format!("http://{admin}/v1/live")).with_timeout(5).send().unwrap();
    assert_eq!(reply.status_code, 200, "{:?}", reply.as_str());
    serde_json::from_str(reply.as_str().unwrap()).unwrap()
}

/// A node's row in that view.
pub fn row(view: &LiveView, node: u64) -> &NodeRow {
    view.nodes.iter().find(|row| row.node == node).unwrap()
}

/// A node's ID in its cluster.
pub fn node_id(farm: &Farm, node: usize) -> u64 {
    farm.members(node).unwrap().me
}

/// Runs `forebay` with `token` in its environment.
pub fn forebay(admin: SocketAddr, token: Option<&str>, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_forebay"));
    command.args(arguments).arg(format!("--admin={admin}")).env_remove("FOREBAY_ADMIN_TOKEN");
    command.envs(token.map(|token| ("FOREBAY_ADMIN_TOKEN", token)));
    command.output().unwrap()
}

pub fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}
