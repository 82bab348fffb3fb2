//! Kernel clients use several nodes of a three-node cluster.

use std::{
    fs,
    io::{Read as _, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use forebay_chaos::lab::{
    net::Net,
    run,
    server::{Behind, NODES, Server},
    traffic_counter::TrafficCounter,
};
use forebay_proto::cluster::STRIPE_BYTES;

use super::{
    Tree, WRITER, acknowledged, check_outcome, client, export_with_local_locks, pair_at, plain_export, stop_writer,
    wait_for_acks,
};

/// Locks and writes are coherent across nodes: record locks, `flock`, and a database that both clients update.
/// `FOREBAY_INCREMENTS` sets the number of transactions per client.
#[test]
fn two_clients_of_two_nodes_lock_and_share_a_database() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    let mut server = Server::start_in_cluster(&net, plain_export(&data), 10, Behind::Forebay, 0)?;
    let ports = [server.nfs_address_of(0).port(), server.nfs_address_of(1).port()];
    let increments = std::env::var("FOREBAY_INCREMENTS").ok().and_then(|text| text.parse().ok()).unwrap_or(40);
    pair_at(&net, ports, increments)?;
    server.terminate()?;
    Ok(())
}

/// A balancer may send a client's next connection to any node. The home node must send callbacks through that node.
#[test]
fn delegation_recall_reaches_client_through_any_relaying_node() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    for round in 1..=2 {
        forebay_fixtures::write_old(data.join(format!("file{round}")), "before\n")?;
    }
    let mut server = Server::start_in_cluster(&net, export_with_local_locks(&data), 60, Behind::Forebay, 0)?;
    let switch = net.link_to(server.nfs_address_of(0))?;
    let boot = |role: &str, port: u16| {
        let guest = client(&net, include_str!("../guest/relayed.sh")).variable("ROLE", role).variable("PORT", port);
        guest.limit(Duration::from_secs(200)).boot(&net)
    };
    let count = |name| (0..NODES).map(|node| server.counter(node, name)).sum::<Result<u64>>();
    let mut writer = boot("writer", server.nfs_address_of(2).port())?;
    writer.wait_for("MARK ready")?;
    let mut reader = boot("reader", switch.address.port())?;
    for round in 1..=2 {
        reader.wait_for(&format!("MARK read {round}"))?;
        switch.switch_to(server.nfs_address_of(round));
        reader.signal(&format!("broken{round}"))?;
        reader.wait_for(&format!("MARK connected {round}"))?;
        writer.signal(&format!("connected{round}"))?;
        writer.wait_for(&format!("MARK changed {round}"))?;
        reader.signal(&format!("changed{round}"))?;
        ensure!(server.counter(round, "forebay_nfs_relayed_total")? > 0, "node {round} has relayed nothing");
    }
    check_outcome("the reader", reader.wait()?)?;
    check_outcome("the writer", writer.wait()?)?;
    ensure!(count("forebay_delegations_recalled_total")? >= 2, "the reader did not have both delegations");
    ensure!(count("forebay_delegations_revoked_total")? == 0, "the reader has lost a delegation");
    server.terminate()?;
    Ok(())
}

/// Linux reconnects only to send a call, and with this lease it would send none during the test.
#[test]
fn delegation_recall_reaches_idle_client_after_its_migration() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    forebay_fixtures::write_old(data.join("file"), "before\n")?;
    let mut server = Server::start_in_cluster(&net, export_with_local_locks(&data), 300, Behind::Forebay, 0)?;
    let balancer = net.link_to(server.nfs_address_of(0))?;
    let boot = |role: &str, port: u16| {
        let guest = client(&net, include_str!("../guest/idle-holder.sh")).variable("ROLE", role).variable("PORT", port);
        guest.limit(Duration::from_secs(200)).boot(&net)
    };
    let mut writer = boot("writer", server.nfs_address_of(2).port())?;
    writer.wait_for("MARK ready")?;
    let mut reader = boot("reader", balancer.address.port())?;
    reader.wait_for("MARK read")?;
    ensure!(server.counter(0, "forebay_delegations{kind=\"read\"}")? == 1, "the reader has no delegation");
    // Draining nodes close connections without a reply. If Linux backed off after that, it would miss the recall.
    let redirecting = net.link_to(server.nfs_address_of(0))?;
    redirecting.set_servers(&[]);
    balancer.set_servers(&[&[redirecting.address; 16][..], &[server.nfs_address_of(1)]].concat());
    server.terminate()?;
    writer.signal("drained")?;
    writer.wait_for("MARK changed")?;
    let recalled = server.counter(1, "forebay_delegations_recalled_total")?;
    reader.signal("changed")?;
    check_outcome("the reader", reader.wait()?)?;
    check_outcome("the writer", writer.wait()?)?;
    ensure!(recalled == 1, "the reader's new node has recalled {recalled} delegations");
    ensure!(balancer.accepted() > 16, "the reader has connected {} times", balancer.accepted());
    Ok(())
}

/// An export is added, made read-only and removed while a kernel has the root mounted. Changes made at one node must
/// take effect at the mounted node.
#[test]
fn exports_are_added_changed_and_removed_under_a_mounted_root() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o777)?;
    let extra = tree.directory("data/more", 0o777)?;
    std::fs::write(extra.join("file"), "inside\n")?;
    std::fs::write(data.join("other"), "other\n")?;
    let mut server = Server::start_in_cluster(&net, plain_export(&data), 10, Behind::Forebay, 1)?;
    let change = |arguments: &[&str]| -> Result<()> {
        let (succeeded, output) = server.export(arguments)?;
        println!("{output}");
        ensure!(succeeded, "{arguments:?}: {output}");
        Ok(())
    };
    let guest = client(&net, include_str!("../guest/exports.sh"));
    let guest = guest.variable("PORT", server.nfs_address_of(0).port());
    let mut guest = guest.limit(Duration::from_secs(200)).boot(&net)?;
    guest.wait_for("MARK ready")?;
    change(&["add", &format!("/more={},*,rw,insecure,no_root_squash", server.source_url("/data/more"))])?;
    guest.signal("added")?;
    guest.wait_for("MARK written")?;
    change(&["set", "/more", "ro"])?;
    guest.signal("read-only")?;
    guest.wait_for("MARK refused")?;
    change(&["set", "/more", "rw"])?;
    guest.signal("writable")?;
    guest.wait_for("MARK closed")?;
    change(&["rm", "/more", "--force"])?;
    guest.signal("removed")?;
    check_outcome("exports", guest.wait()?)?;
    server.terminate()?;
    Ok(())
}

/// With pNFS, a large file is read directly from its stripe owners, and almost none is proxied by the mounted node.
#[test]
fn pnfs_reads_large_file_directly_from_stripe_owners() -> Result<()> {
    const SIZE: u64 = 5 * STRIPE_BYTES;
    // Placement differs in each run. With 64 stripes in all, a node owns none in fewer than one of 10^10 runs.
    const SPARSE: u64 = 59 * STRIPE_BYTES;
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let large = data.join("large");
    let mut file = fs::File::options().create_new(true).read(true).write(true).open(&large)?;
    for offset in (0..SPARSE).step_by(STRIPE_BYTES as usize) {
        file.write_all_at(format!("{offset}\n").as_bytes(), offset)?;
    }
    file.seek(SeekFrom::Start(SPARSE))?;
    std::io::copy(&mut fs::File::open("/dev/urandom")?.take(SIZE), &mut file)?;
    file.seek(SeekFrom::Start(SPARSE))?;
    fs::write(data.join("small"), "small")?;
    let digest = run(std::process::Command::new("sha256sum").stdin(file))?;
    let digest = digest.split(' ').next().context("a digest")?;
    let mut server = Server::start_in_cluster(&net, plain_export(&data), 10, Behind::Forebay, 0)?;
    let traffic = TrafficCounter::start(&net, (0..NODES).map(|node| server.pnfs_address_of(node)).collect())?;
    let guest = client(&net, include_str!("../guest/straight.sh")).variable("DIGEST", digest);
    let guest = guest.variable("SPARSE", SPARSE).variable("STRIPE", STRIPE_BYTES);
    let mut guest = guest.limit(Duration::from_secs(300)).boot(&net)?;
    guest.wait_for("MARK read")?;
    let count = |name| (0..NODES).map(|node| server.counter(node, name)).collect::<Result<Vec<u64>>>();
    let (read, pnfs) = (count("forebay_nfs_read_bytes_total")?, count("forebay_pnfs_read_bytes_total")?);
    let sent = traffic.bytes()?;
    println!("bytes read per node: {read:?}, with pNFS: {pnfs:?}, sent: {sent:?}\n{}", guest.console());
    ensure!(pnfs.iter().sum::<u64>() >= SIZE / 100 * 95, "too few bytes read with pNFS: {pnfs:?}");
    ensure!(!pnfs.contains(&0), "pNFS reads did not use all nodes: {pnfs:?}");
    ensure!(read[0] - pnfs[0] <= SIZE / 100 * 5, "{} bytes were proxied by the mounted node", read[0] - pnfs[0]);
    // Confirm with packet counters that the mounted node sends little more than its own stripes.
    ensure!(sent[0] <= pnfs[0] + SIZE / 100 * 5, "the mounted node sent {} bytes", sent[0]);
    ensure!(sent.iter().sum::<u64>() >= SIZE, "the file was read, and {sent:?} bytes were sent");
    guest.signal("changed")?;
    check_outcome("straight", guest.wait()?)?;
    server.terminate()?;
    Ok(())
}

fn latest_backup(tree: &Path) -> Result<std::path::PathBuf> {
    let backups = fs::read_dir(tree.join(".forebay")).context("copies on the source")?;
    let backups = backups.filter_map(|entry| Some(entry.ok()?.path()));
    backups
        .filter(|path| path.extension().is_some_and(|extension| extension == "copy"))
        .max()
        .context("a copy on the source")
}

/// All nodes and disks are lost while a client writes under a lock. After a restore from the backup on the source, the
/// client continues with its old filehandles and reclaims its lock, without remounting.
#[test]
fn client_survives_restore_after_loss_of_all_nodes() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let mut server = Server::start_in_cluster(&net, plain_export(&data), 10, Behind::Forebay, 1)?;
    let mut guest = client(&net, WRITER).variable("VERSION", "4.2").limit(Duration::from_secs(300)).boot(&net)?;
    wait_for_acks(&mut guest, 20)?;
    // Wait for a backup that includes the client record, which is written a second or two after the mount.
    std::thread::sleep(Duration::from_secs(5));
    let backup = latest_backup(&data)?;
    let before = acknowledged(&guest);
    server.wipe_and_restore(&backup)?;
    wait_for_acks(&mut guest, 20)?;
    let in_file = fs::read_to_string(data.join("ledger"))?.lines().count();
    ensure!(in_file >= before + 20, "{before} lines were acknowledged before, {in_file} are in the file");
    stop_writer(guest, &data)?;
    let status = server.admin_get("/status")?;
    ensure!(status.contains("\"grace_clients_expected\":0"), "the grace period has not ended: {status}");
    server.terminate()?;
    Ok(())
}
