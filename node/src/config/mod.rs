//! Configuration from flags, a TOML file and defaults, in that order of precedence.
//!
//! An unknown key or option is rejected, with its location and the closest known name.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_meta::state::EXPORT_ROWS_MAX;
use forebay_server::files::Delegations;
use serde::Deserialize;

mod addresses;
mod admin;
mod backup;
pub(crate) mod check;
pub(crate) mod client_rules;
mod cluster;
pub(crate) mod discovery;
mod export;
mod interop;
mod lenient;
pub(crate) mod machine;
pub(crate) mod spelling;
pub mod text;
mod tls;
mod trace;

pub use admin::{ADMIN_TOKEN_VARIABLE, admin_token};
pub use backup::{BackupConfig, BackupFlags};
pub use client_rules::changed_options;
pub(crate) use cluster::refuse_local;
pub use cluster::{ClusterFlags, DEFAULT_CONTROL, DEFAULT_PEER};
pub use export::{ExportConfig, NetworkOptions, Server, SourceConfig};
pub use forebay_cluster::options::{ClusterConfig, Token};
pub use forebay_telemetry::trace::export::TraceConfig;
pub use forebay_vfs::units;
pub(crate) use interop::{AdminReads, Interop, InteropFlags, Rebalance};
pub use tls::{TlsConfig, TlsFlags};
pub use trace::TraceFlags;

/// NFS on every address of both families.
pub const DEFAULT_LISTEN: &str = "[::]:2049";
/// Only this machine.
pub const DEFAULT_ADMIN: &str = "127.0.0.1:9049";
/// Where packages keep state.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/forebay";
/// RFC 8881 leaves the lease time to the server. Linux clients renew after two thirds of it.
pub const DEFAULT_LEASE_SECONDS: u32 = 60;
/// Default maximum number of slots per session.
pub const DEFAULT_SLOTS: u32 = 128;

/// Minimum RAM cache. Less holds too few chunks for read-ahead.
const RAM_MIN: u64 = 64 << 20;

/// Everything `serve` needs to know.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Where NFS is served.
    pub listen: SocketAddr,
    /// The admin port's address.
    pub admin: SocketAddr,
    /// The token for requests that act on the node; `None`: anyone who can reach the admin port may act.
    pub admin_token: Option<Token>,
    /// The directory for persistent state.
    pub data_dir: PathBuf,
    pub lease: Duration,
    /// Grace period after a restart.
    pub grace: Duration,
    /// Maximum number of slots per session.
    pub slots: u32,
    /// NFSv3 clients are served too.
    pub nfs3: bool,
    /// The strongest kind of delegation that any export may grant.
    pub delegations: Delegations,
    pub exports: Vec<ExportConfig>,
    /// The cache for remote sources.
    pub cache: CacheConfig,
    /// `None` for a standalone node.
    pub cluster: Option<ClusterConfig>,
    /// Backups of the metadata store.
    pub backup: BackupConfig,
    /// Trace export; `None` if it is off.
    pub trace: Option<TraceConfig>,
    /// TLS for clients; `None` if it is off.
    pub tls: Option<TlsConfig>,
    /// The CA file for sources' certificates; `None`: the system's CAs.
    pub source_authorities: Option<PathBuf>,
    /// The Kerberos keytab; `None` disables Kerberos.
    pub keytab: Option<PathBuf>,
}

/// The cache of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheConfig {
    /// Bytes of memory for data.
    pub ram: u64,
    /// A directory or a block device for data; `None`: RAM only.
    pub store: Option<PathBuf>,
    /// Size of the store in bytes; `None`: 90 % of the free space.
    pub store_bytes: Option<u64>,
}

/// An invalid configuration, as a message for the operator.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// The TOML file. Every key is optional, and unknown keys are rejected before deserialisation.
#[derive(Debug, Default, Deserialize)]
pub struct FileConfig {
    /// `ADDR:PORT`.
    pub listen: Option<SocketAddr>,
    /// `ADDR:PORT`.
    pub admin: Option<SocketAddr>,
    pub admin_token_file: Option<PathBuf>,
    pub data_dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "lenient::seconds")]
    pub lease_seconds: Option<u32>,
    #[serde(default, deserialize_with = "lenient::seconds")]
    pub grace_seconds: Option<u32>,
    pub session_slots: Option<u32>,
    /// `on` or `off`.
    #[serde(default, deserialize_with = "lenient::text")]
    pub nfs3: Option<String>,
    /// `off`, `read` or `on`.
    #[serde(default, deserialize_with = "lenient::text")]
    pub delegations: Option<String>,
    /// A size.
    #[serde(default, deserialize_with = "lenient::text")]
    pub ram_cache: Option<String>,
    /// A directory or a block device; the first, if the file has a list.
    #[serde(default, deserialize_with = "lenient::first")]
    pub cache: Option<PathBuf>,
    #[serde(default, deserialize_with = "lenient::text")]
    pub cache_size: Option<String>,
    /// `[[export]]` tables.
    #[serde(default)]
    pub export: Vec<FileExport>,
    /// Cluster settings.
    #[serde(flatten)]
    pub cluster: ClusterFlags,
    /// Backup settings.
    #[serde(flatten)]
    pub backup: BackupFlags,
    #[serde(flatten)]
    pub trace: TraceFlags,
    #[serde(flatten)]
    pub tls: TlsFlags,
    pub keytab: Option<PathBuf>,
}

/// An `[[export]]` table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileExport {
    /// `/name`.
    pub name: String,
    /// `file:///path`, `nfs://host/path` or `nfs3://host/path`.
    pub source: String,
    /// As after `--export /name=URL,`: `["rw", "root_squash", "10.0.0.0/8"]`.
    #[serde(default, deserialize_with = "lenient::list")]
    pub options: Vec<String>,
}

const KEYS: &[&str] = &[
    "listen",
    "admin",
    "admin_token_file",
    "data_dir",
    "lease_seconds",
    "grace_seconds",
    "session_slots",
    "nfs3",
    "delegations",
    "ram_cache",
    "cache",
    "cache_size",
    "export",
    "cluster",
    "join",
    "bootstrap_expect",
    "token_file",
    "control",
    "peer",
    "advertise",
    "client_address",
    "zone",
    "vote",
    "voters",
    "encrypt_chunks",
    "failover",
    "drain_seconds",
    "imds",
    "cloudwatch",
    "recovery_key_file",
    "backup",
    "backup_to",
    "backup_seconds",
    "otlp",
    "trace_ratio",
    "tls",
    "tls_certificate",
    "tls_key",
    "tls_clients",
    "tls_sources",
    "keytab",
    "port_mapper",
    "id_domain",
    "tls_source_certificate",
    "tls_source_key",
    "rebalance",
    "monitor",
    "admin_reads",
    "mount_names",
    "client_operations_limit",
    "client_bytes_limit",
    "floating_addresses",
    "trusted_proxies",
];
const EXPORT_KEYS: &[&str] = &["name", "source", "options"];

impl FileConfig {
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = text::normalize_newlines(text::read(path).map_err(ConfigError)?);
        Self::parse(&text).map_err(|error| ConfigError(format!("{}: {error}", path.display())))
    }

    /// Parses the text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let table = toml::de::DeTable::parse(text).map_err(|error| {
            let line = error.span().map_or(1, |span| line_of(text, span.start));
            let reason = text::lookalike(text, line);
            ConfigError(reason.unwrap_or_else(|| error.to_string().trim_end().to_owned()))
        })?;
        check_keys(text, table.get_ref(), KEYS)?;
        let exports = table.get_ref().iter().filter(|(key, _)| key.get_ref() == "export");
        for (_, value) in exports {
            for export in value.get_ref().as_array().into_iter().flatten() {
                if let Some(table) = export.get_ref().as_table() {
                    check_keys(text, table, EXPORT_KEYS)?;
                }
            }
        }
        toml::from_str(text).map_err(|error| ConfigError(error.to_string().trim_end().to_owned()))
    }
}

impl InteropFlags {
    /// Reads these settings from a file that [`FileConfig::read`] has accepted.
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = text::normalize_newlines(text::read(path).map_err(ConfigError)?);
        toml::from_str(&text)
            .map_err(|error| ConfigError(format!("{}: {}", path.display(), error.to_string().trim_end())))
    }
}

fn line_of(text: &str, at: usize) -> usize {
    1 + text.get(..at).map_or(0, |before| before.matches('\n').count())
}

fn check_keys(text: &str, table: &toml::de::DeTable<'_>, known: &[&str]) -> Result<(), ConfigError> {
    let first = unknown_keys(text, table, known).into_iter().min();
    first.map_or(Ok(()), |(line, error)| Err(ConfigError(format!("line {line}: {error}"))))
}

/// The line and the message of each key that is not `known`.
fn unknown_keys(text: &str, table: &toml::de::DeTable<'_>, known: &[&str]) -> Vec<(usize, String)> {
    let describe = |key: &str| {
        let mut message = format!("unknown key `{key}`");
        match key {
            _ if known == EXPORT_KEYS && export::is_option(key) => {
                let _ = write!(message, "; put it in `options`, as in options = [\"{key}=…\"]");
            }
            _ if KEYS.contains(&key) => message += " in an export; move it above the first [[export]]",
            "log_format" => message += "; use --log-format or FOREBAY_LOG_FORMAT",
            _ => suggest(&mut message, key, known),
        }
        message
    };
    let unknown = table.iter().map(|(key, _)| key).filter(|key| !known.contains(&key.get_ref().as_ref()));
    unknown.map(|key| (line_of(text, key.span().start), describe(key.get_ref()))).collect()
}

/// Whether a path can only mean a device, so that it must not be created.
pub(crate) fn is_device_path(path: &Path) -> bool {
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

/// Settings from the command line; `None` where a flag is absent.
#[derive(Debug, Default)]
pub struct Overrides {
    /// `--listen`.
    pub listen: Option<SocketAddr>,
    /// `--admin`.
    pub admin: Option<SocketAddr>,
    /// `--admin-token-file`.
    pub admin_token_file: Option<PathBuf>,
    /// `--data-dir`.
    pub data_dir: Option<PathBuf>,
    /// `--lease-seconds`.
    pub lease_seconds: Option<u32>,
    /// `--grace-seconds`.
    pub grace_seconds: Option<u32>,
    /// `--nfs3`.
    pub nfs3: Option<String>,
    /// `--delegations`.
    pub delegations: Option<String>,
    /// `--ram-cache`.
    pub ram_cache: Option<String>,
    /// `--cache`.
    pub cache: Option<PathBuf>,
    /// `--cache-size`.
    pub cache_size: Option<String>,
    /// `--export`, each as given; they add to the file's.
    pub exports: Vec<String>,
    /// Cluster flags.
    pub cluster: ClusterFlags,
    pub backup: BackupFlags,
    pub trace: TraceFlags,
    pub tls: TlsFlags,
    /// `--keytab`.
    pub keytab: Option<PathBuf>,
}

impl Config {
    /// Merges the settings: flags override the file, which overrides the defaults.
    pub fn resolve(file: FileConfig, flags: Overrides) -> Result<Self, ConfigError> {
        let fixed = |text: &str| text.parse::<SocketAddr>().expect("a default is a valid address");
        let lease = flags.lease_seconds.or(file.lease_seconds).unwrap_or(DEFAULT_LEASE_SECONDS);
        let grace = flags.grace_seconds.or(file.grace_seconds).unwrap_or(lease);
        let slots = file.session_slots.unwrap_or(DEFAULT_SLOTS);
        in_range("lease_seconds", lease, 5, 3600)?;
        in_range("grace_seconds", grace, 1, 3600)?;
        in_range("session_slots", slots, 1, 1024)?;
        let mut exports = Vec::new();
        for export in file.export {
            exports.push(spelling::export(&export.name, &export.source, export.options.iter().map(String::as_str))?);
        }
        for export in &flags.exports {
            exports.push(export.parse()?);
        }
        if exports.len() > EXPORT_ROWS_MAX {
            return Err(ConfigError(format!(
                "{} exports are configured; the limit is {EXPORT_ROWS_MAX}",
                exports.len()
            )));
        }
        let cluster = flags.cluster.resolve(file.cluster)?;
        if cluster.is_some() {
            refuse_local(&exports)?;
        } else if exports.is_empty() {
            let example = "--export /data=file:///srv/data";
            return Err(ConfigError(format!("no exports configured; add one, for example {example}")));
        }
        let keytab = flags.keytab.or(file.keytab);
        if let (None, Some(export)) = (
            &keytab,
            exports.iter().find(|candidate| candidate.rules().iter().any(|rule| !rule.security.accepts_sys())),
        ) {
            let name = &export.name;
            return Err(ConfigError(format!(
                "export {name} requires Kerberos, but this node has no keytab: use --keytab FILE"
            )));
        }
        let nfs3 = on_or_off("nfs3", flags.nfs3.or(file.nfs3).as_deref())?;
        if !nfs3 && cluster.as_ref().is_some_and(|cluster| cluster.clients.is_some()) {
            return Err(ConfigError(
                "--client-address enables pNFS, whose reads use NFSv3: remove it, or remove --nfs3 off".into(),
            ));
        }
        Ok(Self {
            keytab,
            listen: flags.listen.or(file.listen).unwrap_or_else(|| fixed(DEFAULT_LISTEN)),
            admin: flags.admin.or(file.admin).unwrap_or_else(|| fixed(DEFAULT_ADMIN)),
            admin_token: admin_token(flags.admin_token_file.or(file.admin_token_file).as_deref())?,
            data_dir: flags.data_dir.or(file.data_dir).unwrap_or_else(|| DEFAULT_DATA_DIR.into()),
            lease: Duration::from_secs(lease.into()),
            grace: Duration::from_secs(grace.into()),
            slots,
            nfs3,
            delegations: match flags.delegations.or(file.delegations) {
                Some(limit) => limit.parse().map_err(ConfigError)?,
                None => Delegations::On,
            },
            source_authorities: flags.tls.tls_sources.clone().or_else(|| file.tls.tls_sources.clone()),
            tls: flags.tls.resolve(file.tls, &exports)?,
            exports,
            cluster,
            backup: BackupConfig::resolve(file.backup, flags.backup)?,
            trace: flags.trace.resolve(file.trace)?,
            cache: cache_config(
                flags.ram_cache.or(file.ram_cache),
                flags.cache.or(file.cache),
                flags.cache_size.or(file.cache_size),
            )?,
        })
    }
}

fn cache_config(ram: Option<String>, store: Option<PathBuf>, size: Option<String>) -> Result<CacheConfig, ConfigError> {
    let bytes = |key: &str, text: Option<String>| {
        let parsed = text.map(|text| units::size(&text)).transpose();
        parsed.map_err(|what| ConfigError(format!("{key}: {what}")))
    };
    let ram = bytes("ram_cache", ram)?.unwrap_or_else(default_ram);
    if ram < RAM_MIN {
        let (given, min) = (units::show_size(ram), units::show_size(RAM_MIN));
        return Err(ConfigError(format!("ram_cache is {given}; it must be at least {min}")));
    }
    let store_bytes = bytes("cache_size", size)?;
    if store_bytes.is_some() && store.is_none() {
        return Err(ConfigError("cache_size requires a cache: use --cache DIR or --cache DEVICE".into()));
    }
    Ok(CacheConfig { ram, store, store_bytes })
}

/// A quarter of the machine's memory, or of the cgroup's limit.
fn default_ram() -> u64 {
    let limit = crate::machine::own_memory_limit();
    (if limit == u64::MAX { 1 << 30 } else { limit } / 4).max(RAM_MIN)
}

/// Parses `on` or `off`. The default is `on`.
fn on_or_off(key: &str, value: Option<&str>) -> Result<bool, ConfigError> {
    match value {
        None | Some("on") => Ok(true),
        Some("off") => Ok(false),
        Some(other) => Err(ConfigError(format!("{key} is {other}; it must be on or off"))),
    }
}

fn in_range(key: &str, value: u32, min: u32, max: u32) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(ConfigError(format!("{key} is {value}; it must be {min} to {max}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_beyond_the_limit_are_refused() {
        let exports = (0..=EXPORT_ROWS_MAX).map(|number| format!("/v{number}=nfs://filer/v{number}")).collect();
        let error = Config::resolve(FileConfig::default(), Overrides { exports, ..Overrides::default() }).unwrap_err();
        assert_eq!(error.0, "8193 exports are configured; the limit is 8192");
    }

    #[test]
    fn config_file_is_parsed_and_unknown_keys_are_reported_with_their_line() {
        let text = "listen = \"127.0.0.1:2050\"\nlease_seconds = 30\n\n[[export]]\nname = \"/d\"\nsource = \"file:///d\"\n\
                    options = [\"ro\"]\n";
        let config = Config::resolve(FileConfig::parse(text).unwrap(), Overrides::default()).unwrap();
        assert_eq!((config.lease.as_secs(), config.grace.as_secs(), config.exports.len()), (30, 30, 1));
        assert!(config.exports[0].options.read_only);
        let error = FileConfig::parse(&text.replace("lease_seconds", "lease_second")).unwrap_err().0;
        assert!(error.contains("line 2") && error.contains("did you mean `lease_seconds`?"), "{error}");
        let error = FileConfig::parse(&text.replace("source", "sauce")).unwrap_err().0;
        assert!(error.contains("line 6") && error.contains("did you mean `source`?"), "{error}");
        for join in ["\"asg\"", "[\"asg\"]"] {
            assert_eq!(FileConfig::parse(&format!("join = {join}")).unwrap().cluster.join, ["asg"]);
        }
        assert_eq!(FileConfig::parse("join = \"a:1,b:2\"").unwrap().cluster.join, ["a:1", "b:2"]);
        let error = FileConfig::parse("join = 3").unwrap_err().0;
        assert!(error.contains("a list of such strings"), "{error}");
        let error = FileConfig::parse("lease_seconds = \"x\"").unwrap_err().0;
        assert!(error.contains("line 1"), "{error}");
        let flags = Overrides { lease_seconds: Some(0), exports: vec!["/d=file:///d".into()], ..Overrides::default() };
        let error = Config::resolve(FileConfig::default(), flags).unwrap_err().0;
        assert!(error.contains("5 to 3600"), "{error}");
        assert!(Config::resolve(FileConfig::default(), Overrides::default()).unwrap_err().0.contains("--export"));
        for (keytab, is_valid) in [(None, false), (Some("/etc/krb5.keytab".into()), true)] {
            let flags = Overrides { keytab, exports: vec!["/d=file:///d,sec=krb5p".into()], ..Overrides::default() };
            assert_eq!(Config::resolve(FileConfig::default(), flags).is_ok(), is_valid);
        }
    }
}
