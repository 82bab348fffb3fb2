//! Recalls delegations before another client mutates a file, or reads one that the holder may have written (RFC 8881
//! §10.4.5, §20.1, §20.2). Revokes those that are not returned in time.
//!
//! Invariants: a mutation begins only when no other client has a delegation of the file. An unresponsive holder delays
//! only the calls for its own files.

use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_proto::nfs4::{
    ClientId, FileHandle, Stateid, Status,
    callback::{CallbackOp, CbRecallArgs},
};
use forebay_vfs::{
    FileAttributes, SourceError,
    delegation::{ClientLocation, DelegationHost, DelegationRecord, RecallStatus},
};
use futures_util::StreamExt;

use super::Context;
use crate::{
    files::{Delegations, Export, FileNode, Node},
    server::Server,
    shared::delegations,
    state::{
        FileKey,
        clients::Stay,
        files::{Delegated, DelegationKind, Need},
    },
};

/// A holder that does not answer a recall loses its delegation after this fraction of a lease. A holder that answers,
/// or that may have buffered writes, has the whole lease.
const SILENT_PART: u32 = 4;
/// The retry interval of CB_RECALL.
const AGAIN: Duration = Duration::from_millis(500);
/// The pause between attempts to resolve the files of adopted write delegations.
const RESOLVE_AGAIN: Duration = Duration::from_millis(200);
/// How long a call waits for a recall before it gets DELAY. Clients wait at most a minute for a reply.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long a peer's recall request waits for the return before the peer has to ask again.
const MOMENT: Duration = Duration::from_millis(600);
/// How long a migrating client's call keeps waiting for other clients.
const BEFORE_MOVE: Duration = Duration::from_millis(400);
/// Each tick checks one in `PARTS` delegated files. The source is asked only if the export's policy requires it.
const LOOK: Duration = Duration::from_secs(1);
const PARTS: usize = 4;
/// Maximum number of concurrent checks.
const LOOKS_MAX: usize = 32;

/// Why a delegation is recalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Why {
    /// A call is waiting for the file.
    Wanted,
    /// The file changed at the source, or the delegation is no longer allowed.
    Changed,
    /// The file or its export no longer exists.
    Gone,
    /// The limit on delegations is reached.
    Old,
}

/// Recalls the oldest delegations to make room for a client's new one.
pub fn make_room(server: &Arc<Server>, client: ClientId, file: FileKey) {
    let oldest = server.files.of(file).make_room(client, server.now());
    oldest.into_iter().for_each(|holder| ask_back(server, holder, Why::Old));
}

/// Recalls other clients' conflicting delegations of these files, and waits until they are gone.
pub async fn make_way(cx: &Context<'_>, files: &[FileKey], need: Need) -> Result<(), Status> {
    // The deadline is for the whole call, which may need several files in turn.
    let (server, until) = (cx.server, tokio::time::Instant::from_std(cx.began) + PATIENCE);
    let (by, mut waits) = (caller(cx), None);
    let mut must_move = pin!(holds_up_move(cx));
    loop {
        let mut returned = pin!(server.files.returned.notified());
        returned.as_mut().enable();
        let holders = |file: &FileKey| server.files.of(*file).ask_back(*file, by, need, server.now());
        let asked: Vec<_> = files.iter().filter_map(holders).collect();
        if asked.is_empty() {
            return Ok(());
        }
        asked.into_iter().flatten().for_each(|holder| ask_back(server, holder, Why::Wanted));
        if let (None, Ok(session)) = (&waits, cx.session()) {
            waits = Some(session.wait_for_others().ok_or(Status::Delay)?);
        }
        tokio::select! {
            returned = tokio::time::timeout_at(until, returned) => returned.map_err(|_| Status::Delay)?,
            () = &mut must_move => return Err(Status::Delay),
        }
    }
}

/// Resolves when this call is blocking its client's migration. The client that it waits for may in turn be waiting for
/// that migration.
pub(super) async fn holds_up_move(cx: &Context<'_>) {
    let Ok(client) = cx.client() else { return std::future::pending().await };
    // Cannot fail: the client owns the sender.
    let _ = client.stays().wait_for(|stay| *stay != Stay::Here).await;
    tokio::time::sleep(BEFORE_MOVE).await;
}

pub(super) fn caller(cx: &Context<'_>) -> Option<ClientId> {
    cx.client().ok().map(|client| client.id)
}

/// Gives the delegation registry access to this node's clients.
#[derive(Debug)]
pub struct Holders(pub Weak<Server>);

impl Holders {
    /// Returns the server, if this node is the client's home node.
    fn with(&self, client: ClientId) -> Option<Arc<Server>> {
        self.0.upgrade().filter(|server| has(server, client))
    }
}

/// Whether a client is at this node, and not still being adopted.
fn has(server: &Server, client: ClientId) -> bool {
    !server.is_coming(client) && server.clients.lock().shared(client).is_some()
}

/// The status for a client without a delegation here. If it has just migrated, it took its delegations along.
fn returned_by(server: &Server, client: ClientId) -> RecallStatus {
    if has(server, client) { RecallStatus::Returned } else { RecallStatus::NotHere }
}

#[async_trait]
impl DelegationHost for Holders {
    async fn take_back(&self, kept: &DelegationRecord) -> RecallStatus {
        let client = ClientId(kept.client);
        let Some(server) = self.with(client) else { return RecallStatus::NotHere };
        let Some(key) = delegations::file_of(kept) else { return RecallStatus::Returned };
        let until = tokio::time::Instant::now() + MOMENT;
        while server.files.unresolved.contains(key) {
            if tokio::time::Instant::now() >= until {
                return RecallStatus::Asked;
            }
            tokio::time::sleep(RESOLVE_AGAIN).await;
        }
        loop {
            let mut returned = pin!(server.files.returned.notified());
            returned.as_mut().enable();
            let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
            let Some(asked) = asked else { return returned_by(&server, client) };
            asked.into_iter().for_each(|holder| ask_back(&server, holder, Why::Wanted));
            if tokio::time::timeout_at(until, returned).await.is_err() {
                return RecallStatus::Asked;
            }
        }
    }

    fn sees_to(&self, kept: &DelegationRecord) -> RecallStatus {
        let client = ClientId(kept.client);
        let Some(server) = self.with(client) else { return RecallStatus::NotHere };
        let Some(key) = delegations::file_of(kept) else { return RecallStatus::Returned };
        if server.files.unresolved.contains(key) {
            return RecallStatus::Asked;
        }
        // A newly adopted client may have a read delegation of a file that others here are mutating. A write delegation
        // would have been flushed first.
        if kept.is_to_write || !server.files.of(key).is_changed_by_another(key, client) {
            return returned_by(&server, client);
        }
        let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
        asked.into_iter().flatten().for_each(|holder| ask_back(&server, holder, Why::Wanted));
        RecallStatus::Asked
    }

    fn whereabouts(&self, client: u64) -> ClientLocation {
        let Some(server) = self.0.upgrade() else { return ClientLocation::Nowhere };
        server.plane.read(|state| match state.clients.client(client) {
            None => ClientLocation::Gone,
            Some(record) if state.is_vacant(record.home) => ClientLocation::Nowhere,
            Some(record) => ClientLocation::At(record.home.node),
        })
    }

    fn lease_ms(&self) -> u64 {
        self.0.upgrade().map_or(0, |server| server.lease_ms())
    }

    fn are_strays(&self) -> bool {
        let Some(server) = self.0.upgrade() else { return false };
        let is_given = |export: &Arc<Export>| server.delegates(export) != Delegations::Off;
        server.namespace.tree().exports().iter().any(is_given)
            && server.plane.read(|state| state.clients.iter().any(|record| state.is_vacant(record.home)))
    }
}

/// Returns a file's handle, after waiting for its registration if necessary.
pub(super) async fn handle(server: &Server, node: FileNode) -> Result<FileHandle, Status> {
    let node = Node::File(node);
    let handle = server.namespace.handle(&node)?;
    server.namespace.node_registered(&node).await?;
    Ok(handle)
}

/// Recalls a delegation in the background until it is returned or revoked. A client cannot return the delegation of a
/// removed file, so acknowledging the recall is enough then.
fn ask_back(server: &Arc<Server>, holder: Delegated, why: Why) {
    let server = server.clone();
    server.metrics.delegations.recalled.increment(1);
    tokio::spawn(async move {
        let Delegated { client, stateid, node, ahead: promised, .. } = holder;
        if why == Why::Wanted && server.expire_if_over(client).await {
            // The client has expired, which also freed its other delegations.
            return;
        }
        let (key, began, mut has_heard, mut lacks_it) = (node.key(), Instant::now(), false, false);
        let (since, mut is_moving) = (server.now(), false);
        let handle = handle(&server, node).await.unwrap_or_default();
        while server.files.of(key).is_delegated(key, client, &stateid) {
            let lease = Duration::from_millis(server.lease_ms());
            // Send the recall once more at the end, in case the client's return was not accepted.
            if (!has_heard || began.elapsed() >= lease)
                && let Some(session) = server.sessions.to_call(client)
            {
                let recall = CbRecallArgs { stateid, truncate: false, handle: handle.clone() };
                let said = session.ask(CallbackOp::Recall(recall)).await;
                has_heard |= said == Some(Status::Ok);
                lacks_it = matches!(said, Some(Status::BadStateid | Status::BadHandle));
            }
            // A relay of an earlier release passes no callbacks, which is not the holder's fault.
            if !has_heard && server.sessions.to_call(client).is_none() {
                let waits = server.sessions.of_client(client).iter().any(|session| session.busy(None));
                is_moving |= server.clients.lock().shared(client).is_some_and(|holder| holder.miss(since, waits));
            }
            let patience = if has_heard || is_moving || promised > 0 { lease } else { lease / SILENT_PART };
            let is_over = began.elapsed() >= patience;
            // A client may deny having a delegation whose grant it has not processed yet. If it still does at the
            // deadline, it has returned it with a stale filehandle. Do not revoke then, or it would search for the lost
            // delegation forever.
            if has_heard && why == Why::Gone || lacks_it && is_over {
                // Notify the registry and the waiters as for a normal return.
                if let Ok(held) = server.files.of(key).return_delegation(client, &stateid, server.now()) {
                    delegations::returned(server.keepers(), &held, false);
                }
                server.files.returned.notify_waiters();
                return;
            }
            if is_over {
                revoke(&server, key, &(client, stateid));
                return;
            }
            let returned = server.files.returned.notified();
            let _ = tokio::time::timeout(AGAIN, returned).await;
        }
    });
}

fn revoke(server: &Server, key: FileKey, (client, stateid): &(ClientId, Stateid)) {
    let Some(held) = server.files.of(key).revoke(key, *client, stateid) else { return };
    delegations::returned(server.keepers(), &held, true);
    if let Some(client) = server.clients.lock().shared(*client) {
        client.loses_delegation();
    }
    server.metrics.delegations.revoked.increment(1);
    tracing::warn!(client = client.0, "delegation revoked: the client did not return it after a recall");
    server.files.returned.notify_waiters();
}

/// Compares attributes that were requested in `pause` with the delegation's baseline. They prove nothing if the holder
/// has begun a mutation since.
pub(super) fn is_unchanged(server: &Server, held: &Delegated, pause: Option<u64>, attributes: &FileAttributes) -> bool {
    let key = held.node.key();
    let mut files = server.files.of(key);
    let watch = files.write_watch(key, &held.stateid).filter(|watch| pause.is_some() && watch.pause() == pause);
    watch.is_none_or(|watch| watch.check(attributes))
}

/// Recalls all delegations of a file that changed without their holders' knowledge.
pub(super) fn recall_changed(server: &Arc<Server>, file: FileKey) {
    let recalled = server.files.of(file).ask_back(file, None, Need::Change, server.now());
    recalled.into_iter().flatten().for_each(|holder| ask_back(server, holder, Why::Changed));
}

/// After EDQUOT or ENOSPC, recalls the caller's write delegations that promise space on the current file system.
pub(crate) fn check_space(cx: &Context<'_>, status: Status) {
    let (Status::Dquot | Status::NoSpc, Ok(node)) = (status, cx.file()) else { return };
    let (server, uid) = (cx.server, cx.uid(node));
    if server.quotas.set_exhausted(node.fsid, uid, server.now()) {
        let is_affected = |held: &Delegated| held.ahead > 0 && held.node.fsid == node.fsid && held.user.uid == uid;
        let affected = server.files.delegated(0, 1).into_iter().filter(is_affected);
        affected.for_each(|held| recall_changed(server, held.node.key()));
    }
}

/// Revalidates delegated files as often as the exports' policies require. Nothing else would, since their holders send
/// no calls.
pub async fn watch(server: Arc<Server>) {
    tokio::join!(revalidate_delegated(&server), resolve_adopted(&server));
}

async fn resolve_adopted(server: &Server) {
    loop {
        tokio::time::sleep(RESOLVE_AGAIN).await;
        let Some(registry) = server.keepers().filter(|_| !server.files.unresolved.is_empty()) else { continue };
        for client in delegations::retry_unresolved(&**registry, &server.namespace, &server.files).await {
            server.clients.lock().shared(client).into_iter().for_each(|client| client.may_lack_delegations());
        }
    }
}

/// Installs an unresolved delegation of the current file, whose stateid the next operation may use.
pub(crate) fn install_unresolved(cx: &Context<'_>) {
    if let Ok(node) = cx.file() {
        delegations::install_unresolved(&cx.server.files, node);
    }
}

async fn revalidate_delegated(server: &Arc<Server>) {
    let mut ticks = tokio::time::interval(LOOK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for part in 0.. {
        ticks.tick().await;
        let looks = server.files.delegated(part, PARTS).into_iter().map(|holder| look(server, holder));
        futures_util::stream::iter(looks).buffer_unordered(LOOKS_MAX).for_each(|()| std::future::ready(())).await;
    }
}

async fn look(server: &Arc<Server>, holder: Delegated) {
    let Delegated { user, stateid, node, kind, .. } = &holder;
    let exports = server.namespace.tree();
    let export = exports.exports().iter().find(|export| export.id() == node.export.id());
    let key = node.key();
    let pause = server.files.of(key).write_watch(key, stateid).and_then(|watch| watch.pause());
    let timeout = node.volume().attribute_timeout();
    if server.files.of(key).write_watch(key, stateid).is_some_and(|watch| watch.is_overdue(server.now(), timeout)) {
        return recall_changed(server, key);
    }
    if *kind == DelegationKind::Write && pause.is_none() {
        return;
    }
    // No node holds a grant for a file that a client writes, so each check would be a call to the source.
    let lately = || node.volume().attributes_lately(&*node.file).filter(|_| *kind == DelegationKind::Write);
    let told = match node.attributes_now().or_else(lately) {
        Some(told) => told,
        None => node.volume().attributes(user, &node.file).await,
    };
    let is_gone = match &told {
        Ok(told) => export.is_none() || told.links == 0,
        Err(error) => export.is_none() || *error == SourceError::Stale,
    };
    let is_good = match told {
        _ if is_gone => false,
        Ok(told) if *kind == DelegationKind::Read => server.files.of(key).is_as_known(key, stateid, told.change),
        Ok(told) => is_unchanged(server, &holder, pause, &told),
        // On an error keep a write delegation, since its holder could not flush and would lose its data.
        Err(_) => *kind == DelegationKind::Write,
    };
    let least = if *kind == DelegationKind::Write { Delegations::On } else { Delegations::Read };
    if is_good && export.is_some_and(|export| server.delegates(export) >= least) {
        // Clients return unused delegations, so this file counts as being read.
        node.volume().tell_access(user, &node.file);
        return;
    }
    let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
    let why = if is_gone { Why::Gone } else { Why::Changed };
    asked.into_iter().flatten().for_each(|holder| ask_back(server, holder, why));
}
