//! Invariant: a fault stalls the affected clients for a bounded time and barely slows the others.
//!
//! A client is affected if it was connected to a faulted node, by its mount or through pNFS, or if it lost its session.
//! If there is no such client, as when the source stalls, all clients count as affected. Lock contention is not a
//! stall, because a denial is returned immediately.

use std::collections::{BTreeMap, BTreeSet};

use super::{Limits, Verdict};
use crate::record::{Fault, Operation, Record};

/// Length of the baseline period before a fault.
const BASELINE_US: u64 = 10_000_000;
/// How long observation continues after a fault ends, unless the next fault starts first.
const OBSERVATION_US: u64 = 30_000_000;
/// Latency percentiles below this are scheduler noise.
const NOISE_US: u64 = 25_000;

/// The latency impact of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Impact {
    /// Number of affected clients.
    pub affected: usize,
    /// 99th percentile of the affected clients' maximum latencies.
    pub stall_us: u64,
    /// 99th percentile latency of the other clients, before and after the fault began.
    pub others_us: (u64, u64),
}

/// Checks every fault against `limits`.
pub fn check(record: &Record, limits: &Limits) -> Verdict {
    if record.faults.is_empty() {
        return Verdict::Inconclusive("no operation was recorded".into());
    }
    let (mut broken, mut details) = (false, Vec::new());
    for (number, fault) in record.faults.iter().enumerate() {
        let impact = impact(record, number);
        let seconds = impact.stall_us as f64 / 1e6;
        let (before, after) = (impact.others_us.0.max(NOISE_US), impact.others_us.1);
        let too_long = seconds > limits.stall_seconds * limits.time_scale;
        let too_slow =
            limits.max_slowdown.is_some_and(|factor| after as f64 > before as f64 * factor * limits.time_scale);
        broken |= too_long || too_slow;
        details.push(format!(
            "{}: {} clients, {seconds:.1} s{}; others {:.0} → {:.0} ms{}",
            fault.what,
            impact.affected,
            if too_long { format!(" (more than {})", limits.stall_seconds) } else { String::new() },
            impact.others_us.0 as f64 / 1e3,
            after as f64 / 1e3,
            if too_slow { " (too slow)" } else { "" },
        ));
    }
    if broken { Verdict::Broken(details.join("; ")) } else { Verdict::Holds(details.join("; ")) }
}

/// Computes the impact of the fault with this index.
pub fn impact(record: &Record, number: usize) -> Impact {
    let fault = &record.faults[number];
    let next = record.faults.get(number + 1).map_or(u64::MAX, |next| next.from_us);
    let until = next.min(fault.until_us.unwrap_or(fault.from_us).max(fault.from_us) + OBSERVATION_US);
    let affected = affected_clients(record, fault, until);
    let is_after = |op: &&Operation| op.start_us + op.latency_us > fault.from_us && op.start_us < until;
    let mut longest: BTreeMap<u16, u64> = affected.iter().map(|client| (*client, 0)).collect();
    for op in record.operations.iter().filter(is_after) {
        // An operation that the next fault interrupts counts in full there.
        let is_hit_again = record.faults.get(number + 1).is_some_and(|next| next.concerned.contains(&op.client));
        let latency = if is_hit_again { op.latency_us.min(next - op.start_us) } else { op.latency_us };
        longest.entry(op.client).and_modify(|longest| *longest = latency.max(*longest));
    }
    let others = |op: &&Operation| !affected.contains(&op.client);
    let from = fault.from_us.saturating_sub(BASELINE_US);
    let is_before = |op: &&Operation| op.start_us >= from && op.start_us + op.latency_us < fault.from_us;
    let latency = |op: &Operation| op.latency_us;
    let before = percentile(record.operations.iter().filter(is_before).filter(others).map(latency).collect());
    let after = percentile(record.operations.iter().filter(is_after).filter(others).map(latency).collect());
    Impact {
        affected: affected.len(),
        stall_us: percentile(longest.into_values().collect()),
        others_us: (before, after),
    }
}

fn affected_clients(record: &Record, fault: &Fault, until: u64) -> BTreeSet<u16> {
    let recoveries = record.recoveries.iter().filter(|recovery| (fault.from_us..until).contains(&recovery.at_us));
    let affected: BTreeSet<u16> =
        fault.concerned.iter().copied().chain(recoveries.map(|recovery| recovery.client)).collect();
    if affected.is_empty() { record.operations.iter().map(|op| op.client).collect() } else { affected }
}

fn percentile(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get((values.len() * 99).div_ceil(100).saturating_sub(1)).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Kind, Outcome};

    fn operation(client: u16, start_us: u64, latency_us: u64) -> Operation {
        Operation { client, kind: Kind::Read, outcome: Outcome::Acked, start_us, latency_us, bytes: 0 }
    }

    #[test]
    fn long_stall_and_slowdown_of_other_clients_are_detected() {
        let limits = Limits {
            stall_seconds: 6.0,
            max_slowdown: Some(2.0),
            may_reclaim: false,
            source_factor: 1.0,
            time_scale: 1.0,
        };
        let fault = Fault { from_us: 20_000_000, until_us: None, what: "kill node 0".into(), concerned: [1].into() };
        let verdict = |stall: u64, other: u64| {
            let operations = vec![
                operation(1, 19_900_000, stall),
                operation(2, 10_000_000, 50_000),
                operation(2, 21_000_000, other),
            ];
            check(&Record { operations, faults: vec![fault.clone()], ..Record::default() }, &limits)
        };
        assert!(!verdict(5_900_000, 90_000).is_broken());
        assert!(verdict(6_100_000, 90_000).is_broken());
        assert!(verdict(5_900_000, 110_000).is_broken());
        // A fault that targets no node affects all clients.
        let operations = vec![operation(2, 20_000_000, 7_000_000)];
        let faults = vec![Fault { concerned: BTreeSet::new(), ..fault.clone() }];
        assert!(check(&Record { operations, faults, ..Record::default() }, &limits).is_broken());
    }
}
