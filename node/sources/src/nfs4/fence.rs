//! Fences a failed node at an NFSv4 source.
//!
//! A survivor introduces itself with the failed node's client owner and a new verifier. The source takes that for a
//! restart of the client and destroys its sessions (RFC 8881 §18.35.4, case 5), so a call that is still in the network
//! is rejected. The failed node creates a new session if it comes back.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use forebay_proto::{
    nfs4::{
        LimitedOpaque, Op, Status, exchange_id,
        ops::{
            destroy_clientid::DestroyClientidArgs,
            destroy_session::DestroySessionArgs,
            exchange_id::{ClientOwner, ExchangeIdArgs, StateProtectArgs},
        },
    },
    xdr::List,
};
use forebay_vfs::SourceError;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::{
    Nfs4Options,
    connect::{Client, create_session, dial_address, dial_with, exchange},
    engine::{ConnectError, Engine, call_sessionless},
};
use crate::{counters::SourceCounters, resolve::Head, rpc::link::Link};

/// Every server that has sessions accepts this minor version, and client records do not depend on it.
const MINOR_VERSION: u32 = 1;
/// For a head that probably has no session of the client.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Destroys the state of the clients named by `owners`, over connections of its own. `options.owner` is not used.
///
/// It fences at this node's head, and at those that the clients have `used`, whose leases are what remains of them. If
/// these are unknown, each address of the name gets one attempt.
///
/// # Errors
/// `Unavailable`: try again. Any other error: the source does not allow it.
pub async fn fence(
    options: Nfs4Options,
    owners: &[String],
    counters: Arc<SourceCounters>,
    used: Option<&[Head]>,
) -> Result<(), SourceError> {
    let (began, is_up, state) = (Instant::now(), counters.is_up(), counters.connection_state());
    let (own, engine) =
        (state.head.lock().filter(|_| is_up).map(|head| head.server), Engine::detached(options, counters));
    let (aliases, others): (Vec<&Head>, Vec<_>) = used.into_iter().flatten().partition(|head| Some(head.server) == own);
    // These go first, because a node that is back may have its new session at this node's head.
    for head in others {
        let fenced = timeout_at(deadline(began + head.lease), fence_head(&engine, head.address, owners)).await;
        if !head.lease.is_zero() {
            fenced.unwrap_or(Ok(()))?;
        }
    }
    let link = dial_with(&engine, &state.resolver, None).await.map_err(|_| SourceError::Unavailable)?;
    let closes = link.closed.clone().drop_guard();
    fence_on(&engine, &link, owners).await?;
    drop(closes);
    let uncertain = match used {
        Some(_) => aliases.iter().map(|head| head.address).collect(),
        None => state.resolver.addresses(&engine.options.host, engine.options.port, None).await.unwrap_or_default(),
    };
    for address in uncertain.into_iter().filter(|address| *address != link.peer) {
        let _ = timeout_at(deadline(began), fence_head(&engine, address, owners)).await;
    }
    Ok(())
}

/// When to give up on a head whose lease ends at `expiry`. Servers keep expired clients, so it always gets an attempt.
pub(super) fn deadline(expiry: Instant) -> Instant {
    expiry.max(Instant::now() + ATTEMPT_TIMEOUT)
}

/// Fences at one address. Where nothing listens, there is no session either.
pub(super) async fn fence_head(engine: &Engine, address: SocketAddr, owners: &[String]) -> Result<(), SourceError> {
    match dial_address(engine, address).await {
        Ok(link) => {
            let _closes = link.closed.clone().drop_guard();
            fence_on(engine, &link, owners).await
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(_) => Err(SourceError::Unavailable),
    }
}

pub(super) fn restarted(options: &Nfs4Options) -> Nfs4Options {
    Nfs4Options { verifier: options.verifier.map(|byte| !byte), ..options.clone() }
}

/// An engine that can fence the client of `engine`.
pub(super) fn as_restarted(engine: &Engine) -> Engine {
    Engine::detached(restarted(&engine.options), engine.counters.clone())
}

pub(super) async fn fence_on(engine: &Engine, link: &Link, owners: &[String]) -> Result<(), SourceError> {
    let results = join_all(owners.iter().map(|owner| fence_owner(engine, link, owner))).await;
    results.into_iter().collect::<Result<(), _>>().map_err(|error| match error {
        // The source is executing one of the node's calls, or another survivor is fencing it too.
        ConnectError::Status { status: Status::Delay | Status::StaleClientid | Status::SeqMisordered, .. } => {
            SourceError::Unavailable
        }
        ConnectError::Status { .. } | ConnectError::Reply(_) => {
            tracing::warn!(source = %engine.options.host, %error, "the source refuses to fence a failed node");
            SourceError::UNSUPPORTED
        }
        _ => SourceError::Unavailable,
    })
}

async fn fence_owner(engine: &Engine, link: &Link, owner: &str) -> Result<(), ConnectError> {
    let mut client = Client::new(engine.options.verifier);
    let arguments = |flags| ExchangeIdArgs {
        owner: ClientOwner {
            verifier: engine.options.verifier,
            owner: LimitedOpaque::new(owner.as_bytes().to_vec()).unwrap_or_default(),
        },
        flags,
        state_protect: StateProtectArgs::None,
        implementation: List::default(),
    };
    // This probe changes nothing. NOENT: the source has no such client, or another survivor was faster.
    let probed = exchange(engine, link, MINOR_VERSION, &arguments(exchange_id::UPD_CONFIRMED_REC_A)).await;
    if matches!(probed, Err(ConnectError::Status { status: Status::NoEnt, .. })) {
        return Ok(());
    }
    let exchanged = exchange(engine, link, MINOR_VERSION, &arguments(0)).await?;
    client.sequence = exchanged.sequence;
    // Without a back channel, which could displace that of this node's own session.
    let session = create_session(engine, &mut client, link, exchanged.clientid, (0, 1)).await?.session;
    // The node is fenced now. What this leaves behind would expire with its lease.
    let _ = call_sessionless(engine, link, MINOR_VERSION, Op::DestroySession(DestroySessionArgs { session })).await;
    let destroy = Op::DestroyClientid(DestroyClientidArgs { clientid: exchanged.clientid });
    let _ = call_sessionless(engine, link, MINOR_VERSION, destroy).await;
    Ok(())
}
