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
    state::mutations::{InFlight, Selection},
};

/// The current filehandle's export, if its source is on the network.
fn remote_export(cx: &Context<'_>) -> Option<Arc<Export>> {
    cx.file().ok().filter(|node| !node.volume().is_local()).map(|node| node.export.clone())
}

/// Takes the call's share of its session and connection, once per call.
pub(crate) async fn admit(cx: &mut Context<'_>, is_mutation: bool) -> Result<(), Status> {
    let Some(export) = remote_export(cx) else { return Ok(()) };
    let Some(admission) = &mut cx.admission else { return Ok(()) };
    let slots = cx.session.as_ref().map(|session| (&session.slot_pool, session.fore.max_requests as usize));
    admission.acquire(&export, slots, is_mutation).await
}

/// The permit under which the call's mutations run.
pub(crate) fn permit(cx: &Context<'_>) -> Permit {
    cx.server.mutations.lease.permit(cx.term)
}

/// Waits until a mutation of the current filehandle's export may be sent, and registers it.
pub(crate) async fn begin_mutation<'a>(cx: &Context<'a>) -> Result<Option<InFlight<'a>>, Status> {
    let (server, permit) = (cx.server, permit(cx));
    if !permit.is_valid() {
        return Err(Status::Delay);
    }
    let Some(export) = remote_export(cx) else { return Ok(None) };
    let nfs3_client = cx.session.is_none().then(|| match &cx.caller.credential {
        Credential::Sys(sys) => xxh3_64(&sys.machine_name),
        _ => 0,
    });
    if let (Some(client), Some(admission)) = (nfs3_client, &cx.admission) {
        let settled = admission.earlier_mutations_settled(&export);
        let settle = || async {
            let local = server.mutations.settled(&export.name, Selection::OfClient(client), server.mutations.horizon());
            timeout(WAIT_MAX, local).await.map_err(|_| Status::Delay)?;
            match server.fencing.get() {
                Some(fencing) => fencing.client_settled(&export.name, client).await,
                None => Ok(()),
            }
        };
        settled.get_or_try_init(settle).await?;
    }
    if let Some(fencing) = server.fencing.get() {
        fencing.failures_settled(&export.name).await?;
    }
    Ok(Some(server.mutations.begin(export, nfs3_client, permit)))
}
