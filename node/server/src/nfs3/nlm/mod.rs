//! The lock manager of NFSv3 (NLM version 4), on the lock table of the metadata store (`docs/internals/locks.md`).
//!
//! [`calls`] runs the procedures, [`waiting`] grants blocked locks, and [`monitor`] decides which hosts are alive.

mod callback;
mod calls;
mod identity;
pub(super) mod monitor;
mod refusal;
mod request;
mod waiting;

use std::{net::IpAddr, sync::Arc};

pub(crate) use forebay_proto::nfs3::nlm::PROGRAM;
use forebay_proto::{
    nfs3::nlm::{self, Call},
    rpc::{self, AcceptStatus, ReplyHeader},
    xdr::{Encoded, Writer},
};

use super::{Origin, Sender};
use crate::{files::Caller, server::Server, state::drc::CallId};

/// A client retransmits its unanswered calls before any other, so only a connection's first calls can be repeats.
const RETRANSMISSIONS_MAX: u64 = 32;
/// TEST_MSG to UNLOCK_MSG follow their synchronous forms at this distance, and TEST_RES to UNLOCK_RES follow them.
const ASYNCHRONOUS: u32 = 5;

/// Handles a call. `None` means close the connection, so that the client retransmits it.
pub(super) async fn handle(
    server: &Arc<Server>,
    sender: Sender,
    origin: Origin<'_>,
    call: rpc::Call,
) -> Option<Encoded> {
    if call.header.version != nlm::VERSION {
        return Some(refusal::reply(call));
    }
    let (xid, is_asynchronous) = (call.header.xid, (6..=9).contains(&call.header.procedure));
    let procedure = call.header.procedure - if is_asynchronous { ASYNCHRONOUS } else { 0 };
    let id = CallId::new(sender.address, (xid, procedure), call.arguments.rest_slice());
    let request = match Call::decode(procedure, &mut call.arguments.clone()) {
        Some(Ok(Call::Granted(_))) | None => return Some(refusal::reply(call)),
        Some(Ok(request)) => request,
        Some(Err(_)) => return Some(ReplyHeader::Accepted(AcceptStatus::GarbageArguments).without_results(xid)),
    };
    server.metrics.nfs3_calls.increment(1);
    let load = origin.map(|(load, _)| load);
    let arrival = identity::Arrival {
        digest: id.digest,
        owner: calls::owner_digest(sender.address, &request),
        may_repeat: load.is_none_or(|load| load.count_lock_call() < RETRANSMISSIONS_MAX),
        local: load.and_then(|load| load.local.get().copied()).unwrap_or(IpAddr::from([0; 4])),
        is_floating: load.is_some_and(|load| load.endpoint.get().is_some()),
    };
    let (address, credential) = (sender.address, call.header.credential);
    let run = async {
        let turn = server.nlm.owners.take(arrival.owner).await;
        let groups = server.groups_of(&credential).await;
        let caller = Caller { address, credential, groups, shown: sender.shown };
        let reply = calls::run(&mut super::context(server, &caller, origin, None), (arrival, turn), request).await?;
        let mut writer = Writer::new();
        ReplyHeader::Accepted(AcceptStatus::Success).encode(xid, &mut writer);
        if !is_asynchronous {
            reply.encode(&mut writer);
        } else if let Ok(lockd) =
            callback::find(&server.options.dialer, address, Some(arrival.local), callback::LOCKD).await
        {
            // The client repeats a request whose result does not arrive.
            let _ = lockd.call(procedure + 2 * ASYNCHRONOUS, |writer| reply.encode(writer)).await;
        }
        Some(writer.finish())
    };
    server.nlm.replies.try_once(id, Box::pin(run)).await
}
