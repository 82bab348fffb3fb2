//! A kernel client mounts a cache of a kernel NFS server (nfsd on tmpfs, in a guest) while the same files change out of
//! band. New files at the source must be visible at once, and both sides must end with the same contents.

use anyhow::{Result, ensure};
use forebay_chaos::lab::kernel_client::{Guest, KernelClient};
use forebay_chaos::lab::net::Net;
use forebay_chaos::lab::server::{Behind, Export, Server};
use std::net::SocketAddr;
use std::time::Duration;

const NFSD: &str = include_str!("guest/nfsd.sh");
const THROUGH: &str = include_str!("guest/through.sh");
const CHURN: &str = include_str!("guest/churn.py");
/// Number of random changes on each side. `FOREBAY_LAB_CHANGES` overrides it.
const CHANGES: u32 = 300;
/// Attribute timeouts short enough to wait out. No stale data may be visible afterwards.
const OPTIONS: &str = "acregmin=1,acregmax=2,acdirmin=1,acdirmax=2";
/// The client's and the cache's attribute timeouts, plus the source's timestamp granularity.
const CACHE_EXPIRY: Duration = Duration::from_secs(8);

#[test]
fn a_kernel_server_changed_on_both_sides() -> Result<()> {
    let net = Net::create()?;
    let timeout = Duration::from_secs(240);
    let changes = std::env::var("FOREBAY_LAB_CHANGES").ok().and_then(|text| text.parse().ok()).unwrap_or(CHANGES);
    let boot = |guest: KernelClient, memory| {
        let guest = guest.variable("SERVER", net.server_address()).variable("CHANGES", changes);
        guest.file("churn.py", CHURN).memory_mb(memory).limit(timeout).boot(&net)
    };
    let mut source = boot(KernelClient::new(NFSD).file_server(), 320)?;
    source.wait_for("MARK serving")?;
    let source_kind = Behind::Root(SocketAddr::from((source.address(), 2049)));
    let export = Export { name: "/data", directory: "/".into(), options: "rw,no_root_squash" };
    let mut server = Server::start_behind(&net, vec![export], 10, source_kind, OPTIONS)?;
    let mut client = boot(KernelClient::new(THROUGH), 256)?;
    client.wait_for("MARK ready")?;

    signal_both(&mut source, &mut client, "churn", "churned")?;
    source.signal("fresh")?;
    client.signal("fresh")?;
    for number in 1..=20 {
        source.wait_for(&format!("MARK fresh-{number}"))?;
        client.signal(&format!("made-{number}"))?;
        client.wait_for(&format!("MARK seen-{number}"))?;
        source.signal(&format!("seen-{number}"))?;
    }
    std::thread::sleep(CACHE_EXPIRY);
    signal_both(&mut source, &mut client, "digest", "digested")?;
    source.signal("end")?;

    let (at_source, at_client) = (source.wait()?, client.wait()?);
    let digests = |output: &str| -> Vec<String> {
        output.lines().filter(|line| line.starts_with("DIGEST")).map(str::to_owned).collect()
    };
    println!("--- the client:\n{}--- the source:\n{}", at_client.output, at_source.output);
    ensure!(at_client.status == 0, "the client's checks failed");
    let (at_source, at_client) = (digests(&at_source.output), digests(&at_client.output));
    ensure!(at_source.len() >= 4, "too few files to compare: {}", at_source.len());
    ensure!(
        at_source == at_client,
        "at the source:\n{}\nthrough the cache:\n{}",
        at_source.join("\n"),
        at_client.join("\n")
    );
    server.terminate()?;
    Ok(())
}

fn signal_both(source: &mut Guest, client: &mut Guest, command: &str, done: &str) -> Result<()> {
    source.signal(command)?;
    client.signal(command)?;
    source.wait_for(&format!("MARK {done}"))?;
    client.wait_for(&format!("MARK {done}"))?;
    Ok(())
}
