//! What clients need of an object, and the marks by which the hit path notices a first use without taking a lock.

use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

bitflags::bitflags! {
    /// A set of things that must be cached for a client's operation to be a hit.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Needs: u8 {
        /// Attributes within their timeout.
        const ATTRIBUTES = 1;
        /// The user's access mask.
        const ACCESS = 1 << 1;
        /// Attributes within the one-second rule.
        const FRESH = 1 << 2;
        /// The beginning of a file.
        const DATA = 1 << 3;
        /// The first page of a directory, with the attributes of its entries.
        const LISTING = 1 << 4;
        /// The dentries of a directory.
        const SEARCH = 1 << 5;
        /// The user's complete listing of a directory, which shows that a name is missing.
        const ALL_NAMES = 1 << 6;
        /// A [check](crate::attributes::checks), which no prefetch can replace.
        const CHECK = 1 << 7;
    }
}

impl Needs {
    pub(crate) const NONE: Self = Self::empty();
    pub(crate) const METADATA: Self = Self::ATTRIBUTES.union(Self::ACCESS);
    pub(crate) const OPEN: Self = Self::METADATA.union(Self::FRESH).union(Self::DATA);

    pub(crate) fn has(self, any: Self) -> bool {
        self.intersects(any)
    }
}

/// A hit has found the attributes about to expire.
const EXPIRING: u16 = 1 << 8;
/// The prefetcher has seen `EXPIRING`.
const EXPIRY_SEEN: u16 = 1 << 9;
/// A prefetch of the object is in flight.
const FETCHING: u16 = 1 << 10;
/// A prefetch has found the object's filehandle stale.
const STALE: u16 = 1 << 11;

/// The [`Needs`] that clients have shown since an object's last validation, and the flags above. Marks are hints: a
/// race can cost a prefetch, and never affects what is served.
#[derive(Debug, Default)]
pub(crate) struct Marks(AtomicU16);

impl Marks {
    /// Whether a hit with these needs is no news to the prefetcher.
    #[inline]
    pub(crate) fn is_repeat(&self, needs: Needs) -> bool {
        let needs = u16::from(needs.bits());
        self.0.load(Relaxed) & (needs | EXPIRING) == needs
    }

    pub(crate) fn used(&self) -> Needs {
        Needs::from_bits_retain(self.0.load(Relaxed) as u8)
    }

    /// Records a use, and returns the needs recorded before it.
    pub(crate) fn add_use(&self, needs: Needs) -> Needs {
        Needs::from_bits_retain(self.0.fetch_or(needs.bits().into(), Relaxed) as u8)
    }

    /// Begins a new period of validity.
    pub(crate) fn reset(&self) {
        self.0.fetch_and(FETCHING, Relaxed);
    }

    pub(crate) fn set_expiring(&self) {
        if self.0.load(Relaxed) & (EXPIRING | EXPIRY_SEEN) == 0 {
            self.0.fetch_or(EXPIRING, Relaxed);
        }
    }

    /// Returns `true` once in a period of validity, after [`Marks::set_expiring`].
    pub(crate) fn take_expiring(&self) -> bool {
        let mark_seen = |bits| (bits & EXPIRING != 0).then_some(bits & !EXPIRING | EXPIRY_SEEN);
        self.0.fetch_update(Relaxed, Relaxed, mark_seen).is_ok()
    }

    pub(crate) fn set_stale(&self) {
        self.0.fetch_or(STALE, Relaxed);
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.0.load(Relaxed) & STALE != 0
    }

    pub(crate) fn is_fetching(&self) -> bool {
        self.0.load(Relaxed) & FETCHING != 0
    }

    pub(crate) fn set_fetching(&self, is_fetching: bool) {
        if is_fetching {
            self.0.fetch_or(FETCHING, Relaxed)
        } else {
            self.0.fetch_and(!FETCHING, Relaxed)
        };
    }
}
