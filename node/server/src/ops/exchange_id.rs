//! EXCHANGE_ID (RFC 8881 §18.35).

use forebay_meta::state::{ClientRecord, Home};
use forebay_proto::{
    nfs4::{
        ImplementationId, LimitedOpaque, NfsTime, Status, exchange_id,
        ops::exchange_id::{ExchangeIdArgs, ExchangeIdOk, ServerOwner, StateProtectArgs, StateProtectReply},
    },
    xdr::List,
};

use super::Context;
use crate::{
    encryption::named,
    state::clients::{Ahead, ExchangeRequest},
};

pub async fn run(cx: &Context<'_>, args: &ExchangeIdArgs) -> Result<ExchangeIdOk, Status> {
    // Server-to-server copy is not supported, so the flag for fencing is accepted but not returned.
    if args.flags & !exchange_id::ARGUMENT_MASK != 0 {
        return Err(Status::Inval);
    }
    match &args.state_protect {
        StateProtectArgs::None => {}
        // State protection is not supported.
        StateProtectArgs::MachineCredential(_) | StateProtectArgs::Ssv(_) => return Err(Status::Inval),
    }
    let server = cx.server;
    let shown = cx.caller.shown.as_ref();
    let owner = &LimitedOpaque::new(named(&args.owner.owner, shown)).ok_or(Status::Inval)?;
    let verifier = args.owner.verifier;
    // Read in this order, because a client is recorded before it is confirmed.
    let here = server.clients.lock().confirmed(owner);
    let on_record = server.on_record(owner).await?;
    let known = on_record.as_ref().map(|record| record.clientid);
    if let Some(here) = here.filter(|here| Some(here.0) != known) {
        // The client has since re-registered at another node.
        server.supersede(here);
    }
    let was_here = |then: Home| then.node == server.home().node && then.epoch < server.home().epoch;
    let homeless = |record: &&ClientRecord| {
        !was_here(record.home) && server.plane.read(|state| state.is_vacant(record.home)) && record.verifier == verifier
    };
    if let Some(record) = on_record.as_ref().filter(homeless) {
        // The client may reclaim at whichever node it reaches.
        server.open_reclaim(record.home).await?;
    }
    let had_state = |record: &ClientRecord| {
        record.verifier == verifier && (was_here(record.home) || record.reclaim_until_ms.is_some() || homeless(&record))
    };
    let may_reclaim = server.in_grace() && on_record.as_ref().is_some_and(had_state);
    let principal = cx.principal();
    let (software, flags) = (&software(&args.implementation), args.flags);
    let ahead = may_keep(&args.implementation);
    let request = ExchangeRequest { owner, verifier, principal, flags, may_reclaim, known, software, ahead };
    let has_state = |client| server.files.has_state(client);
    let exchanged = server.clients.lock().exchange_id(request, has_state, server.lease_ms(), server.now())?;
    if let Some(removed) = exchanged.removed {
        server.free_client(removed).await;
    }
    let confirmed = if exchanged.confirmed { exchange_id::CONFIRMED_R } else { 0 };
    let scope = LimitedOpaque::new(server.identity.cluster.clone()).ok_or(Status::ServerFault)?;
    let major_id = LimitedOpaque::new(named(&scope, shown)).ok_or(Status::ServerFault)?;
    // Linux 6.12 reads from data servers unencrypted even on a TLS mount.
    let gives_layouts = server.devices().is_some() && shown.is_none();
    Ok(ExchangeIdOk {
        clientid: exchanged.clientid,
        sequence: exchanged.sequence,
        flags: if gives_layouts { exchange_id::USE_PNFS_MDS } else { exchange_id::USE_NON_PNFS } | confirmed,
        state_protect: StateProtectReply::None,
        server_owner: ServerOwner { minor_id: 0, major_id },
        server_scope: scope,
        implementation: implementation(),
    })
}

fn implementation() -> List<ImplementationId, 1> {
    let name = concat!("forebay ", env!("CARGO_PKG_VERSION"));
    let id = LimitedOpaque::new("forebay.invalid").zip(LimitedOpaque::new(name));
    let date = NfsTime::default();
    let one = id.map(|(domain, name)| ImplementationId { domain, name, date }).into_iter().collect();
    List::new(one).unwrap_or_default()
}

/// The client's software and version: the first two words of its implementation name.
fn software(client: &[ImplementationId]) -> String {
    let name = client.first().map(|client| String::from_utf8_lossy(&client.name)).unwrap_or_default();
    let words: Vec<&str> = name.split_whitespace().take(2).collect();
    words.join(" ").chars().take(64).collect()
}

/// Decides whether a client's software may get write delegations and delegated timestamps.
///
/// Linux before 6.7 reacts to a revoked write delegation with thousands of calls per second. Before 6.18, 6.17.9 and
/// 6.12.59 it let any user who could write a file set its timestamps. A client that does not identify itself gets
/// neither.
fn may_keep(client: &[ImplementationId]) -> Ahead {
    let [client] = client else { return Ahead::default() };
    let name = String::from_utf8_lossy(&client.name);
    let Some(release) = name.strip_prefix("Linux ") else { return Ahead { data: true, times: true } };
    let mut parts = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
    let mut next = || parts.next().unwrap_or(0);
    let release = (next(), next(), next());
    let judges_times = match release {
        (6, 12, update) => update >= 59,
        (6, 17, update) => update >= 9,
        newer => newer >= (6, 18, 0),
    };
    Ahead { data: release >= (6, 7, 0), times: judges_times }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_delegations_and_delegated_timestamps_depend_on_kernel_version() {
        let of = |name: &str| {
            let (domain, name) =
                (LimitedOpaque::new("kernel.org").unwrap(), LimitedOpaque::new(name.to_owned()).unwrap());
            may_keep(&[ImplementationId { domain, name, date: NfsTime::default() }])
        };
        for (release, data, times) in [
            ("6.1.0-31-amd64 #1 SMP x86_64", false, false),
            ("5.15.0", false, false),
            ("6.7.0", true, false),
            ("6.12.9+deb13", true, false),
            ("6.12.59+deb13-amd64", true, true),
            ("6.12.0-55.el10", true, false),
            ("6.17.9", true, true),
            ("6.18", true, true),
            ("7.2.0-rc1", true, true),
            ("6", false, false),
            ("", false, false),
        ] {
            assert_eq!(of(&format!("Linux {release}")), Ahead { data, times }, "{release}");
        }
        assert_eq!(of("macOS 15"), Ahead { data: true, times: true }, "not a Linux client");
        assert_eq!(may_keep(&[]), Ahead::default(), "the implementation is unknown");
    }
}
