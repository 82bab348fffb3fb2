//! Which entries of a directory come next, if clients use them as numbered, as sorted, or as listed.
//!
//! Each order gives names a position, and a cursor follows a client through the positions. The module does no I/O and
//! reads no clock.

use std::{ops::Range, time::Instant};

use bytes::Bytes;

use super::open_pattern::OpenSequence;
use crate::key::Key;

/// Each use that continues no order begins a few cursors, and many tasks may work on one directory.
const CURSORS_MAX: usize = 48;
/// An order by name is followed after this many exact steps.
const STEPS_MIN: u32 = 2;
/// From then on, uses may be this far out of order.
const JITTER: usize = 4;
/// The number of used entries that are kept as examples.
const RECENT_MAX: usize = 8;
/// Longer runs of digits are no numbers.
const DIGITS_MAX: usize = 18;

/// Names that differ only in a number, which grows by `step`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Numbering {
    prefix: Bytes,
    suffix: Bytes,
    /// The minimum number of digits.
    width: usize,
    step: usize,
    remainder: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Listed,
    /// By name, among those with the same [`suffix`].
    Sorted,
    Numbered(Numbering),
}

/// A use of a directory's entry.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) name: Bytes,
    pub(crate) key: Key,
    /// Its positions in the cached listing.
    pub(crate) listed: Option<usize>,
    pub(crate) sorted: Option<usize>,
}

/// The positions that come next.
#[derive(Debug)]
pub(crate) struct Next {
    pub(crate) order: Order,
    /// The one after the last use, and the number of exact steps before that.
    pub(crate) first: usize,
    pub(crate) steps: u32,
    /// Those that are due, if they are requested in batches.
    pub(crate) batch: Range<usize>,
}

#[derive(Debug)]
struct Cursor {
    order: Order,
    last: usize,
    steps: u32,
    batches: OpenSequence,
}

#[derive(Debug, Default)]
pub(crate) struct Series {
    /// The most recently used is last, in both.
    recent: Vec<(Bytes, Key)>,
    cursors: Vec<Cursor>,
    /// Processes that share a listing keep its order only roughly.
    listed: OpenSequence,
    listed_steps: u32,
}

/// What follows the last dot of a name. Numbers count as equal, since they usually number the files of a series.
pub(crate) fn suffix(name: &[u8]) -> &[u8] {
    let suffix = name.iter().rposition(|byte| *byte == b'.').map_or(&[][..], |dot| &name[dot + 1..]);
    if suffix.iter().all(u8::is_ascii_digit) { &[] } else { suffix }
}

fn number(digits: &[u8]) -> Option<usize> {
    let is_number = digits.len() <= DIGITS_MAX && digits.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(digits).ok().filter(|_| is_number)?.parse().ok()
}

impl Numbering {
    /// The numbering by the digits around index `at` of a name.
    fn at(name: &Bytes, at: usize, step: usize) -> Option<Self> {
        let start = name.get(..at)?.iter().rposition(|byte| !byte.is_ascii_digit()).map_or(0, |before| before + 1);
        let end = name[at..].iter().position(|byte| !byte.is_ascii_digit()).map_or(name.len(), |after| at + after);
        let remainder = number(&name[start..end])?.checked_rem(step)?;
        let width = if name[start] == b'0' { end - start } else { 1 };
        Some(Self { prefix: name.slice(..start), suffix: name.slice(end..), width, step, remainder })
    }

    /// The numbering by the last number before a name's suffix.
    fn of(name: &Bytes) -> Option<Self> {
        Self::at(name, name[..name.len() - suffix(name).len()].iter().rposition(u8::is_ascii_digit)?, 1)
    }

    /// The numbering in which `name` directly follows `before`.
    fn between(before: &Bytes, name: &Bytes) -> Option<Self> {
        let at = before.iter().zip(name).take_while(|(one, other)| one == other).count();
        let by_one = Self::at(before, at, 1)?;
        Self::at(before, at, by_one.position(name)?.checked_sub(by_one.position(before)?)?)
    }

    fn position(&self, name: &[u8]) -> Option<usize> {
        let digits = name.strip_prefix(&self.prefix[..])?.strip_suffix(&self.suffix[..])?;
        let is_padded_alike = digits.len() == self.width || digits.len() > self.width && digits[0] != b'0';
        number(digits).filter(|number| is_padded_alike && number % self.step == self.remainder).map(|it| it / self.step)
    }

    pub(crate) fn name(&self, position: usize) -> Bytes {
        let number = position.saturating_mul(self.step).saturating_add(self.remainder);
        [&self.prefix, format!("{number:0width$}", width = self.width).as_bytes(), &self.suffix].concat().into()
    }
}

impl Order {
    fn position(&self, entry: &Entry) -> Option<usize> {
        match self {
            Self::Listed => entry.listed,
            Self::Sorted => entry.sorted,
            Self::Numbered(numbering) => numbering.position(&entry.name),
        }
    }
}

impl Cursor {
    /// Returns what comes next, if the use is near and the order is established.
    fn advance(&mut self, position: usize, is_late: bool, now: Instant) -> Option<Next> {
        self.steps += u32::from(position == self.last + 1);
        self.last = self.last.max(position);
        // A batch is first due at the second use that it sees.
        let batch = self.batches.on_open(position, usize::MAX, is_late, || now);
        (self.steps >= STEPS_MIN).then(|| Next {
            order: self.order.clone(),
            first: self.last + 1,
            steps: self.steps,
            batch,
        })
    }

    fn is_near(&self, position: usize) -> bool {
        position == self.last + 1 || self.steps >= STEPS_MIN && position.abs_diff(self.last) <= JITTER
    }
}

impl Series {
    pub(crate) fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    /// The last two entries before this one that have its suffix.
    pub(crate) fn examples(&self, name: &[u8]) -> impl Iterator<Item = Key> {
        let alike = self.recent.iter().rev().filter(move |(other, _)| other != name && suffix(other) == suffix(name));
        alike.map(|(_, key)| *key).take(2)
    }

    /// Records a use. `is_late` means that the entry's own prefetch is still in flight.
    pub(crate) fn on_use(&mut self, entry: &Entry, is_late: bool, now: Instant) -> Option<Next> {
        if self.recent.last().is_some_and(|(_, key)| *key == entry.key) {
            return None;
        }
        let mut best = entry.listed.map(|position| {
            let batch = self.listed.on_open(position, usize::MAX, is_late, || now);
            self.listed_steps = if self.listed.is_in_order() { self.listed_steps + 1 } else { 0 };
            Next { order: Order::Listed, first: position + 1, steps: self.listed_steps, batch }
        });
        let is_near = |it: &mut Cursor| it.order.position(entry).is_some_and(|position| it.is_near(position));
        let mut near: Vec<_> = self.cursors.extract_if(.., is_near).collect();
        let before = self.recent.iter().rev().find(|(other, _)| suffix(other) == suffix(&entry.name));
        let stepped = before.and_then(|(before, _)| Numbering::between(before, &entry.name));
        for cursor in &mut near {
            let next = cursor.order.position(entry).and_then(|position| cursor.advance(position, is_late, now));
            let rank = |next: &Next| (next.steps, next.order != Order::Sorted);
            best = best.into_iter().chain(next).max_by_key(rank);
        }
        let orders = [stepped, Numbering::of(&entry.name)].into_iter().flatten().map(Order::Numbered);
        for order in orders.chain([Order::Sorted]) {
            let is_followed = |it: &Cursor| {
                std::mem::discriminant(&it.order) == std::mem::discriminant(&order)
                    && (it.order == order || it.steps > 0)
            };
            if let Some(last) = order.position(entry).filter(|_| !near.iter().any(is_followed)) {
                near.push(Cursor { order, last, steps: 0, batches: OpenSequence::default() });
            }
        }
        self.cursors.extend(near);
        self.cursors.drain(..self.cursors.len().saturating_sub(CURSORS_MAX));
        self.recent.retain(|(_, key)| *key != entry.key);
        self.recent.drain(..(self.recent.len() + 1).saturating_sub(RECENT_MAX));
        self.recent.push((entry.name.clone(), entry.key));
        best.filter(|next| next.steps > 0 || !next.batch.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses these names, and returns the one that is predicted after each.
    fn predictions(names: &[impl AsRef<str>]) -> Vec<Option<String>> {
        let (mut series, now) = (Series::default(), Instant::now());
        let predict = |(number, name): (usize, &str)| {
            let (name, key) = (Bytes::copy_from_slice(name.as_bytes()), (number as u128).into());
            let next = series.on_use(&Entry { name, key, listed: None, sorted: None }, false, now)?;
            let Order::Numbered(numbering) = next.order else { panic!("{next:?}") };
            Some(String::from_utf8(numbering.name(next.first).into()).unwrap())
        };
        names.iter().map(AsRef::as_ref).enumerate().map(predict).collect()
    }

    #[test]
    fn numbers_are_followed_with_any_padding_step_and_place() {
        for names in [
            "f.0998.exr f.0999.exr f.1000.exr f.1001.exr",
            "s7.bam s8.bam s9.bam s10.bam",
            "s9 s10 s11 s12",
            "sh080 sh090 sh100 sh110 sh120",
            "t3_v2.h5 t4_v2.h5 t5_v2.h5 t6_v2.h5 t7_v2.h5",
            "a1.bam a1.bai a2.bam a2.bai a3.bam a3.bai a4.bai",
            "f100 f500 f101 f501 f102 f502 f503",
        ] {
            let mut names: Vec<_> = names.split(' ').collect();
            let expected = names.pop().map(String::from);
            assert_eq!(predictions(&names).pop().unwrap(), expected, "{names:?}");
        }
    }

    #[test]
    fn shuffled_and_odd_names_predict_almost_nothing() {
        let seed = 3;
        println!("seed {seed}");
        let mut names: Vec<_> = (0..1_000).map(|number| format!("{number}.jpg")).collect();
        names.extend(["", ".", "0", "00", "9".repeat(40).as_str(), "999999999999999999"].map(String::from));
        fastrand::Rng::with_seed(seed).shuffle(&mut names);
        assert!(predictions(&names).into_iter().flatten().count() <= 5);
    }
}
