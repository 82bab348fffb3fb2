//! The configuration of a node: its [`Options`] from flags and a TOML file, and the [`Settings`] to which they resolve.

mod addresses;
mod admin;
mod backup;
pub mod check;
mod client_rules;
mod cluster;
mod defaults;
mod derived_options;
pub mod discovery;
mod earlier_releases;
pub mod encryption;
mod export;
mod file;
pub mod import;
pub mod kerberos;
mod lenient;
mod machine;
pub mod memory_limit;
mod options;
mod settings;
pub mod spelling;
pub mod text;
mod tls;
mod trace;

use std::{fmt::Write as _, path::Path};

pub use admin::{ADMIN_TOKEN_FILE, ADMIN_TOKEN_VARIABLE, admin_token, generate_token, own_admin_token};
pub use backup::{BackupConfig, BackupFlags};
pub use client_rules::{ClientRules, changed_options};
pub use cluster::{ClusterFlags, join_token, refuse_local};
pub use defaults::{Stated, all_meant};
pub use export::{ExportSettings, RemoteSettings, Server, SourceConfig};
pub use options::{FileExport, Options};
pub use settings::{AdminReads, CacheSettings, Rebalance, Settings};
pub use tls::{SourceTls, TlsConfig, TlsFlags};
pub use trace::TraceFlags;

/// NFS on every address of both families.
pub(crate) const DEFAULT_LISTEN: &str = "[::]:2049";
/// Only this machine.
pub const DEFAULT_ADMIN: &str = "127.0.0.1:9049";
/// Where packages keep state.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/forebay";
/// RFC 8881 leaves the lease time to the server. Linux clients renew after two thirds of it.
pub(crate) const DEFAULT_LEASE_SECONDS: u32 = 60;
/// Default maximum number of slots per session.
pub(crate) const DEFAULT_SLOTS: u32 = 128;

/// An invalid configuration, as a message for the operator.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// Why a node would not start.
#[derive(Debug, thiserror::Error)]
#[error("{}", errors.join("\n"))]
pub struct Refused {
    pub errors: Vec<String>,
    /// The settings, if they are valid as such, but not on this machine.
    pub settings: Option<Box<Settings>>,
}

impl Options {
    /// Reads the file, merges these flags over it, and checks the result against this machine. It changes nothing.
    /// `serve`, `config check` and a reload all accept what this accepts.
    pub fn build(&self) -> Result<Settings, Refused> {
        let file = self.config.as_deref().map(file::read).transpose();
        let settings = file.and_then(|file| Settings::resolve(self.clone().over(file.unwrap_or_default())));
        let settings = settings.map_err(|error| Refused { errors: vec![error.0], settings: None })?;
        let errors = machine::errors(&settings);
        if errors.is_empty() { Ok(settings) } else { Err(Refused { errors, settings: Some(settings.into()) }) }
    }
}

/// Whether a path can only mean a device, so that it must not be created.
pub fn is_device_path(path: &Path) -> bool {
    path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// Appends a "did you mean" suggestion and the list of known names.
fn suggest(message: &mut String, given: &str, known: &[&str]) {
    let distance = |candidate: &&&str| strsim::damerau_levenshtein(given, candidate.trim_end_matches('='));
    let nearest = known.iter().min_by_key(distance).filter(|best| distance(best) <= 1 + given.len() / 3);
    match nearest {
        Some(nearest) => {
            let _ = write!(message, "; did you mean `{}`?", nearest.trim_end_matches('='));
        }
        None => message.push('.'),
    }
    let _ = write!(message, " Valid names: {}", known.join(", "));
}

fn invalid(key: &str, value: &str, expected: &str) -> ConfigError {
    ConfigError(format!("{key} is {value}; it must be {expected}"))
}

/// Parses one of a few words. The default is the first.
fn choice<T: Copy>(key: &str, given: Option<String>, choices: &[(&str, T)]) -> Result<T, ConfigError> {
    let Some(given) = given else { return Ok(choices[0].1) };
    choices.iter().find(|(word, _)| *word == given).map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        let (last, others) = words.split_last().expect("there is a default");
        invalid(key, &given, &format!("{} or {last}", others.join(", ")))
    })
}

fn on_or_off(key: &str, given: Option<String>) -> Result<bool, ConfigError> {
    choice(key, given, &[("on", true), ("off", false)])
}

fn in_range(key: &str, value: u32, min: u32, max: u32) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(invalid(key, &value.to_string(), &format!("{min} to {max}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_refuses_what_would_stop_a_node_from_starting() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let build = |text: &str, export: &str| {
            std::fs::write(&file, text).unwrap();
            let export = vec!["/a=nfs://filer/a".into(), export.into()];
            Options { config: Some(file.path().into()), export, ..Options::default() }
                .build()
                .map_err(|it| it.to_string())
        };
        let (tls, other) = ("tls_certificate = '/missing/c'\ntls_key = '/missing/k'", "/b=nfs://filer/b");
        for (text, export, cause) in [
            ("", "/a=nfs://filer/b", "have the same name"),
            ("", "/b=file:///missing/directory", "cannot serve export /b"),
            ("tls_sources = '/missing/ca'", other, "/missing/ca"),
            (&format!("tls = 'required'\n{tls}"), other, "/missing/c"),
            ("admin = '[::]:2049'", other, "both use port 2049"),
            ("backup_to = '/b'", other, "requires a recovery key"),
        ] {
            let error = build(text, export).unwrap_err();
            assert!(error.contains(cause), "{text} {export}: {error}");
        }
        assert!(build(tls, other).is_ok(), "optional TLS waits for its files");
        assert!(build("", "/a=nfs://filer/,discover=on").is_ok(), "a rule may have the name of an export");
    }
}
