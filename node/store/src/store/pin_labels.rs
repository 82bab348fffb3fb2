//! The label of each pinned file: a number that says which command pinned it, so that the pins of files that no longer
//! have a name can be found. It is the version in the key of the file's `Pin` record, and 0 means none.

use std::{
    collections::{BTreeSet, HashMap},
    ops::RangeInclusive,
};

use super::{
    control,
    layout::{Record, RecordKind},
};
use crate::ChunkKey;

#[derive(Debug, Default)]
pub(crate) struct PinLabels {
    by_file: HashMap<u128, u64>,
    files: BTreeSet<(u64, u128)>,
}

impl PinLabels {
    pub(super) fn get(&self, file: u128) -> u64 {
        self.by_file.get(&file).copied().unwrap_or(0)
    }

    pub(super) fn set(&mut self, file: u128, label: u64) {
        let old = if label == 0 { self.by_file.remove(&file) } else { self.by_file.insert(file, label) };
        self.files.remove(&(old.unwrap_or(0), file));
        self.files.extend((label != 0).then_some((label, file)));
    }

    pub(super) fn files(&self, labels: &RangeInclusive<u64>) -> impl Iterator<Item = u128> {
        self.files.range((*labels.start(), 0)..=(*labels.end(), u128::MAX)).map(|(_, file)| *file)
    }

    /// The record that pins or unpins a file.
    pub(super) fn record(&self, file: u128, pinned: bool) -> Record {
        control(
            if pinned { RecordKind::Pin } else { RecordKind::Unpin },
            ChunkKey { file, version: self.get(file), index: 0 },
        )
    }
}
