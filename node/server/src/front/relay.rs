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
    encrypted::{handshake, round_trip},
    socket::{Dialer, Socket},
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
use tokio::{net::TcpStream, sync::mpsc, time::timeout};

use super::{
    outcome::Outcome,
    redirect::Redirect,
    route::{Route, RoutingKey, locate},
};
use crate::{
    connection_load::ConnectionLoad,
    encryption::{Links, TlsIdentity, qualify_owner},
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
/// Announces that the client's connection comes from a reserved port.
const RESERVED_PORT: u32 = 6;
/// The domain separator that precedes the challenge and the address in the HMAC input.
const PURPOSE: &[u8] = b"forebay relay 1\0";
const PURPOSE_ENCRYPTED: &[u8] = b"forebay relay encrypted 1\0";
const CHALLENGE_BYTES: usize = 16;
const MAC_BYTES: usize = 32;
/// Maximum length of an address as text, alone and with the certificate's names.
const ADDRESS_MAX: usize = 64;
const NAMES_MAX: usize = 32 << 10;
/// TCP connect timeout. The kernel of a node on the same network responds sooner, however busy the node is.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the round trips of a link's handshake. A busy node must meet it, because the next attempt starts afresh.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call waits for a home node: longer than a failed node's lease plus an election.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);
/// The retry delay.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a relayed call checks that its target is still the home node.
const HOME_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of callbacks in flight on a link: one per session, plus those that the sender has abandoned.
const CALLBACKS_MAX: usize = 16;

/// For this long after a connection was made, its calls may be retransmissions from an earlier one.
const RETRANSMIT_WINDOW: Duration = Duration::from_secs(60);

/// The result of routing a call.
#[derive(Debug)]
pub enum Routed {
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
    tls: Option<TlsIdentity>,
}

/// A connection's links, by address and by whether they use TLS.
type OpenLinks = tokio::sync::Mutex<HashMap<(SocketAddr, bool), Arc<Connection>>>;

/// The identity of a connection's peer, and the connection's relay links to other nodes.
#[derive(Debug)]
pub struct Relay {
    peer: IpAddr,
    tls: OnceLock<TlsIdentity>,
    connected_at: Instant,
    speaks_for: OnceLock<Client>,
    challenge: Mutex<Option<[u8; CHALLENGE_BYTES]>>,
    links: Arc<OpenLinks>,
    client: Mutex<Option<Arc<ClientShared>>>,
    clientid: AtomicU64,
    /// A COMPOUND has arrived, so TLS can no longer be started.
    has_compound: AtomicBool,
    kernel_has_keys: AtomicBool,
    callbacks: Arc<Callbacks>,
    redirect: Redirect,
    pub(crate) load: ConnectionLoad,
}

impl Relay {
    /// Creates the state for a connection from `peer`, with that connection's callback channel.
    pub fn new(peer: IpAddr, callbacks: Arc<Callbacks>) -> Self {
        Self {
            peer,
            tls: OnceLock::new(),
            connected_at: Instant::now(),
            speaks_for: OnceLock::new(),
            challenge: Mutex::default(),
            links: Arc::default(),
            client: Mutex::default(),
            clientid: AtomicU64::new(u64::MAX),
            has_compound: AtomicBool::new(false),
            kernel_has_keys: AtomicBool::new(false),
            callbacks,
            redirect: Redirect::default(),
            load: ConnectionLoad::default(),
        }
    }

    /// The connection's callback channel, if it reaches the client.
    pub fn callbacks(&self) -> Option<&Arc<Callbacks>> {
        (!self.is_relayed() || self.callbacks.is_forwarded()).then_some(&self.callbacks)
    }

    fn origin(&self) -> Client {
        let direct = || Client { address: self.peer, tls: self.tls.get().cloned() };
        self.speaks_for.get().cloned().unwrap_or_else(direct)
    }

    /// The identity of a caller. For `groups`, see [`Caller::groups`].
    pub fn caller(&self, credential: Credential, groups: Option<Arc<[u32]>>) -> Caller {
        let Client { address, tls } = self.origin();
        Caller { address, credential, groups, shown: tls }
    }

    /// The sender of calls without a session.
    pub fn sender(&self) -> Sender {
        let Client { address, tls } = self.origin();
        Sender { address, shown: tls, is_new: self.connected_at.elapsed() < RETRANSMIT_WINDOW }
    }

    /// Records the peer's TLS identity after the handshake.
    pub(crate) fn set_tls_identity(&self, tls: TlsIdentity) {
        let _ = self.tls.set(tls);
    }

    /// From now on the kernel encrypts this connection.
    pub(super) fn set_kernel_tls(&self) {
        self.kernel_has_keys.store(true, Ordering::Relaxed);
    }

    /// Whether replies go to the socket unchanged: the connection is unencrypted or uses kernel TLS.
    pub(super) fn can_splice(&self) -> bool {
        self.tls.get().is_none() || self.kernel_has_keys.load(Ordering::Relaxed)
    }

    /// Records that a COMPOUND has arrived.
    pub(crate) fn record_compound(&self) {
        self.has_compound.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_seen_compound(&self) -> bool {
        self.has_compound.load(Ordering::Relaxed)
    }

    /// Whether the client's own connection is encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.speaks_for.get().map_or(self.tls.get().is_some(), |client| client.tls.is_some())
    }

    /// Whether the peer is a node that relays a client's calls.
    pub(crate) fn is_relayed(&self) -> bool {
        self.speaks_for.get().is_some()
    }

    /// Records that a client has used a session on this connection.
    pub(crate) fn set_client(&self, client: &Arc<ClientShared>) {
        if self.clientid.load(Ordering::Relaxed) == client.id.0 {
            return;
        }
        self.clientid.store(client.id.0, Ordering::Relaxed);
        let is_first = self.client.lock().replace(client.clone()).is_none();
        // A client that has migrated here tried its old session first. Calls in flight keep their links until they end.
        if is_first && let Ok(mut links) = self.links.try_lock() {
            links.clear();
        }
    }

    /// The client that last used the connection, unless that is `current`.
    pub fn client(&self, current: Option<ClientId>) -> Option<Arc<ClientShared>> {
        if current.map_or(u64::MAX, |current| current.0) == self.clientid.load(Ordering::Relaxed) {
            return None;
        }
        self.client.lock().clone()
    }

    /// Decides whether to [redirect](super::redirect) the client instead of running a COMPOUND, which is not recorded
    /// yet. `operations` is what follows its header.
    pub(super) fn redirects(&self, server: &Server, operations: &[u8]) -> bool {
        if !self.is_relayed() && self.load.endpoint.get().is_none() {
            self.redirect.observe(server, operations, !self.has_seen_compound());
        }
        self.is_redirected()
    }

    pub(super) fn is_redirected(&self) -> bool {
        self.redirect.is_due()
    }

    /// Finds the home node for a COMPOUND and relays it there if necessary. `operations` is what follows its header.
    pub async fn route(&self, server: &Arc<Server>, record: &Bytes, operations: &Bytes) -> Routed {
        let mut name = Vec::new();
        let Some(subject) = self.subject(operations, &mut name) else { return Routed::Here };
        let (began, mut is_current, mut failures) = (Instant::now(), false, 0);
        loop {
            match locate(server, subject, failures) {
                Route::Local if is_current || is_local(server, subject) => return Routed::Here,
                // This replica knows no home node, but it may be lagging.
                Route::Local => {
                    is_current = server.plane.catch_up().await.is_ok();
                    if !is_current {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
                Route::Remote(..) if self.is_relayed() => return Routed::Answered(refusal(record)),
                Route::Remote(node, address) => {
                    let route = || locate(server, subject, failures);
                    if let Some(reply) = self.forward(server, route, Target { node, address }, record).await {
                        return Routed::Answered(reply);
                    }
                    failures += 1;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Route::Orphaned(client) => match server.adopt(client).await {
                    // The client was not adopted and has to reclaim, which the reply from this node tells it.
                    Ok(()) if matches!(locate(server, subject, failures), Route::Orphaned(_)) => return Routed::Here,
                    Ok(()) => {}
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                },
            }
            if began.elapsed() > ROUTE_TIMEOUT {
                return Routed::Nobody;
            }
        }
    }

    /// Whether a call is known to belong here, without waiting. `operations` is what follows its header.
    pub fn is_here(&self, server: &Server, operations: &[u8]) -> bool {
        let mut name = Vec::new();
        let subject = self.subject(operations, &mut name);
        subject.is_none_or(|subject| locate(server, subject, 0) == Route::Local && is_local(server, subject))
    }

    /// Returns the routing key of a call. A client owner gets its TLS suffix.
    fn subject<'a>(&self, operations: &'a [u8], name: &'a mut Vec<u8>) -> Option<RoutingKey<'a>> {
        match RoutingKey::parse(operations)? {
            RoutingKey::Owner(owner) => {
                *name = qualify_owner(owner, self.origin().tls.as_ref());
                Some(RoutingKey::Owner(name))
            }
            subject => Some(subject),
        }
    }

    /// Relays the call, for as long as `route` leads to the target. Returns `None` if it has to be routed again.
    async fn forward(
        &self,
        server: &Arc<Server>,
        route: impl Fn() -> Route,
        Target { node, address }: Target,
        record: &Bytes,
    ) -> Option<Encoded> {
        self.load.set_forwarding(node);
        let client = self.origin();
        // Calls that Kerberos has authenticated need a TLS link too, so that they cannot be read or forged between
        // nodes.
        let is_vouched = is_vouched(record);
        let links = server.links().filter(|_| client.tls.is_some() || is_vouched);
        let mut home_changed = std::pin::pin!(async {
            while matches!(route(), Route::Remote(_, current) if current == address) {
                tokio::time::sleep(HOME_CHECK_INTERVAL).await;
            }
        });
        // Calls try to connect one after the other, which takes long if the home node is unreachable.
        let link = tokio::select! {
            biased;
            link = self.link(server, Target { node, address }, &client, links) => link?,
            () = &mut home_changed => return None,
            () = tokio::time::sleep(ROUTE_TIMEOUT) => return None,
        };
        let reply = tokio::select! {
            reply = link.raw(record.clone().into()) => reply.ok(),
            () = home_changed => None,
        };
        match reply {
            Some(reply) if !is_refused(&reply) => {
                server.metrics.relayed.increment(1);
                Some(reply.into())
            }
            Some(_) => {
                // The other node has a newer view of the client's home node.
                let _ = server.plane.catch_up().await;
                None
            }
            None => {
                remove_link(&self.links, &link).await;
                None
            }
        }
    }

    async fn link(
        &self,
        server: &Server,
        to: Target,
        client: &Client,
        tls_links: Option<&Links>,
    ) -> Option<Arc<Connection>> {
        let (mut links, key) = (self.links.lock().await, (to.address, tls_links.is_some()));
        if let Some(link) = links.get(&key) {
            return Some(link.clone());
        }
        let has_reserved_port = self.load.has_reserved_port.load(Ordering::Relaxed);
        let link = Arc::new(
            connect((&server.options.dialer, &self::key(server)), to, (client, has_reserved_port), tls_links).await?,
        );
        let forwarding = forward_callbacks(link.calls(), Arc::downgrade(&link), self.callbacks.clone());
        let (all, this) = (Arc::downgrade(&self.links), Arc::downgrade(&link));
        tokio::spawn(async move {
            forwarding.await;
            // The other node has closed the link, and may be gone for good.
            if let Some((all, this)) = all.upgrade().zip(this.upgrade()) {
                remove_link(&all, &this).await;
            }
        });
        links.insert(key, link.clone());
        Some(link)
    }

    /// Handles a call of the relay handshake.
    pub fn handshake(&self, server: &Server, call: Call) -> Outcome {
        let success = ReplyHeader::Accepted(AcceptStatus::Success);
        if let (VERSION, ENCRYPT, Some(links)) = (call.header.version, call.header.procedure, server.links()) {
            return Outcome::Encrypt(success.without_results(call.header.xid), links.server.clone());
        }
        Outcome::Reply(self.authenticate(server, call))
    }

    fn authenticate(&self, server: &Server, call: Call) -> Encoded {
        let (header, mut arguments) = (call.header, call.arguments);
        let respond = |reply: ReplyHeader, results: &[u8]| {
            let mut writer = Writer::with_capacity(64);
            reply.encode(header.xid, &mut writer);
            writer.raw(results);
            writer.finish()
        };
        match (header.version, header.procedure) {
            (VERSION, CHALLENGE) => {
                let mut challenge = [0; CHALLENGE_BYTES];
                if SystemRandom::new().fill(&mut challenge).is_err() {
                    return respond(ReplyHeader::Accepted(AcceptStatus::SystemError), &[]);
                }
                *self.challenge.lock() = Some(challenge);
                respond(ReplyHeader::Accepted(AcceptStatus::Success), &challenge)
            }
            (VERSION, procedure @ (SPEAK_FOR | SPEAK_FOR_ENCRYPTED)) => {
                let is_encrypted = procedure == SPEAK_FOR_ENCRYPTED;
                let verify =
                    |challenge: [u8; CHALLENGE_BYTES]| verify_claim(server, &challenge, &mut arguments, is_encrypted);
                let verified = self.challenge.lock().take().and_then(verify);
                // A link's client can be set only once.
                match verified.inspect(|_| self.load.set_relayed()).map(|client| self.speaks_for.set(client)) {
                    Some(Ok(())) => respond(ReplyHeader::Accepted(AcceptStatus::Success), &[]),
                    _ => {
                        server.metrics.connections_refused.increment(1);
                        tracing::warn!(peer = %self.peer, "relay request rejected: not from a node of this cluster");
                        respond(ReplyHeader::AuthError(AuthStatus::TOO_WEAK), &[])
                    }
                }
            }
            (VERSION, PASS_CALLBACKS) if self.is_relayed() => {
                self.callbacks.set_forwarded();
                respond(ReplyHeader::Accepted(AcceptStatus::Success), &[])
            }
            (VERSION, RESERVED_PORT) if self.is_relayed() => {
                self.load.has_reserved_port.store(true, Ordering::Relaxed);
                respond(ReplyHeader::Accepted(AcceptStatus::Success), &[])
            }
            _ => respond(ReplyHeader::Accepted(AcceptStatus::ProcedureUnavailable), &[]),
        }
    }
}

/// Whether the call's session or client is in this node's tables, so that the metadata store need not be consulted.
fn is_local(server: &Server, subject: RoutingKey<'_>) -> bool {
    match subject {
        RoutingKey::Session(session) => server.sessions.find(&session).is_ok(),
        RoutingKey::Client(client) => server.clients.lock().shared(client).is_some(),
        // EXCHANGE_ID asks the metadata store itself.
        RoutingKey::Owner(_) => true,
    }
}

fn key(server: &Server) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &server.identity.handle_key)
}

fn message(challenge: &[u8], claim: &[u8], is_encrypted: bool) -> Vec<u8> {
    [if is_encrypted { PURPOSE_ENCRYPTED } else { PURPOSE }, challenge, claim].concat()
}

/// Verifies the HMAC and returns the client that the peer speaks for.
fn verify_claim(server: &Server, challenge: &[u8], arguments: &mut Reader, is_encrypted: bool) -> Option<Client> {
    let claim = arguments.opaque(if is_encrypted { NAMES_MAX } else { ADDRESS_MAX }).ok()?;
    let mac: [u8; MAC_BYTES] = arguments.array().ok()?;
    hmac::verify(&key(server), &message(challenge, &claim, is_encrypted), &mac).ok()?;
    let mut lines = std::str::from_utf8(&claim).ok()?.split('\n');
    let address = lines.next()?.parse().ok()?;
    Some(Client { address, tls: is_encrypted.then(|| TlsIdentity::new(lines)) })
}

/// The node to which a call is relayed.
#[derive(Clone, Copy)]
struct Target {
    node: NodeId,
    /// The address of its NFS port.
    address: SocketAddr,
}

/// Connects to a node's NFS port and performs the relay handshake, over TLS if `tls_links` is given.
async fn connect(
    (dialer, key): (&Dialer, &hmac::Key),
    to: Target,
    client: (&Client, bool),
    tls_links: Option<&Links>,
) -> Option<Connection> {
    let tcp = timeout(CONNECT_TIMEOUT, dialer.connect(to.address, TcpStream::connect(to.address))).await.ok()?.ok()?;
    tcp.tcp().into_iter().try_for_each(forebay_cluster::listen::tune).ok()?;
    timeout(HANDSHAKE_TIMEOUT, open_link(key, to.node, tcp, client, tls_links)).await.ok()?
}

async fn open_link(
    key: &hmac::Key,
    node: NodeId,
    tcp: Socket,
    (client, has_reserved_port): (&Client, bool),
    tls_links: Option<&Links>,
) -> Option<Connection> {
    let link = match tls_links {
        Some(links) => start_tls(links, node, tcp).await.ok()?,
        None => Connection::over(tcp, Credential::None).ok()?,
    };
    let call = |procedure, arguments: &dyn Fn(&mut Writer)| {
        let mut writer = Writer::with_capacity(160);
        header(link.next_xid(), procedure).encode(&mut writer);
        arguments(&mut writer);
        link.raw(writer.finish())
    };
    let challenge = accepted(call(CHALLENGE, &|_| {}).await.ok()?)?.array::<CHALLENGE_BYTES>().ok()?;
    let mut claim = client.address.to_string();
    let names = client.tls.iter().flat_map(|tls| tls.names());
    names.for_each(|name| claim.extend(["\n", name]));
    let is_encrypted = client.tls.is_some();
    let mac = hmac::sign(key, &message(&challenge, claim.as_bytes(), is_encrypted));
    let write_claim = |writer: &mut Writer| {
        writer.opaque(claim.as_bytes());
        writer.raw(mac.as_ref());
    };
    let procedure = if is_encrypted { SPEAK_FOR_ENCRYPTED } else { SPEAK_FOR };
    accepted(call(procedure, &write_claim).await.ok()?)?;
    call(PASS_CALLBACKS, &|_| {}).await.ok()?;
    if has_reserved_port {
        call(RESERVED_PORT, &|_| {}).await.ok()?;
    }
    Some(link)
}

/// Forwards the home node's callbacks to the client, and the replies back, as long as the link lasts.
async fn forward_callbacks(mut calls: mpsc::Receiver<Bytes>, link: Weak<Connection>, client: Arc<Callbacks>) {
    let (link, client) = (&link, &client);
    let forward = |call| async move {
        if let Some(reply) = client.forward(call).await
            && let Some(link) = link.upgrade()
        {
            // The home notices a broken link itself.
            let _ = link.send(&reply).await;
        }
    };
    stream::poll_fn(|context| calls.poll_recv(context)).for_each_concurrent(CALLBACKS_MAX, forward).await;
}

async fn remove_link(links: &OpenLinks, link: &Arc<Connection>) {
    links.lock().await.retain(|_, other| !Arc::ptr_eq(other, link));
}

fn header(xid: u32, procedure: u32) -> CallHeader {
    CallHeader { xid, program: PROGRAM, version: VERSION, procedure, credential: Credential::None }
}

/// Opens a link with mutual TLS. A node of a release without this gets no calls from TLS clients.
async fn start_tls(links: &Links, node: NodeId, mut tcp: Socket) -> io::Result<Connection> {
    let mut writer = Writer::with_capacity(64);
    header(0, ENCRYPT).encode(&mut writer);
    accepted(round_trip(&mut tcp, &writer.finish()).await?).ok_or(io::ErrorKind::Unsupported)?;
    let (reader, writer) = tokio::io::split(handshake(tcp, links.client.clone(), (links.name)(node)).await?);
    Ok(Connection::from_halves(reader, writer, Credential::None))
}

fn accepted(reply: Bytes) -> Option<Reader> {
    let reply = Reply::decode(Reader::new(reply)).ok()?;
    (reply.header == ReplyHeader::Accepted(AcceptStatus::Success)).then_some(reply.results)
}

/// Whether a record's credential flavour (RFC 5531 §9) says that a node has authenticated the user.
fn is_vouched(record: &Bytes) -> bool {
    record.get(24..28) == Some(&AuthFlavor::VOUCHED.0.to_be_bytes())
}

/// The reply that tells a relaying node that this node is not the call's home node.
fn refusal(record: &Bytes) -> Encoded {
    let xid = record.first_chunk::<4>().map_or(0, |xid| u32::from_be_bytes(*xid));
    ReplyHeader::Accepted(AcceptStatus::SystemError).without_results(xid)
}

/// Whether a reply is a [`refusal`] or malformed. Any other reply is for the client.
fn is_refused(reply: &Bytes) -> bool {
    let header = Reply::decode(Reader::new(reply.clone())).map(|reply| reply.header);
    header.is_err() || header == Ok(ReplyHeader::Accepted(AcceptStatus::SystemError))
}

#[cfg(test)]
mod tests {
    use forebay_fixtures::virtual_time;
    use forebay_proto::rpc::marker;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Accepts every step of one handshake, each after `delay`.
    async fn home_node(listener: TcpListener, delay: Duration) -> io::Result<()> {
        let (mut socket, _) = listener.accept().await?;
        loop {
            let mut call = vec![0; socket.read_u32().await? as u16 as usize];
            socket.read_exact(&mut call).await?;
            tokio::time::sleep(delay).await;
            let xid = u32::from_be_bytes(*call.first_chunk().unwrap());
            let header = ReplyHeader::Accepted(AcceptStatus::Success).without_results(xid).to_bytes();
            let reply = [&marker(header.len() + CHALLENGE_BYTES)[..], &header, &[0; CHALLENGE_BYTES]].concat();
            socket.write_all(&reply).await?;
        }
    }

    #[test]
    fn link_is_opened_to_a_busy_node_and_given_up_at_a_silent_one() {
        virtual_time::test(|| async {
            tokio::spawn(virtual_time::pace());
            for (seconds, is_opened) in [(2, true), (1_000, false)] {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let to = Target { node: NodeId(1), address: listener.local_addr().unwrap() };
                tokio::spawn(home_node(listener, Duration::from_secs(seconds)));
                let (key, client) =
                    (hmac::Key::new(hmac::HMAC_SHA256, b"key"), Client { address: to.address.ip(), tls: None });
                assert_eq!(
                    connect((&Dialer::default(), &key), to, (&client, false), None).await.is_some(),
                    is_opened,
                    "{seconds} s for each reply"
                );
            }
        });
    }
}
