//! A connection's reservation of memory for the record that it is receiving.

use std::{future::pending, pin::pin, time::Duration};

use bytes::BytesMut;
use forebay_proto::rpc::RecordReader;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    connection_load::ConnectionLoad,
    memory::{Memory, Reservation, UNRESERVED_MAX},
};

/// A record that takes longer to arrive loses its reservation and is received without one. Otherwise clients that vanish
/// within a record would hold up all other writers until they are disconnected.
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
    Waiting(BoxFuture<'static, Reservation>),
    /// The record is reserved until this time.
    Reserved(Reservation, Instant),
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
        if matches!(self, Self::Unreserved)
            && let Some(bytes) = records.size_bound(input).filter(|bytes| *bytes > UNRESERVED_MAX)
        {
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
    pub(super) fn finish(&mut self, bytes: usize) -> Option<Reservation> {
        let Self::Reserved(mut reservation, _) = std::mem::take(self) else { return None };
        reservation.shrink_to(bytes);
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
    mut reservation: Option<Reservation>,
    load: &ConnectionLoad,
    call: impl Future<Output = T>,
) -> T {
    let mut call = pin!(call);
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
