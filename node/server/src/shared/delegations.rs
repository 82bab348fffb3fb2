//! Registers this node's delegations in the cluster's registry, with enough detail for any node to adopt their client.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::form::{decode, encode};
use forebay_proto::nfs4::{ClientId, Stateid, Status};
use forebay_vfs::{
    Credentials, SourceHandle,
    delegation::{DelegationRecord, DelegationRegistry, DelegationReturn, Registration},
};
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};

use crate::{
    files::{FileNode, Namespace},
    state::{
        FileKey,
        clients::Ahead,
        files::{Delegated, DelegationKind, Files},
    },
};

/// Maximum size of an encoded record, enough for a filehandle and a user with many groups.
const LONGEST: usize = 1_024;
/// Number of files resolved concurrently when a client is adopted.
const AT_ONCE: usize = 64;
/// How long the adoption of a client waits for the files of its write delegations. The rest resolve in the background.
const RESOLVE_WAIT: Duration = Duration::from_secs(1);

/// The opaque part of a registry record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Remembered {
    other: [u8; 12],
    seqid: u32,
    /// The index of the file's file system.
    fsid: u32,
    handle: SourceHandle,
    user: Credentials,
    change: u64,
    /// Set for a write delegation.
    promised: Option<Promised>,
    /// The client's capabilities, which follow from EXCHANGE_ID and would otherwise be lost in a failover.
    may: Ahead,
}

/// The space limit of a write delegation, and whether it includes the timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Promised {
    bytes: u64,
    times: bool,
}

/// The result of adopting a client's delegations.
#[derive(Clone, Copy, Debug)]
pub struct Taken {
    /// All delegations were recovered. Otherwise the client has to test which it has lost.
    pub is_all: bool,
    pub may: Ahead,
}

/// Registers a delegation that is in this node's table but was not sent to the client yet. Returns since when the file
/// has been unchanged, or `None` if the delegation must not be granted.
pub async fn tell(keepers: &dyn DelegationRegistry, files: &Files, held: &Delegated, may: Ahead) -> Option<Instant> {
    let Delegated { client, user, stateid, node, kind, ahead, keeps_times, change, .. } = held;
    let file = node.volume().shared_key(&*node.file)?;
    let remembered = Remembered {
        other: stateid.other,
        seqid: stateid.seqid,
        fsid: node.fsid,
        handle: node.file.handle(),
        user: user.clone(),
        change: *change,
        promised: (*kind == DelegationKind::Write).then_some(Promised { bytes: *ahead, times: *keeps_times }),
        may,
    };
    let is_to_write = remembered.promised.is_some();
    let remembered = encode(&remembered);
    if remembered.len() > LONGEST {
        return None;
    }
    let Registration { number, unchanged_since } = keepers.keep(file, client.0, remembered, is_to_write).await?;
    let key = node.key();
    let is_given = files.of(key).is_known_as(key, stateid, (file, number));
    if !is_given {
        keepers.returned(DelegationReturn { file, client: client.0, number, is_revoked: false });
    }
    is_given.then_some(unchanged_since)
}

/// Returns the key in this node's tables of the file in a registry record.
pub fn file_of(kept: &DelegationRecord) -> Option<FileKey> {
    let Remembered { fsid, handle, .. } = decode(&kept.what, LONGEST)?;
    Some(FileKey::of(fsid, handle.as_bytes()))
}

/// Recovers an adopted client's delegations from the registry.
pub async fn take_over(
    keepers: &dyn DelegationRegistry,
    namespace: &Namespace,
    files: &Files,
    client: ClientId,
) -> Taken {
    let claimed = keepers.claim(client.0).await;
    let deadline = tokio::time::Instant::now() + RESOLVE_WAIT;
    let taken = claimed.kept.into_iter().map(|record| async move {
        let Remembered { fsid, handle, user, may, .. } = decode(&record.what, LONGEST)?;
        let resolving = namespace.file_of_client(fsid, &handle, &user);
        let resolved = match (record.is_revoked, record.is_to_write) {
            (true, _) => Err(Status::DelegRevoked),
            (false, true) => tokio::time::timeout_at(deadline, resolving).await.unwrap_or(Err(Status::Delay)),
            (false, false) => resolving.await,
        };
        match resolved {
            Ok(node) => install(files, &record, node),
            Err(Status::Delay) if record.is_to_write => files.unresolved.insert(file_of(&record)?, record),
            Err(_) => {
                unregister(keepers, &record);
                return None;
            }
        }
        Some(may)
    });
    let taken = futures_util::stream::iter(taken).buffer_unordered(AT_ONCE);
    let none = Taken { is_all: claimed.is_whole, may: Ahead::default() };
    let add = |all: Taken, taken: Option<Ahead>| Taken {
        is_all: all.is_all && taken.is_some(),
        may: taken.unwrap_or(all.may),
    };
    taken.fold(none, |all, taken| std::future::ready(add(all, taken))).await
}

/// Puts a recovered delegation in the file table.
fn install(files: &Files, record: &DelegationRecord, node: FileNode) {
    let Some(Remembered { other, seqid, user, change, promised, .. }) = decode(&record.what, LONGEST) else { return };
    let (client, stateid) = (ClientId(record.client), Stateid { seqid, other });
    let (key, kept_as) = (node.key(), Some((record.file, record.number)));
    let kind = if promised.is_some() { DelegationKind::Write } else { DelegationKind::Read };
    let Promised { bytes: ahead, times: keeps_times } = promised.unwrap_or_default();
    let held = Delegated { client, user, stateid, node, kind, ahead, keeps_times, change, kept_as };
    files.of(key).take_in_delegation(key, held);
}

fn unregister(registry: &dyn DelegationRegistry, record: &DelegationRecord) {
    let DelegationRecord { file, client, number, .. } = *record;
    registry.returned(DelegationReturn { file, client, number, is_revoked: false });
}

/// Installs the unresolved delegation of a file that has now been resolved, if it has one.
pub(crate) fn install_unresolved(files: &Files, node: &FileNode) {
    if !files.unresolved.is_empty() {
        files.unresolved.take(node.key(), |record| install(files, &record, node.clone()));
    }
}

/// Tries again to resolve the files of unresolved delegations. Returns the clients whose files are gone.
pub(crate) async fn retry_unresolved(
    registry: &dyn DelegationRegistry,
    namespace: &Namespace,
    files: &Files,
) -> Vec<ClientId> {
    let attempts = files.unresolved.all().into_iter().map(|(key, record)| async move {
        let Remembered { fsid, handle, user, .. } = decode(&record.what, LONGEST)?;
        match namespace.file_of_client(fsid, &handle, &user).await {
            Ok(node) => install_unresolved(files, &node),
            Err(Status::Delay) => {}
            Err(_) => {
                files.unresolved.take(key, |record| unregister(registry, &record));
                return Some(ClientId(record.client));
            }
        }
        None
    });
    futures_util::stream::iter(attempts).buffer_unordered(AT_ONCE).filter_map(std::future::ready).collect().await
}

/// Notifies the registry that a delegation was returned or revoked.
pub fn returned(keepers: Option<&Arc<dyn DelegationRegistry>>, held: &Delegated, is_revoked: bool) {
    if let (Some(keepers), Some((file, number))) = (keepers, held.kept_as) {
        keepers.returned(DelegationReturn { file, client: held.client.0, number, is_revoked });
    }
}
