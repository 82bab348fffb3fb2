//! Names what clients mostly wait for at each source, and the option that removes the wait.

use super::{Finding, Severity, add_finding};
use crate::waits::Waits;

/// The average number of waiting requests below which nothing is reported.
const WAITING_MIN: f64 = 0.25;
/// The share of the waiting time below which a cause is not named.
const SHARE_MIN: f64 = 0.1;

/// Evaluates the waits during an interval of `seconds`.
pub(super) fn findings(waits: &Waits, seconds: f64, findings: &mut Vec<Finding>) {
    for (export, waits) in &waits.0 {
        let total: f64 = waits.causes.values().map(|wait| wait.seconds).sum();
        if total < WAITING_MIN * seconds {
            continue;
        }
        let mut causes: Vec<_> = waits.causes.values().filter(|wait| wait.seconds >= SHARE_MIN * total).collect();
        causes.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        let shares =
            causes.iter().map(|wait| format!("{:.0} % for {}", wait.seconds / total * 100.0, wait.description));
        let shares = shares.collect::<Vec<_>>().join(", ");
        let why = format!("clients of {export} waited {total:.1} s in {seconds:.1} s: {shares}");
        let mut advice: Vec<_> =
            causes.iter().map(|wait| format!("For {}, use {}.", wait.description, wait.remedy)).collect();
        if !waits.prefetching {
            advice.insert(0, "Prefetching is disabled: remove prefetch=off.".into());
        }
        add_finding(findings, Severity::Info, "source-wait", why, &advice.join(" "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::waits::tests::waits;

    #[test]
    fn main_causes_are_named_with_their_remedies() {
        let mut all = Vec::new();
        findings(&waits(&[("open", 0.1)]), 2.0, &mut all);
        findings(&waits(&[("open", 3.0), ("read", 0.95), ("stat", 0.05)]), 2.0, &mut all);
        let [finding] = &all[..] else { panic!("{all:?}") };
        assert_eq!(finding.why, "clients of /x waited 4.0 s in 2.0 s: 75 % for opens, 24 % for reads");
        assert_eq!(finding.advice, "For opens, use open=off. For reads, use read=off.");
    }
}
