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

pub use super::held::HOLD_MAX;
use super::{
    MutationId, Refusal,
    coherence::{Coherence, Inner, PAUSE, Route, SHORT},
    groups::{Entered, HoldId, HoldRequest},
    held::{RemoteHold, RemoteHoldId},
    messages::{Answer, Message, Named, Question},
};

/// How long a mutation waits for its write intent before the client has to retry.
const HOLD_WAIT: Duration = Duration::from_secs(8);
/// Maximum number of write intents that other nodes can have here.
const HOLDS_MAX: usize = 64 << 10;
/// Initial delay between attempts to release a write intent whose state is unknown. It doubles with each attempt.
const RETRACT_PAUSE: Duration = Duration::from_millis(10);

/// A write intent: all grants for the object are invalidated, and it may be mutated. If dropped, the intent is released
/// in the background and the outcome counts as unknown.
#[derive(Debug)]
pub struct Hold {
    coherence: Arc<Coherence>,
    export: String,
    object: ObjectId,
    key: FileKey,
    /// This node's sequence number for the mutation.
    number: u64,
    place: Option<HeldAt>,
    /// The result of [`Subject::change_begins`](super::coherence::Subject::change_begins), while the matching
    /// `change_ends` call is outstanding.
    told: Option<Option<u64>>,
    /// The intent was dropped and is being released in the background.
    is_abandoned: bool,
    /// What the names resolve to, as far as the file owner has them cached.
    pub names: Vec<Named>,
}

impl Hold {
    /// Whether the intent is still valid. If so, the client may get its reply before the release, because the file
    /// owner issues no grant until then.
    pub fn is_in_force(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.read().owner.change_is_held(self.number, now)
    }

    /// Reuses the intent for another mutation of the object. Returns `false` if that needs a new intent.
    pub(super) fn serve_again(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.write().owner.change_goes_out_again(self.number, now)
    }

    /// Records that the source has replied to all mutations under this intent. More may follow.
    pub(super) fn rests(&self) {
        self.coherence.inner.write().owner.change_is_made(self.number);
    }

    /// Subscribes to ring changes, which may move the object to another file owner.
    pub(super) fn turns(&self) -> watch::Receiver<u64> {
        self.coherence.turns.subscribe()
    }

    /// Ends the mutation and returns when the client may get its reply. A valid intent at another node is released in
    /// the background.
    pub async fn end(self) {
        if matches!(self.place, Some(HeldAt::There(..))) && self.is_in_force() {
            tokio::spawn(self.release(None));
        } else {
            self.release(None).await;
        }
    }

    /// Releases the intent and waits for the file owner's confirmation. `after` are the object's post-operation
    /// attributes, if known.
    pub async fn release(mut self, after: Option<&FileAttributes>) {
        let coherence = self.coherence.clone();
        coherence.inner.write().owner.change_is_made(self.number);
        let mut good = coherence.release_once(&mut self, after).await;
        // Ownership may have changed meanwhile, so repeat the invalidation at the current file owner.
        while !good && !coherence.stop.is_cancelled() {
            let number = coherence.inner.write().holder.change_begins(self.key);
            let until = Instant::now() + HOLD_WAIT;
            let held = coherence.try_hold(&mut self, &[], number, false, until).await;
            coherence.inner.write().holder.change_ends(self.key);
            good = held && coherence.release_once(&mut self, None).await;
            if !good {
                coherence.wait_a_little().await;
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum HeldAt {
    Here(HoldId),
    There(NodeId, u64),
}

impl Coherence {
    /// Acquires a write intent and returns when all grants for the object are invalidated. `is_own` means that the
    /// local cache already knows of the mutation.
    ///
    /// # Errors
    ///
    /// The file owner is unreachable or not ready. Nothing was mutated.
    pub async fn hold(
        self: &Arc<Self>,
        export: &str,
        (object, key): (&ObjectId, FileKey),
        names: Vec<Bytes>,
        is_own: bool,
    ) -> Result<Hold, SourceError> {
        let number = self.inner.write().holder.change_begins(key);
        let mut hold = Hold {
            coherence: self.clone(),
            export: export.to_owned(),
            object: *object,
            key,
            number,
            place: None,
            told: None,
            is_abandoned: false,
            names: Vec::new(),
        };
        let deadline = Instant::now() + HOLD_WAIT;
        while Instant::now() < deadline && !self.stop.is_cancelled() {
            let asked = self.now();
            if self.try_hold(&mut hold, &names, number, is_own, deadline).await {
                let owner = match hold.place {
                    Some(HeldAt::There(node, _)) => node,
                    _ => self.me,
                };
                let now = self.now();
                let mut inner = self.inner.write();
                inner.owner.change_goes_out(number, (key, names), owner, now);
                inner.owner.change_is_held_since(number, asked);
                drop(inner);
                return Ok(hold);
            }
            self.wait_a_little().await;
        }
        Err(SourceError::Unavailable)
    }

    async fn try_hold(&self, hold: &mut Hold, names: &[Bytes], number: u64, is_own: bool, until: Instant) -> bool {
        match self.route(hold.key) {
            Route::Mine => {
                let request =
                    HoldRequest { by: self.me, epoch: self.epoch(), key: hold.key, number, names: names.to_vec() };
                let Ok(id) = self.enter(request, until).await else { return false };
                hold.place = Some(HeldAt::Here(id));
                if let Some(subject) = self.subject(&hold.export) {
                    hold.names = subject.names(&hold.object, names);
                    if !is_own {
                        hold.told = Some(subject.change_begins(&hold.object));
                    }
                }
                true
            }
            Route::At(node) => {
                let id = self.inner.write().holder.next_number();
                let question = Question::Hold { object: hold.object, number, hold: id, names: names.to_vec() };
                let Some(Answer::Held { names }) = self.ask_about(hold, (node, id), question).await else {
                    return false;
                };
                hold.place = Some(HeldAt::There(node, id));
                hold.names = names;
                true
            }
            Route::Nobody => false,
        }
    }

    /// Acquires a write intent on an object that this node owns, once delegations and grants are gone.
    async fn enter(&self, request: HoldRequest, until: Instant) -> Result<HoldId, Refusal> {
        let (key, mut its_own) = (request.key, Vec::new());
        // Recall delegations first: a client may have to open the file before it returns one, and readers need not be
        // blocked meanwhile.
        if !self.take_back((key, request.by), &mut its_own, until).await {
            return Err(Refusal::Busy);
        }
        let (id, recall) = loop {
            let changed = self.changed.notified();
            let now = self.now();
            let entered = {
                let mut inner = self.inner.write();
                let Inner { owner, groups, .. } = &mut *inner;
                groups.enter(owner, &request, now)
            };
            match entered {
                Entered::Member(id, recall) => break (id, recall),
                Entered::Refused(refusal) => return Err(refusal),
                Entered::Wait if Instant::now() >= until => return Err(Refusal::Busy),
                Entered::Wait => drop(tokio::time::timeout(PAUSE, changed).await),
            }
        };
        // Leaves the group on an error or on cancellation.
        let guard = Leaving { coherence: self, key, id, armed: true };
        if let Some((mutation, nodes)) = recall {
            self.recall(key, mutation, nodes).await;
        }
        // A delegation may have been registered in between. The intent now prevents new ones.
        if !self.take_back((key, request.by), &mut its_own, until).await {
            return Err(Refusal::Busy);
        }
        loop {
            let changed = self.changed.notified();
            let now = self.now();
            let may = {
                let inner = self.inner.read();
                inner.groups.may_proceed(&inner.owner, key, now)
            };
            match may {
                Some(true) => {
                    guard.disarm();
                    return Ok(id);
                }
                Some(false) => return Err(Refusal::NotOwner),
                None if Instant::now() >= until => return Err(Refusal::Busy),
                None => drop(tokio::time::timeout(PAUSE, changed).await),
            }
        }
    }

    /// Sends invalidations to grant holders until each has acknowledged or lost its peer lease.
    pub(super) async fn recall(&self, key: FileKey, mutation: MutationId, nodes: Vec<NodeId>) {
        let all = nodes.into_iter().map(|node| async move {
            while self.inner.read().owner.waits_for(mutation, node) {
                let answer = self.call(node, &Message::Recall { file: key }, SHORT).await;
                if answer == Ok(Answer::Done) {
                    let mut inner = self.inner.write();
                    if inner.owner.acknowledged(mutation, node) {
                        inner.groups.ready(mutation);
                    }
                    drop(inner);
                    self.changed.notify_waiters();
                } else {
                    self.wait_a_little().await;
                }
            }
        });
        futures_util::future::join_all(all).await;
    }

    /// Removes a write intent from its group. Returns whether this node has owned the object throughout.
    pub(super) fn leave(&self, key: FileKey, id: HoldId) -> bool {
        let now = self.now();
        let good = {
            let mut inner = self.inner.write();
            let Inner { owner, groups, .. } = &mut *inner;
            groups.leave(owner, key, id, now)
        };
        self.changed.notify_waiters();
        good
    }

    /// Acquires a write intent for another node on an object that this node owns.
    pub(super) async fn hold_for(
        &self,
        by: RemoteHoldId,
        epoch: u64,
        export: &str,
        object: ObjectId,
        number: u64,
        names: Vec<Bytes>,
    ) -> Answer {
        let Some(subject) = self.subject(export) else { return Answer::Failed(SourceError::Unavailable) };
        if self.inner.read().held.len() >= HOLDS_MAX {
            return Answer::Refused(Refusal::Busy);
        }
        let key = subject.key(&object);
        self.inner.write().owner.forgot(by.node, key, number);
        let request = HoldRequest { by: by.node, epoch, key, number, names: names.clone() };
        let id = match self.enter(request, Instant::now() + HOLD_WAIT / 2).await {
            Ok(id) => id,
            Err(refusal) => return Answer::Refused(refusal),
        };
        let names = subject.names(&object, &names);
        let began = subject.change_begins(&object);
        let held = RemoteHold { id, key, export: export.to_owned(), object, began, since: Instant::now() };
        self.inner.write().held.insert(by, held);
        Answer::Held { names }
    }

    /// Releases another node's write intent. Returns whether this node has owned the object throughout, or `None` if
    /// there is no such intent.
    pub(super) fn release_for(&self, by: RemoteHoldId, after: Option<&FileAttributes>) -> Option<bool> {
        let held = self.inner.write().held.remove(&by)?;
        // Update the cache before grants are issued again.
        if let Some(subject) = self.subject(&held.export) {
            subject.change_ends(&held.object, held.began, after);
        }
        Some(self.leave(held.key, held.id))
    }

    /// Sends a request about a write intent to a peer. If no response arrives, also because of cancellation or a change
    /// of ownership, the intent is released there in the background.
    async fn ask_about(&self, hold: &Hold, at: (NodeId, u64), question: Question) -> Option<Answer> {
        let mut unanswered = Unanswered { hold, at: Some(at) };
        let answer = self.question(at.0, &hold.export, question);
        let answer = self.while_owner(at.0, hold.key, answer).await?.ok()?;
        unanswered.at = None;
        Some(answer)
    }

    /// Releases a write intent that may or may not exist at a peer. Left there, it would block others until it expires.
    async fn retract(self: Arc<Self>, node: NodeId, export: String, object: ObjectId, hold: u64) {
        let (until, mut pause) = (Instant::now() + HOLD_WAIT, RETRACT_PAUSE);
        while Instant::now() < until && !self.stop.is_cancelled() {
            let question = Question::Release { hold, object, after: None };
            if let Ok(Answer::HoldReleased(Some(_))) = self.question(node, &export, question).await {
                return;
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
    }

    /// The name that [`Hold::release`] had in release 0.1.0.
    #[deprecated(note = "use `Hold::release`")]
    pub async fn let_go(hold: Hold, after: Option<&FileAttributes>) {
        hold.release(after).await;
    }

    async fn release_once(&self, hold: &mut Hold, after: Option<&FileAttributes>) -> bool {
        if let Some(began) = hold.told.take()
            && let Some(subject) = self.subject(&hold.export)
        {
            subject.change_ends(&hold.object, began, after);
        }
        match hold.place.take() {
            Some(HeldAt::Here(id)) => self.leave(hold.key, id),
            Some(HeldAt::There(node, id)) => {
                let after = after.cloned().map(Box::new);
                let question = Question::Release { hold: id, object: hold.object, after };
                matches!(self.ask_about(hold, (node, id), question).await, Some(Answer::HoldReleased(Some(true))))
            }
            None => false,
        }
    }
}

/// Guard for a request about a remote write intent. It retracts the intent on drop unless `at` was cleared.
struct Unanswered<'a> {
    hold: &'a Hold,
    at: Option<(NodeId, u64)>,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some((node, id)) = self.at
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let Hold { coherence, export, object, .. } = self.hold;
            runtime.spawn(coherence.clone().retract(node, export.clone(), *object, id));
        }
    }
}

/// Guard that leaves a group on drop unless it was disarmed.
struct Leaving<'a> {
    coherence: &'a Coherence,
    key: FileKey,
    id: HoldId,
    armed: bool,
}

impl Leaving<'_> {
    fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.coherence.leave(self.key, self.id);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let is_over = self.place.is_none() && self.told.is_none();
        if is_over || self.is_abandoned || self.coherence.stop.is_cancelled() {
            if let (Some(began), Some(subject)) = (self.told, self.coherence.subject(&self.export)) {
                subject.change_ends(&self.object, began, None);
            }
            if let Some(HeldAt::Here(id)) = self.place {
                self.coherence.leave(self.key, id);
            }
            let mut inner = self.coherence.inner.write();
            inner.owner.change_is_known(self.number);
            inner.holder.change_ends(self.key);
            return;
        }
        // The mutation's future was dropped, so its outcome is unknown.
        let rest = Hold {
            coherence: self.coherence.clone(),
            export: std::mem::take(&mut self.export),
            object: self.object,
            key: self.key,
            number: self.number,
            place: self.place.take(),
            told: self.told.take(),
            is_abandoned: true,
            names: Vec::new(),
        };
        // `rest` takes the mutation over. It is not ended here, so that no grant is accepted in between.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(rest.release(None));
        }
    }
}
