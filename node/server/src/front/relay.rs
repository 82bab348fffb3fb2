//! Relays calls unchanged to their client's home node, and replies and callbacks back. Routing looks only at the first
//! operation.
//!
//! A link is a connection to the other node's NFS port on behalf of one client connection. Before the first call, the
//! relaying node proves its membership with an HMAC over a fresh challenge, and names the client. An export's rules for
//! the client's address therefore apply through any node.
//!
//! Invariants: a relayed call is never relayed again. It is either run or refused, and then the sender reroutes it.
//! If a link breaks, the call is resent with the same slot and sequence ID, so it runs at most once while its home node
//! lives.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_client::{
    Connection,
    encrypted::{ask, within},
};
use forebay_meta::state::NodeId;
use forebay_proto::{
    nfs4::ClientId,
    rpc::{AcceptStatus, AuthFlavor, AuthStatus, Call, CallHeader, Credential, Reply, ReplyHeader},
    xdr::{Encoded, Reader, Writer},
};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use ring::{
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use tokio::{net::TcpStream, sync::mpsc};

use super::{
    outcome::Outcome,
    route::{Place, Subject, place},
};
use crate::{
    connection_load::ConnectionLoad,
    encryption::{Links, Shown, named},
    files::Caller,
    nfs3::Sender,
    server::Server,
    state::{callbacks::Callbacks, clients::ClientShared},
};

/// The RPC program of the relay handshake, from the user-defined range (RFC 5531 §8.3).
pub const PROGRAM: u32 = 0x2f62_7901;
const VERSION: u32 = 1;
/// Requests a random challenge.
const CHALLENGE: u32 = 1;
/// Names the client whose calls follow on this link, with the HMAC.
const SPEAK_FOR: u32 = 2;
/// Starts TLS with the nodes' own certificates.
const ENCRYPT: u32 = 3;
/// Like [`SPEAK_FOR`], for a TLS client. It has one line for the address and one for each name in the certificate.
const SPEAK_FOR_ENCRYPTED: u32 = 4;
/// Announces that callbacks on this link reach the client. A node that does not send it drops them.
const PASS_CALLBACKS: u32 = 5;
/// The domain separator that precedes the challenge and the address in the HMAC input.
const PURPOSE: &[u8] = b"forebay relay 1\0";
const PURPOSE_ENCRYPTED: &[u8] = b"forebay relay encrypted 1\0";
const CHALLENGE_BYTES: usize = 16;
const PROOF_BYTES: usize = 32;
/// Maximum length of an address as text, alone and with the certificate's names.
const ADDRESS_MAX: usize = 64;
const NAMES_MAX: usize = 32 << 10;
/// Timeout for establishing a link. A live node on the same network responds sooner.
const CONNECT: Duration = Duration::from_secs(1);
/// How long a call waits for a home node: longer than a failed node's lease plus an election.
const PATIENCE: Duration = Duration::from_secs(30);
/// The retry delay.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a relayed call checks that its target is still the home node.
const LOOK: Duration = Duration::from_millis(200);

/// Maximum number of callbacks in flight on a link: one per session, plus those that the sender has abandoned.
const CALLBACKS_MAX: usize = 16;

/// For this long after a connection was made, its calls may be retransmissions from an earlier one.
const SENT_AGAIN: Duration = Duration::from_secs(60);

/// The result of routing a call.
#[derive(Debug)]
pub enum Settled {
    /// It is run here.
    Here,
    /// Another node has answered it, or refused it.
    Answered(Encoded),
    /// No node answered in time.
    Nobody,
}

/// The client behind a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Client {
    address: IpAddr,
    /// See [`Caller::shown`].
    shown: Option<Shown>,
}

/// The identity of a connection's peer, and the connection's relay links to other nodes.
#[derive(Debug)]
pub struct Relay {
    peer: IpAddr,
    shown: OnceLock<Shown>,
    since: Instant,
    speaks_for: OnceLock<Client>,
    challenge: Mutex<Option<[u8; CHALLENGE_BYTES]>>,
    /// The links, by address and by whether they use TLS.
    links: tokio::sync::Mutex<HashMap<(SocketAddr, bool), Arc<Connection>>>,
    client: Mutex<Option<Arc<ClientShared>>>,
    clientid: AtomicU64,
    /// A COMPOUND has arrived, so TLS can no longer be started.
    has_begun: AtomicBool,
    kernel_has_keys: AtomicBool,
    callbacks: Arc<Callbacks>,
    /// See [`PASS_CALLBACKS`].
    passes_callbacks: AtomicBool,
    pub(crate) load: ConnectionLoad,
}

impl Relay {
    /// Creates the state for a connection from `peer`, with that connection's callback channel.
    pub fn new(peer: IpAddr, callbacks: Arc<Callbacks>) -> Self {
        Self {
            peer,
            shown: OnceLock::new(),
            since: Instant::now(),
            speaks_for: OnceLock::new(),
            challenge: Mutex::default(),
            links: tokio::sync::Mutex::default(),
            client: Mutex::default(),
            clientid: AtomicU64::new(u64::MAX),
            has_begun: AtomicBool::new(false),
            kernel_has_keys: AtomicBool::new(false),
            callbacks,
            passes_callbacks: AtomicBool::new(false),
            load: ConnectionLoad::default(),
        }
    }

    /// The connection's callback channel, if it reaches the client.
    pub fn callbacks(&self) -> Option<&Arc<Callbacks>> {
        (!self.is_relayed() || self.passes_callbacks.load(Ordering::Relaxed)).then_some(&self.callbacks)
    }

    fn at_the_end(&self) -> Client {
        let itself = || Client { address: self.peer, shown: self.shown.get().cloned() };
        self.speaks_for.get().cloned().unwrap_or_else(itself)
    }

    /// The identity of a caller. For `groups`, see [`Caller::groups`].
    pub fn caller(&self, credential: Credential, groups: Option<Arc<[u32]>>) -> Caller {
        let Client { address, shown } = self.at_the_end();
        Caller { address, credential, groups, shown }
    }

    /// The sender of calls without a session.
    pub fn sender(&self) -> Sender {
        let Client { address, shown } = self.at_the_end();
        Sender { address, shown, is_new: self.since.elapsed() < SENT_AGAIN }
    }

    /// Records the peer's TLS identity after the handshake.
    pub fn encrypts(&self, shown: Shown) {
        let _ = self.shown.set(shown);
    }

    /// From now on the kernel encrypts this connection.
    pub(super) fn kernel_encrypts(&self) {
        self.kernel_has_keys.store(true, Ordering::Relaxed);
    }

    /// Whether replies go to the socket unchanged: the connection is unencrypted or uses kernel TLS.
    pub(super) fn takes_pages(&self) -> bool {
        self.shown.get().is_none() || self.kernel_has_keys.load(Ordering::Relaxed)
    }

    /// Records that a COMPOUND has arrived.
    pub fn begins(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    /// Whether the client's own connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.speaks_for.get().map_or(self.shown.get().is_some(), |client| client.shown.is_some())
    }

    /// Whether the peer is a node that relays a client's calls.
    pub fn is_relayed(&self) -> bool {
        self.speaks_for.get().is_some()
    }

    /// Records that a client has used a session on this connection.
    pub fn used_by(&self, client: &Arc<ClientShared>) {
        if self.clientid.swap(client.id.0, Ordering::Relaxed) != client.id.0 {
            *self.client.lock() = Some(client.clone());
        }
    }

    /// The client that last used the connection, unless that is `known`.
    pub fn client(&self, known: Option<ClientId>) -> Option<Arc<ClientShared>> {
        if known.map_or(u64::MAX, |known| known.0) == self.clientid.load(Ordering::Relaxed) {
            return None;
        }
        self.client.lock().clone()
    }

    /// Finds the home node for a COMPOUND and relays it there if necessary. `operations` is what follows its header.
    pub async fn settle(&self, server: &Arc<Server>, record: &Bytes, operations: &Bytes) -> Settled {
        let mut name = Vec::new();
        let Some(subject) = self.subject(operations, &mut name) else { return Settled::Here };
        let (began, mut is_current) = (Instant::now(), false);
        loop {
            match place(server, subject) {
                Place::Here if is_current || is_known(server, subject) => return Settled::Here,
                // This replica knows no home node, but it may be lagging.
                Place::Here => is_current = server.plane.catch_up().await.is_ok() || began.elapsed() > PATIENCE,
                Place::There(..) if self.is_relayed() => return Settled::Answered(refusal(record)),
                Place::There(node, address) => match self.ask(server, subject, (node, address), record).await {
                    Some(reply) => return Settled::Answered(reply),
                    None => tokio::time::sleep(PAUSE).await,
                },
                Place::Vacant(client) => match server.take_over(client).await {
                    // The client was not adopted and has to reclaim, which the reply from this node tells it.
                    Ok(()) if matches!(place(server, subject), Place::Vacant(_)) => return Settled::Here,
                    Ok(()) => {}
                    Err(_) => tokio::time::sleep(PAUSE).await,
                },
            }
            if began.elapsed() > PATIENCE {
                return Settled::Nobody;
            }
        }
    }

    /// Whether a call is known to belong here, without waiting. `operations` is what follows its header.
    pub fn is_here(&self, server: &Server, operations: &[u8]) -> bool {
        let mut name = Vec::new();
        let subject = self.subject(operations, &mut name);
        subject.is_none_or(|subject| place(server, subject) == Place::Here && is_known(server, subject))
    }

    /// Returns the routing key of a call. A client owner gets its TLS suffix.
    fn subject<'a>(&self, operations: &'a [u8], name: &'a mut Vec<u8>) -> Option<Subject<'a>> {
        match Subject::read(operations)? {
            Subject::Owner(told) => {
                *name = named(told, self.at_the_end().shown.as_ref());
                Some(Subject::Owner(name))
            }
            subject => Some(subject),
        }
    }

    /// Relays the call. Returns `None` if there is no reply and the call has to be routed again.
    async fn ask(
        &self,
        server: &Arc<Server>,
        subject: Subject<'_>,
        (node, address): (NodeId, SocketAddr),
        record: &Bytes,
    ) -> Option<Encoded> {
        let client = self.at_the_end();
        // Calls that Kerberos has authenticated need a TLS link too, so that they cannot be read or forged between
        // nodes.
        let is_vouched = is_vouched(record);
        let links = server.links().filter(|_| client.shown.is_some() || is_vouched);
        let key = (address, links.is_some());
        let link = self.link(server, (node, address), &client, links).await?;
        let is_there = async {
            while matches!(place(server, subject), Place::There(_, now) if now == address) {
                tokio::time::sleep(LOOK).await;
            }
        };
        let reply = tokio::select! {
            reply = link.raw(record.clone().into()) => reply.ok(),
            () = is_there => None,
        };
        match reply {
            Some(reply) if !is_refused(&reply) => {
                server.metrics.relayed.increment(1);
                if is_vouched && is_denied(&reply) {
                    tracing::warn!(
                        node = node.0,
                        "home node runs an earlier release and rejects relayed Kerberos calls; upgrade it"
                    );
                }
                Some(reply.into())
            }
            Some(_) => {
                // The other node has a newer view of the client's home node.
                let _ = server.plane.catch_up().await;
                None
            }
            None => {
                let mut links = self.links.lock().await;
                if links.get(&key).is_some_and(|known| Arc::ptr_eq(known, &link)) {
                    links.remove(&key);
                }
                None
            }
        }
    }

    async fn link(
        &self,
        server: &Server,
        to: (NodeId, SocketAddr),
        client: &Client,
        within: Option<&Links>,
    ) -> Option<Arc<Connection>> {
        let (mut links, key) = (self.links.lock().await, (to.1, within.is_some()));
        if let Some(link) = links.get(&key) {
            return Some(link.clone());
        }
        let connecting = introduce(server, to, client, within);
        let link = Arc::new(tokio::time::timeout(CONNECT, connecting).await.ok()??);
        tokio::spawn(pass_callbacks(link.calls(), Arc::downgrade(&link), self.callbacks.clone()));
        links.insert(key, link.clone());
        Some(link)
    }

    /// Handles a call of the relay handshake.
    pub fn greet(&self, server: &Server, call: Call) -> Outcome {
        let success = ReplyHeader::Accepted(AcceptStatus::Success);
        if let (VERSION, ENCRYPT, Some(links)) = (call.header.version, call.header.procedure, server.links()) {
            return Outcome::Encrypt(success.alone(call.header.xid), links.server.clone());
        }
        Outcome::Reply(self.introduced(server, call))
    }

    fn introduced(&self, server: &Server, call: Call) -> Encoded {
        let (header, mut arguments) = (call.header, call.arguments);
        let answer = |reply: ReplyHeader, results: &[u8]| {
            let mut writer = Writer::with_capacity(64);
            reply.encode(header.xid, &mut writer);
            writer.raw(results);
            writer.finish()
        };
        match (header.version, header.procedure) {
            (VERSION, CHALLENGE) => {
                let mut challenge = [0; CHALLENGE_BYTES];
                if SystemRandom::new().fill(&mut challenge).is_err() {
                    return answer(ReplyHeader::Accepted(AcceptStatus::SystemError), &[]);
                }
                *self.challenge.lock() = Some(challenge);
                answer(ReplyHeader::Accepted(AcceptStatus::Success), &challenge)
            }
            (VERSION, procedure @ (SPEAK_FOR | SPEAK_FOR_ENCRYPTED)) => {
                let is_encrypted = procedure == SPEAK_FOR_ENCRYPTED;
                let proved =
                    |challenge: [u8; CHALLENGE_BYTES]| proved(server, &challenge, &mut arguments, is_encrypted);
                let told = self.challenge.lock().take().and_then(proved);
                // A link's client can be set only once.
                match told.map(|client| self.speaks_for.set(client)) {
                    Some(Ok(())) => answer(ReplyHeader::Accepted(AcceptStatus::Success), &[]),
                    _ => {
                        server.metrics.connections_refused.increment(1);
                        tracing::warn!(peer = %self.peer, "relay request rejected: not from a node of this cluster");
                        answer(ReplyHeader::AuthError(AuthStatus::TOO_WEAK), &[])
                    }
                }
            }
            (VERSION, PASS_CALLBACKS) if self.is_relayed() => {
                self.passes_callbacks.store(true, Ordering::Relaxed);
                answer(ReplyHeader::Accepted(AcceptStatus::Success), &[])
            }
            _ => answer(ReplyHeader::Accepted(AcceptStatus::ProcedureUnavailable), &[]),
        }
    }
}

/// Whether the call's session or client is in this node's tables, so that the metadata store need not be consulted.
fn is_known(server: &Server, subject: Subject<'_>) -> bool {
    match subject {
        Subject::Session(session) => server.sessions.find(&session).is_ok(),
        Subject::Client(client) => server.clients.lock().shared(client).is_some(),
        // EXCHANGE_ID asks the metadata store itself.
        Subject::Owner(_) => true,
    }
}

fn key(server: &Server) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &server.identity.handle_key)
}

fn message(challenge: &[u8], told: &[u8], is_encrypted: bool) -> Vec<u8> {
    [if is_encrypted { PURPOSE_ENCRYPTED } else { PURPOSE }, challenge, told].concat()
}

/// Verifies the HMAC and returns the client that the peer speaks for.
fn proved(server: &Server, challenge: &[u8], arguments: &mut Reader, is_encrypted: bool) -> Option<Client> {
    let told = arguments.opaque(if is_encrypted { NAMES_MAX } else { ADDRESS_MAX }).ok()?;
    let proof: [u8; PROOF_BYTES] = arguments.array().ok()?;
    hmac::verify(&key(server), &message(challenge, &told, is_encrypted), &proof).ok()?;
    let mut lines = std::str::from_utf8(&told).ok()?.split('\n');
    let address = lines.next()?.parse().ok()?;
    Some(Client { address, shown: is_encrypted.then(|| Shown::new(lines)) })
}

/// Connects to a node's NFS port and performs the relay handshake, over TLS if `within` is given.
async fn introduce(
    server: &Server,
    (node, address): (NodeId, SocketAddr),
    client: &Client,
    within: Option<&Links>,
) -> Option<Connection> {
    let link = match within {
        Some(links) => encrypted(links, node, address).await.ok()?,
        None => Connection::connect(address, Credential::None).await.ok()?,
    };
    let call = |procedure, arguments: &dyn Fn(&mut Writer)| {
        let mut writer = Writer::with_capacity(160);
        header(link.next_xid(), procedure).encode(&mut writer);
        arguments(&mut writer);
        link.raw(writer.finish())
    };
    let challenge = accepted(call(CHALLENGE, &|_| {}).await.ok()?)?.array::<CHALLENGE_BYTES>().ok()?;
    let mut told = client.address.to_string();
    let names = client.shown.iter().flat_map(|shown| shown.names());
    names.for_each(|name| told.extend(["\n", name]));
    let is_encrypted = client.shown.is_some();
    let proof = hmac::sign(&key(server), &message(&challenge, told.as_bytes(), is_encrypted));
    let speak = |writer: &mut Writer| {
        writer.opaque(told.as_bytes());
        writer.raw(proof.as_ref());
    };
    let procedure = if is_encrypted { SPEAK_FOR_ENCRYPTED } else { SPEAK_FOR };
    accepted(call(procedure, &speak).await.ok()?)?;
    // A node of an earlier release refuses this, and sends no callbacks.
    call(PASS_CALLBACKS, &|_| {}).await.ok()?;
    Some(link)
}

/// Forwards the home node's callbacks to the client, and the replies back, as long as the link lasts.
async fn pass_callbacks(mut calls: mpsc::Receiver<Bytes>, link: Weak<Connection>, client: Arc<Callbacks>) {
    let (link, client) = (&link, &client);
    let pass = |call| async move {
        if let Some(answer) = client.pass_on(call).await
            && let Some(link) = link.upgrade()
        {
            // The home notices a broken link itself.
            let _ = link.send(&answer).await;
        }
    };
    stream::poll_fn(|context| calls.poll_recv(context)).for_each_concurrent(CALLBACKS_MAX, pass).await;
}

fn header(xid: u32, procedure: u32) -> CallHeader {
    CallHeader { xid, program: PROGRAM, version: VERSION, procedure, credential: Credential::None }
}

/// Opens a link with mutual TLS. A node of a release without this gets no calls from TLS clients.
async fn encrypted(links: &Links, node: NodeId, address: SocketAddr) -> io::Result<Connection> {
    let mut tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    let mut writer = Writer::with_capacity(64);
    header(0, ENCRYPT).encode(&mut writer);
    accepted(ask(&mut tcp, &writer.finish()).await?).ok_or(io::ErrorKind::Unsupported)?;
    let (reader, writer) = tokio::io::split(within(tcp, links.client.clone(), (links.name)(node)).await?);
    Ok(Connection::within(reader, writer, Credential::None))
}

fn accepted(reply: Bytes) -> Option<Reader> {
    let reply = Reply::decode(Reader::new(reply)).ok()?;
    (reply.header == ReplyHeader::Accepted(AcceptStatus::Success)).then_some(reply.results)
}

/// Whether a record's credential flavour (RFC 5531 §9) says that a node has authenticated the user.
fn is_vouched(record: &Bytes) -> bool {
    record.get(24..28) == Some(&AuthFlavor::VOUCHED.0.to_be_bytes())
}

fn is_denied(reply: &Bytes) -> bool {
    let header = Reply::decode(Reader::new(reply.clone())).map(|reply| reply.header);
    matches!(header, Ok(ReplyHeader::AuthError(_)))
}

/// The reply that tells a relaying node that this node is not the call's home node.
fn refusal(record: &Bytes) -> Encoded {
    let xid = record.first_chunk::<4>().map_or(0, |xid| u32::from_be_bytes(*xid));
    ReplyHeader::Accepted(AcceptStatus::SystemError).alone(xid)
}

/// Whether a reply is a [`refusal`] or malformed. Any other reply is for the client.
fn is_refused(reply: &Bytes) -> bool {
    let header = Reply::decode(Reader::new(reply.clone())).map(|reply| reply.header);
    header.is_err() || header == Ok(ReplyHeader::Accepted(AcceptStatus::SystemError))
}
