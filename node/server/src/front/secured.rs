//! RPCSEC_GSS (RFC 2203): verifies and unwraps calls, and wraps replies, at the node that has the client's connection.
//!
//! The code that runs the call, here or at the home node, sees a plain call with a [`Vouched`] credential.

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

/// The offsets of the credential's body in a call, and of the status in a reply without a verifier.
const BEFORE_CREDENTIAL: usize = 32;
const BEFORE_STATUS: usize = 20;
/// The `accept_stat` value `SUCCESS`.
const SUCCESS: u32 = 0;
/// `GSS_S_FAILURE` (RFC 2744 §3.9.1).
const FAILURE: u32 = 13 << 16;
/// How long a call waits for the name service to resolve its user, and the polling interval.
const PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(250);

/// Handles a record of any flavour. The future is boxed at once, because it is large and each caller would copy it.
pub fn answer<'a>(server: &'a Arc<Server>, relay: &'a Relay, record: Bytes) -> BoxFuture<'a, Outcome> {
    match server.kerberos() {
        Some(kerberos) if is_meant(&record) && !relay.is_relayed() => {
            Box::pin(unwrapped(server, relay, kerberos, record))
        }
        _ => Box::pin(compound::answer(server, relay, record)),
    }
}

/// Whether a record is an NFSv4 call with an RPCSEC_GSS credential.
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
        // Kerberos needs only one token, so there is never a context to continue.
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
    // RFC 2203 §5.3.3.1 requires dropping the call, and RFC 8881 §2.9.2 then requires closing the connection.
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
        // Piped data cannot be wrapped, so such a call never produces it.
        Outcome::Piped(..) => Outcome::Close,
        other => other,
    }
}

/// Verifies the header's MIC. The header ends with a credential body of length `body`.
fn has_signed(peer: &Peer, record: &Bytes, body: usize) -> bool {
    let end = BEFORE_CREDENTIAL + body.next_multiple_of(4);
    let mut verifier = Reader::new(record.slice(end..));
    let is_gss = verifier.u32() == Ok(AuthFlavor::RPCSEC_GSS.0);
    is_gss && verifier.opaque(AUTH_BODY_MAX).is_ok_and(|signature| peer.has_signed(&record[..end], &signature))
}

/// Handles RPCSEC_GSS_INIT.
async fn begin(server: &Server, kerberos: &Kerberos, call: Call, address: IpAddr) -> Encoded {
    let (xid, mut arguments) = (call.header.xid, call.arguments);
    let Ok(token) = Opaque::<GSS_TOKEN_MAX>::decode(&mut arguments) else {
        return ReplyHeader::Accepted(AcceptStatus::GarbageArguments).alone(xid);
    };
    let begun = kerberos.accept(address, token.into_bytes()).await.and_then(|(handle, peer, token)| {
        let proof = peer.sign(&WINDOW.to_be_bytes())?;
        tracing::debug!(
            %address,
            principal = %String::from_utf8_lossy(&peer.principal),
            local = ?peer.local,
            "GSS context established"
        );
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
            tracing::warn!(%address, %error, "client's Kerberos ticket rejected");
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

/// Encodes a reply up to its status, with the server's MIC as the verifier if there is a context.
fn head(xid: u32, proof: Option<&[u8]>) -> Writer {
    let mut writer = Writer::with_capacity(256);
    writer.u32(xid);
    MessageType::Reply.encode(&mut writer);
    writer.u32(0);
    writer.u32(if proof.is_some() { AuthFlavor::RPCSEC_GSS } else { AuthFlavor::NONE }.0);
    writer.opaque(proof.unwrap_or_default());
    writer
}

/// Resolves a principal's local user. `None` means anonymous.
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
            // Falling back to the anonymous user would create files with the wrong owner.
            Known::Unsaid if began.elapsed() > PATIENCE => return Err(()),
            Known::Unsaid => tokio::time::sleep(LOOK).await,
        }
    }
}

/// The RPCSEC_GSS state of one call.
struct Frame {
    xid: u32,
    /// The MIC of the sequence number.
    proof: Bytes,
    service: GssService,
    sequence: u32,
}

impl Frame {
    /// A reply without results.
    fn plain(&self, status: AcceptStatus) -> Encoded {
        self.headed(ReplyHeader::Accepted(status).alone(self.xid))
    }

    /// Replaces the verifier of a plain reply with the MIC.
    fn headed(&self, reply: Encoded) -> Encoded {
        reply.behind(head(self.xid, Some(&self.proof)).finish(), BEFORE_STATUS)
    }

    /// Verifies or decrypts the arguments.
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
        // A sequence number that differs from the header's means that the arguments belong to another call.
        if reader.u32().map_err(garbage)? == self.sequence {
            Ok(reader.rest())
        } else {
            Err(garbage(XdrError::Truncated))
        }
    }

    /// Protects a reply according to the call's service.
    ///
    /// # Errors
    ///
    /// The GSS library fails.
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
