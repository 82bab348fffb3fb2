//! Settings that adapt a node to its clients, sources and network. They are separate from [`Config`](super::Config),
//! whose fields are part of the released interface.
use std::{collections::BTreeSet, net::IpAddr, num::NonZeroU64, path::PathBuf};

use forebay_server::traffic::Limits;
use serde::Deserialize;

use super::{ConfigError, addresses};

/// The settings from the file or the command line.
#[derive(Clone, Debug, Default, Deserialize, clap::Args)]
pub(crate) struct InteropFlags {
    /// Address that serves only /healthz and /metrics, so that the admin port can stay on loopback [default: none].
    #[arg(long, value_name = "ADDR:PORT")]
    monitor: Option<std::net::SocketAddr>,
    /// Whether the admin routes that show clients, users and paths need the admin token. With auto, a loopback
    /// port requires it under any host name but localhost [default: auto].
    #[arg(long, value_name = "auto|open|token")]
    admin_reads: Option<String>,
    /// Names or addresses of a load balancer that NFSv3 clients mount, so that they reclaim their locks after a restore
    /// [default: none].
    #[arg(long, value_name = "NAME,…", env = "FOREBAY_MOUNT_NAMES")]
    #[serde(default, deserialize_with = "super::lenient::list")]
    mount_names: Vec<String>,
    /// Most NFS operations per second for one client address on this node [default: no limit].
    #[arg(long, value_name = "N")]
    client_operations_limit: Option<NonZeroU64>,
    /// Most bytes per second that one client address reads and writes on this node, such as 200MiB [default: no limit].
    #[arg(long, value_name = "SIZE")]
    #[serde(default, deserialize_with = "super::lenient::text")]
    client_bytes_limit: Option<String>,
    /// Answer on port 111 if it is free, and else register with the machine's rpcbind [default: auto].
    #[arg(long, value_name = "auto|off")]
    #[serde(default, deserialize_with = "super::lenient::text")]
    port_mapper: Option<String>,
    /// Domain of NFSv4 owner names; users of other domains are unknown [default: every domain is accepted].
    #[arg(long, value_name = "DOMAIN")]
    id_domain: Option<String>,
    /// Certificate chain that this node presents to sources with source_tls=on, in PEM.
    #[arg(long, value_name = "FILE")]
    tls_source_certificate: Option<PathBuf>,
    /// The private key of that certificate, in PEM.
    #[arg(long, value_name = "FILE")]
    tls_source_key: Option<PathBuf>,
    /// Close clients' connections so that a load balancer spreads them; auto: only in an AWS target group [default:
    /// auto].
    #[arg(long, value_name = "auto|on|off", env = "FOREBAY_REBALANCE", help_heading = "Cluster")]
    #[serde(default, deserialize_with = "super::lenient::text")]
    rebalance: Option<String>,
    /// Addresses that the nodes share and take over from each other, such as 10.0.0.16-10.0.0.27 [default: none].
    #[arg(long, value_name = "ADDR[-ADDR],…", help_heading = "Cluster")]
    #[serde(default, deserialize_with = "super::lenient::list")]
    floating_addresses: Vec<String>,
    /// Addresses or networks of proxies, whose connections must begin with PROXY protocol v2 [default: none].
    #[arg(long, value_name = "NETWORK,…")]
    #[serde(default, deserialize_with = "super::lenient::list")]
    trusted_proxies: Vec<String>,
    /// All values of `cache`, of which [`Config`](super::Config) has the first.
    #[arg(skip)]
    #[serde(default, deserialize_with = "super::lenient::list")]
    cache: Vec<PathBuf>,
}

/// When the admin routes that show clients, users and paths need the token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AdminReads {
    /// For a request to a loopback port under a foreign host name.
    #[default]
    Auto,
    Open,
    Token,
}

/// When a node closes connections to spread load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Rebalance {
    /// While the node knows of a load balancer in front of it.
    #[default]
    Auto,
    On,
    Off,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interop {
    pub monitor: Option<std::net::SocketAddr>,
    pub admin_reads: AdminReads,
    pub mount_names: Vec<String>,
    pub client_limits: Limits,
    pub is_port_mapper_off: bool,
    pub id_domain: Option<String>,
    /// The certificate chain and the key for sources.
    pub source_identity: Option<(PathBuf, PathBuf)>,
    pub rebalance: Rebalance,
    pub floating_addresses: BTreeSet<IpAddr>,
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// The directories or devices of the NVMe stores after the first.
    pub further_stores: Vec<PathBuf>,
}

impl Interop {
    /// Checks the settings that depend on `listen` and `cluster`.
    pub(crate) fn check(&self, listen: IpAddr, is_cluster: bool) -> Result<(), ConfigError> {
        let needs = |what: &str| Err(ConfigError(format!("floating_addresses needs {what}")));
        // IPv6 addresses sort last.
        match self.floating_addresses.last() {
            Some(_) if !is_cluster => needs("--cluster; a cluster may have a single node"),
            Some(address) if !listen.is_unspecified() || address.is_ipv6() && listen.is_ipv4() => {
                needs(&format!("a node that listens on all addresses, not on {listen}; use --listen [::]:PORT"))
            }
            _ => Ok(()),
        }
    }
}

impl InteropFlags {
    pub(crate) fn with_cache(self, cache: Vec<PathBuf>) -> Self {
        Self { cache, ..self }
    }

    /// Merges these flags over the file and the defaults.
    pub(crate) fn resolve(self, file: Self) -> Result<Interop, ConfigError> {
        let invalid =
            |key: &str, value: &str, expected: &str| ConfigError(format!("{key} is {value}; it must be {expected}"));
        let is_port_mapper_off = match self.port_mapper.or(file.port_mapper).as_deref() {
            None | Some("auto") => false,
            Some("off") => true,
            Some(other) => return Err(invalid("port_mapper", other, "auto or off")),
        };
        let rebalance = match self.rebalance.or(file.rebalance).as_deref() {
            None | Some("auto") => Rebalance::Auto,
            Some("on") => Rebalance::On,
            Some("off") => Rebalance::Off,
            Some(other) => return Err(invalid("rebalance", other, "auto, on or off")),
        };
        let admin_reads = match self.admin_reads.or(file.admin_reads).as_deref() {
            None | Some("auto") => AdminReads::Auto,
            Some("open") => AdminReads::Open,
            Some("token") => AdminReads::Token,
            Some(other) => return Err(invalid("admin_reads", other, "auto, open or token")),
        };
        let id_domain = self.id_domain.or(file.id_domain);
        if let Some(domain) =
            id_domain.as_ref().filter(|it| it.is_empty() || it.contains(|c: char| c == '@' || c.is_whitespace()))
        {
            return Err(invalid("id_domain", &format!("`{domain}`"), "a domain, such as studio.example"));
        }
        let certificate = self.tls_source_certificate.or(file.tls_source_certificate);
        let key = self.tls_source_key.or(file.tls_source_key);
        if certificate.is_some() != key.is_some() {
            return Err(ConfigError("--tls-source-certificate and --tls-source-key must be given together".into()));
        }
        let monitor = self.monitor.or(file.monitor);
        let mut client_limits = Limits::default();
        client_limits.operations = self.client_operations_limit.or(file.client_operations_limit);
        if let Some(text) = self.client_bytes_limit.or(file.client_bytes_limit) {
            let bytes = super::units::size(&text).ok().and_then(NonZeroU64::new);
            client_limits.bytes =
                Some(bytes.ok_or_else(|| invalid("client_bytes_limit", &text, "a size, such as 200MiB"))?);
        }
        let list = |flags: Vec<String>, file: Vec<String>| if flags.is_empty() { file } else { flags }.join(",");
        let mount_names = list(self.mount_names, file.mount_names);
        let mount_names: Vec<_> =
            mount_names.split(',').map(str::trim).filter(|it| !it.is_empty()).map(Into::into).collect();
        let is_host =
            |name: &str| name.len() <= 255 && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c));
        if let Some(name) = mount_names.iter().map(String::as_str).find(|name| !is_host(name)) {
            return Err(invalid("mount_names", &format!("`{name}`"), "a host name or an IP address"));
        }
        let stores = if self.cache.is_empty() { file.cache } else { self.cache };
        if let Some((_, path)) = stores.iter().enumerate().find(|(at, path)| stores[..*at].contains(path)) {
            return Err(ConfigError(format!("cache: {} is given twice", path.display())));
        }
        Ok(Interop {
            further_stores: stores.into_iter().skip(1).collect(),
            floating_addresses: addresses::pool(&list(self.floating_addresses, file.floating_addresses))
                .map_err(|error| ConfigError(format!("floating_addresses: {error}")))?,
            trusted_proxies: addresses::networks(&list(self.trusted_proxies, file.trusted_proxies))
                .map_err(|error| ConfigError(format!("trusted_proxies: {error}")))?,
            monitor,
            admin_reads,
            mount_names,
            client_limits,
            is_port_mapper_off,
            id_domain,
            source_identity: certificate.zip(key),
            rebalance,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_refused_by_name() {
        let resolve = |text: &str| InteropFlags::default().resolve(toml::from_str(text).expect("valid TOML"));
        assert_eq!(resolve(""), Ok(Interop::default()));
        assert_eq!(resolve("rebalance = 'on'").map(|it| it.rebalance), Ok(Rebalance::On));
        assert_eq!(resolve("cache = ['/a', '/b']").map(|it| it.further_stores), Ok(vec!["/b".into()]));
        for (text, named) in [
            ("cache = ['/a', '/b', '/a/']", "cache: /a/ is given twice"),
            ("rebalance = 'yes'", "rebalance"),
            ("floating_addresses = ['10.0.0.1', '10.0.0.0/8']", "floating_addresses"),
            ("trusted_proxies = 'proxy'", "trusted_proxies"),
            ("port_mapper = 'on'", "port_mapper"),
            ("id_domain = 'me@lab'", "id_domain"),
            ("tls_source_key = '/k'", "--tls-source-certificate"),
        ] {
            assert!(resolve(text).is_err_and(|error| error.0.contains(named)), "{text}");
        }
    }
}
