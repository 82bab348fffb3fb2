//! Invariant: nodes leak neither file descriptors nor memory.
//!
//! For each process that ran long enough, usage at the end is compared with usage just after warm-up.

use std::collections::BTreeMap;

use super::Verdict;
use crate::record::{Record, Sample};

/// Warm-up time, in which caches fill and clients connect.
const WARM_US: u64 = 60_000_000;
/// Number of samples compared at each end.
const FEW: usize = 5;
/// Descriptor growth tolerated for connection churn.
const DESCRIPTORS: u32 = 200;
/// Memory growth tolerated for allocator retention, in addition to 50%.
const KIB: u64 = 64 << 10;

/// Checks the resource samples of each node process.
pub fn judge(record: &Record) -> Verdict {
    let mut processes: BTreeMap<u32, Vec<&Sample>> = BTreeMap::new();
    record.samples.iter().for_each(|sample| processes.entry(sample.process).or_default().push(sample));
    let (mut grown, mut judged) = (Vec::new(), 0);
    for (process, samples) in processes {
        let begun = samples[0].at_us;
        let warm: Vec<&&Sample> = samples.iter().filter(|sample| sample.at_us >= begun + WARM_US).collect();
        if warm.len() < 2 * FEW {
            continue;
        }
        judged += 1;
        let (early, late) = (&warm[..FEW], &warm[warm.len() - FEW..]);
        // Compare the early maximum with the late minimum, so that fluctuation does not count.
        let descriptors = (most(early, |one| one.descriptors.into()), least(late, |one| one.descriptors.into()));
        let memory = (most(early, |one| one.resident_kib), least(late, |one| one.resident_kib));
        if descriptors.1 > descriptors.0 + u64::from(DESCRIPTORS) || memory.1 > memory.0 * 3 / 2 + KIB {
            let node = samples[0].node;
            grown.push(format!("node {node} ({process}): descriptors {descriptors:?}, KiB {memory:?}"));
        }
    }
    match (grown.is_empty(), judged) {
        (false, _) => Verdict::Broken(grown.join("; ")),
        (true, 0) => Verdict::NotJudged("no process lived for long enough".into()),
        (true, judged) => Verdict::Holds(format!("{judged} processes")),
    }
}

fn most(samples: &[&&Sample], of: impl Fn(&Sample) -> u64) -> u64 {
    samples.iter().map(|sample| of(sample)).max().unwrap_or(0)
}

fn least(samples: &[&&Sample], of: impl Fn(&Sample) -> u64) -> u64 {
    samples.iter().map(|sample| of(sample)).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_and_memory_leaks_are_detected() {
        let with = |descriptors: u32, kib: u64| {
            let sample = |second: u32| Sample {
                at_us: u64::from(second) * 1_000_000,
                node: 0,
                process: 1,
                descriptors: 50 + second * descriptors,
                resident_kib: 100_000 + u64::from(second) * kib,
            };
            judge(&Record { samples: (0..300).map(sample).collect(), ..Record::default() })
        };
        assert!(!with(0, 10).is_broken());
        assert!(with(1, 10).is_broken());
        assert!(with(0, 1000).is_broken());
    }
}
