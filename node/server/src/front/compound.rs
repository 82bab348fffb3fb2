//! Executes a COMPOUND (RFC 8881 §2.10.6, §16.2): the order of operations, size limits and the reply.
//!
//! Invariants: operations run in order and stop at the first failure. Every operation that ran has its result in the
//! reply. No reply exceeds the session's negotiated size.

use std::{future::ready, sync::Arc};

use forebay_pages::{Charge, Piped};
use forebay_proto::{
    nfs4::{
        Attr, Bitmap, CompoundHeader, Op, OpNumber, OpReply, PROC_COMPOUND, PROC_NULL, PROGRAM, Status, VERSION,
        attr::KNOWS_REMOVED,
        ops::{LAST_MINOR_1, LAST_MINOR_2, OP_ILLEGAL, sequence::SequenceArgs},
    },
    rpc::{self, AcceptStatus, AuthFlavor, AuthStatus, Call, CallHeader, Credential, ReplyHeader, RpcError},
    xdr::{Encoded, Mark, Reader, Writer, Xdr},
};
use forebay_telemetry::{metrics::Stopwatch, trace};
use futures_util::{FutureExt as _, future::BoxFuture};
use xxhash_rust::xxh3::xxh3_64;

pub use super::outcome::Outcome;
use super::{
    dispatch,
    relay::{self, Relay, Routed},
    route::RoutingKey,
    sequence::{self, CallShape, SequenceStart, SlotGuard},
};
use crate::{
    calls::subject::Subject,
    connection_load::Admission,
    encryption::suffix_matches,
    files::Caller,
    nfs3,
    ops::{Context, OutOfLine, Peer, getattr, layouts, readdir},
    server::Server,
    state::{clients::ClientShared, refused_unlinks::names_in, sessions::Transmission},
    traffic::Usage,
};

/// Bytes of arguments that are hashed to detect a false retry. Hashing a whole WRITE would cost too much.
const DIGEST_BYTES: usize = 512;

/// Handles one RPC record.
pub async fn handle(server: &Arc<Server>, relay: &Relay, record: bytes::Bytes) -> Outcome {
    begin(server, relay, record).await
}

/// Decodes a record, and returns the future that handles it. Each level of `async fn` would hold a copy of the call, so
/// that future is the only one.
pub(super) fn begin<'a>(server: &'a Arc<Server>, relay: &'a Relay, record: bytes::Bytes) -> BoxFuture<'a, Outcome> {
    // In a cluster the record may have to be relayed unchanged.
    let raw = server.is_clustered().then(|| record.clone());
    let length = record.len();
    let refuse = |xid| Outcome::Reply(ReplyHeader::AuthError(AuthStatus::BAD_CREDENTIAL).without_results(xid));
    let outcome = match Call::decode(Reader::new(record)) {
        Err(RpcError::NotACall(_)) => Outcome::Close,
        Err(RpcError::Version { xid, .. }) => Outcome::Reply(ReplyHeader::RpcMismatch.without_results(xid)),
        Err(RpcError::Credential { xid, .. }) => refuse(xid),
        Ok(call) if call.header.program == relay::PROGRAM && raw.is_some() => relay.handshake(server, call),
        // Only a relaying node may vouch for a user.
        Ok(call) if matches!(call.header.credential, Credential::Vouched(_)) && !relay.is_relayed() => {
            refuse(call.header.xid)
        }
        Ok(call) => return begin_decoded(server, relay, ReceivedCall { call, whole: raw, length }),
    };
    Box::pin(ready(outcome))
}

/// A received call.
pub struct ReceivedCall {
    pub call: Call,
    /// The call's record, if it can be relayed as it is.
    pub whole: Option<bytes::Bytes>,
    /// The size of the record.
    pub length: usize,
}

/// Handles a decoded call.
pub async fn run(server: &Arc<Server>, relay: &Relay, received: ReceivedCall) -> Outcome {
    begin_decoded(server, relay, received).await
}

#[inline]
fn begin_decoded<'a>(server: &'a Arc<Server>, relay: &'a Relay, received: ReceivedCall) -> BoxFuture<'a, Outcome> {
    let header = &received.call.header;
    if let Some(outcome) = check_encryption(server, relay, header) {
        return Box::pin(ready(outcome));
    }
    if server.serves_nfs3() && nfs3::is_nfs3_call(header) {
        let handling = nfs3::handle_on(server, relay.sender(), Some((&relay.load, received.length)), received.call);
        return Box::pin(handling.map(|reply| reply.map_or(Outcome::Close, Outcome::Reply)));
    }
    match unless_compound(server, &received.call) {
        Some(outcome) => Box::pin(ready(outcome)),
        None => compound(server, relay, received),
    }
}

/// The reply to a probe for TLS, or to a call that lacks required encryption.
fn check_encryption(server: &Server, relay: &Relay, header: &CallHeader) -> Option<Outcome> {
    if let (PROC_NULL, Credential::Other(AuthFlavor::TLS, _)) = (header.procedure, &header.credential) {
        let may_start_tls = !relay.is_encrypted() && !relay.has_seen_compound();
        return Some(match server.encryption().filter(|_| may_start_tls).and_then(|encryption| encryption.config()) {
            Some(config) => Outcome::Encrypt(rpc::starttls_reply(header.xid), config),
            // A reply without the STARTTLS verifier declines TLS.
            None => Outcome::Reply(ReplyHeader::Accepted(AcceptStatus::Success).without_results(header.xid)),
        });
    }
    // Linux sends MOUNT and NLM unencrypted even for a TLS mount. Neither gives access to data.
    let is_mount = matches!(header.program, forebay_proto::nfs3::mount::PROGRAM | nfs3::nlm::PROGRAM);
    if header.procedure != PROC_NULL
        && !is_mount
        && !relay.is_encrypted()
        && server.encryption().is_some_and(|encryption| encryption.is_required)
    {
        server.metrics.in_the_clear.increment(1);
        return Some(Outcome::Reply(ReplyHeader::AuthError(AuthStatus::TOO_WEAK).without_results(header.xid)));
    }
    None
}

/// The reply to anything but an NFSv4 COMPOUND with a supported credential.
fn unless_compound(server: &Server, Call { header, arguments }: &Call) -> Option<Outcome> {
    // A node that may be a copy of this one asks for its identity, which needs no session.
    let is_exchange_id = || {
        let mut reader = arguments.clone();
        CompoundHeader::decode(&mut reader).is_ok() && matches!(Op::decode(&mut reader), Ok(Op::ExchangeId(_)))
    };
    let mismatch = || {
        let version = |is_3: bool| if is_3 { forebay_proto::nfs3::VERSION } else { VERSION };
        let (low, high) = (version(server.serves_nfs3()), version(!server.options.nfs4));
        ReplyHeader::Accepted(AcceptStatus::ProgramMismatch { low, high })
    };
    let reply = match (header.program, header.version, header.procedure) {
        // This is no refusal, since a client that negotiates goes on to NFSv3.
        (PROGRAM, VERSION, _) if !server.options.nfs4 && !is_exchange_id() => mismatch(),
        (PROGRAM, VERSION, PROC_COMPOUND) if matches!(header.credential, Credential::Other(..)) => {
            ReplyHeader::AuthError(AuthStatus::TOO_WEAK)
        }
        (PROGRAM, VERSION, PROC_COMPOUND) => return None,
        (PROGRAM, VERSION, PROC_NULL) => ReplyHeader::Accepted(AcceptStatus::Success),
        (PROGRAM, VERSION, _) => ReplyHeader::Accepted(AcceptStatus::ProcedureUnavailable),
        (PROGRAM, version, _) => return Some(Outcome::WrongVersion(mismatch().without_results(header.xid), version)),
        _ => ReplyHeader::Accepted(AcceptStatus::ProgramUnavailable),
    };
    Some(Outcome::Reply(reply.without_results(header.xid)))
}

/// Whether the sender's TLS identity matches the session or client in the call's first operation. Always true if TLS is
/// not configured.
fn matches_tls_identity(server: &Server, caller: &Caller, operations: &[u8]) -> bool {
    if server.encryption().is_none() {
        return true;
    }
    let matches = |client: &ClientShared| suffix_matches(client.mark.as_deref(), caller.shown.as_ref());
    match RoutingKey::parse(operations) {
        Some(RoutingKey::Session(session)) => {
            server.sessions.find(&session).map_or(true, |found| matches(&found.client))
        }
        Some(RoutingKey::Client(client)) => server.clients.lock().shared(client).is_none_or(|client| matches(client)),
        _ => true,
    }
}

fn operations_in(mut reader: Reader, count: u32) -> impl Iterator<Item = Op> {
    (0..count).map_while(move |_| Op::decode(&mut reader).ok())
}

fn has_mutation(operations: Reader, count: u32) -> bool {
    operations_in(operations, count).any(|op| dispatch::waits_through_outages(&op))
}

/// A COMPOUND reply under construction.
struct ReplyBuilder {
    writer: Writer,
    head: Mark,
    count_at: Mark,
    results: u32,
    status: Status,
}

impl ReplyBuilder {
    fn begin(xid: u32, header: &CompoundHeader) -> Self {
        let mut writer = Writer::new();
        ReplyHeader::Accepted(AcceptStatus::Success).encode(xid, &mut writer);
        let head = writer.mark();
        Status::Ok.encode(&mut writer);
        header.tag.encode(&mut writer);
        let count_at = writer.mark();
        writer.u32(0);
        Self { writer, head, count_at, results: 0, status: Status::Ok }
    }

    fn push(&mut self, reply: &OpReply) {
        self.status = reply.status();
        self.results += 1;
        reply.encode(&mut self.writer);
    }

    fn finish(&mut self) -> Encoded {
        self.writer.patch_u32(self.head, self.status.number());
        self.writer.patch_u32(self.count_at, self.results);
        std::mem::take(&mut self.writer).finish()
    }
}

#[inline]
fn compound<'a>(server: &'a Arc<Server>, relay: &'a Relay, received: ReceivedCall) -> BoxFuture<'a, Outcome> {
    let ReceivedCall { call, whole: raw, length } = received;
    // A block that follows its allocation is built in place. The future of an `async fn` would be copied there.
    let future = Box::write(Box::new_uninit(), async move {
        let xid = call.header.xid;
        // In a cluster a call that was unwrapped from RPCSEC_GSS here may also have to be relayed.
        let unwrapped = (raw.is_none() && server.is_clustered()).then(|| call.arguments.rest());
        let mut reader = call.arguments;
        let Ok(header) = CompoundHeader::decode(&mut reader) else {
            let garbage = ReplyHeader::Accepted(AcceptStatus::GarbageArguments);
            return Outcome::Reply(garbage.without_results(xid));
        };
        let mut builder = ReplyBuilder::begin(xid, &header);
        if !matches!(header.minor_version, 1 | 2) {
            builder.status = Status::MinorVersMismatch;
            return Outcome::WrongVersion(builder.finish(), header.minor_version);
        }
        if std::str::from_utf8(&header.tag).is_err() {
            builder.status = Status::Inval;
            return Outcome::Reply(builder.finish());
        }
        if relay.redirects(server, reader.rest_slice()) {
            return Outcome::Close;
        }
        relay.record_compound();
        // Look up the groups before routing, because the client's home node may change during the wait.
        let groups = server.groups_of(&call.header.credential).await;
        if (raw.is_some() || unwrapped.is_some()) && !relay.is_here(server, reader.rest_slice()) {
            let raw = raw.unwrap_or_else(|| call.header.record(&unwrapped.unwrap_or_default()));
            let _counted = has_mutation(reader.clone(), header.operations).then(|| relay.load.count_mutation());
            match Box::pin(relay.route(server, &raw, &reader.rest())).await {
                Routed::Here => {}
                Routed::Answered(reply) => return Outcome::Reply(reply),
                Routed::Nobody => return Outcome::Close,
            }
        }
        let caller = relay.caller(call.header.credential, groups);
        let is_identity_valid = matches_tls_identity(server, &caller, reader.rest_slice());
        let shape = CallShape { length, operations: header.operations };
        let mut cx = Context::new(server, &caller, Peer::Nfs4 { minor_version: header.minor_version, slot: None });
        (cx.callbacks, cx.is_encoding) = (relay.callbacks(), true);
        cx.admission = Some(Admission::new(&relay.load, length));
        if let Some(delay) = cx.throttle_delay() {
            Box::pin(tokio::time::sleep(delay)).await;
            cx.began = std::time::Instant::now();
        }
        let watch = Stopwatch::started(cx.began);
        Execution {
            cx,
            relay,
            reader,
            reply: builder,
            is_identity_valid,
            slot: None,
            shape,
            index: 0,
            watch,
            has_waited: false,
            results: None,
            piped: None,
            usage: Usage::default(),
            duration: std::time::Duration::ZERO,
        }
        .run()
        .await
    });
    Box::into_pin(future)
}

/// A COMPOUND in progress.
struct Execution<'a> {
    cx: Context<'a>,
    relay: &'a Relay,
    reader: Reader,
    reply: ReplyBuilder,
    /// See [`matches_tls_identity`].
    is_identity_valid: bool,
    slot: Option<SlotGuard>,
    shape: CallShape,
    /// The number of operations started.
    index: u32,
    watch: Stopwatch,
    has_waited: bool,
    results: Option<Charge>,
    /// Piped data that ends the reply.
    piped: Option<Piped>,
    /// What the operations so far add to the client's traffic.
    usage: Usage<u64>,
    duration: std::time::Duration,
}

/// How far a COMPOUND got without waiting.
enum Step {
    /// To its end, or to the first operation that failed.
    Finished,
    /// The call is a retransmission, and this is the cached reply.
    Replayed(Encoded),
    /// To this operation, which has to wait.
    Pending(Box<Op>),
}

impl Execution<'_> {
    async fn run(&mut self) -> Outcome {
        loop {
            match self.advance() {
                Step::Finished => break,
                Step::Replayed(reply) => return Outcome::Reply(reply),
                // Boxed, because the state of waiting operations would make every call's future large.
                Step::Pending(op) => match Box::pin(self.wait(*op)).await {
                    Ok(reply) if self.add_checked(&reply) => {}
                    Ok(_) => break,
                    Err(replayed) => return Outcome::Reply(replayed),
                },
            }
        }
        if let Ok(node) = self.cx.file() {
            self.relay.load.record_use(&node.export);
        }
        let encoded = self.reply.finish();
        if let Some(slot) = self.slot.take() {
            slot.finish(&encoded);
        }
        match self.piped.take() {
            Some(piped) => Outcome::Piped(encoded, piped),
            None => Outcome::Reply(encoded),
        }
    }

    /// Runs operations as long as none has to wait.
    fn advance(&mut self) -> Step {
        while self.index < self.shape.operations {
            let first = self.index == 0;
            self.index += 1;
            self.cx.last = self.index == self.shape.operations;
            let number = match self.read_op_number() {
                Ok(number) => number,
                Err((number, status)) => return self.end(&OpReply::Other(number, status)),
            };
            if first && !self.is_identity_valid {
                let has_clientid = matches!(number, OpNumber::CreateSession | OpNumber::DestroyClientid);
                let status = if has_clientid { Status::StaleClientid } else { Status::BadSession };
                return self.end(&OpReply::failed(number, status));
            }
            // Arguments and results are used by reference. They are large, and moving them costs more than most
            // operations.
            let decoded = Op::decode_arguments(number, &mut self.reader);
            if self.cx.is_traced
                && let Ok(op) = &decoded
            {
                self.cx.observe(Subject::of_operation(op));
            }
            self.cx.is_accompanying |= number == OpNumber::GetAttr && self.is_next_on_open();
            let proceed = match &decoded {
                Err(_) => return self.end(&OpReply::failed(number, Status::BadXdr)),
                Ok(Op::Sequence(args)) if first => match self.sequence_now(args) {
                    Some(Err(replayed)) => return Step::Replayed(replayed),
                    Some(Ok(reply)) => Some(self.add(&reply)),
                    None => None,
                },
                Ok(op) => match self.check_position(number, first).and_then(|()| self.check_flavor(op)) {
                    Ok(()) => self.execute_now(op).as_ref().map(|reply| self.add_checked(reply)),
                    Err(status) => return self.end(&OpReply::failed(number, status)),
                },
            };
            match proceed {
                Some(true) => {}
                Some(false) => break,
                None => return decoded.map_or(Step::Finished, |op| Step::Pending(Box::new(op))),
            }
        }
        Step::Finished
    }

    /// Ends the COMPOUND with an operation that could not be run.
    fn end(&mut self, reply: &OpReply) -> Step {
        self.add(reply);
        Step::Finished
    }

    /// Runs an operation at which [`Execution::advance`] stopped. `Err` is the cached reply to a retransmission.
    async fn wait(&mut self, op: Op) -> Result<OpReply, Encoded> {
        self.has_waited = true;
        match op {
            Op::Sequence(args) => {
                let start = sequence::begin(self.cx.server, &args, self.shape, self.digest()).await;
                self.apply_sequence(&args, start)
            }
            op => {
                let is_cached = self.slot.as_ref().is_none_or(SlotGuard::caches);
                let is_wrapped =
                    !self.relay.can_splice() || matches!(self.cx.caller.credential, Credential::Vouched(_));
                self.cx.may_pipe = self.cx.last && !is_cached && !is_wrapped;
                let began = dispatch::waits_through_outages(&op).then(std::time::Instant::now);
                if began.is_some() && !self.cx.is_traced {
                    self.cx.observe(Subject::of_operation(&op));
                }
                if matches!(&op, Op::GetAttr(args) if args.attributes.has(KNOWS_REMOVED)) {
                    let (mut reader, left) = (self.reader.clone(), self.index..self.shape.operations);
                    let later = left.map_while(move |_| Op::decode(&mut reader).ok());
                    Box::pin(getattr::prepare_for_cache(&mut self.cx, later)).await;
                }
                let reply = dispatch::run(&mut self.cx, op).await;
                began.into_iter().for_each(|began| self.cx.record_mutation(began.elapsed()));
                Ok(reply)
            }
        }
    }

    /// Appends an operation's result. Returns whether the next operation is to run.
    fn add(&mut self, reply: &OpReply) -> bool {
        let number = reply.number();
        let status = self.append_within_limit(reply);
        self.cx.is_accompanying |= !is_trivial(number);
        let is_timed = self.has_waited || self.cx.last || status != Status::Ok || !is_trivial(number);
        let elapsed = if is_timed { self.watch.lap() } else { std::time::Duration::ZERO };
        self.cx.server.metrics.operation(number, status, elapsed, || self.cx.origin());
        trace::record_span(elapsed, status != Status::Ok, || (operation_name(number), Vec::new()));
        self.usage.add_operation(elapsed);
        self.duration += elapsed;
        if status == Status::Ok {
            self.count_bytes(reply);
            if let Some(payload) = self.cx.out_of_line.take() {
                self.attach_payload(payload);
            }
            self.results = self.cx.server.memory.count_results(self.reply.writer.len());
        }
        self.cx.observe_status(status);
        if self.cx.last || status != Status::Ok {
            self.cx.end_observation();
            self.cx.record_usage(std::mem::take(&mut self.usage), (self.duration, status));
        }
        status == Status::Ok
    }

    /// Attaches the out-of-line data to the last result. It was sized to fit the reply.
    fn attach_payload(&mut self, payload: OutOfLine) {
        match payload {
            OutOfLine::Entries(entries) => self.reply.writer.insert_before(readdir::TRAILER_BYTES, entries),
            OutOfLine::Pieces(pieces) => {
                self.count_read(pieces.iter().map(|piece| piece.len() as u64).sum());
                self.reply.writer.fill(pieces);
            }
            OutOfLine::Piped(piped) => {
                self.count_read(piped.len() as u64);
                self.reply.writer.announce(piped.len());
                self.piped = Some(piped);
            }
        }
    }

    fn count_bytes(&mut self, reply: &OpReply) {
        match reply {
            OpReply::Read(Ok(read)) => self.count_read(read.data.len() as u64),
            OpReply::ReadPlus(Ok(read)) => self.count_read(read.data_bytes()),
            OpReply::Write(Ok(written)) => {
                self.cx.server.metrics.write_bytes.increment(written.count.into());
                self.usage.written_bytes += u64::from(written.count);
            }
            _ => {}
        }
    }

    fn count_read(&mut self, bytes: u64) {
        self.cx.server.metrics.read_bytes.increment(bytes);
        self.usage.read_bytes += bytes;
    }

    /// Reads the next operation number. `Err` has the number and status to reply with if it cannot be run.
    fn read_op_number(&mut self) -> Result<OpNumber, (u32, Status)> {
        let Ok(number) = self.reader.u32() else { return Err((OP_ILLEGAL, Status::BadXdr)) };
        let last = if self.cx.peer.minor_version() == 1 { LAST_MINOR_1 } else { LAST_MINOR_2 };
        if number < 3 || number > last {
            return Err((OP_ILLEGAL, Status::OpIllegal));
        }
        // A valid but unsupported operation ends the COMPOUND, so its arguments need not be decoded.
        OpNumber::from_number(number)
            .ok_or_else(|| (number, if self.slot.is_some() { Status::NotSupp } else { Status::OpNotInSession }))
    }

    /// Checks that an operation is allowed at this position (RFC 8881 §2.10.6.3 and §18.35 to §18.50).
    fn check_position(&self, number: OpNumber, first: bool) -> Result<(), Status> {
        let is_only_op = self.shape.operations == 1;
        match number {
            OpNumber::Sequence => Err(Status::SequencePos),
            OpNumber::BindConnToSession if !is_only_op => Err(Status::NotOnlyOp),
            OpNumber::ExchangeId
            | OpNumber::CreateSession
            | OpNumber::DestroySession
            | OpNumber::DestroyClientid
            | OpNumber::BindConnToSession
                if first =>
            {
                if is_only_op {
                    Ok(())
                } else {
                    Err(Status::NotOnlyOp)
                }
            }
            _ if self.slot.is_none() => Err(Status::OpNotInSession),
            _ => Ok(()),
        }
    }

    /// Fails with WRONGSEC if the current filehandle's export does not accept the call's flavour (RFC 8881 §2.6.3.1).
    /// Normally the operation that set the filehandle fails first (see [`Execution::reports_wrongsec`]), but a SAVEFH
    /// may come between.
    fn check_flavor(&self, op: &Op) -> Result<(), Status> {
        if self.cx.is_too_weak && !allows_any_flavor(op) { Err(Status::WrongSec) } else { Ok(()) }
    }

    /// Appends an operation's result, or the refusal if it entered an export that does not accept the call's port or
    /// flavour. Returns whether the next operation is to run.
    fn add_checked(&mut self, reply: &OpReply) -> bool {
        let Some(number) = OpNumber::from_number(reply.number()) else { return self.add(reply) };
        let status = match (reply.status(), self.cx.file()) {
            (Status::Ok, Ok(node)) if self.cx.check_port(&node.export).is_err() => Status::Perm,
            (Status::Ok, _) if self.cx.is_too_weak && self.reports_wrongsec(number) => {
                return self.add(&OpReply::failed(number, Status::WrongSec));
            }
            (Status::Ok, _) => return self.add(reply),
            (status, _) => status,
        };
        if number == OpNumber::PutFh
            && layouts::is_lost_by_linux(status)
            && matches!(self.next_op(), Some(Op::LayoutGet(_)))
        {
            self.add(&OpReply::PutFh(Ok(())));
            return self.add(&OpReply::failed(OpNumber::LayoutGet, Status::LayoutUnavailable));
        }
        if status == reply.status() { self.add(reply) } else { self.add(&OpReply::failed(number, status)) }
    }

    /// Whether the next operation uses or ends an open. Clients put a GETATTR before those unasked.
    fn is_next_on_open(&self) -> bool {
        use OpNumber::{Close, DelegReturn, OpenDowngrade, Read, ReadPlus, Write};
        let next = self.reader.rest_slice().first_chunk().and_then(|it| OpNumber::from_number(u32::from_be_bytes(*it)));
        !self.cx.last && matches!(next, Some(Close | DelegReturn | OpenDowngrade | Read | ReadPlus | Write))
    }

    fn next_op(&self) -> Option<Op> {
        if self.cx.last { None } else { Op::decode(&mut self.reader.clone()).ok() }
    }

    /// Whether WRONGSEC is reported on this operation. One that puts a filehandle does not report it if the next
    /// operation does so itself or is allowed with any flavour.
    fn reports_wrongsec(&self, number: OpNumber) -> bool {
        if !puts_filehandle(number) {
            return matches!(number, OpNumber::Lookup | OpNumber::LookupP);
        }
        self.next_op()
            .is_some_and(|op| !allows_any_flavor(&op) && !matches!(op, Op::Lookup(_) | Op::LookupP(()) | Op::Open(_)))
    }

    /// Hashes what follows SEQUENCE. SEQUENCE itself is excluded, because a retransmission may have another highest
    /// slot.
    fn digest(&self) -> u64 {
        let rest = self.reader.rest_slice();
        xxh3_64(&rest[..rest.len().min(DIGEST_BYTES)]) ^ rest.len() as u64 | 1
    }

    /// Runs SEQUENCE, or returns `None` if it has to wait. `Err` is the cached reply to a retransmission.
    fn sequence_now(&mut self, args: &SequenceArgs) -> Option<Result<OpReply, Encoded>> {
        let now = self.cx.server.at(self.cx.began);
        let start = sequence::begin_now(self.cx.server, args, self.shape, self.digest(), now)?;
        Some(self.apply_sequence(args, start))
    }

    fn apply_sequence(
        &mut self,
        args: &SequenceArgs,
        start: Result<SequenceStart, Status>,
    ) -> Result<OpReply, Encoded> {
        self.track_refused(args, &start);
        match start {
            Err(status) => Ok(OpReply::Sequence(Err(status))),
            Ok(SequenceStart::Replay(reply)) => Err(with_xid(&reply, &self.reply.writer)),
            Ok(SequenceStart::New(mut reply, slot)) => {
                let now = self.cx.server.at(self.cx.began);
                if let Some(connection) = self.cx.callbacks {
                    slot.session.back.observe(connection);
                    reply.status_flags = slot.session.status_flags(now);
                }
                self.relay.set_client(&slot.session.client);
                slot.session.client.record_call(now, self.relay.is_relayed());
                let minor_version = self.cx.peer.minor_version();
                self.cx.peer = Peer::Nfs4 { minor_version, slot: Some((slot.session.clone(), slot.slot)) };
                self.slot = Some(slot);
                Ok(OpReply::Sequence(Ok(reply)))
            }
        }
    }

    /// Keeps the [refused unlinks](crate::state::refused_unlinks) of the COMPOUND's client up to date.
    fn track_refused(&self, args: &SequenceArgs, start: &Result<SequenceStart, Status>) {
        let Some(witness) = self.cx.server.replay_witness() else { return };
        let now = self.cx.server.at(self.cx.began);
        let names = || names_in(operations_in(self.reader.clone(), self.shape.operations - 1));
        match start {
            Err(Status::BadSession) => {
                if let (Some(name), _) = names() {
                    let transmission = Transmission::new((&args.session, args.slot, args.sequence), self.digest());
                    witness.refused.lock().insert(&args.session, (transmission, name), now);
                }
            }
            Ok(SequenceStart::New(_, slot)) => {
                let client = &slot.session.client;
                if client.may_retransmit(now) && witness.refused.lock().has_any(client.id) {
                    let (_, used) = names();
                    witness.refused.lock().forget_names(client.id, &used);
                }
            }
            _ => {}
        }
    }

    /// Runs an operation, or returns `None` if it has to wait.
    fn execute_now(&mut self, op: &Op) -> Option<OpReply> {
        let (limit, too_big) = self.limit();
        self.cx.room = limit.saturating_sub(self.reply.writer.len());
        if dispatch::result_bound(op) > self.cx.room {
            return Some(OpReply::failed(op.number(), too_big));
        }
        dispatch::run_now(&mut self.cx, op)
    }

    fn limit(&self) -> (usize, Status) {
        let Some(slot) = &self.slot else { return (usize::MAX, Status::RepTooBig) };
        let fore = &slot.session.fore;
        if slot.caches() && fore.max_response_size_cached < fore.max_response_size {
            (fore.max_response_size_cached as usize, Status::RepTooBigToCache)
        } else {
            (fore.max_response_size as usize, Status::RepTooBig)
        }
    }

    /// Appends a result, or an error if it does not fit. Returns the status that was appended.
    fn append_within_limit(&mut self, reply: &OpReply) -> Status {
        let (limit, too_big) = self.limit();
        let mark = self.reply.writer.mark();
        self.reply.push(reply);
        if self.reply.writer.len() <= limit {
            return self.reply.status;
        }
        // Even a failure can be too large: DENIED names the lock's owner in up to a kilobyte.
        self.reply.writer.truncate(mark);
        self.reply.results -= 1;
        let refused = match OpNumber::from_number(reply.number()) {
            Some(number) => OpReply::failed(number, too_big),
            None => OpReply::Other(reply.number(), too_big),
        };
        self.reply.push(&refused);
        too_big
    }
}

/// Whether an operation is allowed with any security flavour, because it reveals nothing about the current object. The
/// lease time is included because Linux requests it with its machine credential.
fn allows_any_flavor(op: &Op) -> bool {
    match op {
        Op::SaveFh(()) | Op::SecInfo(_) | Op::SecInfoNoName(_) => true,
        Op::GetAttr(args) => args.attributes.is_subset_of(&Bitmap::of(&[Attr::LeaseTime])),
        op => puts_filehandle(op.number()),
    }
}

/// Whether an operation replaces the current filehandle without using it.
fn puts_filehandle(number: OpNumber) -> bool {
    matches!(number, OpNumber::PutFh | OpNumber::PutRootFh | OpNumber::PutPubFh | OpNumber::RestoreFh)
}

/// Whether an operation that does not wait is too short to be worth a reading of the clock. Its time counts for the next.
fn is_trivial(number: u32) -> bool {
    OpNumber::from_number(number).is_some_and(|number| {
        puts_filehandle(number) || matches!(number, OpNumber::Sequence | OpNumber::GetFh | OpNumber::SaveFh)
    })
}

fn operation_name(number: u32) -> String {
    OpNumber::from_number(number).map_or_else(|| format!("operation {number}"), |op| op.name().to_owned())
}

/// Returns a cached reply with the XID of the retransmission.
fn with_xid(reply: &Encoded, current: &Writer) -> Encoded {
    reply.with_prefix(&current.prefix::<4>())
}
