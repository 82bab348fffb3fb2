//! Parses an export: `/name=URL[,option…]`.

use std::{fmt::Write as _, path::PathBuf, time::Duration};

use forebay_cache::{CachedOptions, Consistency, LookupCache, OnPartition, Policy};
use forebay_server::files::{Delegations, Export, ExportOptions};
use forebay_sources::budget::BudgetMode;
use forebay_vfs::units;

use super::{
    ConfigError,
    client_rules::{ClientRules, Notation},
    discovery::{RULE_OPTIONS, Rule, is_rule_option},
    suggest,
};

#[derive(Clone, Debug)]
pub struct ExportSettings {
    /// `/name`.
    pub name: String,
    pub url: String,
    /// Its options, as given.
    pub given: Vec<String>,
    /// The parsed `url`.
    pub source: SourceConfig,
    pub options: ExportOptions,
    pub clients: ClientRules,
    /// The options that do not concern `clients`.
    pub(crate) others: Vec<String>,
    /// The options that contradict each other, and what else is probably not meant.
    pub(crate) contradictions: Vec<String>,
    pub(crate) doubts: Vec<String>,
    pub(crate) widenings: Vec<String>,
    pub(crate) names_clients: bool,
    /// The option `follow_clients`, if it is stated.
    pub follows_clients: Option<bool>,
    /// `nocrossmnt`: no client enters the source's inner volumes.
    pub is_one_volume: bool,
    /// Set if this stands for the exports that are discovered at its source.
    pub rule: Option<Rule>,
    pub remote: RemoteSettings,
}

/// The other fields follow from these.
impl PartialEq for ExportSettings {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.url, &self.given) == (&other.name, &other.url, &other.given)
    }
}

/// A parsed source URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceConfig {
    /// `file:///path`.
    Local(PathBuf),
    /// `nfs://host[:port]/path`: NFSv4.1 or 4.2.
    Nfs4(Server),
    /// `nfs3://host[:port]/path`.
    Nfs3(Server),
}

/// A file server and an exported path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// Name or address.
    pub host: String,
    /// `None`: the default port.
    pub port: Option<u16>,
    /// `/path`.
    pub path: String,
}

/// Options for a remote source.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteSettings {
    /// Cache policy and read-ahead.
    pub cached: CachedOptions,
    /// Memory for the metadata cache; `None`: a share of the RAM cache.
    pub metadata: Option<u64>,
    /// Bytes of the NVMe store that the export may fill.
    pub quota: Option<u64>,
    /// TCP connections to the source; `None`: a default that depends on the host.
    pub connections: Option<u32>,
    /// Maximum calls in flight to the source. Beyond 128, they are added only while its latency stays flat.
    pub slots: u32,
    /// Whether to use TLS to the source.
    pub encrypted: bool,
    /// The MOUNT port of an NFSv3 source; `None`: query its port mapper.
    pub mount_port: Option<u16>,
    /// Timeout for read-only calls, after which the client is told to retry.
    pub timeout: Duration,
    /// How the source meters and limits throughput.
    pub budget: BudgetMode,
    /// The initial balance in bytes, if the mode has one.
    pub budget_balance: Option<u64>,
    /// The budget is for the whole cluster rather than for each node.
    pub has_cluster_budget: bool,
    /// The cache may fetch what no client has requested yet.
    pub is_prefetching: bool,
    pub fetches_written: bool,
    /// The operator has declared that the source changes only through the cache.
    pub is_sole_writer: bool,
    /// How long calls wait for a source that is down, if that is limited.
    pub fail_after: Option<Duration>,
}

impl Default for RemoteSettings {
    fn default() -> Self {
        Self {
            cached: CachedOptions::default(),
            metadata: None,
            quota: None,
            connections: None,
            slots: 1024,
            encrypted: false,
            mount_port: None,
            timeout: Duration::from_secs(10),
            budget: BudgetMode::None,
            budget_balance: None,
            has_cluster_budget: false,
            is_prefetching: true,
            fetches_written: false,
            is_sole_writer: false,
            fail_after: None,
        }
    }
}

const EXPORT_OPTIONS: &[&str] = &[
    "rw",
    "ro",
    "sync",
    "async",
    "root_squash",
    "no_root_squash",
    "all_squash",
    "secure",
    "insecure",
    "anonuid=",
    "anongid=",
    "groups=",
    "clients=",
    "filehandles=",
    "backup=",
    "nfs3=",
    "locks=",
    "audit=",
    "pnfs=",
    "delegations=",
    "sec=",
    "tls=",
    "certificate=",
    "follow_clients=",
];

const NETWORK_OPTIONS: &[&str] = &[
    "policy=",
    "acregmin=",
    "acregmax=",
    "acdirmin=",
    "acdirmax=",
    "actimeo=",
    "lookupcache=",
    "serve_stale=",
    "on_partition=",
    "source_writers=",
    "readahead=",
    "prefetch=",
    "fetch_written=",
    "quota=",
    "ttl=",
    "atime=",
    "metadata=",
    "connections=",
    "slots=",
    "source_tls=",
    "mountport=",
    "timeout=",
    "fail_after=",
    "budget=",
    "budget_balance=",
    "budget_scope=",
];

impl ExportSettings {
    /// Parses an export record from the metadata store. `name` is its key there.
    ///
    /// # Errors
    /// The record is invalid.
    pub fn of_record(name: &str, record: &forebay_meta::state::ExportRecord) -> Result<Self, ConfigError> {
        let name = name.strip_prefix(&record.source).and_then(|rest| rest.strip_prefix(' ')).unwrap_or(name);
        Self::new(name, &record.source, record.options.iter().map(String::as_str))
    }

    /// Converts the export to its record for the metadata store.
    pub fn to_record(&self) -> forebay_meta::state::ExportRecord {
        forebay_meta::state::ExportRecord { source: self.url.clone(), options: self.given.clone() }
    }

    /// The key in the export table: the name, which for a discovery rule follows the URL.
    pub fn key(&self) -> String {
        if self.is_rule() { format!("{} {}", self.url, self.name) } else { self.name.clone() }
    }

    pub fn is_rule(&self) -> bool {
        self.rule.is_some()
    }

    pub fn is_local(&self) -> bool {
        matches!(self.source, SourceConfig::Local(_))
    }

    /// The options of each client network. The first that includes a client applies to it.
    pub fn rules(&self) -> Vec<ExportOptions> {
        if self.clients.is_uniform() {
            vec![self.options.clone()]
        } else {
            self.clients.each_onto(&self.options).collect()
        }
    }

    /// Adds the client rules to an export that has `self.options`.
    pub fn protect(&self, export: Export) -> Export {
        let rules = if self.clients.is_uniform() { Vec::new() } else { self.rules() };
        export.with_client_rules(rules)
    }

    /// What is valid, but probably not meant, and does not keep `forebay config check` from succeeding.
    pub fn cautions(&self) -> impl Iterator<Item = String> {
        self.doubts.iter().chain(&self.widenings).map(|doubt| format!("export `{}`: {doubt}", self.name))
    }

    /// An export with the clients of `notation`, to which its other options are not applied yet.
    pub(crate) fn with_clients(
        (name, url): (&str, &str),
        source: SourceConfig,
        given: Vec<String>,
        notation: Notation,
    ) -> Self {
        let (clients, (rule, remote)) = (notation.rules(), Default::default());
        let (names_clients, follows_clients) = (notation.names_clients(), None);
        let (Notation { others, contradictions, doubts, widenings, .. }, options) =
            (notation, clients.onto(ExportOptions::default()));
        let (name, url) = (name.to_owned(), url.to_owned());
        Self {
            name,
            url,
            given,
            source,
            options,
            clients,
            others,
            contradictions,
            doubts,
            widenings,
            names_clients,
            follows_clients,
            is_one_volume: false,
            rule,
            remote,
        }
    }

    /// Builds an export from its parts, with the meaning that they have in a stored record. Input needs
    /// [`ExportSettings::with_defaults`].
    ///
    /// # Errors
    /// A part is invalid. The message names it and the accepted values.
    pub fn new<'a>(name: &str, url: &str, options: impl Iterator<Item = &'a str>) -> Result<Self, ConfigError> {
        let invalid = |what: &str| ConfigError(format!("export `{name}`: {what}"));
        let parts = || name.split('/').skip(1);
        if !name.starts_with('/') || name != "/" && parts().any(|part| matches!(part, "" | "." | "..")) {
            return Err(invalid(
                "the name must be an absolute path without empty components, `.` or `..`, such as /data",
            ));
        }
        if parts().any(|part| part.len() > forebay_server::files::names::NAME_MAX || part.contains('\0')) {
            return Err(invalid("a component of the name is longer than 255 bytes or contains a NUL"));
        }
        let source = SourceConfig::parse(url).map_err(|what| invalid(&format!("source `{url}`: {what}")))?;
        let given: Vec<_> = options.filter_map(current_option).collect();
        let notation = Notation::parse(&given).map_err(|what| invalid(&what))?;
        let mut export = Self::with_clients((name, url), source, notation.stored(&given), notation);
        export.apply_others().map_err(|what| invalid(&what))?;
        Ok(export)
    }
}

/// Today's form of an option that an earlier release may have stored. `None` if it has no effect.
fn current_option(option: &str) -> Option<String> {
    match option {
        "delegations=on" => Some("delegations=read".into()),
        "source_quotas=auto" | "source_quotas=none" => None,
        _ => Some(option.into()),
    }
}

impl SourceConfig {
    /// `None` for a local directory.
    pub fn server(&self) -> Option<&Server> {
        if let Self::Nfs4(server) | Self::Nfs3(server) = self { Some(server) } else { None }
    }

    /// Whether two URLs are spellings of one source.
    pub fn is_same(one: &str, other: &str) -> bool {
        let normalized = |url| {
            Self::parse(url).ok().map(|source| match source {
                Self::Nfs4(server) => Self::Nfs4(server.normalized()),
                Self::Nfs3(server) => Self::Nfs3(server.normalized()),
                local => local,
            })
        };
        one == other || normalized(one).is_some_and(|one| Some(one) == normalized(other))
    }

    pub fn parse(url: &str) -> Result<Self, String> {
        let expected = "expected file:///path, nfs://host[:port]/path (NFSv4.1 or 4.2) or nfs3://host[:port]/path";
        let (scheme, rest) = url.split_once("://").ok_or_else(|| expected.to_owned())?;
        match scheme {
            "file" if rest.starts_with('/') => percent_decode(rest).map(Self::Local),
            "nfs" => Server::parse(rest).map(Self::Nfs4),
            "nfs3" => Server::parse(rest).map(Self::Nfs3),
            _ => Err(expected.to_owned()),
        }
    }
}

impl Server {
    /// The same server and path in one spelling. The path has no trailing slash, and so is empty for the root.
    pub fn normalized(&self) -> Self {
        let path = self.path.split('/').filter(|name| !name.is_empty()).flat_map(|name| ["/", name]).collect();
        Self { host: self.host.to_ascii_lowercase(), port: self.port.filter(|port| *port != 2049), path }
    }
    /// `host[:port]/path`, `[v6]:port/path`.
    fn parse(text: &str) -> Result<Self, String> {
        let slash = text.find('/').ok_or("the path is missing; expected nfs://filer/export")?;
        let (authority, path) = text.split_at(slash);
        let (host, port) = match authority.strip_prefix('[') {
            Some(v6) => {
                let (host, port) = v6.split_once(']').ok_or("`[` without `]`")?;
                let port = match port {
                    "" => None,
                    port => Some(port.strip_prefix(':').ok_or("only :PORT may follow `]`")?),
                };
                (host, port)
            }
            None => authority.split_once(':').map_or((authority, None), |(host, port)| (host, Some(port))),
        };
        let port =
            port.map(|port| port.parse::<u16>().ok().filter(|port| *port != 0).ok_or("the port must be 1 to 65535"));
        if host.is_empty() {
            return Err("the host is missing; expected nfs://filer/export".into());
        }
        let path = percent_decode(path)?;
        let path = path.to_str().ok_or("the path must be UTF-8")?.to_owned();
        if path.split('/').any(|part| matches!(part, "." | "..")) {
            return Err("the path must not contain `.` or `..`".into());
        }
        Ok(Self { host: host.to_owned(), port: port.transpose()?, path })
    }
}

impl ExportSettings {
    /// Applies the options. The policy goes first, so that individual settings override it in any order.
    pub(crate) fn apply_others(&mut self) -> Result<(), String> {
        let (is_network, given) = (!self.is_local(), &self.others);
        for option in given {
            if let Some(("policy", value)) = option.split_once('=')
                && is_network
            {
                self.remote.cached.policy = Policy::preset(preset(value)?);
            }
        }
        if is_network && self.remote.cached.policy.consistency == Consistency::Scratch {
            // A read delegation lets a client cache no longer than this policy lets the node.
            self.options.delegations = Delegations::Read;
        }
        for option in given {
            let (key, value) = option.split_once('=').unwrap_or((option, ""));
            let is_network_option = NETWORK_OPTIONS.contains(&format!("{key}=").as_str()) || is_rule_option(option);
            if is_network_option && !is_network {
                return Err(format!("`{option}` applies only to NFS sources; a local directory is not cached"));
            }
            if is_rule_option(option) {
                continue;
            }
            if is_network_option {
                self.remote.apply(key, value).map_err(|what| format!("{key}={what}"))?;
            } else if key == "locks" {
                self.options.locks = value.parse()?;
            } else if key == "follow_clients" {
                self.follows_clients = Some(is_first(key, value, ["on", "off"])?);
            } else if option == "nocrossmnt" && is_network {
                self.is_one_volume = true;
            } else if key == "audit" {
                self.options.is_audited = !is_first(key, value, ["off", "on"])?;
            } else if !plain_option(&mut self.options, option)? {
                return Err(unknown(option, is_network));
            }
        }
        self.rule = Rule::parse(&self.given)?;
        let policy = &mut self.remote.cached.policy;
        policy.checks_opens &= !self.remote.is_sole_writer;
        if is_network && policy.consistency == Consistency::Strict && self.options.delegations != Delegations::Off {
            return Err("policy=strict revalidates on every access, so it requires delegations=off".into());
        }
        let is_given = |key: &str| given.iter().any(|option| option.split_once('=').is_some_and(|it| it.0 == key));
        for ((low, min), (high, max)) in [
            (("acregmin", &mut policy.acregmin), ("acregmax", &mut policy.acregmax)),
            (("acdirmin", &mut policy.acdirmin), ("acdirmax", &mut policy.acdirmax)),
        ] {
            match (is_given(low), is_given(high)) {
                _ if min <= max => continue,
                (true, true) => return Err(format!("{low} must not exceed {high}")),
                (true, false) => *max = *min,
                (false, _) => *min = *max,
            }
        }
        Ok(())
    }
}

impl RemoteSettings {
    fn apply(&mut self, key: &str, value: &str) -> Result<(), String> {
        let policy = &mut self.cached.policy;
        match key {
            "policy" => {}
            "acregmin" => policy.acregmin = units::duration(value)?,
            "acregmax" => policy.acregmax = units::duration(value)?,
            "acdirmin" => policy.acdirmin = units::duration(value)?,
            "acdirmax" => policy.acdirmax = units::duration(value)?,
            "actimeo" => {
                let timeout = units::duration(value)?;
                (policy.acregmin, policy.acregmax) = (timeout, timeout);
                (policy.acdirmin, policy.acdirmax) = (timeout, timeout);
            }
            "lookupcache" => {
                policy.lookupcache = match value {
                    "all" => LookupCache::All,
                    "positive" | "pos" => LookupCache::Positive,
                    "none" => LookupCache::None,
                    _ => return Err(format!("`{value}`: expected all, positive or none")),
                }
            }
            "serve_stale" => policy.serve_stale = units::duration(value)?,
            "on_partition" => {
                policy.on_partition = match value {
                    "serve" => OnPartition::Serve,
                    "refuse" => OnPartition::Refuse,
                    _ => return Err(format!("`{value}`: expected serve or refuse")),
                }
            }
            "readahead" => self.cached.readahead = bounded(units::size(value)?, 0, 1 << 30)?,
            "metadata" => self.metadata = Some(bounded(units::size(value)?, 1 << 20, 1 << 42)?),
            "quota" => self.quota = Some(units::size(value)?),
            "ttl" => self.cached.ttl = Some(units::duration(value)?),
            "atime" => {
                self.cached.atime = match value {
                    "on" => true,
                    "off" => false,
                    _ => return Err(format!("`{value}`: expected on or off")),
                }
            }
            "connections" => self.connections = Some(number(value, 1, 16)?),
            "slots" => self.slots = number(value, 1, 128)?,
            "source_tls" => self.encrypted = is_first(key, value, ["on", "off"])?,
            "prefetch" => self.is_prefetching = is_first(key, value, ["on", "off"])?,
            "fetch_written" => self.fetches_written = is_first(key, value, ["on", "off"])?,
            "fail_after" => self.fail_after = (value != "never").then(|| units::duration(value)).transpose()?,
            "source_writers" => self.is_sole_writer = !is_first(key, value, ["any", "none"])?,
            "mountport" => self.mount_port = u16::try_from(number(value, 1, 65_535)?).ok(),
            "timeout" => {
                let limits = Duration::from_secs(1)..=Duration::from_secs(600);
                let timeout = units::duration(value)?;
                self.timeout = Some(timeout).filter(|time| limits.contains(time)).ok_or("expected 1s to 600s")?;
            }
            "budget" => self.budget = BudgetMode::parse(value)?,
            "budget_scope" => self.has_cluster_budget = !is_first(key, value, ["node", "cluster"])?,
            "budget_balance" => self.budget_balance = Some(units::size(value)?),
            _ => return Err(format!("{value}: unknown option")),
        }
        Ok(())
    }
}

fn preset(value: &str) -> Result<Consistency, String> {
    match value {
        "read-mostly" | "scratch" => Ok(Consistency::Scratch),
        "one-second" => Ok(Consistency::OneSecond),
        "close-to-open" => Ok(Consistency::CloseToOpen),
        "strict" => Ok(Consistency::Strict),
        _ => Err(format!("policy=`{value}`: expected close-to-open, one-second, read-mostly or strict")),
    }
}

fn number(value: &str, min: u32, max: u32) -> Result<u32, String> {
    let number = value.parse::<u32>().ok().filter(|number| (min..=max).contains(number));
    number.ok_or(format!("`{value}`: expected {min} to {max}"))
}

fn bounded(value: u64, min: u64, max: u64) -> Result<u64, String> {
    let (low, high) = (units::show_size(min), units::show_size(max));
    if (min..=max).contains(&value) { Ok(value) } else { Err(format!("{value}: expected {low} to {high}")) }
}

/// Whether `key` is the name of an export option that takes a value.
pub(super) fn is_option(key: &str) -> bool {
    EXPORT_OPTIONS
        .iter()
        .chain(NETWORK_OPTIONS)
        .chain(&RULE_OPTIONS)
        .any(|option| option.strip_suffix('=') == Some(key))
}

fn unknown(option: &str, is_network: bool) -> String {
    let known: Vec<&str> = match is_network {
        true => EXPORT_OPTIONS.iter().chain(NETWORK_OPTIONS).chain(&RULE_OPTIONS).copied().collect(),
        false => EXPORT_OPTIONS.to_vec(),
    };
    let mut message = format!("unknown option `{option}`");
    suggest(&mut message, option.split('=').next().unwrap_or(option), &known);
    let _ = write!(message, ", or a client network such as 10.0.0.0/8, or a host as clients=NAME");
    message
}

/// Whether `value` is the first of an option's two values. Any third value is an error.
fn is_first(key: &str, value: &str, [first, second]: [&str; 2]) -> Result<bool, String> {
    match value {
        _ if value == first => Ok(true),
        _ if value == second => Ok(false),
        _ => Err(format!("{key}={value}: expected {first} or {second}")),
    }
}

/// Applies an option that is valid for all exports. Returns `false` if it is not one.
fn plain_option(options: &mut ExportOptions, option: &str) -> Result<bool, String> {
    match option.split_once('=') {
        Some(("groups", value)) => options.looks_up_groups = is_first("groups", value, ["server", "client"])?,
        Some(("clients", value)) => return Err(bad_network(value)),
        Some(("tls", value)) => options.encrypted = is_first("tls", value, ["required", "offered"])?,
        Some(("certificate", value)) => options.certificates.push(certificate_name(value)?),
        Some(("filehandles", value)) => options.table_handles = !is_first("filehandles", value, ["auto", "table"])?,
        Some(("backup", value)) => {
            (options.backup, options.hides_copies) = match value {
                "on" => (true, true),
                "off" => (false, true),
                "visible" => (false, false),
                _ => return Err(format!("backup={value}: expected on, off or visible")),
            }
        }
        Some(("nfs3", value)) => options.nfs3 = is_first("nfs3", value, ["on", "off"])?,
        Some(("delegations", value)) => options.delegations = value.parse()?,
        Some(("pnfs", value)) => options.pnfs = is_first("pnfs", value, ["auto", "off"])?,
        _ => return Ok(false),
    }
    Ok(true)
}

fn bad_network(value: &str) -> String {
    format!(
        "clients={value}: expected an address, a network such as 10.0.0.0/8, a host name, a wildcard or a @netgroup"
    )
}

/// Validates a certificate name, or a wildcard of the form `*.domain`.
fn certificate_name(value: &str) -> Result<String, String> {
    let parts = value.strip_prefix("*.").unwrap_or(value).split('.');
    let is_part =
        |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    if value.len() > 253 || !parts.into_iter().all(is_part) {
        return Err(format!("certificate={value}: expected a name, such as render1.farm.example or *.farm.example"));
    }
    Ok(value.to_ascii_lowercase())
}

/// `%2C` and the like, so that a path may hold a comma.
fn percent_decode(text: &str) -> Result<PathBuf, String> {
    use std::os::unix::ffi::OsStringExt;
    let bytes: Vec<u8> = percent_encoding::percent_decode_str(text).collect();
    // Each valid escape saves two bytes.
    if bytes.contains(&0) || bytes.len() + 2 * text.matches('%').count() != text.len() {
        return Err("`%` must be followed by two hexadecimal digits, and not 00".into());
    }
    Ok(std::ffi::OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use forebay_server::files::Squash;

    use super::*;
    use crate::changed_options;

    fn export(text: &str) -> Result<ExportSettings, String> {
        text.parse().map_err(|error: ConfigError| error.0)
    }

    #[test]
    fn export_options_are_parsed() {
        let local = export("/data=file:///srv/a%2Cb,ro,async,all_squash,anonuid=7,anongid=8,groups=server,filehandles=table,backup=off,nfs3=off,pnfs=off,delegations=on,sec=krb5p:krb5i,10.0.0.0/8,clients=fd00::1,tls=required,certificate=*.Farm.example")
            .unwrap();
        assert_eq!((local.name.as_str(), local.source), ("/data", SourceConfig::Local("/srv/a,b".into())));
        let options = ExportOptions {
            read_only: true,
            sync: false,
            squash: Squash::All,
            anonymous_uid: 7,
            anonymous_gid: 8,
            looks_up_groups: true,
            table_handles: true,
            backup: false,
            hides_copies: true,
            nfs3: false,
            pnfs: false,
            delegations: Delegations::Read,
            security: "krb5p:krb5i".parse().unwrap(),
            clients: vec!["10.0.0.0/8".parse().unwrap(), "fd00::1/128".parse().unwrap()],
            encrypted: true,
            certificates: vec!["*.farm.example".into()],
            ..ExportOptions::default()
        };
        assert_eq!(local.options, options);
        let remote = "/f=nfs://[fd00::2]:2050/vol/a,acregmin=1,policy=scratch,quota=1TiB,budget=elastic,slots=16";
        let remote = export(remote).unwrap();
        let server = Server { host: "fd00::2".into(), port: Some(2050), path: "/vol/a".into() };
        assert_eq!(remote.source, SourceConfig::Nfs4(server));
        assert_eq!(
            remote.remote.cached.policy.acregmin,
            Duration::from_secs(1),
            "a policy does not override an explicit option"
        );
        assert_eq!(remote.remote.cached.policy.acregmax, Duration::from_secs(3600));
        assert_eq!((remote.remote.quota, remote.remote.slots), (Some(1 << 40), 16));
        assert_eq!(export("/=file:///x").unwrap().name, "/");
        assert!(export("/a=nfs3://h/x,source_tls=on").unwrap().remote.encrypted);
        for (given, delegations) in [
            ("file:///x", Delegations::Off),
            ("nfs://h/x", Delegations::Off),
            ("nfs://h/x,policy=scratch", Delegations::Read),
            ("nfs://h/x,delegations=off,policy=scratch", Delegations::Off),
            ("nfs://h/x,policy=strict", Delegations::Off),
        ] {
            assert_eq!(export(&format!("/d={given}")).unwrap().options.delegations, delegations, "{given}");
        }
    }

    #[test]
    fn read_mostly_is_scratch_under_another_name() {
        let parse = |policy| format!("/a=nfs://h/x,policy={policy}").parse::<ExportSettings>().unwrap();
        let (new, old) = (parse("read-mostly"), parse("scratch"));
        assert_eq!(new.remote.cached.policy, old.remote.cached.policy);
        assert_eq!(new.options.delegations, Delegations::Read);
    }

    #[test]
    fn new_options_replace_conflicting_ones() {
        for (before, given, after) in [
            ("", "ro", "ro,*"),
            ("ro,async", "rw", "async,rw,*"),
            ("10.0.0.0/8,clients=fd00::1,ro", "10.1.0.0/16", "ro,10.1.0.0/16"),
            ("10.0.0.0/8", "rw", "10.0.0.0/8,rw"),
            ("no_root_squash,anonuid=7", "all_squash,anonuid=8", "all_squash,anonuid=8,*"),
            ("acregmin=1,policy=scratch", "actimeo=5", "acregmin=1,policy=scratch,actimeo=5,*"),
        ] {
            let list = |text: &str| text.split(',').filter(|part| !part.is_empty()).map(String::from).collect();
            let (before, given): (Vec<_>, Vec<_>) = (list(before), list(given));
            assert_eq!(changed_options(&before, &given).join(","), after, "{before:?} {given:?}");
        }
    }

    #[test]
    fn invalid_exports_yield_errors_with_valid_alternatives() {
        for (text, part) in [
            ("data=file:///x", "absolute path"),
            ("/data", "expected /NAME=URL"),
            ("/a//b=file:///x", "without empty components"),
            ("/a/../b=file:///x", "`..`"),
            ("/a=ftp://host/x", "nfs://host"),
            ("/a=file://x", "file:///path"),
            ("/a=nfs://host", "path is missing"),
            ("/a=nfs://host:0/x", "1 to 65535"),
            ("/a=nfs:///x", "host is missing"),
            ("/a=nfs://[fd00::2]2050/x", "only :PORT"),
            ("/a=nfs://h/a/../b", "`..`"),
            ("/a=file:///x,policy=strict", "only to NFS sources"),
            ("/a=nfs://h/x,policy=lax", "close-to-open, one-second, read-mostly or strict"),
            ("/a=nfs://h/x,delegations=some", "off, read or on"),
            ("/a=nfs://h/x,delegations=read,policy=strict", "requires delegations=off"),
            ("/a=nfs://h/x,acregmin=90,acregmax=60", "must not exceed"),
            ("/a=nfs://h/x,acregmim=3", "did you mean `acregmin`?"),
            ("/a=nfs://h/x,lookupcache=some", "all, positive or none"),
            ("/a=nfs://h/x,connections=17", "1 to 16"),
            ("/a=file:///x,source_tls=on", "only to NFS sources"),
            ("/a=nfs://h/x,source_tls=yes", "on or off"),
            ("/a=nfs://h/x,readahead=lots", "expected a size"),
            ("/a=nfs://h/x,budget=free", "elastic"),
            ("/a=file:///x,groups=ldap", "server or client"),
            ("/a=file:///x,tls=on", "required or offered"),
            ("/a=file:///x,sec=krb6", "krb5p:krb5i"),
            ("/a=file:///x,certificate=*", "*.farm.example"),
            ("/a=file:///x%0", "hexadecimal"),
            ("/a=file:///x%00", "not 00"),
            ("/a=file:///x,readonly", "Valid names: rw, ro"),
            ("/a=file:///x,no_rootsquash", "did you mean `no_root_squash`?"),
            ("/a=file:///x,anonuid=-1", "0 to 4294967294"),
            ("/a=file:///x,10.0.0.0/33", "10.0.0.0/8"),
        ] {
            let error = export(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
