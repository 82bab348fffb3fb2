//! Authentication by the join token.
//!
//! The token is never sent. An HMAC covers the sender's side, the cluster name and the TLS channel binding, so it can
//! be neither reflected to its sender nor replayed on another connection.

use bytes::Bytes;
use ring::hmac;

use super::messages::{JoinEnvelope, JoinRequest, Mac};
use crate::{codec::encode, transport::BINDING_BYTES};

/// The HMAC key derived from the join token, and the cluster name. Both must match on the two sides.
#[derive(Clone)]
pub struct TokenKey {
    key: hmac::Key,
    pub(super) name: String,
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenKey").field("name", &self.name).finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Creates the key for the cluster called `name`.
    pub fn new(token: &[u8], name: &str) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, token), name: name.to_owned() }
    }

    /// Encodes an authenticated `Hello` request for the connection with this channel binding.
    pub fn hello(&self, binding: &[u8; BINDING_BYTES]) -> Bytes {
        encode(&JoinEnvelope { mac: self.mac("stranger", binding), request: JoinRequest::Hello })
    }

    fn message(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Vec<u8> {
        [b"forebay enter v1 ", side.as_bytes(), &[0], self.name.as_bytes(), &[0], binding].concat()
    }

    pub(super) fn mac(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Mac {
        let tag = hmac::sign(&self.key, &self.message(side, binding));
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    pub(super) fn verify(&self, side: &str, binding: &[u8; BINDING_BYTES], mac: &Mac) -> bool {
        hmac::verify(&self.key, &self.message(side, binding), mac).is_ok()
    }
}
