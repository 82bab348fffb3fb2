//! Measures one node that discovers and serves all exports of a kernel server with very many.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::{self, kernel_client::KernelClient, namespace, net::Net, server::Server};

use crate::{
    client::Client,
    process::{CpuPartition, process_cpu, resident_bytes},
};

const CLIENTS: usize = 16;
const RESCAN_SECONDS: u32 = 5;
const TIME_LIMIT: Duration = Duration::from_secs(300);

/// Prints the figures for each protocol, with a new server for each.
///
/// # Errors
/// Fails if a server does not start, or an export is not served in time.
pub fn run(count: usize) -> Result<()> {
    for (scheme, path) in [("nfs3", "/mnt/filer"), ("nfs", "/")] {
        let net = Net::create()?;
        let filer = KernelClient::new(include_str!("guest-exports.sh")).variable("COUNT", count);
        // User-Mode Linux makes system calls several times faster on one processor than on several.
        let partition = CpuPartition::with_servers_on(1)?;
        let mut filer = filer.file_server().memory_mb(768).limit(4 * TIME_LIMIT).boot(&net)?;
        partition.pin_load()?;
        filer.wait_for("MARK serving")?;
        let source = filer.address();
        // Without the server's root export, a directory appears only once it is discovered.
        let rule = format!("--export=/={scheme}://{source}{path},discover=on,rescan={RESCAN_SECONDS}s,exclude={path}");

        let file = |number: usize| match number % 10 {
            9 => format!("/v{}/nested/file", number - 1),
            _ => format!("/v{number}/file"),
        };
        let mut measure = |condition: &str, number: u32| {
            let started = Instant::now();
            let node = Server::start_with(&net, Vec::new(), 60, vec![rule.clone()])?;
            while node.export(&["list"])?.1.matches("(discovered)").count() < count {
                ensure!(started.elapsed() < TIME_LIMIT, "the exports were not discovered:\n{}", node.log());
                std::thread::sleep(Duration::from_millis(100));
            }
            let listed = started.elapsed().as_secs_f64();
            look_up(&net, &(0..count).map(file).collect::<Vec<_>>())?;
            let (served, pid) = (started.elapsed().as_secs_f64(), node.pid().context("the node has exited")?);
            let (mib, cpu) = (resident_bytes(pid)? >> 20, process_cpu(pid)?.as_secs_f64());
            let sockets =
                ["netns", "exec", net.name(), "ss", "-Htn", "state", "established", "dst", &source.to_string()];
            let connections = lab::run(Command::new("ip").args(sockets))?.lines().count();
            filer.signal(&format!("mountd{number}"))?;
            let mark = format!("MARK mountd{number}");
            let line = filer.wait_for(&mark)?;
            let mountd = line.split_whitespace().last().context("no CPU time")?.parse::<f64>()? / 100.0;
            println!(
                "{scheme}, {condition}: {count} exports listed after {listed:.1} s, a file found in each after \
                 {served:.1} s; {mountd:.1} s of mountd's CPU, {cpu:.1} s of the node's, {connections} connections, \
                 {mib} MiB"
            );
            Ok(node)
        };
        // The kernel asks `mountd` at the first use of each export, and that takes longer the more exports it has.
        drop(measure("the server's first client", 1)?);
        let _node = measure("a second, new node", 2)?;

        filer.signal("add")?;
        filer.wait_for("MARK added")?;
        let added = Instant::now();
        look_up(&net, &["/added/file".into()])?;
        println!(
            "{scheme}: a new export served after {:.1} s with rescan={RESCAN_SECONDS}s",
            added.elapsed().as_secs_f64()
        );
    }
    Ok(())
}

/// Looks up each path, and repeats that until it exists.
fn look_up(net: &Net, paths: &[String]) -> Result<()> {
    let (address, deadline) = ((net.server_address(), 2049).into(), Instant::now() + TIME_LIMIT);
    let client = |paths: &[String]| {
        namespace::enter(net.name())?;
        let mut client = Client::connect(address, &paths[0], 1)?;
        for path in paths {
            while let Err(error) = client.resolve(path) {
                ensure!(Instant::now() < deadline, "{path}: {error:#}");
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            paths.chunks(paths.len().div_ceil(CLIENTS)).map(|paths| scope.spawn(|| client(paths))).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("a client returns its errors"))
    })
}
