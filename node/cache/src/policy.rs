//! Cache policies: the presets, their options and the adaptive attribute timeout (`timeout` in identifiers).
//!
//! The module reads no clock and does no I/O.

use std::time::Duration;

use forebay_vfs::{FileAttributes, FileKind, Time};

/// How soon a preset detects out-of-band changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Consistency {
    /// `read-mostly`: readers see changes of directories and small files within the attribute timeout.
    Scratch,
    /// Changes at the source are seen within a second, except in the data of open files.
    OneSecond,
    /// As [`Consistency::OneSecond`], but opens, locks and the calls that bypass a client's cache are exact.
    #[default]
    CloseToOpen,
    /// Changes at the source are seen immediately, because every call revalidates.
    Strict,
}

/// Which LOOKUP results are served from the cache, like the `lookupcache` option of the Linux NFS client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupCache {
    /// Positive and negative dentries.
    All,
    /// Positive dentries only.
    Positive,
    None,
}

/// What a node of a cluster does when it can reach neither its peers nor the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OnPartition {
    /// Clients wait, because other nodes may have mutated what this node has cached.
    #[default]
    Refuse,
    /// The node serves from its cache for as long as `serve_stale` allows.
    Serve,
}

/// An export's rules for revalidation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub consistency: Consistency,
    /// Whether calls that may be opens ask the source. `close-to-open` lacks this only if nobody else writes at the source.
    /// Files then keep their attribute timeout too.
    pub checks_opens: bool,
    /// The attribute timeout of a file that has just changed.
    pub acregmin: Duration,
    /// The attribute timeout of a file that has long been unchanged.
    pub acregmax: Duration,
    /// The attribute timeout of a directory that has just changed.
    pub acdirmin: Duration,
    /// The attribute timeout of a directory that has long been unchanged.
    pub acdirmax: Duration,
    /// Which dentries are served from the cache.
    pub lookupcache: LookupCache,
    /// How long past its attribute timeout an entry may be served while the source is unreachable.
    pub serve_stale: Duration,
    /// Whether `serve_stale` also applies to a node that is partitioned from its cluster.
    pub on_partition: OnPartition,
}

/// The data of files up to this size is piggybacked on the lookup for an OPEN.
pub(crate) const SMALL_FILE_MAX: u64 = forebay_store::SMALL_CHUNK_MAX as u64;

/// The period of the one-second rule, for which one validation serves.
pub const OPEN_VALIDITY: Duration = Duration::from_secs(1);

/// Attributes in steady use are refreshed in the last `1 / REFRESH_SHARE` of their timeout.
pub(crate) const REFRESH_SHARE: u32 = 16;

/// The age of the ctime at which a version becomes stable. It exceeds the tick of the source's clock, within which two
/// mutations can be mistaken for one.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(2);

/// How long a file is [young](crate::file::youth). Linux writes a dirty page back within 35 s.
pub(crate) const YOUNG_FOR: Duration = Duration::from_secs(40);

impl Policy {
    /// A preset: `read-mostly`, `one-second`, `close-to-open` or `strict`.
    pub fn preset(consistency: Consistency) -> Self {
        let seconds = Duration::from_secs;
        let ((acregmin, acregmax), (acdirmin, acdirmax), lookupcache, serve_stale) = match consistency {
            Consistency::Scratch => ((60, 3600), (60, 3600), LookupCache::All, 3600),
            Consistency::OneSecond | Consistency::CloseToOpen => ((3, 60), (30, 60), LookupCache::Positive, 0),
            Consistency::Strict => ((0, 0), (0, 0), LookupCache::None, 0),
        };
        Self {
            consistency,
            checks_opens: consistency == Consistency::CloseToOpen,
            acregmin: seconds(acregmin),
            acregmax: seconds(acregmax),
            acdirmin: seconds(acdirmin),
            acdirmax: seconds(acdirmax),
            lookupcache,
            serve_stale: seconds(serve_stale),
            on_partition: OnPartition::default(),
        }
    }

    /// Whether attributes can be served to more than the call that fetched them.
    pub(crate) fn caches_attributes(&self) -> bool {
        self.consistency != Consistency::Strict && !self.max_timeout(FileKind::Regular).is_zero()
    }

    /// Whether some calls begin with a [check](crate::attributes::checks). Without timeouts, every revalidation is exact.
    #[inline]
    pub(crate) fn has_checks(&self) -> bool {
        self.checks_opens && !self.acregmax.max(self.acdirmax).is_zero()
    }

    /// Whether a client's OPEN has the effects of an open at the source before it is answered.
    pub(crate) fn opens_at_source(&self) -> bool {
        self.checks_opens || self.consistency == Consistency::Strict
    }

    /// Whether the attributes of files have the one-second rule.
    pub fn has_recent_attributes(&self) -> bool {
        self.checks_opens || matches!(self.consistency, Consistency::OneSecond | Consistency::Strict)
    }

    /// How long attributes must stay valid for a predicted use, or else be prefetched again.
    pub(crate) fn prefetch_margin(&self, kind: FileKind) -> Duration {
        (OPEN_VALIDITY / 2).min(self.min_timeout(kind) / 4)
    }

    /// The attribute timeout of an object that has just changed.
    pub(crate) fn min_timeout(&self, kind: FileKind) -> Duration {
        if kind == FileKind::Directory { self.acdirmin } else { self.acregmin }
    }

    /// How long cached data or dentries may be carried across this node's own mutations before they are fetched again.
    pub(crate) fn carry_limit(&self, kind: FileKind) -> Duration {
        match self.consistency {
            Consistency::Strict => Duration::ZERO,
            _ if kind == FileKind::Directory => self.acdirmin,
            _ => OPEN_VALIDITY.min(self.acregmin),
        }
    }

    /// The maximum attribute timeout. It also caps timeouts that began under an earlier policy.
    pub(crate) fn max_timeout(&self, kind: FileKind) -> Duration {
        match kind {
            FileKind::Directory => self.acdirmax.max(self.acdirmin),
            // A replaced link leads to ENOENT, which reveals nothing, so it is trusted no longer than by a client.
            FileKind::Symlink => self.acregmax.min(self.acdirmin).max(self.acregmin),
            _ => self.acregmax.max(self.acregmin),
        }
    }

    /// The attribute timeout after a revalidation has found no change.
    pub(crate) fn next_timeout(&self, kind: FileKind, timeout: Duration) -> Duration {
        timeout.saturating_mul(2).clamp(self.min_timeout(kind), self.max_timeout(kind))
    }

    /// Grows the timeout `timeout` until it exceeds `age` or reaches its maximum.
    pub(crate) fn timeout_beyond(&self, kind: FileKind, mut timeout: Duration, age: Duration) -> Duration {
        while timeout <= age {
            let next = self.next_timeout(kind, timeout);
            if next <= timeout {
                break;
            }
            timeout = next;
        }
        timeout
    }
}

/// Hashes the attributes that identify a version. The result is the version ID if the version is stable.
pub fn version_of(attributes: &FileAttributes) -> u64 {
    let mut bytes = [0_u8; 8 * 4];
    let modified = attributes.modified;
    let parts = if attributes.kind == FileKind::Directory {
        [attributes.change, 0, 0, 0]
    } else {
        let seconds = modified.seconds.cast_unsigned();
        [attributes.change, attributes.size, seconds, u64::from(modified.nanoseconds)]
    };
    for (slot, part) in bytes.chunks_exact_mut(8).zip(parts) {
        slot.copy_from_slice(&part.to_be_bytes());
    }
    xxhash_rust::xxh3::xxh3_64_with_seed(&bytes, crate::earlier_releases::version_seed(attributes))
}

/// Whether a further mutation is certain to change the attributes. File servers take timestamps from clocks that tick
/// every few milliseconds, so a recently modified object can change again undetectably. `now` is the source's time in
/// nanoseconds since 1970.
pub fn is_stable(attributes: &FileAttributes, now: i128) -> bool {
    // Uses the ctime, because clients can set the mtime to any value.
    !changed_within(attributes, STABLE_AFTER, now)
}

/// Whether the object's ctime is less than `period` before `now`, in nanoseconds since 1970.
pub(crate) fn changed_within(attributes: &FileAttributes, period: Duration, now: i128) -> bool {
    nanoseconds(attributes.changed) + period.as_nanos().cast_signed() > now
}

pub(crate) fn nanoseconds(time: Time) -> i128 {
    i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds)
}

#[cfg(test)]
pub(super) mod tests {
    use forebay_vfs::SourceFsid;

    use super::*;

    pub fn attributes(kind: FileKind, size: u64) -> FileAttributes {
        let modified = Time { seconds: 100, nanoseconds: 5 };
        FileAttributes {
            fsid: SourceFsid(1),
            fileid: 1,
            mounted_on_fileid: 1,
            kind,
            mode: 0o644,
            links: 1,
            uid: 0,
            gid: 0,
            size,
            space_used: size,
            device: (0, 0),
            accessed: modified,
            modified,
            changed: modified,
            created: None,
            change: 7,
        }
    }

    /// The expected values are the version IDs of release 0.1.0.
    #[test]
    fn version_ids_match_release_0_1_except_for_small_files() {
        let same = [
            (FileKind::Regular, 262_145, 0xdece_53d8_3aca_f15d),
            (FileKind::Regular, 0, 0xbe70_e49e_cba7_652b),
            (FileKind::Directory, 4096, 0x1f4a_66dc_5f28_be66),
        ];
        for (kind, size, old) in same {
            assert_eq!(version_of(&attributes(kind, size)), old, "{kind:?} of {size}");
        }
        for (size, old) in [(1, 0xeae7_796b_dc6d_3d1a), (262_144, 0x73a4_720d_6fb6_24f9)] {
            assert_ne!(version_of(&attributes(FileKind::Regular, size)), old, "file of {size}");
        }
    }

    #[test]
    fn attribute_timeout_doubles_while_unchanged_and_resets_on_change() {
        let policy = Policy::preset(Consistency::CloseToOpen);
        let mut timeout = policy.min_timeout(FileKind::Regular);
        let mut timeouts = vec![timeout.as_secs()];
        for _ in 0..6 {
            timeout = policy.next_timeout(FileKind::Regular, timeout);
            timeouts.push(timeout.as_secs());
        }
        assert_eq!(timeouts, [3, 6, 12, 24, 48, 60, 60]);
        assert_eq!(policy.next_timeout(FileKind::Directory, policy.min_timeout(FileKind::Directory)).as_secs(), 60);
        assert_eq!(policy.min_timeout(FileKind::Regular).as_secs(), 3);
    }

    #[test]
    fn aged_attributes_expire_no_later_than_at_the_sender() {
        let policy = Policy::preset(Consistency::CloseToOpen);
        let beyond = |timeout, age| {
            let (timeout, age) = (Duration::from_secs(timeout), Duration::from_secs(age));
            policy.timeout_beyond(FileKind::Regular, timeout, age).as_secs()
        };
        assert_eq!([beyond(3, 0), beyond(3, 2), beyond(3, 3), beyond(3, 11), beyond(3, 59)], [3, 3, 6, 12, 60]);
        assert_eq!(beyond(24, 5), 24, "it has not changed for longer than that");
        assert_eq!(beyond(3, 1000), 60, "the timeout is capped at the maximum");
    }

    #[test]
    fn strict_policy_has_zero_timeouts() {
        let policy = Policy::preset(Consistency::Strict);
        assert_eq!(policy.timeout_beyond(FileKind::Regular, Duration::ZERO, Duration::from_secs(1)), Duration::ZERO);
        assert_eq!(policy.next_timeout(FileKind::Regular, Duration::from_secs(9)), Duration::ZERO);
        assert_eq!(policy.serve_stale, Duration::ZERO);
    }
}
