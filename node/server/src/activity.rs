//! Ranks the users, files and directories of a node by operations, bytes and waiting time.
//!
//! Calls are sampled, so that the cost does not grow with the load. Each ranking has a fixed number of entries, whose
//! amounts decay exponentially. A full ranking drops its less busy half.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU32, Ordering},
};

use forebay_proto::rpc::Credential;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    files::{Caller, ExportObject, Namespace, name_table::NameKey},
    state::Now,
    traffic::{SMOOTHING_MS, Usage},
};

const ENTRIES_MAX: usize = 2_048;
/// The sampling interval doubles after this many samples within one second.
const SAMPLES_MAX: u32 = 1_000;
/// A call that waited this long is always recorded, because a few such calls can decide a ranking.
const LONG_WAIT_US: u64 = 100_000;
/// An entry with fewer operations left is dropped.
const OPERATIONS_MIN: f64 = 0.05;

/// One user, file or directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ranked {
    /// Equal on all nodes.
    pub id: String,
    /// A user or a path. For a file whose name is unknown, its export and inode number.
    pub name: String,
    pub is_name_known: bool,
    /// Estimated amounts per second, over about ten seconds.
    pub rate: Usage<f64>,
}

/// The busiest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rankings {
    pub users: Vec<Ranked>,
    pub files: Vec<Ranked>,
    /// A directory counts the calls on itself and on its files.
    pub directories: Vec<Ranked>,
}

/// Orders by the largest share that an item has of all operations, all bytes or all waiting time, and keeps `limit`.
pub(crate) fn keep_busiest<T>(items: &mut Vec<T>, limit: usize, usage: impl Fn(&T) -> Usage<f64>) {
    let amounts = |item: &T| {
        let usage = usage(item);
        [usage.operations, usage.read_bytes + usage.written_bytes, usage.waited_us]
    };
    let totals = items.iter().map(amounts).fold([0.0; 3], |sum, item| [0, 1, 2].map(|at| sum[at] + item[at]));
    // Shares are not negative, so their bits order as they do.
    let share = |item: &T| amounts(item).into_iter().zip(totals).map(|(own, all)| own / all).fold(0.0, f64::max);
    items.sort_by_cached_key(|item| std::cmp::Reverse(share(item).to_bits()));
    items.truncate(limit);
}

/// Decaying amounts by key, each with a label `L`.
#[derive(Debug)]
struct Ranking<L>(HashMap<u64, (L, Usage<f64>)>);

impl<L> Default for Ranking<L> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<L: Clone> Ranking<L> {
    fn add(&mut self, key: u64, label: impl FnOnce() -> L, usage: Usage<f64>) {
        if self.0.len() >= ENTRIES_MAX && !self.0.contains_key(&key) {
            self.0 = self.busiest(ENTRIES_MAX / 2).into_iter().collect();
        }
        let (_, sum) = self.0.entry(key).or_insert_with(|| (label(), Usage::default()));
        *sum = sum.zip(usage, |sum, more| sum + more);
    }

    fn decay(&mut self, factor: f64) {
        self.0.retain(|_, (_, sum)| {
            *sum = sum.zip(*sum, |amount, _| amount * factor);
            sum.operations >= OPERATIONS_MIN
        });
    }

    fn busiest(&self, limit: usize) -> Vec<(u64, (L, Usage<f64>))> {
        let mut entries: Vec<_> = self.0.iter().map(|(key, entry)| (*key, entry.clone())).collect();
        keep_busiest(&mut entries, limit, |(_, (_, sum))| *sum);
        entries
    }
}

#[derive(Clone, Copy, Debug)]
struct FileLabel {
    fsid: u32,
    inode: Option<u64>,
    is_root: bool,
}

#[derive(Debug, Default)]
struct Tables {
    users: Ranking<String>,
    files: Ranking<FileLabel>,
    directories: Ranking<FileLabel>,
    /// Samples since the interval last changed, or since `decayed_at`.
    samples: u32,
    decayed_at: Now,
}

/// The activity of a node's users, files and directories.
#[derive(Debug, Default)]
pub struct Activity {
    /// One call in `1 << interval_bits` is recorded.
    interval_bits: AtomicU32,
    tables: Mutex<Tables>,
}

impl Activity {
    /// The number of calls for which this one stands, or `None` if it is not sampled.
    pub(crate) fn sample(&self, usage: &Usage<u64>) -> Option<f64> {
        if usage.waited_us >= LONG_WAIT_US {
            return Some(1.0);
        }
        let bits = self.interval_bits.load(Ordering::Relaxed);
        // A counter would miss calls that repeat with its period.
        (fastrand::u32(..).leading_zeros() >= bits).then(|| f64::from(1 << bits))
    }

    #[cold]
    pub(crate) fn record(&self, caller: &Caller, object: &ExportObject, usage: Usage<u64>, weight: f64) {
        let is_sampled = usage.waited_us < LONG_WAIT_US;
        let usage = usage.zip(usage, |amount, _| amount as f64 * weight);
        let key = NameKey::from(object.key());
        let parent = object.export.names.get().and_then(|names| names.touch(key));
        let own = FileLabel { fsid: object.fsid, inode: object.inode(), is_root: object.file.is_root() };
        let user = match &caller.credential {
            Credential::Sys(sys) => format!("uid {}", sys.uid),
            Credential::Vouched(vouched) => String::from_utf8_lossy(&vouched.principal).into_owned(),
            _ => "anonymous".into(),
        };
        let tables = &mut *self.tables.lock();
        tables.users.add(xxh3_64(user.as_bytes()), || user, usage);
        if object.kind() == forebay_vfs::FileKind::Directory {
            tables.directories.add(key.0, || own, usage);
        } else {
            tables.files.add(key.0, || own, usage);
            if let Some(parent) = parent {
                tables.directories.add(
                    parent.key.0,
                    || FileLabel { inode: None, is_root: parent.is_root, ..own },
                    usage,
                );
            }
        }
        tables.samples += u32::from(is_sampled);
        if tables.samples >= SAMPLES_MAX {
            tables.samples = SAMPLES_MAX / 2;
            self.interval_bits.store((self.interval_bits.load(Ordering::Relaxed) + 1).min(24), Ordering::Relaxed);
        }
    }

    /// Lets the amounts decay, and shortens the sampling interval when the load falls. Must be called about once a
    /// second.
    pub fn tick(&self, now: Now) {
        let tables = &mut *self.tables.lock();
        let factor = (-(now.0.saturating_sub(tables.decayed_at.0) as f64) / SMOOTHING_MS).exp();
        tables.users.decay(factor);
        tables.files.decay(factor);
        tables.directories.decay(factor);
        let spare_bits = (SAMPLES_MAX / 2 / tables.samples.max(1)).max(1).ilog2();
        let bits = self.interval_bits.load(Ordering::Relaxed).saturating_sub(spare_bits);
        self.interval_bits.store(bits, Ordering::Relaxed);
        (tables.samples, tables.decayed_at) = (0, now);
    }

    /// At most `limit` entries of each ranking.
    pub fn rankings(&self, namespace: &Namespace, limit: usize) -> Rankings {
        let (users, files, directories) = {
            let tables = self.tables.lock();
            (tables.users.busiest(limit), tables.files.busiest(limit), tables.directories.busiest(limit))
        };
        let ranked = |key: u64, (name, is_name_known), sum: Usage<f64>| {
            let rate = sum.zip(sum, |amount, _| amount * 1000.0 / SMOOTHING_MS);
            Ranked { id: format!("{key:016x}"), name, is_name_known, rate }
        };
        let object = |(key, (label, sum)): (u64, (FileLabel, Usage<f64>))| {
            let export = namespace.export_name(label.fsid).unwrap_or_default();
            let path = if label.is_root { Some(export.clone()) } else { namespace.names.path(&export, NameKey(key)) };
            let name = match (path, label.inode) {
                (Some(path), _) => (path, true),
                (None, Some(inode)) => (format!("{export} inode {inode}"), false),
                (None, None) => (format!("{export}/…"), false),
            };
            ranked(key, name, sum)
        };
        Rankings {
            users: users.into_iter().map(|(key, (name, sum))| ranked(key, (name, true), sum)).collect(),
            files: files.into_iter().map(object).collect(),
            directories: directories.into_iter().map(object).collect(),
        }
    }
}

impl Rankings {
    /// Adds up the rankings of several nodes.
    pub fn merge(nodes: &[Self], limit: usize) -> Self {
        let merge = |of: fn(&Self) -> &Vec<Ranked>| {
            let mut sums = std::collections::BTreeMap::<&str, Ranked>::new();
            for item in nodes.iter().flat_map(of) {
                let sum = sums.entry(&item.id).or_insert_with(|| Ranked { rate: Usage::default(), ..item.clone() });
                sum.rate = sum.rate.zip(item.rate, |sum, more| sum + more);
                if item.is_name_known && (!sum.is_name_known || sum.name.contains('…')) {
                    (sum.name, sum.is_name_known) = (item.name.clone(), true);
                }
            }
            let mut items = sums.into_values().collect();
            keep_busiest(&mut items, limit, |item: &Ranked| item.rate);
            items
        };
        Self { users: merge(|it| &it.users), files: merge(|it| &it.files), directories: merge(|it| &it.directories) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_of_each_amount_survives_a_scan_in_bounded_memory() {
        let one = Usage { operations: 1.0, read_bytes: 100.0, written_bytes: 0.0, waited_us: 10.0 };
        let mut ranking = Ranking::default();
        ranking.add(1, || (), Usage { operations: 500.0, ..one });
        ranking.add(2, || (), Usage { written_bytes: 1e6, ..one });
        ranking.add(3, || (), Usage { waited_us: 1e6, ..one });
        for key in 10..20_000 {
            ranking.add(key, || (), one);
            assert!(ranking.0.len() <= ENTRIES_MAX);
        }
        assert_eq!(ranking.busiest(3).iter().map(|(key, _)| *key).collect::<Vec<_>>(), [3, 2, 1]);
        ranking.decay(0.01);
        assert_eq!(ranking.0.keys().collect::<Vec<_>>(), [&1]);
    }

    #[test]
    fn sample_weights_add_up_to_the_calls_of_a_periodic_workload() {
        let activity = Activity { interval_bits: AtomicU32::new(6), ..Activity::default() };
        let mut sums = [0.0; 2];
        for call in 0..400_000 {
            sums[call % 2] += activity.sample(&Usage::default()).unwrap_or_default();
        }
        assert!(sums.iter().all(|sum| (180_000.0..220_000.0).contains(sum)), "{sums:?}");
        activity.tick(Now(1_000));
        assert_eq!(activity.sample(&Usage::default()), Some(1.0), "an idle node records every call");
    }
}
