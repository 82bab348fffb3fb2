//! Authorises admin requests that act on the node, by their headers. Read-only requests are open to anyone who can
//! reach the port, unless [`super::privacy`] refuses them.
//!
//! Invariants:
//!
//! - Cross-site requests are impossible: each request needs a header that neither a form nor another site's script can
//!   send.
//! - Without a token, no web page can act, and any other caller can. With a token, only callers that present it can,
//!   including this node's own page.
//! - The duration of the comparison reveals nothing about the token.

use std::{fmt, sync::Arc};

use axum::http::{HeaderMap, StatusCode, header};
use forebay_cluster::options::Token;
use forebay_config::{ADMIN_TOKEN_VARIABLE, AdminReads};
use ring::{hmac, rand::SystemRandom};

use super::cache::{HEADER, Refusal};

const SCHEME: &str = "Bearer ";

/// The admin port's authorisation policy.
#[derive(Clone, Default)]
pub struct Access(Option<Arc<Secret>>, AdminReads);

/// An HMAC of the token under a random key, so that a comparison does not reveal how much of a guess is correct.
struct Secret {
    key: hmac::Key,
    mac: hmac::Tag,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("takes_token", &self.takes_token()).finish()
    }
}

impl Access {
    /// Creates a policy that requires `token`, if one is given.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn new(token: Option<&Token>) -> Result<Self, ring::error::Unspecified> {
        let Some(token) = token else { return Ok(Self::default()) };
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())?;
        let mac = hmac::sign(&key, token.0.as_bytes());
        Ok(Self(Some(Arc::new(Secret { key, mac })), AdminReads::default()))
    }

    pub fn with_reads(self, reads: AdminReads) -> Self {
        Self(self.0, reads)
    }

    pub(super) fn reads(&self) -> AdminReads {
        self.1
    }

    /// Whether a token is required.
    pub fn takes_token(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn has_private_reads(&self) -> bool {
        self.1 == AdminReads::Token
    }

    /// Authorises an admin action. Requires `X-Forebay: 1`, and the bearer token if one is configured. A request with
    /// an `Origin` header is accepted only with a token and from the same origin, which prevents CSRF.
    pub(super) fn authorize(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let has_header = headers.get(HEADER).is_some_and(|value| value == "1");
        let origin = headers.get(header::ORIGIN);
        let Some(verdict) = self.check_token(headers) else {
            if has_header && origin.is_none() {
                return Ok(());
            }
            return refuse(
                StatusCode::FORBIDDEN,
                "admin actions require the header `X-Forebay: 1`; web pages are refused without an admin token",
            );
        };
        if !has_header || (origin.is_some() && !is_same_origin(headers)) {
            return refuse(
                StatusCode::FORBIDDEN,
                "admin actions require the header `X-Forebay: 1`; web pages other than this node's are refused",
            );
        }
        verdict
    }

    /// Checks the bearer token. `None` if the node has none.
    pub(super) fn check_token(&self, headers: &HeaderMap) -> Option<Result<(), Refusal>> {
        let secret = self.0.as_ref()?;
        let bearer = headers.get(header::AUTHORIZATION).map(|value| value.as_bytes().strip_prefix(SCHEME.as_bytes()));
        Some(match bearer {
            Some(Some(token)) if hmac::verify(&secret.key, token, secret.mac.as_ref()).is_ok() => Ok(()),
            None => refuse(
                StatusCode::UNAUTHORIZED,
                &format!("admin token required: use --admin-token-file FILE or set {ADMIN_TOKEN_VARIABLE}"),
            ),
            Some(_) => refuse(StatusCode::UNAUTHORIZED, "wrong admin token"),
        })
    }

    /// As [`Access::authorize`], but without a token only callers on this machine may act.
    pub(super) fn authorize_strictly(&self, headers: &HeaderMap, caller: std::net::SocketAddr) -> Result<(), Refusal> {
        self.authorize(headers)?;
        if self.takes_token() || caller.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        refuse(
            StatusCode::FORBIDDEN,
            "this action needs an admin token (--admin-token-file), or a connection over loopback",
        )
    }
}

fn refuse(code: StatusCode, reason: &str) -> Result<(), Refusal> {
    Err(Refusal(code, reason.into()))
}

/// Whether the request is same-origin.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(header::ORIGIN).and_then(|origin| origin.split_once("://")).map(|(_, authority)| authority);
    origin.zip(text(header::HOST)).is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_are_authorised_by_header_origin_and_token() {
        let open = Access::default();
        let closed = Access::new(Some(&Token("0123456789abcdef".into()))).unwrap();
        let [marker, host] = [(HEADER, "1"), ("host", "10.0.0.1:9049")];
        let [own, foreign, null] =
            ["http://10.0.0.1:9049", "http://evil.example", "null"].map(|origin| ("origin", origin));
        let [right, wrong, short, basic] =
            ["Bearer 0123456789abcdef", "Bearer 0123456789abcdeg", "Bearer 0123456789abcde", "Basic 0123456789abcdef"]
                .map(|value| ("authorization", value));
        type Headers<'a> = &'a [(&'static str, &'static str)];
        let table: &[(Headers<'_>, u16, u16)] = &[
            (&[host, marker], 200, 401),
            (&[host], 403, 403),
            (&[host, right], 403, 403),
            (&[host, marker, right], 200, 200),
            (&[host, marker, wrong], 200, 401),
            (&[host, marker, short], 200, 401),
            (&[host, marker, basic], 200, 401),
            (&[host, marker, own], 403, 401),
            (&[host, marker, own, right], 403, 200),
            (&[host, marker, foreign, right], 403, 403),
            (&[host, marker, null, right], 403, 403),
            (&[marker, own, right], 403, 403),
        ];
        for (number, (sent, without, with)) in table.iter().enumerate() {
            let mut headers = HeaderMap::new();
            sent.iter().for_each(|(name, value)| drop(headers.insert(*name, value.parse().unwrap())));
            let code = |access: &Access| access.authorize(&headers).map_or_else(|refusal| refusal.0.as_u16(), |()| 200);
            assert_eq!((code(&open), code(&closed)), (*without, *with), "row {number}");
        }
        assert!(!format!("{closed:?}").contains("0123"));
    }
}
