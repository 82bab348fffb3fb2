//! What the node needs of the coherence protocol beyond its released interface. Unstable: this module is not covered by
//! the compatibility promise.

use tokio::sync::watch;

use crate::coherence::Coherence;

/// Subscribes to [`Coherence::epoch`].
pub fn ring_epochs(coherence: &Coherence) -> watch::Receiver<u64> {
    coherence.ring_epoch.subscribe()
}
