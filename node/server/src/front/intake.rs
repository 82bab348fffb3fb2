//! A connection's reservation of memory for the record that it is receiving.

use std::{future::pending, time::Duration};

use bytes::BytesMut;
use forebay_pages::Charge;
use forebay_proto::rpc::RecordReader;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    connection_load::ConnectionLoad,
    memory::{Memory, UNRESERVED_MAX},
};

/// A record that takes longer to arrive loses its reservation, and needs another before it runs. Otherwise clients that
/// vanish within a record would hold up all other writers until they are disconnected.
const RECEIVE_MAX: Duration = Duration::from_secs(2);
/// A call that another node has not answered within this time loses its reservation. That node has admitted it within an
/// export's share, which this one cannot see, so the calls for a hung source could otherwise take all memory here.
const RELAYED_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) enum Intake {
    /// The next record is small, or its size is not known yet.
    #[default]
    Unreserved,
    /// The socket must not be read.
    Waiting(BoxFuture<'static, Charge>),
    /// The record is reserved until this time.
    Reserved(Charge, Instant),
    Overdue,
}

impl Intake {
    /// Reserves memory for the record at the start of `input` if it needs any. Returns whether it may be received and run.
    pub(super) fn admit(
        &mut self,
        (memory, load): (&Memory, &ConnectionLoad),
        records: &RecordReader,
        input: &mut BytesMut,
    ) -> bool {
        let is_due = matches!(self, Self::Unreserved) || matches!(self, Self::Overdue) && records.missing(input) == 0;
        if is_due && let Some(bytes) = records.size_bound(input).filter(|bytes| *bytes > UNRESERVED_MAX) {
            *self = match memory.reserve(load.destination(), bytes) {
                Ok(reservation) => Self::Reserved(reservation, Instant::now() + RECEIVE_MAX),
                Err(reserving) => {
                    detach(input);
                    Self::Waiting(reserving)
                }
            };
        }
        !self.is_waiting()
    }

    pub(super) fn is_waiting(&self) -> bool {
        matches!(self, Self::Waiting(_))
    }

    /// Ends the intake of a record of `bytes`, and returns its reservation.
    pub(super) fn finish(&mut self, bytes: usize) -> Option<Charge> {
        let Self::Reserved(mut reservation, _) = std::mem::take(self) else { return None };
        reservation.resize(bytes);
        Some(reservation)
    }

    /// Completes when a reservation is granted, with `true`, or has run out. Cancel-safe.
    pub(super) async fn changed(&mut self) -> bool {
        match self {
            Self::Waiting(reserving) => *self = Self::Reserved(reserving.await, Instant::now() + RECEIVE_MAX),
            Self::Reserved(_, until) => {
                sleep_until(*until).await;
                *self = Self::Overdue;
            }
            Self::Unreserved | Self::Overdue => pending().await,
        }
        matches!(self, Self::Reserved(..))
    }
}

/// Runs a call, and keeps its reservation for as long as that is due.
pub(super) async fn holding<T>(
    mut reservation: Option<Charge>,
    load: &ConnectionLoad,
    mut call: impl Future<Output = T> + Unpin,
) -> T {
    if reservation.is_some() && load.is_forwarding() {
        match timeout(RELAYED_MAX, &mut call).await {
            Ok(outcome) => return outcome,
            Err(_) => drop(reservation.take()),
        }
    }
    call.await
}

/// Moves unparsed input to a buffer of its own, so that it does not keep that of an earlier record allocated.
pub(super) fn detach(input: &mut BytesMut) {
    *input = BytesMut::from(&input[..]);
}

#[cfg(test)]
mod tests {
    use forebay_proto::{limits::RECORD_MAX, rpc::marker};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn record_that_arrives_slowly_runs_only_with_a_reservation() {
        const MIB: usize = 1 << 20;
        let first_fragment = [&(MIB as u32 / 2).to_be_bytes()[..], &[0; MIB / 2]].concat();
        for (earlier, last_bytes) in [(Vec::new(), MIB), (first_fragment, MIB / 2)] {
            let (memory, load) = (Memory::new(crate::memory_budget(0, 0)), ConnectionLoad::default());
            let (mut intake, mut records) = (Intake::default(), RecordReader::new(RECORD_MAX));
            let mut input = BytesMut::from(&[&earlier[..], &marker(last_bytes)].concat()[..]);
            assert!(intake.admit((&memory, &load), &records, &mut input));
            assert_eq!(records.next_record(&mut input), Ok(None));
            assert!(!intake.changed().await, "the reservation runs out");

            let others: Vec<_> = std::iter::from_fn(|| memory.reserve(load.destination(), MIB).ok()).collect();
            assert!(intake.admit((&memory, &load), &records, &mut input), "the rest is received");
            input.resize(input.len() + last_bytes, 0);
            assert!(!intake.admit((&memory, &load), &records, &mut input), "the record waits for memory");
            drop(others);
            assert!(intake.changed().await && intake.admit((&memory, &load), &records, &mut input));
            let record = records.next_record(&mut input).unwrap().unwrap();
            assert!(record.len() == MIB && intake.finish(MIB).is_some());
        }
    }
}
