//! The calls and replies in progress on all connections, and the limits on them.

use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_proto::limits::IO_MAX;

/// Maximum number of waiting calls per connection. It equals a session's slots, so that calls for a hung source leave
/// room for others. Calls that need not wait are not counted.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 128;
/// While more calls than this wait on all connections together, each connection is limited to
/// [`CALLS_IN_FLIGHT_CONGESTED`]. Each call may produce a megabyte, whether or not its peer reads replies.
const ALL_CALLS_IN_FLIGHT_MAX: usize = 2048;
const CALLS_IN_FLIGHT_CONGESTED: usize = 16;
/// The same while the waiting calls also take more memory than a sixth of the budget.
const CALLS_IN_FLIGHT_MIN: usize = 4;
/// Approximately the state of a READ that waits for the source, and of its fetch.
const WAITING_CALL_BYTES: usize = 16 << 10;
/// Limit on the record bytes of a connection's running calls, enough for the parallel WRITEs of a fast client.
pub(crate) const CALL_BYTES_MAX: usize = 24 << 20;

/// The number of waiting calls on all connections, plus one for each megabyte of results beyond a call's first.
pub(crate) static ALL_CALLS: AtomicUsize = AtomicUsize::new(0);

/// The limit on a connection's waiting calls besides mutations, while `waiting` calls wait on all connections of a node with
/// this memory budget.
pub(crate) fn calls_per_connection(waiting: usize, budget: usize) -> usize {
    match waiting {
        ..=ALL_CALLS_IN_FLIGHT_MAX => CALLS_IN_FLIGHT_MAX,
        _ if waiting * WAITING_CALL_BYTES <= budget / 6 => CALLS_IN_FLIGHT_CONGESTED,
        _ => CALLS_IN_FLIGHT_MIN,
    }
}

/// Counts one waiting call until dropped.
pub(crate) struct WaitingCall;

impl WaitingCall {
    pub fn begin() -> Self {
        ALL_CALLS.fetch_add(1, Ordering::Relaxed);
        Self
    }
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        ALL_CALLS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accounts for the results of a running call. Each megabyte after the first counts as another call.
#[derive(Default)]
pub(crate) struct ResultCharge(usize);

impl ResultCharge {
    /// Records that the results have grown to `bytes`.
    pub fn grow_to(&mut self, bytes: usize) {
        let extra = (bytes / IO_MAX as usize).saturating_sub(1);
        if extra > self.0 {
            ALL_CALLS.fetch_add(extra - self.0, Ordering::Relaxed);
            self.0 = extra;
        }
    }
}

impl Drop for ResultCharge {
    fn drop(&mut self) {
        if self.0 > 0 {
            ALL_CALLS.fetch_sub(self.0, Ordering::Relaxed);
        }
    }
}

/// Bytes in the outputs of all connections.
pub(crate) static ALL_REPLY_BYTES: AtomicUsize = AtomicUsize::new(0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_reads_of_500_clients_are_limited_by_the_memory_of_a_small_node_only() {
        let admitted = |budget| {
            let mut waiting = 0;
            for call in (0..500).flat_map(|_| 0..16) {
                waiting += usize::from(call < calls_per_connection(waiting, budget));
            }
            waiting
        };
        assert!((2_048..4_096).contains(&admitted(256 << 20)));
        assert_eq!(admitted(1 << 30), 500 * 16);
    }
}
