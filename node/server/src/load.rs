//! The calls and replies in progress on all connections, and the limits on them.

use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_proto::limits::IO_MAX;

/// Maximum number of waiting calls per connection. It equals a session's slots, so that calls for a hung source leave
/// room for others. Calls that need not wait are not counted.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 128;
/// While more calls than this wait on all connections together, each connection is limited to
/// [`CALLS_IN_FLIGHT_CONGESTED`]. Each call may produce a megabyte, whether or not its peer reads replies.
const ALL_CALLS_IN_FLIGHT_MAX: usize = 2048;
pub(crate) const CALLS_IN_FLIGHT_CONGESTED: usize = 16;
/// Limit on the record bytes of a connection's running calls, enough for the parallel WRITEs of a fast client.
pub(crate) const CALL_BYTES_MAX: usize = 24 << 20;

/// The number of waiting calls on all connections, plus one for each megabyte of results beyond a call's first.
pub(crate) static ALL_CALLS: AtomicUsize = AtomicUsize::new(0);

/// Whether each connection is limited to [`CALLS_IN_FLIGHT_CONGESTED`] reads.
pub(crate) fn is_congested() -> bool {
    ALL_CALLS.load(Ordering::Relaxed) > ALL_CALLS_IN_FLIGHT_MAX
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
