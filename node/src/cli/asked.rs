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
        Some(_) => Err(format!("expected a name, as /data. {SOURCE_STAYS}")),
        None if !text.starts_with('/') => Err("expected an export's name, as /data".into()),
        None => Ok(text.to_owned()),
    }
}

pub(super) fn list(asked: &Asked) -> anyhow::Result<Listed> {
    let request = minreq::get(format!("http://{}/v1/exports", asked.node.admin)).with_timeout(5);
    serde_json::from_str(&answer(request, asked.node.admin)?).context("the answer is not a node's")
}

pub(super) fn answer(request: minreq::Request, admin: SocketAddr) -> anyhow::Result<String> {
    let reply = request.send().with_context(|| format!("no answer from {admin}; does a node run there?"))?;
    obeyed(reply.status_code, reply.as_bytes())?;
    Ok(reply.as_str()?.trim().to_owned())
}
