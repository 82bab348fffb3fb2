//! Measures the node memory and metadata store space that an idle mounted client costs a three-node cluster.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    client::Client,
    memory::verdict,
    process::{Scratch, resident_bytes},
    servers::{ClusterSetup, EXPORT, Server},
    tree::write_file,
};

/// Target for node memory per client, in bytes.
const CLIENT_MAX: f64 = 64.0 * 1024.0;
const METADATA_MAX: f64 = 2.0 * 1024.0;
/// Clients mounted before the baseline, so that one-time allocations are excluded.
const WARM_UP_CLIENTS: usize = 60;
/// Number of slots that Linux requests.
const SLOTS: u32 = 64;
/// Delay for the next backup, which is written a second after the metadata store changes.
const BACKUP_DELAY: Duration = Duration::from_secs(4);

/// Mounts `count` clients evenly across the nodes and prints the cost per client.
///
/// # Errors
/// Fails if a node does not start or refuses a client, or if usage did not grow, which invalidates the measurement.
pub fn run(count: usize) -> Result<()> {
    let (tree, backups) = (Scratch::new(&std::env::temp_dir())?, Scratch::new(&std::env::temp_dir())?);
    write_file(&tree.path().join("file"), 4096)?;
    let source = Server::forebay(tree.path())?;
    let setup = ClusterSetup { backup_dir: Some(backups.path().to_owned()), ..ClusterSetup::new(source.address) };
    let nodes = Server::cluster(&setup, &[64 << 20; 3])?;
    let mount = |number: usize| {
        let mut client = Client::connect(
            nodes[number % 3].address,
            &format!("Linux NFSv4.2 render-node-{number:05}.example"),
            SLOTS,
        )?;
        client.resolve(&format!("{EXPORT}/file"))?;
        anyhow::Ok(client)
    };
    let first = (0..WARM_UP_CLIENTS).map(mount).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(BACKUP_DELAY);
    let before = (resident(&nodes)?, backup_bytes(backups.path())?);
    let rest = (WARM_UP_CLIENTS..WARM_UP_CLIENTS + count).map(mount).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(BACKUP_DELAY);
    let after = (resident(&nodes)?, backup_bytes(backups.path())?);
    ensure!(
        after.0 > before.0 && after.1 > before.1,
        "invalid measurement: usage went from {before:?} to {after:?} with {count} clients"
    );
    let per_client = |before: u64, after: u64| (after - before) as f64 / count as f64;
    let (memory, metadata) = (per_client(before.0, after.0), per_client(before.1, after.1));
    println!("{count} idle clients with {EXPORT} mounted at one of three nodes");
    println!(
        "memory of all nodes, per client:  {:7.1} KiB  at most 64 KiB: {}",
        memory / 1024.0,
        verdict(memory, CLIENT_MAX)
    );
    println!(
        "metadata store, per client:       {metadata:7.0} bytes  at most 2,048 bytes: {}",
        verdict(metadata, METADATA_MAX)
    );
    drop((first, rest));
    Ok(())
}

fn resident(nodes: &[Server]) -> Result<u64> {
    nodes.iter().map(|node| resident_bytes(node.pid())).sum()
}

/// Returns the size of the latest backup, which contains the whole encoded metadata store.
fn backup_bytes(directory: &Path) -> Result<u64> {
    let files = fs::read_dir(directory)?.map(|entry| entry?.metadata()).collect::<std::io::Result<Vec<_>>>()?;
    let last = files.iter().filter(|file| file.is_file()).max_by_key(|file| file.modified().ok());
    Ok(last.context("no node has written a backup of the metadata store")?.len())
}
