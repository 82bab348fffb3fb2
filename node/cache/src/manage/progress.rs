//! The progress of an operator command: totals, the current path and a bounded list of failures.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of failures that are listed. Further ones are only counted.
pub const FAILURES_MAX: usize = 100;

macro_rules! totals {
    ($($(#[$meta:meta])* $name:ident),* $(,)?) => {
        /// Totals since the command began.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct Totals { $($(#[$meta])* pub $name: u64),* }

        impl Totals {
            pub fn plus(&self, other: &Self) -> Self {
                Self { $($name: self.$name.saturating_add(other.$name)),* }
            }

            /// The increase since `before`.
            pub fn since(&self, before: &Self) -> Self {
                Self { $($name: self.$name.saturating_sub(before.$name)),* }
            }
        }
    };
}

totals! {
    /// Directories listed completely.
    directories,
    /// Selected files found.
    files,
    bytes,
    /// Files processed, successfully or not.
    done_files,
    /// Bytes processed, including the completed chunks of unfinished files.
    done_bytes,
    /// Files that were already cached completely.
    present_files,
    /// Bytes that were already cached.
    present_bytes,
    /// Files that were fetched in whole or in part.
    fetched_files,
    /// Bytes fetched.
    fetched_bytes,
    /// Files pinned, or unpinned by an unpin command.
    pinned_files,
    /// Chunks evicted.
    removed_chunks,
    removed_bytes,
    /// Bytes found in RAM.
    ram_bytes,
    /// Bytes found on NVMe and not in RAM.
    nvme_bytes,
    /// Objects other than regular files and directories, such as symbolic links and devices.
    others,
    /// Files and directories that were deleted during the walk.
    vanished,
    /// Files and directories that failed.
    failed,
}

/// A file or directory that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The path as a client sees it.
    pub path: String,
    /// The error message.
    pub reason: String,
}

#[derive(Debug, Default)]
struct Inner {
    totals: Totals,
    current: String,
    failures: Vec<Failure>,
}

/// Progress that the workers update and observers read.
#[derive(Debug, Default)]
pub struct Progress(Mutex<Inner>, Option<Arc<Progress>>);

impl Progress {
    /// The progress of a part of the work, which also counts for the whole.
    pub fn part(self: &Arc<Self>) -> Self {
        Self(Mutex::default(), Some(self.clone()))
    }

    pub fn update(&self, add: impl FnOnce(&mut Totals)) {
        let mut inner = self.0.lock();
        let before = inner.totals;
        add(&mut inner.totals);
        self.1.iter().for_each(|whole| whole.add(&inner.totals.since(&before)));
    }

    fn add(&self, more: &Totals) {
        self.update(|totals| *totals = totals.plus(more));
    }

    /// Sets the current path.
    pub fn at(&self, path: String) {
        self.1.iter().for_each(|whole| whole.at(path.clone()));
        self.0.lock().current = path;
    }

    pub fn fail(&self, path: String, reason: String) {
        self.1.iter().for_each(|whole| whole.fail(path.clone(), reason.clone()));
        let mut inner = self.0.lock();
        inner.totals.failed += 1;
        if inner.failures.len() < FAILURES_MAX {
            inner.failures.push(Failure { path, reason });
        }
    }

    /// The totals and the current path.
    pub fn now(&self) -> (Totals, String) {
        let inner = self.0.lock();
        (inner.totals, inner.current.clone())
    }

    /// The first [`FAILURES_MAX`] failures.
    pub fn failures(&self) -> Vec<Failure> {
        self.0.lock().failures.clone()
    }
}
