//! Whether what was found out of many objects a moment ago still holds, by one look instead of one for each.
//!
//! Invariant: as long as two moments are the same, no owner has taken anything back in between, and this node has not
//! ceased to be one.

use super::coherence::Coherence;

/// What moves on whenever this node may have to forget something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    epoch: u64,
    recalls: u64,
    incarnations: u64,
}

impl Coherence {
    /// This moment. An object of which [`Coherence::holds`] said after it that it may be told may be told again while the
    /// moment is the same and no change of an object of this node's own has begun, for as long as its attributes are
    /// believed. `None`: owners may be others by now, or this node has no leave to believe one of them.
    pub fn moment(&self) -> Option<Moment> {
        let now = self.now();
        let inner = self.inner.read();
        let (recalls, incarnations) = inner.holder.since(now)?;
        inner.owner.has_lease(now).then(|| Moment { epoch: inner.owner.epoch(), recalls, incarnations })
    }
}
