//! A coherence stamp, which validates many cached objects with one comparison.
//!
//! Invariant: if two stamps are equal, this node received no invalidation between them and remained a file owner.

use super::{GrantGeneration, coherence::Coherence};

/// A stamp that changes whenever one of this node's grants may have become invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoherenceStamp {
    epoch: u64,
    grants: GrantGeneration,
}

impl Coherence {
    /// Returns the current stamp, or `None` if this node lacks its node lease or a peer lease.
    ///
    /// Attributes that [`Coherence::is_valid`] accepted after the stamp was taken stay valid within their timeout,
    /// provided that the stamp is unchanged and no mutation of an object that this node owns has begun.
    pub fn stamp(&self) -> Option<CoherenceStamp> {
        let now = self.now();
        let inner = self.inner.read();
        let grants = inner.holder.generation(now)?;
        inner.owner.has_lease(now).then(|| CoherenceStamp { epoch: inner.owner.epoch(), grants })
    }
}
