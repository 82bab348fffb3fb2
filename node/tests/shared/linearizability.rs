//! A linearizability checker for the history of one register, in which no value is written twice.
//!
//! For each value, take the earliest end and the latest start of the operations that wrote or read it. If the end comes
//! first, the register held the value throughout that interval (a forward zone). Otherwise it held the value at some
//! point in the interval (a backward zone). A history is linearizable if and only if forward zones do not overlap, no
//! backward zone lies within a forward one, and no read ended before its write began (P. B. Gibbons, E. Korach: Testing
//! shared memories, 1997).

use std::collections::HashMap;

/// A time, in nanoseconds since the start of the run.
pub type At = u64;

/// One operation on the register.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    pub begin: At,
    /// `At::MAX` if the outcome is unknown: the operation may have taken effect, or may do so later.
    pub end: At,
    pub value: u64,
    pub is_write: bool,
    /// The client's node. The checker ignores it.
    pub node: u64,
    /// Whether this was a pNFS read. The checker ignores it.
    pub is_pnfs: bool,
}

#[derive(Debug)]
struct Zone {
    value: u64,
    first_end: At,
    last_begin: At,
}

/// Describes a violation in the history, if there is one. The initial value must appear as a write before all other
/// operations.
pub fn violation(history: &[Op]) -> Option<String> {
    let mut writes: HashMap<u64, Op> = HashMap::new();
    for op in history.iter().filter(|op| op.is_write) {
        assert!(writes.insert(op.value, *op).is_none(), "value {} is written twice", op.value);
    }
    let mut zones: HashMap<u64, Zone> = HashMap::new();
    let is_seen: std::collections::HashSet<u64> = history.iter().filter(|op| !op.is_write).map(|op| op.value).collect();
    for op in history {
        let Some(write) = writes.get(&op.value) else {
            return Some(format!("{} was read and never written", op.value));
        };
        if !op.is_write && op.end < write.begin {
            return Some(format!("{} was read before it was written", op.value));
        }
        if op.is_write && op.end == At::MAX && !is_seen.contains(&op.value) {
            // A write with an unknown outcome that was never read need not have happened.
            continue;
        }
        let zone = zones.entry(op.value).or_insert(Zone { value: op.value, first_end: At::MAX, last_begin: 0 });
        zone.first_end = zone.first_end.min(op.end);
        zone.last_begin = zone.last_begin.max(op.begin);
    }
    let (mut forward, backward): (Vec<Zone>, Vec<Zone>) =
        zones.into_values().partition(|zone| zone.first_end < zone.last_begin);
    forward.sort_by_key(|zone| zone.first_end);
    for pair in forward.windows(2) {
        if pair[1].first_end < pair[0].last_begin {
            let (a, b) = (pair[0].value, pair[1].value);
            return Some(format!("{a} and {b} were there at the same time: {pair:?}"));
        }
    }
    for inner in backward {
        let index = forward.partition_point(|outer| outer.first_end < inner.last_begin);
        if let Some(outer) = index.checked_sub(1).map(|index| &forward[index])
            && outer.first_end < inner.last_begin
            && inner.first_end < outer.last_begin
        {
            return Some(format!("{inner:?} can only have been while {outer:?} was"));
        }
    }
    None
}

#[test]
fn checker_accepts_only_linearizable_histories() {
    let op = |begin, end, value, is_write| Op { begin, end, value, is_write, node: 0, is_pnfs: false };
    let first = op(0, 1, 0, true);
    // Sequential operations.
    assert_eq!(violation(&[first, op(2, 3, 1, true), op(4, 5, 1, false)]), None);
    // A read during a write may return the old or the new value.
    assert_eq!(violation(&[first, op(2, 9, 1, true), op(3, 4, 0, false), op(5, 6, 1, false)]), None);
    // The new value, then the old one.
    assert!(violation(&[first, op(2, 9, 1, true), op(3, 4, 1, false), op(5, 6, 0, false)]).is_some());
    // The old value after the write was acknowledged.
    assert!(violation(&[first, op(2, 3, 1, true), op(4, 5, 0, false)]).is_some());
    // A value that was never written, and one that was read before its write.
    assert!(violation(&[first, op(2, 3, 7, false)]).is_some());
    assert!(violation(&[first, op(2, 3, 1, false), op(4, 5, 1, true)]).is_some());
    // Concurrent writes may take effect in either order, but all reads must agree on it.
    let both = [first, op(2, 9, 1, true), op(2, 9, 2, true)];
    assert_eq!(violation(&[&both[..], &[op(10, 11, 1, false), op(12, 13, 1, false)]].concat()), None);
    assert!(violation(&[&both[..], &[op(10, 11, 1, false), op(12, 13, 2, false)]].concat()).is_some());
    // A write with an unknown outcome may or may not become visible.
    assert_eq!(violation(&[first, op(2, At::MAX, 1, true), op(4, 5, 0, false)]), None);
    assert_eq!(violation(&[first, op(2, At::MAX, 1, true), op(4, 5, 0, false), op(6, 7, 1, false)]), None);
    assert!(violation(&[first, op(2, At::MAX, 1, true), op(4, 5, 1, false), op(6, 7, 0, false)]).is_some());
}
