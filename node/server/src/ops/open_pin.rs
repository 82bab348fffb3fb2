//! Pins open files, so that they stay usable until the last CLOSE even if they lose their last name.
//!
//! A file of a file server is pinned by holding it open at the source, which also covers out-of-band removal. Each
//! user's access gets an open there, which the node reclaims when the source restarts. The pin
//! of a large file lasts as long as a delegation, whose holder opens it without a call. [`Holds`](crate::state::holds)
//! keeps pins for clients that have migrated, and for NFSv3 locks.

use std::{
    future::ready,
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_proto::nfs4::{ClientId, Status, open};
use forebay_telemetry::panics::permanent;
use forebay_vfs::{Credentials, FileKind, SourceError};
use futures_util::{StreamExt, future::OptionFuture, stream};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    cluster_state::locks::has_host_lock,
    files::{ExportObject, object::FilePin, opened::Opened},
    server::Server,
    state::{
        StateKey,
        holds::{Holder, Origin, SharedPin},
        openings::Target,
    },
};

/// Delay before a small file is pinned whose data is cached. Most are closed by then. The others must outlast a drain or an
/// eviction.
const SMALL_PIN_DELAY: Duration = Duration::from_millis(250);
/// An extra delay that batches small files, since a wakeup for each would cost more than the work.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of an export's small files waiting to be pinned. Further ones are not pinned.
const QUEUE_MAX: usize = 64 << 10;
/// Maximum number of an export's small files that are being pinned at once.
const CONCURRENT_MAX: usize = 64;

/// Whether a file that is about to lose the name `removed` is being opened, or is open or locked and not pinned yet.
pub(crate) fn needs_pin(server: &Server, key: StateKey, removed: Target) -> bool {
    let is_needed = match server.holds.is_pinned(key) {
        Some(is_pinned) => !is_pinned,
        None => has_host_lock(&server.plane, key),
    };
    is_needed
        || [removed, Target::file(key)].into_iter().any(|it| server.openings.contains(it))
        || is_open_without_pin(server, key)
}

fn is_open_without_pin(server: &Server, key: StateKey) -> bool {
    let files = server.files.of(key);
    files.is_open(key) && !files.is_pinned(key)
}

/// Attaches a pin to a file's opens and holds, and to the OPENs of the file or of its `removed` name. This is harmless if the
/// file still has names.
pub(crate) fn attach(server: &Server, pin: FilePin, removed: Option<Target>) {
    let Some((key, pin)) = pin else { return };
    if has_host_lock(&server.plane, key) {
        server.holds.add(key, None, [Holder::Hosts]);
    }
    let pin = SharedPin::new(pin);
    removed.into_iter().chain([Target::file(key)]).for_each(|target| server.openings.leave_pin(target, key, &pin));
    share(server, key, &pin);
}

/// Gives a pin to whatever lacks one.
pub(crate) fn share(server: &Server, key: StateKey, pin: &SharedPin) {
    server.holds.set_pin(key, pin.clone());
    // The pin that is replaced is dropped after the table's lock is released.
    let _replaced = {
        let mut files = server.files.of(key);
        files.lacks_pin(key).then(|| files.set_pin(key, Box::new(pin.clone())))
    };
}

/// Pins a file that an NFSv3 client has locked. A file server's lock manager holds such a file open too.
pub(crate) fn on_host_lock(server: &Arc<Server>, node: &ExportObject, user: Credentials) {
    if node.volume().is_local() {
        return;
    }
    server.holds.add(node.key(), Some(Origin { node: node.clone(), user: user.clone() }), [Holder::Hosts]);
    on_open(server, node, user);
}

/// Keeps the cached data of a small open or delegated file that has vanished at the source. Returns whether it stays readable.
pub(super) async fn retain(server: &Server, node: &ExportObject, user: &Credentials) -> bool {
    if !node.file.is_small() || node.kind() != FileKind::Regular || !server.namespace.serves(&node.export) {
        return false;
    }
    let pin = node.volume().keep_open(user, &node.file).await.ok().flatten().filter(|pin| pin.holds());
    pin.map(|pin| attach(server, Some((node.key(), pin)), None)).is_some()
}

/// After STALE, retains a file that was removed between an OPEN and its pin. Returns whether the call would succeed now.
pub(crate) async fn retain_unpinned(server: &Server, key: StateKey) -> bool {
    let origin = is_open_without_pin(server, key).then(|| server.files.of(key).origin(key)).flatten();
    let Some(Origin { node, user }) = origin else { return false };
    retain(server, &node, &user).await
}

/// Whether the policy requires a file to be open at its file server before a client's OPEN is answered.
pub(super) fn is_due_first(node: &ExportObject, writes: bool) -> bool {
    node.volume().as_cache().is_some_and(|cache| cache.needs_open_at_source(&*node.file, writes))
}

/// Opens a file at its file server for a client's OPEN. An open for writing makes the server recall read delegations.
pub(super) async fn open_first(
    server: &Server,
    node: &ExportObject,
    user: Credentials,
    writes: bool,
) -> Result<Option<SharedPin>, Status> {
    let (volume, had_names) = (node.volume(), node.file.has_names());
    let open = || async {
        let to_write = OptionFuture::from(writes.then(|| volume.open_to_write(&user, &node.file)));
        // The pin comes first, because it holds the other open.
        let (pin, to_write) = tokio::join!(biased; volume.keep_open(&user, &node.file), to_write);
        let may_go_on = || !writes && volume.as_cache().is_some_and(|cache| cache.lock_policy().serves_stale);
        match (pin, to_write) {
            (Err(SourceError::Unavailable), _) | (_, Some(Err(SourceError::Unavailable))) if !may_go_on() => {
                Err(Status::Delay)
            }
            // After a refusal, the permissions decide.
            (pin, _) => Ok(pin.ok().flatten().map(SharedPin::new)),
        }
    };
    let pin = server.pinning.share((node.key(), Some((user.clone(), writes))), || Box::pin(open())).await?;
    // If the file has lost its name since the check, the retry finds what has it now.
    if had_names && !node.file.has_names() { Err(Status::Delay) } else { Ok(pin) }
}

/// Pins a newly opened file at its file server, where others may remove or replace it.
pub fn on_open(server: &Arc<Server>, node: &ExportObject, user: Credentials) {
    on_open_by(server, node, (None, user), 0);
}

/// As [`on_open`], with the open's share access bits. A small file is pinned only if this client keeps it open, not for the brief opens of others.
pub(crate) fn on_open_by(
    server: &Arc<Server>,
    node: &ExportObject,
    (client, user): (Option<ClientId>, Credentials),
    access: u32,
) {
    if node.volume().is_local() {
        return;
    }
    let key = node.key();
    server.files.of(key).set_origin(key, || Origin { node: node.clone(), user: user.clone() });
    if node.file.is_small() && node.volume().as_cache().is_some_and(|cache| cache.has_all_data(&*node.file)) {
        return enqueue(server, Opened { at: Instant::now(), node: node.clone(), user, access, client });
    }
    if access & open::ACCESS_READ != 0 {
        node.volume().tell_access(&user, &node.file);
    }
    if lacks_pin(server, node, &user) || lacks_write_open(server, node, &user, access) {
        let (server, node) = (Arc::downgrade(server), node.clone());
        tokio::spawn(async move { open_at_source(&server, &node, &user, access).await });
    }
}

/// If the export's queue is full, a file that is removed through this node is still silly-renamed.
fn enqueue(server: &Arc<Server>, opened: Opened) {
    let export = opened.node.export.id();
    if let Some(queue) = server.opened.read().get(&export) {
        return drop(queue.try_send(opened));
    }
    let tree = server.namespace.tree();
    let mut queues = server.opened.write();
    // The tasks of removed exports end with their queues.
    queues.retain(|id, _| tree.export(*id).is_some());
    let queue = queues.entry(export).or_insert_with(|| {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(permanent("the pinning of open files", pin_small_files(Arc::downgrade(server), receiver)));
        sender
    });
    drop(queue.try_send(opened));
}

async fn pin_small_files(server: Weak<Server>, queue: mpsc::Receiver<Opened>) {
    let due = stream::unfold(queue, |mut queue| async move {
        let opened = queue.recv().await?;
        if opened.at.elapsed() < SMALL_PIN_DELAY {
            tokio::time::sleep_until(opened.at + SMALL_PIN_DELAY + BATCH_DELAY).await;
        }
        Some((opened, queue))
    });
    let server = &server;
    // Most files are closed by now, and need no future.
    let still_open = due.filter(|Opened { node, user, access, client, .. }| {
        if access & open::ACCESS_READ != 0 {
            node.volume().tell_access(user, &node.file);
        }
        let is_open = |server: Arc<Server>, client| server.files.of(node.key()).is_open_by(node.key(), client);
        ready(client.is_none_or(|client| server.upgrade().is_some_and(|server| is_open(server, client))))
    });
    let pin = |Opened { node, user, access, .. }| async move { open_at_source(server, &node, &user, access).await };
    still_open.for_each_concurrent(CONCURRENT_MAX, pin).await;
}

async fn open_at_source(server: &Weak<Server>, node: &ExportObject, user: &Credentials, access: u32) {
    pin_file(server, node, user).await;
    if server.upgrade().is_some_and(|server| lacks_write_open(&server, node, user, access)) {
        // After a refusal, the writes use no open.
        let _ = node.volume().open_to_write(user, &node.file).await;
    }
}

fn lacks_write_open(server: &Server, node: &ExportObject, user: &Credentials, access: u32) -> bool {
    access & open::ACCESS_WRITE != 0 && server.files.of(node.key()).lacks_open(node.key(), user, true)
}

/// Pins a file. Concurrent opens share one OPEN at the source.
pub(crate) async fn pin_file(server: &Weak<Server>, node: &ExportObject, user: &Credentials) {
    let Some(pinning) =
        server.upgrade().filter(|server| lacks_pin(server, node, user)).map(|server| server.pinning.clone())
    else {
        return;
    };
    let attempt = || async {
        pin_as(server, node, user).await;
        user.clone()
    };
    // The other user's open serves only that user.
    if pinning.share((node.key(), None), attempt).await != *user {
        pin_as(server, node, user).await;
    }
}

fn lacks_pin(server: &Server, node: &ExportObject, user: &Credentials) -> bool {
    let key = node.key();
    let lacks_open = server.files.of(key).lacks_open(key, user, false);
    lacks_open
        || server.holds.lacks_pin(key)
        || if node.file.is_small() { is_open_without_pin(server, key) } else { server.files.of(key).lacks_pin(key) }
}

async fn pin_as(server: &Weak<Server>, node: &ExportObject, user: &Credentials) {
    if server.upgrade().is_none_or(|server| !lacks_pin(&server, node, user)) {
        return;
    }
    let pin = node.volume().keep_open(user, &node.file).await;
    if let (Some(server), Ok(Some(pin))) = (server.upgrade(), pin) {
        share(&server, node.key(), &SharedPin::new(pin));
    }
}
