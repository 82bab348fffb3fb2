//! Compares reads from a peer's RAM with reads from the node's own RAM, in a cluster of three.
//!
//! Each file is a single stripe. All files are first read at one node, so that each stripe owner caches its own. They
//! are then read repeatedly at another node, twice each. That node's RAM is too small for all of them, as on a
//! long-running node, so the first read comes from a peer and the second from local RAM. Alternating file by file
//! exposes both kinds of read to the same machine noise.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    load::{self, Plan},
    process::{Scratch, process_cpu},
    server_metrics::ServerMetrics,
    servers::{ClusterSetup, EXPORT, Server},
    tree::write_file,
    workloads::Kind,
};

/// File size. A file fits in one stripe, so it has one stripe owner.
const FILE_BYTES: u64 = 32 << 20;
/// The fraction of all files that fits in the measured node's RAM.
const LOCAL_FRACTION: f64 = 0.3;
/// Upper bound on the RAM used per cached byte.
const RAM_PER_BYTE: f64 = 1.2;
/// Extra RAM on the measured node for chunks from peers.
const PEER_CHUNK_BYTES: u64 = 64 << 20;

/// Runs the benchmark with and without chunk encryption, and prints the results.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub fn run(files: usize, rounds: usize) -> Result<()> {
    for encrypt in [true, false] {
        println!("chunks between nodes {}", if encrypt { "encrypted" } else { "unencrypted (--encrypt-chunks false)" });
        measure(files, rounds, encrypt)?;
    }
    Ok(())
}

fn measure(files: usize, rounds: usize, encrypt: bool) -> Result<()> {
    let tree = Scratch::new(Path::new("/dev/shm"))?;
    let names: Vec<String> = (0..files).map(|file| format!("file-{file:03}")).collect();
    names.iter().try_for_each(|name| write_file(&tree.path().join(name), FILE_BYTES))?;
    crate::tree::settle(tree.path())?;
    let source = Server::forebay(tree.path())?;
    let total = files as u64 * FILE_BYTES;
    let (large, small) =
        (2 * total + (256 << 20), (total as f64 * LOCAL_FRACTION * RAM_PER_BYTE) as u64 + PEER_CHUNK_BYTES);
    let setup = ClusterSetup { encrypt, ..ClusterSetup::new(source.address) };
    let nodes = Server::cluster(&setup, &[large, small, large])?;
    let plan = |node: &Server, name: &str| Plan {
        verify: false,
        ..Plan::new(node.address, format!("{EXPORT}/{name}"), Kind::SequentialRead, Duration::from_secs(1))
    };
    for name in &names {
        load::once(&plan(&nodes[0], name))?;
    }
    let (mut local, mut remote, mut mixed) = (Vec::new(), Vec::new(), 0);
    // Round 0 warms up memory and is discarded.
    for round in 0..=rounds {
        for name in &names {
            // The first read usually comes from the stripe owner, and the second from local RAM.
            for _ in 0..2 {
                let (sample, peer, from_source) = read_once(&nodes, &source, &plan(&nodes[1], name))?;
                // Allow a margin, since a few bytes may be piggybacked on an OPEN.
                match (round, peer, from_source) {
                    (0, ..) => {}
                    (_, peer, 0.0) if peer > 0.9 => remote.push(sample),
                    (_, peer, 0.0) if peer < 0.1 => local.push(sample),
                    _ => mixed += 1,
                }
            }
        }
    }
    ensure!(!local.is_empty() && !remote.is_empty(), "{} local and {} remote files", local.len(), remote.len());
    let gib = f64::from(1 << 30);
    let (local_stats, remote_stats) = (summarize(&mut local), summarize(&mut remote));
    println!(
        "reads of 32 MiB: {} from this node's RAM, {} from peers, {mixed} mixed or from the source",
        local.len(),
        remote.len()
    );
    println!(
        "sequential read   own {:6.2} GiB/s   peers {:6.2} GiB/s   {:.2} (target: 0.6)",
        local_stats.0 / gib,
        remote_stats.0 / gib,
        remote_stats.0 / local_stats.0
    );
    println!(
        "CPU of all nodes  own {:6.2} s/GiB   peers {:6.2} s/GiB   {:.2} (target: {:.1})",
        local_stats.1 * gib,
        remote_stats.1 * gib,
        remote_stats.1 / local_stats.1,
        if encrypt { 2.0 } else { 1.5 }
    );
    Ok(())
}

/// Reads a file at the second node. Returns the rate and all nodes' CPU time per byte, the fraction of the file that
/// came from peers, and the bytes read from the source.
fn read_once(nodes: &[Server], source: &Server, plan: &Plan) -> Result<((f64, f64), f64, f64)> {
    let (peer, from_source, cpu) = (from_peers(nodes)?, read_bytes(source)?, cpu(nodes)?);
    let totals = load::once(plan)?;
    let sample = (totals.bytes as f64 / totals.elapsed.as_secs_f64(), cpu_since(nodes, cpu)? / totals.bytes as f64);
    Ok((sample, (from_peers(nodes)? - peer) / FILE_BYTES as f64, read_bytes(source)? - from_source))
}

fn cpu(nodes: &[Server]) -> Result<f64> {
    nodes.iter().map(|node| Ok(process_cpu(node.pid())?.as_secs_f64())).sum()
}

fn cpu_since(nodes: &[Server], before: f64) -> Result<f64> {
    Ok(cpu(nodes)? - before)
}

fn metrics(server: &Server) -> Result<ServerMetrics> {
    ServerMetrics::read(server.admin.context("a Forebay node has an admin port")?)
}

fn from_peers(nodes: &[Server]) -> Result<f64> {
    nodes.iter().map(|node| Ok(metrics(node)?.sum("forebay_read_bytes_total", "tier=\"peer\""))).sum()
}

fn read_bytes(source: &Server) -> Result<f64> {
    Ok(metrics(source)?.sum("forebay_nfs_read_bytes_total", ""))
}

/// Returns the median rate and the mean CPU time. The mean includes the nodes' background work.
fn summarize(measured: &mut [(f64, f64)]) -> (f64, f64) {
    measured.sort_by(|a, b| a.0.total_cmp(&b.0));
    let cpu = measured.iter().map(|(_, cpu)| cpu).sum::<f64>() / measured.len() as f64;
    (measured[measured.len() / 2].0, cpu)
}
