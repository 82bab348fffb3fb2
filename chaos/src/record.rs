//! The events that clients and the harness record during a run, for [`crate::invariants`] to check afterwards.
//!
//! Times are microseconds since the start of the run. Frequent events are stored compactly or only counted.

use std::{
    collections::BTreeSet,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The class of an application operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Opening or closing a file.
    Open,
    Read,
    /// Writing or committing data.
    Write,
    /// Acquiring or releasing a lock. A denied lock counts as a successful reply.
    Lock,
    /// Creating, renaming or removing a name.
    Names,
    /// GETATTR or LOOKUP.
    Look,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The reply was a success or an expected error.
    Acked,
    /// The reply was an error that no application should see.
    Failed,
    /// No reply arrived, so the operation may or may not have been executed.
    Unknown,
}

/// One application operation, including its retries and recovery.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub client: u16,
    pub kind: Kind,
    pub outcome: Outcome,
    pub start_us: u64,
    /// How long the application waited.
    pub latency_us: u64,
    /// File data transferred.
    pub bytes: u32,
}

/// A block that failed verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WrongBlock {
    pub at_us: u64,
    pub client: u16,
    /// The file's number.
    pub file: u32,
    /// In bytes.
    pub offset: u64,
    pub what: String,
}

/// An interval in which a client could assume that it held a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Hold {
    pub client: u16,
    /// Index of the contended byte range.
    pub range: u32,
    /// When the client received the grant.
    pub from_us: u64,
    /// When the client began to unlock, or its lease expired if that was earlier.
    pub until_us: u64,
}

/// An error that an application saw.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Refusal {
    pub at_us: u64,
    pub client: u16,
    /// The operation and its error.
    pub what: String,
    /// For EIO under a lock, when the client got that lock.
    pub locked_us: Option<u64>,
}

/// The identifiers that a server returned for a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Identity {
    pub path: String,
    /// `fsid`, both halves.
    pub fsid: (u64, u64),
    /// `fileid`.
    pub fileid: u64,
    /// The handle, in hexadecimal.
    pub handle: String,
}

/// A client's recovery from a lost session or stateid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Recovery {
    pub at_us: u64,
    pub took_us: u64,
    pub client: u16,
    /// The old client id was accepted, and nothing had to be reclaimed.
    pub was_adopted: bool,
    /// Opens that were reclaimed.
    pub opens: u32,
    /// Locks that were reclaimed.
    pub locks: u32,
    /// What could not be reclaimed, and why.
    pub refused: Vec<String>,
}

/// An event on a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// A connection was established.
    Connected,
    /// A connection attempt failed.
    Refused,
    /// The connection was closed or reset, or timed out.
    Lost,
    /// The server no longer recognizes the session.
    SessionLost,
}

/// An append log at the end of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Ledger {
    pub client: u16,
    /// Bytes that the server committed.
    pub acked: u64,
    /// Bytes that the client sent.
    pub attempted: u64,
    /// Bytes that are in the file at the source.
    pub found: u64,
    /// Offset of the first byte that differs from what was written.
    pub wrong_at: Option<u64>,
}

/// A sample of a node's resource usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Sample {
    pub at_us: u64,
    pub node: usize,
    pub process: u32,
    pub descriptors: u32,
    /// Resident set size.
    pub resident_kib: u64,
}

/// An injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Fault {
    pub from_us: u64,
    /// When the fault was undone, if it was.
    pub until_us: Option<u64>,
    /// A description of the fault and its target nodes.
    pub what: String,
    /// Clients that were connected to a target node.
    pub concerned: BTreeSet<u16>,
}

#[derive(Debug, Default)]
pub struct Record {
    pub operations: Vec<Operation>,
    /// Number of application jobs that succeeded, and bytes that they may have caused to be fetched again.
    pub jobs: (u64, u64),
    /// Number of blocks verified.
    pub blocks_checked: u64,
    /// Blocks that failed verification.
    pub wrong_blocks: Vec<WrongBlock>,
    /// Locks held.
    pub lock_holds: Vec<Hold>,
    pub errors: Vec<Refusal>,
    /// Every identity that was ever seen.
    pub identities: BTreeSet<Identity>,
    /// Sessions lost.
    pub recoveries: Vec<Recovery>,
    /// Time and client of each layout received, for clients that respond to recalls.
    pub layouts: Vec<(u64, u16)>,
    /// Time and client of each layout recall.
    pub recalls: Vec<(u64, u16)>,
    /// For each ring change, the times of the polls before and after it.
    pub ring_changes: Vec<(u64, u64)>,
    /// Reads by pNFS clients: those served by data servers, and those that fell back to the mounted node.
    pub pnfs_reads: (u64, u64),
    /// Files that light clients read from their own cache under a delegation.
    pub delegated_reads: u64,
    /// Connection events, with time and client.
    pub connection_events: Vec<(u64, u16, ConnectionEvent)>,
    /// Append logs, once the run is over.
    pub ledgers: Vec<Ledger>,
    /// Resource samples, taken every few seconds.
    pub samples: Vec<Sample>,
    pub faults: Vec<Fault>,
    /// Number of liveness checks of all clients.
    pub liveness_checks: u32,
    /// Time and client of each failed liveness check.
    pub hung_clients: Vec<(u64, u16)>,
    /// Processes that exited unexpectedly.
    pub unexpected_exits: Vec<String>,
    /// Bytes read from the source, and unique bytes available to read.
    pub source_bytes: Option<(u64, u64)>,
    /// The longest time for which two machines had one floating address.
    pub address_overlap: Option<std::time::Duration>,
}

/// The shared, thread-safe [`Record`] and clock of a run.
#[derive(Debug)]
pub struct Recorder {
    pub(crate) started: Instant,
    start_unix_s: f64,
    record: Mutex<Record>,
}

impl Default for Recorder {
    fn default() -> Self {
        let start_unix_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
        Self { started: Instant::now(), start_unix_s, record: Mutex::default() }
    }
}

impl Recorder {
    /// Microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).expect("a run is shorter than 500,000 years")
    }

    /// Converts a Unix time in seconds, such as a guest's, to microseconds since the run began.
    pub fn us_at(&self, epoch_seconds: f64) -> u64 {
        let since = epoch_seconds - self.start_unix_s;
        (since.max(0.0) * 1e6) as u64
    }

    pub fn with_record<Out>(&self, f: impl FnOnce(&mut Record) -> Out) -> Out {
        f(&mut self.record.lock())
    }

    /// Starts timing an operation. Its outcome is unknown unless [`OperationTimer::end`] is called.
    pub fn begin(&self, client: u16, kind: Kind) -> OperationTimer<'_> {
        let operation =
            Operation { client, kind, outcome: Outcome::Unknown, start_us: self.now_us(), latency_us: 0, bytes: 0 };
        OperationTimer { recorder: self, operation }
    }

    /// Records a connection event.
    pub fn record_event(&self, client: u16, event: ConnectionEvent) {
        let now = self.now_us();
        self.with_record(|record| record.connection_events.push((now, client, event)));
    }

    /// Records an error that an application saw.
    pub fn record_error(&self, client: u16, what: String) {
        self.record_refusal(Refusal { at_us: self.now_us(), client, what, locked_us: None });
    }

    pub(crate) fn record_refusal(&self, refusal: Refusal) {
        self.with_record(|record| record.errors.push(refusal));
    }

    /// Returns the record and leaves an empty one.
    pub fn take(&self) -> Record {
        std::mem::take(&mut self.record.lock())
    }
}

/// An operation in flight, which is recorded on drop.
#[derive(Debug)]
pub struct OperationTimer<'recorder> {
    recorder: &'recorder Recorder,
    operation: Operation,
}

impl OperationTimer<'_> {
    /// Records the operation with its outcome and the bytes transferred.
    pub fn end(mut self, outcome: Outcome, bytes: usize) {
        self.operation.outcome = outcome;
        self.operation.bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    }
}

impl Drop for OperationTimer<'_> {
    fn drop(&mut self) {
        self.operation.latency_us = self.recorder.now_us() - self.operation.start_us;
        let operation = self.operation;
        self.recorder.with_record(|record| record.operations.push(operation));
    }
}
