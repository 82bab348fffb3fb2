//! Invariant: nodes leak neither file descriptors nor memory.
//!
//! For each process that ran long enough, usage at the end is compared with usage just after warm-up.

use std::collections::BTreeMap;

use super::Verdict;
use crate::record::{Record, Sample};

/// Warm-up time, in which caches fill and clients connect.
const WARM_UP_US: u64 = 60_000_000;
/// Number of samples compared at each end.
const WINDOW: usize = 5;
/// Descriptor growth tolerated for connection churn.
const DESCRIPTOR_SLACK: u32 = 200;
/// Memory growth tolerated for allocator retention, in addition to 50%.
const MEMORY_SLACK_KIB: u64 = 64 << 10;

/// Checks the resource samples of each node process.
pub fn check(record: &Record) -> Verdict {
    let mut processes: BTreeMap<u32, Vec<&Sample>> = BTreeMap::new();
    record.samples.iter().for_each(|sample| processes.entry(sample.process).or_default().push(sample));
    let (mut grown, mut checked) = (Vec::new(), 0);
    for (process, samples) in processes {
        let started = samples[0].at_us;
        let warm: Vec<&&Sample> = samples.iter().filter(|sample| sample.at_us >= started + WARM_UP_US).collect();
        if warm.len() < 2 * WINDOW {
            continue;
        }
        checked += 1;
        let (early, late) = (&warm[..WINDOW], &warm[warm.len() - WINDOW..]);
        // Compare the early maximum with the late minimum, so that fluctuation does not count.
        let descriptors =
            (max(early, |sample| sample.descriptors.into()), min(late, |sample| sample.descriptors.into()));
        let memory = (max(early, |sample| sample.resident_kib), min(late, |sample| sample.resident_kib));
        if descriptors.1 > descriptors.0 + u64::from(DESCRIPTOR_SLACK) || memory.1 > memory.0 * 3 / 2 + MEMORY_SLACK_KIB
        {
            let node = samples[0].node;
            grown.push(format!("node {node} ({process}): descriptors {descriptors:?}, KiB {memory:?}"));
        }
    }
    match (grown.is_empty(), checked) {
        (false, _) => Verdict::Broken(grown.join("; ")),
        (true, 0) => Verdict::Inconclusive("no process ran long enough".into()),
        (true, checked) => Verdict::Holds(format!("{checked} processes")),
    }
}

fn max(samples: &[&&Sample], metric: impl Fn(&Sample) -> u64) -> u64 {
    samples.iter().map(|sample| metric(sample)).max().unwrap_or(0)
}

fn min(samples: &[&&Sample], metric: impl Fn(&Sample) -> u64) -> u64 {
    samples.iter().map(|sample| metric(sample)).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_and_memory_leaks_are_detected() {
        let verdict = |descriptors: u32, kib: u64| {
            let sample = |second: u32| Sample {
                at_us: u64::from(second) * 1_000_000,
                node: 0,
                process: 1,
                descriptors: 50 + second * descriptors,
                resident_kib: 100_000 + u64::from(second) * kib,
            };
            check(&Record { samples: (0..300).map(sample).collect(), ..Record::default() })
        };
        assert!(!verdict(0, 10).is_broken());
        assert!(verdict(1, 10).is_broken());
        assert!(verdict(0, 1000).is_broken());
    }
}
