//! Acquisition and release of write intents at the writing node. `file_owner` has the other side.
//!
//! Before a node mutates an object it acquires a [`WriteIntent`] at the file owner, which recalls delegations and
//! invalidates grants. The caller performs the mutation itself. See [`super::coherence`] for the invariants.
//!
//! ```text
//! Writing node                         File owner                        Grant holders
//!   | GrantHolder::begin_mutation        |                                 |
//!   |------- FileRequest::Hold --------->| recall delegations              |
//!   |                                    | Owner::admit_intent             |
//!   |                                    |-------- Message::Recall ------->| GrantHolder::invalidate
//!   |                                    |<------- Response::Done ---------|
//!   |                                    | recall delegations again        |
//!   |<------ Response::Held -------------| ExportCache::change_begins      |
//!   | Writer::begin                      |                                 |
//!   | (the source executes the mutation) |                                 |
//!   | Writer::mark_executed              |                                 |
//!   |------- FileRequest::Release ------>| ExportCache::change_ends        |
//!   |<------ Response::HoldReleased -----| Owner::remove_intent            |
//!   | Writer::end                        |                                 |
//!   | GrantHolder::end_mutation          |                                 |
//! ```
//!
//! A writing node that owns the object takes the same steps without `Hold` and `Release` messages. If the file owner
//! does not confirm that it has owned the object throughout, the writing node acquires and releases another intent at
//! the current file owner.
//!
//! Each role records one fact about a mutation:
//!
//! | Role | Fact | Identified by |
//! |---|---|---|
//! | [`GrantHolder`](super::GrantHolder) | this node accepts no grant for the object | the object |
//! | [`Writer`](super::Writer) | whether the intent still protects the mutation | the mutation's number |
//! | [`Owner`](super::Owner) | no grant is issued, and these names are taken | an `IntentId` within a mutation |

mod file_owner;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use bytes::Bytes;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::{FileAttributes, ObjectId, SourceError, mutation::Permit};
use tokio::sync::watch;

use super::{
    coherence::{Coherence, Route},
    messages::{FileRequest, NameResolution, Response},
    owner::{IntentId, IntentRequest},
};

/// How long a mutation waits for its write intent before the client has to retry.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(8);
/// Initial delay between attempts to release a write intent whose state is unknown. It doubles with each attempt.
const RETRACT_BACKOFF: Duration = Duration::from_millis(10);

/// A write intent: all grants for the object are invalidated, and it may be mutated. If dropped, the intent is released
/// in the background and the outcome counts as unknown.
#[derive(Debug)]
pub struct WriteIntent {
    /// Present until the release has completed, or has moved to the background.
    write: Option<Write>,
    /// What the names resolve to, as far as the file owner has them cached.
    pub names: Vec<NameResolution>,
}

/// A mutation at the writing node, from before its intent is requested until after the release. Dropping it ends the
/// mutation on this node and sends no message.
#[derive(Debug)]
struct Write {
    coherence: Arc<Coherence>,
    export: String,
    object: ObjectId,
    key: FileKey,
    /// This node's sequence number for the mutation.
    number: u64,
    state: IntentState,
}

/// Which file owner has a [`Write`]'s intent.
///
/// The state is `Unregistered` at every await point of an acquisition or a release. On cancellation, the guard of the
/// pending request removes the intent from the file owner.
#[derive(Clone, Copy, Debug)]
enum IntentState {
    /// The intent has not been acquired yet, or its release has begun.
    Unregistered,
    /// This node is the file owner. There is a ticket if the intent announced the mutation to the cache.
    Local {
        id: IntentId,
        ticket: Option<CacheTicket>,
    },
    Remote(PeerIntent),
}

/// The result of [`ExportCache::change_begins`](super::coherence::ExportCache::change_begins), for `change_ends`.
#[derive(Clone, Copy, Debug)]
struct CacheTicket(Option<u64>);

/// This node's write intent at another file owner.
#[derive(Clone, Copy, Debug)]
struct PeerIntent {
    owner: NodeId,
    /// Differs for each attempt, so that the retraction of one cannot release the next.
    id: u64,
}

/// The parameters of one attempt to acquire a write intent.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    names: &'a [Bytes],
    /// This node has dropped the object's grants from requests with a lower number than this.
    number: u64,
    /// The local cache already knows of the mutation.
    cache_knows: bool,
    deadline: Instant,
}

impl WriteIntent {
    fn write(&self) -> &Write {
        self.write.as_ref().expect("the release consumes the intent")
    }

    pub fn object(&self) -> &ObjectId {
        &self.write().object
    }

    /// Whether the intent is still valid. If so, the client may get its reply before the release, because the file
    /// owner issues no grant until then.
    pub fn is_valid(&self) -> bool {
        let Write { coherence, number, .. } = self.write();
        let now = coherence.now();
        coherence.inner.read().owner.writer().is_intent_valid(*number, now)
    }

    /// Reuses the intent for another mutation of the object. Returns `false` if that needs a new intent.
    pub(super) fn try_reuse(&self) -> bool {
        let Write { coherence, number, .. } = self.write();
        let now = coherence.now();
        coherence.inner.write().owner.writer_mut().reuse_intent(*number, now)
    }

    /// Records that the source has replied to all mutations under this intent. More may follow.
    pub(super) fn mark_executed(&self) {
        self.write().mark_executed();
    }

    /// Tells the file owner the latest mtime of the writes under this intent, in the background.
    pub(super) fn report_written(&self, modified: forebay_vfs::Time) {
        let (coherence, export, key) = (self.write().coherence.clone(), self.write().export.clone(), self.write().key);
        tokio::spawn(async move { coherence.report_written(export, key, modified).await });
    }

    /// Subscribes to ring changes, which may move the object to another file owner.
    pub(super) fn ring_changes(&self) -> watch::Receiver<u64> {
        self.write().coherence.ring_epoch.subscribe()
    }

    /// Whether the intent is valid and at another node, so that the client need not wait for its release.
    pub fn may_end_later(&self) -> bool {
        matches!(self.write().state, IntentState::Remote(_)) && self.is_valid()
    }

    /// Ends the mutation and returns when the client may get its reply. A valid intent at another node is released in
    /// the background.
    pub async fn end(self, after: Option<FileAttributes>) {
        let (may_end_later, release) = (self.may_end_later(), async move { self.release(after.as_ref()).await });
        if may_end_later { drop(tokio::spawn(release)) } else { release.await }
    }

    /// Releases the intent and waits for the file owner's confirmation. `after` are the object's post-operation
    /// attributes, if known. If it is cancelled, the release continues in the background.
    pub async fn release(mut self, after: Option<&FileAttributes>) {
        if let Some(write) = &mut self.write {
            write.release(after).await;
        }
        self.write = None;
    }
}

impl Drop for WriteIntent {
    fn drop(&mut self) {
        let Some(mut write) = self.write.take() else { return };
        // The mutation's future was dropped, so its outcome is unknown. The write lasts until the file owner has
        // learned that, so that no grant is accepted in between.
        if !write.coherence.stop.is_cancelled()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { write.release(None).await });
        }
    }
}

impl Write {
    /// Makes one attempt to acquire the intent. On success, returns what the names resolve to.
    async fn try_acquire(&mut self, attempt: Attempt<'_>) -> Option<Vec<NameResolution>> {
        let Attempt { names, number, cache_knows, deadline } = attempt;
        match self.coherence.route(self.key) {
            Route::Mine => {
                let (writer, epoch) = (self.coherence.me, self.coherence.epoch());
                let request = IntentRequest { writer, epoch, key: self.key, number, names: names.to_vec() };
                let id = self.coherence.acquire_local(request, deadline).await.ok()?;
                self.state = IntentState::Local { id, ticket: None };
                let Some(cache) = self.coherence.export_cache(&self.export) else { return Some(Vec::new()) };
                let resolved = cache.names(&self.object, names);
                if !cache_knows {
                    let ticket = CacheTicket(cache.change_begins(&self.object));
                    self.state = IntentState::Local { id, ticket: Some(ticket) };
                }
                Some(resolved)
            }
            Route::At(owner) => {
                let id = self.coherence.inner.write().holder.next_number();
                let intent = PeerIntent { owner, id };
                let request = FileRequest::Hold { object: self.object, number, hold: id, names: names.to_vec() };
                let Response::Held { names: resolved } = self.send(intent, request).await? else { return None };
                self.state = IntentState::Remote(intent);
                Some(resolved)
            }
            Route::Nobody => None,
        }
    }

    fn mark_executed(&self) {
        self.coherence.inner.write().owner.writer_mut().mark_executed(self.number);
    }

    /// Releases the intent, and returns once the current file owner knows of the mutation or coherence has stopped.
    async fn release(&mut self, after: Option<&FileAttributes>) {
        self.mark_executed();
        let mut is_confirmed = self.release_once(after).await;
        // Ownership may have changed meanwhile, so repeat the invalidation at the current file owner.
        while !is_confirmed && !self.coherence.stop.is_cancelled() {
            let number = self.coherence.inner.write().holder.drop_grant(self.key);
            let deadline = Instant::now() + ACQUIRE_TIMEOUT;
            let attempt = Attempt { names: &[], number, cache_knows: false, deadline };
            let is_acquired = self.try_acquire(attempt).await.is_some();
            is_confirmed = is_acquired && self.release_once(None).await;
            if !is_confirmed {
                self.coherence.wait_to_retry().await;
            }
        }
    }

    /// Releases the intent where it was acquired. Returns whether that node has owned the object throughout.
    async fn release_once(&mut self, after: Option<&FileAttributes>) -> bool {
        let state = std::mem::replace(&mut self.state, IntentState::Unregistered);
        match state {
            IntentState::Unregistered => false,
            IntentState::Local { id, ticket } => self.release_local(id, ticket, after),
            IntentState::Remote(intent) => {
                let after = after.cloned().map(Box::new);
                let request = FileRequest::Release { hold: intent.id, object: self.object, after };
                matches!(self.send(intent, request).await, Some(Response::HoldReleased(Some(true))))
            }
        }
    }

    fn release_local(&self, id: IntentId, ticket: Option<CacheTicket>, after: Option<&FileAttributes>) -> bool {
        // Update the cache before grants are issued again.
        if let Some(CacheTicket(ticket)) = ticket
            && let Some(cache) = self.coherence.export_cache(&self.export)
        {
            cache.change_ends(&self.object, ticket, after);
        }
        self.coherence.release_local(self.key, id)
    }

    /// Sends a request about the intent to its file owner. If no response arrives, also because of cancellation or a
    /// change of ownership, the intent is released there in the background.
    async fn send(&self, intent: PeerIntent, request: FileRequest) -> Option<Response> {
        let mut guard = RetractGuard { write: self, intent: Some(intent) };
        let response = self.coherence.request(intent.owner, &self.export, request);
        let response = self.coherence.while_owner(intent.owner, self.key, response).await?.ok()?;
        guard.intent = None;
        Some(response)
    }
}

impl Drop for Write {
    fn drop(&mut self) {
        if let IntentState::Local { id, ticket } = self.state {
            self.release_local(id, ticket, None);
        }
        let mut inner = self.coherence.inner.write();
        inner.owner.writer_mut().end(self.number);
        inner.holder.end_mutation(self.key);
    }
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
        let mut write = Write {
            coherence: self.clone(),
            export: export.to_owned(),
            object: *object,
            key,
            number,
            state: IntentState::Unregistered,
        };
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        let mut must_give_way = std::pin::pin!(Permit::must_give_way());
        while Instant::now() < deadline && !self.stop.is_cancelled() {
            let requested_at = self.now();
            let acquired = tokio::select! {
                biased;
                acquired = write.try_acquire(Attempt { names: &names, number, cache_knows, deadline }) => acquired,
                () = &mut must_give_way => break,
            };
            if let Some(resolved) = acquired {
                let owner = match write.state {
                    IntentState::Remote(intent) => intent.owner,
                    _ => self.me,
                };
                let now = self.now();
                let mut inner = self.inner.write();
                inner.owner.writer_mut().begin(number, key, names, owner, now);
                inner.owner.writer_mut().set_intent_start(number, requested_at);
                drop(inner);
                return Ok(WriteIntent { write: Some(write), names: resolved });
            }
            self.wait_to_retry().await;
        }
        Err(SourceError::Unavailable)
    }

    /// Releases a write intent that may or may not exist at a peer. Left there, it would block others until it expires.
    async fn retract(self: Arc<Self>, intent: PeerIntent, export: String, object: ObjectId) {
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        let delays = ExponentialBuilder::new().with_min_delay(RETRACT_BACKOFF).without_max_times().build();
        for delay in delays.take_while(|_| Instant::now() < deadline && !self.stop.is_cancelled()) {
            let request = FileRequest::Release { hold: intent.id, object, after: None };
            if let Ok(Response::HoldReleased(Some(_))) = self.request(intent.owner, &export, request).await {
                return;
            }
            tokio::time::sleep(delay).await;
        }
    }
}

/// Guard for a request about an intent at a peer. It retracts the intent on drop unless `intent` was cleared.
struct RetractGuard<'a> {
    write: &'a Write,
    intent: Option<PeerIntent>,
}

impl Drop for RetractGuard<'_> {
    fn drop(&mut self) {
        if let Some(intent) = self.intent
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let Write { coherence, export, object, .. } = self.write;
            runtime.spawn(coherence.clone().retract(intent, export.clone(), *object));
        }
    }
}
