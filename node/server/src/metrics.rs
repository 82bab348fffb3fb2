//! Metrics of NFS operations: counts, errors, bytes, queue time and service time.
//!
//! All metrics are registered up front, so the hot path looks none up by name.

use std::{fmt::Write as _, time::Duration};

use forebay_proto::nfs4::{OpNumber, Status};
use forebay_telemetry::metrics::{Count, Histogram, Level};
use metrics::{Counter, counter, gauge};

use crate::slowest::{Origin, Slowest};

/// Numbers below this have a row of their own; the rest share row 0.
const ROWS: usize = 76;

#[derive(Debug)]
struct Row {
    name: &'static str,
    errors: Counter,
    service: Histogram,
}

/// Counters of delegation events.
#[derive(Debug)]
pub struct DelegationMetrics {
    pub given: Count,
    /// Delegations recalled, for any reason.
    pub recalled: Count,
    pub returned: Count,
    /// Delegations revoked because the client did not return them in time.
    pub revoked: Count,
    /// CLOSEs saved by granting a delegation instead of an open.
    pub spared: Count,
}

/// Metrics of the NFS front.
#[derive(Debug)]
pub struct NfsMetrics {
    rows: Vec<Row>,
    queue: Histogram,
    /// Bytes of file data sent in answer to READ and READ_PLUS.
    pub read_bytes: Count,
    /// Bytes of file data taken by WRITE.
    pub write_bytes: Count,
    /// Bytes of records received.
    pub received_bytes: Count,
    /// Bytes of records sent.
    pub sent_bytes: Count,
    pub connections_accepted: Counter,
    pub connections: Level,
    /// Connections closed because of what the peer sent.
    pub connections_refused: Counter,
    /// Connections that were encrypted.
    pub encrypted: Counter,
    /// Encrypted connections that switched to kernel TLS.
    pub encrypted_by_kernel: Counter,
    /// Calls refused because they were unencrypted.
    pub in_the_clear: Counter,
    /// Calls whose credential has the maximum number of groups, so that the list may be truncated.
    pub full_groups: Count,
    /// Kerberos tickets that were rejected.
    pub refused_tickets: Count,
    /// Calls for an unsupported protocol version.
    pub wrong_version: Counter,
    /// Calls relayed to another node.
    pub relayed: Count,
    /// Clients adopted from another node.
    pub taken_over: Count,
    /// Retried calls whose first attempt had succeeded.
    pub repeated: Count,
    /// Layouts given.
    pub layouts: Count,
    /// Errors that clients reported for reads from data servers.
    pub layout_errors: Count,
    /// Bytes that clients with layouts have read here.
    pub straight_bytes: Count,
    pub delegations: DelegationMetrics,
    /// Calls of NFSv3 clients.
    pub nfs3_calls: Count,
    /// The slowest recent operations.
    pub slowest: Slowest,
}

impl NfsMetrics {
    /// Registers with the recorder that is installed, if one is.
    pub fn new() -> Self {
        let row = |number: usize| {
            let op = u32::try_from(number).ok().and_then(OpNumber::from_number);
            let name = op.map_or("OTHER", OpNumber::name);
            let errors = if op.is_some() || number == 0 {
                counter!("forebay_nfs_operation_errors_total", "operation" => name)
            } else {
                Counter::noop()
            };
            Row { name, errors, service: Histogram::default() }
        };
        Self {
            rows: (0..ROWS).map(row).collect(),
            queue: Histogram::default(),
            read_bytes: Count::new(counter!("forebay_nfs_read_bytes_total")),
            write_bytes: Count::new(counter!("forebay_nfs_write_bytes_total")),
            received_bytes: Count::new(counter!("forebay_nfs_received_bytes_total")),
            sent_bytes: Count::new(counter!("forebay_nfs_sent_bytes_total")),
            connections_accepted: counter!("forebay_nfs_connections_accepted_total"),
            connections: Level::new(gauge!("forebay_nfs_connections")),
            connections_refused: counter!("forebay_nfs_connections_refused_total"),
            encrypted: counter!("forebay_nfs_connections_encrypted_total"),
            encrypted_by_kernel: counter!("forebay_nfs_connections_kernel_tls_total"),
            in_the_clear: counter!("forebay_nfs_unencrypted_refused_total"),
            full_groups: Count::new(counter!("forebay_nfs_full_groups_total")),
            refused_tickets: Count::new(counter!("forebay_kerberos_refused_total")),
            wrong_version: counter!("forebay_nfs_wrong_version_total"),
            relayed: Count::new(counter!("forebay_nfs_relayed_total")),
            taken_over: Count::new(counter!("forebay_nfs_taken_over_total")),
            repeated: Count::new(counter!("forebay_nfs_repeated_total")),
            layouts: Count::new(counter!("forebay_pnfs_layouts_total")),
            layout_errors: Count::new(counter!("forebay_pnfs_errors_total")),
            straight_bytes: Count::new(counter!("forebay_pnfs_read_bytes_total")),
            delegations: DelegationMetrics {
                given: Count::new(counter!("forebay_delegations_given_total")),
                recalled: Count::new(counter!("forebay_delegations_recalled_total")),
                returned: Count::new(counter!("forebay_delegations_returned_total")),
                revoked: Count::new(counter!("forebay_delegations_revoked_total")),
                spared: Count::new(counter!("forebay_delegations_spared_calls_total")),
            },
            nfs3_calls: Count::new(counter!("forebay_nfs3_calls_total")),
            slowest: Slowest::default(),
        }
    }

    /// Records a finished operation. `origin` is called only if it was slow.
    pub fn operation(&self, number: u32, status: Status, time: Duration, origin: impl FnOnce() -> Origin) {
        let index = OpNumber::from_number(number).map_or(0, |index| index as usize);
        let Some(row) = self.rows.get(index) else { return };
        row.service.record(time);
        self.slowest.record(row.name, status, time, origin);
        if status != Status::Ok {
            row.errors.increment(1);
        }
    }

    /// Records the time between a call's last byte and its first operation.
    pub fn queued(&self, time: Duration) {
        self.queue.record(time);
    }

    /// The total number of operations so far.
    pub fn operations(&self) -> u64 {
        self.rows.iter().map(|row| row.service.total().0).sum()
    }

    /// Returns the operation counts by name, and the number of calls with their total queue time.
    pub fn counted(&self) -> (Vec<(&'static str, u64)>, (u64, Duration)) {
        let count = |row: &Row| (row.name, row.service.total().0);
        (self.rows.iter().map(count).filter(|(_, count)| *count > 0).collect(), self.queue.total())
    }

    /// The histograms in Prometheus' text format.
    pub fn render(&self) -> String {
        let mut out = String::new();
        let name = "forebay_nfs_operation_seconds";
        let _ = writeln!(out, "# HELP {name} Service time of NFS operations. The count is the number of operations.");
        let _ = writeln!(out, "# TYPE {name} histogram");
        for row in &self.rows {
            if row.service.total().0 > 0 {
                row.service.render(&mut out, name, &format!("operation=\"{}\"", row.name));
            }
        }
        let name = "forebay_nfs_queue_seconds";
        let _ = writeln!(out, "# HELP {name} Time from receiving a call's last byte to starting its first operation.");
        let _ = writeln!(out, "# TYPE {name} histogram");
        self.queue.render(&mut out, name, "program=\"nfs\"");
        out
    }
}

impl Default for NfsMetrics {
    fn default() -> Self {
        Self::new()
    }
}
