//! Invariant: a fault stalls the affected clients for a bounded time and barely slows the others.
//!
//! A client is affected if it was connected to a faulted node, by its mount or through pNFS, or if it lost its session.
//! If there is no such client, as when the source stalls, all clients count as affected. Lock contention is not a
//! stall, because a denial is returned immediately.

use std::collections::BTreeSet;

use super::{Allowed, Verdict};
use crate::record::{Fault, Operation, Record};

/// Length of the baseline period before a fault.
const BEFORE_US: u64 = 10_000_000;
/// How long observation continues after a fault ends, unless the next fault starts first.
const AFTER_US: u64 = 30_000_000;
/// Latency percentiles below this are scheduler noise.
const NOISE_US: u64 = 25_000;

/// The latency impact of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// Number of affected clients.
    pub concerned: usize,
    /// 99th percentile of the affected clients' maximum latencies.
    pub stall_us: u64,
    /// 99th percentile latency of the other clients, before and after the fault began.
    pub others_us: (u64, u64),
}

/// Checks every fault against the limits in `allowed`.
pub fn judge(record: &Record, allowed: &Allowed) -> Verdict {
    if record.faults.is_empty() {
        return Verdict::NotJudged("nothing was done".into());
    }
    let (mut broken, mut told) = (false, Vec::new());
    for (number, fault) in record.faults.iter().enumerate() {
        let cost = cost(record, number);
        let seconds = cost.stall_us as f64 / 1e6;
        let (before, after) = (cost.others_us.0.max(NOISE_US), cost.others_us.1);
        let too_long = seconds > allowed.stall_seconds * allowed.patience;
        let too_slow = allowed.others.is_some_and(|times| after as f64 > before as f64 * times * allowed.patience);
        broken |= too_long || too_slow;
        told.push(format!(
            "{}: {} clients, {seconds:.1} s{}; others {:.0} → {:.0} ms{}",
            fault.what,
            cost.concerned,
            if too_long { format!(" (more than {})", allowed.stall_seconds) } else { String::new() },
            cost.others_us.0 as f64 / 1e3,
            after as f64 / 1e3,
            if too_slow { " (too slow)" } else { "" },
        ));
    }
    if broken { Verdict::Broken(told.join("; ")) } else { Verdict::Holds(told.join("; ")) }
}

/// Computes the impact of the fault with this index.
pub fn cost(record: &Record, number: usize) -> Cost {
    let fault = &record.faults[number];
    let next = record.faults.get(number + 1).map_or(u64::MAX, |next| next.from_us);
    let until = next.min(fault.until_us.unwrap_or(fault.from_us).max(fault.from_us) + AFTER_US);
    let concerned = concerned(record, fault, until);
    let is_after = |one: &&Operation| one.begun_us + one.took_us > fault.from_us && one.begun_us < until;
    let longest = concerned.iter().map(|client| {
        let own = record.operations.iter().filter(|one| one.client == *client).filter(is_after);
        own.map(|one| one.took_us).max().unwrap_or(0)
    });
    let others = |one: &&Operation| !concerned.contains(&one.client);
    let from = fault.from_us.saturating_sub(BEFORE_US);
    let is_before = |one: &&Operation| one.begun_us >= from && one.begun_us + one.took_us < fault.from_us;
    let took = |one: &Operation| one.took_us;
    let before = percentile(record.operations.iter().filter(is_before).filter(others).map(took).collect());
    let after = percentile(record.operations.iter().filter(is_after).filter(others).map(took).collect());
    Cost { concerned: concerned.len(), stall_us: percentile(longest.collect()), others_us: (before, after) }
}

fn concerned(record: &Record, fault: &Fault, until: u64) -> BTreeSet<u16> {
    let lost = record.recoveries.iter().filter(|one| (fault.from_us..until).contains(&one.at_us));
    let concerned: BTreeSet<u16> = fault.concerned.iter().copied().chain(lost.map(|one| one.client)).collect();
    if concerned.is_empty() { record.operations.iter().map(|one| one.client).collect() } else { concerned }
}

fn percentile(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get((values.len() * 99).div_ceil(100).saturating_sub(1)).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Kind, Outcome};

    fn operation(client: u16, begun_us: u64, took_us: u64) -> Operation {
        Operation { client, kind: Kind::Read, outcome: Outcome::Acked, begun_us, took_us, bytes: 0 }
    }

    #[test]
    fn long_stall_and_slowdown_of_other_clients_are_detected() {
        let allowed =
            Allowed { stall_seconds: 6.0, others: Some(2.0), reclaims: false, source_factor: 1.0, patience: 1.0 };
        let fault = Fault { from_us: 20_000_000, until_us: None, what: "kill node 0".into(), concerned: [1].into() };
        let with = |stall: u64, other: u64| {
            let operations = vec![
                operation(1, 19_900_000, stall),
                operation(2, 10_000_000, 50_000),
                operation(2, 21_000_000, other),
            ];
            judge(&Record { operations, faults: vec![fault.clone()], ..Record::default() }, &allowed)
        };
        assert!(!with(5_900_000, 90_000).is_broken());
        assert!(with(6_100_000, 90_000).is_broken());
        assert!(with(5_900_000, 110_000).is_broken());
        // A fault that targets no node affects all clients.
        let operations = vec![operation(2, 20_000_000, 7_000_000)];
        let faults = vec![Fault { concerned: BTreeSet::new(), ..fault.clone() }];
        assert!(judge(&Record { operations, faults, ..Record::default() }, &allowed).is_broken());
    }
}
