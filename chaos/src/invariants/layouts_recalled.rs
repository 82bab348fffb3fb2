//! Invariant: after a ring change, every client that holds a layout receives a layout recall.

use std::collections::BTreeMap;

use super::{Verdict, first_few};
use crate::record::Record;

/// Deadline for the recall, counted from the ring change or from the client's move to another node, which postpones
/// recalls for a while. It depends on timers, not on the speed of the machine.
const RECALL_TIMEOUT_US: u64 = 12_000_000;

/// A client that received no timely recall after a ring change.
#[derive(Debug)]
#[expect(dead_code, reason = "the fields are printed with Debug")]
struct Forgotten {
    client: u16,
    turned_us: u64,
    /// Time of the late recall, if there was one.
    asked_us: Option<u64>,
}

/// Returns the deadline for recalling a client's layouts after a ring change.
fn deadline(record: &Record, client: u16, (since, changed): (u64, u64)) -> u64 {
    let own = record.recoveries.iter().filter(|recovery| recovery.client == client && recovery.at_us >= since);
    own.fold(changed + RECALL_TIMEOUT_US, |until, recovery| {
        if recovery.at_us <= until { until.max(recovery.at_us + recovery.took_us + RECALL_TIMEOUT_US) } else { until }
    })
}

/// Checks every ring change, ignoring missing recalls whose deadline is after the end of the run.
pub fn check(record: &Record) -> Verdict {
    let end = record.operations.iter().map(|op| op.start_us + op.latency_us).max().unwrap_or(0);
    let mut first_layouts: BTreeMap<u16, u64> = BTreeMap::new();
    for (at, client) in &record.layouts {
        let earliest = first_layouts.entry(*client).or_insert(*at);
        *earliest = (*at).min(*earliest);
    }
    let (mut recalled, mut missed, mut longest) = (0, Vec::new(), 0);
    for (since, changed) in &record.ring_changes {
        for (client, _) in first_layouts.iter().filter(|(_, granted)| *granted < since) {
            let until = deadline(record, *client, (*since, *changed));
            let own = record.recalls.iter().filter(|(at, recalled_client)| recalled_client == client && at >= since);
            let recalled_us = own.map(|(at, _)| *at).min();
            match recalled_us {
                Some(at) if at <= until => {
                    recalled += 1;
                    longest = longest.max(at.saturating_sub(*changed));
                }
                _ if until > end => {}
                _ => {
                    missed.push(Forgotten { client: *client, turned_us: *changed, asked_us: recalled_us });
                }
            }
        }
    }
    let (pnfs, mounted) = record.pnfs_reads;
    match (missed.is_empty(), recalled) {
        (false, _) => Verdict::Broken(format!("clients whose layouts were not recalled, {}", first_few(&missed))),
        (true, 0) => Verdict::Inconclusive("no client held a layout during a ring change".into()),
        (true, recalled) => Verdict::Holds(format!(
            "{recalled} recalls, at most {:.1} s after the ring change; {pnfs} pNFS reads, {mounted} reads through \
             the mounted node",
            longest as f64 / 1e6
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Kind, Operation, Outcome, Recovery};

    const SECOND: u64 = 1_000_000;

    /// Checks a run of `seconds` in which two clients hold layouts when the ring changes at 20 s.
    fn run(seconds: u64, recalls: &[(u64, u16)]) -> Verdict {
        let last = Operation {
            client: 1,
            kind: Kind::Read,
            outcome: Outcome::Acked,
            start_us: seconds * SECOND,
            latency_us: 0,
            bytes: 0,
        };
        let recalls = recalls.iter().map(|(at, client)| (at * SECOND, *client)).collect();
        let layouts = vec![(SECOND, 1), (2 * SECOND, 2), (19 * SECOND, 3), (30 * SECOND, 1)];
        let ring_changes = vec![(18 * SECOND, 20 * SECOND)];
        let moved = |at_us, client| Recovery {
            at_us: at_us * SECOND,
            took_us: SECOND,
            client,
            was_adopted: true,
            opens: 0,
            locks: 0,
            refused: Vec::new(),
        };
        let recoveries = vec![moved(5, 1), moved(24, 2), moved(50, 2)];
        check(&Record { operations: vec![last], layouts, recalls, ring_changes, recoveries, ..Record::default() })
    }

    #[test]
    fn missing_or_late_layout_recall_is_detected() {
        assert!(matches!(run(60, &[(19, 1), (21, 2)]), Verdict::Holds(_)));
        // The node that adopted the client sends the recall.
        assert!(matches!(run(60, &[(20, 1), (35, 2)]), Verdict::Holds(_)));
        // One client gets no recall, or only one for an earlier ring change.
        assert!(run(60, &[(20, 1)]).is_broken());
        assert!(run(60, &[(20, 1), (10, 2)]).is_broken());
        // The recall comes too late, with the next ring change.
        assert!(run(60, &[(20, 1), (55, 2)]).is_broken());
        // The run ends before the deadline.
        assert!(!run(25, &[(20, 1)]).is_broken());
        assert!(matches!(run(25, &[]), Verdict::Inconclusive(_)));
    }
}
