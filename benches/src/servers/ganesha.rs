//! Runs NFS-Ganesha, either Debian's or the one in `FOREBAY_GANESHA`, with default settings and event-level logging.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::EXPORT;
use crate::process::ChildGuard;

#[derive(Clone, Debug)]
pub struct GaneshaSetup {
    /// The FSAL to use.
    pub fsal: Fsal,
    /// Whether a restart is followed by a grace period, as by default. This does not affect steady-state results.
    pub has_grace: bool,
    /// With a MOUNT port it serves NFSv3 beside NFSv4.1 and 4.2.
    pub mount_port: Option<u16>,
}

/// A Ganesha FSAL (storage backend).
#[derive(Clone, Debug)]
pub enum Fsal {
    Vfs(PathBuf),
    /// PROXY_V4: another server.
    Proxy(SocketAddr),
}

fn custom_binary() -> Option<PathBuf> {
    std::env::var_os("FOREBAY_GANESHA").map(PathBuf::from)
}

/// Locates `ganesha.nfsd`.
///
/// # Errors
/// Fails if it is not installed. The error names the packages.
pub fn find() -> Result<PathBuf> {
    if let Some(program) = custom_binary() {
        if !program.is_file() {
            bail!("FOREBAY_GANESHA is {}, which is not a program", program.display());
        }
        return Ok(program);
    }
    let found = ["/usr/bin", "/usr/sbin", "/usr/local/bin"]
        .iter()
        .map(|directory| Path::new(directory).join("ganesha.nfsd"))
        .find(|program| program.is_file());
    match found {
        Some(program) => Ok(program),
        None => {
            bail!("ganesha.nfsd is not installed: apt-get install nfs-ganesha nfs-ganesha-vfs, or pass --skip-ganesha")
        }
    }
}

/// Checks that the PROXY_V4 FSAL is installed.
///
/// # Errors
/// Fails if it is not. The error names the package.
pub fn find_proxy() -> Result<()> {
    find()?;
    if custom_binary().is_some() {
        // A custom build locates its own FSALs and reports a missing one.
        return Ok(());
    }
    let directories = fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
    let libraries = directories.chain([PathBuf::from("/usr/lib"), PathBuf::from("/usr/local/lib")]);
    if libraries.into_iter().any(|directory| directory.join("ganesha/libfsalproxy_v4.so").is_file()) {
        return Ok(());
    }
    bail!("NFS-Ganesha's PROXY_V4 is not installed: apt-get install nfs-ganesha-proxy-v4")
}

/// Returns Ganesha's version string.
pub fn version() -> Option<String> {
    let output = Command::new(find().ok()?).arg("-v").output().ok()?;
    let output = [output.stdout, output.stderr].concat();
    let output = String::from_utf8_lossy(&output).into_owned();
    output.lines().find(|line| line.contains("Release")).map(|line| line.trim().to_owned())
}

pub fn start(setup: &GaneshaSetup, dir: &Path, listen: SocketAddr) -> Result<ChildGuard> {
    let recovery = dir.join("recovery");
    fs::create_dir_all(&recovery)?;
    let configuration = dir.join("ganesha.conf");
    fs::write(&configuration, config_text(setup, &recovery, listen)).context("writing Ganesha's configuration")?;
    let mut command = Command::new(find()?);
    if setup.mount_port.is_some() {
        // NFSv3 needs rpcbind. This instance has a private /run and exits with the server.
        const START: &str =
            "mount -t tmpfs none /run && mkdir /run/rpcbind && { rpcbind -f & } && sleep 1 && exec \"$@\"";
        command = Command::new("unshare");
        command.args(["--mount-proc", "--pid", "--kill-child", "sh", "-c", START, "sh"]).arg(find()?);
    }
    command.args(["-F", "-L", "STDOUT", "-N", "NIV_EVENT", "-f"]).arg(&configuration).arg("-p").arg(dir.join("pid"));
    ChildGuard::start(command, &dir.join("log"))
}

fn config_text(setup: &GaneshaSetup, recovery: &Path, listen: SocketAddr) -> String {
    let (path, fsal) = match &setup.fsal {
        Fsal::Vfs(tree) => (tree.display().to_string(), "Name = VFS;".into()),
        Fsal::Proxy(source) => {
            (EXPORT.to_owned(), format!("Name = PROXY_V4; Srv_Addr = {}; NFS_Port = {};", source.ip(), source.port()))
        }
    };
    let (protocols, mount_port) = setup.mount_port.map_or(("4", 0), |port| ("3, 4", port));
    format!(
        "NFS_Core_Param {{ Protocols = {protocols}; MNT_Port = {mount_port}; Bind_addr = {}; NFS_Port = {}; Enable_NLM = false; Enable_RQUOTA = false; \
         mount_path_pseudo = true; }}\n\
         NFSv4 {{ Minor_Versions = 1, 2; Graceless = {}; Lease_Lifetime = 60; Only_Numeric_Owners = true; \
         RecoveryRoot = \"{}\"; }}\n\
         EXPORT {{ Export_Id = 1; Path = \"{path}\"; Pseudo = {EXPORT}; Access_Type = RW; Squash = No_Root_Squash; \
         SecType = sys; Protocols = {protocols}; Transports = TCP; FSAL {{ {fsal} }} }}\n",
        listen.ip(),
        listen.port(),
        !setup.has_grace,
        recovery.display(),
    )
}
