//! Three nodes in front of one source: what a byte costs that another node has in memory, beside one that is in this node's own.
//!
//! Files of one owner each are read at one node, so that every owner has its own in memory. Then all are read at another, twice each, again and
//! again: first they come from peers, since its memory is too small for all: what comes takes the place of what came before, as on a node
//! that has run for a while; and at once a second time, from its memory. File by file in turn, so that both meet the same machine.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    counted::Counted,
    load::{self, Plan},
    process::{Scratch, process_cpu},
    servers::{ClusterSetup, EXPORT, Server},
    tree::write_file,
    works::Kind,
};

/// The source's clock must have moved on before what it says of its files can be told from later changes.
const SETTLE: Duration = Duration::from_millis(2500);
/// Bytes of a file: one stripe, so one owner.
const FILE: u64 = 32 << 20;
/// Of all files, what the measured node has room for.
const OWN_SHARE: f64 = 0.3;
/// Memory that cached bytes take at most, beside themselves.
const WEIGHT: f64 = 1.2;
/// Memory of the measured node that is left for what comes from peers.
const ROOM: u64 = 64 << 20;

/// Measures and prints.
///
/// # Errors
/// When a node does not start, or fails an operation.
pub fn run(files: usize, rounds: usize) -> Result<()> {
    for encrypt in [true, false] {
        println!("chunks between nodes {}", if encrypt { "encrypted" } else { "as they are (--encrypt-chunks false)" });
        measure(files, rounds, encrypt)?;
    }
    Ok(())
}

fn measure(files: usize, rounds: usize, encrypt: bool) -> Result<()> {
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    let names: Vec<String> = (0..files).map(|file| format!("file-{file:03}")).collect();
    names.iter().try_for_each(|name| write_file(&tree.path().join(name), FILE))?;
    std::thread::sleep(SETTLE);
    let source = Server::forebay(tree.path())?;
    let all = files as u64 * FILE;
    let (plenty, little) = (2 * all + (256 << 20), (all as f64 * OWN_SHARE * WEIGHT) as u64 + ROOM);
    let setup = ClusterSetup { encrypt, ..ClusterSetup::new(source.address) };
    let nodes = Server::cluster(&setup, &[plenty, little, plenty])?;
    let plan = |node: &Server, name: &str| Plan {
        verify: false,
        ..Plan::new(node.address, format!("{EXPORT}/{name}"), Kind::SequentialRead, Duration::from_secs(1))
    };
    for name in &names {
        load::once(&plan(&nodes[0], name))?;
    }
    let (mut local, mut remote, mut neither) = (Vec::new(), Vec::new(), 0);
    // In the first round memory is new still.
    for round in 0..=rounds {
        for name in &names {
            // First as it is, mostly from its owner, and then from this node's memory, where it is now.
            for _ in 0..2 {
                let (one, peer, given) = read_once(&nodes, &source, &plan(&nodes[1], name))?;
                // A few bytes may come along with an OPEN.
                match (round, peer, given) {
                    (0, ..) => {}
                    (_, peer, 0.0) if peer > 0.9 => remote.push(one),
                    (_, peer, 0.0) if peer < 0.1 => local.push(one),
                    _ => neither += 1,
                }
            }
        }
    }
    ensure!(!local.is_empty() && !remote.is_empty(), "{} local and {} remote files", local.len(), remote.len());
    let gib = f64::from(1 << 30);
    let (own, far) = (summed(&mut local), summed(&mut remote));
    println!(
        "{} reads of 32 MiB that were in this node's memory, {} that came from other nodes', {neither} of both kinds or from the source",
        local.len(),
        remote.len()
    );
    println!(
        "sequential read   own {:6.2} GiB/s   other nodes' {:6.2} GiB/s   {:.2} (held to: 0.6)",
        own.0 / gib,
        far.0 / gib,
        far.0 / own.0
    );
    println!(
        "CPU of all nodes  own {:6.2} s/GiB   other nodes' {:6.2} s/GiB   {:.2} (held to: {:.1})",
        own.1 * gib,
        far.1 * gib,
        far.1 / own.1,
        if encrypt { 2.0 } else { 1.5 }
    );
    Ok(())
}

/// A file is read at the second node: rate and processor time of all nodes a byte; files' worth of bytes that peers gave; bytes of the source.
fn read_once(nodes: &[Server], source: &Server, plan: &Plan) -> Result<((f64, f64), f64, f64)> {
    let (peer, given, cpu) = (from_peers(&nodes[1])?, read_bytes(source)?, cpu(nodes)?);
    let tally = load::once(plan)?;
    let one = (tally.bytes as f64 / tally.elapsed.as_secs_f64(), cpu_since(nodes, cpu)? / tally.bytes as f64);
    Ok((one, (from_peers(&nodes[1])? - peer) / FILE as f64, read_bytes(source)? - given))
}

fn cpu(nodes: &[Server]) -> Result<f64> {
    nodes.iter().map(|node| Ok(process_cpu(node.pid())?.as_secs_f64())).sum()
}

fn cpu_since(nodes: &[Server], before: f64) -> Result<f64> {
    Ok(cpu(nodes)? - before)
}

fn counted(server: &Server) -> Result<Counted> {
    Counted::read(server.admin.context("a Forebay has an admin port")?)
}

fn from_peers(node: &Server) -> Result<f64> {
    Ok(counted(node)?.sum("forebay_read_bytes_total", "tier=\"peer\""))
}

fn read_bytes(source: &Server) -> Result<f64> {
    Ok(counted(source)?.sum("forebay_nfs_read_bytes_total", ""))
}

/// The middle rate, and the mean processor time: what nodes do beside counts too.
fn summed(measured: &mut [(f64, f64)]) -> (f64, f64) {
    measured.sort_by(|a, b| a.0.total_cmp(&b.0));
    let cpu = measured.iter().map(|(_, cpu)| cpu).sum::<f64>() / measured.len() as f64;
    (measured[measured.len() / 2].0, cpu)
}
