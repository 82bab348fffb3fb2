//! Flushes write delegations before another client accesses the file.
//!
//! A client with a write delegation may have dirty data that the source has not seen. Before serving the file, a node
//! asks the file's registry replicas ([`super::kept`]) to recall the delegation, and waits for its return.
//!
//! During a ring change the replicas of every ring since the last converged one are queried, oldest first. A replica
//! hands its records over before dropping them, so this order misses a record only if all its replicas fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::control::CallError;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::delegation::DelegationRecord;
use futures_util::future::join_all;

use super::{
    coherence::{Coherence, PAUSE, SHORT},
    keeping::{Answer, Message, PAGE},
    kept::LAST,
};

/// How long a call waits for a flush before its client has to retry.
const SENT_WITHIN: Duration = Duration::from_secs(4);
/// Timeout of a flush request to a peer, which itself waits briefly for its clients.
const ASKED_WITHIN: Duration = SHORT.saturating_mul(2);

/// A file's registry replicas in each ring since the last converged one, oldest first.
type Knowing = Vec<Vec<NodeId>>;

impl Coherence {
    /// Notifies all other nodes that this node grants write delegations. Returns whether all have acknowledged.
    pub(super) async fn tells_of_writers(&self) -> bool {
        self.writers.heard_of();
        let untold = self.writers.untold(self.others()).into_iter();
        let told = join_all(untold.map(|node| async move {
            let is_told = self.say(node, &Message::Writes, SHORT).await == Ok(Answer::Done);
            (node, is_told)
        }));
        let (known, unknown): (Vec<_>, Vec<_>) = told.await.into_iter().partition(|(_, is_told)| *is_told);
        self.writers.are_told(known.into_iter().map(|(node, _)| node));
        unknown.is_empty()
    }

    /// Asks all other nodes whether write delegations are in use, unless that is already known.
    pub(super) async fn hears_of_writers(self: Arc<Self>) {
        if !self.writers.may_be() || self.writers.are_some() {
            return;
        }
        // This cursor is past the last record, so the replies carry only the flags.
        let message = Message::CatchUp { epoch: self.epoch(), after: Some((u64::MAX, LAST)) };
        let others = self.others().into_iter().filter(|node| !self.old.lock().contains(node));
        let told = join_all(others.map(|node| self.say(node, &message, SHORT))).await;
        let are_some = |told: &Result<Answer, CallError>| matches!(told, Ok(Answer::Kept { are_written: true, .. }));
        if told.iter().any(are_some) {
            self.writers.heard_of();
        } else if told.iter().all(|told| matches!(told, Ok(Answer::Kept { .. }))) {
            self.writers.are_known();
        }
    }

    /// Recalls the write delegations of these files, except those of client `by`. Returns the files not yet flushed.
    pub(super) async fn unsent(&self, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        let mut groups: BTreeMap<Knowing, Vec<FileKey>> = BTreeMap::new();
        let mut lacking = Vec::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            // A file with a valid grant has no write delegation.
            for file in files.iter().filter(|file| !inner.holder.believes(**file, now)) {
                match inner.rings.keepers_since_settled(*file) {
                    Some(knowing) => groups.entry(knowing).or_default().push(*file),
                    None => lacking.push(*file),
                }
            }
            inner.owner.epoch()
        };
        let pages = groups.iter().flat_map(|(knowing, files)| files.chunks(PAGE).map(move |page| (knowing, page)));
        let asked = join_all(pages.map(|(knowing, files)| self.unsent_of(epoch, knowing, files, by)));
        lacking.extend(asked.await.into_iter().flatten());
        lacking
    }

    async fn unsent_of(&self, epoch: u64, knowing: &Knowing, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        let mut lacking = BTreeSet::new();
        let mut said = BTreeMap::new();
        // A node that was a replica in every ring has all records.
        let is_me = |keepers: &Vec<NodeId>| keepers.contains(&self.me);
        let rings = if knowing.iter().all(is_me) { &knowing[..1] } else { &knowing[..] };
        for keepers in rings {
            let others = self.others();
            let is_there = |node: &NodeId| *node == self.me || others.contains(node);
            let mut keepers: Vec<NodeId> = keepers.iter().copied().filter(is_there).collect();
            // Try this node first, which needs no RPC, and then the file owner.
            keepers.sort_by_key(|node| *node != self.me);
            let mut has_told = false;
            for node in &keepers {
                if !said.contains_key(node) {
                    let told = self.ask_for(*node, epoch, files, by).await;
                    lacking.extend(told.iter().flatten().copied());
                    said.insert(*node, told.is_some());
                }
                has_told |= said[node];
                if has_told {
                    break;
                }
            }
            if !has_told && !keepers.is_empty() {
                return files.to_vec();
            }
        }
        lacking.into_iter().collect()
    }

    /// Runs [`Coherence::unsent_here`] on `node`. Returns `None` if the node refuses or does not respond.
    async fn ask_for(&self, node: NodeId, epoch: u64, files: &[FileKey], by: Option<u64>) -> Option<Vec<FileKey>> {
        if node == self.me {
            return self.unsent_here(epoch, files, by).await;
        }
        let message = Message::Send { epoch, files: files.to_vec(), by };
        match self.say(node, &message, ASKED_WITHIN).await {
            Ok(Answer::Written(lacking)) => Some(lacking),
            _ => None,
        }
    }

    /// Like [`Coherence::unsent`], using only this node's records. Returns `None` if they may be incomplete: the node
    /// has not fetched them yet, or uses a newer ring than `epoch`.
    pub(super) async fn unsent_here(&self, epoch: u64, files: &[FileKey], by: Option<u64>) -> Option<Vec<FileKey>> {
        let writers: Vec<DelegationRecord> = {
            let kept = self.kept.lock();
            if kept.is_new() {
                return None;
            }
            files.iter().flat_map(|file| kept.writers(*file, by)).cloned().collect()
        };
        if self.epoch() > epoch {
            return None;
        }
        let asked = writers.iter().map(|kept| async move {
            self.kept.lock().rest(kept.file, self.now());
            (!self.is_returned(self.home(kept), kept).await).then_some(kept.file)
        });
        Some(join_all(asked).await.into_iter().flatten().collect())
    }

    /// Waits until all clients except `by` have flushed these files to the source. Returns `false` on timeout.
    pub(super) async fn is_sent(&self, files: &[FileKey], by: Option<u64>) -> bool {
        let (until, mut lacking) = (Instant::now() + SENT_WITHIN, files.to_vec());
        while self.writers.may_be() && !lacking.is_empty() {
            lacking = self.unsent(&lacking, by).await;
            if !lacking.is_empty() {
                if Instant::now() >= until || self.stop.is_cancelled() {
                    return false;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
        true
    }

    /// Returns the files that a client other than `by` may have, or recently had, a write delegation of. Attributes
    /// that were just fetched for them may be out of date.
    pub(super) async fn were_written(&self, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        if !self.writers.may_be() {
            return Vec::new();
        }
        let mut by_owner: BTreeMap<NodeId, Vec<FileKey>> = BTreeMap::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            if !inner.owner.is_settled() {
                // During a ring change the current file owner may not have the records.
                return files.to_vec();
            }
            for file in files.iter().filter(|file| !inner.holder.believes(**file, now)) {
                match inner.rings.owner_of(*file) {
                    Some(node) => by_owner.entry(node).or_default().push(*file),
                    None => return files.to_vec(),
                }
            }
            inner.owner.epoch()
        };
        let pages = by_owner.iter().flat_map(|(node, files)| files.chunks(PAGE).map(|page| (*node, page)));
        let asked = pages.map(|(node, page)| async move {
            if node == self.me {
                return self.were_written_here(epoch, page, by).unwrap_or_else(|| page.to_vec());
            }
            match self.say(node, &Message::WereWritten { epoch, files: page.to_vec(), by }, SHORT).await {
                Ok(Answer::Written(written)) => written,
                _ => page.to_vec(),
            }
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Like [`Coherence::were_written`], for files that this node owns. Returns `None` if its ring is not that of
    /// `epoch`.
    pub(super) fn were_written_here(&self, epoch: u64, files: &[FileKey], by: Option<u64>) -> Option<Vec<FileKey>> {
        let written = {
            let (now, kept) = (self.now(), self.kept.lock());
            files.iter().filter(|file| kept.is_written_of_late(**file, by, now)).copied().collect()
        };
        (self.epoch() == epoch).then_some(written)
    }
}
