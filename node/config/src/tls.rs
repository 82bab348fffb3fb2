//! TLS configuration for clients (RFC 9289).

use std::path::PathBuf;

use merge::Merge;
use serde::Deserialize;

use super::{ConfigError, ExportSettings};

/// TLS settings from the file or the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Merge, clap::Args)]
#[merge(strategy = merge::option::overwrite_none)]
pub struct TlsFlags {
    /// Whether clients may or must use TLS [default: offered with a certificate, else off].
    #[arg(long, value_name = "off|offered|required")]
    pub tls: Option<String>,
    /// This node's certificate chain, in PEM; reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// CAs for client certificates, in PEM; exports can require one with certificate=NAME.
    #[arg(long, value_name = "FILE")]
    pub tls_clients: Option<PathBuf>,
    /// CAs for sources with source_tls=on, in PEM [default: the system's CAs].
    #[arg(long, value_name = "FILE")]
    pub tls_sources: Option<PathBuf>,
}

/// The resolved TLS configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Clients without TLS are refused.
    pub is_required: bool,
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub clients: Option<PathBuf>,
}

/// TLS to the sources with `source_tls=on`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceTls {
    /// The CA file for their certificates; `None`: the system's CAs.
    pub authorities: Option<PathBuf>,
    /// The certificate chain and the key that sources are shown if they ask.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl SourceTls {
    pub fn new(
        authorities: Option<PathBuf>,
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
    ) -> Result<Self, ConfigError> {
        if certificate.is_some() != key.is_some() {
            return Err(ConfigError("--tls-source-certificate and --tls-source-key must be given together".into()));
        }
        Ok(Self { authorities, identity: certificate.zip(key) })
    }

    pub fn has_files(&self) -> bool {
        self.authorities.is_some() || self.identity.is_some()
    }
}

impl TlsFlags {
    /// Applies the defaults. `None` if TLS is off.
    pub(super) fn resolve(self, exports: &[ExportSettings]) -> Result<Option<TlsConfig>, ConfigError> {
        let invalid = |what: &str| Err(ConfigError(what.to_owned()));
        let certificate = self.tls_certificate;
        let (key, clients) = (self.tls_key, self.tls_clients);
        let is_required = match self.tls.as_deref() {
            None if certificate.is_none() && key.is_none() && clients.is_none() => None,
            None | Some("offered") => Some(false),
            Some("required") => Some(true),
            Some("off") => None,
            Some(other) => return invalid(&format!("tls is {other}; it must be off, offered or required")),
        };
        let Some(is_required) = is_required else {
            return match exports.iter().find(|export| export.options.requires_tls()) {
                Some(export) => invalid(&format!(
                    "export {} requires TLS, but TLS is off on this node: use --tls-certificate and --tls-key",
                    export.name
                )),
                None => Ok(None),
            };
        };
        let Some((certificate, key)) = certificate.zip(key) else {
            return invalid("TLS requires a certificate and its key: use --tls-certificate FILE --tls-key FILE");
        };
        let by_name = exports.iter().find(|export| !export.options.certificates.is_empty());
        if let (Some(export), None) = (by_name, &clients) {
            return invalid(&format!(
                "export {} requires client certificates, but no client CA is configured: use --tls-clients FILE",
                export.name
            ));
        }
        Ok(Some(TlsConfig { is_required, certificate, key, clients }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_and_key_enable_tls_by_default() {
        let resolve = |tls: Option<&str>, files: [bool; 3], export: &str| {
            let path = |given: bool, name: &str| given.then(|| PathBuf::from(name));
            let flags = TlsFlags {
                tls: tls.map(Into::into),
                tls_certificate: path(files[0], "c"),
                tls_key: path(files[1], "k"),
                tls_clients: path(files[2], "a"),
                tls_sources: None,
            };
            let exports = [format!("/data=file:///x{export}").parse().expect("an export")];
            flags.resolve(&exports).map(|tls| tls.map(|tls| tls.is_required))
        };
        for (tls, files, is_required) in [
            (None, [false; 3], None),
            (None, [true, true, false], Some(false)),
            (Some("offered"), [true; 3], Some(false)),
            (Some("required"), [true; 3], Some(true)),
            (Some("off"), [true; 3], None),
        ] {
            assert_eq!(resolve(tls, files, ""), Ok(is_required), "{tls:?} {files:?}");
        }
        for (tls, files, export, named) in [
            (Some("on"), [true; 3], "", "off, offered or required"),
            (Some("required"), [false; 3], "", "--tls-key"),
            (None, [true, false, false], "", "--tls-key"),
            (None, [false; 3], ",tls=required", "--tls-certificate"),
            (None, [true, true, false], ",certificate=*.farm.example", "--tls-clients"),
        ] {
            let error = resolve(tls, files, export).expect_err("the flags are invalid").0;
            assert!(error.contains(named), "{error}");
        }
    }
}
