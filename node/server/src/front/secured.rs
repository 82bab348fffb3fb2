//! Clients that prove by RPCSEC_GSS who calls (RFC 2203): their calls are judged and unwrapped where they come in, and answers wrapped where they go out.
//!
//! Owns: what of a record is proved, and by whom. Never does: run a call. Whoever does, here or at another node, sees a plain one with a [`Vouched`]
//! credential.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_gss::GssError;
use forebay_proto::{
    limits::{AUTH_BODY_MAX, GSS_TOKEN_MAX, RECORD_MAX},
    nfs4::{PROC_NULL, PROGRAM, VERSION},
    rpc::{
        AcceptStatus, AuthFlavor, AuthStatus, Call, CallHeader, Credential, GSS_SEQUENCE_MAX, GssCredential,
        GssInitResult, GssProcedure, GssService, GssUser, MessageType, ReplyHeader, Vouched,
    },
    xdr::{Encoded, List, Opaque, Reader, Writer, Xdr, XdrError},
};
use futures_util::future::BoxFuture;

use super::{
    compound::{self, Arrived},
    outcome::Outcome,
    relay::Relay,
};
use crate::{
    kerberos::{Kerberos, Peer, WINDOW},
    server::Server,
    users::{Known, Who},
};

/// Bytes of a call before its credential's body, and of a plain answer before its status.
const BEFORE_CREDENTIAL: usize = 32;
const BEFORE_STATUS: usize = 20;
/// `SUCCESS` among `accept_stat`.
const SUCCESS: u32 = 0;
/// `GSS_S_FAILURE` (RFC 2744 §3.9.1).
const FAILURE: u32 = 13 << 16;
/// How long a call waits for the name service to say who its user is, and how often it is looked.
const PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(250);

/// Answers a record, whoever sends it. In a box from the start: it is large, and every step before that would copy it.
pub fn answer<'a>(server: &'a Arc<Server>, relay: &'a Relay, record: Bytes) -> BoxFuture<'a, Outcome> {
    match server.kerberos() {
        Some(kerberos) if is_meant(&record) && !relay.is_relayed() => {
            Box::pin(unwrapped(server, relay, kerberos, record))
        }
        _ => Box::pin(compound::answer(server, relay, record)),
    }
}

/// Whether a call is NFSv4's and has such a credential.
fn is_meant(record: &[u8]) -> bool {
    let word = |at: usize| record.get(at..at + 4).and_then(|word| Some(u32::from_be_bytes(*word.first_chunk()?)));
    word(24) == Some(AuthFlavor::RPCSEC_GSS.0) && (word(12), word(16)) == (Some(PROGRAM), Some(VERSION))
}

async fn unwrapped(server: &Arc<Server>, relay: &Relay, kerberos: &Kerberos, record: Bytes) -> Outcome {
    let Ok(call) = Call::decode(Reader::new(record.clone())) else {
        return compound::answer(server, relay, record).await;
    };
    let refuse = |status| Outcome::Reply(ReplyHeader::AuthError(status).alone(call.header.xid));
    let Credential::Other(_, body) = &call.header.credential else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    let Ok(credential) = GssCredential::from_bytes(body.clone()) else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    let address = relay.sender().address;
    match credential.procedure {
        GssProcedure::Init if call.header.procedure == PROC_NULL => {
            return Outcome::Reply(begin(server, kerberos, call, address).await);
        }
        // Kerberos needs one token, so none is waited for.
        GssProcedure::Init | GssProcedure::ContinueInit => return refuse(AuthStatus::GSS_CREDENTIAL),
        GssProcedure::Data | GssProcedure::Destroy => {}
    }
    let Some(peer) = kerberos.find(&credential.handle, address).await else {
        return refuse(AuthStatus::GSS_CREDENTIAL);
    };
    if !has_signed(&peer, &record, body.len()) {
        return refuse(AuthStatus::GSS_CREDENTIAL);
    }
    if credential.sequence > GSS_SEQUENCE_MAX {
        return refuse(AuthStatus::GSS_CONTEXT);
    }
    let Some(service) = credential.service() else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    // Dropped, as RFC 2203 §5.3.3.1 wants it; and as a session's call may not be dropped in silence (RFC 8881 §2.9.2), with its connection.
    if !peer.is_new(credential.sequence) {
        return Outcome::Close;
    }
    let Ok(proof) = peer.sign(&credential.sequence.to_be_bytes()) else { return refuse(AuthStatus::GSS_CONTEXT) };
    let frame = Frame { xid: call.header.xid, proof, service, sequence: credential.sequence };
    if credential.procedure == GssProcedure::Destroy {
        kerberos.forget(&credential.handle);
        return Outcome::Reply(frame.plain(AcceptStatus::Success));
    }
    let Ok(arguments) = frame.unwrap(&peer, call.arguments.rest()).await else {
        return Outcome::Reply(frame.plain(AcceptStatus::GarbageArguments));
    };
    let Ok(user) = user(server, peer.local.as_ref()).await else { return refuse(AuthStatus::GSS_CREDENTIAL) };
    let vouched = Vouched { service, principal: peer.principal.clone(), user };
    let header = CallHeader { credential: Credential::Vouched(vouched), ..call.header };
    let length = BEFORE_CREDENTIAL + arguments.len();
    let call = Call { header, arguments: Reader::new(arguments) };
    match compound::run(server, relay, Arrived { call, whole: None, length }).await {
        Outcome::Reply(reply) => frame.wrap(&peer, reply).await.map_or(Outcome::Close, Outcome::Reply),
        Outcome::WrongVersion(reply, version) => {
            let wrapped = frame.wrap(&peer, reply).await;
            wrapped.map_or(Outcome::Close, |reply| Outcome::WrongVersion(reply, version))
        }
        // It could not be wrapped, so none is made for such a call.
        Outcome::Piped(..) => Outcome::Close,
        other => other,
    }
}

/// Whether the header is signed, which ends with a credential's body of this length.
fn has_signed(peer: &Peer, record: &Bytes, body: usize) -> bool {
    let end = BEFORE_CREDENTIAL + body.next_multiple_of(4);
    let mut verifier = Reader::new(record.slice(end..));
    let is_gss = verifier.u32() == Ok(AuthFlavor::RPCSEC_GSS.0);
    is_gss && verifier.opaque(AUTH_BODY_MAX).is_ok_and(|signature| peer.has_signed(&record[..end], &signature))
}

/// Makes a context.
async fn begin(server: &Server, kerberos: &Kerberos, call: Call, address: IpAddr) -> Encoded {
    let (xid, mut arguments) = (call.header.xid, call.arguments);
    let Ok(token) = Opaque::<GSS_TOKEN_MAX>::decode(&mut arguments) else {
        return ReplyHeader::Accepted(AcceptStatus::GarbageArguments).alone(xid);
    };
    let begun = kerberos.accept(address, token.into_bytes()).await.and_then(|(handle, peer, token)| {
        let proof = peer.sign(&WINDOW.to_be_bytes())?;
        tracing::debug!(%address, principal = %String::from_utf8_lossy(&peer.principal), local = ?peer.local, "context");
        Ok((proof, handle, token))
    });
    let (mut writer, result) = match begun {
        Ok((proof, handle, token)) => {
            let (handle, token) = (Opaque::new(handle.to_vec()), Opaque::new(token));
            let (handle, token) = (handle.unwrap_or_default(), token.unwrap_or_default());
            (head(xid, Some(&proof)), GssInitResult { handle, major: 0, minor: 0, window: WINDOW, token })
        }
        Err(error) => {
            server.metrics.refused_tickets.increment(1);
            tracing::warn!(%address, %error, "a client's ticket is no good here");
            let (major, minor) = match error {
                GssError::Refused { major, minor, .. } => (major, minor),
                GssError::Missing(_) => (FAILURE, 0),
            };
            let (handle, token) = (Opaque::default(), Opaque::default());
            (head(xid, None), GssInitResult { handle, major, minor, window: 0, token })
        }
    };
    writer.u32(SUCCESS);
    result.encode(&mut writer);
    writer.finish()
}

/// An answer up to its status, with the proof that it is the server's, if there are keys to prove it with.
fn head(xid: u32, proof: Option<&[u8]>) -> Writer {
    let mut writer = Writer::with_capacity(256);
    writer.u32(xid);
    MessageType::Reply.encode(&mut writer);
    writer.u32(0);
    writer.u32(if proof.is_some() { AuthFlavor::RPCSEC_GSS } else { AuthFlavor::NONE }.0);
    writer.opaque(proof.unwrap_or_default());
    writer
}

/// Who that is on this machine; nobody's is `None`.
async fn user(server: &Server, who: Option<&Who>) -> Result<Option<GssUser>, ()> {
    let Some(who) = who else { return Ok(None) };
    let began = Instant::now();
    loop {
        let known = match server.users.now(who) {
            Some(known) => known,
            None => server.users.find(who).await,
        };
        match known {
            Known::Is(user) => {
                let groups = List::new(user.groups.to_vec()).unwrap_or_default();
                return Ok(Some(GssUser { uid: user.uid, gid: user.gid, groups }));
            }
            Known::Nobody => return Ok(None),
            // As nobody he would make files that are not his.
            Known::Unsaid if began.elapsed() > PATIENCE => return Err(()),
            Known::Unsaid => tokio::time::sleep(LOOK).await,
        }
    }
}

/// What belongs to one call.
struct Frame {
    xid: u32,
    /// The sequence number, signed.
    proof: Bytes,
    service: GssService,
    sequence: u32,
}

impl Frame {
    /// An answer without results.
    fn plain(&self, status: AcceptStatus) -> Encoded {
        self.headed(ReplyHeader::Accepted(status).alone(self.xid))
    }

    /// A plain answer with the proof in its head.
    fn headed(&self, reply: Encoded) -> Encoded {
        reply.behind(head(self.xid, Some(&self.proof)).finish(), BEFORE_STATUS)
    }

    /// The arguments, if they are what the client has sent.
    async fn unwrap(&self, peer: &Peer, wrapped: Bytes) -> Result<Bytes, GssError> {
        let garbage = |_: XdrError| GssError::Refused { major: FAILURE, minor: 0, text: "garbage".into() };
        let mut reader = Reader::new(wrapped);
        let message = match self.service {
            GssService::None => return Ok(reader.rest()),
            GssService::Integrity => {
                let message = reader.opaque(RECORD_MAX as usize).map_err(garbage)?;
                let signature = reader.opaque(AUTH_BODY_MAX).map_err(garbage)?;
                peer.work(message.clone(), move |context, message| context.verify(message, &signature)).await?;
                message
            }
            GssService::Privacy => {
                let wrapped = reader.opaque(RECORD_MAX as usize).map_err(garbage)?;
                let message = peer.work(wrapped, |context, wrapped| context.unwrap(wrapped)).await?;
                message.ok_or_else(|| garbage(XdrError::Truncated))?
            }
        };
        let mut reader = Reader::new(message);
        // The same one as in the header, or somebody has put arguments of another call here.
        if reader.u32().map_err(garbage)? == self.sequence {
            Ok(reader.rest())
        } else {
            Err(garbage(XdrError::Truncated))
        }
    }

    /// The answer as the client wants it.
    ///
    /// # Errors
    /// The library cannot.
    async fn wrap(&self, peer: &Peer, reply: Encoded) -> Result<Encoded, GssError> {
        let start: Bytes =
            reply.segments().first().map(|first| first.slice(..first.len().min(BEFORE_STATUS + 4))).unwrap_or_default();
        let word = |at: usize| start.get(at..at + 4);
        if word(8) != Some(&[0; 4]) {
            return Ok(reply);
        }
        if self.service == GssService::None || word(BEFORE_STATUS) != Some(&[0; 4]) {
            return Ok(self.headed(reply));
        }
        let mut message = BytesMut::with_capacity(reply.len());
        message.put_u32(self.sequence);
        let mut before = BEFORE_STATUS + 4;
        for segment in reply.segments() {
            let skipped = before.min(segment.len());
            before -= skipped;
            message.extend_from_slice(&segment[skipped..]);
        }
        let message = message.freeze();
        let mut writer = head(self.xid, Some(&self.proof));
        writer.u32(SUCCESS);
        if self.service == GssService::Privacy {
            writer.payload(&peer.work(message, |context, message| context.wrap(message)).await?);
        } else {
            writer.payload(&message);
            writer.payload(&peer.work(message, |context, message| context.sign(message)).await?);
        }
        Ok(writer.finish())
    }
}
