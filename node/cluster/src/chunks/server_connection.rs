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
        Data, Fetch, FrameError, IN_FLIGHT_MAX, PayloadLength, PeerOp, Priority, Refusal, Reply, ReplyBody, Request,
        Want, frame, take_head,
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
    handshake::Established,
    metrics::Refused,
    provider::{Caller, Provided, Shared},
    stream::{Step, Wire},
};

/// Maximum frames queued for sending: one for each request in flight, and as many again for ping replies.
const FRAMES_MAX: usize = IN_FLIGHT_MAX * 2;
/// Progress checks per stall timeout.
const STALL_CHECKS: u32 = 4;

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("more than {IN_FLIGHT_MAX} requests in flight")]
    TooMany,
    #[error("duplicate request ID {0}")]
    DuplicateId(u64),
    #[error("the peer stopped reading replies or stalled within a frame")]
    Stalled,
}

impl ConnectionError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            // TLS reports `InvalidData` for a record that fails authentication: it was modified or replayed in transit.
            Self::Io(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Protocol),
            Self::Frame(_) | Self::TooMany | Self::DuplicateId(_) => Some(Refused::Protocol),
            Self::Stalled => Some(Refused::Stalled),
        }
    }
}

/// A finished fetch: its request ID, the bytes reserved for it, and its result (`None` if cancelled).
struct Finished {
    id: u64,
    reserved: usize,
    provided: Option<Provided>,
}

/// How to fill a chunk from the source, and the trace context of the client call that needs it.
struct Fill {
    encoded: Bytes,
    call: u64,
    trace: Bytes,
}

/// A request that has not started.
struct QueuedRequest {
    id: u64,
    epoch: RingEpoch,
    fetch: Fetch,
    /// How to fill the chunk on a miss.
    fill: Option<Fill>,
}

pub(super) struct ServerConnection<'a> {
    shared: &'a Shared,
    peer: NodeId,
    wire: Wire,
    /// One queue for each priority.
    queued: [VecDeque<QueuedRequest>; 3],
    running: FuturesUnordered<BoxFuture<'a, Finished>>,
    running_bytes: usize,
    /// IDs of requests whose fill from the source has started. Each results in one `Coming` notice.
    fill_started: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
    /// Unanswered requests. Those that run have an abort handle and their part of `running_bytes`.
    in_flight: HashMap<u64, Option<(AbortHandle, usize)>>,
    /// This connection's share of `Shared::held_bytes`.
    held_bytes: usize,
    last_progress: Instant,
    draining: bool,
}

impl<'a> ServerConnection<'a> {
    pub(super) fn new(shared: &'a Shared, established: Established) -> Self {
        Self {
            shared,
            peer: established.hello.from,
            wire: established.wire,
            queued: Default::default(),
            running: FuturesUnordered::new(),
            running_bytes: 0,
            fill_started: mpsc::unbounded_channel(),
            in_flight: HashMap::new(),
            held_bytes: 0,
            last_progress: Instant::now(),
            draining: false,
        }
    }

    /// Serves requests until the peer disconnects or violates the protocol, or until `drain` is cancelled and all
    /// replies are sent.
    pub(super) async fn run(mut self, drain: &CancellationToken) -> Result<(), ConnectionError> {
        let period = self.shared.options.stall / STALL_CHECKS;
        let mut stall_checks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        loop {
            self.read_requests()?;
            self.start_queued().await;
            self.account();
            if self.draining && self.in_flight.is_empty() && self.wire.is_sent() {
                self.wire.finish().await;
                return Ok(());
            }
            let receive = self.has_reply_capacity();
            tokio::select! {
                step = self.wire.step(receive, None) => match step? {
                    Step::End => return Ok(()),
                    Step::Sent | Step::Received { .. } => self.last_progress = Instant::now(),
                },
                Some(done) = self.running.next(), if !self.running.is_empty() => self.finish(done),
                // At most one for each request in flight.
                Some(id) = self.fill_started.1.recv() => self.on_fill_started(id),
                () = drain.cancelled(), if !self.draining => self.refuse_queued(),
                _ = stall_checks.tick() => self.check_stall()?,
            }
        }
    }

    fn has_reply_capacity(&self) -> bool {
        self.wire.output_bytes() < self.shared.options.connection_bytes / 2 && self.wire.output_frames() < FRAMES_MAX
    }

    /// Parses the buffered requests, pausing while too many replies are unsent.
    fn read_requests(&mut self) -> Result<(), ConnectionError> {
        while self.has_reply_capacity() {
            let Some(request) = take_head::<Request>(&mut self.wire.input)? else { return Ok(()) };
            let Request { id, epoch, op } = request;
            match op {
                PeerOp::Fetch(fetch) => self.enqueue(QueuedRequest { id, epoch, fetch, fill: None })?,
                PeerOp::Want(Want { fetch, how: encoded, call, trace }) => {
                    let fill = Fill { encoded: encoded.into_bytes(), call, trace: trace.into_bytes() };
                    self.enqueue(QueuedRequest { id, epoch, fetch, fill: Some(fill) })?;
                }
                PeerOp::Cancel => self.cancel(id),
                PeerOp::Ping => {
                    let epoch = self.shared.provider.epoch();
                    self.wire.push(frame(&Reply { id, answer: ReplyBody::Pong(epoch) }));
                }
            }
        }
        Ok(())
    }

    fn enqueue(&mut self, request: QueuedRequest) -> Result<(), ConnectionError> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return Err(ConnectionError::TooMany);
        }
        if self.in_flight.insert(request.id, None).is_some() {
            return Err(ConnectionError::DuplicateId(request.id));
        }
        if self.draining {
            self.send_result(request.id, Some(Provided::Refused(Refusal::Draining)));
        } else {
            self.queued[queue_index(request.fetch.priority)].push_back(request);
        }
        Ok(())
    }

    fn cancel(&mut self, id: u64) {
        match self.in_flight.get(&id) {
            Some(Some((running, _))) => running.abort(),
            Some(None) => {
                self.queued.iter_mut().for_each(|queued| queued.retain(|request| request.id != id));
                self.send_result(id, None);
            }
            // The reply is already queued or sent.
            None => {}
        }
    }

    /// Starts waiting requests up to the connection's byte limit. A fetch that is ready on its first poll is answered
    /// at once.
    async fn start_queued(&mut self) {
        loop {
            let held = self.running_bytes + self.wire.output_bytes();
            if held >= self.shared.options.connection_bytes {
                return;
            }
            let Some(request) = self.queued.iter_mut().find_map(VecDeque::pop_front) else { return };
            let current = self.shared.provider.epoch();
            if request.epoch < current {
                self.shared.metrics.served.stale.increment(1);
                self.reply(request.id, ReplyBody::Stale(current));
                continue;
            }
            let reserved = request.fetch.range.length();
            if self.shared.held_bytes().saturating_sub(self.held_bytes) + held + reserved
                > self.shared.options.all_bytes
            {
                self.send_result(request.id, Some(Provided::Busy));
                continue;
            }
            self.start(request, reserved).await;
        }
    }

    async fn start(&mut self, request: QueuedRequest, reserved: usize) {
        let QueuedRequest { id, epoch, fetch, fill } = request;
        let caller = Caller { node: self.peer, epoch };
        let (handle, registration) = AbortHandle::new_pair();
        let provider = &self.shared.provider;
        let fetching = match fill {
            None => provider.fetch(caller, fetch),
            Some(Fill { encoded, call, trace }) => {
                let fill_started = self.fill_started.0.clone();
                let notify = move || {
                    // The connection may have closed.
                    let _ = fill_started.send(id);
                };
                let fetch_or_fill = provider.want(caller, fetch, encoded, Box::new(notify));
                Box::pin(trace::server_span("answer node", self.peer.0, (call, &trace), fetch_or_fill))
            }
        };
        let fetching = Abortable::new(fetching, registration);
        let mut running: BoxFuture<'a, Finished> =
            Box::pin(async move { Finished { id, reserved, provided: fetching.await.ok() } });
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
    fn on_fill_started(&mut self, id: u64) {
        if let Some(Some((_, reserved))) = self.in_flight.get_mut(&id) {
            self.running_bytes -= std::mem::take(reserved);
            self.wire.push(frame(&Reply { id, answer: ReplyBody::Coming }));
        }
    }

    fn finish(&mut self, done: Finished) {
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
        self.send_result(done.id, provided);
    }

    /// Queues the reply to a request. `None` means that it was cancelled.
    fn send_result(&mut self, id: u64, provided: Option<Provided>) {
        let served = &self.shared.metrics.served;
        let (counter, answer) = match provided {
            Some(Provided::Data { bytes, eof }) => {
                let length =
                    PayloadLength::new(bytes.len()).expect("the payload is no longer than the bounded request");
                self.reply(id, ReplyBody::Data(Data { length, eof }));
                self.shared.metrics.served_bytes.increment(bytes.len() as u64);
                self.wire.push(bytes);
                return served.data.increment(1);
            }
            Some(Provided::Miss) => (&served.miss, ReplyBody::Miss),
            Some(Provided::Busy) => (&served.busy, ReplyBody::Busy),
            Some(Provided::Stale(epoch)) => (&served.stale, ReplyBody::Stale(epoch)),
            Some(Provided::Refused(refusal)) => (&served.refused, ReplyBody::Refused(refusal)),
            None => (&served.cancelled, ReplyBody::Cancelled),
        };
        counter.increment(1);
        self.reply(id, answer);
    }

    fn reply(&mut self, id: u64, answer: ReplyBody) {
        self.in_flight.remove(&id);
        if self.wire.is_sent() {
            // Restart the stall timer: until now the peer had nothing to read.
            self.last_progress = Instant::now();
        }
        self.wire.push(frame(&Reply { id, answer }));
    }

    /// Starts draining, and refuses the requests that have not started. Later ones are refused on arrival.
    fn refuse_queued(&mut self) {
        self.draining = true;
        let queued: Vec<_> = self.queued.iter_mut().flat_map(std::mem::take).collect();
        for request in queued {
            self.send_result(request.id, Some(Provided::Refused(Refusal::Draining)));
        }
    }

    fn check_stall(&mut self) -> Result<(), ConnectionError> {
        // If there is nothing to send, unparsed input can only be an incomplete frame.
        let is_mid_transfer = !self.wire.is_sent() || !self.wire.input.is_empty();
        if is_mid_transfer && self.last_progress.elapsed() > self.shared.options.stall {
            return Err(ConnectionError::Stalled);
        }
        Ok(())
    }

    fn account(&mut self) {
        let bytes = self.running_bytes + self.wire.output_bytes();
        self.shared.update_held(self.held_bytes, bytes);
        self.held_bytes = bytes;
    }
}

impl Drop for ServerConnection<'_> {
    fn drop(&mut self) {
        self.shared.update_held(self.held_bytes, 0);
    }
}

fn queue_index(priority: Priority) -> usize {
    match priority {
        Priority::Reader => 0,
        Priority::ReadAhead => 1,
        Priority::Background => 2,
    }
}
