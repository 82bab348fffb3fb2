//! Flow control for one file server, which all its exports share: one [estimate](Estimate) of the path admits READs,
//! tells the scheduler which replies are prompt, and says what is spare for speculation.
//!
//! * READs beyond the window queue in this node, in arrival order. At an overloaded source every GETATTR would wait behind
//!   them until it times out.
//! * Once the source is busy, read-ahead also waits for the READs that precede it in its file. A sequential reader needs
//!   it no sooner, so no client has to raise its priority, which a peer's client could not.
//! * The source may delay one file, as during a recall. One file whose READ is late does not count against the others.
//!   Nor does one of several exports, if two of its files are late.

mod estimate;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::Pin,
    time::Duration,
};

use forebay_vfs::{
    ObjectId, SourceError,
    remote::{Purpose, SourceLoad},
};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use self::estimate::Estimate;
use super::lanes::{Lane, SMALL_READ};

/// READs that begin further before read-ahead are taken for those of another reader.
const REACH: u64 = 8 << 20;
/// The longest wait for a preceding READ. A client with parallel READs may need the later data first.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(2);

/// Data that is asked of the source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// `None` for data that is piggybacked on a lookup.
    pub(crate) file: Option<ObjectId>,
    /// `None` for the only export of its connection.
    pub(crate) export: Option<u64>,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) purpose: Purpose,
}

#[derive(Debug)]
struct Waiter {
    transfer: Transfer,
    /// It waits for its predecessors while the source is busy.
    yields: bool,
    admitted: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct FileReads {
    export: Option<u64>,
    in_flight: u64,
    /// The offset and the ticket of each READ that waits or is in flight.
    reads: BTreeSet<(u64, u64)>,
}

/// What has a late READ, and no reply since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delayed {
    File(ObjectId),
    Export(u64),
}

#[derive(Debug, Default)]
struct State {
    estimate: Estimate,
    /// The bytes in flight, and the part of them that clients wait for.
    in_flight: u64,
    demanded: u64,
    files: HashMap<Option<ObjectId>, FileReads>,
    /// By ticket.
    waiting: BTreeMap<u64, Waiter>,
    /// The bytes that wait only for room in the window, counted up to one window.
    queued: u64,
    next_ticket: u64,
    /// It has a window of its own. Only one is exempt, because all are late when the source is slow.
    delayed: Option<Delayed>,
}

impl State {
    fn is_delayed(&self, transfer: &Transfer) -> bool {
        self.delayed.is_some_and(|delayed| match delayed {
            Delayed::File(file) => transfer.file == Some(file),
            Delayed::Export(export) => transfer.export == Some(export),
        })
    }

    fn in_flight_of(&self, scope: Option<Delayed>) -> u64 {
        match scope {
            None => 0,
            Some(Delayed::File(file)) => self.files.get(&Some(file)).map_or(0, |reads| reads.in_flight),
            Some(Delayed::Export(export)) => {
                self.files.values().filter(|reads| reads.export == Some(export)).map(|reads| reads.in_flight).sum()
            }
        }
    }

    /// Exempts the file or the export of a late READ, if that frees more of the window.
    fn on_late(&mut self, transfer: &Transfer) {
        let is_second_file = matches!(self.delayed, Some(Delayed::File(file)) if Some(file) != transfer.file);
        let export = transfer.export.filter(|_| is_second_file).map(Delayed::Export);
        let scope = export.or(transfer.file.map(Delayed::File));
        if self.in_flight_of(scope) > self.in_flight_of(self.delayed) {
            self.delayed = scope;
        }
    }

    /// The bytes in flight that count against the window.
    fn counted(&self) -> u64 {
        self.in_flight - self.in_flight_of(self.delayed)
    }

    /// Whether READs are queued because the source cannot deliver more.
    fn is_saturated(&self) -> bool {
        self.queued > 0 && self.estimate.is_growing() == Some(false)
    }

    fn arrive(&mut self, transfer: &Transfer) -> u64 {
        self.next_ticket += 1;
        let file = self
            .files
            .entry(transfer.file)
            .or_insert_with(|| FileReads { export: transfer.export, ..FileReads::default() });
        file.reads.insert((transfer.offset, self.next_ticket));
        self.next_ticket
    }

    fn count(&mut self, transfer: &Transfer, apply: fn(u64, u64) -> u64) {
        let of_file = self.files.get_mut(&transfer.file).map(|reads| &mut reads.in_flight);
        let demanded = (transfer.purpose == Purpose::Client).then_some(&mut self.demanded);
        for sum in [Some(&mut self.in_flight), of_file, demanded].into_iter().flatten() {
            *sum = apply(*sum, transfer.bytes);
        }
    }

    fn has_predecessor(&self, Transfer { file, offset, .. }: &Transfer) -> bool {
        let before = (offset.saturating_sub(REACH), 0)..(*offset, 0);
        self.files.get(file).is_some_and(|file| file.reads.range(before).next().is_some())
    }

    /// Starts the waiting READs that may be sent now.
    fn admit_waiting(&mut self) {
        let (window, busy_with) = (self.estimate.window(), self.estimate.busy_with());
        let (mut counted, mut queued, mut admitted) = (self.counted(), 0, Vec::new());
        let mut of_delayed = self.in_flight_of(self.delayed);
        let mut later = Vec::new();
        for (ticket, Waiter { transfer, yields, .. }) in &self.waiting {
            if self.is_delayed(transfer) {
                admitted.extend((of_delayed < window).then_some(*ticket));
                of_delayed += transfer.bytes;
            } else if *yields && self.has_predecessor(transfer) {
                later.push((*ticket, transfer.bytes));
            } else if counted < window {
                admitted.push(*ticket);
                counted += transfer.bytes;
            } else if queued < window {
                queued += transfer.bytes;
            } else {
                break;
            }
        }
        // Read-ahead behind other READs gets the room that the rest leaves.
        for (ticket, bytes) in later {
            if counted + queued + bytes > busy_with {
                break;
            } else if counted < window {
                admitted.push(ticket);
                counted += bytes;
            } else if queued < window {
                queued += bytes;
            }
        }
        self.queued = queued;
        for ticket in admitted {
            let Some(waiter) = self.waiting.remove(&ticket) else { continue };
            self.count(&waiter.transfer, u64::saturating_add);
            // A cancelled READ is about to return its share.
            let _ = waiter.admitted.send(());
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Flow(Mutex<State>);

/// A READ's place in the queue, and then its part of the window. It is released on drop.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    flow: &'a Flow,
    transfer: Transfer,
    ticket: u64,
}

impl Flow {
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock();
        let result = change(&mut state);
        state.admit_waiting();
        result
    }

    /// Runs a READ once it may be sent. Read-ahead is refused for the delayed file, and while a whole window is queued
    /// for a saturated source. `delivered` returns the bytes of data in the reply.
    pub(crate) async fn read<T>(
        &self,
        transfer: Transfer,
        request: Pin<&mut impl Future<Output = Result<T, SourceError>>>,
        delivered: impl FnOnce(&T) -> u64,
    ) -> Result<T, SourceError> {
        if transfer.bytes <= SMALL_READ {
            return request.await;
        }
        let (yields, (admitted, mut is_admitted)) = (transfer.purpose == Purpose::Ahead, oneshot::channel());
        let ticket = self.update(|state| {
            let is_backlogged = state.is_saturated() && state.queued >= state.estimate.window();
            if yields && (is_backlogged || state.is_delayed(&transfer)) {
                return Err(SourceError::Unavailable);
            }
            let ticket = state.arrive(&transfer);
            state.waiting.insert(ticket, Waiter { transfer, yields, admitted });
            Ok(ticket)
        })?;
        let share = Share { flow: self, transfer, ticket };
        if timeout(PREDECESSOR_WAIT, &mut is_admitted).await.is_err() {
            if yields {
                self.update(|state| state.waiting.get_mut(&ticket).map(|waiter| waiter.yields = false));
            }
            is_admitted.await.map_err(|_| SourceError::Unavailable)?;
        }
        share.run(request, delivered).await
    }

    /// Admits data that is piggybacked on a lookup, unless the source is congested. The lookup itself never waits.
    pub(crate) fn try_piggyback(&self, bytes: u64, purpose: Purpose) -> Option<Share<'_>> {
        let (mut state, transfer) = (self.0.lock(), Transfer { file: None, export: None, offset: 0, bytes, purpose });
        let is_free = state.queued == 0 && state.counted() < state.estimate.window();
        (bytes <= SMALL_READ || is_free || state.estimate.is_growing() == Some(true)).then(|| {
            let ticket = state.arrive(&transfer);
            state.count(&transfer, u64::saturating_add);
            Share { flow: self, transfer, ticket }
        })
    }

    /// Records the reply to any call, and returns whether it was prompt. `lookup` is the time that a small lookup has
    /// taken with its wait for a slot.
    pub(crate) fn on_reply(
        &self,
        (lane, latency): (Lane, Duration),
        has_queue: bool,
        lookup: Option<Duration>,
    ) -> bool {
        let (estimate, now) = (&mut self.0.lock().estimate, Instant::now());
        let is_prompt = estimate.on_reply(lane, latency, has_queue, now);
        lookup.into_iter().for_each(|latency| estimate.on_lookup(latency, now));
        is_prompt
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.0.lock().estimate.round_trip()
    }

    pub(crate) fn load(&self) -> SourceLoad {
        let state = self.0.lock();
        let (estimate, round_trip) = (&state.estimate, state.estimate.round_trip());
        let mut load = SourceLoad::new(round_trip, state.is_saturated() || estimate.are_lookups_slow(Instant::now()));
        load.spare = estimate.carries(round_trip).saturating_sub(state.demanded + state.queued);
        load
    }
}

impl Share<'_> {
    /// Runs the request, and lets the estimate learn from it.
    pub(crate) async fn run<T>(
        self,
        mut request: Pin<&mut impl Future<Output = Result<T, SourceError>>>,
        delivered: impl FnOnce(&T) -> u64,
    ) -> Result<T, SourceError> {
        let (flow, transfer) = (self.flow, self.transfer);
        let (departure, (late_after, expiry)) = {
            let state = flow.0.lock();
            let load = if state.is_delayed(&transfer) { state.in_flight } else { state.counted() };
            (state.estimate.depart(load, Instant::now()), state.estimate.deadlines())
        };
        let mut share = Some(self);
        let reply = loop {
            let left = expiry.saturating_sub(departure.at.elapsed());
            if left.is_zero() {
                share.take();
                break request.await;
            }
            if let Ok(reply) = timeout(late_after.min(left), &mut request).await {
                break reply;
            }
            flow.update(|state| state.on_late(&transfer));
        };
        if let Some(bytes) = reply.as_ref().ok().map(delivered).filter(|bytes| *bytes > SMALL_READ) {
            let mut state = flow.0.lock();
            state.delayed = state.delayed.filter(|_| !state.is_delayed(&transfer));
            state.estimate.on_read(bytes, departure, Instant::now());
        }
        reply
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let Self { flow, transfer, ticket } = self;
        flow.update(|state| {
            if state.waiting.remove(ticket).is_none() {
                state.count(transfer, u64::saturating_sub);
            }
            let Some(file) = state.files.get_mut(&transfer.file) else { return };
            file.reads.remove(&(transfer.offset, *ticket));
            if file.reads.is_empty() {
                state.files.remove(&transfer.file);
                state.delayed = state.delayed.filter(|delayed| match delayed {
                    Delayed::File(file) => transfer.file != Some(*file),
                    Delayed::Export(export) => state.files.values().any(|reads| reads.export == Some(*export)),
                });
            }
        });
    }
}
