//! Loads the certificates for RPC-with-TLS (RFC 9289), and reloads them when their files change.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use forebay_cluster::{identity::provider, membership::Cluster};
use forebay_server::encryption::{Encryption, Links, WrongNames};
use metrics::gauge;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier},
    sign::CertifiedKey,
    version::TLS13,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::{SourceTls, TlsConfig, text};

/// The ALPN identifier of RPC-with-TLS (RFC 9289 §5.1).
const ALPN: &[u8] = b"sunrpc";
/// Interval between checks for changed files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The TLS configuration for clients. If TLS is optional and the files are unusable, it stays off until [`reload_on_change`]
/// finds valid ones.
///
/// # Errors
/// TLS is required and a file is unusable, so the node could serve no client.
pub fn for_clients(config: &TlsConfig) -> Result<Arc<Encryption>> {
    let wrong_names = Arc::new(WrongNames::default());
    let tls = match load(config, &wrong_names) {
        Err(error) if config.is_required => return Err(error),
        tls => tls.ok(),
    };
    if let (Some(_), Ok(validity)) = (&tls, Validity::read(config)) {
        validity.publish();
        let by = if forebay_ktls::is_available() { "the kernel" } else { "this process (kernel TLS is unavailable)" };
        tracing::info!(by, "TLS enabled for clients");
    }
    Ok(Arc::new(Encryption::new(tls, config.is_required, wrong_names)))
}

/// The TLS configuration for sources.
///
/// # Errors
/// A file is unusable.
pub fn for_sources(SourceTls { authorities, identity }: &SourceTls) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    match authorities {
        Some(path) => load_roots(path, &mut roots)?,
        None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(provider())).with_protocol_versions(&[&TLS13])?;
    let builder = builder.with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => builder
            .with_client_auth_cert(certificates(certificate)?, private_key(key)?)
            .with_context(|| format!("{} is not the key of {}", key.display(), certificate.display()))?,
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(config))
}

fn load_roots(path: &Path, roots: &mut RootCertStore) -> Result<()> {
    for authority in certificates(path)? {
        roots.add(authority).with_context(|| format!("{}: invalid CA certificate", path.display()))?;
    }
    Ok(())
}

/// The TLS configuration for relaying the calls of TLS clients; `None` if nodes do not authenticate each other.
pub fn links(cluster: &Cluster) -> Option<Links> {
    let identity = cluster.identity().clone();
    let (client, server) = identity.links()?;
    Some(Links { client, server, name: Box::new(move |node| identity.server_name(node)) })
}

/// Reloads the certificates when their files change. Unusable files leave the current configuration in place.
pub async fn reload_on_change(encryption: Arc<Encryption>, config: TlsConfig, interval: Duration) {
    let (now, is_offered) = (stamps(&config), encryption.config().is_some());
    let (mut loaded, mut rejected) = if is_offered { (now, Vec::new()) } else { (Vec::new(), now) };
    let mut ticks = tokio::time::interval(interval);
    loop {
        ticks.tick().await;
        let now = stamps(&config);
        if now == loaded {
            continue;
        }
        match reload(&config, &encryption.wrong_names) {
            Ok(config) => {
                loaded = now;
                encryption.renew(config);
                tracing::info!("TLS certificates reloaded");
            }
            // Log once, but keep retrying, because a fix of the permissions changes neither `mtime` nor size.
            Err(error) if now != rejected => {
                rejected = now;
                tracing::warn!("cannot reload TLS certificates; keeping the current configuration: {error:#}");
            }
            Err(_) => {}
        }
    }
}

fn stamps(config: &TlsConfig) -> Vec<Option<(SystemTime, u64)>> {
    let stamp = |path: &PathBuf| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    [Some(&config.certificate), Some(&config.key), config.clients.as_ref()].into_iter().flatten().map(stamp).collect()
}

/// Loads the TLS configuration from its files.
///
/// # Errors
/// A file is unusable, or the certificate has expired.
pub fn read(config: &TlsConfig) -> Result<Arc<ServerConfig>> {
    reload(config, &Arc::default())
}

/// Like `load`, but rejects an expired certificate, so that it cannot replace a valid one.
fn reload(config: &TlsConfig, wrong_names: &Arc<WrongNames>) -> Result<Arc<ServerConfig>> {
    let (path, validity) = (config.certificate.display(), Validity::read(config)?);
    ensure!(UnixTime::now() <= validity.ends, "{path}: the certificate expired on {}", validity.expiry_date());
    let server = load(config, wrong_names)?;
    validity.publish();
    Ok(server)
}

pub(crate) fn load(config: &TlsConfig, wrong_names: &Arc<WrongNames>) -> Result<Arc<ServerConfig>> {
    let provider = Arc::new(provider());
    let chain = certificates(&config.certificate)?;
    let key = private_key(&config.key)?;
    let (certificate, key_file) = (config.certificate.display(), config.key.display());
    let pair = CertifiedKey::from_der(chain, key, &provider);
    let pair = pair.with_context(|| format!("{key_file} is not the key of {certificate}"))?;
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13])?;
    let builder = match &config.clients {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            load_roots(path, &mut roots)?;
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            // A client certificate is optional here. Exports decide whether it is required.
            builder.with_client_cert_verifier(verifier.allow_unauthenticated().build()?)
        }
    };
    let mut server = builder
        .with_cert_resolver(Arc::new(CertificateResolver { pair: pair.into(), wrong_names: wrong_names.clone() }));
    server.alpn_protocols = vec![ALPN.to_vec()];
    // The Linux client does not use session tickets.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    // Allow the keys to be handed to kernel TLS, where it is available.
    server.enable_secret_extraction = true;
    Ok(Arc::new(server))
}

/// Presents the same certificate to every client, and records SNI names that it does not cover. Linux sends the mounted
/// host name, and requires it in the certificate.
#[derive(Debug)]
struct CertificateResolver {
    pair: Arc<CertifiedKey>,
    wrong_names: Arc<WrongNames>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(name) = hello.server_name().filter(|name| !covers_name(&self.pair.cert[0], name)) {
            self.wrong_names.add(name);
        }
        Some(self.pair.clone())
    }
}

fn covers_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let name = ServerName::try_from(name).ok();
    let parsed = EndEntityCert::try_from(certificate).ok();
    parsed.zip(name).is_some_and(|(parsed, name)| parsed.verify_is_valid_for_subject_name(&name).is_ok())
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    let text = text::read(path).map_err(anyhow::Error::msg)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .with_context(|| format!("{}: expected a private key in PEM", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = text::read(path).map_err(anyhow::Error::msg)?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.with_context(|| format!("{}: invalid PEM", path.display()))?;
    ensure!(
        !certificates.is_empty(),
        "{}: no certificate found; expected PEM, which begins with -----BEGIN CERTIFICATE-----",
        path.display()
    );
    Ok(certificates)
}

/// A certificate's validity period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub begins: UnixTime,
    pub ends: UnixTime,
}

impl Validity {
    fn read(config: &TlsConfig) -> Result<Self> {
        let path = &config.certificate;
        Self::of(&certificates(path)?[0]).with_context(|| format!("{}: not a valid server certificate", path.display()))
    }

    /// Extracts the validity period from the errors of verifying the certificate in the far future and the far past.
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        let error_at = |at| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(at));
            parsed.verify_for_usage(&[], &[], &[], at, KeyUsage::server_auth(), None, None).err()
        };
        let ends = match error_at(u64::MAX)? {
            webpki::Error::CertExpired { not_after, .. } => not_after,
            _ => return None,
        };
        let begins = match error_at(0)? {
            webpki::Error::CertNotValidYet { not_before, .. } => not_before,
            _ => UnixTime::since_unix_epoch(Duration::ZERO),
        };
        Some(Self { begins, ends })
    }

    fn publish(&self) {
        gauge!("forebay_tls_certificate_expires_timestamp_seconds").set(self.ends.as_secs() as f64);
    }

    pub fn expiry_date(&self) -> String {
        let ends = time::OffsetDateTime::from_unix_timestamp(self.ends.as_secs().cast_signed());
        ends.map_or_else(|_| "a date in the far future".into(), |ends| ends.date().to_string())
    }
}

/// The state of the certificate files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateStatus {
    /// TLS is available, possibly with files that were loaded earlier.
    pub is_offered: bool,
    /// The validity period, or why the files are unusable.
    pub life: Result<Validity, String>,
    /// Names that clients requested and the certificate does not cover.
    pub wrong_names: Vec<String>,
}

/// Checks the files without changing the active configuration.
pub fn examine(config: &TlsConfig, encryption: &Encryption) -> CertificateStatus {
    let validity =
        load(config, &Arc::default()).and_then(|_| Validity::read(config)).map_err(|error| format!("{error:#}"));
    let certificate = certificates(&config.certificate).ok().and_then(|chain| chain.into_iter().next());
    let is_uncovered = |name: &str| certificate.as_ref().is_some_and(|certificate| !covers_name(certificate, name));
    let is_offered = encryption.config().is_some();
    CertificateStatus { is_offered, life: validity, wrong_names: encryption.wrong_names.recent(is_uncovered) }
}
