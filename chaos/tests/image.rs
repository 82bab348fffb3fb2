//! Builds the node image as Packer does, boots it as an extra instance of a group, and checks that it survives a
//! reboot, a power failure and new disks.
//!
//! `deploy/tests/machine/image` lists the differences from EC2. The printed times are for an emulated machine and debug
//! builds.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_admin::Status;
use forebay_chaos::lab::{
    auto_scaling,
    cluster::{Cluster, Options},
    kernel_client::KernelClient,
    machine::Machine,
    net::Net,
    run,
    server::forebay_binary,
};

/// Boot timeout, including cloud-init and Debian's services.
const BOOT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a command in the machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN: &str = "a token for the laboratory";
/// Enough files that the machine, one of four nodes, owns some.
const FILES: usize = 64;

#[test]
#[ignore = "makes an image and boots it four times, in some minutes: make test-fleet"]
fn image_boots_as_node_and_survives_reboot_power_loss_and_new_disks() -> Result<()> {
    let started = Instant::now();
    let (image, user_data) = build_image()?;
    println!("the image is made after {:.0} s", started.elapsed().as_secs_f64());
    let net = Net::create()?;
    let secret = |name: &str, value: &str| (format!("/forebay/farm/{name}"), value.to_owned());
    let group = auto_scaling::Options {
        life_cycles: vec!["on-demand"; 4],
        hook_seconds: 300,
        policy: Path::new("../deploy/terraform/node-policy.json").to_owned(),
        secrets: vec![
            secret("join-token", TOKEN),
            secret("recovery-key", "a recovery key for the laboratory"),
            secret("admin-token", "an-admin-token-for-the-laboratory"),
        ],
    };
    let fleet = Cluster::start(&net, Options { group: Some(group), other_instances: 1, ..Options::default() })?;
    for file in 0..FILES {
        fs::write(fleet.tree().join(format!("file-{file}")), vec![file as u8; 500_000])?;
    }
    let user_data = adapt_user_data(&user_data, &fleet)?;
    let address = fleet.group()?.instances()[3].address;
    let mut machine = Machine::new(&fleet, address, &image, &user_data)?;

    boot_and_wait(&fleet, &mut machine, "its first boot")?;
    check_system(&machine)?;
    read_all(&fleet, &machine)?;
    let before = cached_bytes(&fleet, &machine)?;
    ensure!(before > 0, "nothing is on the machine's disks");

    // The reboot may close the session before the command returns.
    let _ = machine.run("systemctl reboot", COMMAND_TIMEOUT);
    machine.wait_for_exit(BOOT_TIMEOUT)?;
    boot_and_wait(&fleet, &mut machine, "a reboot")?;
    let after = cached_bytes(&fleet, &machine)?;
    ensure!(after == before, "after a reboot {after} bytes are cached, not {before}");
    read_all(&fleet, &machine)?;

    machine.cut_power();
    boot_and_wait(&fleet, &mut machine, "a power cut")?;
    ensure!(cached_bytes(&fleet, &machine)? > 0, "a power cut emptied the cache");
    read_all(&fleet, &machine)?;

    machine.cut_power();
    machine.replace_disks()?;
    boot_and_wait(&fleet, &mut machine, "a start on new disks")?;
    ensure!(cached_bytes(&fleet, &machine)? == 0, "new disks are not empty");
    read_all(&fleet, &machine)?;
    check_system(&machine)
}

/// Builds the disk image. Returns its path and the user data that Terraform generates.
fn build_image() -> Result<(PathBuf, String)> {
    let (forebay, tools) = (forebay_binary()?, auto_scaling::tools()?);
    let path = tools.join("user-data");
    let user_data =
        fs::read_to_string(&path).with_context(|| format!("{}: make test-fleet makes it", path.display()))?;
    let dir = tools.with_file_name("image");
    fs::create_dir_all(&dir)?;
    let (stripped, disk) = (dir.join("forebay"), dir.join("disk"));
    run(Command::new("strip").arg("-o").arg(&stripped).arg(forebay))?;
    run(Command::new("../deploy/tests/machine/image").arg(stripped).arg(dir.join("base")).arg(&disk))?;
    Ok((disk, user_data))
}

/// Adapts the user data to the test's cluster name and AWS endpoint.
fn adapt_user_data(user_data: &str, fleet: &Cluster<'_>) -> Result<String> {
    let mut adapted = user_data.to_owned();
    let endpoint = format!("AWS_ENDPOINT_URL={}\n    AWS_REGION=", fleet.group()?.endpoint());
    for (from, to) in [(r#"cluster = "farm""#, r#"cluster = "chaos""#), ("AWS_REGION=", endpoint.as_str())] {
        ensure!(adapted.matches(from).count() == 1, "the user data must contain {from} exactly once:\n{adapted}");
        adapted = adapted.replace(from, to);
    }
    Ok(adapted)
}

fn boot_and_wait(fleet: &Cluster<'_>, machine: &mut Machine<'_>, event: &str) -> Result<()> {
    let started = Instant::now();
    machine.start()?;
    let is_serving = || {
        let status: Status = serde_json::from_str(&fleet.admin_get(machine.address(), "/status").ok()?).ok()?;
        let (members, peer_view) = (status.members?, fleet.members(0)?);
        (members.ring_members == 4 && members.ring_epoch == peer_view.ring_epoch).then_some(())
    };
    while is_serving().is_none() {
        if started.elapsed() > BOOT_TIMEOUT {
            let log = machine.run("journalctl -b --no-pager -o cat -u 'forebay*' | tail -n 30", COMMAND_TIMEOUT);
            let log = log.map_or_else(|error| format!("{error:#}"), |(output, _)| output);
            anyhow::bail!("no node within {BOOT_TIMEOUT:?} after {event}; its console:\n{}\n{log}", machine.console());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    println!("a node {:.0} s after {event}", started.elapsed().as_secs_f64());
    Ok(())
}

/// Checks the machine's services, listening ports and journal.
fn check_system(machine: &Machine<'_>) -> Result<()> {
    for (line, expected) in [
        ("systemctl --failed --plain --no-legend", ""),
        ("systemctl show -p NRestarts --value forebay", "0\n"),
        ("systemctl is-active systemd-timesyncd amazon-ssm-agent forebay", "active\nactive\nactive\n"),
        ("ss -Hltn sport = 22 or sport = 5355", ""),
        ("ss -Hltnp sport = 111 | grep -c forebay", "1\n"),
        ("command -v mount.nfs", "/usr/sbin/mount.nfs\n"),
        ("journalctl -b -q --no-pager -p warning -o cat -u forebay-disks -u forebay-secrets", ""),
    ] {
        let (output, _) = machine.run(line, COMMAND_TIMEOUT)?;
        ensure!(output == expected, "{line}: {output:?}, not {expected:?}");
    }
    Ok(())
}

/// Mounts the machine from a kernel client and compares every file with the source.
fn read_all(fleet: &Cluster<'_>, machine: &Machine<'_>) -> Result<()> {
    let script = r#"
ip route replace default via "$GATEWAY"
mount -t nfs -o vers=4.2,rsize=1048576 "$NODE:/data" /mnt || exit 1
cksum /mnt/file-* | awk '{print $1, $2}'
umount /mnt
"#;
    let net = fleet.net();
    let client = KernelClient::new(script).variable("NODE", machine.address());
    let outcome = client.variable("GATEWAY", net.server_address()).run(net)?;
    let tree = fleet.tree().display().to_string();
    let expected = run(Command::new("sh").args(["-c", "cksum \"$0\"/file-* | awk '{print $1, $2}'", &tree]))?;
    ensure!(outcome.status == 0 && outcome.output.replace('\r', "") == expected, "{outcome:?}, not {expected}");
    Ok(())
}

/// Returns the bytes in the NVMe store once its write queue is empty.
fn cached_bytes(fleet: &Cluster<'_>, machine: &Machine<'_>) -> Result<u64> {
    let started = Instant::now();
    loop {
        let metrics = fleet.admin_get(machine.address(), "/metrics")?;
        let value = |name: &str| -> Result<u64> {
            let line = metrics.lines().find_map(|line| line.strip_prefix(name)).with_context(|| metrics.clone())?;
            Ok(line.trim().parse()?)
        };
        if value("forebay_cache_write_queue_bytes ")? == 0 {
            return value(r#"forebay_cache_bytes{tier="nvme"} "#);
        }
        ensure!(started.elapsed() < COMMAND_TIMEOUT, "the cache is not written:\n{metrics}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
