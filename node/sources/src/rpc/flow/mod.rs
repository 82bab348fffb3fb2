//! Flow control for one file server, which all its exports share: one [estimate](Estimate) of the path admits READs,
//! tells the scheduler which replies are prompt, and says what is spare for speculation.
//!
//! * READs beyond the window queue in this node, in arrival order. At an overloaded source every GETATTR would wait behind
//!   them until it times out.
//! * Once the source is busy, read-ahead also waits for the READs that precede it in its file. A sequential reader needs
//!   it no sooner, so no client has to raise its priority, which a peer's client could not.
//! * The source may delay files, as during a recall. Their READs do not count against the others. The first file with a
//!   late READ is taken for delayed. More are only if a probe overtakes them, because all are late at a slow source.

mod estimate;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::Pin,
    time::Duration,
};

use forebay_percore::time::timeout;
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{NEAR, Purpose, SourceLoad},
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use self::estimate::Estimate;
use super::lanes::{Lane, SMALL_READ};

/// In bytes per second. A connection that carries this much may be limited by one core, or as a flow in a cloud's network.
const CONNECTION_RATE: u64 = 300_000_000;
/// READs that begin further before read-ahead are taken for those of another reader.
const REACH: u64 = 8 << 20;
/// The longest wait for a preceding READ. A client with parallel READs may need the later data first.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(2);

/// Data that is asked of the source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// `None` for data that is piggybacked on a lookup.
    pub(crate) file: Option<ObjectId>,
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
    /// It has had no reply since it was found delayed.
    is_delayed: bool,
    in_flight: u64,
    /// The offset and the ticket of each READ that waits or is in flight.
    reads: BTreeSet<(u64, u64)>,
}

/// One READ beyond the window, which tells delayed files from a slow source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Probe {
    #[default]
    Idle,
    /// A READ is late, and nothing has arrived meanwhile.
    Due,
    /// The READ with this ticket is not late yet, and nothing has arrived since it was sent.
    Sent(u64),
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
    /// The number of delayed files, and their bytes in flight. They divide a second window.
    delayed: (u64, u64),
    probe: Probe,
    replies: u64,
}

impl State {
    fn is_delayed(&self, transfer: &Transfer) -> bool {
        self.delayed.0 > 0 && self.files.get(&transfer.file).is_some_and(|reads| reads.is_delayed)
    }

    fn set_delayed(&mut self, file: Option<ObjectId>, is_delayed: bool) {
        if let Some(reads) = self.files.get_mut(&file).filter(|reads| file.is_some() && reads.is_delayed != is_delayed)
        {
            let apply = if is_delayed { u64::saturating_add } else { u64::saturating_sub };
            (reads.is_delayed, self.delayed) =
                (is_delayed, (apply(self.delayed.0, 1), apply(self.delayed.1, reads.in_flight)));
        }
    }

    /// `replies` is their number when this READ began to wait, or was last found late.
    fn on_late(&mut self, (transfer, ticket): (&Transfer, u64), replies: u64) {
        if self.delayed.0 == 0 {
            self.set_delayed(transfer.file, true);
        }
        if replies == self.replies && [Probe::Idle, Probe::Sent(ticket)].contains(&self.probe) {
            self.probe = Probe::Due;
        }
    }

    fn on_data(&mut self, transfer: &Transfer, ticket: u64) {
        if std::mem::take(&mut self.probe) == Probe::Sent(ticket) {
            // The link is free, so the others wait for something else. Those that are not sent yet may too.
            let files: Vec<_> = self.files.keys().copied().collect();
            files.into_iter().for_each(|file| self.set_delayed(file, true));
        }
        self.replies += 1;
        self.set_delayed(transfer.file, false);
    }

    /// The bytes in flight that count against the window.
    fn counted(&self) -> u64 {
        self.in_flight - self.delayed.1
    }

    /// Whether READs are queued because the source cannot deliver more.
    fn is_saturated(&self) -> bool {
        self.queued > 0 && self.estimate.is_growing() == Some(false)
    }

    fn arrive(&mut self, transfer: &Transfer) -> u64 {
        self.next_ticket += 1;
        let file = self.files.entry(transfer.file).or_default();
        file.reads.insert((transfer.offset, self.next_ticket));
        self.next_ticket
    }

    fn count(&mut self, transfer: &Transfer, apply: fn(u64, u64) -> u64) {
        let of_delayed = self.is_delayed(transfer).then_some(&mut self.delayed.1);
        let of_file = self.files.get_mut(&transfer.file).map(|reads| &mut reads.in_flight);
        let demanded = (transfer.purpose == Purpose::Client).then_some(&mut self.demanded);
        for sum in [Some(&mut self.in_flight), of_file, of_delayed, demanded].into_iter().flatten() {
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
        let mut of_delayed = HashMap::new();
        let mut later = Vec::new();
        for (ticket, Waiter { transfer, yields, .. }) in &self.waiting {
            if self.is_delayed(transfer) {
                let bytes = of_delayed.entry(transfer.file).or_insert(self.files[&transfer.file].in_flight);
                admitted.extend((*bytes < window.div_ceil(self.delayed.0)).then_some(*ticket));
                *bytes += transfer.bytes;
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
        if self.probe == Probe::Due && counted >= window {
            // The newest is the least likely to belong to the jobs that hang.
            let is_untried = |file| self.files.get(file).is_some_and(|reads| reads.in_flight == 0 && !reads.is_delayed);
            let mut waiting = self.waiting.iter().rev();
            if let Some((ticket, _)) = waiting.find(|(_, waiter)| is_untried(&waiter.transfer.file)) {
                admitted.push(*ticket);
                self.probe = Probe::Sent(*ticket);
            }
        }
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

    /// Runs a READ once it may be sent. Read-ahead is refused for a delayed file, and while a whole window is queued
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
        let (mut state, transfer) = (self.0.lock(), Transfer { file: None, offset: 0, bytes, purpose });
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

    /// Whether this many connections for transfers may be what limits the rate.
    pub(crate) fn may_outgrow(&self, connections: usize) -> bool {
        let estimate = &self.0.lock().estimate;
        // Socket buffers do not limit the rate to a near server, and each connection takes a reserved port.
        estimate.round_trip() >= NEAR
            || estimate.carries(Duration::from_secs(1)) >= CONNECTION_RATE * connections as u64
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
        let (flow, transfer, ticket) = (self.flow, self.transfer, self.ticket);
        let (departure, (late_after, expiry), mut replies) = {
            let state = flow.0.lock();
            let load = if state.is_delayed(&transfer) { state.in_flight } else { state.counted() };
            (state.estimate.depart(load, Instant::now()), state.estimate.deadlines(), state.replies)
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
            flow.update(|state| state.on_late((&transfer, ticket), std::mem::replace(&mut replies, state.replies)));
        };
        if let Some(bytes) = reply.as_ref().ok().map(delivered).filter(|bytes| *bytes > SMALL_READ) {
            let mut state = flow.0.lock();
            state.on_data(&transfer, ticket);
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
            if state.probe == Probe::Sent(*ticket) {
                state.probe = Probe::Idle;
            }
            let Some(file) = state.files.get_mut(&transfer.file) else { return };
            file.reads.remove(&(transfer.offset, *ticket));
            if file.reads.is_empty() {
                state.set_delayed(transfer.file, false);
                state.files.remove(&transfer.file);
            }
        });
    }
}
