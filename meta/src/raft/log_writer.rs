//! The log writer thread, which does group commit: it writes queued changes in order as one batch and syncs once.
//!
//! The thread waits only for its queue and the disk. No write is acknowledged before the sync. After one write fails,
//! all later writes fail too, because a failed sync may have lost data without the error being reported again.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use rocksdb::{DB, FlushOptions, WriteBatch, WriteOptions};
use tokio::sync::{mpsc, oneshot};

use super::{
    database::io_error,
    log_disk::{COMMITTED_KEY, Contents, PURGED_KEY, VOTE_KEY, entry_key},
    log_tail::weight,
    records,
    types::{Entry, LogIdOf, Types, Vote},
};

/// Maximum size of a batch. It bounds memory use and the latency of the batch's first write.
const MAX_BATCH_BYTES: usize = 8 << 20;
const MAX_BATCH_WRITES: usize = 1024;

/// Receives the result of a write once it is durable or has failed.
pub(super) type Done = oneshot::Sender<io::Result<()>>;
/// Makes the state durable. Called before applied entries are purged.
pub(super) type Barrier = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A change to the log that must be made durable.
pub(super) enum Write {
    /// Appends entries.
    Append { entries: Vec<Entry>, done: IOFlushed<Types> },
    /// Saves the vote.
    Vote { vote: Vote, done: Done },
    /// Deletes the entries in `first..end`.
    Truncate { first: u64, end: u64, done: Done },
    /// Deletes the entries from `first` to `upto` inclusive, which the state has applied.
    Purge { first: u64, upto: LogIdOf, done: Done },
}

/// Counters of the log writer.
#[derive(Debug, Default)]
pub struct LogStats {
    pub batches: AtomicU64,
    pub entries: AtomicU64,
    /// Total size of the entry records written.
    pub bytes: AtomicU64,
}

pub(super) struct Writer {
    pub(super) database: Arc<DB>,
    pub(super) contents: Arc<Mutex<Contents>>,
    pub(super) queue: mpsc::Receiver<Write>,
    pub(super) barrier: Barrier,
    /// Set when the store is dropped. Queued writes are then discarded, as in a crash.
    pub(super) stop: Arc<AtomicBool>,
    pub(super) stats: Arc<LogStats>,
    pub(super) committed_on_disk: Option<LogIdOf>,
}

impl Writer {
    /// Runs until the store is dropped.
    pub(super) fn run(mut self) {
        let mut failure: Option<(io::ErrorKind, String)> = None;
        let mut options = WriteOptions::default();
        options.set_sync(true);
        while let Some(first) = self.queue.blocking_recv() {
            let writes = self.collect_batch(first);
            if self.stop.load(Ordering::Acquire) {
                return;
            }
            if failure.is_none()
                && let Err(error) = self.write(&writes, &options)
            {
                tracing::error!(%error, "cannot write the Raft log; stopping this node");
                failure = Some((error.kind(), error.to_string()));
            }
            if failure.is_none() {
                mark_durable(&mut self.contents.lock(), &writes);
            }
            for write in writes {
                complete(write, failure.as_ref());
            }
        }
    }

    fn collect_batch(&mut self, first: Write) -> Vec<Write> {
        let mut bytes = size(&first);
        let mut writes = vec![first];
        while bytes < MAX_BATCH_BYTES && writes.len() < MAX_BATCH_WRITES {
            let Ok(write) = self.queue.try_recv() else { break };
            bytes += size(&write);
            writes.push(write);
        }
        writes
    }

    fn write(&mut self, writes: &[Write], options: &WriteOptions) -> io::Result<()> {
        let purges = writes.iter().any(|write| matches!(write, Write::Purge { .. }));
        if purges {
            (self.barrier)()?;
        }
        let mut batch = WriteBatch::default();
        for write in writes {
            self.add(write, &mut batch);
        }
        // The committed position is piggybacked on the next batch and needs no write of its own.
        let committed = self.contents.lock().committed;
        if committed != self.committed_on_disk
            && let Some(position) = committed
        {
            batch.put(COMMITTED_KEY, records::encode(COMMITTED_KEY, &position));
        }
        self.database.write_opt(batch, options).map_err(io_error)?;
        if purges {
            // Purged entries stay in the memtable and its write-ahead log until that is flushed.
            let mut background = FlushOptions::default();
            background.set_wait(false);
            self.database.flush_opt(&background).map_err(io_error)?;
        }
        self.committed_on_disk = committed;
        self.stats.batches.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn add(&self, write: &Write, batch: &mut WriteBatch) {
        match write {
            Write::Append { entries, .. } => {
                let mut bytes = 0;
                for entry in entries {
                    let key = entry_key(entry.log_id.index);
                    let record = records::encode(&key, entry);
                    bytes += record.len() as u64;
                    batch.put(key, record);
                }
                self.stats.entries.fetch_add(entries.len() as u64, Ordering::Relaxed);
                self.stats.bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            Write::Vote { vote, .. } => batch.put(VOTE_KEY, records::encode(VOTE_KEY, vote)),
            Write::Truncate { first, end, .. } => batch.delete_range(entry_key(*first), entry_key(*end)),
            Write::Purge { first, upto, .. } => {
                batch.put(PURGED_KEY, records::encode(PURGED_KEY, upto));
                batch.delete_range(entry_key(*first), entry_key(upto.index.saturating_add(1)));
            }
        }
    }
}

pub(super) fn mark_durable(contents: &mut Contents, writes: &[Write]) {
    for write in writes {
        match write {
            Write::Append { entries, .. } => {
                if let Some(last) = entries.last() {
                    contents.tail.durable(last.log_id.index + 1);
                }
            }
            // No append is issued while a truncation is pending, so later entries at these indices are not yet
            // durable.
            Write::Truncate { first, .. } => contents.tail.not_durable_from(*first),
            Write::Vote { vote, .. } => contents.vote = Some(*vote),
            Write::Purge { .. } => {}
        }
    }
}

fn size(write: &Write) -> usize {
    match write {
        Write::Append { entries, .. } => entries.iter().map(weight).sum(),
        Write::Vote { .. } | Write::Truncate { .. } | Write::Purge { .. } => 0,
    }
}

pub(super) fn complete(write: Write, failure: Option<&(io::ErrorKind, String)>) {
    let result = match failure {
        Some((kind, reason)) => Err(io::Error::new(*kind, reason.clone())),
        None => Ok(()),
    };
    match write {
        Write::Append { done, .. } => done.io_completed(result),
        Write::Vote { done, .. } | Write::Truncate { done, .. } | Write::Purge { done, .. } => {
            // The caller may have been cancelled, which does not affect the write.
            let _ = done.send(result);
        }
    }
}
