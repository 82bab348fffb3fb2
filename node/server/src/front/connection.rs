//! One connection: bytes in, calls run, bytes out.
//!
//! Owns: its socket and buffers. Never does: anything for another connection.
//! Invariants: at most [`CALLS_IN_FLIGHT_MAX`] calls run and about [`REPLY_BYTES_MAX`] bytes of replies wait; beyond
//! that nothing is read. A peer that stops in the middle of a record, or stops taking replies, is cut off.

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
    load::{ALL_CALLS, ALL_REPLY_BYTES, Waits},
    server::Server,
    state::{
        callbacks::Callbacks,
        clients::{ClientShared, Stay},
    },
};

/// Calls of one connection that wait for something at once: a session's slots, so that calls that wait for a source that
/// does not answer leave room for others. Calls that need not wait are not counted.
const CALLS_IN_FLIGHT_MAX: usize = 128;
/// Each may come back with a megabyte, whether or not the peer takes replies: while more than this many wait on all
/// connections together, one connection may only have [`CALLS_IN_FLIGHT_CROWDED`].
const ALL_CALLS_IN_FLIGHT_MAX: usize = 2048;
const CALLS_IN_FLIGHT_CROWDED: usize = 16;
/// Replies that wait to be sent: two full READs ahead of the one being sent.
const REPLY_BYTES_MAX: usize = 3 << 20;
/// Replies that wait on all connections together; beyond it a connection may only have one at a time.
const ALL_REPLY_BYTES_MAX: usize = 512 << 20;
/// Records of calls under way on one connection: enough for WRITEs in every slot of a fast client.
const CALL_BYTES_MAX: usize = 16 << 20;
/// A connection on which more arrives as soon as it is answered lets others have their turn after so long.
const TURN: Duration = Duration::from_micros(200);
/// For how long a connection waits for more without sleeping.
const AWAKE: Duration = Duration::from_micros(50);
/// Replies go out together, but wait no longer than this for those of the calls behind them.
const TOGETHER: Duration = Duration::from_micros(400);
/// Calls that take less than this are not worth a packet of their own.
const HALF_MIN: Duration = Duration::from_micros(30);
/// How often in a stall's time a connection looks whether its peer still moves.
const WATCHES: u32 = 4;
/// A record has this many stalls' time to arrive, however steadily it drips: a megabyte at 15 kbit/s.
const RECORD_STALLS: u32 = 10;

/// `msg_type` of an answer (RFC 5531 §9), behind its transaction id.
const REPLY: [u8; 4] = [0, 0, 0, 1];

/// A call under way; when it is done, its outcome and the bytes its record took.
type Running<'a> = Pin<Box<dyn Future<Output = (Outcome, usize)> + Send + 'a>>;

/// Serves a connection until its peer goes, misbehaves, or `drain` is cancelled and all calls are answered.
pub async fn serve(server: Arc<Server>, stream: TcpStream, peer: std::net::SocketAddr, drain: CancellationToken) {
    server.metrics.connections.increment(1.0);
    let (callbacks, calls) = Callbacks::new();
    let relay = Relay::new(peer.ip(), callbacks.clone());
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
    // Calls that had begun are finished and their replies kept: the client will ask for them on another connection, and
    // an operation must not be done twice.
    running.for_each(|_| std::future::ready(())).await;
}

struct Connection<'a> {
    server: &'a Arc<Server>,
    relay: &'a Relay,
    /// Whose sessions are used on it, and whether it stays.
    client: Option<(Arc<ClientShared>, watch::Receiver<Stay>)>,
    /// Answers to our own calls go there.
    callbacks: Arc<Callbacks>,
    /// Our own calls that are to be sent.
    calls: mpsc::Receiver<Encoded>,
    peer: std::net::SocketAddr,
    stream: Stream,
    /// TLS begins when all before it is sent.
    encrypts: Option<Arc<ServerConfig>>,
    input: BytesMut,
    records: RecordReader,
    running: FuturesUnordered<Running<'a>>,
    running_bytes: usize,
    output: Output,
    moved: Instant,
    /// When the record that is arriving began to.
    record_began: Instant,
    /// Since when there was always something to read.
    turn: Option<Instant>,
    /// Its client's last call came within [`AWAKE`] of the answers before it.
    is_quick: bool,
    /// The calls that are here came soon after the last answers, and nothing was done in between: client and node wait for each other.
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
            // Sending makes room for calls that are here already: no event of the socket would tell of them.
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
            // Of a record that has come in part only the watch below may tell that it never ends.
            let is_between_calls = idle && may_read && !self.half_read();
            // Only below does a client that never pauses hear of our own calls, and of the end.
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

    /// Waits for a moment without sleeping, since this client's next call comes soon: for a processor to sleep and to be woken takes longer than most
    /// calls do. Others have their turn meanwhile.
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

    /// Whether calls of whoever uses the connection are run here.
    fn stay(&mut self) -> Stay {
        let known = self.client.as_ref().map(|(client, _)| client.id);
        if let Some(client) = self.relay.client(known) {
            let stays = client.stays();
            self.client = Some((client, stays));
        }
        self.client.as_ref().map_or(Stay::Here, |(client, _)| client.stay())
    }

    /// Whether the beginning of a record is here and its end is not.
    fn half_read(&self) -> bool {
        !self.input.is_empty() || self.records.in_record() || self.stream.is_half_read()
    }

    /// What comes next is TLS: a client sends nothing before it has read that.
    fn encrypt(&mut self, config: Arc<ServerConfig>) -> io::Result<()> {
        if !self.input.is_empty() || !self.running.is_empty() || self.stream.is_encrypted() {
            return Err(invalid("calls in the way of TLS"));
        }
        (self.moved, self.record_began) = (Instant::now(), Instant::now());
        self.stream.encrypt(config)
    }

    /// Both ends have agreed on keys, or one does not trust the other.
    fn agreed(&mut self, read: &io::Result<usize>) {
        if self.stream.is_agreed() {
            self.relay.encrypts(Shown::of(self.stream.certificates()));
            self.server.metrics.encrypted.increment(1);
        } else if let Err(error) = read
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::warn!(peer = %self.peer, %error, "TLS did not begin");
        }
    }

    fn has_room(&self) -> bool {
        if self.encrypts.is_some() {
            return false;
        }
        let crowded = ALL_REPLY_BYTES.load(Ordering::Relaxed) > ALL_REPLY_BYTES_MAX;
        let bytes_max = if crowded { 1 } else { REPLY_BYTES_MAX };
        let many = ALL_CALLS.load(Ordering::Relaxed) > ALL_CALLS_IN_FLIGHT_MAX;
        let calls_max = if many { CALLS_IN_FLIGHT_CROWDED } else { CALLS_IN_FLIGHT_MAX };
        let calls = self.running.len() < calls_max && self.running_bytes < CALL_BYTES_MAX;
        calls && self.output.len() < bytes_max
    }

    /// Reads what is there, once: a fast sender must not keep us from answering.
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
            // It may have much more to say that is no call.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.turn.get_or_insert_with(Instant::now);
                self.hand_over()?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Something was read, so the connection is read again before it waits: only now may the kernel take its keys.
    fn hand_over(&mut self) -> io::Result<()> {
        if self.stream.hand_over()? {
            self.relay.kernel_encrypts();
            self.server.metrics.encrypted_by_kernel.increment(1);
        }
        Ok(())
    }

    /// Runs the calls that are there; whether some may be left for want of room. One that needs not wait is answered
    /// on the spot, without a task of its own.
    async fn calls(&mut self) -> io::Result<bool> {
        let (mut arrived, mut due) = (None, TOGETHER);
        // With half of its answers a client makes new calls while the other half is run.
        let mut half = std::mem::take(&mut self.takes_turns).then_some(self.input.len() / 2);
        while self.has_room() && self.stay() == Stay::Here {
            let Some(record) = self.records.next_record(&mut self.input).map_err(invalid)? else { return Ok(false) };
            let arrived = *arrived.get_or_insert_with(Instant::now);
            self.record_began = arrived;
            if record.get(4..8) == Some(&REPLY) {
                if !self.callbacks.answered(record) {
                    return Err(invalid("an answer to nothing"));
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
        // Of one whose client leaves nothing more is begun.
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
            Outcome::Close => return Err(invalid("no RPC call, or one whose client no node answers")),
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
            return Err(invalid("peer stopped in the middle of a record"));
        }
        if half_read && self.has_room() && self.record_began.elapsed() > stall * RECORD_STALLS {
            return Err(invalid("peer takes too long over a record"));
        }
        // Hundreds of clients with sixteen connections each are mostly silent: they need no buffer then.
        if self.input.is_empty() {
            self.input = BytesMut::new();
            self.stream.rest();
        }
        Ok(())
    }
}

/// Waits until a client is to leave, or not after all.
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
