//! All cases of EXCHANGE_ID, CREATE_SESSION replay, and destroying sessions and clients (§18.34 to §18.37, §18.50).

use std::time::Duration;

use forebay_client::{CallError, Connection, Session};
use forebay_fixtures::{Lab, Mode, apply, ops::*, run, status};
use forebay_meta::{Command, state::Home};
use forebay_proto::{
    nfs4::{
        ClientId, LimitedOpaque, Op, OpReply, SessionId, Status, exchange_id as flags,
        ops::{
            backchannel_ctl::{BackchannelCtlArgs, CallbackSecurity, GssCallbackHandles},
            bind_conn_to_session::{BindConnArgs, ChannelFromClient, ChannelFromServer},
            create_session::CreateSessionOk,
            destroy_clientid::DestroyClientidArgs,
            destroy_session::DestroySessionArgs,
            exchange_id::{ClientOwner, ExchangeIdArgs, ExchangeIdOk, ProtectOps, StateProtectArgs},
        },
    },
    xdr::List,
};

use super::{
    channels::{channel, create_session},
    slots::sequence,
};

pub fn exchange_id(owner: &str, verifier: u8, flags: u32) -> Op {
    Op::ExchangeId(exchange_args(owner, verifier, flags))
}

fn exchange_args(owner: &str, verifier: u8, flags: u32) -> ExchangeIdArgs {
    let owner = LimitedOpaque::new(owner.to_owned().into_bytes()).unwrap();
    let owner = ClientOwner { verifier: [verifier; 8], owner };
    ExchangeIdArgs { owner, flags, state_protect: StateProtectArgs::None, implementation: List::default() }
}

async fn one(connection: &Connection, op: Op) -> OpReply {
    connection.compound(2, &[op]).await.unwrap().1.remove(0)
}

async fn exchanged(connection: &Connection, owner: &str, verifier: u8, flags: u32) -> Result<ExchangeIdOk, Status> {
    match one(connection, exchange_id(owner, verifier, flags)).await {
        OpReply::ExchangeId(result) => result,
        other => panic!("{other:?}"),
    }
}

async fn session_of(connection: &Connection, exchanged: &ExchangeIdOk) -> CreateSessionOk {
    value!([one(connection, create_session(exchanged.clientid, exchanged.sequence, channel())).await], CreateSession)
}

fn destroy_session(session: SessionId) -> Op {
    Op::DestroySession(DestroySessionArgs { session })
}

fn destroy_clientid(clientid: ClientId) -> Op {
    Op::DestroyClientid(DestroyClientidArgs { clientid })
}

/// The cases are numbered as in §18.35.4.
#[apply(in_each_mode)]
async fn exchange_id_distinguishes_new_known_restarted_and_foreign_clients(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let (root, user) = (running.connection(0).await, running.connection(1000).await);
    let update = flags::UPD_CONFIRMED_REC_A;
    // Case 1: a new client. Case 4: a repeat before confirmation gets another client ID.
    let first = exchanged(&root, "c", 1, 0).await.unwrap();
    let second = exchanged(&root, "c", 1, 0).await.unwrap();
    assert_ne!(first.clientid, second.clientid);
    assert_eq!(second.flags & flags::CONFIRMED_R, 0);
    let gone = one(&root, create_session(first.clientid, first.sequence, channel())).await;
    assert_eq!(gone.status(), Status::StaleClientid, "the unconfirmed record was replaced");
    // Case 7: an update of an unconfirmed record.
    assert_eq!(exchanged(&root, "c", 1, update).await, Err(Status::NoEnt));
    let session = session_of(&root, &second).await;
    // Case 2: a confirmed client.
    let known = exchanged(&root, "c", 1, 0).await.unwrap();
    assert_eq!((known.clientid, known.flags & flags::CONFIRMED_R), (second.clientid, flags::CONFIRMED_R));
    // Case 3: another principal uses the client owner of a client that has a session.
    assert_eq!(exchanged(&user, "c", 1, 0).await, Err(Status::ClidInUse));
    assert_eq!(exchanged(&user, "c", 2, 0).await, Err(Status::ClidInUse));
    // Cases 6, 8 and 9: updates.
    assert_eq!(exchanged(&root, "c", 1, update).await.unwrap().clientid, second.clientid);
    assert_eq!(exchanged(&root, "c", 2, update).await, Err(Status::NotSame));
    assert_eq!(exchanged(&user, "c", 1, update).await, Err(Status::Perm));
    // Case 5: the client restarted. Its old session works until the new record is confirmed.
    let restarted = exchanged(&root, "c", 2, 0).await.unwrap();
    assert_eq!(restarted.flags & flags::CONFIRMED_R, 0);
    assert_eq!(one(&root, sequence(session.session, 0, 1, false)).await.status(), Status::Ok);
    let fresh = session_of(&root, &restarted).await;
    assert_eq!(one(&root, sequence(session.session, 0, 2, false)).await.status(), Status::BadSession);
    assert_eq!(one(&root, sequence(fresh.session, 0, 1, false)).await.status(), Status::Ok);
    // Case 3 again: without sessions and state, another principal may take the client owner.
    assert_eq!(one(&root, destroy_session(fresh.session)).await.status(), Status::Ok);
    assert_ne!(exchanged(&user, "c", 1, 0).await.unwrap().clientid, restarted.clientid);
}

#[apply(in_each_mode)]
async fn exchange_id_rejects_unsupported_flags_and_state_protection(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let connection = running.connection(0).await;
    for (minor, flag) in (0..64).map(|row| (row / 32 + 1, 1_u32 << (row % 32))) {
        let is_valid = flag & flags::ARGUMENT_MASK != 0;
        let expected = match flag {
            flags::UPD_CONFIRMED_REC_A => Status::NoEnt,
            _ if is_valid => Status::Ok,
            _ => Status::Inval,
        };
        let found = connection.compound(minor, &[exchange_id("f", 1, flag)]).await.unwrap().0;
        assert_eq!(found, expected, "{flag:#x} of minor version {minor}");
    }
    let none = forebay_proto::nfs4::Bitmap::EMPTY;
    let protect = StateProtectArgs::MachineCredential(ProtectOps { must_enforce: none, must_allow: none });
    let args = ExchangeIdArgs { state_protect: protect, ..exchange_args("f", 1, 0) };
    assert_eq!(one(&connection, Op::ExchangeId(args)).await.status(), Status::Inval);
}

#[apply(in_each_mode)]
async fn create_session_is_replayed_and_checks_sequence_id(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let connection = running.connection(0).await;
    let client = exchanged(&connection, "c", 1, 0).await.unwrap();
    let create = |sequence| create_session(client.clientid, sequence, channel());
    let first = client.sequence;
    assert_eq!(one(&connection, create(first - 1)).await.status(), Status::SeqMisordered, "nothing to replay yet");
    assert_eq!(one(&connection, create(first + 1)).await.status(), Status::SeqMisordered);
    let made = one(&connection, create(first)).await;
    assert_eq!(one(&connection, create(first)).await, made);
    assert_eq!(running.server.sessions.len(), 1, "one session");
    assert_eq!(one(&connection, create(first + 2)).await.status(), Status::SeqMisordered);
    let next = one(&connection, create(first + 1)).await;
    assert_eq!((next.status(), running.server.sessions.len()), (Status::Ok, 2));
    assert_eq!(one(&connection, create(first)).await.status(), Status::SeqMisordered, "only the last is replayed");
    assert_eq!(one(&connection, create_session(ClientId(77), 1, channel())).await.status(), Status::StaleClientid);
}

#[apply(in_each_mode)]
async fn create_session_requires_principal_of_exchange_id(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let (root, user) = (running.connection(0).await, running.connection(1000).await);
    let client = exchanged(&root, "c", 1, 0).await.unwrap();
    let create = create_session(client.clientid, client.sequence, channel());
    assert_eq!(one(&user, create.clone()).await.status(), Status::ClidInUse);
    assert_eq!(one(&root, create).await.status(), Status::Ok);
}

#[apply(in_each_mode)]
async fn destroy_clientid_requires_no_sessions_or_state(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let session = running.client("c").await;
    let other = running.connection(0).await;
    let open = value!(run(&session, at_then("data", [create("o", "file", BOTH)])).await, Open).stateid;
    assert_eq!(one(&other, destroy_clientid(session.clientid)).await.status(), Status::ClientidBusy);
    assert_eq!(one(&other, destroy_clientid(ClientId(5))).await.status(), Status::StaleClientid);
    assert_eq!(status(&session, [destroy_session(session.id), getfh()]).await, Status::NotOnlyOp);
    assert_eq!(one(&other, destroy_session(session.id)).await.status(), Status::Ok);
    assert_eq!(one(&other, destroy_session(session.id)).await.status(), Status::BadSession);
    assert_eq!(one(&other, destroy_clientid(session.clientid)).await.status(), Status::ClientidBusy, "an open is left");
    // The same client comes back on a new session and finds its open.
    let again = running.client("c").await;
    assert_eq!(again.clientid, session.clientid);
    assert_eq!(status(&again, at_then("data/file", [close(open)])).await, Status::Ok);
    let id = again.clientid;
    again.close().await.unwrap();
    assert_eq!(one(&other, destroy_clientid(id)).await.status(), Status::StaleClientid);
    assert_eq!(running.server.clients.lock().counts(), (0, 0));
}

#[apply(in_each_mode)]
async fn a_session_can_destroy_itself_as_its_last_operation(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let session = running.client("c").await;
    assert_eq!(status(&session, [destroy_session(session.id)]).await, Status::Ok);
    assert_eq!(status(&session, []).await, Status::BadSession);
}

#[apply(in_each_mode)]
async fn bind_conn_to_session_grants_direction_and_must_be_only_op(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let session = running.client("c").await;
    let other = running.connection(0).await;
    let bind = |session, direction| Op::BindConnToSession(BindConnArgs { session, direction, use_rdma: false });
    for (requested, granted) in [
        (ChannelFromClient::Fore, ChannelFromServer::Fore),
        (ChannelFromClient::Back, ChannelFromServer::Back),
        (ChannelFromClient::ForeOrBoth, ChannelFromServer::Both),
        (ChannelFromClient::BackOrBoth, ChannelFromServer::Both),
    ] {
        let bound = value!([one(&other, bind(session.id, requested)).await], BindConnToSession);
        assert_eq!((bound.session, bound.direction, bound.use_rdma), (session.id, granted, false));
    }
    let unknown = one(&other, bind(SessionId([1; 16]), ChannelFromClient::Fore)).await;
    assert_eq!(unknown.status(), Status::BadSession);
    let with_other_op = [bind(session.id, ChannelFromClient::Fore), Op::PutRootFh(())];
    assert_eq!(other.compound(2, &with_other_op).await.unwrap().0, Status::NotOnlyOp);
    assert_eq!(status(&session, [bind(session.id, ChannelFromClient::Fore)]).await, Status::NotOnlyOp);
}

#[apply(in_each_mode)]
async fn backchannel_ctl_requires_supported_flavour(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let session = running.client("c").await;
    let control = |security: Vec<_>| {
        Op::BackchannelCtl(BackchannelCtlArgs { program: 1, security: List::new(security).unwrap() })
    };
    let gss = GssCallbackHandles { service: 1, from_server: Default::default(), from_client: Default::default() };
    assert_eq!(status(&session, [control(vec![CallbackSecurity::None])]).await, Status::Ok);
    assert_eq!(status(&session, [control(vec![])]).await, Status::Inval);
    assert_eq!(status(&session, [control(vec![CallbackSecurity::Gss(gss)])]).await, Status::Inval);
}

#[apply(in_each_mode)]
async fn reclaim_complete_is_required_once_before_open(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let options = forebay_client::SessionOptions { reclaim_complete: false, ..running.options("c", 0) };
    let session = forebay_client::Session::open(&options).await.unwrap();
    assert_eq!(status(&session, at_then("data", [create("o", "f", READ)])).await, Status::Grace);
    assert_eq!(status(&session, [reclaim_complete()]).await, Status::Ok);
    assert_eq!(status(&session, [reclaim_complete()]).await, Status::CompleteAlready);
    assert_eq!(status(&session, at_then("data", [create("o", "f", READ)])).await, Status::Ok);
}

/// An earlier attempt has migrated the client here, but its reply was lost. The retry finds nothing to migrate and must
/// still succeed.
#[apply(in_each_mode_on_threads)]
async fn adoption_succeeds_if_client_was_already_migrated_here(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let server = &running.server;
    for number in 0..20 {
        let name = format!("client{number}");
        let (session, options) = (running.client(&name).await, running.options(&name, 0));
        let (client, next) = (session.clientid, session.sequence + 1);
        assert!(server.migrate_client(client, Duration::from_secs(5)).await);
        let earlier = Command::MoveClient { clientid: client.0, from: Home::NONE, to: server.home() };
        let (_, taken) = tokio::join!(server.plane.propose(earlier), server.adopt(client));
        taken.unwrap();
        let again = Session::resume(&options, client, next).await.unwrap();
        assert_eq!(status(&again, at("/")).await, Status::Ok);
    }
}

/// A client repeats CREATE_SESSION on a new connection, and the call on its old one fails or is dropped.
#[apply(in_each_mode)]
async fn adoption_that_has_waited_for_a_failed_one_succeeds(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let (server, client) = (&running.server, running.client("a").await.clientid);
    assert!(server.migrate_client(client, Duration::from_secs(5)).await);
    let (mut first, mut second) = (Box::pin(server.adopt(client)), Box::pin(server.adopt(client)));
    // Each is polled once.
    for adoption in [&mut first, &mut second] {
        assert!(std::future::poll_fn(|cx| std::task::Poll::Ready(adoption.as_mut().poll(cx).is_pending())).await);
    }
    drop(first);
    second.await.unwrap();
    assert!(server.clients.lock().shared(client).is_some());
}

/// The metadata store has assigned a client to this node, but the reply was lost when the leader failed. The node must
/// still serve the client.
#[apply(in_each_mode)]
async fn client_assigned_here_only_in_metadata_store_is_adopted(through: Mode) {
    let running = Lab::default().mode(through).start().await;
    let (session, options) = (running.client("a").await, running.options("a", 0));
    let (client, next) = (session.clientid, session.sequence + 1);
    running.server.supersede(client);
    running.server.adopt(client).await.unwrap();
    let again = Session::resume(&options, client, next).await.unwrap();
    assert_eq!(status(&again, at("/")).await, Status::Ok);
    // A client that was removed from the metadata store is not adopted.
    running.server.supersede(client);
    assert!(running.server.free_client(client).await);
    running.server.adopt(client).await.unwrap();
    let gone = Session::resume(&options, client, next + 1).await;
    assert!(matches!(gone, Err(CallError::Status { status: Status::StaleClientid, .. })), "{gone:?}");
}
