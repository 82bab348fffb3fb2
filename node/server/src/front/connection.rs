//! Serves one client connection: reads records, runs calls and sends replies.
//!
//! Invariants: at most [`CALLS_IN_FLIGHT_MAX`] calls run and about [`REPLY_BYTES_MAX`] bytes of replies are queued. At
//! either limit the connection stops reading. A peer that stalls within a record, or stops reading replies, is
//! disconnected.

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use forebay_proto::{limits::RECORD_MAX, rpc::RecordReader, xdr::Encoded};
use forebay_telemetry::trace;
use futures_util::{StreamExt, stream::FuturesUnordered};
use rustls::ServerConfig;
use tokio::{
    net::TcpStream,
    sync::{mpsc, watch},
};
use tokio_util::sync::CancellationToken;

use super::{READ_BYTES, outcome::Outcome, output::Output, relay::Relay, secured, stream::Stream};
use crate::{
    encryption::Shown,
    load::{ALL_REPLY_BYTES, CALL_BYTES_MAX, CALLS_IN_FLIGHT_CROWDED, CALLS_IN_FLIGHT_MAX, Waits, is_crowded},
    server::Server,
    state::{
        callbacks::Callbacks,
        clients::{ClientShared, Stay},
    },
};

/// Limit on queued reply bytes: two full READs in addition to the one being sent.
const REPLY_BYTES_MAX: usize = 3 << 20;
/// Limit on queued reply bytes over all connections. Beyond it each connection may queue only one reply.
const ALL_REPLY_BYTES_MAX: usize = 512 << 20;
/// A connection that always has input yields to other tasks after this time.
const TURN: Duration = Duration::from_micros(200);
/// How long a connection busy-polls for the next call.
const AWAKE: Duration = Duration::from_micros(50);
/// Replies are batched, but wait at most this long for those of later calls.
const TOGETHER: Duration = Duration::from_micros(400);
/// Half a batch of replies is sent early only if its calls took at least this long.
const HALF_MIN: Duration = Duration::from_micros(30);
/// Number of stall checks per stall timeout.
const WATCHES: u32 = 4;
/// A record must arrive within this many stall timeouts, even if it makes progress: a megabyte at 15 kbit/s.
const RECORD_STALLS: u32 = 10;

/// The `msg_type` of a reply (RFC 5531 §9), which follows the XID.
const REPLY: [u8; 4] = [0, 0, 0, 1];

/// A call in progress. It resolves to its outcome and the size of its record.
type Running<'a> = Pin<Box<dyn Future<Output = (Outcome, usize)> + Send + 'a>>;

/// Serves a connection until the peer closes it or misbehaves, or until `drain` is cancelled and all calls are
/// answered.
pub async fn serve(server: Arc<Server>, stream: TcpStream, peer: std::net::SocketAddr, drain: CancellationToken) {
    server.metrics.connections.increment(1.0);
    let (callbacks, calls) = Callbacks::new();
    let relay = Relay::new(peer.ip(), callbacks.clone());
    relay.load.term.get_or_init(|| server.mutations.lease.term());
    let mut connection = Connection {
        server: &server,
        relay: &relay,
        client: None,
        callbacks,
        calls,
        peer,
        stream: Stream::new(stream),
        encrypts: None,
        input: BytesMut::new(),
        records: RecordReader::new(RECORD_MAX),
        running: FuturesUnordered::new(),
        running_bytes: 0,
        output: Output::default(),
        moved: Instant::now(),
        record_began: Instant::now(),
        turn: None,
        is_quick: false,
        takes_turns: false,
        eof: false,
        told_version: false,
    };
    if let Err(error) = connection.run(&drain).await {
        tracing::debug!(%peer, %error, "connection closed");
        if error.kind() == io::ErrorKind::InvalidData {
            server.metrics.connections_refused.increment(1);
        }
    }
    let Connection { running, stream, .. } = connection;
    drop(stream);
    server.metrics.connections.decrement(1.0);
    // Finish the running calls so that their replies are cached. The client will retransmit them on another connection,
    // and they must not be executed twice.
    running.for_each(|_| std::future::ready(())).await;
}

struct Connection<'a> {
    server: &'a Arc<Server>,
    relay: &'a Relay,
    /// The client that uses the connection, and its migration state.
    client: Option<(Arc<ClientShared>, watch::Receiver<Stay>)>,
    /// Receives the replies to callbacks.
    callbacks: Arc<Callbacks>,
    /// Callbacks waiting to be sent.
    calls: mpsc::Receiver<Encoded>,
    peer: std::net::SocketAddr,
    stream: Stream,
    /// The configuration for a TLS handshake that starts once all earlier output is sent.
    encrypts: Option<Arc<ServerConfig>>,
    input: BytesMut,
    records: RecordReader,
    running: FuturesUnordered<Running<'a>>,
    running_bytes: usize,
    output: Output,
    moved: Instant,
    /// When the first bytes of the current record arrived.
    record_began: Instant,
    /// Since when the socket has had input without a break.
    turn: Option<Instant>,
    /// The client's last call arrived within [`AWAKE`] of the previous replies.
    is_quick: bool,
    /// The buffered calls arrived soon after the last replies, with idle time between: client and node are in lockstep.
    takes_turns: bool,
    eof: bool,
    told_version: bool,
}

impl Connection<'_> {
    async fn run(&mut self, drain: &CancellationToken) -> io::Result<()> {
        let every = self.server.stall() / WATCHES;
        let mut watch = tokio::time::interval_at(tokio::time::Instant::now() + every, every);
        let mut draining = false;
        loop {
            // Sending makes room for calls that are already buffered, which no socket event would announce.
            loop {
                let waiting = self.calls().await?;
                self.send()?;
                if !waiting || !self.has_room() {
                    break;
                }
            }
            if self.output.is_empty()
                && let Some(config) = self.encrypts.take()
            {
                self.encrypt(config)?;
            }
            let sends = !self.output.is_empty() || self.stream.behind() > 0;
            let idle = self.running.is_empty() && !sends;
            draining |= self.stream.is_worn();
            let stay = self.stay();
            if idle && (draining || self.eof || stay == Stay::Gone) {
                return Ok(());
            }
            if self.turn.is_some_and(|began| began.elapsed() > TURN) {
                tokio::task::yield_now().await;
                self.turn = None;
            }
            let may_read = !draining && !self.eof && stay == Stay::Here && self.has_room();
            // Do not busy-poll within a record, since only the timer below detects a stall.
            let is_between_calls = idle && may_read && !self.half_read();
            // Callbacks and a drain are handled only below, so they must interrupt the busy-polling.
            let has_news = || !self.calls.is_empty() || drain.is_cancelled();
            if is_between_calls && self.is_quick && !has_news() && self.more_comes().await? {
                continue;
            }
            let waits = Instant::now();
            tokio::select! {
                Some((outcome, bytes)) = self.running.next(), if !self.running.is_empty() => {
                    self.running_bytes -= bytes;
                    self.take(outcome)?;
                }
                ready = self.stream.readable(), if may_read => {
                    ready?;
                    let waited = waits.elapsed();
                    self.is_quick = waited < AWAKE;
                    self.takes_turns = self.turn.is_none() && waited < TURN;
                    self.receive()?;
                }
                ready = self.stream.writable(), if sends => ready?,
                () = drain.cancelled(), if !draining => draining = true,
                () = changed(&mut self.client) => {}
                Some(call) = self.calls.recv(), if !draining && !self.eof => self.output.push(call),
                _ = watch.tick() => self.watch()?,
            }
        }
    }

    /// Busy-polls briefly for the next call, yielding to other tasks. Putting a CPU to sleep and waking it takes longer
    /// than most calls. Returns whether input arrived.
    async fn more_comes(&mut self) -> io::Result<bool> {
        let began = Instant::now();
        while began.elapsed() < AWAKE {
            self.receive()?;
            if self.eof || !self.input.is_empty() {
                return Ok(true);
            }
            self.takes_turns = true;
            tokio::task::yield_now().await;
        }
        self.is_quick = false;
        Ok(false)
    }

    /// The migration state of the client that uses the connection.
    fn stay(&mut self) -> Stay {
        let known = self.client.as_ref().map(|(client, _)| client.id);
        if let Some(client) = self.relay.client(known) {
            let stays = client.stays();
            self.client = Some((client, stays));
        }
        self.client.as_ref().map_or(Stay::Here, |(client, _)| client.stay())
    }

    /// Whether a record has been received only in part.
    fn half_read(&self) -> bool {
        !self.input.is_empty() || self.records.in_record() || self.stream.is_half_read()
    }

    /// Starts TLS. The client must send nothing more until it has read the reply to its AUTH_TLS probe.
    fn encrypt(&mut self, config: Arc<ServerConfig>) -> io::Result<()> {
        if !self.input.is_empty() || !self.running.is_empty() || self.stream.is_encrypted() {
            return Err(invalid("cannot start TLS: calls are in flight or TLS is already active"));
        }
        (self.moved, self.record_began) = (Instant::now(), Instant::now());
        self.stream.encrypt(config)
    }

    /// Records a completed TLS handshake, or logs a failed one.
    fn agreed(&mut self, read: &io::Result<usize>) {
        if self.stream.is_agreed() {
            self.relay.encrypts(Shown::of(self.stream.certificates()));
            self.server.metrics.encrypted.increment(1);
        } else if let Err(error) = read
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::warn!(peer = %self.peer, %error, "TLS handshake failed");
        }
    }

    fn has_room(&self) -> bool {
        if self.encrypts.is_some() {
            return false;
        }
        let crowded = ALL_REPLY_BYTES.load(Ordering::Relaxed) > ALL_REPLY_BYTES_MAX;
        let bytes_max = if crowded { 1 } else { REPLY_BYTES_MAX };
        // Mutations have small replies, and those for a hung source never end.
        let crowded_max = CALLS_IN_FLIGHT_CROWDED + self.relay.load.mutations();
        let calls_max = if is_crowded() { crowded_max.min(CALLS_IN_FLIGHT_MAX) } else { CALLS_IN_FLIGHT_MAX };
        let calls = self.running.len() < calls_max && self.running_bytes < CALL_BYTES_MAX;
        calls && self.output.len() < bytes_max
    }

    /// Reads from the socket once, so that a fast sender cannot starve the replies.
    fn receive(&mut self) -> io::Result<()> {
        if !self.half_read() {
            self.record_began = Instant::now();
        }
        self.records.make_room(&mut self.input, READ_BYTES);
        let was_agreed = self.stream.is_agreed();
        let read = self.stream.try_read_buf(&mut self.input);
        if !was_agreed {
            self.agreed(&read);
        }
        match read {
            Ok(0) => self.eof = true,
            Ok(count) => {
                self.server.metrics.received_bytes.increment(count as u64);
                self.moved = Instant::now();
                self.turn.get_or_insert(self.moved);
                self.hand_over()?;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.turn = None,
            // Only TLS control data arrived, and much more of it may follow.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.turn.get_or_insert_with(Instant::now);
                self.hand_over()?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Passes the TLS keys to the kernel if possible. This is safe only after a successful read, because the socket is
    /// then read again before the task waits.
    fn hand_over(&mut self) -> io::Result<()> {
        if self.stream.hand_over()? {
            self.relay.kernel_encrypts();
            self.server.metrics.encrypted_by_kernel.increment(1);
        }
        Ok(())
    }

    /// Runs the buffered calls, and returns whether some may remain because of the limits. A call that need not wait is
    /// answered inline.
    async fn calls(&mut self) -> io::Result<bool> {
        let (mut arrived, mut due) = (None, TOGETHER);
        // Send the first half of the replies early, so that the client makes new calls while the second half runs.
        let mut half = std::mem::take(&mut self.takes_turns).then_some(self.input.len() / 2);
        while self.has_room() && self.stay() == Stay::Here {
            let Some(record) = self.records.next_record(&mut self.input).map_err(invalid)? else { return Ok(false) };
            let arrived = *arrived.get_or_insert_with(Instant::now);
            self.record_began = arrived;
            if record.get(4..8) == Some(&REPLY) {
                if !self.callbacks.answered(record) {
                    return Err(invalid("reply matches no callback"));
                }
                continue;
            }
            let queued = arrived.elapsed();
            self.server.metrics.queued(queued);
            let is_half_time = half.take_if(|half| self.input.len() < *half).is_some() && queued > HALF_MIN;
            if is_half_time || queued > due {
                self.send()?;
                (half, due) = (None, queued + TOGETHER);
            }
            let bytes = record.len();
            let answer = secured::answer(self.server, self.relay, record);
            let mut call = trace::call(self.peer.ip(), answer);
            match poll_fn(|context| Poll::Ready(Pin::new(&mut call).poll(context))).await {
                Poll::Ready(outcome) => self.take(outcome)?,
                Poll::Pending => {
                    self.running_bytes += bytes;
                    let waits = Waits::begin();
                    self.running.push(Box::pin(async move {
                        let outcome = call.await;
                        drop(waits);
                        (outcome, bytes)
                    }));
                }
            }
        }
        // No more calls are started for a client that is migrating.
        Ok(self.stay() == Stay::Here)
    }

    fn take(&mut self, outcome: Outcome) -> io::Result<()> {
        match outcome {
            Outcome::Reply(reply) => self.output.push(reply),
            Outcome::Piped(reply, piped) => self.output.push_piped(reply, piped),
            Outcome::Encrypt(reply, config) => {
                self.output.push(reply);
                self.encrypts = Some(config);
            }
            Outcome::WrongVersion(reply, version) => {
                self.server.metrics.wrong_version.increment(1);
                if !std::mem::replace(&mut self.told_version, true) {
                    let (peer, version) = (self.peer, version_name(version));
                    tracing::warn!(%peer, %version, "client refused: mount with vers=4.2 or 4.1");
                }
                self.output.push(reply);
            }
            Outcome::Close => {
                return Err(invalid("call dropped: malformed, replayed, or its home node is unreachable"));
            }
        }
        Ok(())
    }

    fn send(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match self.output.send(&mut self.stream) {
                Ok(count) => {
                    self.server.metrics.sent_bytes.increment(count as u64);
                    self.moved = Instant::now();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.output.tell();
        let behind = self.stream.behind();
        if behind > 0 {
            self.stream.catch_up()?;
            if self.stream.behind() < behind {
                self.moved = Instant::now();
            }
        }
        Ok(())
    }

    fn watch(&mut self) -> io::Result<()> {
        let stall = self.server.stall();
        let half_read = self.half_read();
        let half_done = half_read || !self.output.is_empty() || self.stream.behind() > 0;
        if half_done && self.running.is_empty() && self.moved.elapsed() > stall {
            return Err(invalid("client stalled within an RPC record"));
        }
        if half_read && self.has_room() && self.record_began.elapsed() > stall * RECORD_STALLS {
            return Err(invalid("timed out receiving an RPC record"));
        }
        // Free the buffers of an idle connection. Hundreds of clients may have sixteen each, mostly idle.
        if self.input.is_empty() {
            self.input = BytesMut::new();
            self.stream.rest();
        }
        Ok(())
    }
}

/// Waits until the client's migration state changes.
async fn changed(client: &mut Option<(Arc<ClientShared>, watch::Receiver<Stay>)>) {
    let Some((_, stays)) = client else { return std::future::pending().await };
    if stays.changed().await.is_err() {
        std::future::pending().await
    }
}

fn version_name(version: u32) -> String {
    match version {
        0 => "NFSv4.0".into(),
        2 | 3 => format!("NFSv{version}"),
        other => format!("version {other}"),
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
