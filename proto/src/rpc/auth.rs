//! RPC credentials, including AUTH_NONE and AUTH_SYS (RFC 5531 §8.2, appendix A).

use bytes::Bytes;

use super::RelayedIdentity;
use crate::{
    limits::{AUTH_BODY_MAX, AUTH_SYS_GROUPS_MAX},
    xdr::{List, Opaque, Reader, Writer, Xdr, XdrError, xdr_struct},
};

/// An authentication flavour number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthFlavor(pub u32);

impl AuthFlavor {
    pub const NONE: Self = Self(0);
    /// AUTH_SYS: uid, gid and groups as asserted by the client.
    pub const SYS: Self = Self(1);
    /// RPCSEC_GSS, used for Kerberos.
    pub const RPCSEC_GSS: Self = Self(6);
    /// AUTH_TLS: probes whether the server supports TLS (RFC 9289 §4.1).
    pub const TLS: Self = Self(7);
    /// A private flavour that carries a [`Vouched`] identity between the nodes of a cluster.
    pub const VOUCHED: Self = Self(0x2f62_7901);
}

xdr_struct! {
    /// The body of AUTH_SYS.
    pub struct AuthSys {
        /// Arbitrary; Linux sends its boot time.
        stamp: u32,
        /// The client's host name.
        machine_name: Opaque<255>,
        /// User id.
        uid: u32,
        /// Group id.
        gid: u32,
        groups: List<u32, AUTH_SYS_GROUPS_MAX>,
    }
}

/// A call's credential, decoded if its flavour is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    None,
    Sys(AuthSys),
    /// An identity that another node has authenticated.
    Vouched(RelayedIdentity),
    /// Any other flavour, with its undecoded body.
    Other(AuthFlavor, Bytes),
}

impl Credential {
    /// Flavour number on the wire.
    pub fn flavor(&self) -> AuthFlavor {
        match self {
            Self::None => AuthFlavor::NONE,
            Self::Sys(_) => AuthFlavor::SYS,
            Self::Vouched(_) => AuthFlavor::VOUCHED,
            Self::Other(flavor, _) => *flavor,
        }
    }

    /// Returns the uid, gid and groups, if the credential identifies a user.
    pub fn user(&self) -> Option<(u32, u32, &[u32])> {
        match self {
            Self::Sys(sys) => Some((sys.uid, sys.gid, &sys.groups)),
            Self::Vouched(identity) => identity.user.as_ref().map(|user| (user.uid, user.gid, &*user.groups)),
            Self::None | Self::Other(..) => None,
        }
    }
}

impl Xdr for Credential {
    fn encode(&self, writer: &mut Writer) {
        writer.u32(self.flavor().0);
        match self {
            Self::None => writer.opaque(&[]),
            Self::Sys(sys) => writer.opaque(&sys.to_bytes()),
            Self::Vouched(identity) => writer.opaque(&identity.to_bytes()),
            Self::Other(_, body) => writer.opaque(body),
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let flavor = AuthFlavor(reader.u32()?);
        let body =
            reader.opaque(if flavor == AuthFlavor::VOUCHED { RelayedIdentity::BYTES_MAX } else { AUTH_BODY_MAX })?;
        match flavor {
            AuthFlavor::VOUCHED => RelayedIdentity::from_bytes(body).map(Self::Vouched),
            AuthFlavor::NONE => Ok(Self::None),
            AuthFlavor::SYS => AuthSys::from_bytes(body).map(Self::Sys),
            _ => Ok(Self::Other(flavor, body)),
        }
    }
}
