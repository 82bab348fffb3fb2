//! The client table: EXCHANGE_ID, and the client's part of CREATE_SESSION (RFC 8881 §18.35, §18.36).
//!
//! Invariants: each client owner has at most one confirmed and one unconfirmed record. A client ID is never reused.

mod layouts;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use forebay_meta::state::{self as meta, ClientRecord, Home};
use forebay_proto::{
    nfs4::{
        ClientId, SessionId, Status, Verifier, exchange_id,
        ops::create_session::{CreateSessionArgs, CreateSessionOk},
    },
    rpc::AuthFlavor,
};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use self::layouts::Layouts;
pub use super::migration::MigrationState;
use super::{Now, migration::Migration};
use crate::{encryption::owner_suffix, state::reports::ClientReport};

/// Maximum number of clients. Each confirmed one costs about a kilobyte and a record in the metadata store.
const CLIENTS_MAX: usize = 100_000;

/// Maximum number of sessions per client. Linux creates one, and another cluster's lock client one for each node.
const SESSIONS_PER_CLIENT_MAX: usize = 256;

/// A client whose calls were all relayed for this long counts as having no direct connection.
const RELAYED_MS: u64 = 10_000;
/// How long after a failover a client's calls may be retransmissions. It may get DELAY in between.
const RETRANSMIT_MS: u64 = 60_000;

/// A client's principal. A caller must have the same one to modify the client's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPrincipal {
    /// RPC flavour.
    pub flavor: u32,
    /// The uid for AUTH_SYS, a hash of the principal's name for Kerberos, otherwise 0.
    pub uid: u32,
}

impl ClientPrincipal {
    /// The encoding in a client record.
    fn to_bytes(self) -> [u8; 8] {
        (u64::from(self.flavor) << 32 | u64::from(self.uid)).to_be_bytes()
    }

    /// Decodes the principal of a client record. Returns `None` if it has another format.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let both = u64::from_be_bytes(bytes.try_into().ok()?);
        Some(Self { flavor: (both >> 32) as u32, uid: both as u32 })
    }
}

/// The client state that a session's operations use without locking the client table.
#[derive(Debug)]
pub struct ClientShared {
    pub id: ClientId,
    renewed: AtomicU64,
    /// The times of its last direct call and its last relayed call.
    last_call: [AtomicU64; 2],
    reclaim_complete: AtomicBool,
    /// The client had a record from before the grace period, so it may reclaim.
    pub may_reclaim: bool,
    /// The client was adopted, and may have stateids from its former home node.
    pub taken_over: bool,
    /// When the client was adopted, if its former home node failed. It will resend its unanswered calls.
    failed_over_at: Option<Now>,
    layouts: Layouts,
    /// The number of revoked delegations that the client has not freed.
    revoked: AtomicU32,
    /// Delegations from its former home node may have been lost, so it must be told once to test them.
    needs_test: AtomicBool,
    /// When it was adopted, if it had locks then. This node does not know when it got them.
    pub(crate) horizon: std::sync::OnceLock<std::time::Instant>,
    /// A recall is pending, but no callback from this node can reach the client.
    is_unreachable: AtomicBool,
    /// The number of its [`HeldBack`] connections.
    held_back: AtomicU32,
    /// This state has left the client table. The client may have returned since, with a new one.
    was_removed: AtomicBool,
    /// Its TLS identity. See [`owner_suffix`].
    pub mark: Option<Box<[u8]>>,
    /// A hash of its client owner, which survives restarts of the client and of this node.
    pub digest: u64,
    /// The address from which it has created its first session here.
    pub(crate) address: std::sync::OnceLock<std::net::IpAddr>,
    migration: Migration,
}

impl ClientShared {
    /// The state of a new client that may not reclaim.
    fn new(id: ClientId, owner: &[u8], now: Now) -> Self {
        Self {
            id,
            renewed: AtomicU64::new(now.0),
            last_call: Default::default(),
            reclaim_complete: AtomicBool::new(false),
            may_reclaim: false,
            taken_over: false,
            failed_over_at: None,
            layouts: Layouts::default(),
            revoked: AtomicU32::new(0),
            needs_test: AtomicBool::new(false),
            horizon: std::sync::OnceLock::new(),
            is_unreachable: AtomicBool::new(false),
            held_back: AtomicU32::new(0),
            was_removed: AtomicBool::new(false),
            mark: owner_suffix(owner),
            digest: xxh3_64(owner),
            address: std::sync::OnceLock::new(),
            migration: Migration::here(),
        }
    }

    /// Counts a revoked delegation.
    pub(crate) fn count_revoked(&self) {
        self.revoked.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the client has freed a revoked delegation.
    pub(crate) fn count_freed(&self) {
        self.revoked.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records that some of the client's delegations may have been lost.
    pub(crate) fn flag_lost_delegations(&self) {
        self.needs_test.store(true, Ordering::Relaxed);
    }

    /// Whether the client must be told to test its delegations. A possible loss in a failover is reported only once.
    pub(crate) fn take_lost_delegations(&self) -> bool {
        let needs_test = || self.needs_test.load(Ordering::Relaxed);
        self.revoked.load(Ordering::Relaxed) > 0 || needs_test() && self.needs_test.swap(false, Ordering::Relaxed)
    }

    /// Renews the lease.
    pub fn renew(&self, now: Now) {
        self.renewed.store(now.0, Ordering::Relaxed);
    }

    /// Records a direct or relayed call.
    pub(crate) fn record_call(&self, now: Now, relayed: bool) {
        self.last_call[usize::from(relayed)].store(now.0, Ordering::Relaxed);
    }

    fn last_calls(&self) -> [Now; 2] {
        [0, 1].map(|kind| Now(self.last_call[kind].load(Ordering::Relaxed)))
    }

    /// Records that a callback cannot reach the client. It is marked for migration if a call was relayed after `since`,
    /// or if it `is_busy` for a relayed call. Returns whether it was marked.
    pub(crate) fn mark_unreachable(&self, since: Now, is_busy: bool) -> bool {
        let [direct, relayed] = self.last_calls();
        let is_relayed = relayed > since || is_busy && relayed > direct;
        self.is_unreachable.fetch_or(is_relayed, Ordering::Relaxed);
        is_relayed
    }

    /// Whether the node's own limits keep it from reading what the client sends.
    pub(crate) fn is_held_back(&self) -> bool {
        self.held_back.load(Ordering::Relaxed) > 0
    }

    /// Whether this state has left the client table. That is recorded before the client's opens are freed.
    pub(crate) fn was_removed(&self) -> bool {
        self.was_removed.load(Ordering::Acquire)
    }

    /// Whether the client is active and all its recent calls were relayed.
    fn is_only_relayed(&self, now: Now) -> bool {
        let [direct, relayed] = self.last_calls();
        relayed.0 != 0 && now.since(relayed) < RELAYED_MS && now.since(direct) > RELAYED_MS
    }

    /// When the lease was last renewed.
    pub fn renewed(&self) -> Now {
        Now(self.renewed.load(Ordering::Relaxed))
    }

    /// Whether its calls may be retransmissions that its failed home node has already executed.
    pub(crate) fn may_retransmit(&self, now: Now) -> bool {
        self.failed_over_at.is_some_and(|at| now.since(at) < RETRANSMIT_MS)
    }

    /// RECLAIM_COMPLETE has been seen.
    pub fn reclaim_complete(&self) -> bool {
        self.reclaim_complete.load(Ordering::Acquire)
    }

    /// The client's migration state.
    pub fn migration(&self) -> MigrationState {
        self.migration.get()
    }

    /// Subscribes to the migration state.
    pub(crate) fn watch_migration(&self) -> watch::Receiver<MigrationState> {
        self.migration.subscribe()
    }

    /// Whether the client has migrated. Waits for the outcome of a migration in progress.
    pub async fn has_left(&self) -> bool {
        match self.migration() {
            MigrationState::Here => false,
            _ => self
                .watch_migration()
                .wait_for(|state| *state != MigrationState::Leaving)
                .await
                .is_ok_and(|state| *state == MigrationState::Gone),
        }
    }

    /// Cancels a migration, unless it has completed.
    pub(crate) fn cancel_migration(&self) {
        self.migration.cancel();
    }

    pub(crate) fn set_migration(&self, state: MigrationState) {
        self.migration.set(state);
    }

    /// Records RECLAIM_COMPLETE. Returns `false` if it was already recorded.
    pub(crate) fn complete_reclaim(&self) -> bool {
        !self.reclaim_complete.swap(true, Ordering::AcqRel)
    }
}

/// Records, until it is dropped, that one of a client's connections is not read because of the node's limits.
#[derive(Debug)]
pub(crate) struct HeldBack(Arc<ClientShared>);

impl HeldBack {
    pub(crate) fn new(client: &Arc<ClientShared>) -> Self {
        client.held_back.fetch_add(1, Ordering::Relaxed);
        Self(client.clone())
    }
}

impl Drop for HeldBack {
    fn drop(&mut self) {
        self.0.held_back.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct Client {
    shared: Arc<ClientShared>,
    owner: Bytes,
    /// The client's implementation, such as `Linux 6.12.9`. Empty if it reported none.
    software: String,
    verifier: Verifier,
    principal: ClientPrincipal,
    /// The client ID that its owner had in the metadata store at EXCHANGE_ID.
    recorded_id: Option<u64>,
    confirmed: bool,
    sequence: u32,
    replay: Option<CreateSessionOk>,
    sessions: Vec<SessionId>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.was_removed.store(true, Ordering::Release);
    }
}

impl Client {
    /// Whether the client was adopted and has created no session here. Its CREATE_SESSION sequence ID is then unknown.
    fn is_new_here(&self) -> bool {
        self.confirmed && self.replay.is_none()
    }
}

/// The result of EXCHANGE_ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged {
    pub clientid: ClientId,
    /// The sequence CREATE_SESSION must carry.
    pub sequence: u32,
    /// Whether the id is confirmed already.
    pub confirmed: bool,
    /// A client that was removed. Its sessions and state must be freed.
    pub removed: Option<ClientId>,
}

/// The classification of a CREATE_SESSION.
#[derive(Debug)]
pub(crate) enum SessionRequest {
    /// A retransmission, with the cached reply.
    Replay(CreateSessionOk),
    /// A new session. If it confirms the client, this has the record to store and the client ID that it replaces.
    New(Option<(ClientRecord, Option<u64>)>),
}

/// What [`Clients::add_session`] changed.
#[derive(Debug)]
pub struct SessionAdded {
    /// The client, for the session to renew.
    pub client: Arc<ClientShared>,
    /// The earlier incarnation that this client replaces. Its sessions and state must be freed.
    pub replaced: Option<ClientId>,
}

/// All clients of this node.
#[derive(Debug)]
pub struct Clients {
    /// Whether clients reach this node through floating addresses.
    pub(crate) has_floating_addresses: bool,
    epoch: u32,
    next: u32,
    clients: HashMap<ClientId, Client>,
    confirmed: HashMap<Bytes, ClientId>,
    unconfirmed: HashMap<Bytes, ClientId>,
}

impl Clients {
    /// Creates an empty table. Client IDs contain the boot epoch `epoch`.
    pub fn new(epoch: u32) -> Self {
        Self {
            has_floating_addresses: false,
            epoch,
            next: 0,
            clients: HashMap::new(),
            confirmed: HashMap::new(),
            unconfirmed: HashMap::new(),
        }
    }

    /// Handles all cases of EXCHANGE_ID (RFC 8881 §18.35.4). `has_state` returns whether a client has opens or locks.
    pub fn exchange_id(
        &mut self,
        request: ExchangeRequest<'_>,
        has_state: impl FnOnce(ClientId) -> bool,
        lease_ms: u64,
        now: Now,
    ) -> Result<Exchanged, Status> {
        let existing = self.confirmed.get(request.owner).and_then(|id| self.clients.get(id));
        let update = request.flags & exchange_id::UPD_CONFIRMED_REC_A != 0;
        let mut removed = None;
        match existing {
            None if update => return Err(Status::NoEnt),
            None => {}
            Some(client) if update => {
                return match client {
                    c if c.verifier != request.verifier => Err(Status::NotSame),
                    c if c.principal != request.principal => Err(Status::Perm),
                    c => Ok(exchanged(c)),
                };
            }
            Some(client) if client.principal != request.principal => {
                let id = client.shared.id;
                let expired = now.since(client.shared.renewed()) > lease_ms;
                if !expired && (!client.sessions.is_empty() || has_state(id)) {
                    return Err(Status::ClidInUse);
                }
                removed = Some(id);
            }
            Some(client) if client.verifier == request.verifier => {
                let reply = exchanged(client);
                client.shared.renew(now);
                self.drop_unconfirmed(request.owner);
                return Ok(reply);
            }
            // The client restarted. Its earlier incarnation stays until CREATE_SESSION confirms the new one.
            Some(_) => {}
        }
        if let Some(id) = removed {
            self.remove(id);
        }
        self.insert(request, now).map(|reply| Exchanged { removed, ..reply })
    }

    fn insert(&mut self, request: ExchangeRequest<'_>, now: Now) -> Result<Exchanged, Status> {
        self.drop_unconfirmed(request.owner);
        if self.clients.len() >= CLIENTS_MAX {
            return Err(Status::Delay);
        }
        let id = ClientId(u64::from(self.epoch) << 32 | u64::from(self.next));
        self.next = self.next.checked_add(1).ok_or(Status::ServerFault)?;
        // Copy the key, because a slice would keep the request's whole record in memory.
        let owner = Bytes::copy_from_slice(request.owner);
        let shared = ClientShared { may_reclaim: request.may_reclaim, ..ClientShared::new(id, &owner, now) };
        let client = Client {
            shared: Arc::new(shared),
            owner: owner.clone(),
            software: request.software.to_owned(),
            verifier: request.verifier,
            principal: request.principal,
            recorded_id: request.known,
            confirmed: false,
            sequence: 0,
            replay: None,
            sessions: Vec::new(),
        };
        let reply = exchanged(&client);
        self.clients.insert(id, client);
        self.unconfirmed.insert(owner, id);
        Ok(reply)
    }

    /// Adopts a client under its existing client ID. Returns `false` if its record is invalid or it is already here.
    pub fn adopt(&mut self, record: &ClientRecord, now: Now) -> bool {
        let id = ClientId(record.clientid);
        let Some(principal) = ClientPrincipal::from_bytes(&record.principal.0) else { return false };
        if self.clients.contains_key(&id) {
            return false;
        }
        let owner = Bytes::copy_from_slice(&record.owner.0);
        let shared = ClientShared {
            // An adopted client has nothing to reclaim.
            reclaim_complete: AtomicBool::new(true),
            taken_over: true,
            // A graceful migration leaves no call unanswered, but the move of a floating address before it may.
            failed_over_at: (record.home != Home::NONE || self.has_floating_addresses).then_some(now),
            layouts: Layouts::of_adopted_client(now),
            ..ClientShared::new(id, &owner, now)
        };
        let client = Client {
            shared: Arc::new(shared),
            owner: owner.clone(),
            software: String::new(),
            verifier: record.verifier,
            principal,
            recorded_id: Some(record.clientid),
            confirmed: true,
            sequence: record.sequence,
            replay: None,
            sessions: Vec::new(),
        };
        self.clients.insert(id, client);
        self.confirmed.insert(owner, id);
        true
    }

    /// Returns a client's shared state.
    pub fn shared(&self, id: ClientId) -> Option<&Arc<ClientShared>> {
        self.clients.get(&id).map(|client| &client.shared)
    }

    /// Returns and clears the clients that were [marked for migration](ClientShared::mark_unreachable).
    pub(crate) fn take_unreachable(&self) -> Vec<ClientId> {
        let all = self.clients.values().map(|client| &client.shared);
        all.filter(|client| client.is_unreachable.swap(false, Ordering::Relaxed)).map(|client| client.id).collect()
    }

    /// Returns a client whose recent calls were all relayed.
    pub(crate) fn only_relayed(&self, now: Now) -> Option<ClientId> {
        self.clients
            .values()
            .find(|client| client.confirmed && client.shared.is_only_relayed(now))
            .map(|client| client.shared.id)
    }

    pub fn ids(&self) -> Vec<ClientId> {
        self.confirmed.values().copied().collect()
    }

    fn drop_unconfirmed(&mut self, owner: &[u8]) {
        if let Some(id) = self.unconfirmed.remove(owner) {
            self.clients.remove(&id);
        }
    }

    /// Validates CREATE_SESSION without changing anything (RFC 8881 §18.36.4, phases 1 to 3).
    pub(crate) fn check_session(
        &self,
        request: &CreateSessionArgs,
        principal: ClientPrincipal,
        home: Home,
    ) -> Result<SessionRequest, Status> {
        let client = self.clients.get(&request.clientid).ok_or(Status::StaleClientid)?;
        if client.is_new_here() {
            return Ok(SessionRequest::New(None));
        }
        if request.sequence == client.sequence {
            return client.replay.clone().map(SessionRequest::Replay).ok_or(Status::SeqMisordered);
        }
        if request.sequence != client.sequence.wrapping_add(1) {
            return Err(Status::SeqMisordered);
        }
        if client.sessions.len() >= SESSIONS_PER_CLIENT_MAX {
            return Err(Status::NoSpc);
        }
        if client.confirmed {
            return Ok(SessionRequest::New(None));
        }
        if client.principal != principal {
            return Err(Status::ClidInUse);
        }
        let record = ClientRecord {
            owner: meta::Bytes(client.owner.to_vec()),
            clientid: client.shared.id.0,
            verifier: client.verifier,
            principal: meta::Bytes(principal.to_bytes().to_vec()),
            home,
            sequence: request.sequence,
            reclaim_until_ms: None,
        };
        Ok(SessionRequest::New(Some((record, client.recorded_id))))
    }

    /// Adds a session, confirms the client and caches the reply. Call it after [`Clients::check_session`] returned
    /// `New`. The sequence ID is checked again, because another thread may have been faster.
    pub fn add_session(
        &mut self,
        reply: &CreateSessionOk,
        clientid: ClientId,
        now: Now,
    ) -> Result<SessionAdded, Status> {
        let client = self.clients.get_mut(&clientid).ok_or(Status::StaleClientid)?;
        if reply.sequence != client.sequence.wrapping_add(1) && !client.is_new_here() {
            return Err(Status::Delay);
        }
        client.sequence = reply.sequence;
        client.replay = Some(reply.clone());
        client.sessions.push(reply.session);
        client.shared.renew(now);
        let shared = client.shared.clone();
        let mut replaced = None;
        if !client.confirmed {
            client.confirmed = true;
            let owner = client.owner.clone();
            self.unconfirmed.remove(&owner);
            replaced = self.confirmed.insert(owner, clientid).filter(|old| *old != clientid);
            if let Some(old) = replaced {
                self.clients.remove(&old);
            }
        }
        Ok(SessionAdded { client: shared, replaced })
    }

    /// Removes a client for DESTROY_CLIENTID, unless it is busy. The caller frees the rest only after `Ok`.
    pub fn destroy(&mut self, id: ClientId, has_state: bool) -> Result<(), Status> {
        let client = self.clients.get(&id).ok_or(Status::StaleClientid)?;
        if has_state || !client.sessions.is_empty() {
            return Err(Status::ClientidBusy);
        }
        self.remove(id);
        Ok(())
    }

    /// Checks that a caller may destroy a client or its session. Session IDs are guessable, so a client that Kerberos
    /// authenticated can be destroyed only by the same principal.
    pub(crate) fn check_destroy(&self, id: ClientId, caller: ClientPrincipal) -> Result<(), Status> {
        let is_kerberos = |client: &&Client| client.principal.flavor == AuthFlavor::RPCSEC_GSS.0;
        match self.clients.get(&id).filter(is_kerberos) {
            Some(client) if client.principal != caller => Err(Status::WrongCred),
            _ => Ok(()),
        }
    }

    /// Removes a session from its client's list.
    pub(crate) fn remove_session(&mut self, id: ClientId, session: SessionId) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.sessions.retain(|other| *other != session);
        }
    }

    pub fn confirmed(&self, owner: &[u8]) -> Option<ClientId> {
        self.confirmed.get(owner).copied()
    }

    /// The client owner as text.
    pub(crate) fn name(&self, id: ClientId) -> Option<String> {
        self.owner(id).map(|owner| String::from_utf8_lossy(owner).into_owned())
    }

    pub(crate) fn verifier(&self, id: ClientId) -> Option<Verifier> {
        self.clients.get(&id).map(|client| client.verifier)
    }

    /// The confirmed clients, without the counts of their state.
    pub(crate) fn reports(&self, now: Now) -> Vec<ClientReport> {
        let report = |client: &Client| ClientReport {
            id: client.shared.id.0,
            name: String::from_utf8_lossy(&client.owner).into_owned(),
            software: client.software.clone(),
            address: client.shared.address.get().copied(),
            idle_ms: now.since(client.shared.renewed()),
            opens: 0,
            locks: 0,
            source_locks: 0,
            source_waits: 0,
            delegations: 0,
        };
        self.clients.values().filter(|client| client.confirmed).map(report).collect()
    }

    /// The owner string of a client.
    pub fn owner(&self, id: ClientId) -> Option<&Bytes> {
        self.clients.get(&id).map(|client| &client.owner)
    }

    /// Removes a client. The caller frees its sessions and state.
    pub fn remove(&mut self, id: ClientId) -> bool {
        let Some(client) = self.clients.remove(&id) else { return false };
        for index in [&mut self.confirmed, &mut self.unconfirmed] {
            if index.get(&client.owner) == Some(&id) {
                index.remove(&client.owner);
            }
        }
        true
    }

    /// Removes unconfirmed clients whose lease has expired. They have no state.
    pub(crate) fn drop_stale_unconfirmed(&mut self, lease_ms: u64, now: Now) {
        let stale = |client: &Client| !client.confirmed && now.since(client.shared.renewed()) > lease_ms;
        let unconfirmed = &mut self.unconfirmed;
        self.clients.retain(|id, client| {
            let is_stale = stale(client);
            if is_stale && unconfirmed.get(&client.owner) == Some(id) {
                unconfirmed.remove(&client.owner);
            }
            !is_stale
        });
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.clients.len() >= CLIENTS_MAX / 8 * 7
    }

    /// Clients whose lease is over, the longest expired first.
    pub fn expired(&self, lease_ms: u64, now: Now) -> Vec<ClientId> {
        let is_expired = |client: &&Client| now.since(client.shared.renewed()) > lease_ms;
        let mut expired: Vec<_> = self.clients.values().filter(is_expired).collect();
        expired.sort_by_cached_key(|client| std::cmp::Reverse(now.since(client.shared.renewed())));
        expired.into_iter().map(|client| client.shared.id).collect()
    }

    /// Whether this client's lease is over, or the client unknown.
    pub fn is_expired(&self, id: ClientId, lease_ms: u64, now: Now) -> bool {
        self.clients.get(&id).is_none_or(|client| now.since(client.shared.renewed()) > lease_ms)
    }

    /// The numbers of confirmed and of unconfirmed clients.
    pub fn counts(&self) -> (usize, usize) {
        (self.confirmed.len(), self.unconfirmed.len())
    }
}

/// The parts of EXCHANGE_ID that the client table needs.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeRequest<'a> {
    /// `co_ownerid`.
    pub owner: &'a [u8],
    /// `co_verifier`.
    pub verifier: Verifier,
    pub principal: ClientPrincipal,
    /// `eia_flags`.
    pub flags: u32,
    /// The owner has a record with this verifier from before the grace period.
    pub may_reclaim: bool,
    /// The client ID in this owner's record.
    pub known: Option<u64>,
    /// The client's implementation name and version.
    pub software: &'a str,
}

fn exchanged(client: &Client) -> Exchanged {
    Exchanged {
        clientid: client.shared.id,
        sequence: client.sequence.wrapping_add(1),
        confirmed: client.confirmed,
        removed: None,
    }
}
