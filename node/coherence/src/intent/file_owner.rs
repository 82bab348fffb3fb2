//! The file owner's side of write intents: recalls delegations, invalidates grants, and tracks other nodes' intents.

use std::time::Instant;

use forebay_meta::state::FileKey;
use forebay_vfs::{FileAttributes, SourceError};

use super::ACQUIRE_TIMEOUT;
use crate::{
    Refusal,
    coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT},
    messages::{Message, Response},
    owner::{Admission, IntentId, IntentRequest, PendingInvalidation, Readiness},
    remote_intent::{RemoteIntent, RemoteIntentId, RemoteIntentRequest},
};

/// Maximum number of write intents that other nodes can have here.
const REMOTE_INTENTS_MAX: usize = 64 << 10;

impl Coherence {
    /// Acquires a write intent on an object that this node owns, once delegations and grants are gone.
    pub(super) async fn acquire_local(&self, request: IntentRequest, deadline: Instant) -> Result<IntentId, Refusal> {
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
    pub(crate) async fn invalidate_holders(&self, key: FileKey, pending: PendingInvalidation) {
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
    pub(crate) fn release_local(&self, key: FileKey, id: IntentId) -> bool {
        let now = self.now();
        let is_valid = self.inner.write().owner.remove_intent(key, id, now);
        self.changed.notify_waiters();
        is_valid
    }

    /// Acquires a write intent for another node on an object that this node owns.
    pub(crate) async fn acquire_for_peer(&self, export: &str, request: RemoteIntentRequest) -> Response {
        let RemoteIntentRequest { id: remote_id, epoch, object, number, names } = request;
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
    pub(crate) fn release_for_peer(&self, remote_id: RemoteIntentId, after: Option<&FileAttributes>) -> Option<bool> {
        let intent = self.inner.write().remote_intents.remove(&remote_id)?;
        // Update the cache before grants are issued again.
        if let Some(cache) = self.export_cache(&intent.export) {
            cache.change_ends(&intent.object, intent.ticket, after);
        }
        Some(self.release_local(intent.key, intent.id))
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
