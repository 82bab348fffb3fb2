//! The server that all connections share: the NFS state tables, the namespace and the clock.
//!
//! Invariants: no lock is held across an await. The lock order is clients, sessions, files. The locks of `lifecycle`
//! and `grace` come last.

mod clients;
mod failover;
pub mod fencing;
mod grace;
mod groups;
pub mod inspection;
pub(crate) mod lock_notify;
pub(crate) mod locks;
mod services;
pub mod source_locks;

use std::{
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

pub(crate) use self::services::ClusterServices;
pub use self::services::Security;
use forebay_client::socket::Dialer;
pub use forebay_cluster::options::Failover;
use forebay_idmap::IdMap;
use forebay_meta::{
    Command, MetadataError, MetadataStore, Reply,
    state::{Home, Identity, NodeId},
};
use forebay_percore::ReadMostly;
use forebay_proto::{
    limits::{OPERATIONS_MAX, RECORD_MAX},
    nfs4::{ClientId, SessionId, Verifier},
};
use forebay_vfs::shared_calls::SharedCalls;
use parking_lot::Mutex;

use crate::{
    files::{Delegations, Export, ExportId, Namespace, namespace::NamespaceError, opened::Opened},
    memory::Memory,
    metrics::NfsMetrics,
    state::{
        Now, StateKey,
        clients::Clients,
        drc::DuplicateRequestCache,
        duplicate_names::DuplicateNames,
        files::{Freed, StateTable},
        grace::Grace,
        holds::Holds,
        lifecycle::Lifecycle,
        mutations::Mutations,
        openings::Openings,
        provisional_ctimes::ProvisionalCtimes,
        redirect_counts::RedirectCounts,
        released::ReleasedClients,
        sessions::{ChannelLimits, Sessions},
        stale_opens::StaleOpens,
        visits::Visits,
        waiting::Waiter,
    },
    traffic::{Limits, Traffic},
    users::Users,
};

/// A file that is being pinned. If a client's OPEN waits for that, also its user and whether it writes.
type Pinning = (StateKey, Option<(forebay_vfs::Credentials, bool)>);

/// The ID of a standalone node.
const NODE: NodeId = NodeId(1);

/// The options of the NFS server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The client lease. After it expires, other clients may take over conflicting state.
    pub lease: Duration,
    /// How long clients may reclaim after a restart.
    pub grace: Duration,
    /// Maximum number of slots per session.
    pub slots: u32,
    /// A peer is disconnected if a partly transferred record makes no progress for this long.
    pub stall: Duration,
    /// How clients recover after their home node fails.
    pub failover: Failover,
    /// NFSv3 and MOUNT are served too.
    pub nfs3: bool,
    pub nfs4: bool,
    /// The upper bound on the exports' delegation settings.
    pub delegations: Delegations,
    /// Whether clients reach the node through a load balancer. `None` if the operator has not said.
    pub has_balancer: Option<bool>,
    pub client_limits: Limits,
    /// The memory for calls and replies; see [`memory_budget`](crate::memory_budget).
    pub memory_bytes: usize,
    /// Opens relay links, and connections to the daemons of NFSv3 clients.
    pub dialer: Dialer,
}

impl ServerOptions {
    fn grace_ms(&self) -> u64 {
        u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX)
    }
}

impl Default for ServerOptions {
    fn default() -> Self {
        let lease = Duration::from_secs(60);
        let (stall, failover) = (Duration::from_secs(60), Failover::default());
        Self {
            lease,
            grace: lease,
            slots: 128,
            stall,
            failover,
            nfs3: true,
            nfs4: true,
            delegations: Delegations::Read,
            has_balancer: Some(true),
            client_limits: Limits::default(),
            memory_bytes: crate::memory::BUDGET_DEFAULT,
            dialer: Dialer::default(),
        }
    }
}

/// Maximum size of a reply in a session's reply cache. The reply of any mutation fits.
const CACHED_REPLY_MAX: u32 = 4096;

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    MetadataStore(#[from] MetadataError),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    /// The metadata store has run out of boot epochs.
    #[error("the data directory has run out of boot epochs; move it away to start with a new one")]
    Epochs,
}

#[derive(Debug)]
pub struct Server {
    /// The namespace and filehandles.
    pub namespace: Namespace,
    /// Opens and locks.
    pub files: StateTable,
    pub sessions: Sessions,
    pub clients: Mutex<Clients>,
    /// The duplicate request cache for NFSv3.
    pub replies: DuplicateRequestCache,
    pub metrics: Arc<NfsMetrics>,
    /// The metadata store.
    pub plane: MetadataStore,
    pub identity: Identity,
    pub(crate) options: ServerOptions,
    grace: Grace,
    lifecycle: Mutex<Lifecycle>,
    adoption_ended: tokio::sync::Notify,
    /// The queues of newly opened small files. Each export has its own, so that a hung source delays no other's pins.
    pub(crate) opened: ReadMostly<ahash::HashMap<ExportId, tokio::sync::mpsc::Sender<Opened>>>,
    /// The files that are being opened at their sources.
    pub(crate) pinning: Arc<SharedCalls<Pinning>>,
    pub(crate) holds: Holds,
    pub(crate) openings: Openings,
    /// Whether any OPEN has needed a confirmation. Otherwise reads need not look for one.
    pub(crate) confirms_opens: AtomicBool,
    pub(crate) stale_opens: StaleOpens,
    pub(crate) provisional_ctimes: ProvisionalCtimes,
    pub(crate) visits: Visits,
    pub(crate) memory: Memory,
    /// The queue of new lock waiters.
    pub(crate) lock_waiters: tokio::sync::mpsc::Sender<Waiter>,
    pub(crate) nlm: crate::state::nfs3_locks::LockManager,
    pub(crate) at_sources: std::sync::OnceLock<source_locks::AtSources>,
    /// `None` on a standalone node.
    pub(crate) cluster: Option<ClusterServices>,
    security: Security,
    /// The cache of this machine's name service.
    pub users: LazyLock<Users>,
    pub(crate) released: Mutex<ReleasedClients>,
    pub(crate) duplicate_names: Mutex<DuplicateNames>,
    /// The last client that was refused for its version of NFS, with the name of that.
    pub version_refusal: Mutex<Option<(std::net::IpAddr, String, Instant)>>,
    /// The traffic of each client address.
    pub traffic: Traffic,
    pub activity: crate::activity::Activity,
    pub calls: crate::calls::Calls,
    /// The connections to floating addresses.
    pub endpoints: crate::endpoints::Endpoints,
    /// The node is draining, so new clients are relayed to other nodes.
    is_draining: AtomicBool,
    /// See [`Server::begin_redirects`].
    pub(crate) redirects: RedirectCounts,
    /// Mutations in flight, and the lease that they depend on; see [`Server::may_mutate`].
    pub(crate) mutations: Mutations,
    started: Instant,
    node: NodeId,
    epoch: u32,
    next_session: AtomicU64,
    write_verifier: AtomicU64,
}

impl Server {
    /// Begins the next boot epoch of a standalone node.
    pub async fn begin_epoch(metadata: &MetadataStore) -> Result<Home, StartError> {
        match metadata.propose(Command::StartEpoch { node: NODE }).await? {
            Reply::Epoch(epoch) => Ok(Home { node: NODE, epoch }),
            _ => Err(StartError::Epochs),
        }
    }

    /// The server of a standalone node. A grace period begins if there are client records.
    ///
    /// # Errors
    /// The exports do not form a namespace.
    pub fn standalone(
        exports: Vec<Export>,
        metadata: MetadataStore,
        home: Home,
        options: ServerOptions,
        security: Security,
    ) -> Result<Arc<Self>, StartError> {
        Self::new(exports, (metadata, home), options, security, |_| None)
    }

    /// `cluster` builds the services of a cluster node, which refer back to the server.
    pub(crate) fn new(
        exports: Vec<Export>,
        (metadata, home): (MetadataStore, Home),
        options: ServerOptions,
        security: Security,
        cluster: impl FnOnce(&Weak<Self>) -> Option<ClusterServices>,
    ) -> Result<Arc<Self>, StartError> {
        let identity = metadata.read(|state| state.identity.clone()).expect("an open store has an identity");
        let Home { node, epoch } = home;
        let grace = grace::at_start(&metadata, node, options.grace_ms());
        let seed = uuid::Uuid::new_v4().as_u64_pair().0;
        let namespace = Namespace::new(exports, metadata.clone(), &identity)?;
        Ok(Arc::new_cyclic(|server| Self {
            namespace,
            files: StateTable::new(epoch),
            sessions: Sessions::default(),
            clients: Mutex::new(Clients::new(epoch)),
            replies: DuplicateRequestCache::default(),
            metrics: Arc::new(NfsMetrics::new()),
            plane: metadata,
            identity,
            grace,
            lifecycle: Mutex::default(),
            adoption_ended: tokio::sync::Notify::new(),
            is_draining: AtomicBool::new(false),
            redirects: RedirectCounts::new(),
            mutations: Mutations::default(),
            opened: ReadMostly::default(),
            pinning: Arc::default(),
            holds: Holds::default(),
            openings: Openings::default(),
            confirms_opens: AtomicBool::new(false),
            stale_opens: StaleOpens::default(),
            provisional_ctimes: ProvisionalCtimes::default(),
            visits: Visits::default(),
            memory: Memory::new(options.memory_bytes),
            lock_waiters: lock_notify::start(server.clone()),
            nlm: Default::default(),
            at_sources: Default::default(),
            cluster: cluster(server),
            security,
            users: LazyLock::new(Users::default),
            released: Mutex::default(),
            duplicate_names: Mutex::default(),
            version_refusal: Mutex::default(),
            traffic: Traffic::new(options.client_limits),
            activity: Default::default(),
            calls: Default::default(),
            endpoints: Default::default(),
            started: Instant::now(),
            node,
            epoch,
            next_session: AtomicU64::new(1),
            write_verifier: AtomicU64::new(seed),
            options,
        }))
    }

    pub(crate) fn id_map(&self) -> &IdMap {
        &self.security.ids
    }

    /// Whether clients keep their state across a failover without reclaiming it.
    pub(crate) fn adopts_clients(&self) -> bool {
        self.options.failover != Failover::Reclaim
    }

    /// The node ID and boot epoch that identify this process as a home node.
    pub fn home(&self) -> Home {
        Home { node: self.node, epoch: self.epoch }
    }

    pub fn now(&self) -> Now {
        self.at(Instant::now())
    }

    /// Converts an instant to the server's clock.
    pub fn at(&self, instant: Instant) -> Now {
        let since = instant.saturating_duration_since(self.started);
        Now(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// The lease in milliseconds.
    pub fn lease_ms(&self) -> u64 {
        u64::try_from(self.options.lease.as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn grace_ms(&self) -> u64 {
        self.options.grace_ms()
    }

    /// The lease in seconds, as GETATTR reports it.
    pub fn lease_seconds(&self) -> u32 {
        u32::try_from(self.options.lease.as_secs()).unwrap_or(u32::MAX).max(1)
    }

    /// The limits of a session's fore channel.
    pub(crate) fn channel_limits(&self) -> ChannelLimits {
        let (record, operations) = (RECORD_MAX, OPERATIONS_MAX);
        ChannelLimits { record, cached: CACHED_REPLY_MAX, operations, slots: self.options.slots }
    }

    /// The upper bound on the exports' delegation settings.
    pub fn delegations(&self) -> Delegations {
        self.options.delegations
    }

    /// Whether NFSv3 clients are served.
    pub fn serves_nfs3(&self) -> bool {
        self.options.nfs3
    }

    /// The mount options for the versions that are served.
    pub fn served_versions(&self) -> &'static str {
        match (self.options.nfs4, self.options.nfs3) {
            (true, true) => "vers=4.2, vers=4.1 or vers=3",
            (true, false) => "vers=4.2 or vers=4.1",
            (false, _) => "vers=3",
        }
    }

    /// How long a partly transferred record may make no progress.
    pub fn stall(&self) -> Duration {
        self.options.stall
    }

    /// Returns a unique session ID. It consists of the boot epoch, by which any node finds the home node, the lower
    /// half of the client ID, which helps in reading traces, and a counter.
    pub(crate) fn new_session_id(&self, client: ClientId) -> SessionId {
        let number = u128::from(self.next_session.fetch_add(1, Ordering::Relaxed));
        let id = u128::from(self.epoch) << 96 | u128::from(client.0 & 0xffff_ffff) << 64 | number;
        SessionId(id.to_be_bytes())
    }

    /// The boot epoch of this process, which is the upper half of its client IDs.
    pub fn epoch(&self) -> u64 {
        u64::from(self.epoch)
    }

    /// Changes whenever unstable data may have been lost.
    pub fn write_verifier(&self) -> Verifier {
        self.write_verifier.load(Ordering::Relaxed).to_be_bytes()
    }

    /// Changes the write verifier, so that clients resend unstable data that may have been lost.
    pub(crate) fn bump_write_verifier(&self) {
        self.write_verifier.fetch_add(1, Ordering::Relaxed);
    }

    /// Releases in the metadata store the locks and share reservations of a removed export. If that fails, they are
    /// released with their clients.
    pub async fn release_freed(&self, freed: &[Freed]) {
        for file in freed {
            let owners = file.owners.iter().map(|owner| locks::Release::Owner(owner));
            let shares =
                file.denials.iter().map(|(client, owner)| locks::Reservation { client: *client, owner, bits: (0, 0) });
            for what in owners.chain(shares.map(locks::Release::Share)).collect::<Vec<_>>() {
                let _ = self.release(file.file, what).await;
            }
        }
    }

    /// Whether this node may send mutations. In a cluster that needs the node lease: once it expires, other nodes may
    /// adopt the clients, and a call from a stalled process could undo their later work.
    pub fn may_mutate(&self) -> bool {
        self.mutations.lease.is_valid_at(Instant::now())
    }

    /// Renews the node lease from `sent` on. After a gap, it first drops the state that the cluster has taken from it.
    pub async fn on_lease_renewed(&self, sent: Instant, valid: Duration) {
        if self.mutations.lease.is_valid_at(sent) || self.drop_lost_state().await.is_ok() {
            self.mutations.lease.renew(sent, valid);
        }
    }

    /// Begins a drain: new clients are relayed to other nodes.
    pub fn begin_drain(&self) {
        self.is_draining.store(true, Ordering::Release);
    }

    /// Sends clients that reconnect to this node back to the load balancer, for the rest of a drain.
    pub fn begin_redirects(&self) {
        self.redirects.begin();
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    async fn propose_or_log(&self, command: Command) -> bool {
        let proposed = self.plane.propose(command).await;
        if let Err(error) = &proposed {
            tracing::error!(%error, "cannot update the metadata store; retrying later");
        }
        proposed.is_ok()
    }

    /// Periodic work, every few seconds: ends the grace period and frees expired clients.
    pub async fn tick(&self) {
        let now = self.now();
        self.end_grace_if_due(now).await;
        self.retry_removals().await;
        self.drop_revoked_locks();
        self.plane.read(|state| {
            let released = state.clients.iter().filter(|record| record.home == Home::NONE);
            self.released.lock().observe(released.map(|record| ClientId(record.clientid)), now);
        });
        self.free_expired_clients(now).await;
    }

    /// Less frequent periodic work: releases files that were removed out of band.
    pub fn sweep(&self) {
        for export in self.namespace.tree().exports() {
            export.volume.sweep();
        }
    }
}
