//! A kernel client uses a cache whose source fails, or speaks NFSv3.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use forebay_chaos::lab::{
    net::Net,
    server::{Behind, Server},
};

use super::{
    LEASE_SECONDS, Setup, Tree, WRITER, acknowledged, check_outcome, client, export_with_local_locks, plain_export,
    stop_writer, wait_for_acks,
};

const VERSION3: &str = include_str!("../guest/version3.sh");
const STALLED: &str = include_str!("../guest/stalled.sh");

#[test]
fn writer_survives_source_restart() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let mut server = Setup::Cached.start(&net, plain_export(&data), Behind::Ganesha)?;
    let mut guest = client(&net, WRITER).variable("VERSION", "4.2").limit(Duration::from_secs(240)).boot(&net)?;
    wait_for_acks(&mut guest, 20)?;
    for _ in 0..2 {
        server.kill9_source()?;
        std::thread::sleep(Duration::from_secs(2));
        let before = acknowledged(&guest);
        server.launch_source()?;
        wait_for_acks(&mut guest, 20)?;
        let in_file = fs::read_to_string(data.join("ledger"))?.lines().count();
        ensure!(in_file >= before, "{before} lines were acknowledged, {in_file} are in the file");
    }
    stop_writer(guest, &data)?;
    server.terminate()?;
    Ok(())
}

#[test]
fn nfs4_client_works_with_nfs3_source() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    let mut server = Setup::Cached.start(&net, export_with_local_locks(&data), Behind::Ganesha3)?;
    check_outcome("client", client(&net, VERSION3).limit(Duration::from_secs(240)).run(&net)?)?;
    ensure!(fs::metadata(data.join("log"))?.len() == 5, "written through");
    server.terminate()?;
    Ok(())
}

#[test]
fn stalled_source_blocks_only_uncached_reads_under_serve_stale() -> Result<()> {
    let net = Net::create()?;
    let tree = Tree::create()?;
    let data = tree.directory("data", 0o755)?;
    forebay_fixtures::write_old(data.join("known"), "known\n")?;
    fs::write(data.join("unknown"), "unknown\n")?;
    std::thread::sleep(Duration::from_millis(2200));
    let mut server = Server::start_behind(&net, plain_export(&data), LEASE_SECONDS, Behind::Ganesha, "serve_stale=60")?;
    let mut guest = client(&net, STALLED).limit(Duration::from_secs(240)).boot(&net)?;
    guest.wait_for("MARK read")?;
    server.stall_source(true)?;
    guest.signal("stalled")?;
    guest.wait_for("MARK waiting")?;
    server.stall_source(false)?;
    guest.signal("going")?;
    check_outcome("client", guest.wait()?)?;
    server.terminate()?;
    Ok(())
}
