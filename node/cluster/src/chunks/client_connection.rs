//! The client side of an established chunk connection: sends requests and matches replies to them.
//!
//! Payload memory is allocated only for requests that a caller still waits for. An unsolicited reply, a reply of the
//! wrong length or an unanswered ping closes the connection.

use std::{
    collections::HashMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_proto::cluster::frame::{Data, FrameError, Payload, PeerOp, Reply, ReplyBody, Request, frame, take_head};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    handshake::Established,
    link::{Link, PartRequest, QueuedRequest, ReplySender, Work},
    metrics::Refused,
    shared::{Fetched, PeerError, PeerShared},
    stream::{ReceiveBuffer, Step, Wire},
};
use crate::chunks::buffers;

/// The request ID of pings. Other IDs count up from 1 and never reach it.
const PING_ID: u64 = u64::MAX;
/// An idle connection waits this many times longer before it is pinged.
const IDLE_FACTOR: u32 = 10;
/// Liveness checks per `ping_after` interval.
const CHECKS_PER_PING: u32 = 2;
/// Longest interval between liveness checks, which also update the peer's gauges.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Requests after which a connection is replaced, because kernel TLS at either end never updates its keys. A whole
/// chunk takes 64 TLS records.
const REQUESTS_MAX: u64 = forebay_ktls::RECORDS_MAX / 256;

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("closed by the peer")]
    Closed,
    #[error("the peer is unresponsive")]
    Unresponsive,
    #[error("reply to unknown request {0}")]
    UnknownRequest(u64),
    #[error("reply has {0} bytes, expected {1}")]
    WrongLength(usize, usize),
}

impl ClientError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            Self::Io(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Protocol),
            Self::Closed => None,
            Self::Unresponsive => Some(Refused::Stalled),
            Self::Frame(_) | Self::UnknownRequest(_) | Self::WrongLength(..) => Some(Refused::Protocol),
        }
    }
}

/// A request in flight.
struct InFlight {
    /// The reply channel; `None` once the request is cancelled.
    reply: Option<ReplySender>,
    length: usize,
    queued_at: Instant,
    /// Notifies the caller that the peer is filling the chunk from the source; `None` once used.
    fill_started: Option<oneshot::Sender<()>>,
    /// Whether the latency is sampled. A fill from the source says nothing about the peer's speed.
    is_measured: bool,
    _slot: OwnedSemaphorePermit,
}

/// A reply whose payload is arriving.
struct PartialReply {
    in_flight: InFlight,
    payload: Payload,
    eof: bool,
}

pub(super) struct ClientConnection {
    shared: Arc<PeerShared>,
    link: Arc<Link>,
    wire: Wire,
    in_flight: HashMap<u64, InFlight>,
    partial: Option<PartialReply>,
    last_received: Instant,
    pinged_at: Option<Instant>,
    checked_at: Instant,
    last_request: Instant,
    requests: u64,
}

impl ClientConnection {
    pub(super) fn new(shared: Arc<PeerShared>, link: Arc<Link>, established: Established) -> Self {
        let (in_flight, now) = (HashMap::new(), Instant::now());
        let Established { wire, .. } = established;
        Self {
            shared,
            link,
            wire,
            in_flight,
            partial: None,
            last_received: now,
            pinged_at: None,
            checked_at: now,
            last_request: now,
            requests: 0,
        }
    }

    /// Whether the connection has reached [`REQUESTS_MAX`] and accepts no more requests.
    pub(super) fn is_exhausted(&self) -> bool {
        self.requests >= REQUESTS_MAX
    }

    /// Takes the link down if it has had no request for `time`. Returns whether it did.
    pub(super) fn retire_after(&self, time: Duration) -> bool {
        self.in_flight.is_empty() && self.last_request.elapsed() >= time && self.link.retire_if_unused()
    }

    /// Whether no caller is waiting for a reply.
    pub(super) fn is_idle(&self) -> bool {
        let is_cancelled = |request: &InFlight| request.reply.as_ref().is_none_or(ReplySender::is_closed);
        self.partial.is_none() && self.in_flight.values().all(is_cancelled)
    }

    /// Drives the connection until `is_done` holds, the connection is lost, or the peer is closed. Calls
    /// `update_gauges` after each liveness check.
    pub(super) async fn run(
        &mut self,
        is_done: impl Fn(&Self) -> bool,
        update_gauges: impl Fn(),
    ) -> Result<(), ClientError> {
        let period =
            (self.shared.options.ping_after / CHECKS_PER_PING).clamp(Duration::from_millis(1), CHECK_INTERVAL_MAX);
        let mut checks = tokio::time::interval(period);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.read_replies()?;
            if is_done(self) {
                return Ok(());
            }
            let accepts_requests = !self.is_exhausted();
            let payload = self.partial.as_mut().map(|partial| &mut partial.payload);
            tokio::select! {
                step = self.wire.step(true, payload) => match step? {
                    Step::End => return Err(ClientError::Closed),
                    Step::Sent => {}
                    Step::Received { bytes, into } => self.on_received(bytes, into),
                },
                () = self.link.wait_for_work(), if accepts_requests => self.send(),
                _ = checks.tick() => {
                    self.check_peer()?;
                    update_gauges();
                }
                () = self.shared.closed.cancelled() => return Ok(()),
            }
        }
    }

    /// Sends the queued requests and cancellations.
    fn send(&mut self) {
        let Work { unsent, cancelled } = self.link.take();
        for QueuedRequest { id, epoch, part: PartRequest { fetch, fill }, reply, slot, queued_at } in unsent {
            if reply.is_closed() {
                continue;
            }
            if self.in_flight.is_empty() && self.partial.is_none() {
                // The connection was idle, so the time since the last reply says nothing about the peer.
                self.last_received = Instant::now();
            }
            let (op, fill_started) = match fill {
                Some((want, fill_started)) => (PeerOp::Want(want), Some(fill_started)),
                _ => (PeerOp::Fetch(fetch), None),
            };
            self.wire.push(frame(&Request { id, epoch, op }));
            self.requests += 1;
            self.last_request = queued_at;
            let (length, reply) = (fetch.range.length(), Some(reply));
            self.in_flight
                .insert(id, InFlight { reply, length, queued_at, fill_started, is_measured: true, _slot: slot });
        }
        for id in cancelled {
            let Some(request) = self.in_flight.get_mut(&id) else { continue };
            request.reply = None;
            // Record the elapsed time as a lower bound, so that a peer whose requests are always cancelled counts as
            // slow.
            if request.is_measured {
                self.shared.latency.record(request.queued_at.elapsed());
            }
            self.wire.push(frame(&Request { id, epoch: self.shared.epoch(), op: PeerOp::Cancel }));
        }
    }

    fn on_received(&mut self, bytes: usize, into: ReceiveBuffer) {
        self.last_received = Instant::now();
        if let Some(partial) = self.partial.as_mut().filter(|_| into == ReceiveBuffer::Payload) {
            partial.payload.filled(bytes);
        }
    }

    /// Processes the replies in the input buffer.
    fn read_replies(&mut self) -> Result<(), ClientError> {
        loop {
            if let Some(mut partial) = self.partial.take() {
                if !partial.payload.take(&mut self.wire.input) {
                    self.partial = Some(partial);
                    return Ok(());
                }
                self.complete(partial);
            }
            let Some(Reply { id, answer }) = take_head(&mut self.wire.input)? else { return Ok(()) };
            if id == PING_ID {
                self.on_pong(&answer)?;
                continue;
            }
            if answer == ReplyBody::Coming {
                let request = self.in_flight.get_mut(&id).ok_or(ClientError::UnknownRequest(id))?;
                let fill_started = request.fill_started.take().ok_or(ClientError::UnknownRequest(id))?;
                request.is_measured = false;
                // The caller may have stopped waiting.
                let _ = fill_started.send(());
                continue;
            }
            let request = self.in_flight.remove(&id).ok_or(ClientError::UnknownRequest(id))?;
            let result = match answer {
                ReplyBody::Data(Data { length, eof }) => {
                    // A short reply is valid only at the end of the file.
                    if length.bytes() > request.length || (length.bytes() < request.length && !eof) {
                        return Err(ClientError::WrongLength(length.bytes(), request.length));
                    }
                    let is_wanted = request.reply.as_ref().is_some_and(|reply| !reply.is_closed());
                    let buffer = || buffers::take(length.bytes());
                    let payload =
                        if is_wanted { Payload::receive_into(buffer(), length) } else { Payload::skip(length) };
                    self.partial = Some(PartialReply { in_flight: request, payload, eof });
                    continue;
                }
                ReplyBody::Miss => Ok(Fetched::Miss),
                ReplyBody::Busy => Ok(Fetched::Busy),
                ReplyBody::Refused(refusal) => Ok(Fetched::Refused(refusal)),
                ReplyBody::Stale(epoch) => {
                    self.shared.observe_epoch(epoch);
                    Ok(Fetched::Stale(epoch))
                }
                // A caller sees this only if the peer cancelled the request itself.
                ReplyBody::Cancelled => Err(PeerError::Lost),
                ReplyBody::Pong(_) | ReplyBody::Coming => return Err(ClientError::UnknownRequest(id)),
            };
            if let Some(sender) = request.reply {
                // The caller may have stopped waiting.
                let _ = sender.send(result);
            }
        }
    }

    fn complete(&mut self, partial: PartialReply) {
        let PartialReply { in_flight: request, payload, eof } = partial;
        if let (Some(reply), Some(buffer)) = (request.reply, payload.into_buffer()) {
            let bytes = buffers::freeze(buffer);
            let elapsed = request.queued_at.elapsed();
            if request.is_measured {
                self.shared.latency.record(elapsed);
            }
            self.shared.metrics.fetch.record(elapsed);
            // The caller may have stopped waiting.
            let _ = reply.send(Ok(Fetched::Data { bytes, eof }));
        }
    }

    fn on_pong(&mut self, answer: &ReplyBody) -> Result<(), ClientError> {
        match (answer, self.pinged_at.take()) {
            (ReplyBody::Pong(epoch), Some(_)) => {
                self.shared.observe_epoch(*epoch);
                Ok(())
            }
            _ => Err(ClientError::UnknownRequest(PING_ID)),
        }
    }

    /// Pings a quiet peer, and fails if a pinged peer stays silent for `dead_after`. Any received data resets the
    /// timer.
    fn check_peer(&mut self) -> Result<(), ClientError> {
        let options = &self.shared.options;
        if std::mem::replace(&mut self.checked_at, Instant::now()).elapsed() > options.ping_after * 2 {
            // This task was itself delayed and may have unread input. Do not count that time against the peer.
            self.last_received = self.checked_at;
        }
        if let Some(pinged_at) = self.pinged_at {
            let silence = self.last_received.max(pinged_at).elapsed();
            return if silence > options.dead_after { Err(ClientError::Unresponsive) } else { Ok(()) };
        }
        let idle = self.in_flight.is_empty() && self.partial.is_none();
        let after = if idle { options.ping_after * IDLE_FACTOR } else { options.ping_after };
        if self.last_received.elapsed() >= after {
            self.wire.push(frame(&Request { id: PING_ID, epoch: self.shared.epoch(), op: PeerOp::Ping }));
            self.pinged_at = Some(Instant::now());
        }
        Ok(())
    }
}
