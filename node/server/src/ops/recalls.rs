//! Delegation recall, before another client mutates a file (RFC 8881 §10.4.5, §20.2).
//! Delegations that are not returned in time are revoked.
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
    SourceError,
    delegation::{ClientLocation, DelegationHost, DelegationRecord, RecallStatus},
    mutation::{self, Caller as _},
    volume::Use,
};
use futures_util::StreamExt;

use super::{Context, open_pin};
use crate::{
    cluster_state::delegations,
    files::{Delegations, Export, ExportObject, Node},
    server::Server,
    state::{
        StateKey,
        clients::{ClientShared, MigrationState},
        files::DelegationInfo,
        recall::{Outcome, Recall, Situation},
    },
};

/// The retry interval of CB_RECALL.
const RECALL_RETRY: Duration = Duration::from_millis(500);
/// How often a new recall checks whether the holder has a back channel. One that was just adopted is creating its session.
const BACK_CHANNEL_POLL: Duration = Duration::from_millis(20);
/// How long a call waits for a recall before it gets DELAY. Clients wait at most a minute for a reply.
const RECALL_WAIT: Duration = Duration::from_secs(20);
/// How long a peer's recall request waits for the return before the peer has to ask again.
const PEER_RECALL_WAIT: Duration = Duration::from_millis(600);
/// How long a migrating client's call keeps waiting for other clients.
const MIGRATION_WAIT: Duration = Duration::from_millis(400);
/// Each tick checks one in `REVALIDATE_PARTS` delegated files. The source is asked only if the export's policy requires
/// it.
const REVALIDATE_TICK: Duration = Duration::from_secs(1);
const REVALIDATE_PARTS: usize = 4;
/// Maximum number of concurrent checks.
const REVALIDATIONS_MAX: usize = 32;

/// Why a delegation is recalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecallReason {
    /// A call is waiting for the file.
    Conflict,
    /// The file changed at the source, or the delegation is no longer allowed.
    Changed,
    /// The file or its export no longer exists.
    Removed,
    /// The limit on delegations is reached.
    Limit,
}

/// Recalls the oldest delegations to make room for a client's new one.
pub fn recall_oldest(server: &Arc<Server>, client: ClientId, file: StateKey) {
    let oldest = server.files.of(file).recall_oldest(client, server.now());
    oldest.into_iter().for_each(|holder| spawn_recall(server, holder, RecallReason::Limit));
}

/// Recalls other clients' delegations of these files, and waits until they are gone.
pub async fn recall_conflicting(cx: &Context<'_>, files: &[StateKey]) -> Result<(), Status> {
    // The deadline is for the whole call, which may need several files in turn.
    let (server, until) = (cx.server, tokio::time::Instant::from_std(cx.began) + RECALL_WAIT);
    let (client, mut waiting) = (caller(cx), None);
    let mut must_migrate = pin!(blocks_migration(cx));
    loop {
        let mut returned = pin!(server.files.returned.notified());
        returned.as_mut().enable();
        let holders = |file: &StateKey| server.files.of(*file).begin_recall(*file, client, server.now());
        let recalled: Vec<_> = files.iter().filter_map(holders).collect();
        if recalled.is_empty() {
            return Ok(());
        }
        recalled.into_iter().flatten().for_each(|holder| spawn_recall(server, holder, RecallReason::Conflict));
        if let (None, Ok(session)) = (&waiting, cx.session()) {
            waiting = Some(session.wait_for_others().ok_or(Status::Delay)?);
        }
        tokio::select! {
            returned = tokio::time::timeout_at(until, returned) => returned.map_err(|_| Status::Delay)?,
            () = &mut must_migrate => return Err(Status::Delay),
        }
    }
}

/// Resolves when this call is blocking its client's migration. The client that it waits for may in turn be waiting for
/// that migration.
async fn blocks_migration(cx: &Context<'_>) {
    let Ok(client) = cx.client() else { return std::future::pending().await };
    client.must_give_way().await;
}

#[async_trait::async_trait]
impl mutation::Caller for ClientShared {
    async fn must_give_way(&self) {
        // Cannot fail: the client owns the sender.
        let _ = self.watch_migration().wait_for(|state| *state != MigrationState::Here).await;
        tokio::time::sleep(MIGRATION_WAIT).await;
    }
}

pub(super) fn caller(cx: &Context<'_>) -> Option<ClientId> {
    cx.client().ok().map(|client| client.id)
}

/// Gives the delegation registry access to this node's clients.
#[derive(Debug)]
pub struct ServerDelegationHost(pub Weak<Server>);

impl ServerDelegationHost {
    /// Returns the server, if this node is the client's home node.
    fn home_server(&self, client: ClientId) -> Option<Arc<Server>> {
        self.0.upgrade().filter(|server| is_home(server, client))
    }
}

/// Whether a client is at this node, and not still being adopted.
fn is_home(server: &Server, client: ClientId) -> bool {
    !server.is_adopting(client) && server.clients.lock().shared(client).is_some()
}

/// The result of a recall that finds no delegation here: `Returned` if this is the client's home node, and otherwise
/// `NotHere`, because a client that migrates keeps its delegations.
fn absent_status(server: &Server, client: ClientId) -> RecallStatus {
    if is_home(server, client) { RecallStatus::Returned } else { RecallStatus::NotHere }
}

/// The result of a recall that has not ended. A node without a lease revokes nothing, so it leaves the timeout to the
/// file owner, as a failed node does.
fn pending_status(server: &Server) -> RecallStatus {
    if server.may_mutate() { RecallStatus::Asked } else { RecallStatus::NotHere }
}

#[async_trait]
impl DelegationHost for ServerDelegationHost {
    async fn take_back(&self, record: &DelegationRecord) -> RecallStatus {
        let client = ClientId(record.client);
        let Some(server) = self.home_server(client) else { return RecallStatus::NotHere };
        let Some(key) = delegations::file_of(record) else { return RecallStatus::Returned };
        let until = tokio::time::Instant::now() + PEER_RECALL_WAIT;
        loop {
            let mut returned = pin!(server.files.returned.notified());
            returned.as_mut().enable();
            let recalled = server.files.of(key).begin_recall(key, None, server.now());
            let Some(recalled) = recalled else { return absent_status(&server, client) };
            recalled.into_iter().for_each(|holder| spawn_recall(&server, holder, RecallReason::Conflict));
            if tokio::time::timeout_at(until, returned).await.is_err() {
                return pending_status(&server);
            }
        }
    }

    fn sees_to(&self, record: &DelegationRecord) -> RecallStatus {
        let client = ClientId(record.client);
        let Some(server) = self.home_server(client) else { return RecallStatus::NotHere };
        let Some(key) = delegations::file_of(record) else { return RecallStatus::Returned };
        // A newly adopted client may have a read delegation of a file that others here are mutating.
        if !server.files.of(key).is_changed_by_another(key, client) {
            return absent_status(&server, client);
        }
        let recalled = server.files.of(key).begin_recall(key, None, server.now());
        recalled.into_iter().flatten().for_each(|holder| spawn_recall(&server, holder, RecallReason::Conflict));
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

    fn are_strays(&self) -> bool {
        let Some(server) = self.0.upgrade() else { return false };
        let is_delegating = |export: &Arc<Export>| server.delegation_mode(export) != Delegations::Off;
        server.namespace.tree().exports().iter().any(is_delegating)
            && server.plane.read(|state| state.clients.iter().any(|record| state.is_vacant(record.home)))
    }
}

/// Returns a file's handle, after waiting for its registration if necessary.
async fn handle(server: &Server, node: ExportObject) -> Result<FileHandle, Status> {
    let node = Node::File(node);
    let handle = server.namespace.handle(&node)?;
    server.namespace.node_registered(&node).await?;
    Ok(handle)
}

/// Recalls a delegation in the background until it is returned or revoked.
fn spawn_recall(server: &Arc<Server>, holder: DelegationInfo, mut reason: RecallReason) {
    let server = server.clone();
    server.metrics.delegations.recalled.increment(1);
    tokio::spawn(async move {
        let DelegationInfo { client, user, stateid, node, .. } = holder;
        // The holder registers its local opens during the recall, and goes on reading.
        if reason == RecallReason::Removed && open_pin::retain(&server, &node, &user).await {
            reason = RecallReason::Changed;
        }
        if reason == RecallReason::Conflict && server.expire_if_due(client).await {
            // The client has expired, which also freed its other delegations.
            return;
        }
        let (key, since, began) = (node.key(), server.now(), Instant::now());
        let (mut recall, mut needs_whole_lease) = (Recall::new(began), false);
        let handle = handle(&server, node).await.unwrap_or_default();
        let is_held_back = || server.clients.lock().shared(client).is_some_and(|holder| holder.is_held_back());
        while server.files.of(key).is_delegated(key, client, &stateid) {
            let lease = Duration::from_millis(server.lease_ms());
            recall.advance(server.may_mutate(), is_held_back(), Instant::now());
            if recall.is_due(lease)
                && let Some(session) = server.sessions.with_back_channel(client)
            {
                let args = CbRecallArgs { stateid, truncate: false, handle: handle.clone() };
                let status = session.callback_status(CallbackOp::Recall(args)).await;
                recall.on_reply(status, Instant::now());
                recall.advance(server.may_mutate(), is_held_back(), Instant::now());
            }
            // A relay may pass no callbacks, which is not the holder's fault.
            let lacks_channel = !recall.is_acknowledged() && server.sessions.with_back_channel(client).is_none();
            if lacks_channel {
                let is_busy = server.sessions.of_client(client).iter().any(|session| session.busy(None));
                needs_whole_lease |=
                    server.clients.lock().shared(client).is_some_and(|holder| holder.mark_unreachable(since, is_busy));
            }
            let is_unconfirmed = server.files.of(key).is_unconfirmed(key, client, &stateid);
            let is_removed = reason == RecallReason::Removed;
            match recall.outcome(Situation { lease, needs_whole_lease, is_unconfirmed, is_removed }) {
                Outcome::Wait => {}
                Outcome::Forget => return forget(&server, key, client, &stateid),
                Outcome::Revoke => return server.revoke_delegation(key, client, &stateid),
            }
            let returned = server.files.returned.notified();
            let pause = if lacks_channel && began.elapsed() < RECALL_RETRY { BACK_CHANNEL_POLL } else { RECALL_RETRY };
            let _ = tokio::time::timeout(pause, returned).await;
        }
    });
}

/// Ends a delegation as a return would.
fn forget(server: &Server, key: StateKey, client: ClientId, stateid: &Stateid) {
    if let Ok(info) = server.files.of(key).return_delegation(client, stateid, server.now()) {
        delegations::report_return(server.delegation_registry(), &info, false);
    }
    server.files.returned.notify_waiters();
}

/// The object that a STALE is about: the one that PUTFH named, or else the current one.
pub(crate) fn vanished(cx: &Context<'_>, put: Option<&FileHandle>) -> Option<StateKey> {
    match put {
        Some(handle) => cx.server.namespace.state_key(handle.as_bytes()),
        None => cx.file().ok().map(ExportObject::key),
    }
}

/// After STALE, recalls the delegations of the [`vanished`] file. Returns `true` if the caller
/// has one and should get DELAY: while Linux has the delegation, its one retry would not look the name up again.
pub(crate) fn recall_vanished(cx: &Context<'_>, key: StateKey, is_current: bool) -> bool {
    let (server, current) = (cx.server, cx.file().ok().filter(|_| is_current));
    if !server.files.has_delegations() {
        return false;
    }
    let is_readable = current.is_some_and(|node| matches!(node.attributes_now(Use::Held.now()), Some(Ok(_))));
    let reason = if is_readable { RecallReason::Changed } else { RecallReason::Removed };
    let recalled = server.files.of(key).begin_recall(key, None, server.now()).unwrap_or_default();
    let is_holder = recalled.iter().any(|holder| Some(holder.client) == caller(cx));
    recalled.into_iter().for_each(|holder| spawn_recall(server, holder, reason));
    is_holder
}

/// Revalidates delegated files as often as the exports' policies require. Nothing else would, since their holders send
/// no calls.
pub async fn watch(server: Arc<Server>) {
    let mut ticks = tokio::time::interval(REVALIDATE_TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for part in 0.. {
        ticks.tick().await;
        revalidate_each(&server, server.files.delegated(part, REVALIDATE_PARTS)).await;
    }
}

/// Checks all delegated files now, and recalls the delegations of those whose attributes show a change.
pub async fn revalidate_all(server: Arc<Server>) {
    revalidate_each(&server, server.files.delegated(0, 1)).await;
}

async fn revalidate_each(server: &Arc<Server>, holders: Vec<DelegationInfo>) {
    futures_util::stream::iter(holders)
        .for_each_concurrent(REVALIDATIONS_MAX, |holder| revalidate(server, holder))
        .await;
}

async fn revalidate(server: &Arc<Server>, holder: DelegationInfo) {
    let DelegationInfo { user, stateid, node, .. } = &holder;
    let exports = server.namespace.tree();
    let export = exports.exports().iter().find(|export| export.id() == node.export.id());
    let key = node.key();
    let mut attrs = match node.attributes_now(Use::Held.now()) {
        Some(attrs) => attrs,
        None => node.volume().attributes(user, &node.file, Use::Attributes.now()).await,
    };
    let is_kept = || node.volume().keeps_delegation(&*node.file);
    // One call caches a small file's data again, which costs less than a recall and the holder's next OPEN.
    if attrs.is_ok()
        && node.file.is_small()
        && !is_kept()
        && let Ok(opened) = node.volume().attributes(user, &node.file, Use::Open.now()).await
    {
        attrs = Ok(opened);
    }
    // A file that has only lost its names can still be opened by the holder, which needs that for its local opens.
    let is_gone = export.is_none() || attrs == Err(SourceError::Stale);
    let is_valid = match attrs {
        _ if is_gone => false,
        Ok(attrs) if attrs.links == 0 => false,
        _ if !is_kept() || !node.may_delegate(user) => false,
        Ok(attrs) => server.files.of(key).check_unchanged(key, stateid, attrs.change),
        Err(_) => false,
    };
    if is_valid && export.is_some_and(|export| server.delegation_mode(export) != Delegations::Off) {
        // Clients return unused delegations, so this file counts as being read.
        node.volume().tell_access(user, &node.file);
        return;
    }
    let recalled = server.files.of(key).begin_recall(key, None, server.now());
    let reason = if is_gone { RecallReason::Removed } else { RecallReason::Changed };
    recalled.into_iter().flatten().for_each(|holder| spawn_recall(server, holder, reason));
}
