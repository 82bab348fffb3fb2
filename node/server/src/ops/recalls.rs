//! Delegations are asked back before anybody else changes a file, or sees it while its holder may have changed it (RFC 8881 §10.4.5, §20.1, §20.2).
//!
//! Owns: who is asked, and how long he may take. Never does: give any ([`super::delegations`] does).
//! Invariants: a change begins once nobody else believes the state before it; a holder that is silent keeps nobody waiting but those who want its files.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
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
    keeping::{Clients, Kept, TakenBack, Whereabouts},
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

/// A holder that does not even say that it has heard loses its delegation after such a part of a lease, 15 s by default; one that has, after a lease.
const SILENT_PART: u32 = 4;
/// Between two tries to tell a holder.
const AGAIN: Duration = Duration::from_millis(500);
/// Whoever wants the file is told to come back later after so long: his client waits for each answer no more than a minute.
const PATIENCE: Duration = Duration::from_secs(20);
/// Another node that wants the file asks again after so long.
const MOMENT: Duration = Duration::from_millis(600);
/// So long a call of a client that is to move goes on waiting for others.
const BEFORE_MOVE: Duration = Duration::from_millis(400);
/// Each delegated file's source is asked about it at least so often, as far as the export's policy wants that at all.
const LOOK: Duration = Duration::from_secs(1);
const PARTS: usize = 4;
/// Questions under way on that account.
const LOOKS_MAX: usize = 32;

/// Why a delegation is asked back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Why {
    /// Somebody waits for the file.
    Wanted,
    /// It is not what its holder knows, or is not delegated any more.
    Changed,
    /// There is no such file any more.
    Gone,
    /// There are too many.
    Old,
}

/// A client is to have room for another delegation: the oldest are asked back.
pub fn make_room(server: &Arc<Server>, client: ClientId, file: FileKey) {
    let oldest = server.files.of(file).make_room(client, server.now());
    oldest.into_iter().for_each(|holder| ask_back(server, holder, Why::Old));
}

/// Waits until nobody else has a delegation of these files that is in the way.
pub async fn make_way(cx: &Context<'_>, files: &[FileKey], need: Need) -> Result<(), Status> {
    // Of the whole call, which may want several files one after another.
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

/// Waits until this call keeps its client from moving. Whom the call waits for may in turn wait for that client.
pub(super) async fn holds_up_move(cx: &Context<'_>) {
    let Ok(client) = cx.client() else { return std::future::pending().await };
    // Never closed: the client has the sender.
    let _ = client.stays().wait_for(|stay| *stay != Stay::Here).await;
    tokio::time::sleep(BEFORE_MOVE).await;
}

pub(super) fn caller(cx: &Context<'_>) -> Option<ClientId> {
    cx.client().ok().map(|client| client.id)
}

/// This node's clients, as nodes see them that change files.
#[derive(Debug)]
pub struct Holders(pub Weak<Server>);

impl Holders {
    /// The server, if this client is one of its own.
    fn with(&self, client: ClientId) -> Option<Arc<Server>> {
        self.0.upgrade().filter(|server| has(server, client))
    }
}

/// Whether a client is here, with all that it has.
fn has(server: &Server, client: ClientId) -> bool {
    !server.is_coming(client) && server.clients.lock().shared(client).is_some()
}

/// What it means that a client has no delegation: who has just gone on its way took them along.
fn returned_by(server: &Server, client: ClientId) -> TakenBack {
    if has(server, client) { TakenBack::Returned } else { TakenBack::NotHere }
}

#[async_trait]
impl Clients for Holders {
    async fn take_back(&self, kept: &Kept) -> TakenBack {
        let client = ClientId(kept.client);
        let Some(server) = self.with(client) else { return TakenBack::NotHere };
        let Some(key) = delegations::file_of(kept) else { return TakenBack::Returned };
        let until = tokio::time::Instant::now() + MOMENT;
        loop {
            let mut returned = pin!(server.files.returned.notified());
            returned.as_mut().enable();
            let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
            let Some(asked) = asked else { return returned_by(&server, client) };
            asked.into_iter().for_each(|holder| ask_back(&server, holder, Why::Wanted));
            if tokio::time::timeout_at(until, returned).await.is_err() {
                return TakenBack::Asked;
            }
        }
    }

    fn sees_to(&self, kept: &Kept) -> TakenBack {
        let client = ClientId(kept.client);
        let Some(server) = self.with(client) else { return TakenBack::NotHere };
        let Some(key) = delegations::file_of(kept) else { return TakenBack::Returned };
        // One that has just come may have brought what others here are changing. What it writes they have had sent first.
        if kept.is_to_write || !server.files.of(key).is_changed_by_another(key, client) {
            return returned_by(&server, client);
        }
        let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
        asked.into_iter().flatten().for_each(|holder| ask_back(&server, holder, Why::Wanted));
        TakenBack::Asked
    }

    fn whereabouts(&self, client: u64) -> Whereabouts {
        let Some(server) = self.0.upgrade() else { return Whereabouts::Nowhere };
        server.plane.read(|state| match state.clients.client(client) {
            None => Whereabouts::Gone,
            Some(record) if state.is_vacant(record.home) => Whereabouts::Nowhere,
            Some(record) => Whereabouts::At(record.home.node),
        })
    }

    fn are_strays(&self) -> bool {
        let Some(server) = self.0.upgrade() else { return false };
        let is_given = |export: &Arc<Export>| server.delegates(export) != Delegations::Off;
        server.namespace.tree().exports().iter().any(is_given)
            && server.plane.read(|state| state.clients.iter().any(|record| state.is_vacant(record.home)))
    }
}

/// A file's handle, as soon as clients may see it.
pub(super) async fn handle(server: &Server, node: FileNode) -> Result<FileHandle, Status> {
    let handle = server.namespace.handle(&Node::File(node))?;
    server.namespace.handles_registered().await?;
    Ok(handle)
}

/// Asks a holder for its delegation, until it returns it or has had its time. Of a file that is gone it cannot return it: there it is enough
/// that it has heard.
fn ask_back(server: &Arc<Server>, holder: Delegated, why: Why) {
    let server = server.clone();
    server.metrics.delegations.recalled.increment(1);
    tokio::spawn(async move {
        let Delegated { client, stateid, node, .. } = holder;
        if why == Why::Wanted && server.expire_if_over(client).await {
            // Nor does anybody wait for its other files.
            return;
        }
        let (key, began, mut has_heard, mut lacks_it) = (node.key(), Instant::now(), false, false);
        let (since, mut is_moving) = (server.now(), false);
        let handle = handle(&server, node).await.unwrap_or_default();
        while server.files.of(key).is_delegated(key, client, &stateid) {
            let lease = Duration::from_millis(server.lease_ms());
            // Once more at the end: what it sent may not have counted.
            if (!has_heard || began.elapsed() >= lease)
                && let Some(session) = server.sessions.to_call(client)
            {
                let recall = CbRecallArgs { stateid, truncate: false, handle: handle.clone() };
                let said = session.ask(CallbackOp::Recall(recall)).await;
                has_heard |= said == Some(Status::Ok);
                lacks_it = matches!(said, Some(Status::BadStateid | Status::BadHandle));
            }
            // Through a node of an earlier release nobody can be called, which is not the holder's fault.
            if !has_heard && server.sessions.to_call(client).is_none() {
                let waits = server.sessions.of_client(client).iter().any(|session| session.busy(None));
                is_moving |= server.clients.lock().shared(client).is_some_and(|holder| holder.miss(since, waits));
            }
            let patience = if has_heard || is_moving { lease } else { lease / SILENT_PART };
            let is_over = began.elapsed() >= patience;
            // It may say that it has none since it has not read yet that it was given one. Later it is true: it had returned it with the handle of a
            // file that was gone. Told that it has lost one, it would look which, for ever.
            if has_heard && why == Why::Gone || lacks_it && is_over {
                // Whoever waits for it is told all the same.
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
    tracing::warn!(client = client.0, "a client did not return a delegation that others wait for: it is taken away");
    server.files.returned.notify_waiters();
}

/// What tells one state of a delegated file from another. The change attribute of one that was just written may move once more without a change.
fn version(told: &FileAttributes, kind: DelegationKind) -> u64 {
    if kind == DelegationKind::Read {
        return told.change;
    }
    let mut hasher = DefaultHasher::new();
    (told.changed.seconds, told.changed.nanoseconds, told.size).hash(&mut hasher);
    hasher.finish()
}

/// Before and after the caller changes the current file. If it has a delegation to write it, that is nothing to ask it back for.
pub(crate) fn note_change(cx: &Context<'_>) {
    let files = &cx.server.files;
    let (true, Ok(node)) = (files.are_written_ahead(), cx.file()) else { return };
    let key = node.key();
    let holder = files.of(key).written_by_another(key, None);
    if let Some(holder) = holder.filter(|holder| Some(holder.client) == caller(cx)) {
        let change = node.attributes_known(cx.began).and_then(Result::ok).map(|told| version(&told, holder.kind));
        files.of(key).note_sent(key, &holder.stateid, change);
    }
}

/// Asks sources about delegated files, as often as the exports' policies want it: nobody else does while clients believe what they have.
pub async fn watch(server: Arc<Server>) {
    let mut ticks = tokio::time::interval(LOOK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for part in 0.. {
        ticks.tick().await;
        let looks = server.files.delegated(part, PARTS).into_iter().map(|holder| look(&server, holder));
        futures_util::stream::iter(looks).buffer_unordered(LOOKS_MAX).for_each(|()| std::future::ready(())).await;
    }
}

async fn look(server: &Arc<Server>, holder: Delegated) {
    let Delegated { user, stateid, node, kind, .. } = &holder;
    let exports = server.namespace.tree();
    let export = exports.exports().iter().find(|export| export.id() == node.export.id());
    // No node believes a file that a client writes: each look would be a call to the source.
    let lately = || node.volume().attributes_lately(&*node.file).filter(|_| *kind == DelegationKind::Write);
    let told = match node.attributes_now().or_else(lately) {
        Some(told) => told,
        None => node.volume().attributes(user, &node.file).await,
    };
    let is_gone = match &told {
        Ok(told) => export.is_none() || told.links == 0,
        Err(error) => export.is_none() || *error == SourceError::Stale,
    };
    let key = node.key();
    let is_good = match told {
        _ if is_gone => false,
        Ok(told) => server.files.of(key).is_as_known(key, stateid, version(&told, *kind)),
        // Its holder could not send what it has written, and would lose the file.
        Err(_) => *kind == DelegationKind::Write,
    };
    let least = if *kind == DelegationKind::Write { Delegations::On } else { Delegations::Read };
    if is_good && export.is_some_and(|export| server.delegates(export) >= least) {
        // Clients return what they do not use, so this one is read.
        node.volume().tell_access(user, &node.file);
        return;
    }
    let asked = server.files.of(key).ask_back(key, None, Need::Change, server.now());
    let why = if is_gone { Why::Gone } else { Why::Changed };
    asked.into_iter().flatten().for_each(|holder| ask_back(server, holder, why));
}
