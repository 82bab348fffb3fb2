//! Kerberos set-up for Linux clients: a realm, and rpc.gssd in the guest.

use std::{net::SocketAddr, path::Path};

use anyhow::{Context as _, Result};

use super::{in_namespace, kdc::Kdc, kernel_client::KernelClient, net::Net, require};

const GSSD: &str = include_str!("guest-gssd.sh");
/// The server name that clients mount.
pub const SERVER: &str = "cache.example";
const MACHINE: &str = "host/render7.example";

/// Starts a KDC in the test's network, with keytabs for the server and the client machine.
///
/// # Errors
/// Fails if the Kerberos programs are missing or fail.
pub fn start_realm(net: &Net) -> Result<Kdc> {
    require(&[("krb5kdc", "krb5-kdc"), ("kadmin.local", "krb5-admin-server"), ("kinit", "krb5-user")])?;
    let address = SocketAddr::from((net.server_address(), 88));
    let kdc = Kdc::start(&|program| in_namespace(net.name(), Path::new(program)), address)?;
    kdc.keytab("nfs", &[&format!("nfs/{SERVER}")])?;
    kdc.keytab("machine", &[MACHINE])?;
    Ok(kdc)
}

/// Adds `/run/lab/gssd.sh` and keytabs to a guest, so that its script can start rpc.gssd and get tickets for `users`.
///
/// # Errors
/// Fails if rpc.gssd is missing or the principals cannot be created.
pub fn with_gssd(guest: KernelClient, kdc: &Kdc, users: &[&str]) -> Result<KernelClient> {
    require(&[("rpc.gssd", "nfs-common")])?;
    let users = kdc.keytab("users", users)?;
    let machine = kdc.keytab("machine", &[])?;
    let config = std::fs::read_to_string(kdc.config()).context("the realm's krb5.conf")?;
    let guest = guest.file("gssd.sh", GSSD).file("krb5.conf", &config);
    Ok(guest.program("users", &users).program("machine", &machine))
}
