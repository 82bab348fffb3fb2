//! TLS configuration for clients (RFC 9289).

use std::path::PathBuf;

use serde::Deserialize;

use super::{ConfigError, ExportConfig};

/// TLS settings from the file or the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct TlsFlags {
    /// `off`, `offered` or `required`.
    pub tls: Option<String>,
    /// This node's certificate chain.
    pub tls_certificate: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    /// The CA file for clients' certificates.
    pub tls_clients: Option<PathBuf>,
    /// The CA file for sources' certificates.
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

impl TlsFlags {
    /// Merges these flags over the file and the defaults. `None` if TLS is off.
    pub(super) fn resolve(self, file: Self, exports: &[ExportConfig]) -> Result<Option<TlsConfig>, ConfigError> {
        let invalid = |what: &str| Err(ConfigError(what.to_owned()));
        let certificate = self.tls_certificate.or(file.tls_certificate);
        let (key, clients) = (self.tls_key.or(file.tls_key), self.tls_clients.or(file.tls_clients));
        let is_required = match self.tls.or(file.tls).as_deref() {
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
            flags.resolve(TlsFlags::default(), &exports).map(|tls| tls.map(|tls| tls.is_required))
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
