//! Exclusive create (RFC 8881 §18.16.3): a retransmission recognizes the file that it created, and no other.
//!
//! The mark is stored in the file's atime, so it survives a restart. It uses only the lowest digits, so the atime stays
//! nearly correct even if the client does not set it. The mtime is left to the source, since `make` depends on it.

use forebay_proto::nfs4::Verifier;
use forebay_vfs::{SetAttributes, SetTime, Time};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SECOND: i128 = 1_000_000_000;
/// Marks repeat after this many nanoseconds, so that two of them are equal once in 6 × 10¹⁰ times.
const PERIOD: i128 = 64 * SECOND;
/// The tolerated offset of the source's clock, in seconds.
const CLOCK_SKEW_MAX: u64 = 1;

/// The low digits of a new file's atime, derived from the verifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    verifier: Verifier,
    /// The atime's nanoseconds within the period.
    digits: i128,
}

impl Mark {
    /// `client` identifies the client. Linux builds verifiers from a clock and a process ID, which two machines can
    /// share.
    pub fn new(verifier: Verifier, client: u64) -> Self {
        Self { verifier, digits: i128::from(xxh3_64_with_seed(&verifier, client)) % PERIOD }
    }

    /// Returns the latest atime up to `now` that carries this mark.
    pub fn atime(self, now: Time) -> Time {
        let at = nanoseconds(now) - (nanoseconds(now) - self.digits).rem_euclid(PERIOD);
        Time { seconds: at.div_euclid(SECOND) as i64, nanoseconds: at.rem_euclid(SECOND) as u32 }
    }

    /// The fallback for a source with coarse timestamps or another clock: the verifier as whole seconds. The client
    /// must set the real times afterwards.
    pub fn plain(self) -> (Time, Time) {
        let [a, b, c, d, e, f, g, h] = self.verifier;
        let seconds = |bytes| i64::from(u32::from_be_bytes(bytes) & 0x7fff_ffff);
        let time = |bytes| Time { seconds: seconds(bytes), nanoseconds: 0 };
        (time([a, b, c, d]), time([e, f, g, h]))
    }

    /// Whether a file's atime and mtime carry this mark, in either form.
    pub fn is_on(self, stored @ (accessed, _): (Time, Time)) -> bool {
        nanoseconds(accessed).rem_euclid(PERIOD) == self.digits || stored == self.plain()
    }
}

fn nanoseconds(time: Time) -> i128 {
    i128::from(time.seconds) * SECOND + i128::from(time.nanoseconds)
}

/// Whether the source stored the atime that was requested at `now` exactly, and its clock, which `changed` shows, agrees.
pub(crate) fn is_stored_exactly((stored, changed): (Time, Time), (requested, now): (Time, Time)) -> bool {
    stored == requested && changed.seconds.abs_diff(now.seconds) <= CLOCK_SKEW_MAX
}

pub(crate) fn set_times((accessed, modified): (Time, Time)) -> SetAttributes {
    SetAttributes { accessed: Some(SetTime::To(accessed)), modified: Some(SetTime::To(modified)), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn coarse_timestamps_and_clock_skew_are_detected() {
        let now = Time { seconds: 1_800_000_000, nanoseconds: 123_456_789 };
        let mark = Mark::new(*b"verifier", 7);
        let atime = mark.atime(now);
        assert!(is_stored_exactly((atime, now), (atime, now)) && mark.is_on((atime, now)));
        assert!(!is_stored_exactly((atime, Time { seconds: now.seconds + 5, ..now }), (atime, now)));
        let coarse = Time { nanoseconds: 0, ..atime };
        assert!(!is_stored_exactly((coarse, now), (atime, now)) && !mark.is_on((coarse, now)));
        assert!(mark.is_on(mark.plain()));
    }

    #[test]
    fn marks_are_recent_and_distinguish_files() {
        for number in 0..20_000_u64 {
            let random = |what: u64| xxh3_64(&[number, what].map(u64::to_be_bytes).concat());
            let now = Time { seconds: random(0) as u32 as i64 - 5, nanoseconds: (random(1) % 1_000_000_000) as u32 };
            let (verifier, client) = (random(2).to_be_bytes(), random(3));
            let mark = Mark::new(verifier, client);
            let atime = mark.atime(now);
            assert!((0..PERIOD).contains(&(nanoseconds(now) - nanoseconds(atime))), "{now:?} {atime:?}");
            assert!(atime.nanoseconds < 1_000_000_000 && mark.is_on((atime, now)));
            let others = [Mark::new(random(4).to_be_bytes(), client), Mark::new(verifier, client ^ 1)];
            assert!(others.iter().all(|other| !other.is_on((atime, now))), "{number}");
        }
    }
}
