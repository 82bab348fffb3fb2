//! The rows of the handle table that are queued for a check by the [collector](super::handle_collector).

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use forebay_meta::state::HandleKey;
use forebay_vfs::SourceHandle;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The delay of each check of a candidate. An open at the source outlasts the client's CLOSE by some seconds.
pub(super) const DELAYS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];
/// Candidates per queue, at 40 bytes each. The sweep finds those that do not fit.
const CANDIDATES_MAX: usize = 256 << 10;
/// Handles that are checked together.
pub(super) const BATCH: usize = 256;

/// A row, with the index of its file system.
pub(super) type Row = (u32, HandleKey);

#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// Rows to be checked and when, with one queue for each of [`DELAYS`].
    queues: Mutex<[VecDeque<(Instant, Row)>; DELAYS.len()]>,
    /// For each file system, the object that was last seen to exist.
    pub(super) witnesses: Mutex<HashMap<u32, SourceHandle>>,
}

impl Candidates {
    pub(super) fn add(&self, fsid: u32, key: HandleKey) {
        self.push(0, (fsid, key), DELAYS[0]);
    }

    pub(super) fn push(&self, round: usize, row: Row, delay: Duration) {
        if let Some(queue) = self.queues.lock().get_mut(round).filter(|queue| queue.len() < CANDIDATES_MAX) {
            queue.push_back((Instant::now() + delay, row));
        }
    }

    pub(super) fn take_due(&self, round: usize) -> Vec<Row> {
        let (queue, now) = (&mut self.queues.lock()[round], Instant::now());
        let due = queue.iter().take(BATCH).take_while(|(at, _)| *at <= now).count();
        let rows = queue.drain(..due).map(|(_, row)| row).collect();
        queue.shrink_to(2 * queue.len());
        rows
    }
}
