//! Establishes the client ID and session, and recovers after a server restart (RFC 8881 §2.10.13, §8.4).
//!
//! The client ID is confirmed and opens are reclaimed before other calls may use a session. The host name is resolved
//! again for each connection.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use forebay_proto::{
    limits::{IO_MAX, OPERATIONS_MAX},
    nfs4::{
        Attr, Attributes, Bitmap, ClientId, LimitedOpaque, Op, OpReply, PROGRAM, SessionId, Status, VERSION, Verifier,
        create_session as flags,
        ops::{
            backchannel_ctl::CallbackSecurity,
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            create_session::{ChannelAttributes, CreateSessionArgs, CreateSessionOk},
            destroy_session::DestroySessionArgs,
            exchange_id::{ClientOwner, ExchangeIdArgs, ExchangeIdOk, StateProtectArgs},
            reclaim_complete::ReclaimCompleteArgs,
        },
    },
    xdr::List,
};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{
    back_channel,
    engine::{ConnectError, Engine, Request, call_sessionless},
    errors::source_error,
    link::Link,
    session::{Exchange, ServerInfo, Session, transfer_size},
    wire::{self, take},
};
pub(super) use crate::rpc::backoff::{RECONNECT_DELAY_MAX, RECONNECT_DELAY_MIN};
use crate::{
    counters::Kind,
    resolve,
    rpc::{
        lanes::Lane,
        tls::{self, ConnectParams},
    },
};

/// Room in a record around the largest payload.
const FRAME_OVERHEAD: u32 = 8 << 10;
/// Maximum size of a reply in the server's reply cache: a mutation's result with attributes.
const CACHED_REPLY_MAX: u32 = 4 << 10;
/// The most slots that are requested for one session.
const SLOTS_MAX: u32 = 128;
/// How long a new session waits for calls of the old one that the source is still executing.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(5);
/// Connect timeout per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known of our client record at the source.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) verifier: Verifier,
    pub(super) minor_version: Option<u32>,
    pub(super) id: Option<ClientId>,
    /// `csa_sequence` of the next CREATE_SESSION.
    pub(super) sequence: u32,
    /// The last CREATE_SESSION has failed. Servers differ in whether that consumes its sequence ID.
    is_sequence_in_doubt: bool,
    /// The last session that was established, and those that were added to it.
    sessions: Vec<SessionId>,
}

impl Client {
    pub(super) fn new(verifier: Verifier) -> Self {
        Self { verifier, minor_version: None, id: None, sequence: 0, is_sequence_in_doubt: false, sessions: Vec::new() }
    }
}

/// Connects to the first address that accepts.
pub(super) async fn dial(engine: &Engine, preferred: Option<SocketAddr>) -> Result<Arc<Link>, ConnectError> {
    dial_with(engine, &engine.state.resolver, preferred).await
}

pub(super) async fn dial_with(
    engine: &Engine,
    resolver: &resolve::Resolver,
    preferred: Option<SocketAddr>,
) -> Result<Arc<Link>, ConnectError> {
    let mut failed = None;
    for address in resolver.addresses(&engine.options.host, engine.options.port, preferred).await? {
        match dial_address(engine, address).await {
            Ok(link) => return Ok(link),
            Err(error) => failed = Some(error),
        }
    }
    Err(failed.unwrap_or_else(|| io::ErrorKind::NotFound.into()).into())
}

pub(super) async fn dial_address(engine: &Engine, address: SocketAddr) -> io::Result<Arc<Link>> {
    let options = &engine.options;
    let (program, host, tls) = ((PROGRAM, VERSION), options.host.as_str(), options.encrypts.as_ref());
    let stream = resolve::connect(&options.dialer, address, options.reserved_port, CONNECT_TIMEOUT).await?;
    tls::start_link(stream, &ConnectParams { program, tls, host, timeout: CONNECT_TIMEOUT }, engine.callbacks.clone())
        .await
}

/// Sends one operation without SEQUENCE that releases state. An error is only logged.
/// Returns whether it has succeeded.
pub(super) async fn send_final(engine: &Engine, session: &Session, op: Op) -> bool {
    let Some(link) = session.links().into_iter().next() else { return false };
    let sent = release(engine, &link, session.minor_version, op).await;
    sent.inspect_err(|error| tracing::debug!(%error, "cannot release state at the source")).is_ok()
}

/// Sends an operation that releases state, and again while the source is executing a call that uses that state.
pub(super) async fn release(engine: &Engine, link: &Link, minor_version: u32, op: Op) -> Result<(), ConnectError> {
    let start = Instant::now();
    loop {
        match call_sessionless(engine, link, minor_version, op.clone()).await {
            Err(ConnectError::Status { status: Status::Delay, .. }) if start.elapsed() < DESTROY_TIMEOUT => {
                sleep(RECONNECT_DELAY_MIN).await;
            }
            done => return done.map(drop),
        }
    }
}

/// Connects and creates a session that is ready for use.
pub(super) async fn establish(engine: &Arc<Engine>, client: &mut Client) -> Result<Arc<Session>, ConnectError> {
    let link = dial(engine, None).await?;
    let limit = engine.options.call_timeout.max(Duration::from_secs(5)) * 3;
    let result = tokio::select! {
        result = timeout(limit, establish_on(engine, client, &link)) => result.unwrap_or(Err(ConnectError::TimedOut)),
        () = link.closed.cancelled() => Err(ConnectError::Closed),
    };
    if result.is_err() {
        link.closed.cancel();
    }
    result
}

async fn establish_on(
    engine: &Arc<Engine>,
    client: &mut Client,
    link: &Arc<Link>,
) -> Result<Arc<Session>, ConnectError> {
    let before = client.id;
    let origin = exchange_id(engine, client, link).await?;
    let exchanged = &origin.reply;
    let confirmed = exchanged.flags & forebay_proto::nfs4::exchange_id::CONFIRMED_R != 0;
    let is_known = confirmed && before == Some(exchanged.clientid);
    if !is_known {
        (client.sequence, client.is_sequence_in_doubt) = (exchanged.sequence, false);
        client.sessions.clear();
    }
    client.id = Some(exchanged.clientid);
    let minor_version = client.minor_version.unwrap_or(1);
    try_join_all(client.sessions.iter().map(|old| destroy_old_session(engine, link, minor_version, *old))).await?;
    engine.back.reset();
    let clientid = exchanged.clientid;
    let created = create_session(engine, client, link, clientid, (flags::CONN_BACK_CHAN, engine.options.slots)).await?;
    client.sessions = vec![created.session];
    let session = new_session(engine, (created.session, link.peer), origin, minor_version, created.fore);
    engine.state.resolver.stay_at(link.peer.ip());
    session.install(0, link);
    if let Err(error) = prepare(engine, &session, is_known).await {
        // Otherwise each failed attempt would leak a session at the server.
        let destroy = Op::DestroySession(DestroySessionArgs { session: session.id });
        let _ = call_sessionless(engine, link, minor_version, destroy).await;
        session.kill();
        return Err(error);
    }
    tracing::info!(
        peer = %link.peer,
        minor_version,
        slots = session.fore.max_requests,
        operations = session.fore.max_operations,
        request = session.fore.max_request_size,
        response = session.fore.max_response_size,
        reclaiming = !is_known && before.is_some(),
        "session established with the source"
    );
    Ok(session)
}

/// A session that the server has created, without connections yet.
pub(super) fn new_session(
    engine: &Engine,
    at: (SessionId, SocketAddr),
    exchange: Exchange,
    minor_version: u32,
    mut fore: ChannelAttributes,
) -> Arc<Session> {
    // A server may grant more than was requested, which this client is not sized for.
    fore.max_request_size = fore.max_request_size.min(IO_MAX + FRAME_OVERHEAD);
    fore.max_response_size = fore.max_response_size.min(IO_MAX + FRAME_OVERHEAD);
    fore.max_operations = fore.max_operations.min(engine.options.operations);
    let info = ServerInfo { lease: 30, max_read: IO_MAX, max_write: IO_MAX, is_of_export: false };
    let (cap, flow) = (engine.operations_cap.clone(), engine.flow.clone());
    Session::new(at, exchange, minor_version, fore, info, cap, (&engine.options, flow))
}

/// Adds up to `slots` slots to a session, by creating another for the same client ID. A fence therefore destroys both.
pub(super) async fn add_session(
    engine: &Engine,
    client: &mut Client,
    session: &Session,
    slots: usize,
) -> Result<(), ConnectError> {
    let link = session.link(Lane::Small).await.map_err(|_| ConnectError::Closed)?;
    let slots = u32::try_from(slots).unwrap_or(SLOTS_MAX);
    let CreateSessionOk { session: id, fore, .. } =
        create_session(engine, client, &link, session.clientid, (0, slots)).await?;
    // Calls are built for the limits of the first session, and may be sent on any.
    let limits = |fore: &ChannelAttributes| {
        [fore.max_request_size, fore.max_response_size, fore.max_response_size_cached, fore.max_operations]
    };
    if limits(&fore).into_iter().zip(limits(&session.fore)).any(|(added, first)| added < first) {
        send_final(engine, session, Op::DestroySession(DestroySessionArgs { session: id })).await;
        return Err(ConnectError::Status { operation: "CREATE_SESSION", status: Status::TooSmall });
    }
    client.sessions.push(id);
    let slots = session.add_slots(id, fore.max_requests);
    tracing::info!(peer = %link.peer, sessions = client.sessions.len(), slots, "session added at the source");
    Ok(())
}

/// Destroys the previous session, so that its calls cannot be executed after their retransmissions in the new one.
async fn destroy_old_session(
    engine: &Engine,
    link: &Link,
    minor_version: u32,
    session: SessionId,
) -> Result<(), ConnectError> {
    let destroy = async {
        let bind = BindConnArgs { session, direction: ChannelFromClient::Fore, use_rdma: false };
        call_sessionless(engine, link, minor_version, Op::BindConnToSession(bind)).await?;
        release(engine, link, minor_version, Op::DestroySession(DestroySessionArgs { session })).await
    };
    match destroy.await {
        Ok(()) | Err(ConnectError::Status { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The arguments of EXCHANGE_ID.
pub(super) fn introduction(engine: &Engine, verifier: Verifier) -> ExchangeIdArgs {
    let owner = LimitedOpaque::new(engine.options.owner.clone().into_bytes()).unwrap_or_default();
    ExchangeIdArgs {
        owner: ClientOwner { verifier, owner },
        flags: 0,
        state_protect: StateProtectArgs::None,
        implementation: List::default(),
    }
}

pub(super) async fn exchange_id(engine: &Engine, client: &mut Client, link: &Link) -> Result<Exchange, ConnectError> {
    let sent = introduction(engine, client.verifier);
    let wanted = client.minor_version.map_or_else(|| engine.options.minor_versions.clone(), |version| vec![version]);
    let mut failed = ConnectError::Closed;
    for minor_version in wanted {
        match exchange(engine, link, minor_version, &sent).await {
            Ok(reply) => {
                client.minor_version = Some(minor_version);
                return Ok(Exchange { sent, reply });
            }
            Err(ConnectError::Status { status: Status::MinorVersMismatch, operation }) => {
                // The server may have been replaced, so negotiate the minor version again.
                client.minor_version = None;
                failed = ConnectError::Status { status: Status::MinorVersMismatch, operation };
            }
            Err(error) => return Err(error),
        }
    }
    Err(failed)
}

pub(super) async fn exchange(
    engine: &Engine,
    link: &Link,
    minor_version: u32,
    sent: &ExchangeIdArgs,
) -> Result<ExchangeIdOk, ConnectError> {
    match call_sessionless(engine, link, minor_version, Op::ExchangeId(sent.clone())).await? {
        OpReply::ExchangeId(reply) => reply.map_err(|status| ConnectError::Status { operation: "EXCHANGE_ID", status }),
        _ => Err(ConnectError::Status { operation: "EXCHANGE_ID", status: Status::ServerFault }),
    }
}

/// Whether a further connection leads to the server that has the session: a name may have the addresses of several.
pub(super) async fn is_same_server(engine: &Engine, session: &Session, link: &Link) -> Result<bool, ConnectError> {
    if session.is_verified(link.peer) {
        return Ok(true);
    }
    let reply = exchange(engine, link, session.minor_version, &session.exchange.sent).await?;
    let is_same = session.exchange.is_same_server(&reply);
    if is_same {
        session.mark_verified(link.peer);
    }
    Ok(is_same)
}

pub(super) async fn create_session(
    engine: &Engine,
    client: &mut Client,
    link: &Link,
    clientid: ClientId,
    (flags, slots): (u32, u32),
) -> Result<CreateSessionOk, ConnectError> {
    let io = engine.options.io_max.clamp(4096, IO_MAX);
    let fore = ChannelAttributes {
        header_pad_size: 0,
        max_request_size: io + FRAME_OVERHEAD,
        max_response_size: io + FRAME_OVERHEAD,
        max_response_size_cached: CACHED_REPLY_MAX,
        max_operations: engine.options.operations.clamp(8, OPERATIONS_MAX),
        max_requests: slots.clamp(1, SLOTS_MAX),
        rdma_ird: List::default(),
    };
    let back = ChannelAttributes {
        max_request_size: 4096,
        max_response_size: 4096,
        max_response_size_cached: 4096,
        max_operations: 16,
        max_requests: back_channel::SLOTS,
        ..fore.clone()
    };
    let security = vec![CallbackSecurity::Sys(wire::machine_sys(&engine.options.machine_name))];
    let args = CreateSessionArgs {
        clientid,
        sequence: client.sequence,
        flags,
        fore,
        back,
        callback_program: back_channel::PROGRAM,
        callback_security: List::new(security).unwrap_or_default(),
    };
    let minor_version = client.minor_version.unwrap_or(1);
    // The higher sequence ID goes first, because a consumed one would only return the failure again.
    let was_in_doubt = std::mem::replace(&mut client.is_sequence_in_doubt, true);
    for sequence in was_in_doubt.then_some(args.sequence.wrapping_add(1)).into_iter().chain([args.sequence]) {
        let op = Op::CreateSession(CreateSessionArgs { sequence, ..args.clone() });
        match call_sessionless(engine, link, minor_version, op).await {
            Ok(OpReply::CreateSession(Ok(created))) => {
                (client.sequence, client.is_sequence_in_doubt) = (sequence.wrapping_add(1), false);
                return Ok(created);
            }
            Ok(_) => return Err(ConnectError::Status { operation: "CREATE_SESSION", status: Status::ServerFault }),
            Err(ConnectError::Status { status: Status::SeqMisordered, .. }) => {}
            Err(error @ ConnectError::Status { .. }) => {
                client.sequence = sequence;
                return Err(error);
            }
            Err(error) => return Err(error),
        }
    }
    // Client and server disagree on the sequence ID. A new verifier starts a new client record.
    client.verifier = uuid::Uuid::new_v4().as_u64_pair().0.to_be_bytes();
    Err(ConnectError::Status { status: Status::SeqMisordered, operation: "CREATE_SESSION" })
}

/// Prepares a new session: reclaims opens, sends RECLAIM_COMPLETE, and fetches the server's limits.
async fn prepare(engine: &Arc<Engine>, session: &Arc<Session>, is_known: bool) -> Result<(), ConnectError> {
    if !is_known {
        engine.opens.reclaim(engine, session).await;
    }
    reclaim_complete(engine, session).await?;
    fetch_limits(engine, session).await?;
    if !engine.path.is_empty() {
        engine.describe(session).await;
    }
    Ok(())
}

pub(super) async fn fetch_limits(engine: &Engine, session: &Arc<Session>) -> Result<(), ConnectError> {
    let lease = Bitmap::of(&[Attr::LeaseTime, Attr::FhExpireType, Attr::MaxRead, Attr::MaxWrite]);
    let ops = vec![Op::PutRootFh(()), wire::getattr(lease)];
    let mut results = engine.call_in(session, Request::machine(engine, Kind::Session, ops)).await?;
    take!(results, PutRootFh).map_err(source_error)?;
    let attrs = take!(results, GetAttr).and_then(|fattr| Attributes::from_fattr(&fattr)).map_err(source_error)?;
    let mut info = session.info.lock();
    info.lease = attrs.lease_time.map_or(info.lease, |lease| lease.clamp(1, 3600));
    info.max_read = attrs.max_read.map_or(info.max_read, transfer_size);
    info.max_write = attrs.max_write.map_or(info.max_write, transfer_size);
    Ok(())
}

pub(super) async fn reclaim_complete(engine: &Arc<Engine>, session: &Arc<Session>) -> Result<(), ConnectError> {
    let ops = vec![Op::ReclaimComplete(ReclaimCompleteArgs { one_fs: false })];
    let mut results = engine.call_in(session, Request::machine(engine, Kind::Session, ops)).await?;
    match take!(results, ReclaimComplete) {
        Ok(()) | Err(Status::CompleteAlready) => Ok(()),
        Err(status) => Err(ConnectError::Status { operation: "RECLAIM_COMPLETE", status }),
    }
}
