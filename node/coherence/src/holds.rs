//! Changes under hold: what a node of the cluster changes, its owner has taken back first.
//!
//! Owns: holding an object at its owner, joining changes under way, releasing it; other nodes' holds of this node's
//! objects. Never does: decide who must forget what (the owner's rules do), make the change. Invariants: see
//! [`super::coherence`].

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

/// For how long a change waits to begin before the client is told to come again.
const HOLD_WAIT: Duration = Duration::from_secs(8);
/// Changes of other nodes under way at most.
const HOLDS_MAX: usize = 64 << 10;
/// Between tries to end a hold of which it is not known whether it began, at first; each is twice as long as the one
/// before.
const RETRACT_PAUSE: Duration = Duration::from_millis(10);

/// Leave to change an object: nobody believes the state before. If it is dropped it is released in the background, and
/// the outcome counts as unknown.
#[derive(Debug)]
pub struct Hold {
    coherence: Arc<Coherence>,
    export: String,
    object: ObjectId,
    key: FileKey,
    /// This node's number of the change.
    number: u64,
    place: Option<HeldAt>,
    /// What the subject answered when it was told that the change begins; it is to be told of the end too.
    told: Option<Option<u64>>,
    /// It was dropped, and is being released in the background.
    is_abandoned: bool,
    /// What the names stand for, as far as the owner knows.
    pub names: Vec<Named>,
}

impl Hold {
    /// Whether what the source has answered may be told before the hold is released: its owner lets nobody believe
    /// anything until then.
    pub fn is_in_force(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.write().owner.change_is_held(self.number, now)
    }

    /// Another change of the object begins under this hold. `false`: it must have its own.
    pub(super) fn serve_again(&self) -> bool {
        let now = self.coherence.now();
        self.coherence.inner.write().owner.change_goes_out_again(self.number, now)
    }

    /// The source has answered all changes that the hold was for; others may follow.
    pub(super) fn rests(&self) {
        self.coherence.inner.write().owner.change_is_made(self.number);
    }

    /// Tells when the ring turns: owners may be others then.
    pub(super) fn turns(&self) -> watch::Receiver<u64> {
        self.coherence.turns.subscribe()
    }

    /// The change is over; returns when it may be answered: at once if another node holds the object still, which hears
    /// of the end in the background.
    pub async fn end(self) {
        if matches!(self.place, Some(HeldAt::There(..))) && self.is_in_force() {
            tokio::spawn(self.release(None));
        } else {
            self.release(None).await;
        }
    }

    /// The change is over; returns when its owner knows of it. `after`: the object's attributes then, if they are known.
    pub async fn release(mut self, after: Option<&FileAttributes>) {
        let coherence = self.coherence.clone();
        coherence.inner.write().owner.change_is_made(self.number);
        let mut good = coherence.release_once(&mut self, after).await;
        // Somebody else owned the object meanwhile, or may have: whoever owns it now is to see that it changed.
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
    /// Begins a change of an object: returns when nobody believes the state before. `is_own`: the subject knows of it
    /// already.
    ///
    /// # Errors
    /// The owner is not there, or not ready; nothing was done.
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

    /// A change of an object of this node's begins, as soon as nobody believes the state before.
    async fn enter(&self, request: HoldRequest, until: Instant) -> Result<HoldId, Refusal> {
        let (key, mut its_own) = (request.key, Vec::new());
        // First, since clients may have to open the file before they return it, and nobody who reads it need wait with them.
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
        // Whoever stops waiting leaves.
        let guard = Leaving { coherence: self, key, id, armed: true };
        if let Some((mutation, nodes)) = recall {
            self.recall(key, mutation, nodes).await;
        }
        // Somebody may have got it in between; now nobody does.
        if !self.take_back((key, request.by), &mut its_own, until).await {
            return Err(Refusal::Busy);
        }
        loop {
            let changed = self.changed.notified();
            let now = self.now();
            let may = {
                let inner = self.inner.write();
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

    /// Takes a file back from those who believe it, until they have forgotten it or their pair lease is over.
    async fn recall(&self, key: FileKey, mutation: MutationId, nodes: Vec<NodeId>) {
        let all = nodes.into_iter().map(|node| async move {
            while self.inner.write().owner.waits_for(mutation, node) {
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

    /// A change of this node, as a member of its group, is over. Whether the node has owned the object all along.
    fn leave(&self, key: FileKey, id: HoldId) -> bool {
        let now = self.now();
        let good = {
            let mut inner = self.inner.write();
            let Inner { owner, groups, .. } = &mut *inner;
            groups.leave(owner, key, id, now)
        };
        self.changed.notify_waiters();
        good
    }

    /// Another node's change of one of our objects begins.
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
        if self.inner.write().held.len() >= HOLDS_MAX {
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

    /// Another node's change of one of our objects is over. Whether this node has owned the object all along; `None`:
    /// there is no such change.
    pub(super) fn release_for(&self, by: RemoteHoldId, after: Option<&FileAttributes>) -> Option<bool> {
        let held = self.inner.write().held.remove(&by)?;
        // Before anybody may be told anything again.
        if let Some(subject) = self.subject(&held.export) {
            subject.change_ends(&held.object, held.began, after);
        }
        Some(self.leave(held.key, held.id))
    }

    /// Asks another node about a hold there. Whatever keeps the answer away, also that nobody waits for it any more or
    /// that the node owns the object no more, has the hold ended there in the background.
    async fn ask_about(&self, hold: &Hold, at: (NodeId, u64), question: Question) -> Option<Answer> {
        let mut unanswered = Unanswered { hold, at: Some(at) };
        let answer = self.question(at.0, &hold.export, question);
        let answer = self.while_owner(at.0, hold.key, answer).await?.ok()?;
        unanswered.at = None;
        Some(answer)
    }

    /// Ends a hold at another node of which it is not known whether it has begun, or ended: left there, it would be in
    /// the way of others for as long as a change may take.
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

/// A hold at another node that was asked about. Retracted unless told that there was an answer.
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

/// Leaves a group unless it is told not to.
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
        // Its future was dropped: what it did is not known.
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
        // The change goes on as the other's: nothing may be believed in between, so it is not ended here.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(rest.release(None));
        }
    }
}
