//! Background tasks that keep an NFSv3 source connected and mounted (RFC 1813 §5, RFC 1833 §3).
//!
//! All NFS connections go to one address, and the host name is resolved again once all are lost. MNT is repeated if
//! it failed, if the root handle became stale, and when the path is resolved again for a client.
//!
//! The first MNT is followed by UMNT at once. The server's mount list is advisory, Linux reads all of it for each MNT,
//! and a Spot node that vanishes would leave an entry for each export.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_proto::{
    limits::IO_MAX,
    nfs3::{
        self, FsInfo, Null, PathConf, Procedure, Status, call_record,
        mount::{self, DirPath, Export, Mnt, Umnt},
        portmap::{self, GetPort, Mapping},
        rpcbind::{Binding, GetAddr},
    },
    rpc::Credential,
    xdr::Opaque,
};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{SourceError, SourceHandle};
use parking_lot::Mutex;
use tokio::{
    sync::OwnedSemaphorePermit,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::DropGuard;

use super::{
    Nfs3Options, acl,
    engine::{DecodeError, Engine, Request, Root, ServerLimits, decode},
    errors::source_error,
    lookup::filehandle,
};
use crate::{
    counters::{Kind, SourceCounters},
    resolve,
    rpc::{
        backoff,
        hung_head::Watched,
        link::Link,
        supervision::{self, Supervised as _},
        tls::{self, ConnectParams},
    },
};

/// Default NFS port.
const NFS_PORT: u16 = 2049;
/// Default MOUNT port, as on Linux.
const MOUNT_PORT: u16 = 20_048;
/// Connect timeout per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the port mapper, which is often behind a firewall that drops packets.
const PORTMAP_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of MNT doubles up to this, so that an overloaded `mountd` eventually gets enough time.
const MNT_TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// How long a mount waits for the reply to UMNT, in case the server invalidates the root handle.
const UMNT_WAIT: Duration = Duration::from_millis(250);
/// Interval between probes of a source that is down.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The authentication flavours AUTH_NONE and AUTH_SYS, as MNT lists them.
const FLAVORS: [u32; 2] = [0, 1];

/// Why connecting or mounting failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Reply(#[from] DecodeError),
    #[error("MNT: MNT3ERR_{}", .0.name())]
    Refused(Status),
    #[error("the path is too long for the MOUNT protocol")]
    Path,
    #[error("FSINFO: {0}")]
    Source(#[from] SourceError),
}

pub(super) fn start(engine: &Arc<Engine>) -> Vec<JoinHandle<()>> {
    let links = (0..engine.scheduler.pool.max())
        .map(|index| tokio::spawn(permanent("a connection to a source", maintain_link(engine.clone(), index))));
    let mut tasks: Vec<_> = links.collect();
    tasks.push(tokio::spawn(permanent("the probe of a source", probe(engine.clone()))));
    tasks.push(tokio::spawn(permanent("the choice of a source's head", leave_hung_heads(engine.clone()))));
    tasks
}

/// Moves the connections to another head while theirs is hung. Returns when the source is closed.
async fn leave_hung_heads(engine: Arc<Engine>) {
    let (Nfs3Options { host, port, call_timeout, dialer, .. }, resolver) = (&engine.options, &engine.state.resolver);
    let program = (nfs3::PROGRAM, nfs3::VERSION);
    let watched = Watched { dialer, resolver, outage: &engine.outage, host, program, call_timeout: *call_timeout };
    let port = || port.or(engine.links().first().map(|link| link.peer.port())).unwrap_or(NFS_PORT);
    engine.closed.run_until_cancelled(watched.leave_hung_heads(port, || engine.leave_head())).await;
}

/// Maintains the connection at index `index`.
async fn maintain_link(engine: Arc<Engine>, index: usize) {
    let (last_error, is_redundant) = (Mutex::new(String::new()), AtomicBool::new(false));
    let dial = || async {
        let dialled = engine.closed.run_until_cancelled(dial_nfs(&engine, index)).await?;
        let report = |error: &_| report_dial_failure(&engine, index, ToString::to_string(error), &last_error);
        let link = dialled.inspect(|link| engine.install(index, link)).inspect_err(report).ok();
        let is_elsewhere =
            link.as_ref().zip(engine.links().first()).is_some_and(|(link, first)| first.peer.ip() != link.peer.ip());
        is_redundant.store(is_elsewhere, Ordering::Relaxed);
        link
    };
    let on_failure = || {
        if !is_redundant.load(Ordering::Relaxed) && !engine.links().iter().any(|link| link.has_received()) {
            engine.set_down(true);
        }
    };
    supervision::maintain_link((&engine.scheduler.pool, index), (&engine.state, &engine.closed), dial, on_failure)
        .await;
}

fn report_dial_failure(engine: &Engine, index: usize, error: String, last_error: &Mutex<String>) {
    engine.state.set_error(&error);
    let is_new = std::mem::replace(&mut *last_error.lock(), error.clone()) != error;
    // MOUNT may still succeed, and then no other message would explain why the source is unusable.
    if index == 0 && engine.options.encrypts.is_some() && is_new {
        tracing::warn!(source = %engine.options.host, error, "cannot connect to the source with TLS; retrying");
    } else {
        tracing::debug!(error, index, "cannot connect to the source");
    }
}

/// Connects to the address that the other connections use, or resolves the name if there is none.
async fn dial_nfs(engine: &Engine, index: usize) -> Result<Arc<Link>, ConnectError> {
    let nfs = connect_params(engine, (nfs3::PROGRAM, nfs3::VERSION), CONNECT_TIMEOUT);
    if let Some(address) = engine.links().first().map(|link| link.peer) {
        return Ok(connect(engine, address, &nfs, Some(index)).await?);
    }
    let port = match engine.options.port {
        Some(port) => port,
        None => port_of(engine, nfs3::PROGRAM, nfs3::VERSION).await.unwrap_or(NFS_PORT),
    };
    dial(engine, port, nfs, Some(index)).await
}

/// The connection parameters for an RPC program. The port mapper is always queried without TLS.
fn connect_params(engine: &Engine, program: (u32, u32), limit: Duration) -> ConnectParams<'_> {
    let tls = engine.options.encrypts.as_ref().filter(|_| program.0 != portmap::PROGRAM);
    ConnectParams { program, tls, host: &engine.options.host, timeout: limit }
}

/// Connects to the first address that accepts.
async fn dial(
    engine: &Engine,
    port: u16,
    params: ConnectParams<'_>,
    index: Option<usize>,
) -> Result<Arc<Link>, ConnectError> {
    let preferred = engine.links().first().map(|link| SocketAddr::new(link.peer.ip(), port));
    let mut failed = None;
    for address in engine.state.resolver.addresses(params.host, port, preferred).await? {
        match connect(engine, address, &params, index).await {
            Ok(link) => return Ok(link),
            Err(error) => failed = Some(error),
        }
    }
    Err(failed.unwrap_or_else(|| io::ErrorKind::NotFound.into()).into())
}

/// `index` is the connection's place in the pool, if it is for NFS.
async fn connect(
    engine: &Engine,
    address: SocketAddr,
    params: &ConnectParams<'_>,
    index: Option<usize>,
) -> io::Result<Arc<Link>> {
    let reserved = engine.options.reserved_port && params.program.0 != portmap::PROGRAM;
    let port = index.and_then(|index| engine.awaited_port(index));
    let stream = async || resolve::connect_from(&engine.options.dialer, port, address, reserved, params.timeout).await;
    let first = stream().await?;
    if let Some(index) = index {
        engine.set_port(index, first.local_addr()?.port());
    }
    match tls::start_link(first, params, engine.callbacks.clone()).await {
        // Linux's mountd has no TLS. It only returns the root handle, and every use of that handle is encrypted.
        Err(error) if error.kind() == io::ErrorKind::Unsupported && params.program.0 == mount::PROGRAM => {
            Link::start(stream().await?, engine.callbacks.clone())
        }
        result => result,
    }
}

/// A short-lived connection to the port mapper or to MOUNT.
struct SideConnection {
    link: Arc<Link>,
    credential: Credential,
    counters: Arc<SourceCounters>,
    _closes: DropGuard,
    _permit: Option<OwnedSemaphorePermit>,
}

impl SideConnection {
    /// Connects to the program of `P`.
    async fn open<P: Procedure>(engine: &Engine, port: u16, limit: Duration) -> Result<Self, ConnectError> {
        let permits =
            if P::PROGRAM == mount::PROGRAM { &engine.mount_connections } else { &engine.portmap_connections };
        let _permit = permits.clone().acquire_owned().await.ok();
        let link = dial(engine, port, connect_params(engine, (P::PROGRAM, P::VERSION), limit), None).await?;
        let (credential, counters) = (Request::machine(engine).credential, engine.counters.clone());
        Ok(Self { _closes: link.closed.clone().drop_guard(), link, credential, counters, _permit })
    }

    async fn call<P: Procedure>(&self, arguments: &P::Arguments, limit: Duration) -> Result<P::Reply, ConnectError> {
        let call = async {
            let build = |xid| call_record::<P>(xid, &self.credential, arguments);
            let reply = self.link.send(0, build).await.map_err(|_| ConnectError::Closed)?;
            self.counters.sent(Kind::Session, Duration::ZERO);
            reply.await.map_err(|_| ConnectError::Closed)
        };
        let record = timeout(limit, call).await.unwrap_or(Err(ConnectError::TimedOut));
        Ok(decode::<P>(record?)?)
    }
}

/// One call on a connection of its own.
async fn call_once<P: Procedure>(
    engine: &Engine,
    port: u16,
    limit: Duration,
    arguments: &P::Arguments,
) -> Result<P::Reply, ConnectError> {
    SideConnection::open::<P>(engine, port, limit).await?.call::<P>(arguments, limit).await
}

/// Queries the port mapper. `None` if it is unreachable or the program is not registered.
async fn port_of(engine: &Engine, program: u32, version: u32) -> Option<u16> {
    let query = async {
        let mapper = SideConnection::open::<GetPort>(engine, portmap::PORT, PORTMAP_TIMEOUT).await?;
        let host = mapper.link.peer.ip().to_canonical();
        // Version 2 knows only the ports of IPv4, and is all that some servers have.
        if host.is_ipv6()
            && let Ok(address) = mapper.call::<GetAddr>(&Binding::tcp((program, version), host), PORTMAP_TIMEOUT).await
        {
            return Ok(address.port());
        }
        let mapping = Mapping { program, version, protocol: portmap::TCP, port: 0 };
        Ok(u16::try_from(mapper.call::<GetPort>(&mapping, PORTMAP_TIMEOUT).await?).ok())
    };
    let log = |error: &ConnectError| tracing::debug!(%error, program, "port mapper query failed");
    query.await.inspect_err(log).ok()?.filter(|port| *port != 0)
}

/// Candidate MOUNT ports, the most likely first.
async fn mount_ports(engine: &Engine) -> Vec<u16> {
    if let Some(port) = engine.options.mount_port {
        return vec![port];
    }
    let nfs_port = engine.options.port.unwrap_or(NFS_PORT);
    let mut ports = vec![nfs_port, MOUNT_PORT];
    if let Some(mapped) = port_of(engine, mount::PROGRAM, mount::VERSION).await {
        // A port mapper that has another NFS port describes another server on the same machine.
        let is_foreign =
            engine.options.port.is_some() && port_of(engine, nfs3::PROGRAM, nfs3::VERSION).await != Some(nfs_port);
        ports.retain(|port| *port != mapped);
        ports.insert(usize::from(is_foreign).min(ports.len()), mapped);
    }
    ports
}

fn known_mount_port(engine: &Engine) -> Option<u16> {
    u16::try_from(engine.mount_port.load(Ordering::Relaxed)).ok().filter(|port| *port != 0)
}

/// The server's export list.
pub(super) async fn list_exports(engine: &Engine) -> Result<Vec<mount::ExportNode>, ConnectError> {
    let mut first_error = None;
    for port in mount_ports(engine).await {
        match call_once::<Export>(engine, port, engine.options.call_timeout, &()).await {
            Ok(exports) => return Ok(exports.0),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or(ConnectError::Closed))
}

fn path(engine: &Engine) -> Result<DirPath, ConnectError> {
    let path = engine.path.trim_end_matches('/');
    let path = if path.is_empty() { "/" } else { path };
    Opaque::new(path.to_owned()).ok_or(ConnectError::Path)
}

/// Mounts when that is first needed, and again when the root has turned stale.
pub(super) async fn maintain_mount(engine: Arc<Engine>) {
    engine.mount_wanted.notified().await;
    // Boxed, because most exports of a large filer are never used.
    Box::pin(keep_mounted(engine)).await;
}

async fn keep_mounted(engine: Arc<Engine>) {
    let (mut delays, mut last_error, mut number) = (backoff::reconnects(), String::new(), 0);
    let (mut receiver, mut stays_listed) = (engine.root.subscribe(), false);
    let mut mnt_timeout = engine.options.call_timeout;
    while !engine.closed.is_cancelled() {
        number += 1;
        let began = Instant::now();
        let mounted = tokio::select! {
            mounted = mount(&engine, Attempt { number, stays_listed, mnt_timeout }) => mounted,
            () = engine.closed.cancelled() => return,
        };
        let error = match mounted {
            Ok(root) => {
                (delays, last_error, mnt_timeout) = (backoff::reconnects(), String::new(), engine.options.call_timeout);
                tracing::info!(
                    source = %engine.options.host, path = %engine.path, limits = ?root.limits, "source mounted"
                );
                engine.root.send_replace(Some(Ok(root)));
                engine.set_down(false);
                tokio::select! {
                    _ = receiver.wait_for(Option::is_none) => {}
                    () = engine.closed.cancelled() => {}
                }
                // The root is stale, perhaps because this server invalidates handles at UMNT.
                stays_listed = true;
                continue;
            }
            Err(error) => error,
        };
        if began.elapsed() >= mnt_timeout && mnt_timeout < MNT_TIMEOUT_MAX {
            mnt_timeout = (mnt_timeout * 2).min(MNT_TIMEOUT_MAX);
        }
        match error {
            // The server is reachable, so callers that need the root get its error.
            ConnectError::Refused(status) => {
                engine.root.send_replace(Some(Err(source_error(status))));
                engine.set_down(false);
            }
            _ if engine.links().is_empty() => engine.set_down(true),
            _ => {}
        }
        let error = error.to_string();
        // Log each distinct error once, not on every attempt.
        if error != last_error {
            tracing::warn!(
                source = %engine.options.host,
                path = %engine.path,
                %error,
                "cannot mount the source; retrying"
            );
            last_error = error;
        }
        engine.closed.run_until_cancelled(backoff::wait(&mut delays)).await;
    }
}

impl Engine {
    /// Sends MNT again, because the path may lead to another directory by now. Other calls do not wait for it, and `root`
    /// stays in use unless the server says that the path is missing.
    pub(super) async fn resolve_again(&self, root: Root) -> Result<Root, SourceError> {
        let Some(port) = known_mount_port(self) else { return Ok(root) };
        let attempt =
            Attempt { number: root.number, stays_listed: root.stays_listed, mnt_timeout: self.options.call_timeout };
        match mount_at(self, attempt, vec![port]).await {
            Ok(resolved) => {
                self.root.send_modify(|current| {
                    if let Some(Ok(current)) = current
                        && current.number == root.number
                    {
                        *current = resolved;
                    }
                });
                Ok(resolved)
            }
            Err(ConnectError::Refused(status @ (Status::NoEnt | Status::NotDir))) => Err(source_error(status)),
            Err(error) => {
                tracing::debug!(%error, path = %self.path, "cannot resolve the source's path again");
                Ok(root)
            }
        }
    }
}

/// One attempt to mount. The first two fields are those of [`Root`].
#[derive(Clone, Copy)]
struct Attempt {
    number: u64,
    stays_listed: bool,
    mnt_timeout: Duration,
}

/// Mounts the export path, and fetches the server's limits.
async fn mount(engine: &Engine, attempt: Attempt) -> Result<Root, ConnectError> {
    match known_mount_port(engine) {
        Some(port) => match mount_at(engine, attempt, vec![port]).await {
            Err(ConnectError::Refused(status)) => return Err(ConnectError::Refused(status)),
            Err(error) => tracing::debug!(%error, port, "MOUNT failed on its last port"),
            Ok(root) => return Ok(root),
        },
        None => tracing::debug!(source = %engine.options.host, "looking for the MOUNT service"),
    }
    mount_at(engine, attempt, mount_ports(engine).await).await
}

async fn mount_at(engine: &Engine, attempt: Attempt, ports: Vec<u16>) -> Result<Root, ConnectError> {
    let (path, Attempt { number, stays_listed, mnt_timeout }) = (path(engine)?, attempt);
    let (mut failed, resolved_at) = (ConnectError::Closed, Instant::now());
    for port in ports {
        let reply = async {
            let limit = CONNECT_TIMEOUT.min(engine.options.call_timeout);
            let connection = SideConnection::open::<Mnt>(engine, port, limit).await?;
            Ok::<_, ConnectError>((connection.call::<Mnt>(&path, mnt_timeout).await?, connection))
        };
        let (mounted, connection) = match reply.await {
            Ok((Ok(mounted), connection)) => (mounted, connection),
            Ok((Err(refused), _)) => {
                failed = ConnectError::Refused(refused.status);
                continue;
            }
            Err(error) => {
                tracing::debug!(%error, port, "MOUNT call failed on this port");
                // A refusal is more informative than a failure to connect to another port.
                if !matches!(failed, ConnectError::Refused(_)) {
                    failed = error;
                }
                continue;
            }
        };
        if !mounted.flavors.is_empty() && !mounted.flavors.iter().any(|flavor| FLAVORS.contains(flavor)) {
            tracing::warn!(flavors = ?&mounted.flavors[..], "the source does not offer AUTH_SYS for this export");
        }
        engine.mount_port.store(port.into(), Ordering::Relaxed);
        let handle = SourceHandle::new(&mounted.root).ok_or(ConnectError::Refused(Status::BadHandle))?;
        let unlist = tokio::spawn(async move {
            if !stays_listed && let Err(error) = connection.call::<Umnt>(&path, CONNECT_TIMEOUT).await {
                tracing::debug!(%error, "cannot remove the entry from the source's mount list");
            }
        });
        let limits = timeout(engine.options.call_timeout, fetch_limits(engine, &handle));
        let (limits, _) = tokio::join!(limits, timeout(UMNT_WAIT, unlist));
        let limits = limits.map_err(|_| ConnectError::TimedOut)??;
        engine.has_acls.get_or_try_init(|| acl::is_supported(engine)).await?;
        return Ok(Root { handle, number, stays_listed, limits, resolved_at });
    }
    Err(failed)
}

async fn fetch_limits(engine: &Engine, root: &SourceHandle) -> Result<ServerLimits, SourceError> {
    let request = Request::machine(engine);
    let root = filehandle(root)?;
    let (info, pathconf) =
        tokio::join!(engine.call::<FsInfo>(&request, &root), engine.call::<PathConf>(&request, &root));
    let mut limits = ServerLimits::default();
    // The defaults stay if the server does not report its limits.
    if let Ok(info) = info?.reply {
        let size = |max: u32| max.clamp(512, IO_MAX);
        (limits.read_max, limits.write_max) = (size(info.read_max), size(info.write_max));
    }
    match pathconf.map(|pathconf| pathconf.reply) {
        Ok(Ok(pathconf)) => limits.name_max = pathconf.name_max,
        Ok(Err(_)) => {}
        Err(error) => tracing::debug!(%error, "cannot get the source's maximum name length"),
    }
    Ok(limits)
}

/// UMNT, if the server's mount list has an entry.
pub(super) async fn unmount(engine: &Engine) {
    let is_mounted = matches!(*engine.root.borrow(), Some(Ok(Root { stays_listed: true, .. }))) && !engine.is_down();
    let (Ok(path), Some(port), true) = (path(engine), known_mount_port(engine), is_mounted) else { return };
    if let Err(error) = call_once::<Umnt>(engine, port, CONNECT_TIMEOUT, &path).await {
        tracing::debug!(%error, "cannot unmount the source");
    }
}

/// Probes a source that is down until it responds.
async fn probe(engine: Arc<Engine>) {
    while !engine.closed.is_cancelled() {
        engine.closed.run_until_cancelled(sleep(PROBE_INTERVAL)).await;
        if engine.is_down() && !engine.links().is_empty() {
            let request = Request::machine(&engine);
            // The engine marks the source as up on any reply.
            let _ = timeout(engine.options.call_timeout, engine.call::<Null>(&request, &())).await;
        }
    }
}
