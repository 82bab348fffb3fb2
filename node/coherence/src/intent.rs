//! Acquisition and release of write intents, at both the writing node and the file owner.
//!
//! Before a node mutates an object it acquires a write intent ([`Hold`]) at the file owner, which recalls delegations
//! and invalidates grants. The caller performs the mutation itself. See [`super::coherence`] for the invariants.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{FileAttributes, ObjectId, SourceError};
use tokio::sync::watch;

pub use super::remote_intent::INTENT_TIMEOUT;
use super::{
    Refusal,
    coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT, Route},
    messages::{FileRequest, Message, NameResolution, Response},
    owner::{Admission, IntentId, IntentRequest, PendingInvalidation, Readiness},
    remote_intent::{RemoteIntent, RemoteIntentId},
};

/// How long a mutation waits for its write intent before the client has to retry.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of write intents that other nodes can have here.
const REMOTE_INTENTS_MAX: usize = 64 << 10;
/// Initial delay between attempts to release a write intent whose state is unknown. It doubles with each attempt.
const RETRACT_BACKOFF: Duration = Duration::from_millis(10);

/// A write intent: all grants for the object are invalidated, and it may be mutated. If dropped, the intent is released
/// in the background and the outcome counts as unknown.
#[derive(Debug)]
pub struct WriteIntent {
    coherence: Arc<Coherence>,
    export: String,
    object: ObjectId,
    key: FileKey,
    /// This node's sequence number for the mutation.
    number: u64,
    location: Option<IntentLocation>,
    /// The result of [`ExportCache::change_begins`](super::coherence::ExportCache::change_begins), while the matching
    /// `change_ends` call is outstanding.
    cache_ticket: Option<Option<u64>>,
    /// The intent was dropped and is being released in the background.
    is_abandoned: bool,
    /// What the names resolve to, as far as the file owner has them cached.
    pub names: Vec<NameResolution>,
}

impl WriteIntent {
    /// Whether the intent is still valid. If so, the client may get its reply before the release, because the file
    /// owner issues no grant until then.
    pub fn is_valid(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.read().owner.writer().is_intent_valid(self.number, now)
    }

    /// Reuses the intent for another mutation of the object. Returns `false` if that needs a new intent.
    pub(super) fn try_reuse(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.write().owner.writer_mut().reuse_intent(self.number, now)
    }

    /// Records that the source has replied to all mutations under this intent. More may follow.
    pub(super) fn mark_executed(&self) {
        self.coherence.inner.write().owner.writer_mut().mark_executed(self.number);
    }

    /// Subscribes to ring changes, which may move the object to another file owner.
    pub(super) fn ring_changes(&self) -> watch::Receiver<u64> {
        self.coherence.ring_epoch.subscribe()
    }

    /// Ends the mutation and returns when the client may get its reply. A valid intent at another node is released in
    /// the background.
    pub async fn end(self) {
        if matches!(self.location, Some(IntentLocation::Remote(..))) && self.is_valid() {
            tokio::spawn(self.release(None));
        } else {
            self.release(None).await;
        }
    }

    /// Releases the intent and waits for the file owner's confirmation. `after` are the object's post-operation
    /// attributes, if known.
    pub async fn release(mut self, after: Option<&FileAttributes>) {
        let coherence = self.coherence.clone();
        coherence.inner.write().owner.writer_mut().mark_executed(self.number);
        let mut is_confirmed = coherence.release_once(&mut self, after).await;
        // Ownership may have changed meanwhile, so repeat the invalidation at the current file owner.
        while !is_confirmed && !coherence.stop.is_cancelled() {
            let number = coherence.inner.write().holder.begin_mutation(self.key);
            let deadline = Instant::now() + ACQUIRE_TIMEOUT;
            let is_acquired = coherence.try_acquire(&mut self, &[], number, false, deadline).await;
            coherence.inner.write().holder.end_mutation(self.key);
            is_confirmed = is_acquired && coherence.release_once(&mut self, None).await;
            if !is_confirmed {
                coherence.wait_to_retry().await;
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum IntentLocation {
    Local(IntentId),
    Remote(NodeId, u64),
}

impl Coherence {
    /// Acquires a write intent and returns when all grants for the object are invalidated. `cache_knows` means that the
    /// local cache already knows of the mutation.
    ///
    /// # Errors
    ///
    /// The file owner is unreachable or not ready. Nothing was mutated.
    pub async fn acquire_intent(
        self: &Arc<Self>,
        export: &str,
        (object, key): (&ObjectId, FileKey),
        names: Vec<Bytes>,
        cache_knows: bool,
    ) -> Result<WriteIntent, SourceError> {
        let number = self.inner.write().holder.begin_mutation(key);
        let mut intent = WriteIntent {
            coherence: self.clone(),
            export: export.to_owned(),
            object: *object,
            key,
            number,
            location: None,
            cache_ticket: None,
            is_abandoned: false,
            names: Vec::new(),
        };
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        while Instant::now() < deadline && !self.stop.is_cancelled() {
            let requested_at = self.now();
            if self.try_acquire(&mut intent, &names, number, cache_knows, deadline).await {
                let owner = match intent.location {
                    Some(IntentLocation::Remote(node, _)) => node,
                    _ => self.me,
                };
                let now = self.now();
                let mut inner = self.inner.write();
                inner.owner.writer_mut().begin(number, key, names, owner, now);
                inner.owner.writer_mut().set_intent_start(number, requested_at);
                drop(inner);
                return Ok(intent);
            }
            self.wait_to_retry().await;
        }
        Err(SourceError::Unavailable)
    }

    async fn try_acquire(
        &self,
        intent: &mut WriteIntent,
        names: &[Bytes],
        number: u64,
        cache_knows: bool,
        deadline: Instant,
    ) -> bool {
        match self.route(intent.key) {
            Route::Mine => {
                let request = IntentRequest {
                    writer: self.me,
                    epoch: self.epoch(),
                    key: intent.key,
                    number,
                    names: names.to_vec(),
                };
                let Ok(id) = self.acquire_local(request, deadline).await else { return false };
                intent.location = Some(IntentLocation::Local(id));
                if let Some(cache) = self.export_cache(&intent.export) {
                    intent.names = cache.names(&intent.object, names);
                    if !cache_knows {
                        intent.cache_ticket = Some(cache.change_begins(&intent.object));
                    }
                }
                true
            }
            Route::At(node) => {
                let id = self.inner.write().holder.next_number();
                let request = FileRequest::Hold { object: intent.object, number, hold: id, names: names.to_vec() };
                let Some(Response::Held { names }) = self.send_intent_request(intent, (node, id), request).await else {
                    return false;
                };
                intent.location = Some(IntentLocation::Remote(node, id));
                intent.names = names;
                true
            }
            Route::Nobody => false,
        }
    }

    /// Acquires a write intent on an object that this node owns, once delegations and grants are gone.
    async fn acquire_local(&self, request: IntentRequest, deadline: Instant) -> Result<IntentId, Refusal> {
        let (key, mut confirmed) = (request.key, Vec::new());
        // Recall delegations first: a client may have to open the file before it returns one, and readers need not be
        // blocked meanwhile.
        if !self.recall_delegations(key, request.writer, &mut confirmed, deadline).await {
            return Err(Refusal::Busy);
        }
        let (id, pending) = loop {
            let changed = self.changed.notified();
            let now = self.now();
            let admission = self.inner.write().owner.admit_intent(&request, now);
            match admission {
                Admission::Admitted { id, pending } => break (id, pending),
                Admission::Refused(refusal) => return Err(refusal),
                Admission::Wait if Instant::now() >= deadline => return Err(Refusal::Busy),
                Admission::Wait => drop(tokio::time::timeout(RETRY_DELAY, changed).await),
            }
        };
        // Releases the intent on an error or on cancellation.
        let guard = AdmissionGuard { coherence: self, key, id, armed: true };
        if let Some(pending) = pending {
            self.invalidate_holders(key, pending).await;
        }
        // A delegation may have been registered in between. The intent now prevents new ones.
        if !self.recall_delegations(key, request.writer, &mut confirmed, deadline).await {
            return Err(Refusal::Busy);
        }
        loop {
            let changed = self.changed.notified();
            let now = self.now();
            let readiness = self.inner.read().owner.readiness(key, now);
            match readiness {
                Readiness::Ready => {
                    guard.disarm();
                    return Ok(id);
                }
                Readiness::NotOwner => return Err(Refusal::NotOwner),
                Readiness::Invalidating if Instant::now() >= deadline => return Err(Refusal::Busy),
                Readiness::Invalidating => drop(tokio::time::timeout(RETRY_DELAY, changed).await),
            }
        }
    }

    /// Sends invalidations to grant holders until each has acknowledged or lost its peer lease.
    pub(super) async fn invalidate_holders(&self, key: FileKey, pending: PendingInvalidation) {
        let PendingInvalidation { mutation, holders } = pending;
        let invalidations = holders.into_iter().map(|node| async move {
            while self.inner.read().owner.waits_for(mutation, node) {
                let response = self.call(node, &Message::Recall { file: key }, RPC_TIMEOUT).await;
                if response == Ok(Response::Done) {
                    self.inner.write().owner.acknowledged(mutation, node);
                    self.changed.notify_waiters();
                } else {
                    self.wait_to_retry().await;
                }
            }
        });
        futures_util::future::join_all(invalidations).await;
    }

    /// Releases an intent from [`Coherence::acquire_local`]. Returns whether this node has owned the object throughout.
    pub(super) fn release_local(&self, key: FileKey, id: IntentId) -> bool {
        let now = self.now();
        let is_valid = self.inner.write().owner.remove_intent(key, id, now);
        self.changed.notify_waiters();
        is_valid
    }

    /// Acquires a write intent for another node on an object that this node owns.
    pub(super) async fn acquire_for_peer(
        &self,
        remote_id: RemoteIntentId,
        epoch: u64,
        export: &str,
        object: ObjectId,
        number: u64,
        names: Vec<Bytes>,
    ) -> Response {
        let Some(cache) = self.export_cache(export) else { return Response::Failed(SourceError::Unavailable) };
        if self.inner.read().remote_intents.len() >= REMOTE_INTENTS_MAX {
            return Response::Refused(Refusal::Busy);
        }
        let key = cache.key(&object);
        self.inner.write().owner.grant_dropped(remote_id.node, key, number);
        let request = IntentRequest { writer: remote_id.node, epoch, key, number, names: names.clone() };
        let id = match self.acquire_local(request, Instant::now() + ACQUIRE_TIMEOUT / 2).await {
            Ok(id) => id,
            Err(refusal) => return Response::Refused(refusal),
        };
        let names = cache.names(&object, &names);
        let ticket = cache.change_begins(&object);
        let intent = RemoteIntent { id, key, export: export.to_owned(), object, ticket, since: Instant::now() };
        self.inner.write().remote_intents.insert(remote_id, intent);
        Response::Held { names }
    }

    /// Releases another node's write intent. Returns whether this node has owned the object throughout, or `None` if
    /// there is no such intent.
    pub(super) fn release_for_peer(&self, remote_id: RemoteIntentId, after: Option<&FileAttributes>) -> Option<bool> {
        let intent = self.inner.write().remote_intents.remove(&remote_id)?;
        // Update the cache before grants are issued again.
        if let Some(cache) = self.export_cache(&intent.export) {
            cache.change_ends(&intent.object, intent.ticket, after);
        }
        Some(self.release_local(intent.key, intent.id))
    }

    /// Sends a request about a write intent to a peer. If no response arrives, also because of cancellation or a change
    /// of ownership, the intent is released there in the background.
    async fn send_intent_request(
        &self,
        intent: &WriteIntent,
        at: (NodeId, u64),
        request: FileRequest,
    ) -> Option<Response> {
        let mut guard = RetractGuard { intent, at: Some(at) };
        let response = self.request(at.0, &intent.export, request);
        let response = self.while_owner(at.0, intent.key, response).await?.ok()?;
        guard.at = None;
        Some(response)
    }

    /// Releases a write intent that may or may not exist at a peer. Left there, it would block others until it expires.
    async fn retract(self: Arc<Self>, node: NodeId, export: String, object: ObjectId, id: u64) {
        let (deadline, mut backoff) = (Instant::now() + ACQUIRE_TIMEOUT, RETRACT_BACKOFF);
        while Instant::now() < deadline && !self.stop.is_cancelled() {
            let request = FileRequest::Release { hold: id, object, after: None };
            if let Ok(Response::HoldReleased(Some(_))) = self.request(node, &export, request).await {
                return;
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
    }

    /// The name that [`WriteIntent::release`] had in release 0.1.0.
    #[deprecated(note = "use `WriteIntent::release`")]
    pub async fn let_go(intent: WriteIntent, after: Option<&FileAttributes>) {
        intent.release(after).await;
    }

    async fn release_once(&self, intent: &mut WriteIntent, after: Option<&FileAttributes>) -> bool {
        if let Some(ticket) = intent.cache_ticket.take()
            && let Some(cache) = self.export_cache(&intent.export)
        {
            cache.change_ends(&intent.object, ticket, after);
        }
        match intent.location.take() {
            Some(IntentLocation::Local(id)) => self.release_local(intent.key, id),
            Some(IntentLocation::Remote(node, id)) => {
                let after = after.cloned().map(Box::new);
                let request = FileRequest::Release { hold: id, object: intent.object, after };
                matches!(
                    self.send_intent_request(intent, (node, id), request).await,
                    Some(Response::HoldReleased(Some(true)))
                )
            }
            None => false,
        }
    }
}

/// Guard for a request about a remote write intent. It retracts the intent on drop unless `at` was cleared.
struct RetractGuard<'a> {
    intent: &'a WriteIntent,
    at: Option<(NodeId, u64)>,
}

impl Drop for RetractGuard<'_> {
    fn drop(&mut self) {
        if let Some((node, id)) = self.at
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let WriteIntent { coherence, export, object, .. } = self.intent;
            runtime.spawn(coherence.clone().retract(node, export.clone(), *object, id));
        }
    }
}

/// Guard that releases an admitted intent on drop unless it was disarmed.
struct AdmissionGuard<'a> {
    coherence: &'a Coherence,
    key: FileKey,
    id: IntentId,
    armed: bool,
}

impl AdmissionGuard<'_> {
    fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for AdmissionGuard<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.coherence.release_local(self.key, self.id);
        }
    }
}

impl Drop for WriteIntent {
    fn drop(&mut self) {
        let is_released = self.location.is_none() && self.cache_ticket.is_none();
        if is_released || self.is_abandoned || self.coherence.stop.is_cancelled() {
            if let (Some(ticket), Some(cache)) = (self.cache_ticket, self.coherence.export_cache(&self.export)) {
                cache.change_ends(&self.object, ticket, None);
            }
            if let Some(IntentLocation::Local(id)) = self.location {
                self.coherence.release_local(self.key, id);
            }
            let mut inner = self.coherence.inner.write();
            inner.owner.writer_mut().end(self.number);
            inner.holder.end_mutation(self.key);
            return;
        }
        // The mutation's future was dropped, so its outcome is unknown.
        let abandoned = WriteIntent {
            coherence: self.coherence.clone(),
            export: std::mem::take(&mut self.export),
            object: self.object,
            key: self.key,
            number: self.number,
            location: self.location.take(),
            cache_ticket: self.cache_ticket.take(),
            is_abandoned: true,
            names: Vec::new(),
        };
        // `abandoned` takes the mutation over. It is not ended here, so that no grant is accepted in between.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(abandoned.release(None));
        }
    }
}
