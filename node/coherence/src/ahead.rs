//! Files that clients write: until they have sent it the source lacks what is in them, so whoever is to be told of such a
//! file has it sent first.
//!
//! Owns: whom to ask, and having it sent. Never does: remember who writes ([`super::kept`] does).
//!
//! Those who know are asked by every ring since the last that was settled, one after the other: what has moved the next
//! ones have been told before those before them forget it. Only where all are lost that knew of a client is the source
//! believed without it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::control::CallError;
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::keeping::Kept;
use futures_util::future::join_all;

use super::{
    coherence::{Coherence, PAUSE, SHORT},
    keeping::{Answer, Message, PAGE},
    kept::LAST,
};

/// For how long somebody who wants to know of a file is kept waiting before he is to ask again.
const SENT_WITHIN: Duration = Duration::from_secs(4);
/// For how long another node is asked, which waits for clients a moment.
const ASKED_WITHIN: Duration = SHORT.saturating_mul(2);

/// Who is asked about files: by each ring since the last that was settled, the oldest first.
type Knowing = Vec<Vec<NodeId>>;

impl Coherence {
    /// This node's clients are to write files: all others know that first. `false`: not all do.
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

    /// Asks all others whether their clients write, until they have said so.
    pub(super) async fn hears_of_writers(self: Arc<Self>) {
        if !self.writers.may_be() || self.writers.are_some() {
            return;
        }
        // Nothing comes after this.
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

    /// Has clients but for `by` send what they have written in these files. Those of which not all is there yet.
    pub(super) async fn unsent(&self, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        let mut groups: BTreeMap<Knowing, Vec<FileKey>> = BTreeMap::new();
        let mut lacking = Vec::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            // While somebody believes a file nobody writes it.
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
        // Who has been among them all along knows all.
        let is_me = |keepers: &Vec<NodeId>| keepers.contains(&self.me);
        let rings = if knowing.iter().all(is_me) { &knowing[..1] } else { &knowing[..] };
        for keepers in rings {
            let others = self.others();
            let is_there = |node: &NodeId| *node == self.me || others.contains(node);
            let mut keepers: Vec<NodeId> = keepers.iter().copied().filter(is_there).collect();
            // First who need not be asked, or the owner.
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

    /// What a node says of files that it knows, or knew by an earlier ring than that of `epoch`.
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

    /// As [`Coherence::unsent`], by what this node knows; `None`: it may have forgotten some for a later ring.
    pub(super) async fn unsent_here(&self, epoch: u64, files: &[FileKey], by: Option<u64>) -> Option<Vec<FileKey>> {
        let writers: Vec<Kept> = {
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

    /// Waits until what others than `by` have written in these files is at the source. `false`: it takes too long.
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

    /// Those of these files where the source may have lacked what others than `by` had written when it was asked a moment
    /// ago.
    pub(super) async fn were_written(&self, files: &[FileKey], by: Option<u64>) -> Vec<FileKey> {
        if !self.writers.may_be() {
            return Vec::new();
        }
        let mut by_owner: BTreeMap<NodeId, Vec<FileKey>> = BTreeMap::new();
        let epoch = {
            let now = self.now();
            let inner = self.inner.read();
            if !inner.owner.is_settled() {
                // Whoever knew may not be the owner any more.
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

    /// The same of this node's files.
    pub(super) fn were_written_here(&self, epoch: u64, files: &[FileKey], by: Option<u64>) -> Option<Vec<FileKey>> {
        let written = {
            let (now, kept) = (self.now(), self.kept.lock());
            files.iter().filter(|file| kept.is_written_of_late(**file, by, now)).copied().collect()
        };
        (self.epoch() == epoch).then_some(written)
    }
}
