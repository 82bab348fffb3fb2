//! A real Linux NFS client or server: a guest [`Kernel`] that runs one shell script as root.
//!
//! A guest sees the host's files read-only, with its own tmpfs on /tmp, /mnt, /root and /run. It communicates with its
//! test in two ways that bypass the server under test: console lines, and files that the test puts in the guest's
//! /run/lab. A guest is killed when it is dropped or times out, and no other process is affected.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::{
    kernel::{Boot, Kernel},
    net::{BRIDGE, Net},
    next_id, require, run, signal_group,
};

/// Polling interval for a guest's console and process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a guest to power off after its script ends.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(5);
/// Shell helpers prepended to every guest script. They print `ok NAME` or `FAIL NAME: why`.
const PRELUDE: &str = include_str!("guest-prelude.sh");
const INIT: &str = include_str!("guest-init.sh");
const OUTPUT_START: &str = "LAB-OUTPUT-BEGINS";
const OUTPUT_END: &str = "LAB-OUTPUT-ENDS ";

#[derive(Debug, Clone)]
pub struct KernelClient {
    script: String,
    variables: Vec<(String, String)>,
    files: Vec<(String, String)>,
    programs: Vec<(String, PathBuf)>,
    memory_mb: u32,
    timeout: Duration,
    kernel: Option<Kernel>,
    is_server: bool,
    xstate_workaround: bool,
}

impl KernelClient {
    /// Creates a client that runs `script`, with 192 MB of memory and a two-minute timeout.
    pub fn new(script: &str) -> KernelClient {
        KernelClient {
            script: script.into(),
            variables: Vec::new(),
            files: Vec::new(),
            programs: Vec::new(),
            memory_mb: 192,
            timeout: Duration::from_secs(120),
            kernel: None,
            is_server: false,
            xstate_workaround: false,
        }
    }

    /// Selects the kernel, overriding the environment.
    pub fn kernel(mut self, kernel: Kernel) -> KernelClient {
        self.kernel = Some(kernel);
        self
    }

    /// Marks the guest as a file server, so that `FOREBAY_LAB_SOURCE_KERNEL` selects its kernel instead of
    /// `FOREBAY_LAB_KERNEL`.
    pub fn file_server(mut self) -> KernelClient {
        self.is_server = true;
        self
    }

    /// Forces the workaround for CPUs with AMX.
    pub fn xstate_workaround(mut self) -> KernelClient {
        self.xstate_workaround = true;
        self
    }

    /// Sets a variable in the script's environment. The value may hold any character but NUL.
    pub fn variable(mut self, name: &str, value: impl ToString) -> KernelClient {
        self.variables.push((name.into(), value.to_string()));
        self
    }

    /// Puts a file into the guest's /run/lab.
    pub fn file(mut self, name: &str, text: &str) -> KernelClient {
        self.files.push((name.into(), text.into()));
        self
    }

    /// Puts a host program into the guest's /run/lab, since a guest mount may hide its original path.
    pub fn program(mut self, name: &str, path: &Path) -> KernelClient {
        self.programs.push((name.into(), path.into()));
        self
    }

    /// Overrides the default of 192 MB.
    pub fn memory_mb(mut self, memory_mb: u32) -> KernelClient {
        self.memory_mb = memory_mb;
        self
    }

    /// Overrides the two-minute timeout, which includes booting. It is multiplied by five for a QEMU guest.
    pub fn limit(mut self, timeout: Duration) -> KernelClient {
        self.timeout = timeout;
        self
    }

    /// Boots the guest and returns while it runs.
    ///
    /// # Errors
    /// Fails if not run as root, if a package is missing, or if the interface or process cannot be created.
    pub fn boot<'net>(&self, net: &'net Net) -> Result<Guest<'net>> {
        require(&[])?;
        let variable = if self.is_server { "FOREBAY_LAB_SOURCE_KERNEL" } else { "FOREBAY_LAB_KERNEL" };
        let kernel = self.kernel.map_or_else(|| Kernel::from_environment(variable), Ok)?;
        let dir =
            tempfile::Builder::new().prefix("forebay-guest-").tempdir().context("creating the guest's directory")?;
        let mut script = String::new();
        for (name, value) in &self.variables {
            script += &format!("export {name}='{}'\n", value.replace('\'', r"'\''"));
        }
        script += PRELUDE;
        script += &self.script;
        fs::write(dir.path().join("script"), script)?;
        for (name, text) in &self.files {
            fs::write(dir.path().join(name), text)?;
        }
        for (name, path) in &self.programs {
            let target = dir.path().join(name);
            fs::hard_link(path, &target)
                .or_else(|_| fs::copy(path, &target).map(drop))
                .with_context(|| format!("{} for a guest", path.display()))?;
        }
        let init = dir.path().join("init");
        fs::write(&init, INIT)?;
        fs::set_permissions(&init, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;

        let console_path = dir.path().join("console");
        let console = File::create(&console_path)?;
        let address = net.next_guest_address();
        let tap = format!("tap{}", next_id());
        net.add_tap(&tap, BRIDGE)?;
        let (host, memory_mb, xstate_workaround) = (address.octets()[3], self.memory_mb, self.xstate_workaround);
        let boot = Boot { dir: dir.path(), tap: &tap, host, memory_mb, xstate_workaround };
        let child = kernel.command(net.name(), &boot).and_then(|mut command| {
            let variables = [
                format!("LAB_ADDRESS={address}"),
                format!("LAB_DIR={}", dir.path().display()),
                format!("LAB_NAME=guest{}", address.octets()[3]),
            ];
            kernel.add_environment(&mut command, &variables);
            Ok(command.stdin(Stdio::null()).stderr(console.try_clone()?).stdout(console).spawn()?)
        });
        let child = child.inspect_err(|_| net.remove_tap(&tap)).context("booting a guest")?;
        let timeout = self.timeout * kernel.timeout_factor();
        Ok(Guest { net, address, tap, dir, child, deadline: Instant::now() + timeout, timeout })
    }

    /// Boots the guest and waits for its script to end.
    ///
    /// # Errors
    /// As [`KernelClient::boot`] and [`Guest::wait`].
    pub fn run(&self, net: &Net) -> Result<Outcome> {
        self.boot(net)?.wait()
    }
}

/// The result of a guest's script.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The script's exit status: with the prelude's `finish`, how many checks failed.
    pub status: i32,
    /// Everything the script printed on either output.
    pub output: String,
}

/// A guest that was booted.
#[derive(Debug)]
pub struct Guest<'net> {
    net: &'net Net,
    address: Ipv4Addr,
    tap: String,
    dir: tempfile::TempDir,
    child: Child,
    deadline: Instant,
    timeout: Duration,
}

impl Guest<'_> {
    /// Its address in the network.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Waits until the script has printed a line that starts with `prefix`, and returns that line.
    ///
    /// # Errors
    /// Fails if the guest exits or times out first.
    pub fn wait_for(&mut self, prefix: &str) -> Result<String> {
        loop {
            let has_exited = self.child.try_wait()?.is_some();
            // Only whole lines: the last piece may still be growing.
            let console = self.console();
            let lines = console.rfind('\n').map_or("", |end| &console[..end]);
            if let Some(line) = lines.lines().find(|line| line.starts_with(prefix)) {
                return Ok(line.to_string());
            }
            if has_exited {
                bail!("the guest ended before it printed {prefix:?}:\n{console}");
            }
            self.sleep_or_time_out(prefix)?;
        }
    }

    /// Like [`Guest::wait_for`], but returns `None` if the line does not appear before the given timeout.
    pub fn wait_for_timeout(&mut self, prefix: &str, timeout: Duration) -> Option<String> {
        let deadline = std::mem::replace(&mut self.deadline, Instant::now() + timeout);
        let line = self.wait_for(prefix).ok();
        self.deadline = deadline;
        line
    }

    /// Puts an empty file into the guest's /run/lab. A script waits for it with the prelude's `await`.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn signal(&self, name: &str) -> Result<()> {
        fs::write(self.dir.path().join(name), "").with_context(|| format!("signal {name}"))
    }

    /// Takes the guest's network link down for `time`.
    ///
    /// # Errors
    /// Fails if the interface does not exist.
    pub fn disconnect(&self, time: Duration) -> Result<()> {
        for state in ["down", "up"] {
            run(Command::new("ip").args(["-n", self.net.name(), "link", "set", &self.tap, state]))?;
            if state == "down" {
                std::thread::sleep(time);
            }
        }
        Ok(())
    }

    /// What the guest's console shows so far.
    pub fn console(&self) -> String {
        let bytes = fs::read(self.dir.path().join("console")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\r', "")
    }

    /// Whether the script has ended or the guest has died.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None)) || self.console().contains(OUTPUT_END)
    }

    /// Waits for the script's end.
    ///
    /// # Errors
    /// When the guest runs out of time or dies without finishing the script; the error shows its console.
    pub fn wait(mut self) -> Result<Outcome> {
        // A kernel may hang while powering off, when its output is already complete.
        let mut finished_at: Option<Instant> = None;
        while self.child.try_wait()?.is_none() && finished_at.is_none_or(|at| at.elapsed() < POWER_OFF_TIMEOUT) {
            if finished_at.is_none() && self.console().contains(OUTPUT_END) {
                finished_at = Some(Instant::now());
            }
            self.sleep_or_time_out("the script's end")?;
        }
        let console = self.console();
        let (_, script) = console.split_once(&format!("{OUTPUT_START}\n")).unwrap_or(("", ""));
        // The script's last line may lack its line feed, so the mark is not always at the start of one.
        let Some((output, end)) = script.rsplit_once(OUTPUT_END) else {
            bail!("the guest died before its script ended; its console:\n{console}");
        };
        let status = end.lines().next().unwrap_or_default().trim();
        let status = status.parse().with_context(|| format!("exit status {status:?}"))?;
        Ok(Outcome { status, output: output.to_string() })
    }

    fn sleep_or_time_out(&self, waiting_for: &str) -> Result<()> {
        if Instant::now() > self.deadline {
            bail!(
                "timed out after {:?} with the guest still running, waiting for {waiting_for}; its console:\n{}",
                self.timeout,
                self.console()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            signal_group(self.child.id(), libc::SIGKILL);
            let _ = self.child.wait();
        }
        self.net.remove_tap(&self.tap);
    }
}
