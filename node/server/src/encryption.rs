//! TLS for client connections: the server's configuration and the identity of clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::state::NodeId;
use forebay_proto::limits::OPAQUE_LIMIT;
use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use rustls::{
    ClientConfig, ServerConfig,
    pki_types::{CertificateDer, ServerName},
};
use webpki::EndEntityCert;

/// Maximum number of names taken from a client certificate.
const NAMES_MAX: usize = 64;
/// How many mismatched server names are recorded, and for how long.
const WRONG_NAMES_MAX: usize = 16;
const WRONG_NAME_TTL: Duration = Duration::from_secs(86_400);

/// The identity of a TLS client: the names in its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsIdentity {
    names: Arc<[String]>,
    suffix: Arc<str>,
}

impl TlsIdentity {
    /// `names` is empty if the client presented no certificate.
    pub fn new(names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let names: BTreeSet<String> = names.into_iter().map(|name| name.as_ref().to_ascii_lowercase()).collect();
        let names: Arc<[String]> = names.into_iter().collect();
        let list = names.iter().map(|name| format!(" {name}")).collect::<String>();
        let list = if list.len() <= SUFFIX_MAX { list } else { format!(" {}", hex_digest(list.as_bytes())) };
        Self { names, suffix: format!("{SUFFIX_ENCRYPTED}{list})").into() }
    }

    /// Extracts the names from a verified certificate chain.
    pub(crate) fn from_chain(chain: &[CertificateDer<'_>]) -> Self {
        let certificate = chain.first().and_then(|first| EndEntityCert::try_from(first).ok());
        Self::new(certificate.iter().flat_map(|certificate| certificate.valid_dns_names()).take(NAMES_MAX))
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether a name matches `pattern`. The wildcard in `*.farm.example` matches exactly one label.
    pub(crate) fn matches_name(&self, pattern: &str) -> bool {
        let matches = |name: &String| match pattern.strip_prefix("*.") {
            Some(domain) => name.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
            None => name.eq_ignore_ascii_case(pattern),
        };
        self.names.iter().any(matches)
    }
}

/// Start of the suffix that is appended to the client owner of a TLS client.
const SUFFIX_ENCRYPTED: &str = " (encrypted";
const SUFFIX_CLEAR: &str = " (in the clear)";
/// A longer list of names is replaced by its digest in the suffix.
const SUFFIX_MAX: usize = 256;

fn hex_digest(text: &[u8]) -> String {
    digest(&SHA256, text).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the offset of the TLS suffix in a client owner, if it has one.
fn suffix_offset(name: &[u8]) -> Option<usize> {
    let starts_suffix = |at: &usize| name[*at..].starts_with(SUFFIX_ENCRYPTED.as_bytes());
    (0..name.len()).rev().find(starts_suffix).filter(|_| !name.ends_with(SUFFIX_CLEAR.as_bytes()))
}

/// Appends the connection's TLS identity to an owner string. If two mounts got the same names, Linux would treat them
/// as one client and use the first mount's connection for both, sending data unencrypted that should be encrypted.
pub(crate) fn qualify_owner(owner: &[u8], tls: Option<&TlsIdentity>) -> Vec<u8> {
    let suffix = match tls {
        Some(tls) => &*tls.suffix,
        // An unencrypted client must not be able to imitate the suffix.
        None if owner.windows(SUFFIX_ENCRYPTED.len()).any(|part| part == SUFFIX_ENCRYPTED.as_bytes()) => SUFFIX_CLEAR,
        None => return owner.to_vec(),
    };
    let fits = owner.len() + suffix.len() <= OPAQUE_LIMIT;
    let owner = if fits { owner } else { &hex_digest(owner).into_bytes() };
    [owner, suffix.as_bytes()].concat()
}

/// Returns the TLS suffix of a client owner. See [`suffix_matches`].
pub(crate) fn owner_suffix(name: &[u8]) -> Option<Box<[u8]>> {
    suffix_offset(name).map(|at| name[at..].into())
}

/// Whether a connection's TLS identity matches a client's suffix. The check is needed because session IDs are
/// guessable.
pub(crate) fn suffix_matches(suffix: Option<&[u8]>, tls: Option<&TlsIdentity>) -> bool {
    suffix == tls.map(|tls| tls.suffix.as_bytes())
}

/// Server names that clients requested and that this node's certificate lacks. Such clients reject the node.
#[derive(Debug, Default)]
pub struct WrongNames(Mutex<BTreeMap<String, Instant>>);

impl WrongNames {
    pub fn add(&self, name: &str) {
        let mut names = self.0.lock();
        names.insert(name.to_owned(), Instant::now());
        // Any peer can request any name, so the table is bounded.
        if names.len() > WRONG_NAMES_MAX {
            let oldest = names.iter().min_by_key(|(_, requested_at)| **requested_at).map(|(name, _)| name.clone());
            oldest.map(|name| names.remove(&name));
        }
    }

    /// Returns the recently requested names for which `is_wrong` still holds.
    pub fn recent(&self, is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
        let mut names = self.0.lock();
        names.retain(|name, requested_at| requested_at.elapsed() < WRONG_NAME_TTL && is_wrong(name));
        names.keys().cloned().collect()
    }
}

/// A node's TLS configuration for clients.
#[derive(Debug)]
pub struct Encryption {
    /// Unencrypted calls are refused.
    pub is_required: bool,
    pub wrong_names: Arc<WrongNames>,
    /// `None` while the node's certificate files are unusable, which makes TLS unavailable.
    config: RwLock<Option<Arc<ServerConfig>>>,
}

impl Encryption {
    pub fn new(config: Option<Arc<ServerConfig>>, is_required: bool, wrong_names: Arc<WrongNames>) -> Self {
        Self { is_required, wrong_names, config: RwLock::new(config) }
    }

    /// Replaces the configuration for new connections. Existing ones are unaffected.
    pub fn renew(&self, config: Arc<ServerConfig>) {
        *self.config.write() = Some(config);
    }

    pub fn config(&self) -> Option<Arc<ServerConfig>> {
        self.config.read().clone()
    }
}

/// The TLS configuration of relay links between nodes.
pub struct Links {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
    /// Returns the name in a node's certificate.
    pub name: Box<dyn Fn(NodeId) -> ServerName<'static> + Send + Sync>,
}

impl std::fmt::Debug for Links {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Links").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_owner_names_differ_by_tls_identity() {
        let many: Vec<String> = (0..64).map(|number| format!("machine-{number}.farm.example")).collect();
        let none: [&str; 0] = [];
        let kinds = [
            None,
            Some(TlsIdentity::new(none)),
            Some(TlsIdentity::new(["a.farm"])),
            Some(TlsIdentity::new(["b.farm"])),
            Some(TlsIdentity::new(["b.farm", "A.farm", "a.farm"])),
            Some(TlsIdentity::new(&many)),
        ];
        let mut seen = std::collections::BTreeSet::new();
        let long = "x".repeat(OPAQUE_LIMIT);
        let suffixed = format!("{long} (encrypted)").split_off(12);
        for owner in
            ["Linux", "Linux (encrypted)", "Linux (encrypted a.farm)", "Linux (in the clear)", &long, &suffixed]
        {
            for (number, kind) in kinds.iter().enumerate() {
                let name = qualify_owner(owner.as_bytes(), kind.as_ref());
                assert!(name.len() <= OPAQUE_LIMIT);
                let suffix = owner_suffix(&name);
                for (other, tls) in kinds.iter().enumerate() {
                    assert_eq!(
                        suffix_matches(suffix.as_deref(), tls.as_ref()),
                        number == other,
                        "{owner}: {number}, {other}"
                    );
                }
                assert!(seen.insert(name), "{owner}, {kind:?}");
            }
        }
        assert_eq!(qualify_owner(b"Linux", None), b"Linux");
        assert_eq!(qualify_owner(b"Linux", kinds[4].as_ref()), b"Linux (encrypted a.farm b.farm)");
    }
}
