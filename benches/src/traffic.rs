//! Counts the NFS calls, operations and failed lookups in the RPC streams of a link.

use std::{
    fmt,
    net::SocketAddr,
    ops::Deref,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use forebay_fixtures::link::{Link, Tap};
use serde::Serialize;

/// The start of a record that is parsed: an RPC header with the largest credential, and a COMPOUND's tag.
const HEAD_MAX: usize = 1_024;
const NFS_PROGRAM: u32 = 100_003;
/// NFS3ERR_NOENT and NFS4ERR_NOENT.
const NO_ENTRY: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    pub calls: u64,
    /// The operations of COMPOUNDs. An NFSv3 call is one.
    pub operations: u64,
    /// Replies with NOENT.
    pub missing: u64,
    /// Bytes of replies.
    pub bytes: u64,
    /// The time in which a call was less than one [round trip](CountingLink::count_round_trips_of) old.
    pub waited: Duration,
    #[serde(skip)]
    round_trip: Duration,
    #[serde(skip)]
    last_call: Option<Instant>,
}

impl Traffic {
    pub fn since(self, before: Self) -> Self {
        Self {
            calls: self.calls - before.calls,
            operations: self.operations - before.operations,
            missing: self.missing - before.missing,
            bytes: self.bytes - before.bytes,
            waited: self.waited - before.waited,
            ..self
        }
    }

    fn count(&mut self, head: &[u8]) -> Option<()> {
        let word = |at: usize| Some(u32::from_be_bytes(head.get(at..at + 4)?.try_into().ok()?));
        let after_opaque = |at: usize| Some(at + 4 + (word(at)? as usize).next_multiple_of(4));
        if word(4)? == 1 {
            self.missing += u64::from(word(after_opaque(16)? + 4)? == NO_ENTRY);
        } else if word(12)? == NFS_PROGRAM && word(20)? != 0 {
            let arguments = after_opaque(after_opaque(28)? + 4)?;
            self.calls += 1;
            let gap = self.last_call.replace(Instant::now()).map_or(Duration::MAX, |last| last.elapsed());
            self.waited += gap.min(self.round_trip);
            self.operations += if word(16)? == 4 { word(after_opaque(arguments)? + 4)?.into() } else { 1 };
        }
        Some(())
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { calls, operations, missing, bytes, .. } = self;
        write!(f, "{calls} calls, {operations} operations, {missing} NOENT, {:.1} MB", *bytes as f64 / 1e6)
    }
}

/// A link that counts its traffic.
#[derive(Debug)]
pub struct CountingLink(Link, Arc<Mutex<Traffic>>);

impl CountingLink {
    pub fn to(servers: &[SocketAddr]) -> std::io::Result<Self> {
        let traffic = Arc::<Mutex<Traffic>>::default();
        let shared = traffic.clone();
        let tap = move || -> Tap {
            let (mut records, traffic) = (Records::default(), shared.clone());
            Box::new(move |bytes| Some(bytes).inspect(|bytes| records.feed(bytes, &traffic)))
        };
        Ok(Self(Link::start(([127, 0, 0, 1], 0).into(), servers, move |_, _| [tap(), tap()])?, traffic))
    }

    pub fn count_round_trips_of(&self, round_trip: Duration) {
        self.1.lock().unwrap_or_else(PoisonError::into_inner).round_trip = round_trip;
    }

    pub fn traffic(&self) -> Traffic {
        Traffic { bytes: self.reply_bytes(), ..*self.1.lock().unwrap_or_else(PoisonError::into_inner) }
    }
}

impl Deref for CountingLink {
    type Target = Link;

    fn deref(&self) -> &Link {
        &self.0
    }
}

/// Follows the record marks of one direction of a connection.
#[derive(Debug, Default)]
struct Records {
    mark: Vec<u8>,
    /// Bytes left of the current fragment.
    remaining: usize,
    is_last: bool,
    head: Vec<u8>,
}

impl Records {
    fn feed(&mut self, mut bytes: &[u8], traffic: &Mutex<Traffic>) {
        while !bytes.is_empty() {
            let taken;
            if self.remaining == 0 {
                (taken, bytes) = bytes.split_at(bytes.len().min(4 - self.mark.len()));
                self.mark.extend(taken);
                if let Ok(mark) = self.mark[..].try_into().map(u32::from_be_bytes) {
                    (self.remaining, self.is_last) = ((mark & !(1 << 31)) as usize, mark >> 31 == 1);
                    self.mark.clear();
                }
                continue;
            }
            (taken, bytes) = bytes.split_at(bytes.len().min(self.remaining));
            self.head.extend(&taken[..taken.len().min(HEAD_MAX - self.head.len())]);
            self.remaining -= taken.len();
            if self.remaining == 0 && self.is_last {
                traffic.lock().unwrap_or_else(PoisonError::into_inner).count(&self.head);
                self.head.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_operations_and_failed_lookups_are_counted_across_stream_splits() {
        let record = |words: &[u32]| {
            let mark = 1 << 31 | (4 * words.len() as u32);
            [&[mark], words].concat().into_iter().flat_map(u32::to_be_bytes).collect::<Vec<_>>()
        };
        let compound = record(&[1, 0, 2, NFS_PROGRAM, 4, 1, 1, 8, 7, 7, 0, 0, 3, 7, 2, 5]);
        let (nfs3, null) = (record(&[2, 0, 2, NFS_PROGRAM, 3, 3, 0, 0, 0, 0]), record(&[3, 0, 2, NFS_PROGRAM, 4, 0]));
        let replies = [record(&[1, 1, 0, 0, 0, 0, NO_ENTRY]), record(&[2, 1, 0, 0, 0, 0, 0])].concat();
        let stream = [compound, nfs3, null, replies].concat();
        for size in 1..stream.len() {
            let (mut records, traffic) = (Records::default(), Mutex::default());
            stream.chunks(size).for_each(|bytes| records.feed(bytes, &traffic));
            let Traffic { calls, operations, missing, .. } = *traffic.lock().unwrap();
            assert_eq!((calls, operations, missing), (2, 6, 1), "{size}");
        }
    }
}
