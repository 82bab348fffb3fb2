//! Invariant: a client whose home node fails is adopted with its opens and reclaims nothing. With `--failover=reclaim`,
//! clients reclaim instead, and every reclaim must succeed.

use super::{Verdict, first_few};
use crate::record::{Record, Recovery};

pub fn judge(record: &Record, may_reclaim: bool) -> Verdict {
    let anew: Vec<&Recovery> = record.recoveries.iter().filter(|recovery| !recovery.was_adopted).collect();
    let adopted = record.recoveries.len() - anew.len();
    let (opens, locks) = anew.iter().fold((0, 0), |sum, one| (sum.0 + one.opens, sum.1 + one.locks));
    let refused: Vec<&&Recovery> = anew.iter().filter(|recovery| !recovery.refused.is_empty()).collect();
    match (anew.is_empty(), may_reclaim) {
        (true, _) => Verdict::Holds(format!("{adopted} sessions made anew, with the old client")),
        (false, true) if refused.is_empty() => Verdict::Holds(format!(
            "{} clients reclaimed {opens} opens and {locks} locks, all that they had",
            anew.len()
        )),
        (false, true) => Verdict::Broken(format!("recoveries that did not get all back, {}", first_few(&refused))),
        (false, false) => Verdict::Broken(format!("recoveries that began anew, {}", first_few(&anew))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reclaim_instead_of_adoption_is_detected() {
        let told =
            Recovery { at_us: 0, took_us: 9, client: 1, was_adopted: true, opens: 0, locks: 0, refused: Vec::new() };
        let with = |told, may| judge(&Record { recoveries: vec![told], ..Record::default() }, may);
        assert!(!with(told.clone(), false).is_broken());
        let anew = Recovery { was_adopted: false, ..told };
        assert!(with(anew.clone(), false).is_broken());
        assert!(!with(anew.clone(), true).is_broken());
        assert!(with(Recovery { refused: vec!["OPEN: NFS4ERR_NO_GRACE".into()], ..anew }, true).is_broken());
    }
}
