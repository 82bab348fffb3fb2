//! The demo's child processes. The file server and each cache node are a `forebay serve`.

use std::{
    net::{SocketAddr, TcpListener},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;

/// Timeout for a node to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A node in a child process. Dropping this value kills it with SIGKILL.
pub(super) struct Process {
    /// Where it serves NFS.
    pub nfs: SocketAddr,
    /// Its admin address.
    pub admin: SocketAddr,
    child: Child,
    log: PathBuf,
}

/// Bytes served to clients, by tier.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Served {
    pub ram: f64,
    pub nvme: f64,
    pub source: f64,
    /// To the clients of other nodes.
    pub peer: f64,
    /// Calls to the source.
    pub calls: f64,
}

impl Process {
    /// Starts a node and waits until it serves.
    pub(super) fn start(listen: SocketAddr, home: &Path, arguments: &[String]) -> anyhow::Result<Self> {
        let mut process = Self::spawn(listen, home, arguments)?;
        process.wait()?;
        Ok(process)
    }

    /// Starts a node, which may have to wait for others before it serves.
    pub(super) fn spawn(listen: SocketAddr, home: &Path, arguments: &[String]) -> anyhow::Result<Self> {
        std::fs::create_dir_all(home)?;
        let nfs = if listen.port() == 0 { free(listen)? } else { listen };
        let admin = free(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        let log = std::fs::File::options().create(true).append(true).open(home.join("log"))?;
        let mut command = Command::new(std::env::current_exe().context("cannot find the forebay executable")?);
        command.args(["serve", "--listen", &nfs.to_string(), "--admin", &admin.to_string(), "--data-dir"]);
        command.arg(home.join("data")).args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // SAFETY: prctl is async-signal-safe and takes numbers; it touches only the new process.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
        let child = command.spawn().context("cannot start a node")?;
        Ok(Self { nfs, admin, child, log: home.join("log") })
    }

    /// Waits until it serves.
    pub(super) fn wait(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.is_serving() {
            let exit = self.child.try_wait()?;
            if exit.is_some() || started.elapsed() > START_TIMEOUT {
                let log = std::fs::read_to_string(&self.log).unwrap_or_default();
                anyhow::bail!("a node failed to start:\n{log}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn is_serving(&self) -> bool {
        let response = minreq::get(format!("http://{}/healthz", self.admin)).with_timeout(1).send();
        response.is_ok_and(|reply| reply.status_code == 200)
    }

    /// Reads the node's totals from its metrics.
    pub(super) fn served(&self) -> anyhow::Result<Served> {
        let reply = minreq::get(format!("http://{}/metrics", self.admin)).with_timeout(5).send()?;
        let text = reply.as_str()?;
        let sum = |name: &str, label: &str| -> f64 {
            let rows = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
            rows.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
        };
        let bytes = |tier: &str| sum("forebay_read_bytes_total{", &format!("tier=\"{tier}\""));
        let calls = sum("forebay_source_calls_total{", "") - sum("forebay_source_calls_total{", "SESSION");
        let (ram, nvme, source, peer) = (bytes("ram"), bytes("nvme"), bytes("source"), bytes("peer"));
        Ok(Served { ram, nvme, source, peer, calls })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A port that was just free on all addresses.
pub(super) fn free_port() -> anyhow::Result<u16> {
    Ok(free(SocketAddr::from(([0, 0, 0, 0], 0)))?.port())
}

/// A socket address with a port that was just free.
fn free(address: SocketAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind(SocketAddr::new(address.ip(), 0)).context("cannot find a free port")?;
    Ok(listener.local_addr()?)
}
