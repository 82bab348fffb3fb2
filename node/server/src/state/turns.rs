//! A fair mutex for each key, which exists while it is in use.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Unused entries are dropped when the table has doubled, but not below this size.
const SWEEP_MIN: usize = 256;

/// Guards the number of turns that have been taken.
type Queue = tokio::sync::Mutex<u64>;

#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<(HashMap<u64, Weak<Queue>>, usize)>);

#[derive(Debug)]
pub(crate) struct Turn(OwnedMutexGuard<u64>);

/// A turn that lets others go ahead.
#[derive(Debug)]
pub(crate) struct Suspended(Arc<Queue>, u64);

impl Turns {
    pub(crate) async fn take(&self, key: u64) -> Turn {
        let queue = {
            let (queues, swept_len) = &mut *self.0.lock();
            if queues.len() > 2 * SWEEP_MIN.max(*swept_len) {
                queues.retain(|_, queue| queue.strong_count() > 0);
                *swept_len = queues.len();
            }
            let entry = queues.entry(key).or_default();
            let queue = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&queue);
            queue
        };
        let mut taken = queue.lock_owned().await;
        *taken += 1;
        Turn(taken)
    }
}

impl Turn {
    pub(crate) fn suspend(self) -> Suspended {
        Suspended(OwnedMutexGuard::mutex(&self.0).clone(), *self.0)
    }
}

impl Suspended {
    /// `None` if another turn has been taken since.
    pub(crate) async fn resume(&self) -> Option<Turn> {
        Some(self.0.clone().lock_owned().await).filter(|taken| **taken == self.1).map(Turn)
    }
}
