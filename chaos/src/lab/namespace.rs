//! An emulated host: a network namespace with a packet filter and one interface, attached to a bridge in another
//! namespace. Callers start their own processes in it by name.

use std::{fs::File, net::Ipv4Addr, os::fd::AsRawFd, process::Command};

use anyhow::{Context, Result};

use super::{next_id, require, run};

/// A bridge to attach namespaces to.
#[derive(Clone, Copy, Debug)]
pub struct Bridge<'name> {
    pub namespace: &'name str,
    pub name: &'name str,
    /// The bridge's address, which is the default gateway of attached namespaces.
    pub gateway: Ipv4Addr,
}

/// A network namespace, which is deleted on drop.
#[derive(Debug)]
pub struct Namespace {
    name: String,
    address: Ipv4Addr,
}

impl Namespace {
    /// Creates a namespace with this address on a bridge.
    ///
    /// # Errors
    /// Fails if not run as root, or if `ip` is missing or fails.
    pub fn create(bridge: Bridge<'_>, address: Ipv4Addr) -> Result<Self> {
        require(&[("ip", "iproute2"), ("nft", "nftables")])?;
        let number = next_id();
        let machine = Self { name: format!("fblab{}-{number}", std::process::id()), address };
        run(Command::new("ip").args(["netns", "add", &machine.name]))?;
        let (port, cidr) = (format!("port{number}"), format!("{address}/24"));
        let peer = ["type", "veth", "peer", "name", "eth0", "netns", &machine.name];
        run(Command::new("ip").args(["-n", bridge.namespace, "link", "add", &port]).args(peer))?;
        run(Command::new("ip").args(["-n", bridge.namespace, "link", "set", &port, "master", bridge.name, "up"]))?;
        machine.ip(&["link", "set", "lo", "up"])?;
        machine.ip(&["addr", "add", &cidr, "dev", "eth0"])?;
        machine.ip(&["link", "set", "eth0", "up"])?;
        machine.ip(&["route", "add", "default", "via", &bridge.gateway.to_string()])?;
        Ok(machine)
    }

    /// Runs `ip` in the namespace.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn ip(&self, arguments: &[&str]) -> Result<()> {
        run(Command::new("ip").args(["-n", &self.name]).args(arguments)).map(drop)
    }

    /// The name for `ip netns`.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Replaces the nftables rules for inbound packets. An empty list accepts everything.
    ///
    /// # Errors
    /// Fails if `nft` rejects the rules.
    pub fn filter(&self, rules: &[String]) -> Result<()> {
        let mut text = String::from("add table ip faults\n");
        text.push_str("add chain ip faults arriving { type filter hook input priority -10; }\n");
        text.push_str("flush chain ip faults arriving\n");
        rules.iter().for_each(|rule| text.push_str(&format!("add rule ip faults arriving {rule}\n")));
        nft(&self.name, &text)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("ip").args(["netns", "del", &self.name])) {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Applies an nftables script atomically in a namespace.
pub(super) fn nft(namespace: &str, script: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new().context("a file for nft")?;
    std::fs::write(file.path(), script)?;
    run(Command::new("ip").args(["netns", "exec", namespace, "nft", "-f"]).arg(file.path()))
        .with_context(|| format!("nft with\n{script}"))
        .map(drop)
}

/// Opens sockets in a network namespace. `open` runs on a temporary thread, because [`enter`] is permanent.
pub(super) fn within<T: Send>(name: &str, open: impl FnOnce() -> std::io::Result<T> + Send) -> Result<T> {
    let run = || enter(name).and_then(|()| Ok(open()?));
    std::thread::scope(|scope| scope.spawn(run).join().expect("opening a socket does not panic"))
}

/// Moves the calling thread into a network namespace permanently. This affects sockets opened from now on.
///
/// # Errors
/// Fails if the namespace does not exist or the caller is not root.
pub fn enter(name: &str) -> Result<()> {
    let path = format!("/run/netns/{name}");
    let namespace = File::open(&path).with_context(|| path)?;
    // SAFETY: the descriptor is open for the length of the call, which changes nothing but this thread.
    match unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()).context("entering the namespace"),
    }
}
