//! The server side of one chunk connection: handles each request from its arrival to the last byte of its reply.
//!
//! Invariants:
//!
//! * Every request gets exactly one final reply, even if it is cancelled or refused.
//! * No fetch starts while running fetches and unsent replies amount to
//!   [`super::server::PeerServerOptions::connection_bytes`] or more. No request is read while unsent replies amount to
//!   half of that, or to [`FRAMES_MAX`] frames.
//! * Requests start in order of priority: client reads, then read-ahead, then background transfers.

use std::{
    collections::{HashMap, VecDeque},
    future::{Future, poll_fn},
    io,
    pin::Pin,
    task::Poll,
    time::Instant,
};

use bytes::Bytes;
use forebay_proto::cluster::{
    NodeId, RingEpoch,
    frame::{
        Answer, Data, Fetch, FrameError, IN_FLIGHT_MAX, PayloadLength, PeerOp, Priority, Refusal, Reply, Request, Want,
        frame, take_head,
    },
};
use forebay_telemetry::trace;
use futures_util::{
    StreamExt,
    future::{AbortHandle, Abortable, BoxFuture},
    stream::FuturesUnordered,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{
    greet::Greeted,
    metrics::Refused,
    provider::{Caller, Provided, Shared},
    stream::{Step, Wire},
};

/// Maximum frames queued for sending: one for each request in flight, and as many again for ping replies.
const FRAMES_MAX: usize = IN_FLIGHT_MAX * 2;
/// Progress checks per stall timeout.
const WATCHES: u32 = 4;

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServingError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("more than {IN_FLIGHT_MAX} requests in flight")]
    TooMany,
    #[error("duplicate request ID {0}")]
    Twice(u64),
    #[error("the peer stopped reading replies or stalled within a frame")]
    Stalled,
}

impl ServingError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            // TLS reports `InvalidData` for a record that fails authentication: it was modified or replayed in transit.
            Self::Io(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Protocol),
            Self::Frame(_) | Self::TooMany | Self::Twice(_) => Some(Refused::Protocol),
            Self::Stalled => Some(Refused::Stalled),
        }
    }
}

/// A finished fetch: its request ID, the bytes reserved for it, and its result (`None` if cancelled).
struct Done {
    id: u64,
    reserved: usize,
    provided: Option<Provided>,
}

/// How to fill a chunk from the source, and the trace context of the client call that needs it.
struct How {
    told: Bytes,
    call: u64,
    trace: Bytes,
}

/// A request that has not started.
struct Waiting {
    id: u64,
    epoch: RingEpoch,
    fetch: Fetch,
    /// How to fill the chunk on a miss.
    how: Option<How>,
}

pub(super) struct Serving<'a> {
    shared: &'a Shared,
    peer: NodeId,
    wire: Wire,
    /// One queue for each priority.
    waiting: [VecDeque<Waiting>; 3],
    running: FuturesUnordered<BoxFuture<'a, Done>>,
    running_bytes: usize,
    /// IDs of requests whose fill from the source has started. Each results in one `Coming` notice.
    coming: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
    /// Unanswered requests. Those that run have an abort handle and their part of `running_bytes`.
    in_flight: HashMap<u64, Option<(AbortHandle, usize)>>,
    /// This connection's share of `Shared::held`.
    held: usize,
    moved: Instant,
    draining: bool,
}

impl<'a> Serving<'a> {
    pub(super) fn new(shared: &'a Shared, greeted: Greeted) -> Self {
        Self {
            shared,
            peer: greeted.hello.from,
            wire: greeted.wire,
            waiting: Default::default(),
            running: FuturesUnordered::new(),
            running_bytes: 0,
            coming: mpsc::unbounded_channel(),
            in_flight: HashMap::new(),
            held: 0,
            moved: Instant::now(),
            draining: false,
        }
    }

    /// Serves requests until the peer disconnects or violates the protocol, or until `drain` is cancelled and all
    /// replies are sent.
    pub(super) async fn run(mut self, drain: &CancellationToken) -> Result<(), ServingError> {
        let every = self.shared.options.stall / WATCHES;
        let mut watch = tokio::time::interval_at(tokio::time::Instant::now() + every, every);
        loop {
            self.requests()?;
            self.begin().await;
            self.account();
            if self.draining && self.in_flight.is_empty() && self.wire.is_sent() {
                self.wire.finish().await;
                return Ok(());
            }
            let receive = !self.draining && self.takes_replies();
            tokio::select! {
                step = self.wire.step(receive, None) => match step? {
                    Step::End => return Ok(()),
                    Step::Sent | Step::Received { .. } => self.moved = Instant::now(),
                },
                Some(done) = self.running.next(), if !self.running.is_empty() => self.finish(done),
                // At most one for each request in flight.
                Some(id) = self.coming.1.recv() => self.comes(id),
                () = drain.cancelled(), if !self.draining => self.refuse_waiting(),
                _ = watch.tick() => self.watch()?,
            }
        }
    }

    fn takes_replies(&self) -> bool {
        self.wire.output_bytes() < self.shared.options.connection_bytes / 2 && self.wire.output_frames() < FRAMES_MAX
    }

    /// Parses the buffered requests, pausing while too many replies are unsent.
    fn requests(&mut self) -> Result<(), ServingError> {
        while !self.draining && self.takes_replies() {
            let Some(request) = take_head::<Request>(&mut self.wire.input)? else { return Ok(()) };
            let Request { id, epoch, op } = request;
            match op {
                PeerOp::Fetch(fetch) => self.arrive(Waiting { id, epoch, fetch, how: None })?,
                PeerOp::Want(Want { fetch, how, call, trace }) => {
                    let how = How { told: how.into_bytes(), call, trace: trace.into_bytes() };
                    self.arrive(Waiting { id, epoch, fetch, how: Some(how) })?;
                }
                PeerOp::Cancel => self.cancel(id),
                PeerOp::Ping => {
                    let epoch = self.shared.provider.epoch();
                    self.wire.push(frame(&Reply { id, answer: Answer::Pong(epoch) }));
                }
            }
        }
        Ok(())
    }

    fn arrive(&mut self, request: Waiting) -> Result<(), ServingError> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return Err(ServingError::TooMany);
        }
        if self.in_flight.insert(request.id, None).is_some() {
            return Err(ServingError::Twice(request.id));
        }
        self.waiting[place(request.fetch.priority)].push_back(request);
        Ok(())
    }

    fn cancel(&mut self, id: u64) {
        match self.in_flight.get(&id) {
            Some(Some((running, _))) => running.abort(),
            Some(None) => {
                self.waiting.iter_mut().for_each(|waiting| waiting.retain(|request| request.id != id));
                self.answer(id, None);
            }
            // The reply is already queued or sent.
            None => {}
        }
    }

    /// Starts waiting requests up to the connection's byte limit. A fetch that is ready on its first poll is answered
    /// at once.
    async fn begin(&mut self) {
        loop {
            let held = self.running_bytes + self.wire.output_bytes();
            if held >= self.shared.options.connection_bytes {
                return;
            }
            let Some(request) = self.waiting.iter_mut().find_map(VecDeque::pop_front) else { return };
            let now = self.shared.provider.epoch();
            if request.epoch < now {
                self.shared.metrics.served.stale.increment(1);
                self.reply(request.id, Answer::Stale(now));
                continue;
            }
            let reserved = request.fetch.range.length();
            if self.shared.held().saturating_sub(self.held) + held + reserved > self.shared.options.all_bytes {
                self.answer(request.id, Some(Provided::Busy));
                continue;
            }
            self.ask(request, reserved).await;
        }
    }

    async fn ask(&mut self, request: Waiting, reserved: usize) {
        let Waiting { id, epoch, fetch, how } = request;
        let caller = Caller { node: self.peer, epoch };
        let (handle, registration) = AbortHandle::new_pair();
        let provider = &self.shared.provider;
        let fetching = match how {
            None => provider.fetch(caller, fetch),
            Some(How { told, call, trace }) => {
                let coming = self.coming.0.clone();
                let tell = move || {
                    // The connection may have closed.
                    let _ = coming.send(id);
                };
                let getting = provider.want(caller, fetch, told, Box::new(tell));
                Box::pin(trace::answering("answer node", self.peer.0, (call, &trace), getting))
            }
        };
        let fetching = Abortable::new(fetching, registration);
        let mut running: BoxFuture<'a, Done> =
            Box::pin(async move { Done { id, reserved, provided: fetching.await.ok() } });
        self.running_bytes += reserved;
        match poll_fn(|context| Poll::Ready(Pin::new(&mut running).poll(context))).await {
            Poll::Ready(done) => self.finish(done),
            Poll::Pending => {
                self.in_flight.insert(id, Some((handle, reserved)));
                self.running.push(running);
            }
        }
    }

    /// Notifies the caller that the chunk is being filled from the source, unless the reply has been sent. The
    /// request's reservation is released, so that cache hits do not wait behind a slow source. The provider bounds its
    /// own fills.
    fn comes(&mut self, id: u64) {
        if let Some(Some((_, reserved))) = self.in_flight.get_mut(&id) {
            self.running_bytes -= std::mem::take(reserved);
            self.wire.push(frame(&Reply { id, answer: Answer::Coming }));
        }
    }

    fn finish(&mut self, done: Done) {
        self.running_bytes -= match self.in_flight.get(&done.id) {
            Some(Some((_, reserved))) => *reserved,
            _ => done.reserved,
        };
        let provided = match done.provided {
            Some(Provided::Data { bytes, eof })
                if bytes.len() > done.reserved || (bytes.len() < done.reserved && !eof) =>
            {
                tracing::error!(
                    bytes = bytes.len(),
                    wanted = done.reserved,
                    "chunk length does not match the request; this is a bug"
                );
                Some(Provided::Refused(Refusal::Failed))
            }
            provided => provided,
        };
        self.answer(done.id, provided);
    }

    /// Queues the reply to a request. `None` means that it was cancelled.
    fn answer(&mut self, id: u64, provided: Option<Provided>) {
        let served = &self.shared.metrics.served;
        let (counter, answer) = match provided {
            Some(Provided::Data { bytes, eof }) => {
                let length =
                    PayloadLength::new(bytes.len()).expect("the payload is no longer than the bounded request");
                self.reply(id, Answer::Data(Data { length, eof }));
                self.shared.metrics.served_bytes.increment(bytes.len() as u64);
                self.wire.push(bytes);
                return served.data.increment(1);
            }
            Some(Provided::Miss) => (&served.miss, Answer::Miss),
            Some(Provided::Busy) => (&served.busy, Answer::Busy),
            Some(Provided::Stale(epoch)) => (&served.stale, Answer::Stale(epoch)),
            Some(Provided::Refused(refusal)) => (&served.refused, Answer::Refused(refusal)),
            None => (&served.cancelled, Answer::Cancelled),
        };
        counter.increment(1);
        self.reply(id, answer);
    }

    fn reply(&mut self, id: u64, answer: Answer) {
        self.in_flight.remove(&id);
        if self.wire.is_sent() {
            // Restart the stall timer: until now the peer had nothing to read.
            self.moved = Instant::now();
        }
        self.wire.push(frame(&Reply { id, answer }));
    }

    /// Starts draining, and refuses the requests that have not started.
    fn refuse_waiting(&mut self) {
        self.draining = true;
        let waiting: Vec<_> = self.waiting.iter_mut().flat_map(std::mem::take).collect();
        for request in waiting {
            self.answer(request.id, Some(Provided::Refused(Refusal::Draining)));
        }
    }

    fn watch(&mut self) -> Result<(), ServingError> {
        // If there is nothing to send, unparsed input can only be an incomplete frame.
        let half_done = !self.wire.is_sent() || !self.wire.input.is_empty();
        if half_done && self.moved.elapsed() > self.shared.options.stall {
            return Err(ServingError::Stalled);
        }
        Ok(())
    }

    fn account(&mut self) {
        let now = self.running_bytes + self.wire.output_bytes();
        self.shared.hold(self.held, now);
        self.held = now;
    }
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        self.shared.hold(self.held, 0);
    }
}

fn place(priority: Priority) -> usize {
    match priority {
        Priority::Reader => 0,
        Priority::ReadAhead => 1,
        Priority::Background => 2,
    }
}
