//! Invariant: a client whose home node fails is adopted with its opens and reclaims nothing. With `--failover=reclaim`,
//! clients reclaim instead, and every reclaim must succeed.

use super::{Verdict, first_few};
use crate::record::{Record, Recovery};

pub fn check(record: &Record, may_reclaim: bool) -> Verdict {
    let reclaimed: Vec<&Recovery> = record.recoveries.iter().filter(|recovery| !recovery.was_adopted).collect();
    let adopted = record.recoveries.len() - reclaimed.len();
    let (opens, locks) =
        reclaimed.iter().fold((0, 0), |sum, recovery| (sum.0 + recovery.opens, sum.1 + recovery.locks));
    let refused: Vec<&&Recovery> = reclaimed.iter().filter(|recovery| !recovery.refused.is_empty()).collect();
    match (reclaimed.is_empty(), may_reclaim) {
        (true, _) => Verdict::Holds(format!("{adopted} sessions recreated under the same client ID")),
        (false, true) if refused.is_empty() => Verdict::Holds(format!(
            "{} clients reclaimed all their state: {opens} opens and {locks} locks",
            reclaimed.len()
        )),
        (false, true) => Verdict::Broken(format!("recoveries that lost state, {}", first_few(&refused))),
        (false, false) => Verdict::Broken(format!("recoveries that needed a new client ID, {}", first_few(&reclaimed))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reclaim_instead_of_adoption_is_detected() {
        let recovery =
            Recovery { at_us: 0, took_us: 9, client: 1, was_adopted: true, opens: 0, locks: 0, refused: Vec::new() };
        let verdict =
            |recovery, may_reclaim| check(&Record { recoveries: vec![recovery], ..Record::default() }, may_reclaim);
        assert!(!verdict(recovery.clone(), false).is_broken());
        let reclaimed = Recovery { was_adopted: false, ..recovery };
        assert!(verdict(reclaimed.clone(), false).is_broken());
        assert!(!verdict(reclaimed.clone(), true).is_broken());
        assert!(verdict(Recovery { refused: vec!["OPEN: NFS4ERR_NO_GRACE".into()], ..reclaimed }, true).is_broken());
    }
}
