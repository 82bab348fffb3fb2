//! Fetches guest kernels and builds their boot commands.
//!
//! A guest runs either Debian 12's User-Mode Linux, an ordinary process that boots in a second, or an unmodified
//! distribution kernel under QEMU. QEMU runs without KVM and is about ten times slower, so it suits only functional
//! tests.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::{in_namespace, package_cache::fetch_cached, require, run};

const FETCH: &str = include_str!("fetch-kernel.sh");
const WORKAROUNDS: &str = include_str!("user_mode.c");
/// The 9p mount options for host directories in a QEMU guest.
const SHARE_OPTIONS: &str = "trans=virtio,version=9p2000.L,msize=262144";

/// A kernel to boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Debian 12's Linux 6.1, as User-Mode Linux.
    UserMode,
    /// A Debian kernel package, from the host's suite unless another is named.
    Shipped {
        package: &'static str,
        /// `testing`, or empty for the host's suite.
        suite: &'static str,
    },
}

/// A guest's boot parameters.
pub(super) struct Boot<'a> {
    /// Seen by the guest as /run/lab.
    pub dir: &'a Path,
    /// The interface on the test's bridge.
    pub tap: &'a str,
    /// The last byte of the guest's IP and MAC addresses.
    pub host: u8,
    pub memory_mb: u32,
    /// Applies the workaround for extended register state (`user_mode.c`) even on a CPU without AMX.
    pub xstate_workaround: bool,
}

impl Kernel {
    /// The 6.12 that Debian 12 offers, and Debian 13, Ubuntu 24.04's updates and RHEL 10 have too.
    pub const V6_12: Kernel = Kernel::Shipped { package: "linux-image-6.12-amd64", suite: "" };
    pub const NEWEST: Kernel = Kernel::Shipped { package: "linux-image-amd64", suite: "testing" };

    /// Selects the kernel named by an environment variable. The default is User-Mode Linux.
    ///
    /// # Errors
    /// Fails if the value is not `6.1`, `6.12` or `newest`.
    pub fn from_environment(variable: &str) -> Result<Kernel> {
        match std::env::var(variable).as_deref() {
            Err(_) | Ok("" | "6.1") => Ok(Kernel::UserMode),
            Ok("6.12") => Ok(Kernel::V6_12),
            Ok("newest") => Ok(Kernel::NEWEST),
            Ok(other) => bail!("{variable}={other}: expected 6.1, 6.12 or newest"),
        }
    }

    /// Timeout multiplier relative to User-Mode Linux.
    pub(super) fn timeout_factor(self) -> u32 {
        if self == Kernel::UserMode { 1 } else { 5 }
    }

    /// Builds the boot command, without the environment for the guest's init.
    pub(super) fn command(self, netns: &str, boot: &Boot) -> Result<Command> {
        require(&[("modprobe", "kmod"), ("mount.nfs", "nfs-common")])?;
        match self {
            Kernel::UserMode => user_mode(netns, boot),
            Kernel::Shipped { package, suite } => emulated(netns, boot, &fetch_kernel(package, suite)?),
        }
    }

    /// Adds environment variables for the guest's init to the kernel command line.
    pub(super) fn add_environment(self, command: &mut Command, variables: &[String]) {
        match self {
            Kernel::UserMode => command.args(variables),
            Kernel::Shipped { .. } => {
                let line = format!(
                    "console=ttyS0 quiet panic=-1 mitigations=off random.trust_cpu=on LAB_SHARE={SHARE_OPTIONS} {}",
                    variables.join(" ")
                );
                command.args(["-append", &line])
            }
        };
    }
}

fn user_mode(netns: &str, boot: &Boot) -> Result<Command> {
    require(&[("linux.uml", "user-mode-linux"), ("gcc", "gcc")])?;
    // The kernel and its programs are host processes that run alternately. Waking another processor at each system call
    // makes a guest several times slower. Tests that run together have different slots.
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|slot| slot.parse().ok()).unwrap_or(0);
    let mut command = in_namespace(netns, Path::new("taskset"));
    command.args(["--cpu-list", &available_processor(slot + usize::from(boot.host))?.to_string(), "linux.uml"]);
    command.env("LD_PRELOAD", build_workarounds(boot)?);
    command.args([
        "root=/dev/root",
        "rootfstype=hostfs",
        "rootflags=/",
        "ro",
        "quiet",
        "panic=-1",
        "con=null",
        "con0=null,fd:1",
    ]);
    command
        .arg(format!("mem={}M", boot.memory_mb))
        .arg(format!("init={}", boot.dir.join("init").display()))
        .arg(format!("uml_dir={}/", boot.dir.display()))
        .arg(format!("eth0=tuntap,{}", boot.tap));
    Ok(command)
}

/// Compiles `user_mode.c` in the guest's directory, and returns the library.
fn build_workarounds(boot: &Boot) -> Result<PathBuf> {
    let (source, library) = (boot.dir.join("user_mode.c"), boot.dir.join("user_mode.so"));
    fs::write(&source, WORKAROUNDS)?;
    let mut gcc = Command::new("gcc");
    if boot.xstate_workaround || fs::read_to_string("/proc/cpuinfo")?.contains("amx_tile") {
        gcc.arg("-DWHOLE_XSTATE");
    }
    run(gcc.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(&source))
        .context("building the workarounds for User-Mode Linux")?;
    Ok(library)
}

/// Returns the number of a processor that this process may use. `index` wraps around.
fn available_processor(index: usize) -> Result<usize> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    let mut processors = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        processors.extend(first.parse::<usize>()?..=last.parse::<usize>()?);
    }
    processors.get(index % processors.len().max(1)).copied().context("no processor is available")
}

fn emulated(netns: &str, boot: &Boot, kernel: &Path) -> Result<Command> {
    let share = |path: &Path, tag: &str, extra: &str| {
        format!("local,path={},mount_tag={tag},security_model=none,multidevs=remap{extra}", path.display())
    };
    let mut command = in_namespace(netns, Path::new("qemu-system-x86_64"));
    command.args([
        "-accel",
        "tcg,thread=multi",
        "-cpu",
        "max",
        "-smp",
        "1",
        "-nodefaults",
        "-no-reboot",
        "-display",
        "none",
    ]);
    command.args(["-serial", "stdio", "-m", &format!("{}M", boot.memory_mb.max(384))]);
    command.arg("-kernel").arg(kernel.join("vmlinuz")).arg("-initrd").arg(kernel.join("initrd"));
    command.args(["-virtfs", &share(Path::new("/"), "host", ",readonly=on")]);
    command.args(["-virtfs", &share(&kernel.join("modules"), "modules", ",readonly=on")]);
    command.args(["-virtfs", &share(boot.dir, "lab", ",readonly=on")]);
    command.args(["-netdev", &format!("tap,id=net,ifname={},script=no,downscript=no", boot.tap)]);
    command.args(["-device", &format!("virtio-net-pci,netdev=net,mac=52:54:00:71:00:{:02x}", boot.host)]);
    Ok(command)
}

/// Returns the directory of a bootable kernel, fetching it if necessary.
fn fetch_kernel(package: &str, suite: &str) -> Result<PathBuf> {
    require(&[
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("busybox", "busybox-static"),
        ("cpio", "cpio"),
        ("xz", "xz-utils"),
        ("zstd", "zstd"),
    ])?;
    let name = if suite.is_empty() { package.to_owned() } else { format!("{package}-{suite}") };
    fetch_cached("lab-kernels", &name, FETCH, &[package, suite])
}
