//! The `forebay` command. The rest of a node is in the crates under `node/`.

pub mod cli;
pub mod run;
