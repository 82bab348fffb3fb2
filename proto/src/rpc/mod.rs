//! ONC RPC version 2 (RFC 5531): record marking, call and reply headers, AUTH_NONE, AUTH_SYS and RPCSEC_GSS.

mod auth;
mod gss;
mod message;
mod record;

pub use auth::{AuthFlavor, AuthSys, Credential};
pub use gss::{GSS_SEQUENCE_MAX, GssCredential, GssInitResult, GssProcedure, GssService, GssUser, RelayedIdentity};
pub use message::{
    AcceptStatus, AuthStatus, Call, CallHeader, MessageType, Reply, ReplyHeader, RpcError, STARTTLS, starttls_reply,
};
pub use record::{RecordError, RecordReader, marker};

/// The only supported RPC version.
pub(crate) const RPC_VERSION: u32 = 2;
