//! Node identity: the cluster's certificate authority (CA), node certificates and TLS configurations.
//!
//! Storing keys and admitting nodes are the job of [`crate::join`].
//!
//! Invariants:
//!
//! * Only the cluster's CA is trusted. Without a certificate from it, a peer can reach only the join endpoint.
//! * A certificate names one node of one cluster. A peer that claims another node ID is rejected.
//! * Only TLS 1.3 is used, without session resumption, so every connection is fully authenticated.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use forebay_proto::cluster::{ClusterId, NodeId};
use parking_lot::RwLock;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::{
        ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, VerifierBuilderError,
        WebPkiClientVerifier,
    },
    sign::CertifiedKey,
    version::TLS13,
};

/// The ALPN name of the chunk protocol. It prevents cross-protocol use of the certificates.
const ALPN: &[u8] = b"forebay-peer";
/// The ALPN name of the chunk protocol without encryption after the handshake.
pub(super) const ALPN_CLEAR: &[u8] = b"forebay-peer-clear";
/// The ALPN name for relaying client calls to their home node.
const ALPN_RELAY: &[u8] = b"forebay-link";
/// The ALPN name of HTTP/2, which gRPC uses.
const ALPN_HTTP2: &[u8] = b"h2";
/// Validity period of the CA certificate, chosen to outlast any cluster.
const CA_VALIDITY: Duration = Duration::from_secs(30 * 365 * 86_400);
/// Validity period of a node certificate. Each node renews its own before it expires.
pub(crate) const NODE_VALIDITY: Duration = Duration::from_secs(5 * 365 * 86_400);
/// Certificates are backdated by this much, to allow for clock skew on machines that have just booted.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(86_400);
/// Length of a public key: an uncompressed P-256 point.
const PUBLIC_KEY_BYTES: usize = 65;

/// Why an identity cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A key or certificate cannot be generated or parsed.
    #[error("certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// rustls rejects the key or certificate.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The CA certificate is invalid.
    #[error("invalid cluster CA certificate: {0}")]
    Authority(#[from] VerifierBuilderError),
    /// The certificate names another node or cluster.
    #[error("the certificate does not belong to node {}", .0.0)]
    OtherNode(NodeId),
    /// A joining node sent a malformed public key.
    #[error("malformed public key")]
    PublicKey,
}

/// The cluster's CA, created once at bootstrap. Any holder of its key can admit nodes.
pub struct ClusterAuthority {
    cluster: ClusterId,
    key: KeyPair,
    certificate: CertificateDer<'static>,
}

impl ClusterAuthority {
    /// Generates a key and a self-signed certificate.
    ///
    /// # Errors
    /// The random number generator fails.
    pub fn create(cluster: ClusterId, now: SystemTime) -> Result<Self, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = authority_params(cluster);
        set_validity(&mut params, now, CA_VALIDITY);
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(Self { cluster, key, certificate })
    }

    /// Loads an existing CA from its key and certificate in DER.
    ///
    /// # Errors
    /// The key is invalid.
    pub fn restore(cluster: ClusterId, key: &[u8], certificate: &[u8]) -> Result<Self, IdentityError> {
        Ok(Self { cluster, key: KeyPair::try_from(key)?, certificate: certificate.to_vec().into() })
    }

    /// The CA certificate in DER, which every node needs to verify its peers.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The private key in DER (PKCS#8). Must be kept secret.
    pub fn secret_key(&self) -> Vec<u8> {
        self.key.serialize_der()
    }

    /// Issues a certificate, in DER, for the node with this [`NodeKey::public_key`].
    ///
    /// # Errors
    /// The public key is malformed.
    pub fn issue(&self, node: NodeId, public_key: &[u8], now: SystemTime) -> Result<Vec<u8>, IdentityError> {
        let public_key = PublicKey::new(public_key)?;
        let mut params = CertificateParams::new([node_name(self.cluster, node)])?;
        params.distinguished_name = name(&format!("forebay node {}", node.0));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params, now, NODE_VALIDITY);
        let authority = authority_params(self.cluster);
        let issuer = Issuer::from_params(&authority, &self.key);
        Ok(params.signed_by(&public_key, &issuer)?.der().to_vec())
    }
}

impl fmt::Debug for ClusterAuthority {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClusterAuthority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("forebay cluster {}", cluster_name(cluster)));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, validity: Duration) {
    params.not_before = (now - CLOCK_SKEW_MAX).into();
    params.not_after = (now + validity).into();
}

fn cluster_name(cluster: ClusterId) -> String {
    format!("{:032x}", u128::from_be_bytes(cluster.0))
}

/// The DNS name in a node's certificate. `.internal` is reserved for private use, so the name cannot be registered.
fn node_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{}.{}.forebay.internal", node.0, cluster_name(cluster))
}

fn server_name(cluster: ClusterId, node: NodeId) -> ServerName<'static> {
    ServerName::try_from(node_name(cluster, node)).expect("the node name is a valid DNS name")
}

/// A public key received from a joining node.
struct PublicKey(Vec<u8>);

impl PublicKey {
    fn new(bytes: &[u8]) -> Result<Self, IdentityError> {
        const UNCOMPRESSED: u8 = 4;
        let is_point = bytes.len() == PUBLIC_KEY_BYTES && bytes[0] == UNCOMPRESSED;
        if is_point { Ok(Self(bytes.to_vec())) } else { Err(IdentityError::PublicKey) }
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A node's private key. It never leaves the node.
pub struct NodeKey(KeyPair);

impl fmt::Debug for NodeKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NodeKey").finish_non_exhaustive()
    }
}

impl NodeKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The random number generator fails.
    pub fn create() -> Result<Self, IdentityError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Loads an existing key from DER (PKCS#8).
    ///
    /// # Errors
    /// The key is invalid.
    pub fn restore(key: &[u8]) -> Result<Self, IdentityError> {
        Ok(Self(KeyPair::try_from(key)?))
    }

    /// The public key, for which the CA issues a certificate.
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// The private key in DER. Must be kept secret.
    pub fn secret_key(&self) -> Vec<u8> {
        self.0.serialize_der()
    }
}

/// The certificate that this node presents. Renewal replaces it for all new connections.
pub(super) struct CertificateResolver(RwLock<Arc<CertifiedKey>>);

impl CertificateResolver {
    fn load(certificate: &[u8], key: &NodeKey) -> Result<Arc<CertifiedKey>, IdentityError> {
        let chain = vec![CertificateDer::from(certificate.to_vec())];
        let secret = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.secret_key()));
        Ok(Arc::new(CertifiedKey::from_der(chain, secret, &provider())?))
    }
}

impl fmt::Debug for CertificateResolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CertificateResolver").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }
}

impl ResolvesClientCert for CertificateResolver {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// How connections are authenticated.
#[derive(Clone)]
pub(super) enum Protection {
    /// Mutual TLS.
    Mutual {
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
        /// Like `server`, but also accepts clients without a certificate, so that they can join.
        join_server: Arc<ServerConfig>,
        resolver: Arc<CertificateResolver>,
    },
    /// No TLS and no authentication.
    None,
}

/// This node's cluster ID, node ID and TLS credentials.
#[derive(Clone)]
pub struct PeerIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub(super) protection: Protection,
}

impl fmt::Debug for PeerIdentity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, node, .. } = self;
        formatter.debug_struct("PeerIdentity").field("cluster", cluster).field("node", node).finish_non_exhaustive()
    }
}

impl PeerIdentity {
    /// Creates an identity for mutual TLS from the CA certificate and the node certificate, both in DER.
    ///
    /// # Errors
    /// A certificate is invalid, or the node certificate does not match the key, cluster or node.
    pub fn mutual(
        cluster: ClusterId,
        node: NodeId,
        authority: &[u8],
        certificate: &[u8],
        key: &NodeKey,
    ) -> Result<Self, IdentityError> {
        let provider = Arc::new(provider());
        let mut roots = RootCertStore::empty();
        roots.add(authority.to_vec().into())?;
        let roots = Arc::new(roots);
        let chain = vec![CertificateDer::from(certificate.to_vec())];
        if !is_node(&chain, cluster, node) {
            return Err(IdentityError::OtherNode(node));
        }
        let resolver = Arc::new(CertificateResolver(RwLock::new(CertificateResolver::load(certificate, key)?)));

        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let lenient = verifier.clone().allow_unauthenticated().build()?;
        let verifier = verifier.build()?;
        let mut join_server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(lenient)
            .with_cert_resolver(resolver.clone());
        join_server.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        join_server.session_storage = Arc::new(NoServerSessionStorage {});
        join_server.send_tls13_tickets = 0;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver.clone());
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        // Allows the session keys to be passed to kernel TLS.
        server.enable_secret_extraction = true;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(resolver.clone());
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        client.enable_secret_extraction = true;
        let protection = Protection::Mutual {
            client: Arc::new(client),
            server: Arc::new(server),
            join_server: Arc::new(join_server),
            resolver,
        };
        Ok(Self { cluster, node, protection })
    }

    /// Presents this certificate on new connections, in every clone of this identity.
    ///
    /// # Errors
    /// The certificate names another node or does not match the key.
    pub fn renew(&self, certificate: &[u8], key: &NodeKey) -> Result<(), IdentityError> {
        if !is_node(&[CertificateDer::from(certificate.to_vec())], self.cluster, self.node) {
            return Err(IdentityError::OtherNode(self.node));
        }
        if let Protection::Mutual { resolver, .. } = &self.protection {
            *resolver.0.write() = CertificateResolver::load(certificate, key)?;
        }
        Ok(())
    }

    /// Sends chunks unencrypted after the mutual TLS handshake, if the peer is configured likewise. All other traffic
    /// stays encrypted.
    #[must_use]
    pub fn with_clear_chunks(mut self) -> Self {
        if let Protection::Mutual { client, server, .. } = &mut self.protection {
            let protocols = vec![ALPN_CLEAR.to_vec(), ALPN.to_vec()];
            Arc::make_mut(client).alpn_protocols.clone_from(&protocols);
            Arc::make_mut(server).alpn_protocols = protocols;
        }
        self
    }

    /// Encrypts in user space even where kernel TLS is available.
    #[must_use]
    pub fn without_kernel_tls(mut self) -> Self {
        if let Protection::Mutual { client, server, .. } = &mut self.protection {
            Arc::make_mut(client).enable_secret_extraction = false;
            Arc::make_mut(server).enable_secret_extraction = false;
        }
        self
    }

    pub(crate) fn allows_kernel_tls(&self) -> bool {
        matches!(&self.protection, Protection::Mutual { server, .. } if server.enable_secret_extraction)
    }

    /// Creates an identity without TLS that trusts the node IDs that peers claim. For benchmarks, and for networks that
    /// provide their own security.
    pub fn open(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster, node, protection: Protection::None }
    }

    /// The client and server TLS configurations for control traffic: HTTP/2 over mutual TLS. The server also accepts
    /// clients without a certificate, for the join endpoint.
    ///
    /// # Errors
    /// The identity has no TLS credentials.
    pub fn control(&self) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>), IdentityError> {
        let Protection::Mutual { client, join_server, .. } = &self.protection else {
            return Err(IdentityError::OtherNode(self.node));
        };
        let mut client = ClientConfig::clone(client);
        client.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        Ok((Arc::new(client), join_server.clone()))
    }

    /// The mutual TLS configurations for relaying the calls of clients that use TLS. `None` if the identity has no TLS
    /// credentials.
    pub fn links(&self) -> Option<(Arc<ClientConfig>, Arc<ServerConfig>)> {
        let Protection::Mutual { client, server, .. } = &self.protection else { return None };
        let (mut client, mut server) = (ClientConfig::clone(client), ServerConfig::clone(server));
        client.alpn_protocols = vec![ALPN_RELAY.to_vec()];
        server.alpn_protocols = vec![ALPN_RELAY.to_vec()];
        Some((Arc::new(client), Arc::new(server)))
    }

    /// Whether the certificates of a connection are those of `node`.
    pub(crate) fn is_authenticated(&self, certificates: &[CertificateDer<'static>], node: NodeId) -> bool {
        self.verify_peer(Some(certificates), node)
    }

    /// The name that `node` has in its certificate.
    pub fn server_name(&self, node: NodeId) -> ServerName<'static> {
        self.name_of(node)
    }

    pub(super) fn name_of(&self, node: NodeId) -> ServerName<'static> {
        server_name(self.cluster, node)
    }

    /// Whether a peer with these certificates may be `node`.
    pub(super) fn verify_peer(&self, certificates: Option<&[CertificateDer<'_>]>, node: NodeId) -> bool {
        match self.protection {
            Protection::Mutual { .. } => certificates.is_some_and(|chain| is_node(chain, self.cluster, node)),
            Protection::None => true,
        }
    }
}

fn is_node(chain: &[CertificateDer<'_>], cluster: ClusterId, node: NodeId) -> bool {
    let Some(certificate) = chain.first() else { return false };
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    verify_server_name(&parsed, &server_name(cluster, node)).is_ok()
}

/// The TLS server configuration of a node that has no certificate yet. It uses a throwaway self-signed certificate, and
/// both sides authenticate by the join token.
///
/// # Errors
/// The random number generator fails.
pub(crate) fn unauthenticated_server() -> Result<Arc<ServerConfig>, IdentityError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = CertificateParams::new([UNAUTHENTICATED_NAME.to_owned()])?.self_signed(&key)?;
    let secret = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let mut server = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], secret)?;
    server.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    server.send_tls13_tickets = 0;
    Ok(Arc::new(server))
}

/// The TLS client configuration for a join endpoint. It accepts any certificate: the server authenticates by an HMAC of
/// the join token that is bound to the connection.
///
/// # Errors
/// The crypto provider does not support TLS 1.3.
pub(crate) fn unauthenticated_client() -> Result<Arc<ClientConfig>, IdentityError> {
    let provider = Arc::new(provider());
    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    client.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    client.resumption = Resumption::disabled();
    Ok(Arc::new(client))
}

/// The server name of a node that has no certificate yet.
pub(crate) const UNAUTHENTICATED_NAME: &str = "node.forebay.internal";

/// Accepts any certificate, but still verifies that the server has the matching private key.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// The crypto provider. It prefers AES-128-GCM: server CPUs have AES instructions, and AES-128 is cheaper than AES-256.
pub fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    provider.cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
    ];
    provider
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    #[test]
    fn certificate_identifies_one_node_of_one_cluster() {
        let authority = ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let key = NodeKey::create().unwrap();
        let certificate = authority.issue(NodeId(3), key.public_key(), SystemTime::now()).unwrap();
        let identity =
            |cluster, node| PeerIdentity::mutual(cluster, NodeId(node), authority.certificate(), &certificate, &key);
        assert!(identity(CLUSTER, 3).is_ok());
        assert!(matches!(identity(CLUSTER, 4), Err(IdentityError::OtherNode(_))));
        assert!(matches!(identity(ClusterId([8; 16]), 3), Err(IdentityError::OtherNode(_))));
        let other = NodeKey::create().unwrap();
        let wrong_key = PeerIdentity::mutual(CLUSTER, NodeId(3), authority.certificate(), &certificate, &other);
        assert!(matches!(wrong_key, Err(IdentityError::Tls(_))));
        let local = identity(CLUSTER, 3).unwrap();
        assert!(!local.verify_peer(None, NodeId(3)));
        assert!(!local.verify_peer(Some(&[CertificateDer::from(vec![1, 2, 3])]), NodeId(3)));
        let issued = [CertificateDer::from(authority.issue(NodeId(33), key.public_key(), SystemTime::now()).unwrap())];
        assert!(local.verify_peer(Some(&issued), NodeId(33)) && !local.verify_peer(Some(&issued), NodeId(3)));
    }

    #[test]
    fn renewed_certificate_is_presented_by_clones_of_the_identity() {
        let authority = ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let key = NodeKey::create().unwrap();
        let issue = |node| authority.issue(NodeId(node), key.public_key(), SystemTime::now()).unwrap();
        let (first, second) = (issue(3), issue(3));
        let local = PeerIdentity::mutual(CLUSTER, NodeId(3), authority.certificate(), &first, &key).unwrap();
        let cloned = local.clone().with_clear_chunks();
        let presents = |certificate: &[u8]| {
            let Protection::Mutual { client, .. } = &cloned.protection else { unreachable!("it is mutual") };
            client.client_auth_cert_resolver.resolve(&[], &[]).unwrap().cert[0].as_ref() == certificate
        };
        assert!(presents(&first));
        local.renew(&second, &key).unwrap();
        assert!(presents(&second) && !presents(&first));
        assert!(matches!(local.renew(&issue(4), &key), Err(IdentityError::OtherNode(_))));
        assert!(local.renew(&first, &NodeKey::create().unwrap()).is_err() && presents(&second));
    }

    #[test]
    fn ca_and_node_key_are_restored_from_their_secrets() {
        let authority = ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let restored = ClusterAuthority::restore(CLUSTER, &authority.secret_key(), authority.certificate()).unwrap();
        let key = NodeKey::restore(&NodeKey::create().unwrap().secret_key()).unwrap();
        let certificate = restored.issue(NodeId(u64::MAX), key.public_key(), SystemTime::now()).unwrap();
        assert!(PeerIdentity::mutual(CLUSTER, NodeId(u64::MAX), authority.certificate(), &certificate, &key).is_ok());
        assert!(ClusterAuthority::restore(CLUSTER, b"nonsense", authority.certificate()).is_err());
        assert!(NodeKey::restore(&[]).is_err());
    }

    #[test]
    fn invalid_public_key_is_rejected() {
        let authority = ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        for bytes in [&[][..], &[4; 64], &[3; 65], &[4; 66]] {
            let result = authority.issue(NodeId(1), bytes, SystemTime::now());
            assert!(matches!(result, Err(IdentityError::PublicKey)));
        }
        assert!(PeerIdentity::mutual(CLUSTER, NodeId(1), b"none", b"none", &NodeKey::create().unwrap()).is_err());
    }

    #[test]
    fn debug_output_omits_secret_keys() {
        let authority = ClusterAuthority::create(CLUSTER, SystemTime::now()).unwrap();
        let text = format!("{authority:?} {:?}", NodeKey::create().unwrap());
        assert!(text.len() < 200, "{text}");
    }
}
