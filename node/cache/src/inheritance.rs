//! Keeps a file's cached data across mutations that change its version but not its data, such as RENAME, LINK and chmod.
//!
//! 1. The mutation's own request shows the change attribute before it, and an unchanged size and mtime after it. The
//!    mutating node *proposes* that the new version inherits the data.
//! 2. Within the same tick of the source's clock, a WRITE and a SETATTR of the mtime could give other data the same
//!    attributes. The file owner sees all mutations, so it *confirms* the proposal once the tick has passed. Meanwhile
//!    the version is tentative, and keeps the earlier version ID.
//! 3. It announces that to all nodes, whose chunk stores then serve the new version from the old chunks.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_coherence::Inheritance;
use forebay_meta::state::FileKey;
use forebay_vfs::{FileAttributes, FileKind, SetAttributes, remote::WccData};
use parking_lot::Mutex;

use crate::{
    CachedFile, Consistency,
    attributes::AttributeCache,
    context::Context,
    data::DataCache,
    policy::{STABLE_AFTER, nanoseconds, version_of},
    wall_clock,
};

/// Longer than any tick with fractions of a second, and short enough to announce a version before it is stable.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);
/// Confirmations that are due within this time share an announcement.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// The proposal that follows from a mutation's result. If the size or the mtime has changed, its `from` is no version.
pub(crate) fn proposal(file: FileKey, wcc: &WccData) -> Option<Inheritance> {
    let after = &wcc.attributes;
    let before = FileAttributes { change: wcc.before?, ..after.clone() };
    // A WRITE in the same tick must change the mtime, and that tick must be over at the confirmation.
    let is_provable = after.modified != after.changed && after.changed.nanoseconds != 0;
    let is_eligible = is_provable && after.links > 0 && may_inherit(after);
    is_eligible.then(|| Inheritance::new(file, version_of(&before), version_of(after)))
}

/// Whether a SETATTR neither changes a file's data nor can hide that another mutation has.
pub(crate) fn leaves_data(set: &SetAttributes) -> bool {
    set.size.is_none() && set.modified.is_none()
}

/// Whether a file has data that may be cached under a stable version, going by its mtime.
pub(crate) fn may_inherit(attributes: &FileAttributes) -> bool {
    let distance = nanoseconds(attributes.modified).abs_diff(wall_clock());
    attributes.kind == FileKind::Regular && attributes.size > 0 && distance >= STABLE_AFTER.as_nanos()
}

/// The file owner's proposals that await confirmation, oldest first. A task runs while there are any.
pub(crate) struct InheritanceQueue {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    data: Arc<DataCache>,
    waiting: Mutex<VecDeque<(Instant, Arc<CachedFile>)>>,
}

impl InheritanceQueue {
    pub(crate) fn new(context: Arc<Context>, attributes: Arc<AttributeCache>, data: Arc<DataCache>) -> Arc<Self> {
        Arc::new(Self { context, attributes, data, waiting: Mutex::default() })
    }

    /// A file owner does not see the mutations that are made through an overlapping export.
    pub(crate) fn is_enabled(&self) -> bool {
        self.context.policy().consistency != Consistency::Strict && !self.attributes.horizons.is_overlapping()
    }

    /// Takes a proposal while its mutation is in flight.
    pub(crate) fn propose(self: &Arc<Self>, file: Arc<CachedFile>, inheritance: Inheritance) {
        let now = Instant::now();
        if !self.is_enabled() || !file.state().accept_inheritance(inheritance, now) {
            return;
        }
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            tokio::spawn(self.clone().confirm_all(now));
        }
        waiting.push_back((now, file));
    }

    pub(crate) fn inherit(&self, inheritance: Inheritance) {
        self.data.cache.inherit(
            inheritance.file.to_u128(),
            (inheritance.from, inheritance.to),
            self.data.placement(true),
        );
    }

    async fn confirm_all(self: Arc<Self>, first: Instant) {
        let mut oldest = Some(first);
        while let Some(proposed_at) = oldest {
            tokio::time::sleep_until((proposed_at + CONFIRM_AFTER + BATCH_WINDOW).into()).await;
            let due: Vec<_> = {
                let mut waiting = self.waiting.lock();
                let count = waiting.iter().take_while(|(at, _)| *at <= proposed_at + BATCH_WINDOW).count();
                oldest = waiting.get(count).map(|(at, _)| *at);
                waiting.drain(..count).collect()
            };
            let confirmed: Vec<_> = due.iter().filter_map(|(at, file)| self.confirm(file, *at)).collect();
            confirmed.iter().for_each(|inheritance| self.inherit(*inheritance));
            let context = self.context.clone();
            // A node that does not respond must not delay the next announcement.
            tokio::spawn(async move { context.ownership.announce_inheritances(&confirmed).await });
        }
    }

    fn confirm(&self, file: &CachedFile, proposed_at: Instant) -> Option<Inheritance> {
        let (ownership, key, mut state) = (&self.context.ownership, file.cluster_key(), file.state());
        state.check_inheritance_since(ownership.owned_since(key));
        state.confirm_inheritance(proposed_at).filter(|_| ownership.is_owner(key) && !ownership.is_changing(key))
    }
}
