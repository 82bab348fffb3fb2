//! Runs the `kernel_client` checks against a cache whose source is a kernel NFS server in another guest.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use forebay_chaos::lab::{
    kernel_client::{Guest, KernelClient},
    net::Net,
    server::{Behind, Export, Server},
};

use super::{COMMITS, FILES, Setup, WRITER, check_outcome, client, pair, wait_for_acks, workloads};

const NFSD_TREE: &str = include_str!("../guest/nfsd-tree.sh");

#[test]
fn files_and_their_attributes_of_a_kernel_server() -> Result<()> {
    let net = Net::create()?;
    let (source, total) = boot(&net, "files")?;
    let export = |name, options| Export { name, directory: "/".into(), options };
    let exports = vec![
        export("/data", "rw,no_root_squash"),
        export("/squash", "rw"),
        export("/anon", "rw,all_squash,anonuid=4000,anongid=4001,nfs3=off"),
        export("/ro", "ro,no_root_squash"),
        export("/elsewhere", "rw,192.0.2.0/24"),
    ];
    let server = Setup::Cached.start(&net, exports, subdirectories_of(&source))?;
    let guest = client(&net, FILES).variable("HOST_TOTAL", total).variable("XATTRS", "yes");
    let guest = guest.variable("VERSIONS", "3 4.2");
    check_outcome("client", guest.limit(Duration::from_secs(240)).run(&net)?)?;
    shut_down(server, source).map(drop)
}

#[test]
fn directories_git_and_fio_of_a_kernel_server() -> Result<()> {
    let net = Net::create()?;
    let (source, _) = boot(&net, "crowd")?;
    let server = serve_data(&net, &source)?;
    workloads(&net, Setup::Cached)?;
    shut_down(server, source).map(drop)
}

#[test]
fn two_clients_lock_and_share_a_database_of_a_kernel_server() -> Result<()> {
    let net = Net::create()?;
    let (source, _) = boot(&net, "share")?;
    let server = serve_data(&net, &source)?;
    pair(&net)?;
    shut_down(server, source).map(drop)
}

#[test]
fn a_writer_outlives_its_server_and_the_kernel_server_behind_it() -> Result<()> {
    let net = Net::create()?;
    let (mut source, _) = boot(&net, "restart")?;
    let mut server = serve_data(&net, &source)?;
    let mut guest = client(&net, WRITER).variable("VERSION", "4.2").limit(Duration::from_secs(240)).boot(&net)?;
    wait_for_acks(&mut guest, 20)?;
    for round in 1..=2 {
        source.signal(&format!("restart-{round}"))?;
        source.wait_for(&format!("MARK down-{round}"))?;
        source.signal(&format!("start-{round}"))?;
        source.wait_for(&format!("MARK up-{round}"))?;
        wait_for_acks(&mut guest, 20)?;

        server.kill9()?;
        std::thread::sleep(Duration::from_secs(1));
        server.restart()?;
        wait_for_acks(&mut guest, 20)?;
    }
    guest.signal("stop")?;
    let outcome = guest.wait()?;
    let lines = outcome.output.lines().filter(|line| line.starts_with("acked ")).count();
    check_outcome("writer", outcome)?;
    let output = shut_down(server, source)?;
    ensure!(
        output.contains(&format!("MARK lines {lines}\n")),
        "{lines} lines were acknowledged; the source:\n{output}"
    );
    Ok(())
}

/// Boots a kernel server for `task` and waits until it serves. Returns the guest and its file system's size in bytes.
fn boot<'net>(net: &'net Net, task: &str) -> Result<(Guest<'net>, String)> {
    let guest = KernelClient::new(NFSD_TREE).variable("TASK", task).variable("COMMITS", COMMITS);
    let guest = guest.variable("DISK", std::env::var("FOREBAY_LAB_SOURCE_DISK").unwrap_or("ext4".into()));
    let mut source = guest.file_server().memory_mb(384).limit(Duration::from_secs(300)).boot(net)?;
    let line = source.wait_for("MARK total ")?;
    Ok((source, line.rsplit(' ').next().unwrap_or_default().to_owned()))
}

fn subdirectories_of(source: &Guest<'_>) -> Behind {
    Behind::Subdirectories(SocketAddr::from((source.address(), 2049)))
}

fn serve_data<'net>(net: &'net Net, source: &Guest<'_>) -> Result<Server<'net>> {
    let export = Export { name: "/data", directory: "/".into(), options: "rw,no_root_squash" };
    Setup::Cached.start(net, vec![export], subdirectories_of(source))
}

/// Stops the cache and then its source, and returns the source's output.
fn shut_down(mut server: Server<'_>, source: Guest<'_>) -> Result<String> {
    server.terminate()?;
    source.signal("end")?;
    let outcome = source.wait()?;
    let output = outcome.output.clone();
    check_outcome("source", outcome)?;
    Ok(output)
}
