//! What was used of an object, in terms that apply to its siblings. The module does no I/O and reads no clock.

use std::ops::Range;

use bytes::Bytes;
use forebay_store::parts::BLOCK;

use super::marks::Needs;

/// Further ranges of a file are not recorded.
const RANGES_MAX: usize = 8;

/// What was read of a large file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// In order. Each begins more than a block after the one before it.
    ranges: Vec<Range<u64>>,
    size: u64,
}

impl Ranges {
    pub(crate) fn add(&mut self, read: &Range<u64>, size: u64) {
        self.size = size;
        let first = self.ranges.partition_point(|it| it.end.saturating_add(BLOCK) < read.start);
        let end = self.ranges.partition_point(|it| it.start <= read.end.saturating_add(BLOCK));
        if first < end {
            self.ranges[first] = self.ranges[first].start.min(read.start)..self.ranges[end - 1].end.max(read.end);
            self.ranges.drain(first + 1..end);
        } else if self.ranges.len() < RANGES_MAX {
            self.ranges.insert(first, read.clone());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The corresponding ranges in a file of `size` bytes. One that reaches the end stays there.
    pub(crate) fn in_file(&self, size: u64) -> Vec<Range<u64>> {
        let moved = |it: &Range<u64>| match it {
            Range { start: 0, end } if *end >= self.size => 0..size,
            Range { start, end } if *end >= self.size => size.saturating_sub(self.size.saturating_sub(*start))..size,
            _ => it.start..it.end.min(size),
        };
        self.ranges.iter().map(moved).filter(|it| !it.is_empty()).collect()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|it| it.end - it.start).sum()
    }

    /// What was read of both files.
    fn common(&self, other: &Self) -> Self {
        let others = other.in_file(self.size);
        let overlaps = |one: &Range<u64>| {
            let overlaps = others.iter().map(|other| one.start.max(other.start)..one.end.min(other.end));
            overlaps.filter(|it| !it.is_empty()).collect::<Vec<_>>()
        };
        Self { ranges: self.ranges.iter().flat_map(overlaps).collect(), size: self.size }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) needs: Needs,
    pub(crate) ranges: Ranges,
    /// The names that were used in a directory.
    pub(crate) below: Vec<(Bytes, Footprint)>,
}

impl Footprint {
    /// What was used of both objects.
    pub(crate) fn common(&self, other: &Self) -> Self {
        let in_both = |(name, one): &(Bytes, Self)| {
            other.below.iter().find(|it| it.0 == name).map(|(_, other)| (name.clone(), one.common(other)))
        };
        let below = self.below.iter().filter_map(in_both).collect();
        Self { needs: self.needs & other.needs, ranges: self.ranges.common(&other.ranges), below }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn what_two_files_have_in_common_applies_to_one_of_another_size() {
        let read = |size: u64, reads: &[(u64, u64)]| {
            let mut ranges = Ranges::default();
            reads.iter().for_each(|(start, end)| ranges.add(&(*start..*end), size));
            ranges
        };
        let expected = |one: Ranges, other: Ranges| {
            one.common(&other).in_file(9 * MIB).into_iter().map(|it| (it.start, it.end)).collect::<Vec<_>>()
        };
        let whole = |size| read(size, &[(MIB, size), (0, 100), (100, MIB)]);
        let ends = |size, middle| read(size, &[(0, 4_096), (size - 28, size), (middle, middle + 100)]);
        assert_eq!(expected(whole(3 * MIB), whole(5 * MIB)), [(0, 9 * MIB)]);
        assert_eq!(expected(ends(3 * MIB, MIB), ends(5 * MIB, 2 * MIB)), [(0, 4_096), (9 * MIB - 28, 9 * MIB)]);
        assert_eq!(
            expected(ends(3 * MIB, MIB), whole(5 * MIB)),
            [(0, 4_096), (MIB, MIB + 100), (9 * MIB - 28, 9 * MIB)]
        );
    }
}
