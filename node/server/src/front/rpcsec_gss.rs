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
        GssInitResult, GssProcedure, GssService, GssUser, MessageType, RelayedIdentity, ReplyHeader,
    },
    xdr::{Encoded, List, Opaque, Reader, Writer, Xdr, XdrError},
};
use futures_util::future::BoxFuture;

use super::{
    compound::{self, ReceivedCall},
    outcome::Outcome,
    relay::Relay,
};
use crate::{
    kerberos::{Kerberos, Peer, WINDOW},
    server::Server,
    users::{UserKey, UserLookup},
};

/// The offsets of the credential's body in a call, and of the status in a reply without a verifier.
const CREDENTIAL_OFFSET: usize = 32;
const STATUS_OFFSET: usize = 20;
/// The `accept_stat` value `SUCCESS`.
const SUCCESS: u32 = 0;
/// `GSS_S_FAILURE` (RFC 2744 §3.9.1).
const FAILURE: u32 = 13 << 16;
/// How long a call waits for the name service to resolve its user, and the polling interval.
const USER_TIMEOUT: Duration = Duration::from_secs(20);
const USER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Handles a record of any flavour. The future is boxed at once, because it is large and each caller would copy it.
pub fn handle<'a>(server: &'a Arc<Server>, relay: &'a Relay, record: Bytes) -> BoxFuture<'a, Outcome> {
    match server.kerberos() {
        Some(kerberos) if is_gss_call(&record) && !relay.is_relayed() => {
            Box::pin(handle_gss(server, relay, kerberos, record))
        }
        _ => compound::begin(server, relay, record),
    }
}

/// Whether a record is an NFSv4 call with an RPCSEC_GSS credential.
fn is_gss_call(record: &[u8]) -> bool {
    let word = |at: usize| record.get(at..at + 4).and_then(|word| Some(u32::from_be_bytes(*word.first_chunk()?)));
    word(24) == Some(AuthFlavor::RPCSEC_GSS.0) && (word(12), word(16)) == (Some(PROGRAM), Some(VERSION))
}

async fn handle_gss(server: &Arc<Server>, relay: &Relay, kerberos: &Kerberos, record: Bytes) -> Outcome {
    let Ok(call) = Call::decode(Reader::new(record.clone())) else {
        return compound::handle(server, relay, record).await;
    };
    let refuse = |status| Outcome::Reply(ReplyHeader::AuthError(status).without_results(call.header.xid));
    let Credential::Other(_, body) = &call.header.credential else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    let Ok(credential) = GssCredential::from_bytes(body.clone()) else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    let address = relay.sender().address;
    match credential.procedure {
        GssProcedure::Init if call.header.procedure == PROC_NULL => {
            return Outcome::Reply(init_context(server, kerberos, call, address).await);
        }
        // Kerberos needs only one token, so there is never a context to continue.
        GssProcedure::Init | GssProcedure::ContinueInit => return refuse(AuthStatus::GSS_CREDENTIAL),
        GssProcedure::Data | GssProcedure::Destroy => {}
    }
    let Some(peer) = kerberos.find(&credential.handle, address).await else {
        return refuse(AuthStatus::GSS_CREDENTIAL);
    };
    if !verify_header(&peer, &record, body.len()) {
        return refuse(AuthStatus::GSS_CREDENTIAL);
    }
    if credential.sequence > GSS_SEQUENCE_MAX {
        return refuse(AuthStatus::GSS_CONTEXT);
    }
    let Some(service) = credential.service() else { return refuse(AuthStatus::BAD_CREDENTIAL) };
    // RFC 2203 §5.3.3.1 requires dropping the call, and RFC 8881 §2.9.2 then requires closing the connection.
    if !peer.accept_sequence(credential.sequence) {
        return Outcome::Close;
    }
    let Ok(mic) = peer.sign(&credential.sequence.to_be_bytes()) else { return refuse(AuthStatus::GSS_CONTEXT) };
    let gss = GssCall { xid: call.header.xid, mic, service, sequence: credential.sequence };
    if credential.procedure == GssProcedure::Destroy {
        kerberos.remove(&credential.handle);
        return Outcome::Reply(gss.plain(AcceptStatus::Success));
    }
    let Ok(arguments) = gss.unwrap(&peer, call.arguments.rest()).await else {
        return Outcome::Reply(gss.plain(AcceptStatus::GarbageArguments));
    };
    let Ok(user) = resolve_user(server, peer.local.as_ref()).await else { return refuse(AuthStatus::GSS_CREDENTIAL) };
    let vouched = RelayedIdentity { service, principal: peer.principal.clone(), user };
    let header = CallHeader { credential: Credential::Vouched(vouched), ..call.header };
    let length = CREDENTIAL_OFFSET + arguments.len();
    let call = Call { header, arguments: Reader::new(arguments) };
    match compound::run(server, relay, ReceivedCall { call, whole: None, length }).await {
        Outcome::Reply(reply) => gss.wrap(&peer, reply).await.map_or(Outcome::Close, Outcome::Reply),
        Outcome::WrongVersion(reply, version) => {
            let wrapped = gss.wrap(&peer, reply).await;
            wrapped.map_or(Outcome::Close, |reply| Outcome::WrongVersion(reply, version))
        }
        // Piped data cannot be wrapped, so such a call never produces it.
        Outcome::Piped(..) => Outcome::Close,
        other => other,
    }
}

/// Verifies the header's MIC. The header ends with a credential body of length `body`.
fn verify_header(peer: &Peer, record: &Bytes, body: usize) -> bool {
    let end = CREDENTIAL_OFFSET + body.next_multiple_of(4);
    let mut verifier = Reader::new(record.slice(end..));
    let is_gss = verifier.u32() == Ok(AuthFlavor::RPCSEC_GSS.0);
    is_gss && verifier.opaque(AUTH_BODY_MAX).is_ok_and(|signature| peer.verify(&record[..end], &signature))
}

/// Handles RPCSEC_GSS_INIT.
async fn init_context(server: &Server, kerberos: &Kerberos, call: Call, address: IpAddr) -> Encoded {
    let (xid, mut arguments) = (call.header.xid, call.arguments);
    let Ok(token) = Opaque::<GSS_TOKEN_MAX>::decode(&mut arguments) else {
        return ReplyHeader::Accepted(AcceptStatus::GarbageArguments).without_results(xid);
    };
    let accepted = kerberos.accept(address, token.into_bytes()).await.and_then(|(handle, peer, token)| {
        let mic = peer.sign(&WINDOW.to_be_bytes())?;
        tracing::debug!(
            %address,
            principal = %String::from_utf8_lossy(&peer.principal),
            local = ?peer.local,
            "GSS context established"
        );
        Ok((mic, handle, token))
    });
    let (mut writer, result) = match accepted {
        Ok((mic, handle, token)) => {
            let (handle, token) = (Opaque::new(handle.to_vec()), Opaque::new(token));
            let (handle, token) = (handle.unwrap_or_default(), token.unwrap_or_default());
            (reply_header(xid, Some(&mic)), GssInitResult { handle, major: 0, minor: 0, window: WINDOW, token })
        }
        Err(error) => {
            server.metrics.refused_tickets.increment(1);
            tracing::warn!(%address, %error, "client's Kerberos ticket rejected");
            let (major, minor) = match error {
                GssError::Refused { major, minor, .. } => (major, minor),
                GssError::Missing(_) => (FAILURE, 0),
            };
            let (handle, token) = (Opaque::default(), Opaque::default());
            (reply_header(xid, None), GssInitResult { handle, major, minor, window: 0, token })
        }
    };
    writer.u32(SUCCESS);
    result.encode(&mut writer);
    writer.finish()
}

/// Encodes a reply up to its status, with the server's MIC as the verifier if there is a context.
fn reply_header(xid: u32, mic: Option<&[u8]>) -> Writer {
    let mut writer = Writer::with_capacity(256);
    writer.u32(xid);
    MessageType::Reply.encode(&mut writer);
    writer.u32(0);
    writer.u32(if mic.is_some() { AuthFlavor::RPCSEC_GSS } else { AuthFlavor::NONE }.0);
    writer.opaque(mic.unwrap_or_default());
    writer
}

/// Resolves a principal's local user. `None` means anonymous.
async fn resolve_user(server: &Server, key: Option<&UserKey>) -> Result<Option<GssUser>, ()> {
    let Some(key) = key else { return Ok(None) };
    let began = Instant::now();
    loop {
        let lookup = match server.users.cached(key) {
            Some(lookup) => lookup,
            None => server.users.find(key).await,
        };
        match lookup {
            UserLookup::Is(user) => {
                let groups = List::new(user.groups.to_vec()).unwrap_or_default();
                return Ok(Some(GssUser { uid: user.uid, gid: user.gid, groups }));
            }
            UserLookup::Nobody => return Ok(None),
            // Falling back to the anonymous user would create files with the wrong owner.
            UserLookup::Unsaid if began.elapsed() > USER_TIMEOUT => return Err(()),
            UserLookup::Unsaid => tokio::time::sleep(USER_POLL_INTERVAL).await,
        }
    }
}

/// The RPCSEC_GSS state of one call.
struct GssCall {
    xid: u32,
    /// The MIC of the sequence number.
    mic: Bytes,
    service: GssService,
    sequence: u32,
}

impl GssCall {
    /// A reply without results.
    fn plain(&self, status: AcceptStatus) -> Encoded {
        self.with_mic(ReplyHeader::Accepted(status).without_results(self.xid))
    }

    /// Replaces the verifier of a plain reply with the MIC.
    fn with_mic(&self, reply: Encoded) -> Encoded {
        reply.replace_prefix(reply_header(self.xid, Some(&self.mic)).finish(), STATUS_OFFSET)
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
            reply.segments().first().map(|first| first.slice(..first.len().min(STATUS_OFFSET + 4))).unwrap_or_default();
        let word = |at: usize| start.get(at..at + 4);
        if word(8) != Some(&[0; 4]) {
            return Ok(reply);
        }
        if self.service == GssService::None || word(STATUS_OFFSET) != Some(&[0; 4]) {
            return Ok(self.with_mic(reply));
        }
        let mut message = BytesMut::with_capacity(reply.len());
        message.put_u32(self.sequence);
        let mut to_skip = STATUS_OFFSET + 4;
        for segment in reply.segments() {
            let skipped = to_skip.min(segment.len());
            to_skip -= skipped;
            message.extend_from_slice(&segment[skipped..]);
        }
        let message = message.freeze();
        let mut writer = reply_header(self.xid, Some(&self.mic));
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
