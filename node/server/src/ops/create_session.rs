//! CREATE_SESSION (RFC 8881 §18.36).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{Command, Reply, state::ClientRecord};
use forebay_proto::nfs4::{
    Status, create_session,
    ops::create_session::{CreateSessionArgs, CreateSessionOk},
};

use super::Context;
use crate::state::{
    clients::SessionRequest,
    sessions::{Session, negotiate},
};

/// How long a restarted client waits for the calls that its earlier incarnation left running.
const REPLACED_WAIT: Duration = Duration::from_secs(8);

pub async fn run(cx: &Context<'_>, args: &CreateSessionArgs) -> Result<CreateSessionOk, Status> {
    let known_flags = create_session::PERSIST | create_session::CONN_BACK_CHAN | create_session::CONN_RDMA;
    let server = cx.server;
    let (request, client) = {
        let clients = server.clients.lock();
        let request = clients.check_session(args, cx.principal(), server.home())?;
        (request, clients.shared(args.clientid).cloned().ok_or(Status::StaleClientid)?)
    };
    let record = match request {
        SessionRequest::Replay(reply) => return Ok(reply),
        SessionRequest::New(record) => record,
    };
    if args.flags & !known_flags != 0 {
        return Err(Status::Inval);
    }
    let (fore, back) = negotiate(args, server.channel_limits())?;
    if record.is_none() && !server.is_recorded(args.clientid).await? {
        server.supersede(args.clientid);
        return Err(Status::StaleClientid);
    }
    if let Some((mut record, previous)) = record {
        // Keep the reclaim deadline: all nodes wait for this client until it sends RECLAIM_COMPLETE.
        let is_same_client = |old: &&ClientRecord| old.verifier == record.verifier && old.principal == record.principal;
        record.reclaim_until_ms = server.plane.read(|state| {
            state.clients.of_owner(&record.owner.0).filter(is_same_client).and_then(|old| old.reclaim_until_ms)
        });
        // Persist the record before the reply, so that the client may reclaim after a crash.
        let recorded =
            server.plane.propose(Command::RecordClientAfter { record, known: previous }).await.map_err(|error| {
                tracing::error!(%error, "cannot record the client in the metadata store; the client will retry");
                Status::Delay
            })?;
        match recorded {
            Reply::Refused(reason) => {
                tracing::error!(reason, "metadata store rejected the client record; session refused");
                return Err(Status::NoSpc);
            }
            // Another incarnation of the same client was faster.
            Reply::Absent => return Err(Status::StaleClientid),
            _ => {}
        }
    }
    let reply = CreateSessionOk {
        session: server.new_session_id(args.clientid),
        sequence: args.sequence,
        flags: args.flags & create_session::CONN_BACK_CHAN,
        fore: fore.clone(),
        back,
    };
    let added = {
        // Update both tables under one lock. A client that is freed in between would leave its session behind.
        let mut clients = server.clients.lock();
        let added = clients.add_session(&reply, args.clientid, server.now());
        if let Ok(added) = &added {
            let client = added.client.clone();
            let wants_callbacks = reply.flags & create_session::CONN_BACK_CHAN != 0;
            let session = Session::new(reply.session, client, fore, args.callback_program, wants_callbacks);
            // If no offered flavour is supported, callbacks use the default credential.
            session.set_callback_security(&args.callback_security);
            if let Some(callbacks) = cx.callbacks.filter(|_| wants_callbacks) {
                session.back.bind(callbacks, cx.peer.minor_version());
            }
            server.sessions.insert(Arc::new(session));
            let (id, address) = (args.clientid, cx.caller.address.to_canonical());
            if let (Ok(()), Some(owner), Some(verifier)) =
                (added.client.address.set(address), clients.owner(id), clients.verifier(id))
            {
                server.duplicate_names.lock().confirm(owner, verifier);
                tracing::info!(client = id.0, name = clients.name(id), %address, "NFSv4 client connected");
            }
        }
        added
    };
    let replaced = match added {
        Ok(added) => added.replaced,
        Err(status) => {
            // If the client was removed while it was being recorded, nothing else would remove the record.
            let has_migrated = server.ensure_client_present(&client).await == Err(Status::Delay);
            return Err(if has_migrated { Status::Delay } else { status });
        }
    };
    if let Some(replaced) = replaced {
        let sessions = server.sessions.of_client(replaced);
        server.free_client(replaced).await;
        // A mutation of the earlier incarnation must not overtake one of the new incarnation.
        let began = Instant::now();
        while sessions.iter().any(|session| session.busy(None)) && began.elapsed() < REPLACED_WAIT {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(reply)
}
