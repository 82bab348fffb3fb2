//! The other session and client operations: BIND_CONN_TO_SESSION, BACKCHANNEL_CTL, DESTROY_SESSION, DESTROY_CLIENTID
//! and RECLAIM_COMPLETE (RFC 8881 §18.34, §18.33, §18.37, §18.50, §18.51).

use std::sync::atomic::Ordering;

use forebay_proto::nfs4::{
    Status,
    ops::{
        backchannel_ctl::BackchannelCtlArgs,
        bind_conn_to_session::{BindConnArgs, BindConnOk, ChannelFromClient, ChannelFromServer},
        destroy_clientid::DestroyClientidArgs,
        destroy_session::DestroySessionArgs,
        reclaim_complete::ReclaimCompleteArgs,
    },
};

use super::Context;

/// BIND_CONN_TO_SESSION. The fore channel needs no binding (SP4_NONE). The back channel is bound as requested, unless
/// the connection is relayed by a node that passes no callbacks.
pub fn bind(cx: &Context<'_>, args: &BindConnArgs) -> Result<BindConnOk, Status> {
    let session = cx.server.sessions.find(&args.session)?;
    session.client.renew(cx.server.now());
    let direction = match args.direction {
        ChannelFromClient::Fore => ChannelFromServer::Fore,
        ChannelFromClient::Back => ChannelFromServer::Back,
        ChannelFromClient::ForeOrBoth if cx.callbacks.is_none() => ChannelFromServer::Fore,
        ChannelFromClient::ForeOrBoth | ChannelFromClient::BackOrBoth => ChannelFromServer::Both,
    };
    match cx.callbacks {
        _ if matches!(args.direction, ChannelFromClient::Fore) => {}
        Some(callbacks) => session.bind(callbacks, cx.peer.minor_version()),
        None => session.back.set_unreachable(),
    }
    Ok(BindConnOk { session: args.session, direction, use_rdma: false })
}

pub(crate) fn backchannel(cx: &Context<'_>, args: &BackchannelCtlArgs) -> Result<(), Status> {
    if !cx.session()?.set_callback_security(&args.security) {
        return Err(Status::Inval);
    }
    cx.session()?.callback_program.store(args.program, Ordering::Relaxed);
    Ok(())
}

pub fn destroy(cx: &Context<'_>, args: &DestroySessionArgs) -> Result<(), Status> {
    let own = cx.peer.slot().filter(|(session, _)| session.id == args.session).map(|(_, slot)| slot);
    if own.is_some() && !cx.last {
        return Err(Status::NotOnlyOp);
    }
    let session = cx.server.sessions.find(&args.session)?;
    cx.server.clients.lock().check_destroy(session.client.id, cx.principal())?;
    // Running calls would reply into a destroyed session.
    if session.busy(own) {
        return Err(Status::Delay);
    }
    cx.server.sessions.remove(&args.session).ok_or(Status::BadSession)?;
    cx.server.clients.lock().remove_session(session.client.id, session.id);
    Ok(())
}

pub(crate) async fn destroy_client(cx: &Context<'_>, args: &DestroyClientidArgs) -> Result<(), Status> {
    let has_state = cx.server.files.has_state(args.clientid);
    let owner = {
        let mut clients = cx.server.clients.lock();
        clients.check_destroy(args.clientid, cx.principal())?;
        let owner = clients.owner(args.clientid).cloned();
        clients.destroy(args.clientid, has_state)?;
        owner
    };
    cx.server.free_client(args.clientid).await;
    if let Some(owner) = owner {
        tracing::info!(client = args.clientid.0, name = &*String::from_utf8_lossy(&owner), "NFSv4 client unmounted");
        cx.server.reclaim_done(&owner).await;
    }
    Ok(())
}

pub async fn reclaim_complete(cx: &Context<'_>, args: &ReclaimCompleteArgs) -> Result<(), Status> {
    let client = cx.client()?;
    if args.one_fs {
        // This concerns file system migration, which is not supported.
        return cx.current().map(drop);
    }
    if client.reclaim_complete() {
        return Err(Status::CompleteAlready);
    }
    // Update the metadata store first, or unreclaimed locks would stay reserved.
    cx.server.release_unreclaimed(client.id).await?;
    if !client.complete_reclaim() {
        return Err(Status::CompleteAlready);
    }
    let owner = cx.server.clients.lock().owner(client.id).cloned();
    if let Some(owner) = owner {
        cx.server.reclaim_done(&owner).await;
    }
    Ok(())
}
