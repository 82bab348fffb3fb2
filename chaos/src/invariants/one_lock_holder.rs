//! Invariant: no two clients are entitled to assume that they hold a lock on the same range at the same time.

use super::{Verdict, first_few};
use crate::record::{Hold, Record};

pub fn check(record: &Record) -> Verdict {
    let mut holds = record.lock_holds.clone();
    holds.sort_by_key(|hold| (hold.range, hold.from_us));
    let mut overlaps: Vec<(Hold, Hold)> = Vec::new();
    // Of the earlier holds on the range, the one that ends last.
    let mut last: Option<Hold> = None;
    for hold in holds {
        match last {
            Some(previous) if previous.range == hold.range => {
                if previous.until_us > hold.from_us && previous.client != hold.client {
                    overlaps.push((previous, hold));
                }
                if hold.until_us > previous.until_us {
                    last = Some(hold);
                }
            }
            _ => last = Some(hold),
        }
    }
    match (overlaps.is_empty(), record.lock_holds.len()) {
        (false, _) => Verdict::Broken(format!("ranges with two holders, {}", first_few(&overlaps))),
        (true, 0) => Verdict::Inconclusive("no lock was granted".into()),
        (true, holds) => Verdict::Holds(format!("{holds} locks granted")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_lock_holders_are_detected() {
        let hold = |client, range, from_us, until_us| Hold { client, range, from_us, until_us };
        let verdict = |holds: &[Hold]| check(&Record { lock_holds: holds.to_vec(), ..Record::default() });
        assert!(!verdict(&[hold(1, 0, 10, 20), hold(2, 0, 20, 30), hold(2, 1, 15, 16)]).is_broken());
        assert!(verdict(&[hold(1, 0, 10, 20), hold(2, 0, 19, 30)]).is_broken());
        // A hold that overlaps a long hold, but not the short one between them.
        assert!(verdict(&[hold(1, 0, 0, 100), hold(1, 0, 10, 20), hold(2, 0, 50, 60)]).is_broken());
    }
}
