//! Of those who lack the same page of a listing one asks, and the others look again afterwards.
//!
//! Owns: who is asking for which page. Never does: hand an answer on; what may be told is judged by each for himself.

use std::{
    collections::{HashMap, hash_map::Entry},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;

/// Nobody waits longer for another's question, which the source may have lost.
const PATIENCE: Duration = Duration::from_secs(1);

/// A directory's key, and a cookie.
type PageAt = (u128, u64);

#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<PageAt, watch::Sender<()>>>);

/// Others wait until it is dropped.
pub(super) struct Turn<'a>(&'a Turns, PageAt);

impl Turns {
    /// `None`: it was another's turn, and that was waited for.
    pub(super) async fn take(&self, page: PageAt) -> Option<Turn<'_>> {
        let mut other = match self.0.lock().entry(page) {
            Entry::Occupied(taken) => taken.get().subscribe(),
            Entry::Vacant(free) => {
                free.insert(watch::Sender::new(()));
                return Some(Turn(self, page));
            }
        };
        let _ = tokio::time::timeout(PATIENCE, other.changed()).await;
        None
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
