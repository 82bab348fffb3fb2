//! The machine that a call comes from, which is all that identifies an NFSv3 client.
//!
//! A host of the lock manager is an address and the caller name of its NLM calls. NFS calls have only the machine name of
//! their credentials. Linux sends the same in both. Where they differ, the host's record has both, as `CALLER (MACHINE)`.
//!
//! Nodes of two releases compare the digests, so they must not change.

use std::net::IpAddr;

use forebay_meta::state::{Bytes, Host, HostName, Hosts};
use forebay_proto::rpc::Credential;
use forebay_vfs::remote::MACHINE_NAME;
use xxhash_rust::xxh3::xxh3_64;

/// The limit of the metadata store.
const HOST_NAME_MAX: usize = 255;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine<'a> {
    /// An IPv4 address is never mapped to IPv6.
    pub(crate) address: IpAddr,
    /// `None` unless the flavour is AUTH_SYS.
    name: Option<&'a [u8]>,
}

impl<'a> Machine<'a> {
    pub(super) fn new(address: IpAddr, credential: &'a Credential) -> Self {
        let name = if let Credential::Sys(sys) = credential { Some(&sys.machine_name[..]) } else { None };
        Self { address: address.to_canonical(), name }
    }

    /// Empty if the call has none.
    pub(crate) fn name(self) -> &'a [u8] {
        self.name.unwrap_or_default()
    }

    /// Whether it is another Forebay.
    pub(crate) fn is_cache(self) -> bool {
        self.name() == MACHINE_NAME.as_bytes()
    }

    /// Tells it from every other machine.
    pub(crate) fn digest(self) -> u64 {
        xxh3_64(&[self.address.to_string().as_bytes(), b" ", self.name()].concat())
    }

    /// Recognises it at every node, although each may see another address. Machines with one name share this.
    pub(crate) fn name_digest(self) -> u64 {
        self.name.map_or(0, xxh3_64)
    }

    /// Recognises one of its calls at every node.
    pub(crate) fn call_digest(self, xid: u32) -> u64 {
        xxh3_64(&[self.name(), &xid.to_le_bytes()].concat())
    }

    /// The hosts that an NFS call may come from.
    pub(crate) fn host_ids(self, hosts: &Hosts) -> Vec<u64> {
        hosts.at(self.address).filter(|(_, host)| is_named(host, self.name())).map(|(id, _)| id).collect()
    }

    /// The host that an NLM call with this caller name comes from.
    pub(crate) fn host_name(self, hosts: &Hosts, caller: &[u8]) -> HostName {
        let (plain, machine) = ((self.address, caller.into()), self.name());
        if hosts.id(&plain).is_some() {
            return plain;
        }
        match hosts.at(self.address).find(|(_, host)| names(host).0 == caller) {
            Some((_, host)) => host.name.clone(),
            None if machine.is_empty() || machine == caller || caller.len() + machine.len() + 3 > HOST_NAME_MAX => {
                plain
            }
            None => (self.address, Bytes([caller, b" (", machine, b")"].concat())),
        }
    }
}

/// The caller name and the machine name of a host.
pub(crate) fn names(host: &Host) -> (&[u8], &[u8]) {
    let name = &host.name.1.0[..];
    let both = name.strip_suffix(b")").and_then(|both| {
        let at = both.windows(2).position(|pair| pair == b" (")?;
        Some((&both[..at], &both[at + 2..]))
    });
    both.unwrap_or((name, name))
}

/// Whether a call with this machine name or caller name, from the host's address, is the host's. Some clients send
/// no machine name, and can be any host there.
pub(crate) fn is_named(host: &Host, name: &[u8]) -> bool {
    let (caller, machine) = names(host);
    name.is_empty() || name == caller || name == machine
}

#[cfg(test)]
mod tests {
    use forebay_fixtures::credential_of;

    use super::*;

    #[test]
    fn digests_hash_what_release_0_4_0_hashes() {
        let credential = credential_of("farm7", 0);
        let machine = Machine::new("::ffff:10.0.0.7".parse().unwrap(), &credential);
        assert_eq!(
            [machine.digest(), machine.name_digest(), machine.call_digest(0x0102_0304)],
            [&b"10.0.0.7 farm7"[..], b"farm7", b"farm7\x04\x03\x02\x01"].map(xxh3_64)
        );
        assert_eq!(Machine::new(machine.address, &Credential::None).name_digest(), 0);
    }
}
