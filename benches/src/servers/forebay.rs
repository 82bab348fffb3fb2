//! `forebay serve` from the same build as this program.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::EXPORT;
use crate::process::ChildGuard;

pub fn start(tree: &Path, dir: &Path, listen: SocketAddr, admin: SocketAddr, options: &[String]) -> Result<ChildGuard> {
    let mut command = Command::new(binary()?);
    command.args(["serve", "--listen", &listen.to_string(), "--admin", &admin.to_string(), "--lease-seconds", "60"]);
    command.arg("--export").arg(format!("{EXPORT}=file://{},rw,no_root_squash", tree.display()));
    command.arg("--data-dir").arg(dir.join("data")).args(options);
    ChildGuard::start(command, &dir.join("log"))
}

/// The recovery key for backups of benchmark clusters.
pub const RECOVERY_KEY: &str = "a recovery key for measurements, which are nobody's secret";

/// The configuration of a standalone cache.
#[derive(Clone, Debug)]
pub struct CacheSetup {
    /// Where the source serves.
    pub source: SocketAddr,
    /// The `--ram-cache` argument.
    pub ram: &'static str,
    /// The NVMe store's directory, if any.
    pub store: Option<PathBuf>,
    /// Extra export options, each preceded by a comma.
    pub options: &'static str,
}

/// With the option `mountport=`, the source is reached over NFSv3.
fn cached_export(source: SocketAddr, options: &str) -> String {
    let scheme = if options.contains(",mountport=") { "nfs3" } else { "nfs" };
    format!("{EXPORT}={scheme}://{source}{EXPORT},rw,no_root_squash{options}")
}

pub fn start_cache(setup: &CacheSetup, dir: &Path, listen: SocketAddr, admin: SocketAddr) -> Result<ChildGuard> {
    let mut command = Command::new(binary()?);
    command.args(["serve", "--listen", &listen.to_string(), "--admin", &admin.to_string(), "--lease-seconds", "60"]);
    command.arg("--export").arg(cached_export(setup.source, setup.options));
    command.arg("--data-dir").arg(dir.join("data")).args(["--ram-cache", setup.ram]);
    if let Some(store) = &setup.store {
        command.arg("--cache").arg(store).args(["--cache-size", "4GiB"]);
    }
    ChildGuard::start(command, &dir.join("log"))
}

/// What all nodes of a cluster have in common.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// Where the source serves.
    pub source: SocketAddr,
    /// Whether chunks are encrypted between nodes.
    pub encrypt: bool,
    /// The backup directory, or `None` for no backups.
    pub backup_dir: Option<PathBuf>,
    /// Extra export options, each preceded by a comma.
    pub options: &'static str,
}

impl ClusterSetup {
    /// Returns the default configuration.
    pub fn new(source: SocketAddr) -> Self {
        Self { source, encrypt: true, backup_dir: None, options: "" }
    }
}

#[derive(Clone, Debug)]
pub struct ClusterNode {
    /// The cluster-wide configuration.
    pub setup: ClusterSetup,
    /// RAM cache size in bytes.
    pub ram: u64,
    /// The address for control RPCs from peers.
    pub control: SocketAddr,
    /// The address from which peers fetch chunks.
    pub peer: SocketAddr,
    /// All nodes' control addresses.
    pub seeds: Vec<String>,
}

pub fn start_node(node: &ClusterNode, dir: &Path, listen: SocketAddr, admin: SocketAddr) -> Result<ChildGuard> {
    let token = dir.join("token");
    std::fs::write(&token, "a token for measurements")?;
    let mut command = Command::new(binary()?);
    command.args(["serve", "--listen", &listen.to_string(), "--admin", &admin.to_string(), "--lease-seconds", "60"]);
    command.arg("--export").arg(cached_export(node.setup.source, node.setup.options));
    command.arg("--data-dir").arg(dir.join("data")).args(["--ram-cache", &node.ram.to_string()]);
    command.args(["--cluster", "bench", "--join", &node.seeds.join(",")]);
    command.args(["--bootstrap-expect", &node.seeds.len().to_string()]).arg("--token-file").arg(token);
    command.args(["--control", &node.control.to_string(), "--peer", &node.peer.to_string()]);
    command.args(["--encrypt-chunks", &node.setup.encrypt.to_string()]);
    match &node.setup.backup_dir {
        Some(backup_dir) => {
            command.env("FOREBAY_RECOVERY_KEY", RECOVERY_KEY);
            command.arg("--backup-to").arg(backup_dir).args(["--backup", "off", "--backup-seconds", "1"]);
        }
        None => {
            command.args(["--backup", "off"]);
        }
    }
    ChildGuard::start(command, &dir.join("log"))
}

/// `FOREBAY_BIN`, or the program beside this one, built if it is not there.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("FOREBAY_BIN") {
        return Ok(path.into());
    }
    let executable = std::env::current_exe().context("finding this program")?;
    let sibling = executable.with_file_name("forebay");
    if !sibling.is_file() {
        eprintln!("no forebay binary next to this program: building it");
        let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        build.args(["build", "--package", "forebay-node", "--bin", "forebay"]);
        if !cfg!(debug_assertions) {
            build.arg("--release");
        }
        if !build.status().context("running cargo")?.success() || !sibling.is_file() {
            bail!("{} not found: build it in the workspace directory, or set FOREBAY_BIN", sibling.display());
        }
    }
    Ok(sibling)
}
