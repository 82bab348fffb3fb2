//! Registers this node's delegations in the cluster's registry, with enough detail for any node to adopt their client.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::codec::{decode, encode};
use forebay_proto::nfs4::{ClientId, Stateid, Status};
use forebay_vfs::{
    Credentials, SourceHandle,
    delegation::{DelegationRecord, DelegationRegistry, DelegationReturn, Registration},
};
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};

use crate::{
    files::{ExportObject, Namespace},
    state::{
        StateKey,
        clients::DelegationCapabilities,
        files::{DelegationInfo, DelegationKind, StateTable},
    },
};

/// Maximum size of an encoded record, enough for a filehandle and a user with many groups.
const RECORD_MAX: usize = 1_024;
/// Number of files resolved concurrently when a client is adopted.
const CONCURRENCY: usize = 64;
/// How long the adoption of a client waits for the files of its write delegations. The rest resolve in the background.
const RESOLVE_WAIT: Duration = Duration::from_secs(1);

/// The opaque part of a registry record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Payload {
    other: [u8; 12],
    seqid: u32,
    /// The index of the file's file system.
    fsid: u32,
    handle: SourceHandle,
    user: Credentials,
    change: u64,
    /// Set for a write delegation.
    write: Option<WriteLimits>,
    /// The client's capabilities, which follow from EXCHANGE_ID and would otherwise be lost in a failover.
    capabilities: DelegationCapabilities,
}

/// The space limit of a write delegation, and whether it includes the timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct WriteLimits {
    bytes: u64,
    times: bool,
}

/// The result of adopting a client's delegations.
#[derive(Clone, Copy, Debug)]
pub struct AdoptedDelegations {
    /// All delegations were recovered. Otherwise the client has to test which it has lost.
    pub is_all: bool,
    pub may: DelegationCapabilities,
}

/// Registers a delegation that is in this node's table but was not sent to the client yet. Returns since when the file
/// has been unchanged, or `None` if the delegation must not be granted.
pub async fn register(
    registry: &dyn DelegationRegistry,
    files: &StateTable,
    info: &DelegationInfo,
    capabilities: DelegationCapabilities,
) -> Option<Instant> {
    let DelegationInfo {
        client, user, stateid, node, kind, ahead: limit, keeps_times: delegates_times, change, ..
    } = info;
    let file = node.volume().shared_key(&*node.file)?;
    let payload = Payload {
        other: stateid.other,
        seqid: stateid.seqid,
        fsid: node.fsid,
        handle: node.file.handle(),
        user: user.clone(),
        change: *change,
        write: (*kind == DelegationKind::Write).then_some(WriteLimits { bytes: *limit, times: *delegates_times }),
        capabilities,
    };
    let is_write = payload.write.is_some();
    let payload = encode(&payload);
    if payload.len() > RECORD_MAX {
        return None;
    }
    let Registration { number, unchanged_since } = registry.keep(file, client.0, payload, is_write).await?;
    let key = node.key();
    let is_granted = files.of(key).set_registration(key, stateid, (file, number));
    if !is_granted {
        registry.returned(DelegationReturn { file, client: client.0, number, is_revoked: false });
    }
    is_granted.then_some(unchanged_since)
}

/// Returns the key in this node's tables of the file in a registry record.
pub fn file_of(record: &DelegationRecord) -> Option<StateKey> {
    let Payload { fsid, handle, .. } = decode(&record.what, RECORD_MAX)?;
    Some(StateKey::of(fsid, handle.as_bytes()))
}

/// Recovers an adopted client's delegations from the registry.
pub async fn adopt(
    registry: &dyn DelegationRegistry,
    namespace: &Namespace,
    files: &StateTable,
    client: ClientId,
) -> AdoptedDelegations {
    let claimed = registry.claim(client.0).await;
    let deadline = tokio::time::Instant::now() + RESOLVE_WAIT;
    let results = claimed.kept.into_iter().map(|record| async move {
        let Payload { fsid, handle, user, capabilities, .. } = decode(&record.what, RECORD_MAX)?;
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
                unregister(registry, &record);
                return None;
            }
        }
        Some(capabilities)
    });
    let results = futures_util::stream::iter(results).buffer_unordered(CONCURRENCY);
    let initial = AdoptedDelegations { is_all: claimed.is_whole, may: DelegationCapabilities::default() };
    let add = |all: AdoptedDelegations, result: Option<DelegationCapabilities>| AdoptedDelegations {
        is_all: all.is_all && result.is_some(),
        may: result.unwrap_or(all.may),
    };
    results.fold(initial, |all, result| std::future::ready(add(all, result))).await
}

/// Tells the registry that a client is at this node, and returns those of its delegations that have been revoked.
pub(crate) async fn claim_revoked(registry: &dyn DelegationRegistry, client: ClientId) -> Vec<(StateKey, Stateid)> {
    let identify = |record: DelegationRecord| {
        let Payload { fsid, handle, other, seqid, .. } = decode(&record.what, RECORD_MAX)?;
        Some((StateKey::of(fsid, handle.as_bytes()), Stateid { seqid, other }))
    };
    registry.claim(client.0).await.kept.into_iter().filter(|record| record.is_revoked).filter_map(identify).collect()
}

/// Puts a recovered delegation in the file table.
fn install(files: &StateTable, record: &DelegationRecord, node: ExportObject) {
    let Some(Payload { other, seqid, user, change, write, .. }) = decode(&record.what, RECORD_MAX) else { return };
    let (client, stateid) = (ClientId(record.client), Stateid { seqid, other });
    let (key, registry_id) = (node.key(), Some((record.file, record.number)));
    let kind = if write.is_some() { DelegationKind::Write } else { DelegationKind::Read };
    let WriteLimits { bytes: limit, times: delegates_times } = write.unwrap_or_default();
    let info = DelegationInfo {
        client,
        user,
        stateid,
        node,
        kind,
        ahead: limit,
        keeps_times: delegates_times,
        change,
        kept_as: registry_id,
    };
    files.of(key).adopt_delegation(key, info);
}

fn unregister(registry: &dyn DelegationRegistry, record: &DelegationRecord) {
    let DelegationRecord { file, client, number, .. } = *record;
    registry.returned(DelegationReturn { file, client, number, is_revoked: false });
}

/// Installs the unresolved delegation of a file that has now been resolved, if it has one.
pub(crate) fn install_unresolved(files: &StateTable, node: &ExportObject) {
    if !files.unresolved.is_empty() {
        files.unresolved.take(node.key(), |record| install(files, &record, node.clone()));
    }
}

/// Tries again to resolve the files of unresolved delegations. Returns the clients whose files are gone.
pub(crate) async fn retry_unresolved(
    registry: &dyn DelegationRegistry,
    namespace: &Namespace,
    files: &StateTable,
) -> Vec<ClientId> {
    let attempts = files.unresolved.all().into_iter().map(|(key, record)| async move {
        let Payload { fsid, handle, user, .. } = decode(&record.what, RECORD_MAX)?;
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
    futures_util::stream::iter(attempts).buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect().await
}

/// Notifies the registry that a delegation was returned or revoked.
pub fn report_return(registry: Option<&Arc<dyn DelegationRegistry>>, info: &DelegationInfo, is_revoked: bool) {
    if let (Some(registry), Some((file, number))) = (registry, info.kept_as) {
        registry.returned(DelegationReturn { file, client: info.client.0, number, is_revoked });
    }
}
