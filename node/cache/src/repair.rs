//! Expires metadata on all nodes when the cache has proof that some of it is wrong, but cannot say which entries.
//!
//! * An object that has vanished at the source proves that a name is wrong. That may be any directory on any path to it,
//!   so all of the export's directories expire. Linux retries a path once after ESTALE, and then meets the new names.
//! * A mutation of a file that has several filehandles expires what is cached under the others.
//!
//! An expiry takes two passes over the nodes. After the first no file owner serves the earlier state, and the second
//! ends what other nodes obtained from an owner during the first.

use std::{
    collections::HashSet,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_coherence::Expiry;
use forebay_meta::state::FileKey;
use forebay_vfs::FileKind;
use parking_lot::Mutex;
use quick_cache::sync::Cache;

use crate::{
    CachedFile,
    attributes::AttributeCache,
    context::Context,
    single_flight::{self, Flight},
};

/// The time between two repairs of names, which bounds the revalidations that they cause. It doubles while they follow
/// each other.
const REPAIR_INTERVAL: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_millis(800);
/// The number of vanished objects whose repair is on record. A client may ask for one of them for days.
const REPAIRED_MAX: usize = 4_096;

/// Runs one expiry at a time. All that are requested meanwhile share the next.
#[derive(Default)]
struct Rounds {
    /// What the round that has not begun yet will expire.
    queued: HashSet<Expiry>,
    latest: Option<Round>,
}

/// Its result is the earliest time for the next round, and the interval that this was computed from.
type Round = Flight<(Instant, Duration)>;

pub(crate) struct Repair {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    names: Arc<Mutex<Rounds>>,
    files: Arc<Mutex<Rounds>>,
    /// When each object's repair was requested, and its round.
    repaired: Cache<FileKey, (Instant, Round)>,
}

impl Repair {
    pub(crate) fn new(context: Arc<Context>, attributes: Arc<AttributeCache>) -> Self {
        // Most exports of a large filer are never used, so the table starts empty.
        let repaired = Cache::with_weighter(1, REPAIRED_MAX as u64, quick_cache::UnitWeighter);
        Self { context, attributes, names: Arc::default(), files: Arc::default(), repaired }
    }

    /// An object no longer exists at the source. Returns once no reachable node resolves a path to it.
    pub(crate) async fn on_vanished(&self, key: FileKey) {
        if !self.context.ownership.request_repair(key).await {
            self.repair_names(key).await;
        }
    }

    /// The file owner's part in [`Repair::on_vanished`].
    pub(crate) async fn repair_names(&self, key: FileKey) {
        let mut linked_at = None;
        if let Some(file) = self.attributes.table.peek(key.to_u128()) {
            let state = file.state();
            // It was removed through the cache, which has updated the names. The mutations in a directory leave the same
            // traces as its removal.
            if state.is_mutated() && file.kind() != FileKind::Directory {
                return;
            }
            linked_at = state.asked.filter(|_| state.attributes.links > 0);
        }
        self.expire_names(key, linked_at).await;
    }

    /// As [`Repair::on_vanished`], after a mutation, whose traces the file owner would take for those of a removal.
    pub(crate) async fn on_mutation_of_vanished(&self, key: FileKey) {
        self.expire_names(key, None).await;
    }

    /// Expires all names, unless that has been done for this object since it last had one.
    async fn expire_names(&self, key: FileKey, linked_at: Option<Instant>) {
        let round = match self.repaired.get(&key).filter(|(at, _)| linked_at.is_none_or(|linked_at| linked_at <= *at)) {
            Some((_, round)) => round,
            None => {
                let round = self.enqueue(&self.names, Expiry::Names, REPAIR_INTERVAL);
                self.repaired.insert(key, (Instant::now(), round.clone()));
                round
            }
        };
        // A round fails only when the node stops.
        let _ = round.await;
    }

    /// Starts to expire the other cache entries of a file that has been mutated.
    pub(crate) fn expire_aliases(&self, fileid: u64) {
        if tokio::runtime::Handle::try_current().is_ok() {
            drop(self.enqueue(&self.files, Expiry::File(fileid), Duration::ZERO..=Duration::ZERO));
        }
    }

    /// Waits until a mutation of this object has expired its other cache entries.
    pub(crate) async fn aliases_expired(&self, file: &CachedFile) {
        let may_have_aliases = self.attributes.horizons.may_have_aliases(&file.state().attributes);
        if let Some(round) = may_have_aliases.then(|| self.files.lock().latest.clone()).flatten() {
            let _ = round.await;
        }
    }

    /// Returns the round that expires `scope`.
    fn enqueue(&self, rounds: &Arc<Mutex<Rounds>>, scope: Expiry, limits: RangeInclusive<Duration>) -> Round {
        let mut locked = rounds.lock();
        let is_waiting = !locked.queued.is_empty();
        locked.queued.insert(scope);
        let previous = match locked.latest.clone() {
            Some(next) if is_waiting => return next,
            previous => previous,
        };
        let (rounds, context, attributes) = (rounds.clone(), self.context.clone(), self.attributes.clone());
        let round = single_flight::spawn(async move {
            let mut interval = *limits.start();
            if let Some(previous) = previous
                && let Ok((due, last)) = previous.await
                && Instant::now() < due + last
            {
                if Instant::now() < due {
                    tokio::time::sleep_until(due.into()).await;
                }
                interval = (last * 2).min(*limits.end());
            }
            let (began, scopes): (_, Vec<_>) = (Instant::now(), rounds.lock().queued.drain().collect());
            for _ in 0..2 {
                scopes.iter().for_each(|scope| attributes.expire(*scope));
                context.ownership.expire_peers(&scopes).await;
            }
            Ok((began + interval, interval))
        });
        locked.latest.insert(round).clone()
    }
}
