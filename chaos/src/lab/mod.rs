//! Test infrastructure on one host: network namespaces ([`net`], [`namespace`]), kernel clients ([`kernel_client`]),
//! servers ([`server`]), clusters ([`cluster`]) behind a load balancer ([`balancer`]), and emulated instances that boot
//! an image ([`machine`]).
//!
//! Names are built from the process ID and a counter, so concurrent tests do not collide. Every resource is removed on
//! drop. A missing tool is an error that names its Debian package, never a skipped test.

pub mod address_monitor;
pub mod auto_scaling;
pub mod balancer;
pub mod cluster;
pub(crate) mod disk;
pub mod filer_model;
pub mod imds;
pub mod kdc;
pub mod kerberos;
pub mod kernel;
pub mod kernel_client;
pub mod machine;
pub mod namespace;
pub mod net;
mod package_cache;
pub mod packet_capture;
mod reset;
pub mod server;
pub mod tls;
pub mod traffic_counter;

use std::{
    path::Path,
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, Result, bail};

/// Returns a number that is unique within this process.
fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Runs a command to completion and returns its standard output.
///
/// # Errors
/// Fails if the command cannot start or exits with a non-zero status. The error includes its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Fails unless this process is root and each program is installed. `programs` pairs programs with Debian packages.
fn require(programs: &[(&str, &str)]) -> Result<()> {
    // SAFETY: geteuid reads a number and cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        bail!("the lab creates network namespaces and boots kernels: run it as root");
    }
    for (program, package) in programs {
        let found = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].iter().any(|dir| Path::new(dir).join(program).exists());
        if !found {
            bail!("{program} is not installed: apt-get install {package}");
        }
    }
    Ok(())
}

/// Builds a command that runs in a namespace and in its own process group. The kernel kills the process if the thread
/// that spawned it exits.
pub fn in_namespace(netns: &str, program: &Path) -> Command {
    let mut command = Command::new("ip");
    forebay_fixtures::process::bind_to_thread(command.args(["netns", "exec", netns]).arg(program));
    command
}

/// Sends a signal to the process group of `leader`, ignoring errors.
fn signal_group(leader: u32, signal: libc::c_int) {
    // SAFETY: kill takes numbers; the group is one that `in_namespace` made, whose leader has not been reaped yet.
    unsafe { libc::kill(-(leader as libc::pid_t), signal) };
}
