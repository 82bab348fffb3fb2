//! Serves one client connection: reads records, runs calls and sends replies.
//!
//! Invariants: at most [`CALLS_IN_FLIGHT_MAX`] calls run and about [`REPLY_BYTES_MAX`] bytes of replies are queued. At
//! either limit, or without [memory](crate::memory) for its next call, the connection stops reading. A peer that
//! stalls within a record, or stops reading replies, is disconnected.

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use forebay_client::socket::Socket;
use forebay_proto::{limits::RECORD_MAX, rpc::RecordReader, xdr::Encoded};
use forebay_telemetry::trace;
use futures_util::{StreamExt, stream::FuturesUnordered};
use rustls::ServerConfig;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    READ_BYTES,
    intake::{self, Intake},
    outcome::Outcome,
    output::Output,
    relay::Relay,
    rpcsec_gss,
    stream::Stream,
};
use crate::{
    encryption::TlsIdentity,
    endpoints::Endpoint,
    memory::{CALL_BYTES_MAX, CALLS_IN_FLIGHT_MAX},
    server::Server,
    state::{
        callbacks::Callbacks,
        clients::{ClientShared, HeldBack, MigrationState},
    },
};

/// Limit on queued reply bytes: two full READs in addition to the one being sent.
const REPLY_BYTES_MAX: usize = 3 << 20;
/// The least room for a read from the socket.
const SPARE_MIN: usize = 4 << 10;
/// A connection that always has input yields to other tasks after this time.
const YIELD_AFTER: Duration = Duration::from_micros(200);
/// How long a connection busy-polls for the next call.
const BUSY_POLL: Duration = Duration::from_micros(50);
/// Replies are batched, but wait at most this long for those of later calls.
const BATCH_DELAY_MAX: Duration = Duration::from_micros(400);
/// Half a batch of replies is sent early only if its calls took at least this long.
const HALF_BATCH_MIN: Duration = Duration::from_micros(30);
/// Number of stall checks per stall timeout.
const STALL_CHECKS: u32 = 4;
/// A record must arrive within this many stall timeouts, even if it makes progress: a megabyte at 15 kbit/s.
const RECORD_STALLS: u32 = 10;

/// The `msg_type` of a reply (RFC 5531 §9), which follows the XID.
const REPLY: [u8; 4] = [0, 0, 0, 1];

/// A call in progress. It resolves to its outcome and the size of its record.
type Running<'a> = Pin<Box<dyn Future<Output = (Outcome, usize)> + Send + 'a>>;

/// Serves a connection until the peer closes it or misbehaves, or until `drain` is cancelled and all calls are
/// answered.
pub async fn serve(server: Arc<Server>, stream: Socket, peer: std::net::SocketAddr, drain: CancellationToken) {
    server.metrics.connections.increment(1.0);
    // Tokens of its own spare the connection a lock that it would share with others at every wake-up.
    let drain = drain.child_token();
    let (callbacks, callback_queue) = Callbacks::new();
    let relay = Relay::new(peer.ip(), callbacks.clone());
    relay.load.set_port(peer.port());
    server.namespace.keep_names(peer.ip());
    relay.load.term.get_or_init(|| server.mutations.lease.term());
    let local = stream.local_addr().ok().map(|local| *relay.load.local.get_or_init(|| local.ip()));
    let endpoint = local.and_then(|local| server.endpoints.find(local));
    // Behind a proxy, `peer` is not the other end of the socket.
    let floating = endpoint.map(|endpoint| relay.load.endpoint.get_or_init(|| endpoint)).zip(stream.peer_addr().ok());
    let mut connection = Connection {
        server: &server,
        relay: &relay,
        client: None,
        held_back: None,
        callbacks,
        callback_queue,
        peer,
        stream: Stream::new(stream),
        pending_tls: None,
        input: BytesMut::new(),
        records: RecordReader::new(RECORD_MAX),
        intake: Intake::default(),
        running: FuturesUnordered::new(),
        running_bytes: 0,
        output: Output::new(&server.memory.replies),
        last_progress: Instant::now(),
        record_began: Instant::now(),
        busy_since: None,
        is_quick: false,
        is_lockstep: false,
        logged_version: false,
    };
    let result = match floating {
        Some((endpoint, remote)) => connection.run_floating(endpoint, remote, &drain).await,
        None => connection.run(&drain).await,
    };
    if let Err(error) = result {
        tracing::debug!(%peer, %error, "connection closed");
        relay.load.set_closed();
        if error.kind() == io::ErrorKind::InvalidData {
            server.metrics.connections_refused.increment(1);
        }
    }
    // A floating address may have moved, and its connections must then be reset at once.
    let lingers = connection.migration() == MigrationState::Gone && floating.is_none();
    let Connection { running, stream, intake, held_back, .. } = connection;
    drop((intake, held_back));
    let close = async {
        drain.run_until_cancelled(async { if lingers { stream.linger().await } else { stream.close().await } }).await;
        server.metrics.connections.decrement(1.0);
    };
    // Finish the running calls so that their replies are cached. The client will retransmit them on another connection,
    // and they must not be executed twice.
    tokio::join!(close, running.for_each(|_| std::future::ready(())));
}

struct Connection<'a> {
    server: &'a Arc<Server>,
    relay: &'a Relay,
    /// The client that uses the connection, and its migration state.
    client: Option<(Arc<ClientShared>, watch::Receiver<MigrationState>)>,
    held_back: Option<HeldBack>,
    /// Receives the replies to callbacks.
    callbacks: Arc<Callbacks>,
    /// Callbacks waiting to be sent.
    callback_queue: mpsc::Receiver<Encoded>,
    peer: std::net::SocketAddr,
    stream: Stream,
    /// The configuration for a TLS handshake that starts once all earlier output is sent.
    pending_tls: Option<Arc<ServerConfig>>,
    input: BytesMut,
    records: RecordReader,
    intake: Intake,
    running: FuturesUnordered<Running<'a>>,
    running_bytes: usize,
    output: Output,
    last_progress: Instant,
    /// When the first bytes of the current record arrived.
    record_began: Instant,
    /// Since when the socket has had input without a break.
    busy_since: Option<Instant>,
    /// The client's last call arrived within [`BUSY_POLL`] of the previous replies.
    is_quick: bool,
    /// The buffered calls arrived soon after the last replies, with idle time between: client and node are in lockstep.
    is_lockstep: bool,
    logged_version: bool,
}

impl Connection<'_> {
    /// As [`Self::run`], on a floating address.
    async fn run_floating(
        &mut self,
        endpoint: &Endpoint,
        remote: std::net::SocketAddr,
        drain: &CancellationToken,
    ) -> io::Result<()> {
        let (paused, closed) = (endpoint.paused.child_token(), endpoint.closed.child_token());
        let registration = endpoint.register(remote);
        let serve = async {
            match drain.run_until_cancelled(self.run(&paused)).await {
                Some(Ok(())) if paused.is_cancelled() => {
                    self.intake = Intake::default();
                    registration.mark_idle();
                    std::future::pending().await
                }
                Some(result) => result,
                None => self.run(drain).await,
            }
        };
        closed.run_until_cancelled(serve).await.unwrap_or_else(|| self.stream.reset_on_drop())
    }

    async fn run(&mut self, drain: &CancellationToken) -> io::Result<()> {
        let period = self.server.stall() / STALL_CHECKS;
        let mut stall_checks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        let mut draining = false;
        loop {
            // Sending makes room for calls that are already buffered, which no socket event would announce.
            loop {
                let has_more = self.run_calls().await?;
                self.send()?;
                if !has_more || !self.has_capacity() {
                    break;
                }
            }
            if self.output.is_empty()
                && let Some(config) = self.pending_tls.take()
            {
                self.start_tls(config)?;
            }
            let has_output = !self.output.is_empty() || self.stream.unsent_bytes() > 0;
            let idle = self.running.is_empty() && !has_output;
            draining |= self.stream.is_exhausted();
            let migration = self.migration();
            if idle
                && (draining
                    || self.relay.load.is_closed()
                    || migration == MigrationState::Gone && self.callback_queue.is_empty())
            {
                return Ok(());
            }
            if self.busy_since.is_some_and(|began| began.elapsed() > YIELD_AFTER) {
                tokio::task::yield_now().await;
                self.busy_since = None;
            }
            let is_within_limits = self.has_capacity() && !self.intake.is_waiting();
            let may_read =
                !draining && !self.relay.load.is_closed() && migration == MigrationState::Here && is_within_limits;
            // A client that does not read its replies holds itself back.
            self.held_back = match &self.client {
                Some((client, _)) if !is_within_limits && !has_output => {
                    self.held_back.take().or_else(|| Some(HeldBack::new(client)))
                }
                _ => None,
            };
            // Do not busy-poll within a record, since only the timer below detects a stall.
            let is_between_calls = idle && may_read && !self.has_partial_record();
            // Callbacks and a drain are handled only below, so they must interrupt the busy-polling.
            let has_events = || !self.callback_queue.is_empty() || drain.is_cancelled();
            if is_between_calls && self.is_quick && !has_events() && self.busy_poll().await? {
                continue;
            }
            let wait_began = Instant::now();
            tokio::select! {
                Some((outcome, bytes)) = self.running.next(), if !self.running.is_empty() => {
                    self.running_bytes -= bytes;
                    self.apply_outcome(outcome)?;
                }
                ready = self.stream.readable(), if may_read => {
                    ready?;
                    let waited = wait_began.elapsed();
                    self.is_quick = waited < BUSY_POLL;
                    self.is_lockstep = self.busy_since.is_none() && waited < YIELD_AFTER;
                    self.receive()?;
                }
                ready = self.stream.writable(), if has_output => ready?,
                is_reserved = self.intake.changed() => {
                    if is_reserved {
                        (self.last_progress, self.record_began) = (Instant::now(), Instant::now());
                    }
                }
                () = drain.cancelled(), if !draining => draining = true,
                () = migration_changed(&mut self.client) => {}
                Some(call) = self.callback_queue.recv(), if !draining && !self.relay.load.is_closed() => self.output.push(call),
                _ = stall_checks.tick() => self.check_stall()?,
            }
        }
    }

    /// Busy-polls briefly for the next call, yielding to other tasks. Putting a CPU to sleep and waking it takes longer
    /// than most calls. Returns whether input arrived.
    async fn busy_poll(&mut self) -> io::Result<bool> {
        let began = Instant::now();
        while began.elapsed() < BUSY_POLL {
            self.receive()?;
            if self.relay.load.is_closed() || !self.input.is_empty() {
                return Ok(true);
            }
            self.is_lockstep = true;
            tokio::task::yield_now().await;
        }
        self.is_quick = false;
        Ok(false)
    }

    /// The migration state of the client that uses the connection.
    fn migration(&mut self) -> MigrationState {
        if self.relay.is_redirected() {
            return MigrationState::Gone;
        }
        let current = self.client.as_ref().map(|(client, _)| client.id);
        if let Some(client) = self.relay.client(current) {
            let migration = client.watch_migration();
            self.client = Some((client, migration));
        }
        self.client.as_ref().map_or(MigrationState::Here, |(client, _)| client.migration())
    }

    /// Whether a record has been received only in part.
    fn has_partial_record(&self) -> bool {
        !self.input.is_empty() || self.records.in_record() || self.stream.has_partial_record()
    }

    /// Starts TLS. The client must send nothing more until it has read the reply to its AUTH_TLS probe.
    fn start_tls(&mut self, config: Arc<ServerConfig>) -> io::Result<()> {
        if !self.input.is_empty() || !self.running.is_empty() || self.stream.is_encrypted() {
            return Err(invalid("cannot start TLS: calls are in flight or TLS is already active"));
        }
        (self.last_progress, self.record_began) = (Instant::now(), Instant::now());
        self.stream.start_tls(config)
    }

    /// Records a completed TLS handshake, or logs a failed one.
    fn on_handshake(&mut self, read: &io::Result<usize>) {
        if self.stream.is_established() {
            self.relay.set_tls_identity(TlsIdentity::from_chain(self.stream.certificates()));
            self.server.metrics.encrypted.increment(1);
        } else if let Err(error) = read
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::warn!(peer = %self.peer, %error, "TLS handshake failed");
        }
    }

    fn has_capacity(&self) -> bool {
        if self.pending_tls.is_some() {
            return false;
        }
        let bytes_max = if self.server.memory.is_backlogged() { 1 } else { REPLY_BYTES_MAX };
        // Mutations have small replies, and those for a hung source never end.
        let calls_max = (self.server.memory.waiting_calls_max() + self.relay.load.mutations()).min(CALLS_IN_FLIGHT_MAX);
        let calls = self.running.len() < calls_max && self.running_bytes < CALL_BYTES_MAX;
        calls && self.output.len() < bytes_max
    }

    /// Reads from the socket once, so that a fast sender cannot starve the replies.
    fn receive(&mut self) -> io::Result<()> {
        if !self.has_partial_record() {
            self.record_began = Instant::now();
        }
        // Waiting calls keep their buffer allocated, so the next small ones go into the rest of it.
        let spare = self.input.capacity() - self.input.len();
        if self.running.is_empty() || spare < self.records.missing(&self.input) + SPARE_MIN {
            self.records.reserve(&mut self.input, READ_BYTES);
        }
        let was_established = self.stream.is_established();
        let read = self.stream.try_read_buf(&mut self.input);
        if !was_established {
            self.on_handshake(&read);
        }
        match read {
            Ok(0) => self.relay.load.set_closed(),
            Ok(count) => {
                self.server.metrics.received_bytes.increment(count as u64);
                self.last_progress = Instant::now();
                self.busy_since.get_or_insert(self.last_progress);
                self.offload_tls()?;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.busy_since = None,
            // Only TLS control data arrived, and much more of it may follow.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.busy_since.get_or_insert_with(Instant::now);
                self.offload_tls()?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Passes the TLS keys to the kernel if possible. This is safe only after a successful read, because the socket is
    /// then read again before the task waits.
    fn offload_tls(&mut self) -> io::Result<()> {
        if self.stream.offload_tls()? {
            self.relay.set_kernel_tls();
            self.server.metrics.encrypted_by_kernel.increment(1);
        }
        Ok(())
    }

    /// Runs the buffered calls, and returns whether some may remain because of the limits. A call that need not wait is
    /// answered inline.
    async fn run_calls(&mut self) -> io::Result<bool> {
        let (mut received_at, mut due) = (None, BATCH_DELAY_MAX);
        // Send the first half of the replies early, so that the client makes new calls while the second half runs.
        let mut half = std::mem::take(&mut self.is_lockstep).then_some(self.input.len() / 2);
        while self.has_capacity() && self.migration() == MigrationState::Here {
            // A relayed call has a reservation on the other node. Two nodes that each needed one more could deadlock.
            if !self.relay.is_relayed()
                && !self.intake.admit((&self.server.memory, &self.relay.load), &self.records, &mut self.input)
            {
                return Ok(false);
            }
            let Some(record) = self.records.next_record(&mut self.input).map_err(invalid)? else { return Ok(false) };
            let reservation = self.intake.finish(record.len());
            let received_at = *received_at.get_or_insert_with(Instant::now);
            self.record_began = received_at;
            if record.get(4..8) == Some(&REPLY) {
                if !self.callbacks.deliver_reply(record) {
                    return Err(invalid("reply matches no callback"));
                }
                continue;
            }
            let queued = received_at.elapsed();
            self.server.metrics.queued(queued);
            let is_half_batch = half.take_if(|half| self.input.len() < *half).is_some() && queued > HALF_BATCH_MIN;
            if is_half_batch || queued > due {
                self.send()?;
                (half, due) = (None, queued + BATCH_DELAY_MAX);
            }
            let bytes = record.len();
            let handling = rpcsec_gss::handle(self.server, self.relay, record);
            let mut call = trace::call(self.peer.ip(), handling);
            match poll_fn(|context| Poll::Ready(Pin::new(&mut call).poll(context))).await {
                Poll::Ready(outcome) => self.apply_outcome(outcome)?,
                Poll::Pending => {
                    self.running_bytes += bytes;
                    if bytes > READ_BYTES {
                        intake::detach(&mut self.input);
                    }
                    let (guard, load) = (self.server.memory.count_waiting_call(), &self.relay.load);
                    self.running.push(Box::pin(async move {
                        let outcome = intake::holding(reservation, load, call).await;
                        drop(guard);
                        (outcome, bytes)
                    }));
                }
            }
        }
        // No more calls are started for a client that is migrating.
        Ok(self.migration() == MigrationState::Here)
    }

    fn apply_outcome(&mut self, outcome: Outcome) -> io::Result<()> {
        match outcome {
            Outcome::Reply(reply) => self.output.push(reply),
            Outcome::Piped(reply, piped) => self.output.push_piped(reply, piped),
            Outcome::Encrypt(reply, config) => {
                self.output.push(reply);
                self.pending_tls = Some(config);
            }
            Outcome::WrongVersion(reply, version) => {
                self.server.metrics.wrong_version.increment(1);
                if !std::mem::replace(&mut self.logged_version, true) {
                    let (peer, version) = (self.peer, version_name(version));
                    tracing::warn!(%peer, %version, "client refused: mount with {}", self.server.served_versions());
                    *self.server.version_refusal.lock() = Some((peer.ip().to_canonical(), version, Instant::now()));
                }
                self.output.push(reply);
            }
            // The connection ends as after a migration.
            Outcome::Close if self.relay.is_redirected() => {}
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
                    self.last_progress = Instant::now();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.output.update_charge();
        self.relay.load.set_unsent(!self.output.is_empty());
        let unsent = self.stream.unsent_bytes();
        if unsent > 0 {
            self.stream.flush()?;
            if self.stream.unsent_bytes() < unsent {
                self.last_progress = Instant::now();
            }
        }
        Ok(())
    }

    fn check_stall(&mut self) -> io::Result<()> {
        self.server.namespace.keep_names(self.relay.sender().address);
        let stall = self.server.stall();
        let is_partial = self.has_partial_record() && !self.intake.is_waiting();
        // The call that renews the lease may be behind the one that this node does not read yet.
        if let Some((client, _)) = self.client.as_ref().filter(|_| self.intake.is_waiting()) {
            client.renew(self.server.now());
        }
        let is_mid_transfer = is_partial || !self.output.is_empty() || self.stream.unsent_bytes() > 0;
        if is_mid_transfer && self.running.is_empty() && self.last_progress.elapsed() > stall {
            return Err(invalid("client stalled within an RPC record"));
        }
        if is_partial && self.has_capacity() && self.record_began.elapsed() > stall * RECORD_STALLS {
            return Err(invalid("timed out receiving an RPC record"));
        }
        // Free the buffers of an idle connection. Hundreds of clients may have sixteen each, mostly idle.
        if self.input.is_empty() {
            self.input = BytesMut::new();
            self.stream.free_buffers();
        }
        Ok(())
    }
}

/// Waits until the client's migration state changes.
async fn migration_changed(client: &mut Option<(Arc<ClientShared>, watch::Receiver<MigrationState>)>) {
    let Some((_, migration)) = client else { return std::future::pending().await };
    if migration.changed().await.is_err() {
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
