//! The protocol of the delegation registry: registration, recall, and handover after a ring change.
//!
//! A delegation is recorded at the file's registry replicas before the client gets it, and a mutation waits for its
//! return. [`super::kept`] stores the records, and a [`DelegationHost`] sends the callbacks to clients. No delegation
//! is granted while a node runs a release without the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, CallError, MESSAGE_MAX, Topic},
    form::{decode, encode},
};
use forebay_meta::state::{FileKey, NodeId, NodeState};
use forebay_proto::cluster::Ring as Placement;
use forebay_vfs::delegation::{
    ClaimedDelegations, ClientLocation, DelegationHost, DelegationRecord, DelegationRegistry, DelegationReturn,
    RecallStatus, Registration,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    coherence::{Coherence, PAUSE, Route, SHORT},
    kept::{After, KEEPERS, KeptFiles, Moved, keepers},
    messages,
};

/// Maximum number of files or records in one message.
pub(super) const PAGE: usize = 1_000;
/// Maximum size of a record's opaque part, which gives the home node a filehandle and the user.
const WHAT_MAX: usize = 1_024;
/// How long a registry request is retried, for example to a node that has just started or become a replica.
const TOLD_WITHIN: Duration = Duration::from_secs(3);
/// How long a lock request waits for the recall of a file's delegations.
const CLEARED_WITHIN: Duration = Duration::from_secs(4);
/// If as many nodes as there are replicas fail within this time, records may have been lost.
const AT_ONCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// Registers a delegation under the ring of `epoch`.
    Keep {
        epoch: u64,
        kept: DelegationRecord,
        /// The sender has dropped the file's grants from requests with a lower number than this.
        forgot: u64,
    },
    /// Hands over records for which the receiver is a replica in the ring of `epoch`.
    Know {
        epoch: u64,
        kept: Vec<DelegationRecord>,
    },
    Returned(Vec<DelegationReturn>),
    /// Recalls a delegation from a client of the receiver.
    TakeBack(DelegationRecord),
    /// Asks the receiver, which is mutating the file, whether it has dealt with its own client's delegation.
    SeeTo(DelegationRecord),
    /// Requests the records of a client that the sender is adopting.
    Claim {
        client: u64,
        after: Option<FileKey>,
    },
    /// Requests the records for which the newly started sender is a replica in the ring of `epoch`.
    CatchUp {
        epoch: u64,
        after: After,
    },
    /// Recalls all delegations of a file before a lock, and starts a cooldown.
    Clear {
        epoch: u64,
        file: FileKey,
    },
    /// Announces that the sender grants write delegations from now on.
    Writes,
    /// Flushes the write delegations of these files, except those of client `by`, that the receiver has recorded under
    /// the ring of `epoch` or an earlier one.
    Send {
        epoch: u64,
        files: Vec<FileKey>,
        by: Option<u64>,
    },
    /// Asks the file owner which of these files have, or recently had, a write delegation of a client other than `by`.
    WereWritten {
        epoch: u64,
        files: Vec<FileKey>,
        by: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer {
    Done,
    /// The request cannot be completed now.
    Refused,
    /// The client is not at this node.
    NotHere,
    Kept {
        kept: Vec<DelegationRecord>,
        /// The responder has lost no records.
        is_whole: bool,
        /// Write delegations are or were in use.
        are_written: bool,
        /// The highest delegation number that the responder has seen. A return by the client may still be in flight.
        number: u64,
    },
    /// A subset of the files in the request.
    Written(Vec<FileKey>),
    /// The delegation is registered, and the file has been unchanged for at least this many milliseconds.
    Unchanged(u64),
}

impl Answer {
    fn done(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Refused }
    }

    fn of(taken: RecallStatus) -> Self {
        match taken {
            RecallStatus::Returned => Self::Done,
            RecallStatus::Asked => Self::Refused,
            RecallStatus::NotHere => Self::NotHere,
        }
    }

    fn taken(self) -> RecallStatus {
        match self {
            Self::Done => RecallStatus::Returned,
            Self::Refused => RecallStatus::Asked,
            _ => RecallStatus::NotHere,
        }
    }
}

/// Why a node does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Silent {
    /// It responds on other topics, so its release has no delegation registry.
    Old,
    Away,
}

impl Coherence {
    /// Sets the host through which this node's clients are recalled.
    pub fn attend_to(&self, clients: Arc<dyn DelegationHost>) {
        // Called once, before the node serves.
        let _ = self.clients.set(clients);
    }

    /// The handler for [`Topic::Kept`].
    pub fn keeping(self: &Arc<Self>) -> Arc<dyn Answerer> {
        Arc::new(Answers(self.clone()))
    }

    async fn clear_for(&self, by: NodeId, file: FileKey) -> bool {
        self.kept.lock().rest(file, self.now());
        self.take_back((file, by), &mut Vec::new(), Instant::now() + CLEARED_WITHIN).await
    }

    /// Recalls the delegations of a file that node `by` is about to mutate. Returns `false` if some remain at `until`.
    /// `its_own` collects the clients that `by` has dealt with itself.
    pub(super) async fn take_back(
        &self,
        (file, by): (FileKey, NodeId),
        its_own: &mut Vec<u64>,
        until: Instant,
    ) -> bool {
        while self.kept.lock().waits_for_strays(self.now()) && self.clients.get().is_some_and(|all| all.are_strays()) {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(PAUSE).await;
        }
        loop {
            let mut kept = self.kept.lock().of_file(file);
            kept.retain(|kept| !its_own.contains(&kept.client));
            if kept.is_empty() {
                return true;
            }
            let homes = kept.into_iter().map(|kept| (self.home(&kept), kept));
            let (its, others): (Vec<_>, Vec<_>) = homes.partition(|(home, _)| *home == by);
            if !others.is_empty() {
                self.kept.lock().rest(file, self.now());
            }
            let seen_to = join_all(its.iter().map(|(_, kept)| self.is_seen_to(by, kept)));
            let taken = join_all(others.iter().map(|(home, kept)| self.is_returned(*home, kept)));
            let (seen_to, taken) = futures_util::future::join(seen_to, taken).await;
            let vouched = its.iter().zip(&seen_to).filter(|(_, is_seen_to)| **is_seen_to);
            its_own.extend(vouched.map(|((_, kept), _)| kept.client));
            if seen_to.into_iter().chain(taken).all(|is_good| is_good) {
                continue;
            }
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The node that receives a recall: the client's current home node, or else the one in the record.
    pub(super) fn home(&self, kept: &DelegationRecord) -> NodeId {
        match self.clients.get().map(|clients| clients.whereabouts(kept.client)) {
            Some(ClientLocation::At(node)) => node,
            _ => kept.home,
        }
    }

    /// Whether the mutating node has recalled its own client's delegation, or that client is the writer. A client that
    /// has just begun to migrate from there briefly has no home node.
    async fn is_seen_to(&self, by: NodeId, kept: &DelegationRecord) -> bool {
        let seen_to = match self.clients.get() {
            Some(clients) if by == self.me => clients.sees_to(kept),
            _ => self.say(by, &Message::SeeTo(kept.clone()), SHORT).await.map_or(RecallStatus::NotHere, Answer::taken),
        };
        self.judge(kept, seen_to)
    }

    /// Recalls a delegation. Returns whether it has been returned or revoked.
    pub(super) async fn is_returned(&self, home: NodeId, kept: &DelegationRecord) -> bool {
        let taken = match self.clients.get() {
            Some(clients) if home == self.me => clients.take_back(kept).await,
            _ => self
                .say(home, &Message::TakeBack(kept.clone()), SHORT)
                .await
                .map_or(RecallStatus::NotHere, Answer::taken),
        };
        if taken == RecallStatus::Returned {
            self.forget(kept);
        }
        self.judge(kept, taken)
    }

    fn forget(&self, kept: &DelegationRecord) {
        let DelegationRecord { file, client, number, .. } = *kept;
        let now = self.now();
        self.kept.lock().returned(DelegationReturn { file, client, number, is_revoked: false }, now);
    }

    /// Whether the wait for a recalled delegation is over: its home node reports it returned, or the client has been
    /// removed or has been unreachable for too long.
    fn judge(&self, kept: &DelegationRecord, taken: RecallStatus) -> bool {
        let DelegationRecord { file, client, number, .. } = *kept;
        if taken != RecallStatus::NotHere {
            self.kept.lock().is_answered_for(file, client);
            return taken == RecallStatus::Returned;
        }
        if self.clients.get().is_some_and(|clients| clients.whereabouts(client) == ClientLocation::Gone) {
            self.forget(kept);
            return true;
        }
        let (now, lease_ms) = (self.now(), self.clients.get().map_or(0, |clients| clients.lease_ms()));
        // Without a quorum no node can adopt the client, so its delegation is not revoked.
        let is_given_up =
            self.inner.read().owner.has_lease(now) && self.kept.lock().revoke_if_overdue(file, client, lease_ms, now);
        if is_given_up {
            self.returned(DelegationReturn { file, client, number, is_revoked: true });
        }
        is_given_up
    }

    /// Registers a delegation at this replica. Returns for how many milliseconds the file has been unchanged, or `None`
    /// if the delegation is refused.
    fn let_keep(&self, epoch: u64, kept: DelegationRecord, forgot: u64) -> Option<u64> {
        let now = self.now();
        let mut inner = self.inner.write();
        inner.owner.forgot(kept.home, kept.file, forgot);
        let is_mine = inner.rings.owner_of(kept.file) == Some(self.me);
        // A write delegation must not coexist with a grant.
        let is_believed = kept.is_to_write && inner.owner.is_believed(kept.file, now);
        if inner.owner.epoch() != epoch || is_mine && is_believed {
            return None;
        }
        let unchanged = if is_mine { inner.owner.may_be_kept(kept.file, now)? } else { 0 };
        // Still under `inner`, so that a mutation that begins afterwards finds the record.
        let mut files = self.kept.lock();
        (files.may_be_kept(&kept, now) && files.put(kept)).then_some(unchanged)
    }

    pub(super) fn others(&self) -> Vec<NodeId> {
        let inner = self.inner.read();
        let nodes = inner.view.iter().flat_map(|view| view.nodes.iter());
        let there = nodes.filter(|(_, node)| matches!(node.state, NodeState::Serving | NodeState::Draining));
        there.map(|(node, _)| *node).filter(|node| *node != self.me).collect()
    }

    pub(super) async fn say(&self, to: NodeId, message: &Message, within: Duration) -> Result<Answer, CallError> {
        let answer = self.control.call(to, Topic::Kept, encode(message), within).await?;
        self.old.lock().remove(&to);
        decode(&answer, MESSAGE_MAX).ok_or_else(|| CallError::Unknown("cannot decode the response".into()))
    }

    /// Like [`Coherence::say`], but retries until the node responds or leaves, or the timeout expires.
    async fn insist(&self, to: NodeId, message: &Message) -> Result<Answer, Silent> {
        let until = Instant::now() + TOLD_WITHIN;
        loop {
            match self.say(to, message, SHORT).await {
                Ok(Answer::Refused) => {}
                Ok(answer) => return Ok(answer),
                Err(CallError::NotSent(_)) if self.is_old(to).await => return Err(Silent::Old),
                Err(_) => {}
            }
            if Instant::now() >= until || !self.others().contains(&to) {
                return Err(Silent::Away);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Probes whether a node responds on other topics but not on the registry's, and records it if so.
    async fn is_old(&self, node: NodeId) -> bool {
        let asks = messages::Message::Released { epoch: 0 };
        let is_old = self.call(node, &asks, SHORT).await.is_ok()
            && self.say(node, &Message::Returned(Vec::new()), SHORT).await.is_err_and(|it| it.is_unknown_topic());
        if is_old {
            self.old.lock().insert(node);
        }
        is_old
    }

    /// Fetches all pages of records from a peer. Also returns whether the list is complete.
    async fn all_pages(
        &self,
        node: NodeId,
        question: impl Fn(Option<&DelegationRecord>) -> Message,
    ) -> (Vec<DelegationRecord>, bool) {
        let mut all = Vec::new();
        loop {
            let answer = self.insist(node, &question(all.last())).await;
            let Ok(Answer::Kept { kept, is_whole, number, .. }) = answer else {
                return (all, answer == Err(Silent::Old));
            };
            self.kept.lock().goes_on_from(number);
            let is_last = kept.len() < PAGE;
            all.extend(kept);
            if is_last {
                return (all, is_whole);
            }
        }
    }

    /// Notifies the replicas of returned delegations. A lost notification only costs a needless recall.
    pub(super) fn tell_returned(self: &Arc<Self>) {
        let returned = std::mem::take(&mut *self.returned.lock());
        if returned.is_empty() {
            return;
        }
        let Some(ring) = self.ring() else { return };
        let (now, mut told) = (self.now(), BTreeMap::<NodeId, Vec<DelegationReturn>>::new());
        for one in returned {
            self.kept.lock().returned(one, now);
            let others = keepers(&ring, one.file).filter(|node| *node != self.me);
            others.for_each(|node| told.entry(node).or_default().push(one));
        }
        for (node, all) in told {
            let this = self.clone();
            tokio::spawn(async move {
                for page in all.chunks(PAGE) {
                    let _ = this.say(node, &Message::Returned(page.to_vec()), SHORT).await;
                }
            });
        }
    }

    /// Drops the records of clients that are no longer in the metadata store.
    pub(super) fn forget_clients(&self) {
        if let Some(clients) = self.clients.get() {
            self.kept.lock().forget_clients(|client| clients.whereabouts(client) != ClientLocation::Gone);
        }
    }

    /// Sends records to their new replicas after a ring change. The handoff is not complete until this returns.
    ///
    /// Calls must be sequential. `are_told` is the result of the previous call, and `anew` are the nodes that have
    /// started since. Returns `false` if the ring changed again, in which case the next call sends all records.
    pub(super) async fn hand_over(
        &self,
        (before, now): (Option<&Placement>, &Placement),
        anew: &BTreeSet<NodeId>,
        are_told: bool,
    ) -> bool {
        let (others, is_new) = (self.others(), before.is_none());
        if is_new && !others.is_empty() {
            self.catch_up(now.epoch().0, &others).await;
        } else if is_new && self.inner.read().owner.has_no_past() {
            self.kept.lock().lacks_none();
        } else if is_new || self.have_vanished_at_once(before, now) {
            // Failed nodes or earlier processes may have left clients with unrecorded delegations.
            self.kept.lock().may_lack_some(self.now());
        }
        let (places, told) = self.kept.lock().places();
        let moved = Moved::of(&places, (before.filter(|_| are_told), now), anew, self.me);
        let epoch = now.epoch().0;
        let told_all = join_all(moved.to.iter().map(|(node, places)| self.tell_moved(*node, places, epoch))).await;
        if told_all.contains(&false) {
            return false;
        }
        for places in moved.away.chunks(PAGE) {
            self.kept.lock().forget(places, told, self.me);
        }
        true
    }

    /// Whether so many nodes have failed at about the same time that all replicas of a record may be lost.
    fn have_vanished_at_once(&self, before: Option<&Placement>, now: &Placement) -> bool {
        let inner = self.inner.read();
        let has_vanished = |node: &&NodeId| {
            let record = inner.view.as_ref().and_then(|view| view.nodes.get(node));
            !now.contains(**node) && record.is_none_or(|record| record.state != NodeState::Draining)
        };
        let members = before.into_iter().flat_map(|ring| ring.members().iter().map(|(node, _)| node));
        let mut vanished = self.vanished.lock();
        vanished.retain(|(at, _)| at.elapsed() < AT_ONCE);
        let known: Vec<NodeId> = vanished.iter().map(|(_, node)| *node).collect();
        let more = members.filter(has_vanished).filter(|node| !known.contains(node));
        vanished.extend(more.map(|node| (Instant::now(), *node)));
        vanished.len() >= KEEPERS
    }

    /// Sends records to one new replica. Returns `false` if the ring changed again.
    async fn tell_moved(&self, node: NodeId, places: &[(u64, FileKey)], epoch: u64) -> bool {
        for page in places.chunks(PAGE) {
            let kept: Vec<DelegationRecord> = {
                let files = self.kept.lock();
                page.iter().filter_map(|place| files.get(*place).cloned()).collect()
            };
            let message = Message::Know { epoch, kept: kept.clone() };
            let mut turns = self.turns.subscribe();
            let is_told = tokio::select! {
                biased;
                told = self.insist(node, &message) => told == Ok(Answer::Done),
                _ = turns.wait_for(|now| *now != epoch) => return false,
            };
            if is_told {
                continue;
            }
            // That replica would allow mutations without a recall, so recall the delegations of this node's clients.
            let own = kept.iter().filter(|kept| kept.home == self.me);
            let until = Instant::now() + TOLD_WITHIN;
            join_all(own.map(|kept| async move {
                let is_kept = || self.kept.lock().get((kept.client, kept.file)).is_some();
                while self.others().contains(&node) && is_kept() && Instant::now() < until {
                    if !self.is_returned(self.me, kept).await {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }))
            .await;
        }
        true
    }

    /// Fetches this node's records from the other nodes after a start.
    async fn catch_up(&self, epoch: u64, others: &[NodeId]) {
        let after = |last: Option<&DelegationRecord>| last.map(|kept| (kept.client, kept.file));
        let asked = others.iter().map(|node| async move {
            let (all, is_whole) = self.all_pages(*node, |last| Message::CatchUp { epoch, after: after(last) }).await;
            let mut files = self.kept.lock();
            for kept in all {
                files.put(kept);
            }
            is_whole
        });
        let are_whole = join_all(asked).await.into_iter().all(|is_whole| is_whole);
        let mut kept = self.kept.lock();
        if are_whole { kept.lacks_none() } else { kept.may_lack_some(self.now()) }
    }

    fn tell_kept(&self, files: &KeptFiles, kept: Vec<DelegationRecord>) -> Answer {
        let (is_whole, are_written) = (files.is_whole(self.now()), self.writers.are_some());
        Answer::Kept { kept, is_whole, are_written, number: files.number() }
    }

    async fn answer_kept(&self, from: NodeId, message: Message) -> Answer {
        self.old.lock().remove(&from);
        match message {
            Message::Keep { epoch, kept, forgot } => {
                self.wait_for_ring(epoch).await;
                let unchanged = if kept.home == from { self.let_keep(epoch, kept, forgot) } else { None };
                unchanged.map_or(Answer::Refused, Answer::Unchanged)
            }
            Message::Know { epoch, kept } => {
                // Under `inner`, so that the next ring change hands these records on. If the ring has changed already,
                // they belong to other replicas.
                let inner = self.inner.read();
                let mut files = self.kept.lock();
                Answer::done(inner.owner.epoch() <= epoch && kept.into_iter().all(|kept| files.put(kept)))
            }
            Message::Returned(all) => {
                let (now, mut files) = (self.now(), self.kept.lock());
                all.into_iter().for_each(|one| files.returned(one, now));
                Answer::Done
            }
            Message::TakeBack(kept) => match self.clients.get() {
                Some(clients) => Answer::of(clients.take_back(&kept).await),
                None => Answer::NotHere,
            },
            Message::SeeTo(kept) => self.clients.get().map_or(Answer::NotHere, |all| Answer::of(all.sees_to(&kept))),
            Message::Claim { client, after } => {
                let mut files = self.kept.lock();
                let kept = files.claim(client, from, after, PAGE);
                self.tell_kept(&files, kept)
            }
            Message::CatchUp { epoch, after } => {
                self.wait_for_ring(epoch).await;
                match self.ring().filter(|ring| ring.epoch().0 >= epoch) {
                    Some(ring) => {
                        let files = self.kept.lock();
                        self.tell_kept(&files, files.of_newcomer(&ring, from, after, PAGE))
                    }
                    None => Answer::Refused,
                }
            }
            Message::Writes => {
                self.writers.heard_of();
                Answer::Done
            }
            Message::Send { epoch, files, by } => {
                self.unsent_here(epoch, &files, by).await.map_or(Answer::Refused, Answer::Written)
            }
            Message::WereWritten { epoch, files, by } => {
                self.were_written_here(epoch, &files, by).map_or(Answer::Refused, Answer::Written)
            }
            Message::Clear { epoch, file } => {
                Answer::done(self.owns(epoch, [file]).await && self.clear_for(from, file).await)
            }
        }
    }
}

#[async_trait]
impl DelegationRegistry for Coherence {
    async fn keep(&self, file: FileKey, client: u64, what: Bytes, is_to_write: bool) -> Option<Registration> {
        if !self.old.lock().is_empty() && self.others().iter().any(|node| self.old.lock().contains(node)) {
            return None;
        }
        let (epoch, keepers) = {
            let inner = self.inner.read();
            (inner.owner.epoch(), keepers(inner.rings.latest()?, file).collect::<Vec<_>>())
        };
        // This covers the members of the current ring. A node that joins later asks the others.
        if is_to_write && !self.tells_of_writers().await {
            return None;
        }
        let forgot = if is_to_write { self.inner.write().holder.forgets(file) } else { 0 };
        let kept = {
            let mut files = self.kept.lock();
            let number = files.next_number();
            let kept = DelegationRecord { file, client, home: self.me, number, what, is_to_write, is_revoked: false };
            if !keepers.contains(&self.me) && !files.put(kept.clone()) {
                return None;
            }
            kept
        };
        let number = kept.number;
        let told = keepers.into_iter().map(|node| {
            let kept = kept.clone();
            async move {
                if node == self.me {
                    return self.let_keep(epoch, kept, forgot);
                }
                let message = Message::Keep { epoch, kept, forgot };
                match self.say(node, &message, SHORT).await {
                    Ok(Answer::Unchanged(unchanged)) => Some(unchanged),
                    // An earlier release does not report the time.
                    Ok(Answer::Done) => Some(0),
                    _ => None,
                }
            }
        });
        let told: Option<Vec<u64>> = join_all(told).await.into_iter().collect();
        if let Some(told) = told.filter(|_| self.epoch() == epoch) {
            // Only the file owner reports a time other than 0.
            let unchanged = Duration::from_millis(told.into_iter().max().unwrap_or(0));
            let now = Instant::now();
            return Some(Registration { number, unchanged_since: now.checked_sub(unchanged).unwrap_or(now) });
        }
        self.returned(DelegationReturn { file, client, number, is_revoked: false });
        None
    }

    fn returned(&self, returned: DelegationReturn) {
        self.returned.lock().push(returned);
    }

    async fn claim(&self, client: u64) -> ClaimedDelegations {
        let others = self
            .others()
            .into_iter()
            .map(|node| self.all_pages(node, move |last| Message::Claim { client, after: last.map(|kept| kept.file) }));
        let others = join_all(others).await;
        let mut files = self.kept.lock();
        let own = (files.claim(client, self.me, None, usize::MAX), files.is_whole(self.now()));
        let mut claimed = ClaimedDelegations { is_whole: true, ..ClaimedDelegations::default() };
        let mut known: BTreeMap<FileKey, DelegationRecord> = BTreeMap::new();
        for (all, is_whole) in others.into_iter().chain([own]) {
            claimed.is_whole &= is_whole;
            for kept in all {
                let latest = known.entry(kept.file).or_insert_with(|| kept.clone());
                if kept.number > latest.number || kept.number == latest.number && kept.is_revoked {
                    *latest = kept;
                }
            }
        }
        claimed.kept = known.into_values().collect();
        for kept in &claimed.kept {
            files.put(kept.clone());
        }
        claimed
    }

    fn are_written(&self) -> bool {
        self.writers.may_be()
    }

    fn is_written(&self, file: FileKey, by: Option<u64>) -> bool {
        self.written.load(Ordering::Acquire) > 0 && self.kept.lock().writers(file, by).next().is_some()
    }

    async fn sent(&self, files: &[FileKey], by: Option<u64>) -> bool {
        self.is_sent(files, by).await
    }

    async fn were_written(&self, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        Coherence::were_written(self, files, by).await
    }

    async fn clear(&self, file: FileKey) -> bool {
        let node = match self.route(file) {
            Route::Mine => return self.clear_for(self.me, file).await,
            Route::At(node) => node,
            Route::Nobody => return false,
        };
        match self.say(node, &Message::Clear { epoch: self.epoch(), file }, CLEARED_WITHIN + SHORT).await {
            Ok(answer) => answer == Answer::Done,
            // No delegations exist while a node runs a release without the registry.
            Err(CallError::NotSent(_)) => self.is_old(node).await,
            Err(CallError::Unknown(_)) => false,
        }
    }
}

impl Message {
    fn is_in_bounds(&self) -> bool {
        match self {
            Message::Know { kept, .. } => kept.len() <= PAGE && kept.iter().all(|kept| kept.what.len() <= WHAT_MAX),
            Message::Keep { kept, .. } | Message::TakeBack(kept) | Message::SeeTo(kept) => kept.what.len() <= WHAT_MAX,
            Message::Send { files, .. } | Message::WereWritten { files, .. } => files.len() <= PAGE,
            Message::Returned(all) => all.len() <= PAGE,
            _ => true,
        }
    }
}

/// The handler for [`Topic::Kept`].
struct Answers(Arc<Coherence>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        let message = decode(&message, MESSAGE_MAX).filter(Message::is_in_bounds)?;
        Some(encode(&self.0.answer_kept(from, message).await))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of two releases exchange these responses during an upgrade.
    #[test]
    fn response_variant_numbers_are_stable() {
        let kept = Answer::Kept { kept: Vec::new(), is_whole: true, are_written: false, number: 0 };
        let all =
            [Answer::Done, Answer::Refused, Answer::NotHere, kept, Answer::Written(Vec::new()), Answer::Unchanged(0)];
        let at = encode(&()).len();
        assert_eq!(all.map(|answer| encode(&answer)[at]), [0, 1, 2, 3, 4, 5]);
    }
}
