//! How long a client gets no layouts after it has failed to reach a data server that is running.

use std::net::SocketAddr;

use forebay_proto::nfs4::flex_files::DeviceId;

use super::Now;

const FIRST_MS: u64 = 300_000;
/// Each new attempt can stall the client for a minute, so the pause grows quickly.
const FACTOR: u64 = 4;
const LONGEST_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LayoutBackoff {
    /// The data server that caused the latest pause, while it exists.
    server: Option<(DeviceId, SocketAddr)>,
    /// The start and length of that pause.
    last: Option<(Now, u64)>,
}

impl LayoutBackoff {
    /// The data server because of which the client gets no layouts.
    pub(crate) fn cause(&self, now: Now) -> Option<SocketAddr> {
        let is_paused = self.last.is_some_and(|(since, length_ms)| now.since(since) < length_ms);
        self.server.filter(|_| is_paused).map(|(_, address)| address)
    }

    /// Ends the pause if its data server is gone, since the fault may have been that node's.
    pub(crate) fn retain(&mut self, exists: impl Fn(&DeviceId) -> bool) {
        self.server = self.server.filter(|(device, _)| exists(device));
    }

    /// Begins a pause and returns its length, unless one is in progress. A read that has timed out may only have
    /// waited for the source, so the pause grows only if the client `cannot_connect`.
    pub(crate) fn begin(&mut self, server: (DeviceId, SocketAddr), cannot_connect: bool, now: Now) -> Option<u64> {
        let length_ms = match self.last {
            Some(_) if self.cause(now).is_some() => return None,
            Some((since, length_ms)) if cannot_connect && now.since(since) < length_ms + LONGEST_MS => {
                length_ms * FACTOR
            }
            _ => FIRST_MS,
        };
        (self.server, self.last) = (Some(server), Some((now, length_ms.min(LONGEST_MS))));
        self.last.map(|(_, length_ms)| length_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_day_and_shrink_after_a_day_without_failure() {
        let (mut backoff, mut now) = (LayoutBackoff::default(), 0);
        let server = (DeviceId::default(), SocketAddr::from(([10, 0, 0, 1], 2049)));
        for minutes in [5, 20, 80, 320, 1280, 1440, 1440] {
            assert_eq!(backoff.cause(Now(now)), None);
            assert_eq!(backoff.begin(server, true, Now(now)), Some(minutes * 60_000));
            now += minutes * 60_000;
            assert_eq!(
                (backoff.begin(server, true, Now(now - 1)), backoff.cause(Now(now - 1))),
                (None, Some(server.1))
            );
        }
        assert_eq!({ backoff }.begin(server, false, Now(now)), Some(FIRST_MS));
        assert_eq!(backoff.begin(server, true, Now(now + LONGEST_MS)), Some(FIRST_MS));
    }
}
