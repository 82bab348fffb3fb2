//! Checks a configuration against this machine, for both `serve` and `config check`. It changes nothing.

use std::{
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
    os::unix::fs::FileTypeExt as _,
};

use forebay_store::store::open::BYTES_MIN;

use super::{Config, Interop, units::show_size};
use crate::kerberos;

/// The reasons why a node would not start with this configuration.
pub(crate) fn errors(config: &Config, interop: &Interop) -> Vec<String> {
    let mut errors = address_errors(config, interop);
    if config.data_dir.ancestors().any(|path| path.exists() && !path.is_dir()) {
        errors.push(format!("data_dir: {} is not a directory", config.data_dir.display()));
    }
    // A standalone node without NFS sources opens no store.
    if config.cluster.is_some() || config.exports.iter().any(|export| !export.url.starts_with("file:")) {
        errors.extend(store_errors(config, interop));
    }
    let keytab = config.keytab.as_deref().and_then(|keytab| kerberos::read_keytab(keytab).err());
    errors.extend(keytab.map(|error| format!("{error:#}")));
    errors
}

fn store_errors(config: &Config, interop: &Interop) -> Vec<String> {
    let stores = config.cache.store.iter().chain(&interop.further_stores);
    let unusable =
        stores.filter(|path| path.metadata().is_ok_and(|it| !it.is_dir() && !it.file_type().is_block_device()));
    let mut errors: Vec<_> =
        unusable.map(|path| format!("cache: {} is neither a directory nor a block device", path.display())).collect();
    if let Some(bytes) = config.cache.store_bytes.filter(|bytes| *bytes < BYTES_MIN) {
        let least = show_size(BYTES_MIN);
        errors.push(format!(
            "cache_size is too small: {bytes} bytes, and the minimum is {least}; add a unit, such as GiB"
        ));
    }
    errors
}

fn address_errors(config: &Config, interop: &Interop) -> Vec<String> {
    let mut all = vec![("listen", config.listen), ("admin", config.admin)];
    all.extend(interop.monitor.map(|address| ("monitor", address)));
    all.extend(config.cluster.iter().flat_map(|cluster| [("control", cluster.control), ("peer", cluster.peer)]));
    let mut errors = Vec::new();
    for (index, (key, address)) in all.iter().enumerate() {
        // A running node may have the port, so only the address is tried.
        let mut any_port = *address;
        any_port.set_port(0);
        if UdpSocket::bind(any_port).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
            errors.push(format!(
                "{key}: this machine does not have the address {}; `ip address` lists its own",
                address.ip()
            ));
        }
        if let Some((other, _)) = all[..index].iter().find(|(_, other)| collide(*other, *address)) {
            errors.push(format!("{key} and {other} both use port {}; give each its own", address.port()));
        }
    }
    errors
}

fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    let includes = |all: SocketAddr, some: SocketAddr| all.ip().is_unspecified() && all.is_ipv4() == some.is_ipv4();
    one.port() == other.port() && one.port() != 0 && (one == other || includes(one, other) || includes(other, one))
}
