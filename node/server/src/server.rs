//! The server that all connections share: the NFS state tables, the namespace and the clock.
//!
//! Invariants: no lock is held across an await. The lock order is clients, sessions, files.

mod failover;
pub mod fencing;
mod groups;
mod services;

use std::{
    collections::{BTreeSet, HashSet},
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

pub use forebay_cluster::options::Failover;
use forebay_meta::{
    Command, MetadataError, MetadataStore, Reply,
    state::{ClientRecord, FORGET_MAX, Home, Identity, NodeId},
};
use forebay_proto::{
    limits::{OPERATIONS_MAX, RECORD_MAX},
    nfs4::{ClientId, SessionId, Status, Verifier},
};
use parking_lot::Mutex;

use self::services::{ClusterServices, SecurityServices};
use crate::{
    files::{Delegations, Export, Namespace, namespace::NamespaceError, opened::Opened},
    metrics::NfsMetrics,
    state::{
        Now,
        clients::{ClientShared, Clients, MigrationState},
        drc::DuplicateRequestCache,
        files::{Freed, StateTable},
        free_space::{FreeSpaceCache, Quotas},
        mutations::Mutations,
        recovery::Recovery,
        sessions::{ChannelLimits, Sessions},
        waiting::Waiter,
    },
    users::Users,
};

/// The ID of a standalone node.
const NODE: NodeId = NodeId(1);

/// The options of the NFS server.
#[derive(Clone, Copy, Debug)]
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
    /// The upper bound on the exports' delegation settings.
    pub delegations: Delegations,
}

impl Default for ServerOptions {
    fn default() -> Self {
        let lease = Duration::from_secs(60);
        let (stall, failover) = (Duration::from_secs(60), Failover::default());
        Self { lease, grace: lease, slots: 128, stall, failover, nfs3: true, delegations: Delegations::On }
    }
}

/// Maximum size of a reply in a session's reply cache. The reply of any mutation fits.
const CACHED_REPLY_MAX: u32 = 4096;

/// An expired client without conflicts keeps its state for this many leases (a courtesy client).
const COURTESY_LEASES: u64 = 24 * 60;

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
    options: ServerOptions,
    recovery: Mutex<Recovery>,
    /// The queue of newly opened small files. See [`open_pin::on_open`](crate::ops).
    pub(crate) opened: OnceLock<tokio::sync::mpsc::Sender<Opened>>,
    /// Cached free space, for the space limits of write delegations.
    pub(crate) free_space: FreeSpaceCache,
    pub(crate) quotas: Quotas,
    /// The queue of new lock waiters.
    pub(crate) lock_waiters: OnceLock<tokio::sync::mpsc::Sender<Waiter>>,
    /// Empty on a standalone node.
    pub(crate) cluster: ClusterServices,
    security: SecurityServices,
    /// The cache of this machine's name service.
    pub users: LazyLock<Users>,
    /// Removed clients whose records are still in the metadata store.
    pending_removal: Mutex<BTreeSet<ClientId>>,
    /// Clients being adopted. The metadata store assigns them to this node before they are in its tables.
    adopting: Mutex<HashSet<ClientId>>,
    in_grace: AtomicBool,
    /// The server started during the grace period after a restore from backup, when unrecorded clients may exist.
    awaits_unrecorded: bool,
    /// The node is draining, so new clients are relayed to other nodes.
    is_draining: AtomicBool,
    /// Mutations in flight, and the lease that they depend on; see [`Server::may_mutate`].
    pub(crate) mutations: Mutations,
    /// In a cluster: holds mutations back while those of a failed node may still reach the source.
    pub(crate) fencing: OnceLock<Arc<fencing::Fencing>>,
    started: Instant,
    node: NodeId,
    epoch: u32,
    next_session: AtomicU64,
    write_verifier: AtomicU64,
}

impl Server {
    /// Starts a standalone server in a new boot epoch. A grace period begins if there are client records.
    pub async fn start(
        exports: Vec<Export>,
        metadata: MetadataStore,
        options: ServerOptions,
        metrics: Arc<NfsMetrics>,
    ) -> Result<Self, StartError> {
        let Reply::Epoch(epoch) = metadata.propose(Command::StartEpoch { node: NODE }).await? else {
            return Err(StartError::Epochs);
        };
        Self::start_at(exports, metadata, options, metrics, Home { node: NODE, epoch })
    }

    /// Like [`Server::start`], with the node ID and the existing boot epoch in `home`. The server is standalone
    /// until [`Server::into_cluster_node`] consumes it.
    ///
    /// # Errors
    ///
    /// The exports do not form a namespace.
    pub fn start_at(
        exports: Vec<Export>,
        metadata: MetadataStore,
        options: ServerOptions,
        metrics: Arc<NfsMetrics>,
        home: Home,
    ) -> Result<Self, StartError> {
        let identity = metadata.read(|state| state.identity.clone()).expect("an open store has an identity");
        let Home { node, epoch } = home;
        // The clients of an earlier process of this node.
        let expected: Vec<_> = metadata.read(|state| {
            let local = state.clients.iter().filter(|record| record.home.node == node);
            local.map(|record| record.owner.0.clone()).collect()
        });
        // Clients whose home node is gone for good may reclaim at any node.
        let (orphans, awaits_unrecorded) =
            metadata.read(|state| (state.clients.reclaiming(), state.awaits_restored_clients()));
        let grace_ms = u64::try_from(options.grace.as_millis()).unwrap_or(u64::MAX);
        let recovery = Recovery::new(expected, Now(grace_ms));
        if recovery.in_grace() {
            let (clients, seconds) = (recovery.expected(), options.grace.as_secs());
            tracing::info!(clients, seconds, "grace period: clients from before the restart may reclaim");
        }
        if orphans > 0 {
            tracing::info!(clients = orphans, "grace period: orphaned clients may reclaim");
        }
        let seed = uuid::Uuid::new_v4().as_u64_pair().0;
        Ok(Self {
            namespace: Namespace::new(exports, metadata.clone(), &identity)?,
            files: StateTable::new(epoch),
            sessions: Sessions::default(),
            clients: Mutex::new(Clients::new(epoch)),
            replies: DuplicateRequestCache::default(),
            metrics,
            plane: metadata,
            identity,
            options,
            in_grace: AtomicBool::new(recovery.in_grace() || orphans > 0),
            awaits_unrecorded,
            is_draining: AtomicBool::new(false),
            mutations: Mutations::default(),
            fencing: OnceLock::new(),
            recovery: Mutex::new(recovery),
            opened: OnceLock::new(),
            free_space: FreeSpaceCache::default(),
            quotas: Quotas::default(),
            lock_waiters: OnceLock::new(),
            cluster: ClusterServices::default(),
            security: SecurityServices::default(),
            users: LazyLock::new(Users::default),
            pending_removal: Mutex::default(),
            adopting: Mutex::default(),
            started: Instant::now(),
            node,
            epoch,
            next_session: AtomicU64::new(1),
            write_verifier: AtomicU64::new(seed),
        })
    }

    /// Whether clients keep their state across a failover without reclaiming it.
    pub fn adopts_clients(&self) -> bool {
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

    /// The lease in seconds, as GETATTR reports it.
    pub fn lease_seconds(&self) -> u32 {
        u32::try_from(self.options.lease.as_secs()).unwrap_or(u32::MAX).max(1)
    }

    /// The limits of a session's fore channel.
    pub fn channel_limits(&self) -> ChannelLimits {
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

    /// How long a partly transferred record may make no progress.
    pub fn stall(&self) -> Duration {
        self.options.stall
    }

    /// Returns a unique session ID. It consists of the boot epoch, by which any node finds the home node, the lower
    /// half of the client ID, which helps in reading traces, and a counter.
    pub fn new_session_id(&self, client: ClientId) -> SessionId {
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
    pub fn bump_write_verifier(&self) {
        self.write_verifier.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether ordinary opens and locks must wait.
    pub fn in_grace(&self) -> bool {
        self.in_grace.load(Ordering::Acquire)
    }

    /// Whether the grace period blocks a client's opens and locks.
    ///
    /// In a cluster the metadata store reserves reclaimable locks. Grace then blocks only clients that are still
    /// reclaiming, and opens with a `deny` mode, since other opens are not known yet. After a restore from backup it
    /// blocks all clients.
    pub fn in_grace_for(&self, client: &ClientShared, deny: bool) -> bool {
        self.in_grace() && (deny || !client.reclaim_complete() || !self.is_clustered() || self.awaits_unrecorded)
    }

    /// Returns the number of clients that may still reclaim, and the milliseconds of grace left.
    pub fn grace_left(&self) -> (usize, u64) {
        let (orphans, left) = self.plane.read(|state| {
            let until = state.clients.iter().filter_map(|record| record.reclaim_until_ms);
            (state.clients.reclaiming(), until.max().map_or(0, |until| until.saturating_sub(state.now_ms)))
        });
        let recovery = self.recovery.lock();
        (recovery.expected() + orphans, recovery.left_ms(self.now()).max(left))
    }

    /// Whether orphaned clients may still reclaim at any node. The metadata store ends this for all nodes at once.
    fn has_reclaiming_orphans(&self) -> bool {
        self.plane.read(|state| state.clients.reclaiming() > 0)
    }

    /// Releases the locks that the metadata store reserved for a client and that it did not reclaim.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub async fn release_unreclaimed(&self, client: ClientId) -> Result<(), Status> {
        // In a cluster always propose, because this replica may lag behind even this node's own proposals.
        let reserves = self.is_clustered()
            || self.plane.read(|state| {
                let record = state.clients.client(client.0);
                let awaited = record.is_some_and(|record| record.reclaim_until_ms.is_some());
                awaited || state.locks.previous_clientid(client.0).is_some()
            });
        let is_done = !reserves || self.propose_or_log(Command::ReclaimComplete { clientid: client.0 }).await;
        if is_done { Ok(()) } else { Err(Status::Delay) }
    }

    /// Records that a client has finished reclaiming or will never reclaim, and ends the grace period after the last.
    pub async fn reclaim_done(&self, owner: &[u8]) {
        let obsolete = self.plane.read(|state| {
            let record = state.clients.of_owner(owner).filter(|record| record.reclaim_until_ms.is_some());
            record.filter(|record| record.home != self.home()).map(|record| record.clientid)
        });
        if let Some(clientid) = obsolete {
            // The client was never recorded at this node, and its record at the former home node is obsolete.
            self.propose_or_log(Command::ForgetClient { clientid }).await;
        }
        let is_over = {
            let mut recovery = self.recovery.lock();
            recovery.done(owner) || (self.in_grace() && !recovery.in_grace())
        };
        if is_over && !self.has_reclaiming_orphans() {
            self.end_grace("all clients have reclaimed").await;
        }
    }

    async fn end_grace(&self, reason: &str) {
        // Clients that did not return must not reclaim after the next restart, since others may use their files from
        // now on. The metadata store therefore has to record this first. If that fails, the timer retries.
        if self.propose_or_log(Command::ForgetUnreclaimed { home: self.home() }).await {
            self.in_grace.store(false, Ordering::Release);
            tracing::info!(reason, "grace period over");
        }
    }

    /// Frees all state of a client. Its sessions end at once. Returns `false` if its record could not be removed from
    /// the metadata store, in which case its opens and locks stay until a retry by the timer succeeds.
    pub async fn free_client(&self, client: ClientId) -> bool {
        self.free_clients(&[client]).await
    }

    /// Like [`Server::free_client`], for many clients in batches.
    async fn free_clients(&self, clients: &[ClientId]) -> bool {
        clients.iter().for_each(|client| self.sessions.remove_client(*client));
        let mut are_free = true;
        for batch in clients.chunks(FORGET_MAX) {
            // Remove the record before others can use the client's files, so that it cannot reclaim them after a crash.
            // Skip unrecorded clients, which are the majority, because a proposal waits for the disk.
            let recorded: Vec<u64> = self.plane.read(|state| {
                let may_be_recorded = |client: &u64| self.is_clustered() || state.clients.is_recorded(*client);
                batch.iter().map(|client| client.0).filter(may_be_recorded).collect()
            });
            let is_removed = match recorded[..] {
                [] => true,
                // Conditional on this node still being their home node, since they may fail over before the proposal
                // commits.
                _ => {
                    let node = self.home().node;
                    self.propose_or_log(Command::ForgetClientsAt { node, clientids: recorded.clone() }).await
                }
            };
            for client in batch {
                if is_removed || !recorded.contains(&client.0) {
                    self.pending_removal.lock().remove(client);
                    self.files.release_client(*client);
                } else {
                    self.pending_removal.lock().insert(*client);
                    are_free = false;
                }
            }
        }
        are_free
    }

    /// Releases in the metadata store the locks and share reservations of a removed export. If that fails, they are
    /// released with their clients.
    pub async fn release_freed(&self, freed: &[Freed]) {
        let Some(shared) = self.shared_locks() else { return };
        for file in freed {
            for owner in &file.owners {
                let _ = shared.release_owner(file.file, owner).await;
            }
            for (client, owner) in &file.denials {
                let _ = shared.unreserve(file.file, *client, owner).await;
            }
        }
    }

    /// Returns the record of a client owner, with a linearizable read.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub async fn client_record(&self, owner: &[u8]) -> Result<Option<ClientRecord>, Status> {
        if !self.is_clustered() {
            // On a standalone node the local replica is always current.
            return Ok(self.plane.read(|state| state.clients.of_owner(owner).cloned()));
        }
        let result = self.plane.read_linearizable(|state| state.clients.of_owner(owner).cloned()).await;
        result.map_err(|_| Status::Delay)
    }

    /// Whether a client still has its record. It may have re-registered at another node.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub async fn is_recorded(&self, client: ClientId) -> Result<bool, Status> {
        if !self.is_clustered() || self.plane.read(|state| state.clients.is_recorded(client.0)) {
            return Ok(true);
        }
        let result = self.plane.read_linearizable(|state| state.clients.is_recorded(client.0)).await;
        result.map_err(|_| Status::Delay)
    }

    /// Whether a client is one of this node's.
    pub fn has_client(&self, client: &ClientShared) -> bool {
        self.clients.lock().owner(client.id).is_some()
    }

    /// Checks that a client still exists after a call has created state for it. If not, this frees that state, which
    /// would otherwise leak.
    ///
    /// # Errors
    ///
    /// BADSESSION: the client was removed. DELAY: it migrated with its state in the metadata store, and must retry
    /// there.
    pub async fn ensure_client_present(&self, client: &ClientShared) -> Result<(), Status> {
        if self.has_client(client) {
            return Ok(());
        }
        if client.migration() == MigrationState::Gone {
            self.files.release_client(client.id);
            return Err(Status::Delay);
        }
        self.free_client(client.id).await;
        Err(Status::BadSession)
    }

    /// Whether this node may send mutations. In a cluster that needs the node lease: once it expires, other nodes may
    /// adopt the clients, and a call from a stalled process could undo their later work.
    pub fn may_mutate(&self) -> bool {
        self.mutations.lease.is_valid_at(Instant::now())
    }

    /// Renews the node lease from `sent` on. After a gap, it first drops the clients that other nodes have adopted.
    pub async fn on_lease_renewed(&self, sent: Instant, valid: Duration) {
        if !self.mutations.lease.is_valid_at(sent) {
            if self.plane.catch_up().await.is_err() {
                return;
            }
            self.drop_migrated_clients();
        }
        self.mutations.lease.renew(sent, valid);
    }

    /// Begins a drain: new clients are relayed to other nodes.
    pub fn begin_drain(&self) {
        self.is_draining.store(true, Ordering::Release);
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Starts a grace period in which the clients of a failed home node may reclaim at any node.
    ///
    /// # Errors
    ///
    /// DELAY: the metadata store is unavailable.
    pub async fn open_reclaim(&self, home: Home) -> Result<(), Status> {
        let grace_ms = u64::try_from(self.options.grace.as_millis()).unwrap_or(u64::MAX);
        let until_ms = self.plane.read(|state| state.now_ms).saturating_add(grace_ms);
        self.plane.propose(Command::OpenReclaim { home, until_ms }).await.map_err(|_| Status::Delay)?;
        // This replica must show the reclaiming clients before grace begins, or grace would end at once.
        self.plane.catch_up().await.map_err(|_| Status::Delay)?;
        self.in_grace.store(true, Ordering::Release);
        Ok(())
    }

    async fn propose_or_log(&self, command: Command) -> bool {
        let proposed = self.plane.propose(command).await;
        if let Err(error) = &proposed {
            tracing::error!(%error, "cannot update the metadata store; retrying later");
        }
        proposed.is_ok()
    }

    /// Frees a client with conflicting state if its lease has expired. Returns whether it was freed.
    pub async fn expire_if_due(&self, holder: ClientId) -> bool {
        (self.take_expired(holder) || self.is_unclaimed(holder).await) && self.free_client(holder).await
    }

    /// Whether a client is unknown both here and at all other nodes. It may have just migrated without this replica
    /// knowing, and only its new home node can tell whether its lease has expired.
    async fn is_unclaimed(&self, client: ClientId) -> bool {
        let is_awaited = || self.clients.lock().owner(client).is_some() || self.may_arrive(client);
        if !self.is_clustered() || !self.may_mutate() || is_awaited() {
            return false;
        }
        let me = self.home().node;
        let is_remote =
            |state: &forebay_meta::State| state.clients.client(client.0).is_some_and(|record| record.home.node != me);
        matches!(self.plane.read_linearizable(is_remote).await, Ok(false)) && !is_awaited()
    }

    /// Whether an unknown client may appear at any moment, to reclaim or because it is being adopted.
    fn may_arrive(&self, client: ClientId) -> bool {
        self.in_grace() || self.is_adopting(client)
    }

    /// Removes a client from the table if its lease has expired. The caller frees its state.
    fn take_expired(&self, client: ClientId) -> bool {
        if !self.may_mutate() {
            // Without a node lease, the client may be active at another node by now.
            return false;
        }
        let mut clients = self.clients.lock();
        // A client that is still expected is not in the table yet, and its state is reserved for it.
        let is_expected = clients.owner(client).is_none() && self.may_arrive(client);
        // In a cluster it may be at another node.
        let is_local = clients.owner(client).is_some() || !self.is_clustered();
        let is_expired = is_local && !is_expected && clients.is_expired(client, self.lease_ms(), self.now());
        if is_expired {
            clients.remove(client);
            // Until its record is removed, the client must not be mistaken for one that was just assigned to this node.
            self.pending_removal.lock().insert(client);
            tracing::warn!(client = client.0, "client lease expired; releasing its opens and locks");
        }
        is_expired
    }

    /// Periodic work, every few seconds: ends the grace period and frees expired clients.
    pub async fn tick(&self) {
        let now = self.now();
        let is_over = self.recovery.lock().tick(now);
        let may_end = is_over || (self.in_grace() && !self.recovery.lock().in_grace());
        if may_end && !self.has_reclaiming_orphans() {
            self.end_grace("timed out").await;
        }
        // Without a node lease, other nodes may be adopting the clients.
        if self.may_mutate() {
            if self.is_clustered() {
                // A migration that seemed to fail may have been committed after all.
                self.drop_migrated_clients();
            }
            let pending_removal: Vec<ClientId> = self.pending_removal.lock().iter().copied().collect();
            self.free_clients(&pending_removal).await;
        }
        let lease = self.lease_ms();
        self.clients.lock().drop_stale_unconfirmed(lease, now);
        let expired = self.clients.lock().expired(lease, now);
        let past_courtesy = self.clients.lock().expired(lease.saturating_mul(COURTESY_LEASES), now);
        let past_courtesy: HashSet<ClientId> = past_courtesy.into_iter().collect();
        let is_removable = |client: &ClientId| !self.files.has_state(*client) || past_courtesy.contains(client);
        // Check again, because a client may have renewed its lease since.
        let removed: Vec<ClientId> =
            expired.into_iter().filter(is_removable).filter(|client| self.take_expired(*client)).collect();
        self.free_clients(&removed).await;
    }

    /// Less frequent periodic work: releases files that were removed out of band.
    pub fn sweep(&self) {
        for export in self.namespace.tree().exports() {
            export.volume.sweep();
        }
    }

    /// Resolves a conflict with `holder`. Returns `Ok` if its lease had expired and the caller may retry, else
    /// `status`.
    pub async fn resolve_conflict(&self, holder: ClientId, status: Status) -> Result<(), Status> {
        let is_gone = match self.shared_locks() {
            Some(shared) => shared.expire(self, holder).await,
            None => self.expire_if_due(holder).await,
        };
        if is_gone { Ok(()) } else { Err(status) }
    }
}
