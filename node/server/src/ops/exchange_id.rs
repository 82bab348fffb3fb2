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
use crate::{encryption::qualify_owner, state::clients::ExchangeRequest};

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
    let tls = cx.caller.shown.as_ref();
    let owner = &LimitedOpaque::new(qualify_owner(&args.owner.owner, tls)).ok_or(Status::Inval)?;
    let verifier = args.owner.verifier;
    // Read in this order, because a client is recorded before it is confirmed.
    let local = server.clients.lock().confirmed(owner);
    let recorded = server.client_record(owner).await?;
    let recorded_id = recorded.as_ref().map(|record| record.clientid);
    if let Some(local) = local.filter(|local| Some(local.0) != recorded_id) {
        // The client has since re-registered at another node.
        server.supersede(local);
    }
    let current = recorded.as_ref().map(|record| record.verifier).or_else(|| server.clients.lock().verifier(local?));
    if let (Some(current), address) = (current, cx.caller.address)
        && server.duplicate_names.lock().exchange((owner, address), (verifier, current), server.now())
    {
        let name = String::from_utf8_lossy(owner);
        tracing::warn!(?name, %address, "two clients have the same name, and revoke each other's opens and locks");
    }
    let was_here = |home: Home| home.node == server.home().node && home.epoch < server.home().epoch;
    let is_orphaned = |record: &&ClientRecord| {
        !was_here(record.home) && server.plane.read(|state| state.is_vacant(record.home)) && record.verifier == verifier
    };
    if let Some(record) = recorded.as_ref().filter(is_orphaned) {
        // The client may reclaim at whichever node it reaches.
        server.open_reclaim(record.home).await?;
    }
    let had_state = |record: &ClientRecord| {
        record.verifier == verifier
            && (was_here(record.home) || record.reclaim_until_ms.is_some() || is_orphaned(&record))
    };
    let may_reclaim = server.in_grace() && recorded.as_ref().is_some_and(had_state);
    let principal = cx.principal();
    let (software, flags) = (&software(&args.implementation), args.flags);
    let request = ExchangeRequest { owner, verifier, principal, flags, may_reclaim, known: recorded_id, software };
    let has_state = |client| server.files.has_state(client);
    let exchanged = server.clients.lock().exchange_id(request, has_state, server.lease_ms(), server.now())?;
    if let Some(removed) = exchanged.removed {
        server.free_client(removed).await;
    }
    let confirmed = if exchanged.confirmed { exchange_id::CONFIRMED_R } else { 0 };
    let scope = LimitedOpaque::new(server.identity.cluster.clone()).ok_or(Status::ServerFault)?;
    let major_id = LimitedOpaque::new(qualify_owner(&scope, tls)).ok_or(Status::ServerFault)?;
    // Linux 6.12 reads from data servers unencrypted even on a TLS mount.
    let allows_layouts = server.devices().is_some() && tls.is_none();
    Ok(ExchangeIdOk {
        clientid: exchanged.clientid,
        sequence: exchanged.sequence,
        flags: if allows_layouts { exchange_id::USE_PNFS_MDS } else { exchange_id::USE_NON_PNFS } | confirmed,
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
