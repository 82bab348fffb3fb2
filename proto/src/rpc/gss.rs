//! RPCSEC_GSS (RFC 2203) messages, and the credential with which a node relays an authenticated identity to a peer.

use crate::{
    limits::{GSS_GROUPS_MAX, GSS_HANDLE_MAX, GSS_TOKEN_MAX, OPAQUE_LIMIT},
    xdr::{List, Opaque, Reader, Writer, Xdr, XdrError, xdr_enum, xdr_struct},
};

/// The only version that clients use. Version 2 (RFC 5403) adds channel bindings.
const VERSION: u32 = 1;

/// The limit on sequence numbers (RFC 2203 §5.3.3.1). A client that reaches it creates a new context.
pub const GSS_SEQUENCE_MAX: u32 = 0x8000_0000;

xdr_enum! {
    /// `rpc_gss_proc_t`.
    pub enum GssProcedure { Data = 0, Init = 1, ContinueInit = 2, Destroy = 3 }
}

xdr_enum! {
    /// `rpc_gss_service_t`: the protection applied to arguments and results.
    #[derive(PartialOrd, Ord)]
    pub enum GssService {
        /// No protection: only the header is authenticated.
        None = 1,
        /// Arguments and results carry a checksum.
        Integrity = 2,
        /// Arguments and results are also encrypted.
        Privacy = 3,
    }
}

/// The body of an RPCSEC_GSS credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GssCredential {
    pub procedure: GssProcedure,
    pub sequence: u32,
    /// A [`GssService`] number. It may have any value during context creation.
    pub service: u32,
    /// The context handle that the server assigned.
    pub handle: Opaque<GSS_HANDLE_MAX>,
}

impl GssCredential {
    /// Returns the service, or `None` if the number is invalid.
    pub fn service(&self) -> Option<GssService> {
        [GssService::None, GssService::Integrity, GssService::Privacy]
            .into_iter()
            .find(|service| *service as u32 == self.service)
    }
}

impl Xdr for GssCredential {
    fn encode(&self, writer: &mut Writer) {
        writer.u32(VERSION);
        self.procedure.encode(writer);
        writer.u32(self.sequence);
        writer.u32(self.service);
        self.handle.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        match reader.u32()? {
            VERSION => {}
            value => return Err(XdrError::BadValue { name: "RPCSEC_GSS version", value }),
        }
        let (procedure, sequence, service) = (Xdr::decode(reader)?, reader.u32()?, reader.u32()?);
        Ok(Self { procedure, sequence, service, handle: Xdr::decode(reader)? })
    }
}

xdr_struct! {
    /// `rpc_gss_init_res`.
    pub struct GssInitResult {
        handle: Opaque<GSS_HANDLE_MAX>,
        /// The GSS-API major status, followed by the minor status.
        major: u32,
        minor: u32,
        /// The size of the sequence window, which limits the calls in flight.
        window: u32,
        token: Opaque<GSS_TOKEN_MAX>,
    }
}

xdr_struct! {
    /// A user as resolved by the machine's name service.
    pub struct GssUser { uid: u32, gid: u32, groups: List<u32, GSS_GROUPS_MAX> }
}

xdr_struct! {
    /// An identity that one node has authenticated and relays to a peer. It must not be trusted from a client.
    pub struct RelayedIdentity {
        service: GssService,
        /// The Kerberos principal, such as `ann@FARM.EXAMPLE`.
        principal: Opaque<OPAQUE_LIMIT>,
        /// `None` if the principal maps to no local user.
        user: Option<GssUser>,
    }
}

impl RelayedIdentity {
    /// Maximum encoded size.
    pub(super) const BYTES_MAX: usize = 4 * (7 + GSS_GROUPS_MAX) + OPAQUE_LIMIT;
}
