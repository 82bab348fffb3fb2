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

use forebay_proto::cluster::frame::{Answer, Data, FrameError, Payload, PeerOp, Reply, Request, frame, take_head};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{
    greet::Greeted,
    link::{Link, ReplySender, Unsent, WantedPart},
    metrics::Refused,
    shared::{Fetched, PeerError, PeerShared},
    stream::{Step, Wire},
};
use crate::chunks::buffers;

/// The request ID of pings. Other IDs count up from 1 and never reach it.
const PING: u64 = u64::MAX;
/// An idle connection waits this many times longer before it is pinged.
const IDLE_FACTOR: u32 = 10;
/// Liveness checks per `ping_after` interval.
const CHECKS: u32 = 2;
/// Longest interval between liveness checks, which also update the peer's gauges.
const CHECK_MAX: Duration = Duration::from_secs(1);

/// Requests after which a connection is replaced, because kernel TLS at either end never updates its keys. A whole
/// chunk takes 64 TLS records.
const REQUESTS_MAX: u64 = forebay_ktls::RECORDS_MAX / 256;

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskingError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("closed by the peer")]
    Closed,
    #[error("the peer is unresponsive")]
    Silent,
    #[error("reply to unknown request {0}")]
    NotAsked(u64),
    #[error("reply has {0} bytes, expected {1}")]
    WrongLength(usize, usize),
}

impl AskingError {
    /// The reason to count in the refusal metric; `None` for ordinary network failures and restarts.
    pub(super) fn refusal(&self) -> Option<Refused> {
        match self {
            Self::Io(error) => (error.kind() == io::ErrorKind::InvalidData).then_some(Refused::Protocol),
            Self::Closed => None,
            Self::Silent => Some(Refused::Stalled),
            Self::Frame(_) | Self::NotAsked(_) | Self::WrongLength(..) => Some(Refused::Protocol),
        }
    }
}

/// A request in flight.
struct Awaited {
    /// The reply channel; `None` once the request is cancelled.
    told: Option<ReplySender>,
    wanted: usize,
    since: Instant,
    /// Notifies the caller that the peer is filling the chunk from the source; `None` once used.
    coming: Option<oneshot::Sender<()>>,
    /// Whether the latency is sampled. A fill from the source says nothing about the peer's speed.
    is_measured: bool,
    _slot: OwnedSemaphorePermit,
}

/// A reply whose payload is arriving.
struct Arriving {
    awaited: Awaited,
    payload: Payload,
    eof: bool,
}

pub(super) struct Asking {
    shared: Arc<PeerShared>,
    link: Arc<Link>,
    wire: Wire,
    /// The negotiated protocol version.
    version: u32,
    awaited: HashMap<u64, Awaited>,
    arriving: Option<Arriving>,
    heard: Instant,
    pinged: Option<Instant>,
    checked: Instant,
    requests: u64,
}

impl Asking {
    pub(super) fn new(shared: Arc<PeerShared>, link: Arc<Link>, greeted: Greeted) -> Self {
        let (awaited, now) = (HashMap::new(), Instant::now());
        let Greeted { wire, version, .. } = greeted;
        Self {
            shared,
            link,
            wire,
            version,
            awaited,
            arriving: None,
            heard: now,
            pinged: None,
            checked: now,
            requests: 0,
        }
    }

    /// Whether the connection has reached [`REQUESTS_MAX`] and accepts no more requests.
    pub(super) fn is_worn(&self) -> bool {
        self.requests >= REQUESTS_MAX
    }

    /// Whether no caller is waiting for a reply.
    pub(super) fn is_idle(&self) -> bool {
        let is_given_up = |awaited: &Awaited| awaited.told.as_ref().is_none_or(ReplySender::is_closed);
        self.arriving.is_none() && self.awaited.values().all(is_given_up)
    }

    /// Drives the connection until `is_done` holds, the connection is lost, or the peer is closed. Calls `tell` after
    /// each liveness check.
    pub(super) async fn run(&mut self, is_done: fn(&Self) -> bool, tell: impl Fn()) -> Result<(), AskingError> {
        let every = (self.shared.options.ping_after / CHECKS).clamp(Duration::from_millis(1), CHECK_MAX);
        let mut checks = tokio::time::interval(every);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.replies()?;
            if is_done(self) {
                return Ok(());
            }
            let takes_more = !self.is_worn();
            let payload = self.arriving.as_mut().map(|arriving| &mut arriving.payload);
            tokio::select! {
                step = self.wire.step(true, payload) => match step? {
                    Step::End => return Err(AskingError::Closed),
                    Step::Sent => {}
                    Step::Received { bytes, payload } => self.received(bytes, payload),
                },
                () = self.link.left(), if takes_more => self.send(),
                _ = checks.tick() => {
                    self.check_peer()?;
                    tell();
                }
                () = self.shared.closed.cancelled() => return Ok(()),
            }
        }
    }

    /// Sends the queued requests and cancellations.
    fn send(&mut self) {
        let (unsent, unwanted) = self.link.take();
        for Unsent { id, epoch, wanted: WantedPart { fetch, how }, told, slot, since } in unsent {
            if told.is_closed() {
                continue;
            }
            if self.awaited.is_empty() && self.arriving.is_none() {
                // The connection was idle, so the time since the last reply says nothing about the peer.
                self.heard = Instant::now();
            }
            let (op, coming) = match how {
                Some((want, coming)) if self.version >= 2 => (PeerOp::Want(want), Some(coming)),
                _ => (PeerOp::Fetch(fetch), None),
            };
            self.wire.push(frame(&Request { id, epoch, op }));
            self.requests += 1;
            let (wanted, told) = (fetch.range.length(), Some(told));
            self.awaited.insert(id, Awaited { told, wanted, since, coming, is_measured: true, _slot: slot });
        }
        for id in unwanted {
            let Some(awaited) = self.awaited.get_mut(&id) else { continue };
            awaited.told = None;
            // Record the elapsed time as a lower bound, so that a peer whose requests are always cancelled counts as
            // slow.
            if awaited.is_measured {
                self.shared.latency.record(awaited.since.elapsed());
            }
            self.wire.push(frame(&Request { id, epoch: self.shared.epoch(), op: PeerOp::Cancel }));
        }
    }

    fn received(&mut self, bytes: usize, payload: bool) {
        self.heard = Instant::now();
        if let Some(arriving) = self.arriving.as_mut().filter(|_| payload) {
            arriving.payload.filled(bytes);
        }
    }

    /// Processes the replies in the input buffer.
    fn replies(&mut self) -> Result<(), AskingError> {
        loop {
            if let Some(mut arriving) = self.arriving.take() {
                if !arriving.payload.take(&mut self.wire.input) {
                    self.arriving = Some(arriving);
                    return Ok(());
                }
                self.arrived(arriving);
            }
            let Some(Reply { id, answer }) = take_head(&mut self.wire.input)? else { return Ok(()) };
            if id == PING {
                self.pong(&answer)?;
                continue;
            }
            if answer == Answer::Coming {
                let awaited = self.awaited.get_mut(&id).ok_or(AskingError::NotAsked(id))?;
                let coming = awaited.coming.take().ok_or(AskingError::NotAsked(id))?;
                awaited.is_measured = false;
                // The caller may have stopped waiting.
                let _ = coming.send(());
                continue;
            }
            let awaited = self.awaited.remove(&id).ok_or(AskingError::NotAsked(id))?;
            let told = match answer {
                Answer::Data(Data { length, eof }) => {
                    // A short reply is valid only at the end of the file.
                    if length.bytes() > awaited.wanted || (length.bytes() < awaited.wanted && !eof) {
                        return Err(AskingError::WrongLength(length.bytes(), awaited.wanted));
                    }
                    let wanted = awaited.told.as_ref().is_some_and(|told| !told.is_closed());
                    let buffer = || buffers::take(length.bytes());
                    let payload = if wanted { Payload::keep_in(buffer(), length) } else { Payload::skip(length) };
                    self.arriving = Some(Arriving { awaited, payload, eof });
                    continue;
                }
                Answer::Miss => Ok(Fetched::Miss),
                Answer::Busy => Ok(Fetched::Busy),
                Answer::Refused(refusal) => Ok(Fetched::Refused(refusal)),
                Answer::Stale(epoch) => {
                    self.shared.saw(epoch);
                    Ok(Fetched::Stale(epoch))
                }
                // A caller sees this only if the peer cancelled the request itself.
                Answer::Cancelled => Err(PeerError::Lost),
                Answer::Pong(_) | Answer::Coming => return Err(AskingError::NotAsked(id)),
            };
            if let Some(waits) = awaited.told {
                // The caller may have stopped waiting.
                let _ = waits.send(told);
            }
        }
    }

    fn arrived(&mut self, arriving: Arriving) {
        let Arriving { awaited, payload, eof } = arriving;
        if let (Some(told), Some(buffer)) = (awaited.told, payload.into_buffer()) {
            let bytes = buffers::freeze(buffer);
            let took = awaited.since.elapsed();
            if awaited.is_measured {
                self.shared.latency.record(took);
            }
            self.shared.metrics.fetch.record(took);
            // The caller may have stopped waiting.
            let _ = told.send(Ok(Fetched::Data { bytes, eof }));
        }
    }

    fn pong(&mut self, answer: &Answer) -> Result<(), AskingError> {
        match (answer, self.pinged.take()) {
            (Answer::Pong(epoch), Some(_)) => {
                self.shared.saw(*epoch);
                Ok(())
            }
            _ => Err(AskingError::NotAsked(PING)),
        }
    }

    /// Pings a quiet peer, and fails if a pinged peer stays silent for `dead_after`. Any received data resets the
    /// timer.
    fn check_peer(&mut self) -> Result<(), AskingError> {
        let options = &self.shared.options;
        if std::mem::replace(&mut self.checked, Instant::now()).elapsed() > options.ping_after * 2 {
            // This task was itself delayed and may have unread input. Do not count that time against the peer.
            self.heard = self.checked;
        }
        if let Some(pinged) = self.pinged {
            let silent = self.heard.max(pinged).elapsed();
            return if silent > options.dead_after { Err(AskingError::Silent) } else { Ok(()) };
        }
        let idle = self.awaited.is_empty() && self.arriving.is_none();
        let after = if idle { options.ping_after * IDLE_FACTOR } else { options.ping_after };
        if self.heard.elapsed() >= after {
            self.wire.push(frame(&Request { id: PING, epoch: self.shared.epoch(), op: PeerOp::Ping }));
            self.pinged = Some(Instant::now());
        }
        Ok(())
    }
}
