//! Which host and which lock-owner a call comes from.

use std::{net::IpAddr, sync::atomic::Ordering};

use forebay_meta::state::{Bytes, FileKey, Host, HostName, Hosts, StateOwner};
use forebay_proto::nfs3::nlm::Region;

use crate::{files::machine::names, ops::Context};

/// How a call has arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) digest: u64,
    /// Identifies its lock-owner and its file.
    pub(super) owner: u64,
    pub(super) may_repeat: bool,
    /// This node's address on the connection.
    pub(super) local: IpAddr,
    pub(super) is_floating: bool,
}

pub(super) fn host_of(cx: &Context<'_>, region: &Region) -> HostName {
    cx.server.plane.read(|state| cx.caller.machine().host_name(state.hosts(), &region.caller_name))
}

/// The lock-owner of a call. Its client ID is 0 until the host has a record.
///
/// Linux numbers its lock-owners separately for each address that it has mounted, so that address is part of the name
/// wherever it stays the same through a failover. A lock keeps the name under which it was taken if `balancer` changes.
pub(super) fn owner_of(
    cx: &Context<'_>,
    arrival: Arrival,
    (host, svid): (&HostName, u32),
    file: FileKey,
) -> StateOwner {
    cx.server.plane.read(|state| {
        let clientid = state.hosts().id(host).unwrap_or_default();
        let named =
            |address: &str| StateOwner { clientid, name: Bytes([&svid.to_be_bytes(), address.as_bytes()].concat()) };
        let (plain, qualified) = (named(""), named(&arrival.local.to_canonical().to_string()));
        let is_direct = !cx
            .server
            .options
            .has_balancer
            .unwrap_or_else(|| state.has_former_defaults() || cx.server.nlm.knows_balancer.load(Ordering::Relaxed));
        let is_qualified =
            arrival.is_floating || state.locks.holds(file, &qualified) || is_direct && !state.locks.holds(file, &plain);
        if is_qualified { qualified } else { plain }
    })
}

/// The host that an SM_NOTIFY from `address` is about. `sm-notify` sends the full name and then the first label, and other
/// systems may send the full name where LOCK has the first label. A name that could be that of two hosts matches none.
pub(super) fn rebooted(hosts: &Hosts, address: IpAddr, name: &[u8], nsm_state: u32) -> Option<u64> {
    let is_label_of = |label: &[u8], full: &[u8]| {
        full.split_at_checked(label.len())
            .is_some_and(|(first, rest)| first.eq_ignore_ascii_case(label) && rest.starts_with(b"."))
    };
    let is_exact = |host: &Host| names(host).0.eq_ignore_ascii_case(name);
    let is_similar = |host: &Host| is_label_of(name, names(host).0) || is_label_of(names(host).0, name);
    let (exact, similar): (Vec<_>, Vec<_>) =
        hosts.at(address).filter(|(_, host)| is_exact(host) || is_similar(host)).partition(|(_, host)| is_exact(host));
    let is_repeat = |(_, host): &(u64, &Host)| is_label_of(name, names(host).0) && host.nsm_state == nsm_state;
    match (&exact[..], &similar[..]) {
        _ if similar.iter().any(is_repeat) => None,
        ([(id, host), ..], _) | ([], [(id, host)]) => (host.nsm_state != nsm_state).then_some(*id),
        _ => None,
    }
}
