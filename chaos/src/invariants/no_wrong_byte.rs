//! Invariant: every block that a client read was intact, from the right file and offset, and of a permitted version.

use super::{Verdict, first_few};
use crate::record::Record;

pub fn check(record: &Record) -> Verdict {
    match (&record.wrong_blocks[..], record.blocks_checked) {
        ([], 0) => Verdict::Inconclusive("no block was read".into()),
        ([], checked) => {
            let read = record.delegated_reads;
            Verdict::Holds(format!("{checked} blocks verified, including {read} files read under delegations"))
        }
        (wrong, checked) => Verdict::Broken(format!("of {checked} blocks {}", first_few(wrong))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{record::WrongBlock, workload::block};

    #[test]
    fn flipped_bit_and_stale_version_are_detected() {
        let mut record = Record { blocks_checked: 2, ..Record::default() };
        assert!(!check(&record).is_broken());
        let mut flipped = block::generate(1, 2, 0).to_vec();
        flipped[999] ^= 1;
        for (bytes, versions) in [(&flipped[..], 2..=2), (&block::generate(1, 2, 0)[..], 3..=4)] {
            let what = block::verify(bytes, 1, 0, versions).unwrap_err();
            record.wrong_blocks = vec![WrongBlock { at_us: 0, client: 0, file: 1, offset: 0, what }];
            assert!(check(&record).is_broken());
        }
    }
}
