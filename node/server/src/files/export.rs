//! Exports: a named source with its access rules and user mapping.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use forebay_proto::{nfs4::Status, rpc};
use forebay_vfs::{
    Credentials, SourceError, SourceFsid,
    volume::{Volume, caching::Client},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    clients::{Answers, Clients, Name, is_listed},
    hosts::Hosts,
    security::Security,
};
use crate::encryption::TlsIdentity;

/// The conventional ID of `nobody`.
pub const ANONYMOUS: u32 = 65_534;

/// The directory in an export's root that holds backups of the metadata store. It is hidden from clients.
pub const HIDDEN_DIRECTORY: &[u8] = forebay_vfs::volume::HIDDEN_DIRECTORY.as_bytes();

/// Which users are mapped to the anonymous user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Squash {
    /// uid 0 and gid 0 become anonymous.
    #[default]
    Root,
    /// No user is mapped: clients are trusted with root.
    None,
    /// All users become anonymous.
    All,
}

/// Whether clients may get delegations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Delegations {
    #[default]
    Off,
    Read,
}

impl std::str::FromStr for Delegations {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self::Off),
            "read" | "on" => Ok(Self::Read),
            _ => Err(format!("delegations={text}: expected off, read or on")),
        }
    }
}

/// Where byte-range locks are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Locking {
    /// At the source, for the clients that the policy protects from other machines there.
    #[default]
    On,
    Source,
    /// Locks exclude only the clients of this node or cluster.
    Local,
    Off,
}

impl std::str::FromStr for Locking {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "on" => Ok(Self::On),
            "source" => Ok(Self::Source),
            "local" => Ok(Self::Local),
            "off" => Ok(Self::Off),
            _ => Err(format!("locks={text}: expected on, source, local or off")),
        }
    }
}

/// What an export allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportOptions {
    /// Refuse all mutations with ROFS.
    pub read_only: bool,
    /// Acknowledge a mutation of names or attributes only once it is on disk, as RFC 8881 §18 requires.
    pub sync: bool,
    /// Which users are mapped to the anonymous user.
    pub squash: Squash,
    pub anonymous_uid: u32,
    pub anonymous_gid: u32,
    /// Take users' groups from this machine's name service, not from the call.
    pub looks_up_groups: bool,
    /// Use the filehandle table even for source handles that could be embedded.
    pub table_handles: bool,
    /// Backups of the metadata store may be written to the source, unless the export is read-only.
    pub backup: bool,
    /// Hide the backup directory from clients. Off if the clients are Forebay nodes that write their backups there.
    pub hides_copies: bool,
    /// NFSv3 clients may use it.
    pub nfs3: bool,
    /// Clients may get pNFS layouts and read directly from the stripe owners.
    pub pnfs: bool,
    pub delegations: Delegations,
    /// The accepted security flavours.
    pub security: Security,
    /// Who may use the export. Empty means all.
    pub clients: Vec<Clients>,
    /// Only TLS clients may use the export.
    pub encrypted: bool,
    /// The client certificate must have one of these names, which may be like `*.farm.example`. Empty means any client.
    pub certificates: Vec<String>,
    /// Calls without Kerberos must come from a reserved port, which only a client's root can bind.
    pub is_secure: bool,
    pub locks: Locking,
    /// Changes of names, sizes and permissions are logged.
    pub is_audited: bool,
}

impl Default for ExportOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            sync: true,
            squash: Squash::Root,
            anonymous_uid: ANONYMOUS,
            anonymous_gid: ANONYMOUS,
            looks_up_groups: false,
            table_handles: false,
            backup: true,
            hides_copies: true,
            nfs3: true,
            pnfs: true,
            delegations: Delegations::Off,
            security: Security::default(),
            clients: Vec::new(),
            encrypted: false,
            certificates: Vec::new(),
            is_secure: false,
            locks: Locking::On,
            is_audited: false,
        }
    }
}

/// Why a client may not use an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenyReason {
    /// It is not known to be among the export's clients.
    Network,
    /// It does not use TLS.
    Clear,
    /// It presented no certificate with one of the export's names.
    Certificate,
}

impl ExportOptions {
    /// Whether clients may get layouts. Data servers speak NFSv3, so this needs AUTH_SYS.
    pub(crate) fn allows_layouts(&self) -> bool {
        self.pnfs && self.security.accepts_sys()
    }

    /// Whether the export is served over NFSv3, which needs AUTH_SYS.
    pub fn serves_nfs3(&self) -> bool {
        self.nfs3 && self.security.accepts_sys()
    }

    /// Whether the export requires TLS.
    pub fn requires_tls(&self) -> bool {
        self.encrypted || !self.certificates.is_empty()
    }

    /// Returns why a client may not use the export, or `None` if it may. For `tls`, see [`Caller::shown`].
    pub fn deny_reason(&self, address: IpAddr, answers: Answers<'_>, tls: Option<&TlsIdentity>) -> Option<DenyReason> {
        let has_name = |tls: &TlsIdentity| self.certificates.iter().any(|name| tls.matches_name(name));
        if self.admits(address, answers) != Some(true) {
            Some(DenyReason::Network)
        } else if !self.certificates.is_empty() && !tls.is_some_and(has_name) {
            Some(DenyReason::Certificate)
        } else if self.encrypted && tls.is_none() {
            Some(DenyReason::Clear)
        } else {
            None
        }
    }

    /// Whether a client is among the export's. `None` if that depends on a missing answer.
    #[inline]
    pub fn admits(&self, address: IpAddr, answers: Answers<'_>) -> Option<bool> {
        if self.clients.is_empty() { Some(true) } else { is_listed(&self.clients, address, answers) }
    }
}

/// The identity of a caller, before an export's squashing is applied.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's address.
    pub address: IpAddr,
    pub credential: rpc::Credential,
    /// The user's groups from the name service. `None` if no export uses them or the lookup found none.
    pub groups: Option<Arc<[u32]>>,
    /// The client's TLS identity, or `None` on an unencrypted connection.
    pub shown: Option<TlsIdentity>,
}

impl Caller {
    pub(crate) fn machine(&self) -> super::machine::Machine<'_> {
        super::machine::Machine::new(self.address, &self.credential)
    }
}

/// Identifies an export within this process across option changes. An export that is added again gets a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ExportId(u64);

/// A source under a name.
#[derive(Clone, Debug)]
pub struct Export {
    id: ExportId,
    /// `/name`, as in the pseudo file system.
    pub name: String,
    /// The source's URL, which is part of the key under which fsid indices are stored.
    pub url: String,
    pub options: ExportOptions,
    /// Where the files are.
    pub volume: Arc<dyn Volume>,
    /// A digest of the host and port that stand for the source's server.
    server: Arc<AtomicU64>,
    /// The export as each client network sees it, if they differ. The first that admits a client applies.
    variants: Vec<Arc<Export>>,
    /// Set if the variants have names: the export for a client whose answer has changed since its call was admitted.
    fallback: Option<Arc<Export>>,
    pub(crate) metrics: Arc<super::export_metrics::ExportMetrics>,
    /// The table of the namespace that serves the export.
    pub(crate) names: std::sync::OnceLock<Arc<super::name_table::NameTable>>,
    hosts: std::sync::OnceLock<Arc<Hosts>>,
    refusal_logged: Arc<parking_lot::Mutex<Option<std::time::Instant>>>,
    outage: Option<Arc<dyn OutageLimit>>,
    inner: Option<Arc<dyn InnerVolumes>>,
    /// The last client that was refused for its port.
    port_refusal: LastRefusal,
    /// The last client that was refused a lock which the source cannot hold.
    lock_refusal: LastRefusal,
}

type LastRefusal = Arc<parking_lot::Mutex<Option<(IpAddr, std::time::Instant)>>>;

/// The clients that a file server lists. `None` stands for all.
pub type ClientList = Option<Arc<[Clients]>>;

/// Which clients the source admits to the file systems that are mounted inside an export.
#[async_trait::async_trait]
pub trait InnerVolumes: std::fmt::Debug + Send + Sync {
    /// `None` admits nobody, but [`InnerVolumes::examine`] may change that.
    fn list(&self, fsid: SourceFsid) -> Option<ClientList>;

    /// Why some volumes admit none of the export's clients, as sentences for the operator.
    fn obstacles(&self) -> Vec<String>;

    /// Asks the source about a file system that `user` has reached.
    async fn examine(&self, fsid: SourceFsid, user: &Credentials) -> Result<(), SourceError>;
}

/// Limits how long calls wait for a source that is down.
pub trait OutageLimit: std::fmt::Debug + Send + Sync {
    /// The time until calls fail. `None` if the source is up, or if calls wait for as long as it takes.
    fn time_left(&self) -> Option<std::time::Duration>;
}

impl ExportId {
    /// Never 0.
    pub(crate) fn number(self) -> u64 {
        self.0
    }
}

impl Export {
    pub fn new(name: String, url: String, options: ExportOptions, volume: impl Into<Arc<dyn Volume>>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            id: ExportId(NEXT.fetch_add(1, Ordering::Relaxed)),
            server: Arc::new(xxh3_64(authority(&url).as_bytes()).into()),
            variants: Vec::new(),
            fallback: None,
            name,
            url,
            volume: view(&volume.into(), &options),
            options,
            metrics: Arc::default(),
            names: Default::default(),
            hosts: Default::default(),
            outage: None,
            inner: None,
            port_refusal: Arc::default(),
            lock_refusal: Arc::default(),
            refusal_logged: Arc::default(),
        }
    }

    /// An equal export with reference counts of its own.
    pub(super) fn replica(&self) -> Arc<Self> {
        let (variants, fallback) = (self.variants.iter().map(|it| it.replica()).collect(), self.fallback.clone());
        Arc::new(Self { variants, fallback, ..self.clone() })
    }

    /// The same export with other options.
    pub fn with_options(&self, options: ExportOptions) -> Self {
        let (name, url, volume) = (self.name.clone(), self.url.clone(), view(&self.volume, &options));
        Self {
            id: self.id,
            server: self.server.clone(),
            variants: Vec::new(),
            fallback: None,
            name,
            url,
            options,
            volume,
            metrics: self.metrics.clone(),
            names: self.names.clone(),
            hosts: self.hosts.clone(),
            outage: self.outage.clone(),
            inner: self.inner.clone(),
            port_refusal: self.port_refusal.clone(),
            lock_refusal: self.lock_refusal.clone(),
            refusal_logged: Arc::default(),
        }
    }

    /// Must precede [`Export::with_client_rules`].
    #[must_use]
    pub fn with_outage_limit(self, outage: Option<Arc<dyn OutageLimit>>) -> Self {
        Self { outage, ..self }
    }

    /// Must precede [`Export::with_client_rules`].
    #[must_use]
    pub fn with_inner_volumes(self, inner: Option<Arc<dyn InnerVolumes>>) -> Self {
        Self { inner, ..self }
    }

    /// Whether a caller is known to be admitted to one of the export's file systems.
    pub(crate) fn may_enter_now(&self, fsid: SourceFsid, caller: &Caller) -> bool {
        self.inner.as_ref().is_none_or(|inner| {
            inner.list(fsid).is_some_and(|list| list.is_none_or(|list| self.is_in(&list, caller.address) == Some(true)))
        })
    }

    /// Fails with ACCESS if the source's list for one of the export's file systems lacks the caller.
    pub(crate) async fn enter_volume(&self, fsid: SourceFsid, caller: &Caller) -> Result<(), Status> {
        let Some(inner) = &self.inner else { return Ok(()) };
        if inner.list(fsid).is_none() {
            inner.examine(fsid, &self.credentials(caller)).await?;
        }
        if let Some(Some(list)) = inner.list(fsid) {
            let names = || list.iter().flat_map(Clients::names).collect();
            self.resolve_names(names, caller.address, || self.is_in(&list, caller.address).is_some()).await?;
        }
        if self.may_enter_now(fsid, caller) {
            return Ok(());
        }
        if self.may_log_refusal() {
            let (export, address) = (&self.name, caller.address.to_canonical());
            tracing::warn!(export, %address, "a client is refused at an inner volume; list it at the source or set follow_clients=off, and remove any nocrossmnt");
        }
        Err(Status::Access)
    }

    /// See [`InnerVolumes::obstacles`].
    pub fn volume_obstacles(&self) -> Vec<String> {
        self.inner.iter().flat_map(|inner| inner.obstacles()).collect()
    }

    pub(crate) fn server(&self) -> u64 {
        self.server.load(Ordering::Relaxed)
    }

    /// Sets the [`authority`] that stands for the source's server.
    pub fn set_server(&self, authority: &str) {
        self.server.store(xxh3_64(authority.as_bytes()), Ordering::Relaxed);
    }

    /// The last client that was refused for its port, and when, unless the export now admits every port.
    pub fn port_refusal(&self) -> Option<(IpAddr, std::time::Instant)> {
        self.port_refusal.lock().filter(|_| self.options.is_secure)
    }

    /// The last client that was refused a lock because the source cannot hold it, and when, unless the export has chosen since.
    pub fn lock_refusal(&self) -> Option<(IpAddr, std::time::Instant)> {
        self.lock_refusal.lock().filter(|_| matches!(self.options.locks, Locking::On | Locking::Source))
    }

    pub(crate) fn record_lock_refusal(&self, caller: &Caller) {
        let (export, address) = (&self.name, caller.address.to_canonical());
        *self.lock_refusal.lock() = Some((address, std::time::Instant::now()));
        if self.may_log_refusal() {
            tracing::warn!(export, %address, "exclusive lock refused: the source cannot hold it; use an nfs:// source, or set locks=local");
        }
    }

    /// The result of a call that needs the source, during an outage with a limit.
    pub(crate) fn outage_status(&self) -> Option<Status> {
        self.outage.as_ref()?.time_left().map(|left| if left.is_zero() { Status::Io } else { Status::Delay })
    }

    /// Whether a client has made a call for it at this node.
    pub fn is_used(&self) -> bool {
        self.metrics.is_used()
    }

    /// Gives clients options of their own. The first of `rules` that includes a client applies.
    #[must_use]
    pub fn with_client_rules(self, rules: Vec<ExportOptions>) -> Self {
        let has_names = rules.iter().flat_map(|rule| &rule.clients).any(|clients| !clients.names().is_empty());
        let least = ExportOptions {
            read_only: true,
            squash: Squash::All,
            anonymous_uid: ANONYMOUS,
            anonymous_gid: ANONYMOUS,
            ..self.options.clone()
        };
        let fallback = has_names.then(|| Arc::new(self.with_options(least)));
        Self { variants: rules.into_iter().map(|rule| Arc::new(self.with_options(rule))).collect(), fallback, ..self }
    }

    fn has(&self, address: IpAddr, name: &Name) -> Option<bool> {
        self.hosts.get()?.has(address, name)
    }

    fn is_in(&self, list: &[Clients], address: IpAddr) -> Option<bool> {
        is_listed(list, address, &|name| self.has(address, name))
    }

    fn admits(&self, address: IpAddr) -> Option<bool> {
        self.options.admits(address, &|name| self.has(address, name))
    }

    /// Whether it is known which rule applies to a client, if any.
    pub(crate) fn is_identified(&self, address: IpAddr) -> bool {
        match self.fallback {
            Some(_) => {
                self.variants.iter().map(|rule| rule.admits(address)).find(|it| *it != Some(false)) != Some(None)
            }
            None => !self.variants.is_empty() || self.admits(address).is_some(),
        }
    }

    /// Waits until [`Export::is_identified`]. Fails with DELAY while the name service is silent.
    pub(crate) async fn identify(&self, address: IpAddr) -> Result<(), Status> {
        self.resolve_names(|| self.client_names(), address, || self.is_identified(address)).await
    }

    /// The host names, wildcards and netgroups in the export's rules.
    pub(super) fn client_names(&self) -> Vec<&Name> {
        let rules = self.variants.iter().map(|rule| &rule.options).chain([&self.options]);
        rules.flat_map(|rule| &rule.clients).flat_map(Clients::names).collect()
    }

    async fn resolve_names<'a>(
        &self,
        names: impl FnOnce() -> Vec<&'a Name>,
        address: IpAddr,
        is_decided: impl Fn() -> bool,
    ) -> Result<(), Status> {
        if is_decided() {
            return Ok(());
        }
        if let Some(hosts) = self.hosts.get() {
            Box::pin(hosts.settle(address, &names(), &is_decided)).await;
        }
        if is_decided() { Ok(()) } else { Err(Status::Delay) }
    }

    /// The export with the options that apply to a client.
    pub(crate) fn for_client(self: &Arc<Self>, address: IpAddr) -> &Arc<Self> {
        match self.variants.iter().map(|rule| (rule, rule.admits(address))).find(|(_, it)| *it != Some(false)) {
            Some((rule, Some(_))) => rule,
            _ => self.fallback.as_ref().unwrap_or(self),
        }
    }

    /// As [`Export::for_client`], without a change of the reference count if all clients have the same options.
    pub(crate) fn into_client(self: Arc<Self>, address: IpAddr) -> Arc<Self> {
        if self.variants.is_empty() { self } else { self.for_client(address).clone() }
    }

    pub(crate) fn set_names(&self, names: &Arc<super::name_table::NameTable>, hosts: &Arc<Hosts>) {
        self.names.get_or_init(|| names.clone());
        self.hosts.get_or_init(|| hosts.clone());
        self.variants.iter().chain(&self.fallback).for_each(|variant| variant.set_names(names, hosts));
    }

    pub(crate) fn log_refusal(&self, caller: &Caller) {
        if self.may_log_refusal() {
            let (export, address) = (&self.name, caller.address.to_canonical());
            tracing::warn!(export, %address, "the export does not admit this client; see `forebay export show --for`");
        }
    }

    /// Allows one message a second.
    fn may_log_refusal(&self) -> bool {
        let mut logged = self.refusal_logged.lock();
        let is_due = logged.is_none_or(|at| at.elapsed().as_secs() > 0);
        is_due.then(|| logged.replace(std::time::Instant::now())).is_some()
    }

    /// Fails with PERM, as Linux's server does, if the export is `secure` and any user could have forged the call.
    pub(crate) fn check_port(&self, caller: &Caller, is_reserved: bool) -> Result<(), Status> {
        if !self.options.is_secure || is_reserved || matches!(caller.credential, rpc::Credential::Vouched(_)) {
            return Ok(());
        }
        if self.may_log_refusal() {
            let (export, address) = (&self.name, caller.address.to_canonical());
            *self.port_refusal.lock() = Some((address, std::time::Instant::now()));
            tracing::warn!(export, %address, "call from a port above 1023 refused; mount without noresvport, or set `insecure`");
        }
        Err(Status::Perm)
    }

    /// Fails with NOTSUPP, as Linux's re-export does, if the export refuses locks.
    pub(crate) fn lockable(&self) -> Result<(), Status> {
        if self.options.locks == Locking::Off { Err(Status::NotSupp) } else { Ok(()) }
    }

    pub fn id(&self) -> ExportId {
        self.id
    }

    /// Whether a caller may use the export at all. [`Export::identify`] must precede this.
    pub fn allows(&self, caller: &Caller) -> bool {
        let answers = |name: &Name| self.has(caller.address, name);
        self.options.deny_reason(caller.address, &answers, caller.shown.as_ref()).is_none()
    }

    /// Whether a caller may use the export, or that depends on a missing answer.
    pub(crate) fn may_allow(&self, caller: &Caller) -> bool {
        self.allows(caller) || !self.is_identified(caller.address)
    }

    /// The credentials with which the caller's operations run.
    pub fn credentials(&self, caller: &Caller) -> Credentials {
        let (options, machine) = (&self.options, caller.address.into());
        let anonymous = || Credentials {
            uid: options.anonymous_uid,
            gid: options.anonymous_gid,
            groups: group_list([].into_iter()),
            machine,
        };
        let Some((uid, gid, sent_groups)) = caller.credential.user() else { return anonymous() };
        // The primary group is always the client's, so that `newgrp` works there.
        let looked_up = caller.groups.as_ref().filter(|_| options.looks_up_groups);
        match options.squash {
            Squash::All => anonymous(),
            Squash::None => {
                let groups = looked_up.cloned().unwrap_or_else(|| group_list(sent_groups.iter().copied()));
                Credentials { uid, gid, groups, machine }
            }
            Squash::Root => {
                let group = |gid: u32| if gid == 0 { options.anonymous_gid } else { gid };
                let groups = match looked_up {
                    Some(all) if !all.contains(&0) => all.clone(),
                    Some(all) => group_list(all.iter().copied().map(group)),
                    None => group_list(sent_groups.iter().copied().map(group)),
                };
                let uid = if uid == 0 { options.anonymous_uid } else { uid };
                Credentials { uid, gid: group(gid), groups, machine }
            }
        }
    }

    /// Fails with ROFS if the export is read-only.
    pub fn writable(&self) -> Result<(), Status> {
        if self.options.read_only { Err(Status::Rofs) } else { Ok(()) }
    }
}

/// The volume with the freshness that the clients with these options need.
fn view(volume: &Arc<dyn Volume>, options: &ExportOptions) -> Arc<dyn Volume> {
    let client = if options.read_only { Client::Reader } else { Client::Writer };
    volume.as_cache().map_or_else(|| volume.clone(), |cache| cache.view(client))
}

/// Collects groups. Each operation of a COMPOUND needs the same list, so the thread's last one is reused.
fn group_list(groups: impl Iterator<Item = u32> + Clone) -> Arc<[u32]> {
    thread_local!(static LAST: std::cell::RefCell<Arc<[u32]>> = std::cell::RefCell::new(Arc::from([])));
    LAST.with_borrow_mut(|last| {
        if !groups.clone().eq(last.iter().copied()) {
            *last = groups.collect();
        }
        last.clone()
    })
}

/// The `host[:port]` of a source's URL, in one spelling.
pub fn authority(url: &str) -> String {
    let authority = url.split('/').nth(2).unwrap_or_default();
    authority.strip_suffix(":2049").unwrap_or(authority).to_ascii_lowercase()
}
