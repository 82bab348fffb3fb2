//! NFSv3 and MOUNT (RFC 1813), implemented by converting calls to the NFSv4 operations in [`crate::ops`].
//!
//! The lock manager is in [`nlm`]. Invariants: any node answers any call. A retransmitted
//! mutation does not fail because it was already executed, whichever node receives it.

mod acl;
mod convert;
mod mount;
mod mutations;
pub(crate) mod nlm;
mod object;
mod readdir;
mod reads;

use std::{
    net::IpAddr,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_proto::{
    limits::RECORD_MAX,
    nfs3::{self, Call, ProcedureResult, Reply},
    nfs4::{OpNumber, Status},
    rpc::{self, AcceptStatus, AuthFlavor, AuthStatus, CallHeader, Credential, ReplyHeader},
    xdr::{Encoded, Reader, Writer, XdrError},
};
use forebay_telemetry::{metrics::Stopwatch, trace};

use crate::{
    calls::subject::{Change, Subject},
    connection_load::{Admission, ConnectionLoad},
    encryption::TlsIdentity,
    files::Caller,
    ops::{Context, Peer, Retry, admission},
    server::Server,
    state::drc::CallId,
};

/// How long a call is retried internally before the client gets JUKEBOX. Linux retries that after five seconds with a
/// new XID, so an executed mutation would not be recognized. It retransmits after a minute.
const RETRY_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum size of a reply without its payload.
const REPLY_OVERHEAD: usize = 512;

/// Where a call comes from.
#[derive(Clone, Debug)]
pub struct Sender {
    pub address: IpAddr,
    /// See [`Caller::shown`].
    pub shown: Option<TlsIdentity>,
    /// The connection is recent, so the call may be a retransmission from an earlier one.
    pub is_new: bool,
}

/// Whether a call is for this module.
pub(crate) fn is_nfs3_call(header: &CallHeader) -> bool {
    let program = (header.program, header.version);
    program == (nfs3::PROGRAM, nfs3::VERSION)
        || matches!(header.program, nfs3::mount::PROGRAM | nfs3::acl::PROGRAM | nlm::PROGRAM)
}

/// Handles a call.
pub async fn handle(server: &Arc<Server>, sender: Sender, call: rpc::Call) -> Encoded {
    let xid = call.header.xid;
    let reply = handle_on(server, sender, None, call).await;
    reply.unwrap_or_else(|| ReplyHeader::Accepted(AcceptStatus::SystemError).without_results(xid))
}

/// Handles a MOUNT call that came over UDP. `None` means no reply, so that the client repeats it.
pub async fn handle_datagram(server: &Arc<Server>, from: std::net::SocketAddr, call: rpc::Call) -> Option<Encoded> {
    let load = ConnectionLoad::default();
    load.set_port(from.port());
    let sender = Sender { address: from.ip(), shown: None, is_new: true };
    Box::pin(handle_on(server, sender, Some((&load, 0)), call)).await
}

/// A call's connection, and the size of its record.
type Origin<'a> = Option<(&'a ConnectionLoad, usize)>;

/// Like [`handle`]. `None` means that the connection must be closed, because the call is a mutation and the node lease
/// has lapsed since the connection was accepted. The client has retried elsewhere or will retransmit.
pub(crate) async fn handle_on(
    server: &Arc<Server>,
    sender: Sender,
    origin: Origin<'_>,
    call: rpc::Call,
) -> Option<Encoded> {
    if call.header.program == nlm::PROGRAM {
        return Box::pin(nlm::handle(server, sender, origin, call)).await;
    }
    let rpc::Call { mut header, mut arguments } = call;
    let xid = header.xid;
    let refuse = |status| Some(ReplyHeader::Accepted(status).without_results(xid));
    if let Credential::Other(AuthFlavor(_), _) = header.credential {
        return Some(ReplyHeader::AuthError(AuthStatus::TOO_WEAK).without_results(header.xid));
    }
    match (header.program, header.version, header.procedure) {
        (nfs3::mount::PROGRAM, nfs3::mount::VERSION, _) => {}
        // MOUNT 1 and 2 differ only in MNT, which returns an NFSv2 filehandle, and in EXPORTALL.
        (nfs3::mount::PROGRAM, 1 | 2, 1) => return refuse(AcceptStatus::ProcedureUnavailable),
        (nfs3::mount::PROGRAM, 1 | 2, 6) => header.procedure = 5,
        (nfs3::mount::PROGRAM, 1 | 2, _) => {}
        (nfs3::mount::PROGRAM, ..) => {
            return refuse(AcceptStatus::ProgramMismatch { low: 1, high: nfs3::mount::VERSION });
        }
        (nfs3::acl::PROGRAM, version, _) if version != nfs3::acl::VERSION => {
            return refuse(AcceptStatus::ProgramMismatch { low: nfs3::acl::VERSION, high: nfs3::acl::VERSION });
        }
        _ => {}
    }
    let rest = is_non_idempotent(&header).then(|| arguments.rest());
    let request = match decode(&header, &mut arguments) {
        Ok(Some(request)) => request,
        Ok(None) => return refuse(AcceptStatus::ProcedureUnavailable),
        Err(_) => return refuse(AcceptStatus::GarbageArguments),
    };
    server.metrics.nfs3_calls.increment(1);
    let groups = server.groups_of(&header.credential).await;
    let address = sender.address;
    let caller = Caller { address, credential: header.credential, groups, shown: sender.shown };
    let Some(rest) = rest else { return run(context(server, &caller, origin, None), xid, request).await };
    let call = CallId::new(address, (xid, header.procedure), &rest);
    let retry = Retry { call: caller.machine().call_digest(xid), may_repeat: sender.is_new };
    server.replies.try_once(call, Box::pin(run(context(server, &caller, origin, Some(retry)), xid, request))).await
}

/// A call of one of the programs.
enum Request {
    Nfs(Call),
    Mount(nfs3::mount::Call),
    Acl(nfs3::acl::Call),
}

fn decode(header: &CallHeader, arguments: &mut Reader) -> Result<Option<Request>, XdrError> {
    if header.program == nfs3::mount::PROGRAM {
        return nfs3::mount::Call::decode(header.procedure, arguments).transpose().map(|call| call.map(Request::Mount));
    }
    if header.program == nfs3::acl::PROGRAM {
        return nfs3::acl::Call::decode(header.procedure, arguments).transpose().map(|call| call.map(Request::Acl));
    }
    Call::decode(header.procedure, arguments).transpose().map(|call| call.map(Request::Nfs))
}

/// Whether a call is non-idempotent: a second execution would fail, or undo what others did in between.
fn is_non_idempotent(header: &CallHeader) -> bool {
    // SETATTR; CREATE, MKDIR, SYMLINK, MKNOD, REMOVE, RMDIR, RENAME, LINK.
    header.program == nfs3::PROGRAM && matches!(header.procedure, 2 | 8..=15)
}

fn context<'a>(server: &'a Arc<Server>, caller: &'a Caller, origin: Origin<'a>, retry: Option<Retry>) -> Context<'a> {
    let mut cx = Context::new(server, caller, Peer::Nfs3 { retry });
    cx.room = RECORD_MAX as usize - REPLY_OVERHEAD;
    if let Some((load, bytes)) = origin {
        cx.term = load.term.get().copied().unwrap_or(cx.term);
        cx.admission = Some(Admission::new(load, bytes));
    }
    cx
}

async fn run(mut cx: Context<'_>, xid: u32, request: Request) -> Option<Encoded> {
    let mut writer = Writer::new();
    ReplyHeader::Accepted(AcceptStatus::Success).encode(xid, &mut writer);
    match request {
        Request::Mount(call) => Box::pin(mount::run(&mut cx, call)).await?.encode(&mut writer),
        Request::Acl(call) => Box::pin(run_acl(&mut cx, &call)).await?.encode(&mut writer),
        Request::Nfs(call) => {
            if let Some(delay) = cx.throttle_delay() {
                Box::pin(tokio::time::sleep(delay)).await;
                cx.began = std::time::Instant::now();
            }
            let (mut watch, operation) = (Stopwatch::started(cx.began), operation(&call));
            let is_mutation = is_mutation(&call) || operation == Some(OpNumber::Commit);
            if let Some(operation) = operation.filter(|_| is_mutation || cx.is_traced) {
                cx.observe(Subject::of_procedure(operation.name(), &call));
            }
            let (reply, status) = run_with_retries(&mut cx, &call).await?;
            let elapsed = watch.lap();
            if is_mutation {
                cx.record_mutation(elapsed);
            }
            cx.observe_status(status);
            cx.end_observation();
            if let Some(operation) = operation {
                cx.server.metrics.operation(operation as u32, status, elapsed, || cx.origin());
                trace::record_span(elapsed, status != Status::Ok, || (operation.name().to_owned(), Vec::new()));
                let mut usage = crate::traffic::Usage::default();
                usage.add_operation(elapsed);
                match &reply {
                    Reply::Read(Ok(read)) => usage.read_bytes = read.count.into(),
                    Reply::Write(Ok(written)) => usage.written_bytes = written.count.into(),
                    _ => {}
                }
                cx.record_usage(usage, (elapsed, status));
            }
            reply.encode(&mut writer);
        }
    }
    Some(writer.finish())
}

/// The NFSv4 operation under which a procedure is counted.
fn operation(call: &Call) -> Option<OpNumber> {
    Some(match call {
        Call::Null(()) => return None,
        Call::GetAttr(_) | Call::FsStat(_) | Call::FsInfo(_) | Call::PathConf(_) => OpNumber::GetAttr,
        Call::SetAttr(_) => OpNumber::SetAttr,
        Call::Lookup(_) => OpNumber::Lookup,
        Call::Access(_) => OpNumber::Access,
        Call::ReadLink(_) => OpNumber::ReadLink,
        Call::Read(_) => OpNumber::Read,
        Call::Write(_) => OpNumber::Write,
        Call::Create(_) | Call::Mkdir(_) | Call::Symlink(_) | Call::Mknod(_) => OpNumber::Create,
        Call::Remove(_) | Call::Rmdir(_) => OpNumber::Remove,
        Call::Rename(_) => OpNumber::Rename,
        Call::Link(_) => OpNumber::Link,
        Call::ReadDir(_) | Call::ReadDirPlus(_) => OpNumber::ReadDir,
        Call::Commit(_) => OpNumber::Commit,
    })
}

fn is_mutation(call: &Call) -> bool {
    use OpNumber::{Create, Link, Remove, Rename, SetAttr, Write};
    matches!(operation(call), Some(SetAttr | Write | Create | Remove | Rename | Link))
}

/// Runs [`procedure`], and retries it after DELAY for up to [`RETRY_TIMEOUT`]. `None` means close the connection.
async fn run_with_retries(cx: &mut Context<'_>, call: &Call) -> Option<(Reply, Status)> {
    let (began, is_mutation) = (cx.began, is_mutation(call));
    loop {
        let permit = is_mutation.then(|| admission::permit(cx));
        let (reply, status) = admission::under(permit, pin!(procedure(cx, call))).await;
        if let Next::Reply = after_attempt(cx, (is_mutation, status), began).await? {
            return Some((reply, status));
        }
    }
}

/// As [`run_with_retries`], for NFSACL.
async fn run_acl(cx: &mut Context<'_>, call: &nfs3::acl::Call) -> Option<nfs3::acl::Reply> {
    let (began, is_mutation) = (cx.began, matches!(call, nfs3::acl::Call::SetAcl(_)));
    cx.observe(if is_mutation { Subject::new("SETACL").changing(Change::Permissions) } else { Subject::new("GETACL") });
    loop {
        let (reply, status) = admission::permit(cx).scope(acl::run(cx, call)).await;
        if let Next::Reply = after_attempt(cx, (is_mutation, status), began).await? {
            cx.observe_status(status);
            cx.end_observation();
            return Some(reply);
        }
    }
}

enum Next {
    Reply,
    Retry,
}

/// Ends one attempt at a call that `began` earlier, and waits before a retry. `None` means close the connection.
async fn after_attempt(cx: &mut Context<'_>, (is_mutation, status): (bool, Status), began: Instant) -> Option<Next> {
    cx.mutation = None;
    if is_mutation && status == Status::Delay && (cx.term != cx.server.mutations.lease.term() || cx.has_client_left()) {
        return None;
    }
    let is_refused = cx.admission.as_ref().is_some_and(|admission| admission.is_refused);
    if status != Status::Delay || is_refused || began.elapsed() > RETRY_TIMEOUT {
        return Some(Next::Reply);
    }
    tokio::time::sleep(RETRY_DELAY).await;
    cx.began = Instant::now();
    Some(Next::Retry)
}

/// Runs a procedure, and returns its reply and status.
async fn procedure(cx: &mut Context<'_>, call: &Call) -> (Reply, Status) {
    /// Wraps a procedure's results as a reply with its status. Both versions number the statuses alike.
    macro_rules! with_status {
        ($name:ident, $results:expr) => {{
            let mut results = $results;
            if let Err(failed) = &mut results
                && failed.status == nfs3::Status::Jukebox
            {
                failed.status = convert::status(cx.delay_status());
            }
            let status = Status::from(results.status().number());
            (Reply::$name(results), status)
        }};
    }
    // This future is moved for every call, so the large futures of the less frequent procedures are boxed.
    match call {
        Call::Null(()) => (Reply::Null(()), Status::Ok),
        Call::GetAttr(file) => with_status!(GetAttr, reads::getattr(cx, file).await),
        Call::SetAttr(args) => with_status!(SetAttr, Box::pin(mutations::set_attr(cx, args)).await),
        Call::Lookup(args) => with_status!(Lookup, reads::lookup(cx, args).await),
        Call::Access(args) => with_status!(Access, reads::access(cx, args).await),
        Call::ReadLink(link) => with_status!(ReadLink, Box::pin(reads::read_link(cx, link)).await),
        Call::Read(args) => with_status!(Read, reads::read(cx, args).await),
        Call::Write(args) => with_status!(Write, Box::pin(mutations::write(cx, args)).await),
        Call::Create(args) => with_status!(Create, Box::pin(mutations::create(cx, args)).await),
        Call::Mkdir(args) => with_status!(Mkdir, Box::pin(mutations::mkdir(cx, args)).await),
        Call::Symlink(args) => with_status!(Symlink, Box::pin(mutations::symlink(cx, args)).await),
        Call::Mknod(args) => with_status!(Mknod, Box::pin(mutations::mknod(cx, args)).await),
        Call::Remove(args) => {
            with_status!(Remove, Box::pin(mutations::remove(cx, args, crate::ops::remove::Removal::File)).await)
        }
        Call::Rmdir(args) => {
            with_status!(Rmdir, Box::pin(mutations::remove(cx, args, crate::ops::remove::Removal::Directory)).await)
        }
        Call::Rename(args) => with_status!(Rename, Box::pin(mutations::rename(cx, args)).await),
        Call::Link(args) => with_status!(Link, Box::pin(mutations::link(cx, args)).await),
        Call::ReadDir(args) => with_status!(ReadDir, Box::pin(readdir::read_dir(cx, args)).await),
        Call::ReadDirPlus(args) => with_status!(ReadDirPlus, Box::pin(readdir::read_dir_plus(cx, args)).await),
        Call::FsStat(root) => with_status!(FsStat, Box::pin(reads::fs_stat(cx, root)).await),
        Call::FsInfo(root) => with_status!(FsInfo, Box::pin(reads::fs_info(cx, root)).await),
        Call::PathConf(file) => with_status!(PathConf, Box::pin(reads::path_conf(cx, file)).await),
        Call::Commit(args) => with_status!(Commit, Box::pin(mutations::commit(cx, args)).await),
    }
}
