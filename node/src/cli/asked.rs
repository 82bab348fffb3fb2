//! Arguments and HTTP helpers shared by the export commands.

use std::net::SocketAddr;

use anyhow::Context as _;

use super::node::{Node, obeyed};
use crate::admin::exports::{Listed, SOURCE_STAYS};

#[derive(Debug, clap::Args)]
pub(super) struct Asked {
    #[command(flatten)]
    pub(super) node: Node,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
}

pub(super) fn name_alone(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some(_) => Err(format!("expected an export name, such as /data; {SOURCE_STAYS}")),
        None if !text.starts_with('/') => Err("expected an export name, such as /data".into()),
        None => Ok(text.to_owned()),
    }
}

pub(super) fn list(asked: &Asked) -> anyhow::Result<Listed> {
    let request = minreq::get(format!("http://{}/v1/exports", asked.node.admin)).with_timeout(5);
    serde_json::from_str(&answer(request, asked.node.admin)?).context("cannot decode the node's response")
}

pub(super) fn answer(request: minreq::Request, admin: SocketAddr) -> anyhow::Result<String> {
    let reply = request.send().with_context(|| format!("cannot reach a node at {admin}; is it running?"))?;
    obeyed(reply.status_code, reply.as_bytes())?;
    Ok(reply.as_str()?.trim().to_owned())
}
