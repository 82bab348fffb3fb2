//! Enforces the quotas of exports on the device.
//!
//! An export that exceeds its quota loses its own oldest unpinned chunks. Its cursor moves only forward through the
//! log, and restarts if the quota changes. Chunks behind the cursor have been examined, or were copied ahead of it.

use std::{collections::HashMap, io};

use super::{
    Store,
    layout::{RecordKind, SummaryEntry},
    log::{Log, Sealed},
};

/// The position in the log at which eviction for one export resumes.
#[derive(Debug, Default, Clone)]
struct Cursor {
    /// The quota for which this position is valid.
    quota: u64,
    segment: u64,
    entry: usize,
    entries: Option<Vec<SummaryEntry>>,
}

/// Cursors of exports that have a quota.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    cursors: HashMap<u64, Cursor>,
}

impl Quotas {
    /// Evicts chunks until every export is within its quota or has no more candidates.
    ///
    /// # Errors
    /// Device I/O fails.
    pub fn enforce(&mut self, log: &Log, store: &Store) -> io::Result<()> {
        let quotas = store.quotas.lock().clone();
        for (export, quota) in quotas {
            while is_over_quota(store, export, quota) {
                let cursor = self.cursors.entry(export).or_default();
                if cursor.quota != quota {
                    // Chunks that were skipped under the old quota may have to be evicted now.
                    *cursor = Cursor { quota, ..Cursor::default() };
                }
                if !cursor.step(log, store, export, quota)? {
                    break;
                }
            }
        }
        Ok(())
    }
}

fn is_over_quota(store: &Store, export: u64, quota: u64) -> bool {
    let core = store.core.lock();
    let usage = core.index.usage();
    usage.exports.iter().any(|usage| usage.export == export && usage.bytes > quota)
}

impl Cursor {
    /// Evicts from one segment. Returns `false` at the end of the log.
    fn step(&mut self, log: &Log, store: &Store, export: u64, quota: u64) -> io::Result<bool> {
        let open = log.open_entries();
        let next = log.sealed.iter().copied().find(|sealed| sealed.sequence >= self.segment);
        let (segment, is_open) = match (next, open) {
            (Some(sealed), _) => (sealed, false),
            (None, Some((sealed, _))) if sealed.sequence >= self.segment => (sealed, true),
            _ => return Ok(false),
        };
        if segment.sequence != self.segment {
            *self = Self { quota, segment: segment.sequence, entry: 0, entries: None };
        }
        if is_open {
            let entries = open.map(|(_, entries)| entries).unwrap_or_default();
            self.entry = evict(log, store, segment, entries, self.entry, (export, quota));
            return Ok(false);
        }
        let entries = match self.entries.take() {
            Some(entries) => entries,
            None => log.medium.summary(segment.slot, segment.tag)?.unwrap_or_default(),
        };
        self.entry = evict(log, store, segment, &entries, self.entry, (export, quota));
        if self.entry >= entries.len() {
            *self = Self { quota, segment: segment.sequence + 1, entry: 0, entries: None };
        } else {
            self.entries = Some(entries);
        }
        Ok(true)
    }
}

/// Evicts the export's chunks in `entries`, starting at `from`, until it is within its quota. Returns where to resume.
fn evict(
    log: &Log,
    store: &Store,
    segment: Sealed,
    entries: &[SummaryEntry],
    from: usize,
    (export, quota): (u64, u64),
) -> usize {
    let mut core = store.core.lock();
    let bytes = |core: &super::Core| {
        let usage = core.index.usage();
        usage.exports.iter().find(|usage| usage.export == export).map_or(0, |usage| usage.bytes)
    };
    let mut at = from;
    while at < entries.len() && bytes(&core) > quota {
        let SummaryEntry { block, record } = entries[at];
        at += 1;
        if record.kind != RecordKind::Chunk || record.export != export {
            continue;
        }
        let block = log.medium.block(segment.slot, block);
        let chunk = core.index.find(&record.key);
        if chunk.is_some_and(|chunk| u64::from(chunk.block) == block && !chunk.pinned()) {
            core.index.remove(&record.key);
            core.queue_tombstone(record.key);
            store.metrics.evicted_quota.increment(1);
        }
    }
    at
}
