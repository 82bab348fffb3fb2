//! Second copies: which reused and pinned chunks a node offers to which other node, and when.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use forebay_meta::state::NodeId;
use forebay_proto::cluster::RingEpoch;
use forebay_store::{Claim, StoredChunk};

use super::{Offered, Outbox, Receipt, Transfers};
use crate::cluster::layout::{Layout, Place, place_of};

/// The time between two searches for chunks that need a copy. They also take at most `1 / SCAN_SHARE` of a core.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const SCAN_SHARE: u32 = 100;
/// Limits the pause after a search that was slow because the machine stalled.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// Copies follow a new ring after this long, so that a restart moves nothing.
const RING_SETTLING: Duration = Duration::from_secs(60);
/// They follow after this long even if the ring keeps changing.
const RING_SETTLING_MAX: Duration = Duration::from_secs(300);

/// Decides when second copies follow a changed ring.
#[derive(Default)]
pub(super) struct Settling {
    /// The layout that the copies follow, and then each later one that has introduced a node.
    layouts: Vec<Layout>,
    latest: Option<RingEpoch>,
    /// The times of the first and the latest change that the copies have not followed.
    changes: Option<(Instant, Instant)>,
}

impl Settling {
    /// Records the current layout. If the copies should follow it now, returns the one that they have followed so far, and
    /// those with a node that has come and gone since, which may have taken copies.
    pub(super) fn observe(&mut self, layout: &Layout, now: Instant) -> Option<Vec<Layout>> {
        let latest = self.latest.replace(layout.ring.epoch());
        if latest != self.latest {
            self.changes = latest.map(|_| (self.changes.map_or(now, |(first, _)| first), now));
            let is_new = |node| !self.layouts.iter().any(|it| it.ring.contains(node));
            if latest.is_none() || layout.ring.members().iter().any(|(node, _)| is_new(*node)) {
                self.layouts.push(layout.clone());
            }
        }
        self.changes.take_if(|(first, latest)| now >= (*latest + RING_SETTLING).min(*first + RING_SETTLING_MAX))?;
        let mut earlier = std::mem::replace(&mut self.layouts, vec![layout.clone()]);
        let basis = earlier[0].ring.clone();
        let is_transient = |node| !basis.contains(node) && !layout.ring.contains(node);
        earlier.retain(|it| {
            it.ring.epoch() == basis.epoch() || it.ring.members().iter().any(|(node, _)| is_transient(*node))
        });
        Some(earlier)
    }
}

impl Transfers {
    /// Keeps offering the reused and pinned chunks to the other node that should have each. Never returns.
    pub async fn keep_copies(&self) {
        // The era in which the pinned chunks last became due.
        let mut era = self.cache.era();
        let (mut settling, mut next_pass) = (Settling::default(), Instant::now());
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            let Some(layout) = self.layout_for_copies() else { continue };
            self.follow_ring(&layout, &mut settling).await;
            if std::mem::replace(&mut era, self.cache.era()) != era {
                self.mark_due(|chunk| chunk.is_pinned, |_| true).await;
            }
            if Instant::now() >= next_pass {
                let busy = self.offer_copies(layout, &mut settling).await;
                next_pass = Instant::now() + SCAN_INTERVAL_MAX.min(busy * SCAN_SHARE);
            }
        }
    }

    /// The layout, unless this node has none or is leaving.
    fn layout_for_copies(&self) -> Option<Layout> {
        Layout::of(&self.coherence).filter(|_| !self.is_leaving.load(Relaxed))
    }

    /// Returns whether `layout` has just settled. If so, the chunks that it gives another partner become due.
    async fn follow_ring(&self, layout: &Layout, settling: &mut Settling) -> bool {
        let Some(earlier) = settling.observe(layout, Instant::now()) else { return false };
        self.promote_orphans(layout, &earlier[0]).await;
        let has_moved = |place| {
            let partner = self.partner(layout, place);
            earlier.iter().any(|earlier| self.partner(earlier, place) != partner)
        };
        self.mark_due(|_| true, has_moved).await;
        true
    }

    /// Makes the chunks that both functions accept due for another offer. Only `select` runs under a store's lock.
    async fn mark_due(&self, select: fn(&StoredChunk) -> bool, is_affected: impl Fn(Place) -> bool) {
        for batch in self.cache.scan(move |chunk| chunk.is_offered && chunk.copy_claim().is_some() && select(chunk)) {
            for StoredChunk { key, .. } in batch {
                if is_affected(place_of(key.file, key.index)) {
                    self.cache.set_offered(&key, false);
                }
                tokio::task::consume_budget().await;
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Makes the copies whose stripe owner has left reused chunks again, so that they are offered and get a second copy.
    /// They may be the last ones, so this does not wait for its turn among the offers.
    pub(super) async fn promote_orphans(&self, layout: &Layout, earlier: &Layout) {
        if earlier.ring.members().iter().all(|(node, _)| layout.ring.contains(*node)) {
            return;
        }
        for batch in self.cache.scan(|chunk| chunk.is_copy) {
            let keys = batch.iter().map(|chunk| &chunk.key);
            keys.filter(|key| !layout.ring.contains(earlier.owner(place_of(key.file, key.index))))
                .for_each(|key| self.cache.promote(key));
            tokio::task::yield_now().await;
        }
    }

    /// The other node that should have a chunk which this one has.
    fn partner(&self, layout: &Layout, place: Place) -> Option<NodeId> {
        Some(layout.owner(place)).filter(|owner| *owner != self.coherence.me()).or_else(|| layout.copy_holder(place))
    }

    /// Offers the chunks that are due. Returns the time that finding them has taken.
    async fn offer_copies(&self, mut layout: Layout, settling: &mut Settling) -> Duration {
        let (mut outbox, mut busy) = (Outbox::default(), Duration::ZERO);
        let mut batches = self.cache.scan(|chunk| !chunk.is_offered && chunk.copy_claim().is_some());
        loop {
            let mut began = Instant::now();
            let Some(batch) = batches.next() else { break };
            for chunk in batch {
                let place = place_of(chunk.key.file, chunk.key.index);
                let partner = self.partner(&layout, place);
                if partner.is_none() {
                    self.cache.set_offered(&chunk.key, true);
                }
                let is_owner = layout.owner(place) == self.coherence.me();
                let claim = if is_owner { chunk.copy_claim() } else { Some(chunk.claim()) };
                let Some((to, claim)) = partner.filter(|to| !outbox.failed.contains(to)).zip(claim) else { continue };
                if outbox.add(to, Offered::new(&chunk, claim)) {
                    busy += began.elapsed();
                    self.record_offered(&layout, &self.send_paced(&mut outbox, to).await);
                    // A pass over a large store can take hours. If each ring restarted it, it might never reach the end.
                    let Some(current) = self.layout_for_copies() else { return busy };
                    if self.follow_ring(&current, settling).await {
                        (layout, outbox) = (current, Outbox::default());
                    }
                    began = Instant::now();
                }
            }
            busy += began.elapsed();
            tokio::task::consume_budget().await;
        }
        self.record_offered(&layout, &self.send(&mut outbox).await);
        busy
    }

    /// Marks chunks as offered, and leaves the protection of those that their stripe owner has taken to that node.
    pub(super) fn record_offered(&self, layout: &Layout, sent: &[Receipt]) {
        let me = self.coherence.me();
        for Receipt { chunk, is_stored } in sent {
            self.cache.set_offered(&chunk.key(), true);
            // A node that is out of the ring, as in a quarantine, owns its chunks again when it returns.
            if !is_stored || !layout.ring.contains(me) || !matches!(chunk.claim(), Some(Claim::Reused { .. })) {
                continue;
            }
            if layout.copy_holder(place_of(chunk.file, chunk.index)) == Some(me) {
                self.cache.demote(&chunk.key());
            } else {
                self.cache.make_spare(&chunk.key());
            }
        }
    }
}
