//! `forebay token`.

use std::path::PathBuf;

use anyhow::Context as _;
use ring::rand::{SecureRandom, SystemRandom};

use super::node::{Node, obeyed};
use crate::config::text;

const EXAMPLES: &str = "\
Examples:
  (umask 077; forebay token rotate > /run/new-token) && install -m 0600 /run/new-token /etc/forebay.token
  forebay token rotate --new-token-file /run/new-token --admin 10.0.0.12:9049

Nodes that are in the cluster stay in it, restarts included: only who wants to be let in needs the token. Put the new one where new nodes look for it; in
AWS that is the parameter /forebay/NAME/join-token of SSM.
Exit status: 0 the old token lets nobody in any more.";
/// Random bytes in a generated token.
const BYTES: usize = 24;

/// Arguments.
#[derive(Debug, clap::Subcommand)]
pub enum Arguments {
    /// Let new nodes into the cluster with a new token only, and print it.
    #[command(after_help = EXAMPLES)]
    Rotate(Rotate),
}

/// Those of `rotate`.
#[derive(Debug, clap::Args)]
pub struct Rotate {
    #[command(flatten)]
    node: Node,
    /// Take the token in this file, and print none [default: a new one is made].
    #[arg(long, value_name = "FILE")]
    new_token_file: Option<PathBuf>,
}

/// Rotates the join token.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let Arguments::Rotate(rotate) = arguments;
    let token = match &rotate.new_token_file {
        Some(path) => text::read(path).map_err(anyhow::Error::msg)?.trim().to_owned(),
        None => fresh()?,
    };
    let asked = rotate.node.act(minreq::post, "/v1/token")?.with_body(token.clone()).with_timeout(10).send();
    let answer = asked.with_context(|| format!("no answer from {}; does a node run there?", rotate.node.admin))?;
    obeyed(answer.status_code, answer.as_bytes())?;
    if rotate.new_token_file.is_none() {
        println!("{token}");
    }
    eprintln!("new nodes need this token from now on; put it where they look for it (--token-file)");
    Ok(())
}

fn fresh() -> anyhow::Result<String> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).ok().context("the system has no randomness")?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
