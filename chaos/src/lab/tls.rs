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

use super::{fetched::fetched, kernel_client::KernelClient};

const FETCH: &str = include_str!("fetch-tlshd.sh");
const TLSHD: &str = include_str!("guest-tlshd.sh");
const DAY: Duration = Duration::from_secs(86_400);

/// A certificate authority (CA).
#[derive(Debug)]
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, both in PEM.
#[derive(Debug, Clone)]
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    /// Creates a self-signed CA that is valid for ten years.
    ///
    /// # Errors
    /// Fails if key generation fails.
    pub fn create(name: &str) -> Result<Authority> {
        let mut params = living(CertificateParams::default(), SystemTime::now() + 3650 * DAY);
        params.distinguished_name = called(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Authority(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    /// The CA certificate in PEM.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for these DNS names or IP addresses, valid from a year ago until `ends`.
    ///
    /// # Errors
    /// Fails if `names` is empty or a name is invalid.
    pub fn issue(&self, names: &[&str], ends: SystemTime) -> Result<Identity> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = living(CertificateParams::new(names.clone())?, ends);
        params.distinguished_name = called(names.first().context("a certificate without a name")?);
        let key = KeyPair::generate()?;
        Ok(Identity { certificate: params.signed_by(&key, &self.0)?.pem(), key: key.serialize_pem() })
    }
}

fn called(name: &str) -> DistinguishedName {
    let mut called = DistinguishedName::new();
    called.push(DnType::CommonName, name);
    called
}

fn living(mut params: CertificateParams, ends: SystemTime) -> CertificateParams {
    params.not_before = (SystemTime::now() - 365 * DAY).into();
    params.not_after = ends.into();
    params
}

/// Adds tlshd and `/run/lab/tlshd.sh` to a guest, so that its script can start the daemon with a CA and a certificate.
///
/// # Errors
/// Fails if the Debian 13 packages cannot be fetched.
pub fn with_tlshd(guest: KernelClient) -> Result<KernelClient> {
    let place = fetched("lab-programs", "tlshd", FETCH, &[])?;
    let mut guest = guest.file("tlshd.sh", TLSHD);
    for file in fs::read_dir(place)? {
        let file = file?;
        guest = guest.program(&file.file_name().to_string_lossy(), &file.path());
    }
    Ok(guest)
}
