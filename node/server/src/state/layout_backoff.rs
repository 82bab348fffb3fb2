//! How long a client gets no layouts after it has failed to reach a data server that is running.

use std::net::SocketAddr;

use super::Now;

const FIRST_MS: u64 = 300_000;
/// Each new attempt can stall the client for a minute, so the pause grows quickly.
const FACTOR: u64 = 4;
const LONGEST_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LayoutBackoff {
    /// The data server, and the start and length of the latest pause.
    last: Option<(SocketAddr, Now, u64)>,
}

impl LayoutBackoff {
    /// The data server because of which the client gets no layouts.
    pub(crate) fn cause(&self, now: Now) -> Option<SocketAddr> {
        self.last.filter(|(_, since, length_ms)| now.since(*since) < *length_ms).map(|(server, ..)| server)
    }

    /// Begins a pause and returns its length, unless one is in progress. A read that has timed out may only have
    /// waited for the source, so the pause grows only if the client `cannot_connect`.
    pub(crate) fn begin(&mut self, server: SocketAddr, cannot_connect: bool, now: Now) -> Option<u64> {
        let length_ms = match self.last {
            Some(_) if self.cause(now).is_some() => return None,
            Some((_, since, length_ms)) if cannot_connect && now.since(since) < length_ms + LONGEST_MS => {
                length_ms * FACTOR
            }
            _ => FIRST_MS,
        };
        self.last = Some((server, now, length_ms.min(LONGEST_MS)));
        self.last.map(|(.., length_ms)| length_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_day_and_shrink_after_a_day_without_failure() {
        let (mut backoff, server, mut now) = (LayoutBackoff::default(), SocketAddr::from(([10, 0, 0, 1], 2049)), 0);
        for minutes in [5, 20, 80, 320, 1280, 1440, 1440] {
            assert_eq!(backoff.cause(Now(now)), None);
            assert_eq!(backoff.begin(server, true, Now(now)), Some(minutes * 60_000));
            now += minutes * 60_000;
            assert_eq!((backoff.begin(server, true, Now(now - 1)), backoff.cause(Now(now - 1))), (None, Some(server)));
        }
        assert_eq!({ backoff }.begin(server, false, Now(now)), Some(FIRST_MS));
        assert_eq!(backoff.begin(server, true, Now(now + LONGEST_MS)), Some(FIRST_MS));
    }
}
