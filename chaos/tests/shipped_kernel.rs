//! Tests an unmodified distribution kernel as the client of a cache and as its source.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::Result;
use forebay_chaos::lab::{
    kernel::Kernel,
    kernel_client::KernelClient,
    net::Net,
    server::{Behind, Export, Server},
};

use crate::kernel_client::check_outcome;

const SESSION: &str = include_str!("guest/session.sh");
const SMALL_FILES: &str = include_str!("guest/small-files.sh");
const LEASE_SECONDS: u32 = 10;

#[test]
fn common_file_operations_work_on_linux_6_12() -> Result<()> {
    let net = Net::create()?;
    let dir = tempfile::tempdir()?;
    let large_dir = dir.path().join("crowd");
    fs::create_dir(&large_dir)?;
    (0..10_000).try_for_each(|number| fs::write(large_dir.join(format!("{number:05}")), ""))?;
    let export = Export { name: "/data", directory: dir.path().into(), options: "rw,no_root_squash" };
    let mut server = Server::start_behind(&net, vec![export], LEASE_SECONDS, Behind::Forebay, "")?;
    let guest = KernelClient::new(SESSION).kernel(Kernel::V6_12).variable("SERVER", net.server_address());
    check_outcome("the guest", guest.memory_mb(768).limit(Duration::from_secs(60)).run(&net)?)?;
    server.terminate()?;
    Ok(())
}

/// The Linux 6.12 server returns correct data only for the first READ of a COMPOUND.
#[test]
fn small_files_are_read_correctly_from_a_linux_6_12_source() -> Result<()> {
    let net = Net::create()?;
    let guest = |role: &str| {
        let guest = KernelClient::new(SMALL_FILES).variable("SERVER", net.server_address()).variable("ROLE", role);
        guest.limit(Duration::from_secs(100))
    };
    let mut source = guest("source").kernel(Kernel::V6_12).boot(&net)?;
    source.wait_for("MARK serving")?;
    let source_kind = Behind::Root(SocketAddr::from((source.address(), 2049)));
    let export = Export { name: "/data", directory: "/".into(), options: "rw,no_root_squash" };
    let mut server = Server::start_behind(&net, vec![export], LEASE_SECONDS, source_kind, "")?;
    check_outcome("the guest", guest("client").run(&net)?)?;
    server.terminate()?;
    source.signal("end")?;
    check_outcome("the guest", source.wait()?)
}
