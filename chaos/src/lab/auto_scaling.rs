//! An emulated Auto Scaling group for a cluster.
//!
//! This module runs the AWS emulator (`deploy/tests/group.py`) in the test's network, and provides each instance's
//! metadata and `/etc/hosts`. It does not start nodes.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::{imds::Imds, in_namespace, namespace::Namespace, net::Net, server::forebay_binary, signal_group};

/// Where the emulator listens, on the cluster's side.
const PORT: u16 = 5000;

#[derive(Clone, Debug)]
pub struct Options {
    /// `on-demand` or `spot`, one for each instance. Those beyond the cluster's first nodes are launched as nodes are added.
    pub life_cycles: Vec<&'static str>,
    /// Lifecycle hook timeout.
    pub hook_seconds: u32,
    /// The IAM policy of the instance role.
    pub policy: PathBuf,
    /// SSM parameters, as names and values.
    pub secrets: Vec<(String, String)>,
}

/// An instance as the emulator launched it.
#[derive(Clone, Debug, Deserialize)]
pub struct Instance {
    /// `i-…`
    pub id: String,
    /// The instance's private address.
    pub address: Ipv4Addr,
    role: serde_json::Value,
    interface: String,
    mac: String,
}

#[derive(Debug, Deserialize)]
struct LaunchInfo {
    region: String,
    instances: Vec<Instance>,
}

/// Something that happened to an instance.
#[derive(Clone, Debug, Deserialize)]
pub struct Event {
    /// Seconds since the emulator started.
    pub seconds: f64,
    pub instance: String,
    /// A description: a lifecycle state, `heartbeat` or `completed …`.
    pub what: String,
}

/// A running group. Dropping it stops the emulator.
#[derive(Debug)]
pub struct Group {
    child: Child,
    address: SocketAddr,
    info: LaunchInfo,
    options: Options,
    /// Directories under `/etc/netns` to remove on drop.
    netns_dirs: Vec<PathBuf>,
}

impl Group {
    /// Launches an instance for each address. The instances wait in the launch hook.
    ///
    /// # Errors
    /// Fails if the emulator is missing or does not start.
    pub fn start(
        net: &Net,
        gateway: Ipv4Addr,
        addresses: &[Ipv4Addr],
        dir: &Path,
        options: Options,
        is_floating: bool,
    ) -> Result<Self> {
        let script = dir.join("group.py");
        fs::write(&script, include_str!("../../../deploy/tests/group.py"))?;
        let address = SocketAddr::from((gateway, PORT));
        let mut command = in_namespace(net.name(), &python()?);
        command.arg(script).arg(format!("--listen={address}")).arg("--policy").arg(&options.policy);
        command.arg(format!("--life={}", options.hook_seconds)).args(addresses.iter().map(ToString::to_string));
        command.args(options.secrets.iter().map(|(name, value)| format!("--secret={name}={value}")));
        if is_floating {
            command.args(["--no-balancer", "--policy"]).arg(options.policy.with_file_name("floating-policy.json"));
        }
        // The emulator's requests to itself must bypass any HTTP proxy of the host.
        command.env("NO_PROXY", "*").env("no_proxy", "*");
        let log = dir.join("group.log");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let mut child = command.spawn().context("starting the AWS emulator")?;
        let mut first = String::new();
        let output = child.stdout.take().context("the emulator has no output")?;
        BufReader::new(output).read_line(&mut first)?;
        let Ok(info) = serde_json::from_str(&first) else {
            signal_group(child.id(), libc::SIGKILL);
            let _ = child.wait();
            bail!("the AWS emulator did not start:\n{}", fs::read_to_string(log).unwrap_or_default());
        };
        Ok(Self { child, address, info, options, netns_dirs: Vec::new() })
    }

    /// The emulator's URL, for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn instances(&self) -> &[Instance] {
        &self.info.instances
    }

    /// Populates a machine's metadata service, and writes a hosts file with all instances' names.
    pub(super) fn configure_instance(&mut self, machine: &Namespace, imds: &Imds) -> Result<()> {
        self.populate_imds(machine.address(), imds)?;
        // `ip netns exec` puts these files in the place of those in /etc.
        let netns_dir = Path::new("/etc/netns").join(machine.name());
        fs::create_dir_all(&netns_dir)?;
        self.netns_dirs.push(netns_dir.clone());
        fs::write(netns_dir.join("hosts"), format!("127.0.0.1 localhost\n{}", self.hosts()))?;
        Ok(())
    }

    /// Populates a metadata service for the instance with this address.
    pub(super) fn populate_imds(&self, address: Ipv4Addr, imds: &Imds) -> Result<()> {
        let found = self.info.instances.iter().position(|instance| instance.address == address);
        let number = found.context("an address without an instance")?;
        let (instance, region) = (&self.info.instances[number], &self.info.region);
        let role = format!("node-{}", instance.id);
        for (item, value) in [
            ("instance-id", instance.id.clone()),
            ("local-ipv4", instance.address.to_string()),
            ("mac", instance.mac.clone()),
            (&format!("network/interfaces/macs/{}/interface-id", instance.mac), instance.interface.clone()),
            (&format!("network/interfaces/macs/{}/owner-id", instance.mac), "123456789012".to_owned()),
            ("local-hostname", self.hostname(instance)),
            ("placement/region", region.clone()),
            ("placement/availability-zone", format!("{region}{}", ['a', 'b', 'c'][number % 3])),
            ("instance-life-cycle", self.options.life_cycles[number].to_owned()),
            ("autoscaling/target-lifecycle-state", "InService".to_owned()),
            ("iam/security-credentials/", role.clone()),
            (&format!("iam/security-credentials/{role}"), instance.role.to_string()),
        ] {
            imds.set(item, Some(value));
        }
        Ok(())
    }

    fn hostname(&self, instance: &Instance) -> String {
        format!("{}.{}.compute.internal", instance.id, self.info.region)
    }

    /// All instances' names, as a file like `/etc/hosts` has them.
    pub(super) fn hosts(&self) -> String {
        let line = |instance: &Instance| format!("{} {}\n", instance.address, self.hostname(instance));
        self.info.instances.iter().map(line).collect()
    }

    /// Requests termination of an instance.
    ///
    /// # Errors
    /// Fails if the emulator does not respond, as do the methods below.
    pub fn terminate(&self, net: &Net, instance: &str) -> Result<()> {
        net.get(self.address, &format!("/lab/terminate?instance={instance}")).map(drop)
    }

    /// Terminates an instance in EC2, without a notice or a hook.
    pub fn reclaim(&self, net: &Net, instance: &str) -> Result<()> {
        net.get(self.address, &format!("/lab/reclaim?instance={instance}")).map(drop)
    }

    /// Takes an instance out of the group. EC2 still reports it as running.
    pub fn detach(&self, net: &Net, instance: &str) -> Result<()> {
        net.get(self.address, &format!("/lab/detach?instance={instance}")).map(drop)
    }

    /// Puts a detached instance into the launch hook.
    pub(super) fn attach(&self, net: &Net, instance: &str) -> Result<()> {
        net.get(self.address, &format!("/lab/attach?instance={instance}")).map(drop)
    }

    /// Sets how the emulator fails an instance's requests: `throttled`, `failing`, `expired`, `denied` or `none`.
    pub fn set_failure(&self, net: &Net, instance: &str, kind: &str) -> Result<()> {
        net.get(self.address, &format!("/lab/trouble?instance={instance}&kind={kind}")).map(drop)
    }

    /// What happened to an instance so far.
    pub fn events(&self, net: &Net, instance: &str) -> Result<Vec<Event>> {
        let events: Vec<Event> = serde_json::from_str(&net.get(self.address, "/lab/events")?)?;
        Ok(events.into_iter().filter(|event| event.instance == instance).collect())
    }

    /// The secondary addresses of an instance's interface, in order.
    pub fn secondary_addresses(&self, net: &Net, instance: &str) -> Result<Vec<IpAddr>> {
        let all: serde_json::Value = serde_json::from_str(&net.get(self.address, "/lab/interfaces")?)?;
        let mut addresses = Vec::<IpAddr>::deserialize(&all[instance]["secondary"])?;
        addresses.sort();
        Ok(addresses)
    }

    /// What was published to CloudWatch.
    pub fn metrics(&self, net: &Net) -> Result<Vec<serde_json::Value>> {
        Ok(serde_json::from_str(&net.get(self.address, "/lab/metrics")?)?)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        signal_group(self.child.id(), libc::SIGKILL);
        let _ = self.child.wait();
        for netns_dir in &self.netns_dirs {
            if let Err(error) = fs::remove_dir_all(netns_dir) {
                eprintln!("lab: {}: {error}", netns_dir.display());
            }
        }
        // This fails harmlessly while other namespaces use the directory.
        let _ = fs::remove_dir("/etc/netns");
    }
}

/// The Python that has the emulator's packages.
fn python() -> Result<PathBuf> {
    Ok(tools()?.join("bin/python"))
}

/// Returns the `fleet-tools` directory, which holds the tools for fleet tests.
///
/// # Errors
/// Fails if the directory is not found.
pub fn tools() -> Result<PathBuf> {
    let binary = forebay_binary()?;
    let found = binary
        .ancestors()
        .map(|directory| directory.join("fleet-tools"))
        .find(|path| path.join("bin/python").is_file());
    found.with_context(|| format!("no fleet-tools above {}: run make deps-fleet", binary.display()))
}
