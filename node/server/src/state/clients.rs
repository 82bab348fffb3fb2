//! Client records: EXCHANGE_ID and CREATE_SESSION's half that concerns the client (RFC 8881 §18.35, §18.36).
//!
//! Invariants: at most one confirmed and one unconfirmed record per client owner; a clientid is never given twice.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use forebay_meta::state::{self as plane, ClientRecord, Home};
use forebay_proto::{
    nfs4::{
        ClientId, SessionId, Status, Verifier, exchange_id,
        ops::create_session::{CreateSessionArgs, CreateSessionOk},
    },
    rpc::AuthFlavor,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use super::Now;
use crate::encryption::mark_of;

/// Most clients at once; each confirmed one costs about a kilobyte and one line of the journal.
const CLIENTS_MAX: usize = 100_000;

/// Sessions of one client; Linux makes one, however many connections it has.
const SESSIONS_PER_CLIENT_MAX: usize = 64;

/// A client whose calls have all come through other nodes for this long has no connection to this one.
const RELAYED_MS: u64 = 10_000;
/// For how long a client whose home was lost may send calls again that had no answer there: it may be told to wait in between.
const REPEATS_MS: u64 = 60_000;

/// How often a client is asked for its layouts: it may just be making a session, or be busy with what it is to return.
const RECALLS: u32 = 10;

/// So long after it came from a lost home a client is left to itself: Linux waits with everything while it makes a session, also for what it is asked meanwhile, which
/// waits for the session.
const SETTLED_MS: u64 = 5_000;

/// Who a client says it is: what must be equal for one caller to touch another's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPrincipal {
    /// RPC flavour.
    pub flavor: u32,
    /// uid of AUTH_SYS, 0 without.
    pub uid: u32,
}

impl ClientPrincipal {
    /// As it is on record.
    fn to_bytes(self) -> [u8; 8] {
        (u64::from(self.flavor) << 32 | u64::from(self.uid)).to_be_bytes()
    }

    /// Of a record; `None` if it is of another kind.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let both = u64::from_be_bytes(bytes.try_into().ok()?);
        Some(Self { flavor: (both >> 32) as u32, uid: both as u32 })
    }
}

/// Whether a client's calls are run here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stay {
    Here,
    /// It is about to go on elsewhere: what runs is finished, and nothing more begun.
    Leaving,
    /// It does, and its connections are closed.
    Gone,
}

/// What a client may keep to itself of a file that nobody else has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ahead {
    /// What it writes.
    pub data: bool,
    /// The file's times.
    pub times: bool,
}

/// What operations of a session need of its client without looking it up.
#[derive(Debug)]
pub struct ClientShared {
    pub id: ClientId,
    renewed: AtomicU64,
    /// When it last called on a connection of its own to this node, and when through another one.
    called: [AtomicU64; 2],
    reclaim_complete: AtomicBool,
    /// May reclaim: it was on record when this process began.
    pub may_reclaim: bool,
    /// Came from a home that is gone, with stateids of that.
    pub taken_over: bool,
    /// When it came, if that home was lost: what it had not answered is sent again.
    lost_its_home: Option<Now>,
    layouts: Layouts,
    /// Delegations that were taken away from it, and that it has not freed.
    revoked: AtomicU32,
    /// It may have had others at a former home, of which nobody knows: it is to look once.
    may_lack_some: AtomicBool,
    /// It is to be asked for a delegation, and cannot be called from here.
    is_missed: AtomicBool,
    pub ahead: Ahead,
    /// What it shows on its connections; see [`mark_of`].
    pub mark: Option<Box<[u8]>>,
    /// Of its name, which it keeps when it or this node begins anew.
    pub digest: u64,
    stay: watch::Sender<Stay>,
    /// Whether that is [`Stay::Here`]: each call asks.
    is_here: AtomicBool,
}

/// What a client has been told of other nodes that it may read from.
#[derive(Debug, Default)]
struct Layouts {
    /// Layouts so far; 0: it has none.
    given: AtomicU32,
    /// How often it is still to be asked for all of them.
    recalls: AtomicU32,
    /// Not before then.
    not_before: Now,
    /// READs here of what other nodes may have.
    read_here: AtomicU64,
}

impl ClientShared {
    /// It gets a layout: the `seqid` of their stateid.
    pub fn next_layout(&self) -> u32 {
        self.layouts.given.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    /// It has read here what a layout would have sent it to another node for.
    pub fn reads_here(&self) {
        self.layouts.read_here.fetch_add(1, Ordering::Relaxed);
    }

    /// It is to be asked for its layouts, if it has any.
    fn recall_layouts(&self) {
        if self.layouts.given.load(Ordering::Relaxed) > 0 {
            self.layouts.recalls.store(RECALLS, Ordering::Relaxed);
        }
    }

    /// It has not heard that it is to return its layouts, and may be asked so many times more.
    pub fn recall_again(&self, tries: u32) {
        self.layouts.recalls.fetch_max(tries, Ordering::Relaxed);
    }

    /// How often it may be asked from now on, if it is to be. Whoever is told so asks it: nobody else is until then.
    fn take_recalls(&self, now: Now) -> Option<u32> {
        let is_time = now >= self.layouts.not_before;
        is_time.then(|| self.layouts.recalls.swap(0, Ordering::Relaxed)).filter(|tries| *tries > 0)
    }

    /// A delegation was taken away from it.
    pub fn loses_delegation(&self) {
        self.revoked.fetch_add(1, Ordering::Relaxed);
    }

    /// It has freed one that was taken away.
    pub fn has_freed_delegation(&self) {
        self.revoked.fetch_sub(1, Ordering::Relaxed);
    }

    /// Nobody knows all delegations that it has.
    pub fn may_lack_delegations(&self) {
        self.may_lack_some.store(true, Ordering::Relaxed);
    }

    /// Whether it is to look which of its delegations it has lost.
    pub fn has_lost_delegations(&self) -> bool {
        let may_lack_some = || self.may_lack_some.load(Ordering::Relaxed);
        self.revoked.load(Ordering::Relaxed) > 0 || may_lack_some() && self.may_lack_some.swap(false, Ordering::Relaxed)
    }

    /// The lease begins anew.
    pub fn renew(&self, now: Now) {
        self.renewed.store(now.0, Ordering::Relaxed);
    }

    /// It has called, directly or through another node.
    pub fn called(&self, now: Now, relayed: bool) {
        self.called[usize::from(relayed)].store(now.0, Ordering::Relaxed);
    }

    fn last_calls(&self) -> [Now; 2] {
        [0, 1].map(|way| Now(self.called[way].load(Ordering::Relaxed)))
    }

    /// It is to be called, and cannot be. If it has called through another node since then, or `waits` for such a call, it is to move there; whether that is so.
    pub(crate) fn miss(&self, since: Now, waits: bool) -> bool {
        let [directly, through] = self.last_calls();
        let is_relayed = through > since || waits && through > directly;
        self.is_missed.fetch_or(is_relayed, Ordering::Relaxed);
        is_relayed
    }

    /// Whether it uses this node, and has reached it only through others for a while.
    fn is_only_relayed(&self, now: Now) -> bool {
        let [directly, through] = self.last_calls();
        through.0 != 0 && now.since(through) < RELAYED_MS && now.since(directly) > RELAYED_MS
    }

    /// When the lease began.
    pub fn renewed(&self) -> Now {
        Now(self.renewed.load(Ordering::Relaxed))
    }

    /// Whether its calls may be ones that a home which was lost has done already.
    pub fn may_repeat(&self, now: Now) -> bool {
        self.lost_its_home.is_some_and(|came| now.since(came) < REPEATS_MS)
    }

    /// RECLAIM_COMPLETE has been seen.
    pub fn reclaim_complete(&self) -> bool {
        self.reclaim_complete.load(Ordering::Acquire)
    }

    /// Whether its calls are run here.
    pub fn stay(&self) -> Stay {
        if self.is_here.load(Ordering::Acquire) { Stay::Here } else { *self.stay.borrow() }
    }

    /// Tells whenever that changes.
    pub fn stays(&self) -> watch::Receiver<Stay> {
        self.stay.subscribe()
    }

    /// Whether it goes on elsewhere; where that is not settled yet, once it is.
    pub async fn has_left(&self) -> bool {
        match self.stay() {
            Stay::Here => false,
            _ => self.stays().wait_for(|stay| *stay != Stay::Leaving).await.is_ok_and(|stay| *stay == Stay::Gone),
        }
    }

    /// It was to leave, and does not, unless it has left all the same.
    pub fn stays_after_all(&self) {
        self.stay.send_if_modified(|stay| {
            let was_leaving = *stay == Stay::Leaving;
            if was_leaving {
                *stay = Stay::Here;
                self.is_here.store(true, Ordering::Release);
            }
            was_leaving
        });
    }

    pub fn set_stay(&self, stay: Stay) {
        self.stay.send_modify(|now| {
            *now = stay;
            self.is_here.store(stay == Stay::Here, Ordering::Release);
        });
    }

    /// RECLAIM_COMPLETE; `false` if it had been seen.
    pub fn complete_reclaim(&self) -> bool {
        !self.reclaim_complete.swap(true, Ordering::AcqRel)
    }
}

#[derive(Debug)]
struct Client {
    shared: Arc<ClientShared>,
    owner: Bytes,
    /// What it says that it is, as `Linux 6.12.9`; empty if it says nothing.
    software: String,
    verifier: Verifier,
    principal: ClientPrincipal,
    /// What was on record of its owner when it introduced itself.
    known: Option<u64>,
    confirmed: bool,
    sequence: u32,
    replay: Option<CreateSessionOk>,
    sessions: Vec<SessionId>,
}

impl Client {
    /// It was taken over, and has no session here yet: how many it has made elsewhere since it was recorded nobody knows but itself.
    fn is_new_here(&self) -> bool {
        self.confirmed && self.replay.is_none()
    }
}

/// What EXCHANGE_ID says back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged {
    pub clientid: ClientId,
    /// The sequence CREATE_SESSION must carry.
    pub sequence: u32,
    /// Whether the id is confirmed already.
    pub confirmed: bool,
    /// A client that is no more: its sessions and state must be freed.
    pub removed: Option<ClientId>,
}

/// What CREATE_SESSION's arguments come to.
#[derive(Debug)]
pub enum SessionRequest {
    /// The same request again: the same reply.
    Replay(CreateSessionOk),
    /// A new session; the record to keep if this confirms the client, and the clientid that it takes the place of.
    New(Option<(ClientRecord, Option<u64>)>),
}

/// What [`Clients::add_session`] changed.
#[derive(Debug)]
pub struct SessionAdded {
    /// The client, for the session to renew.
    pub client: Arc<ClientShared>,
    /// The client's former self, which this one replaces: its sessions and state must be freed.
    pub replaced: Option<ClientId>,
}

/// All clients of this node.
#[derive(Debug)]
pub struct Clients {
    epoch: u32,
    next: u32,
    clients: HashMap<ClientId, Client>,
    confirmed: HashMap<Bytes, ClientId>,
    unconfirmed: HashMap<Bytes, ClientId>,
}

impl Clients {
    /// No clients; ids carry `epoch`, which no earlier process had.
    pub fn new(epoch: u32) -> Self {
        Self { epoch, next: 0, clients: HashMap::new(), confirmed: HashMap::new(), unconfirmed: HashMap::new() }
    }

    /// EXCHANGE_ID, all cases of RFC 8881 §18.35.4. `has_state` tells whether a client holds opens or locks,
    /// `may_reclaim` whether this owner is on record from before this process.
    pub fn exchange_id(
        &mut self,
        request: ExchangeRequest<'_>,
        has_state: impl FnOnce(ClientId) -> bool,
        lease_ms: u64,
        now: Now,
    ) -> Result<Exchanged, Status> {
        let known = self.confirmed.get(request.owner).and_then(|id| self.clients.get(id));
        let update = request.flags & exchange_id::UPD_CONFIRMED_REC_A != 0;
        let mut removed = None;
        match known {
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
            // The client restarted: its old self stays until CREATE_SESSION confirms the new one.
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
        // The key is copied: the request's bytes would keep the whole record it came in alive.
        let owner = Bytes::copy_from_slice(request.owner);
        let shared = ClientShared {
            id,
            renewed: AtomicU64::new(now.0),
            called: Default::default(),
            reclaim_complete: AtomicBool::new(false),
            may_reclaim: request.may_reclaim,
            taken_over: false,
            lost_its_home: None,
            layouts: Layouts::default(),
            revoked: AtomicU32::new(0),
            may_lack_some: AtomicBool::new(false),
            is_missed: AtomicBool::new(false),
            ahead: request.ahead,
            mark: mark_of(request.owner),
            digest: xxh3_64(request.owner),
            stay: watch::Sender::new(Stay::Here),
            is_here: AtomicBool::new(true),
        };
        let client = Client {
            shared: Arc::new(shared),
            owner: owner.clone(),
            software: request.software.to_owned(),
            verifier: request.verifier,
            principal: request.principal,
            known: request.known,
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

    /// A client whose home is gone goes on here, with its clientid and all that it had. `false`: its record makes no sense, or it is here already.
    pub fn take_over(&mut self, record: &ClientRecord, now: Now) -> bool {
        self.take_over_with(record, Ahead::default(), now)
    }

    /// As [`Clients::take_over`], of one that may keep so much to itself.
    pub fn take_over_with(&mut self, record: &ClientRecord, ahead: Ahead, now: Now) -> bool {
        let id = ClientId(record.clientid);
        let Some(principal) = ClientPrincipal::from_bytes(&record.principal.0) else { return false };
        if self.clients.contains_key(&id) {
            return false;
        }
        let owner = Bytes::copy_from_slice(&record.owner.0);
        let shared = ClientShared {
            id,
            renewed: AtomicU64::new(now.0),
            called: Default::default(),
            // It had a session, and goes on where it was.
            reclaim_complete: AtomicBool::new(true),
            may_reclaim: false,
            taken_over: true,
            // One that went in good order had answered everything.
            lost_its_home: (record.home != Home::NONE).then_some(now),
            // Its former home may have given it some, of nodes that are gone.
            layouts: Layouts {
                given: AtomicU32::new(1),
                recalls: AtomicU32::new(RECALLS),
                not_before: Now(now.0.saturating_add(SETTLED_MS)),
                read_here: AtomicU64::new(0),
            },
            revoked: AtomicU32::new(0),
            may_lack_some: AtomicBool::new(false),
            is_missed: AtomicBool::new(false),
            ahead,
            mark: mark_of(&record.owner.0),
            digest: xxh3_64(&record.owner.0),
            stay: watch::Sender::new(Stay::Here),
            is_here: AtomicBool::new(true),
        };
        let client = Client {
            shared: Arc::new(shared),
            owner: owner.clone(),
            software: String::new(),
            verifier: record.verifier,
            principal,
            known: Some(record.clientid),
            confirmed: true,
            sequence: record.sequence,
            replay: None,
            sessions: Vec::new(),
        };
        self.clients.insert(id, client);
        self.confirmed.insert(owner, id);
        true
    }

    /// What operations need of a client.
    pub fn shared(&self, id: ClientId) -> Option<&Arc<ClientShared>> {
        self.clients.get(&id).map(|client| &client.shared)
    }

    /// Those that were [missed](ClientShared::miss) since this was asked last.
    pub(crate) fn take_missed(&self) -> Vec<ClientId> {
        let all = self.clients.values().map(|client| &client.shared);
        all.filter(|client| client.is_missed.swap(false, Ordering::Relaxed)).map(|client| client.id).collect()
    }

    /// One that reaches this node only through others.
    pub fn only_relayed(&self, now: Now) -> Option<ClientId> {
        self.clients
            .values()
            .find(|client| client.confirmed && client.shared.is_only_relayed(now))
            .map(|client| client.shared.id)
    }

    /// All are to be asked for their layouts.
    pub fn recall_layouts(&self) {
        self.clients.values().for_each(|client| client.shared.recall_layouts());
    }

    /// Those that are to be asked for their layouts now, and how often they may be.
    pub fn asked_for_layouts(&self, now: Now) -> Vec<(Arc<ClientShared>, u32)> {
        let all = self.clients.values().map(|client| &client.shared);
        all.filter_map(|client| Some((client.clone(), client.take_recalls(now)?))).collect()
    }

    /// Clients that read large files here and have never asked for a layout, with how often they did.
    pub fn without_layouts(&self) -> Vec<(String, u64)> {
        let read = |client: &Client| {
            let layouts = &client.shared.layouts;
            let read = layouts.read_here.load(Ordering::Relaxed);
            let owner = String::from_utf8_lossy(&client.owner);
            let name = if client.software.is_empty() { owner.into() } else { format!("{owner} ({})", client.software) };
            (read > 0 && layouts.given.load(Ordering::Relaxed) == 0).then_some((name, read))
        };
        self.clients.values().filter_map(read).collect()
    }

    pub fn ids(&self) -> Vec<ClientId> {
        self.confirmed.values().copied().collect()
    }

    fn drop_unconfirmed(&mut self, owner: &[u8]) {
        if let Some(id) = self.unconfirmed.remove(owner) {
            self.clients.remove(&id);
        }
    }

    /// Judges CREATE_SESSION without changing anything (RFC 8881 §18.36.4, phases 1 to 3).
    pub fn judge_session(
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
            owner: plane::Bytes(client.owner.to_vec()),
            clientid: client.shared.id.0,
            verifier: client.verifier,
            principal: plane::Bytes(principal.to_bytes().to_vec()),
            home,
            sequence: request.sequence,
            reclaim_until_ms: None,
        };
        Ok(SessionRequest::New(Some((record, client.known))))
    }

    /// The session was made: confirms the client and keeps the reply for a replay. Call after
    /// [`Clients::judge_session`] said `New`; another thread may have been faster, so it is judged once more.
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

    /// DESTROY_CLIENTID's judgement; the caller frees nothing unless this is `Ok`.
    pub fn destroy(&mut self, id: ClientId, has_state: bool) -> Result<(), Status> {
        let client = self.clients.get(&id).ok_or(Status::StaleClientid)?;
        if has_state || !client.sessions.is_empty() {
            return Err(Status::ClientidBusy);
        }
        self.remove(id);
        Ok(())
    }

    /// Whether a caller may end a client, or a session of it. One that has proved who it is is ended by nobody else, though numbers of sessions can be
    /// guessed.
    pub fn may_end(&self, id: ClientId, caller: ClientPrincipal) -> Result<(), Status> {
        let is_proved = |client: &&Client| client.principal.flavor == AuthFlavor::RPCSEC_GSS.0;
        match self.clients.get(&id).filter(is_proved) {
            Some(client) if client.principal != caller => Err(Status::WrongCred),
            _ => Ok(()),
        }
    }

    /// The session is gone.
    pub fn forget_session(&mut self, id: ClientId, session: SessionId) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.sessions.retain(|known| *known != session);
        }
    }

    pub fn session_count(&self, id: ClientId) -> usize {
        self.clients.get(&id).map_or(0, |client| client.sessions.len())
    }

    pub fn confirmed(&self, owner: &[u8]) -> Option<ClientId> {
        self.confirmed.get(owner).copied()
    }

    /// The owner string of a client.
    pub fn owner(&self, id: ClientId) -> Option<&Bytes> {
        self.clients.get(&id).map(|client| &client.owner)
    }

    /// Forgets a client; the caller frees its sessions and state.
    pub fn remove(&mut self, id: ClientId) -> bool {
        let Some(client) = self.clients.remove(&id) else { return false };
        for index in [&mut self.confirmed, &mut self.unconfirmed] {
            if index.get(&client.owner) == Some(&id) {
                index.remove(&client.owner);
            }
        }
        true
    }

    /// Forgets clients that never made a session and whose lease is over: they hold nothing.
    pub fn drop_stale_unconfirmed(&mut self, lease_ms: u64, now: Now) {
        let stale = |client: &Client| !client.confirmed && now.since(client.shared.renewed()) > lease_ms;
        let unconfirmed = &mut self.unconfirmed;
        self.clients.retain(|id, client| {
            let goes = stale(client);
            if goes && unconfirmed.get(&client.owner) == Some(id) {
                unconfirmed.remove(&client.owner);
            }
            !goes
        });
    }

    /// Clients whose lease is over.
    pub fn expired(&self, lease_ms: u64, now: Now) -> Vec<ClientId> {
        let over = |client: &&Client| now.since(client.shared.renewed()) > lease_ms;
        self.clients.values().filter(over).map(|client| client.shared.id).collect()
    }

    /// Whether this client's lease is over, or the client unknown.
    pub fn is_expired(&self, id: ClientId, lease_ms: u64, now: Now) -> bool {
        self.clients.get(&id).is_none_or(|client| now.since(client.shared.renewed()) > lease_ms)
    }

    /// Known clients: confirmed, unconfirmed.
    pub fn counts(&self) -> (usize, usize) {
        (self.confirmed.len(), self.unconfirmed.len())
    }
}

/// EXCHANGE_ID, as far as the table cares.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeRequest<'a> {
    /// `co_ownerid`.
    pub owner: &'a [u8],
    /// `co_verifier`.
    pub verifier: Verifier,
    pub principal: ClientPrincipal,
    /// `eia_flags`.
    pub flags: u32,
    /// On record from before this process, with this verifier.
    pub may_reclaim: bool,
    /// The clientid that this owner has on record.
    pub known: Option<u64>,
    /// What it says that it is.
    pub software: &'a str,
    pub ahead: Ahead,
}

fn exchanged(client: &Client) -> Exchanged {
    Exchanged {
        clientid: client.shared.id,
        sequence: client.sequence.wrapping_add(1),
        confirmed: client.confirmed,
        removed: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_is_being_asked_for_its_layouts_is_not_asked_again_until_that_fails() {
        let (mut clients, now) = (Clients::new(1), Now(5));
        let principal = ClientPrincipal { flavor: 1, uid: 7 };
        for owner in [b"a", b"b"] {
            let verifier = Verifier::default();
            let request = ExchangeRequest {
                owner,
                verifier,
                principal,
                flags: 0,
                may_reclaim: false,
                known: None,
                software: "",
                ahead: Ahead::default(),
            };
            clients.exchange_id(request, |_| false, 90_000, now).unwrap();
        }
        let asked = |clients: &Clients| clients.asked_for_layouts(now).len();
        clients.recall_layouts();
        assert_eq!(asked(&clients), 0, "none has any");
        assert!(clients.clients.values().all(|client| client.shared.next_layout() == 1));
        clients.recall_layouts();
        let [(silent, tries), (_, _)] = &clients.asked_for_layouts(now)[..] else { panic!("both have some") };
        assert_eq!((*tries, asked(&clients)), (RECALLS, 0));
        silent.recall_again(1);
        assert_eq!(clients.asked_for_layouts(now).iter().map(|(_, tries)| *tries).collect::<Vec<_>>(), [1]);
        silent.recall_again(0);
        assert_eq!(asked(&clients), 0, "often enough");
        clients.recall_layouts();
        assert_eq!(asked(&clients), 2, "the ring has turned while one was silent");
    }
}
