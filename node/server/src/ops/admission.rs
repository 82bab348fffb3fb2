//! Admits calls that may wait for a source: within their export's share of the connection, and mutations only while
//! the node has its lease and no earlier mutation can overtake them.

use std::sync::Arc;

use forebay_proto::{nfs4::Status, rpc::Credential};
use forebay_vfs::mutation::Permit;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::Context;
use crate::{
    files::Export,
    server::fencing::WAIT_MAX,
    state::mutations::{InFlight, Mutation, Selection},
};

/// The current filehandle's export, if its source is on the network.
fn remote_export(cx: &Context<'_>) -> Option<Arc<Export>> {
    cx.file().ok().filter(|node| !node.volume().is_local()).map(|node| node.export.clone())
}

/// Counts the call against its export's share of the session and connection, once per call. Local sources are exempt.
pub(crate) async fn admit(cx: &mut Context<'_>, is_mutation: bool) -> Result<(), Status> {
    let Some(export) = remote_export(cx) else { return Ok(()) };
    // A mutation that is sent waits until its outcome is known, beyond any limit.
    if let Some(status) = is_mutation.then(|| export.outage_status()).flatten() {
        return Err(status);
    }
    let Some(admission) = &mut cx.admission else { return Ok(()) };
    let slots = cx.session.as_ref().map(|session| (&session.slot_pool, session.fore.max_requests as usize));
    admission.acquire((&export, &cx.server.memory), slots, is_mutation).await
}

/// The permit under which the call's mutations run.
pub(crate) fn permit(cx: &Context<'_>) -> Permit {
    cx.server.mutations.lease.permit(cx.term).of(cx.client().ok().map(|client| client.clone() as _))
}

/// Registers a mutation of the current filehandle's export as in flight. Returns `None` for a local source.
///
/// First waits until mutations by failed nodes, and an NFSv3 client's mutations on earlier connections, can no longer
/// overtake it. Fails with DELAY if the node lease has lapsed or the wait times out.
pub(crate) async fn begin_mutation<'a>(cx: &mut Context<'a>) -> Result<Option<InFlight<'a>>, Status> {
    let (server, permit) = (cx.server, permit(cx));
    if !permit.is_valid() {
        return Err(Status::Delay);
    }
    let Some(export) = remote_export(cx) else { return Ok(None) };
    if cx.session.is_none() && cx.nfs3_call.is_none() {
        cx.nfs3_call = Some(begin_nfs3_call(cx, &export).await?);
    }
    server.fences().failures_settled(&export.name).await?;
    // The client's next node waits only for the calls that were registered before the client came.
    if cx.nfs3_call.is_some() && cx.has_client_left() {
        return Err(Status::Delay);
    }
    Ok(Some(server.mutations.begin(export, Mutation::Attempt(permit))))
}

/// Registers an NFSv3 call, after its client's calls on earlier connections have ended.
async fn begin_nfs3_call<'a>(cx: &Context<'a>, export: &Arc<Export>) -> Result<InFlight<'a>, Status> {
    let server = cx.server;
    let client = match &cx.caller.credential {
        Credential::Sys(sys) => xxh3_64(&sys.machine_name),
        _ => 0,
    };
    if let Some(admission) = &cx.admission {
        let settle = || async {
            let local = server.mutations.settled(&export.name, Selection::OfClient(client), server.mutations.horizon());
            timeout(WAIT_MAX, local).await.map_err(|_| Status::Delay)?;
            server.fences().client_settled(&export.name, client).await
        };
        admission.earlier_mutations_settled(export).get_or_try_init(settle).await?;
    }
    Ok(server.mutations.begin(export.clone(), Mutation::Call(client)))
}
