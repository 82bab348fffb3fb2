//! Set-up for RPC-with-TLS (RFC 9289): a certificate authority, certificates, and the tlshd handshake daemon for
//! guests.
//!
//! Linux supports it since 6.5, so guests need [`Kernel::V6_12`](super::kernel::Kernel::V6_12) or newer.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};

use super::{kernel_client::KernelClient, package_cache::fetch_cached};

const FETCH: &str = include_str!("fetch-tlshd.sh");
const TLSHD: &str = include_str!("guest-tlshd.sh");
const DAY: Duration = Duration::from_secs(86_400);

/// A certificate authority (CA).
#[derive(Debug)]
pub struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, both in PEM.
#[derive(Debug, Clone)]
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

impl CertificateAuthority {
    /// Creates a self-signed CA that is valid for ten years.
    ///
    /// # Errors
    /// Fails if key generation fails.
    pub fn create(name: &str) -> Result<CertificateAuthority> {
        let mut params = with_validity(CertificateParams::default(), SystemTime::now() + 3650 * DAY);
        params.distinguished_name = common_name(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(CertificateAuthority(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    /// The CA certificate in PEM.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for these DNS names or IP addresses, valid from a year ago until `not_after`.
    ///
    /// # Errors
    /// Fails if `names` is empty or a name is invalid.
    pub fn issue(&self, names: &[&str], not_after: SystemTime) -> Result<Identity> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = with_validity(CertificateParams::new(names.clone())?, not_after);
        params.distinguished_name = common_name(names.first().context("a certificate without a name")?);
        let key = KeyPair::generate()?;
        Ok(Identity { certificate: params.signed_by(&key, &self.0)?.pem(), key: key.serialize_pem() })
    }
}

fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

fn with_validity(mut params: CertificateParams, not_after: SystemTime) -> CertificateParams {
    params.not_before = (SystemTime::now() - 365 * DAY).into();
    params.not_after = not_after.into();
    params
}

/// Adds tlshd and `/run/lab/tlshd.sh` to a guest, so that its script can start the daemon with a CA and a certificate.
///
/// # Errors
/// Fails if the Debian 13 packages cannot be fetched.
pub fn with_tlshd(guest: KernelClient) -> Result<KernelClient> {
    let dir = fetch_cached("lab-programs", "tlshd", FETCH, &[])?;
    let mut guest = guest.file("tlshd.sh", TLSHD);
    for file in fs::read_dir(dir)? {
        let file = file?;
        guest = guest.program(&file.file_name().to_string_lossy(), &file.path());
    }
    Ok(guest)
}
