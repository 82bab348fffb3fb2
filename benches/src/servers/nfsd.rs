//! Runs the Linux kernel NFS server, if the host has one that is not in use.
//!
//! The host's exports are neither read nor changed. The nfsd threads stop when the wrapper process exits for any
//! reason.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use anyhow::{Result, ensure};

use super::EXPORT;
use crate::process::ChildGuard;

/// The start-up script, which runs in a private mount namespace.
const SCRIPT: &str = r#"
tree=$1 root=$2 export=$3 address=$4 port=$5 threads=$6
mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd
[ "$(cat /proc/fs/nfsd/threads)" = 0 ] || { echo "nfsd is already running"; exit 1; }
mount -t tmpfs tmpfs /var/lib/nfs
mkdir -p /var/lib/nfs/v4recovery "$root"
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount -t tmpfs tmpfs "$root"
mkdir "$root$export"
mount --bind "$tree" "$root$export"
# Squash all clients to nobody: a forged filehandle could reach the whole file system.
chmod o+rx "$tree"
find "$tree" -maxdepth 1 -type f -exec chown 65534 {} +
exportfs -i -o ro,no_subtree_check,all_squash,insecure,fsid=0 "$address:$root"
exportfs -i -o rw,sync,no_subtree_check,all_squash,insecure,fsid=1 "$address:$root$export"
setsid sh -c "tail -s 0.1 --pid $$ -f /dev/null; rpc.nfsd 0; exportfs -f" &
rpc.nfsd -N 3 -V 4.1 -V 4.2 -H "$address" -p "$port" "$threads"
echo Y >/proc/fs/nfsd/v4_end_grace
exec rpc.mountd -F -N 2 -N 3
"#;
/// The smallest thread count that distributions configure by default.
const THREADS_MIN: usize = 8;

/// Checks that nfsd is available and unused.
///
/// # Errors
/// Fails if it is not. The error gives the reason and any remedy.
pub fn find() -> Result<()> {
    let has_nfsd = fs::read_to_string("/proc/filesystems")?.split_whitespace().any(|name| name == "nfsd");
    ensure!(has_nfsd, "this kernel has no nfsd, or its module is not loaded (modprobe nfsd)");
    ensure!(Path::new("/usr/sbin/rpc.nfsd").is_file(), "rpc.nfsd is not installed: apt-get install nfs-kernel-server");
    let is_used = fs::read_to_string("/proc/fs/nfsd/threads").is_ok_and(|threads| threads.trim() != "0");
    ensure!(!is_used, "nfsd is already running on this machine");
    Ok(())
}

pub fn start(tree: &Path, dir: &Path, listen: SocketAddr) -> Result<ChildGuard> {
    let threads = std::thread::available_parallelism()?.get().max(THREADS_MIN);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", SCRIPT, "nfsd"]).arg(tree).arg(dir.join("root")).arg(EXPORT);
    command.args([listen.ip().to_string(), listen.port().to_string(), threads.to_string()]);
    ChildGuard::start(command, &dir.join("log"))
}
