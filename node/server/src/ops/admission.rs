//! Admits the calls of both protocols that may wait for a source: within their export's share of the connection, past their
//! client's horizon, and mutations only while the node has its lease and no earlier mutation can overtake them.

use std::{pin::Pin, sync::Arc};

use forebay_proto::nfs4::Status;
use forebay_vfs::mutation::Permit;
use tokio::time::timeout;

use super::{Context, horizon};
use crate::{
    files::Export,
    server::fencing::WAIT_MAX,
    state::mutations::{InFlight, Mutation, Selection},
};

/// What a call needs of the current object's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// It may wait there, and its answer does not depend on the client's horizon.
    Use,
    Read,
    /// A read that may be an open, which some policies check at the source anyway.
    Open,
    Commit,
    Mutation,
    /// An open that may also create its file.
    Creation,
}

impl Demand {
    pub(crate) fn may_mutate(self) -> bool {
        matches!(self, Self::Mutation | Self::Creation)
    }

    /// Whether the call waits for its source without a limit.
    pub(crate) fn waits_through_outages(self) -> bool {
        self.may_mutate() || self == Self::Commit
    }
}

/// Returns when a call may use the current object. A mutation stays registered until [`Context::mutation`] is cleared.
pub(crate) async fn admit(cx: &mut Context<'_>, demand: Demand) -> Result<(), Status> {
    take_share(cx, demand.waits_through_outages()).await?;
    catch_up(cx, demand).await?;
    if demand.may_mutate() && cx.mutation.is_none() {
        let permit = Some(permit(cx)).filter(Permit::is_valid).ok_or(Status::Delay)?;
        if let Some(export) = remote_export(cx) {
            cx.mutation = Some(Box::pin(begin_mutation(cx, export, permit)).await?);
        }
    }
    Ok(())
}

/// Whether the current object must be revalidated for a call, because the client has got a source lock since.
#[inline]
pub(crate) fn is_behind_horizon(cx: &Context<'_>, demand: Demand) -> bool {
    match demand {
        Demand::Read => horizon::is_overdue(cx),
        Demand::Open | Demand::Creation => horizon::is_overdue(cx) && !horizon::is_checked(cx),
        Demand::Use | Demand::Commit | Demand::Mutation => false,
    }
}

/// Revalidates the current object if it [is behind](is_behind_horizon) the client's horizon.
pub(crate) async fn catch_up(cx: &Context<'_>, demand: Demand) -> Result<(), Status> {
    if !is_behind_horizon(cx, demand) {
        return Ok(());
    }
    Box::pin(horizon::revalidate(cx))
        .await
        .map_err(|status| if status == Status::Delay { cx.delay_status() } else { status })
}

/// Runs a call under the permit of its mutations, if it has one.
pub(crate) async fn under<T>(permit: Option<Permit>, call: Pin<&mut impl Future<Output = T>>) -> T {
    match permit {
        Some(permit) => permit.scope(call).await,
        None => call.await,
    }
}

/// The current filehandle's export, if its source is on the network.
fn remote_export(cx: &Context<'_>) -> Option<Arc<Export>> {
    cx.file().ok().filter(|node| !node.volume().is_local()).map(|node| node.export.clone())
}

/// Counts the call against its export's share of the session and connection, once per call. Local sources are exempt.
async fn take_share(cx: &mut Context<'_>, is_mutation: bool) -> Result<(), Status> {
    let Some(export) = remote_export(cx) else { return Ok(()) };
    // A mutation that is sent waits until its outcome is known, beyond any limit.
    if let Some(status) = is_mutation.then(|| export.outage_status()).flatten() {
        return Err(status);
    }
    let Some(admission) = &mut cx.admission else { return Ok(()) };
    let slots = cx.peer.slot().map(|(session, _)| (&session.slot_pool, session.fore.max_requests as usize));
    admission.acquire((&export, &cx.server.memory), slots, is_mutation).await
}

/// The permit under which the call's mutations run.
pub(crate) fn permit(cx: &Context<'_>) -> Permit {
    cx.server.mutations.lease.permit(cx.term).of(cx.peer.client().map(|client| client.clone() as _))
}

/// Registers a mutation of an export with a remote source as in flight.
///
/// First waits until mutations by failed nodes, and an NFSv3 client's mutations on earlier connections, can no longer
/// overtake it. Fails with DELAY if the wait times out.
async fn begin_mutation<'a>(cx: &mut Context<'a>, export: Arc<Export>, permit: Permit) -> Result<InFlight<'a>, Status> {
    let server = cx.server;
    if cx.peer.is_nfs3() && cx.nfs3_call.is_none() {
        cx.nfs3_call = Some(begin_nfs3_call(cx, &export).await?);
    }
    server.fences().failures_settled(&export.name).await?;
    // The client's next node waits only for the calls that were registered before the client came.
    if cx.nfs3_call.is_some() && cx.has_client_left() {
        return Err(Status::Delay);
    }
    Ok(server.mutations.begin(export, Mutation::Attempt(permit)))
}

/// Registers an NFSv3 call, after its client's calls on earlier connections have ended.
async fn begin_nfs3_call<'a>(cx: &Context<'a>, export: &Arc<Export>) -> Result<InFlight<'a>, Status> {
    let (server, client) = (cx.server, cx.caller.machine().name_digest());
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
