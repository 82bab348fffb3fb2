//! Exclusive create (RFC 8881 §18.16.3): a retransmission recognizes the file that it created, and no other.
//!
//! The mark is stored in the file's timestamps, so it survives a restart. It uses only their lowest digits, so the
//! times stay nearly correct even if the client does not set them.

use forebay_proto::nfs4::Verifier;
use forebay_vfs::{SetAttributes, SetTime, Time};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Context;

const SECOND: u32 = 1_000_000_000;
const MILLISECOND: u32 = 1_000_000;
/// The tolerated offset of the source's clock, in seconds.
const CLOCK_SKEW_MAX: u64 = 1;

/// The low digits of a new file's timestamps, derived from the verifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    verifier: Verifier,
    /// The atime's nanoseconds within the second.
    accessed: u32,
    /// The mtime's nanoseconds within the millisecond.
    modified: u32,
}

impl Mark {
    /// `client` identifies the client. Linux builds verifiers from a clock and a process ID, which two machines can
    /// share.
    pub fn new(verifier: Verifier, client: u64) -> Self {
        let digest = xxh3_64_with_seed(&verifier, client);
        let [low, high] = [digest as u32, (digest >> 32) as u32];
        Self { verifier, accessed: low % SECOND, modified: high % MILLISECOND }
    }

    /// Returns the latest atime and mtime up to `now` that carry this mark.
    pub fn times(self, now: Time) -> (Time, Time) {
        (latest_with_digits(now, self.accessed, SECOND), latest_with_digits(now, self.modified, MILLISECOND))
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
    pub fn is_on(self, stored @ (accessed, modified): (Time, Time)) -> bool {
        let digits = (accessed.nanoseconds, modified.nanoseconds % MILLISECOND);
        digits == (self.accessed, self.modified) || stored == self.plain()
    }
}

/// Identifies an NFSv3 client for [`Mark::new`].
pub(super) fn host_digest(cx: &Context<'_>) -> u64 {
    let address = cx.caller.address.to_canonical().to_string();
    xxh3_64(&[address.as_bytes(), b" ", cx.caller.machine_name()].concat())
}

/// Returns the latest time up to `now` whose nanoseconds modulo `step` equal `digits`.
fn latest_with_digits(now: Time, digits: u32, step: u32) -> Time {
    let nanoseconds = now.nanoseconds - now.nanoseconds % step + digits;
    if nanoseconds <= now.nanoseconds {
        Time { nanoseconds, ..now }
    } else if nanoseconds >= step {
        Time { nanoseconds: nanoseconds - step, ..now }
    } else {
        Time { seconds: now.seconds - 1, nanoseconds: SECOND - step + digits }
    }
}

/// Whether the source stored the wanted times exactly, and they are close to its own clock, which `changed` shows.
pub(crate) fn are_stored_exactly(stored: (Time, Time), changed: Time, requested: (Time, Time)) -> bool {
    stored == requested && changed.seconds.abs_diff(requested.1.seconds) <= CLOCK_SKEW_MAX
}

pub(crate) fn with_times(set: SetAttributes, (accessed, modified): (Time, Time)) -> SetAttributes {
    SetAttributes { accessed: Some(SetTime::To(accessed)), modified: Some(SetTime::To(modified)), ..set }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn coarse_timestamps_and_clock_skew_are_detected() {
        let now = Time { seconds: 1_800_000_000, nanoseconds: 123_456_789 };
        let mark = Mark::new(*b"verifier", 7);
        let times = mark.times(now);
        assert!(are_stored_exactly(times, now, times) && mark.is_on(times));
        assert!(!are_stored_exactly(times, Time { seconds: now.seconds + 5, ..now }, times));
        let whole = |time: Time| Time { nanoseconds: 0, ..time };
        let coarse = (whole(times.0), whole(times.1));
        assert!(!are_stored_exactly(coarse, now, times) && !mark.is_on(coarse));
        assert!(mark.is_on(mark.plain()));
    }

    #[test]
    fn verifier_timestamps_are_recent_and_distinguish_files() {
        let since = |now: Time, then: Time| {
            (now.seconds - then.seconds) * i64::from(SECOND) + i64::from(now.nanoseconds) - i64::from(then.nanoseconds)
        };
        for number in 0..20_000_u64 {
            let random = |what: u64| xxh3_64(&[number, what].map(u64::to_be_bytes).concat());
            let now =
                Time { seconds: random(0) as u32 as i64 - 5, nanoseconds: (random(1) % u64::from(SECOND)) as u32 };
            let (verifier, client) = (random(2).to_be_bytes(), random(3));
            let mark = Mark::new(verifier, client);
            let times @ (accessed, modified) = mark.times(now);
            assert!((0..i64::from(SECOND)).contains(&since(now, accessed)), "{now:?} {accessed:?}");
            assert!((0..i64::from(MILLISECOND)).contains(&since(now, modified)), "{now:?} {modified:?}");
            assert!(accessed.nanoseconds < SECOND && modified.nanoseconds < SECOND);
            assert!(mark.is_on(times));
            let others = [Mark::new(random(4).to_be_bytes(), client), Mark::new(verifier, client ^ 1)];
            assert!(others.iter().all(|other| !other.is_on(times)), "{number}");
        }
    }
}
