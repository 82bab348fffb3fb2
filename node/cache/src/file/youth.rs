//! Young files. After its first, the writes through a mapping at the source change no timestamp until their page is written
//! back. Until then the attributes do not identify the data, which serves only the opens that preceded its request.

use std::time::{Duration, Instant};

use forebay_vfs::{
    FileAttributes, FileKind, Time,
    volume::{Call, Use},
};

use super::{FileState, ReplyOrigin, RequestStamp};
use crate::{
    policy::{YOUNG_FOR, nanoseconds},
    version::Version,
};

/// What followed from the last mtime that was seen while it was recent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Youth {
    modified: Time,
    until: Instant,
    /// No data under this node's version ID for the young file, which `salt` derives, was requested earlier.
    since: Instant,
    salt: u64,
}

/// For how long after `wall` a mapped write may still hide behind these attributes. Such a write sets both timestamps.
fn time_left(attributes: &FileAttributes, wall: i128) -> Option<Duration> {
    let age = wall - nanoseconds(attributes.modified).min(nanoseconds(attributes.changed));
    let left = YOUNG_FOR.checked_sub(Duration::from_nanos(age.max(0).try_into().ok()?));
    left.filter(|_| attributes.kind == FileKind::Regular && attributes.size > 0)
}

impl FileState {
    fn youth(&self) -> Option<&Youth> {
        self.cold()?.youth.as_deref()
    }

    /// Marks the file as young if the reply's mtime is recent, unless `is_exempt`, as after a write through the cluster.
    pub(crate) fn check_mtime(
        &mut self,
        stamp: RequestStamp,
        is_exempt: impl FnOnce() -> bool,
        salt: impl FnOnce() -> u64,
    ) {
        let (modified, id) = (self.attributes.modified, self.version_id());
        // The file owner sees all writes through the cluster.
        let is_granted =
            matches!(stamp.origin, ReplyOrigin::Owner { version_id, is_stable: true, .. } if version_id == id);
        let is_known = self.youth().is_some_and(|it| it.modified == modified && !(is_granted && it.until > stamp.at));
        if let Some(left) = time_left(&self.attributes, stamp.wall).filter(|_| !is_known && !is_exempt()) {
            let until = if is_granted { stamp.at } else { stamp.received + left };
            self.cold_mut().youth = Some(Box::new(Youth { modified, until, since: stamp.at, salt: salt() }));
        }
    }

    /// When the file will be old enough; `None` if it is.
    pub(crate) fn young_until(&self) -> Option<Instant> {
        self.youth().map(|youth| youth.until).filter(|until| Instant::now() < *until)
    }

    /// The version under whose ID the data is cached.
    #[inline]
    pub(crate) fn data_version(&self) -> Version {
        let youth = self.young_until().and(self.youth());
        youth.map_or(self.version, |youth| Version::tentative(self.version_id() ^ youth.salt))
    }

    /// The version ID in a grant. That of a young file has no data, and tells the peer that the file is young.
    pub(crate) fn granted_id(&self) -> u64 {
        if self.version.is_stable() && self.young_until().is_some() { !self.version_id() } else { self.version_id() }
    }

    /// Whether data that was requested then may be cached under the [current ID](FileState::data_version).
    pub(crate) fn takes_data(&self, requested_at: Instant) -> bool {
        self.youth().is_none_or(|it| requested_at >= if self.young_until().is_some() { it.since } else { it.until })
    }

    /// Whether the cached data may serve the open to which a call belongs.
    #[inline]
    pub(crate) fn has_data_for(&self, call: Call) -> bool {
        let is_older = |youth: &Youth| youth.since < call.opened.unwrap_or(call.began) && call.purpose != Use::Held;
        !self.young_until().and(self.youth()).is_some_and(is_older) || self.is_retained()
    }

    /// Abandons the data of a young file, with what was read ahead.
    pub(crate) fn renumber_data(&mut self, now: Instant, salt: u64) {
        let cold = self.cold_mut();
        cold.youth.iter_mut().for_each(|youth| (youth.since, youth.salt) = (now, salt));
        cold.reads = Default::default();
    }
}
