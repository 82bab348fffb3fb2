//! Registers this node's delegations in the cluster's registry, with enough detail for any node to adopt their client.

use std::{sync::Arc, time::Instant};

use forebay_cluster::codec::{decode, encode};
use forebay_proto::nfs4::{ClientId, Stateid};
use forebay_vfs::{
    Credentials, SourceHandle,
    delegation::{DelegationRecord, DelegationRegistry, DelegationReturn, Registration, Reserved},
};
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};

use crate::{
    files::Namespace,
    state::{
        StateKey,
        files::{DelegationInfo, StateTable},
    },
};

/// Maximum size of an encoded record, enough for a filehandle and a user with many groups.
const RECORD_MAX: usize = 1_024;
/// Number of files resolved concurrently when a client is adopted.
const CONCURRENCY: usize = 64;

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
    reserved: Reserved<Option<(u64, bool)>>,
    reserved_flags: Reserved<[bool; 2]>,
}

/// Registers a delegation that is in this node's table but was not sent to the client yet. Returns since when the file
/// has been unchanged, or `None` if the delegation must not be granted.
pub async fn register(registry: &dyn DelegationRegistry, files: &StateTable, info: &DelegationInfo) -> Option<Instant> {
    let DelegationInfo { client, user, stateid, node, change, .. } = info;
    let file = node.volume().shared_key(&*node.file)?;
    let payload = Payload {
        other: stateid.other,
        seqid: stateid.seqid,
        fsid: node.fsid,
        handle: node.file.handle(),
        user: user.clone(),
        change: *change,
        reserved: Reserved::default(),
        reserved_flags: Reserved::default(),
    };
    let payload = encode(&payload);
    if payload.len() > RECORD_MAX {
        return None;
    }
    let Registration { number, unchanged_since } = registry.keep(file, client.0, payload).await?;
    let key = node.key();
    let is_granted = files.of(key).set_registration(key, stateid, (file, number));
    if !is_granted {
        registry.returned(DelegationReturn { file, client: client.0, number, is_revoked: false });
    }
    is_granted.then_some(unchanged_since)
}

/// Returns the key in this node's tables of the file in a registry record.
pub(crate) fn file_of(record: &DelegationRecord) -> Option<StateKey> {
    let Payload { fsid, handle, .. } = decode(&record.what, RECORD_MAX)?;
    Some(StateKey::of(fsid, handle.as_bytes()))
}

/// Recovers an adopted client's delegations from the registry. Returns whether all were. Otherwise the client has to test
/// which it has lost.
pub async fn adopt(
    registry: &dyn DelegationRegistry,
    namespace: &Namespace,
    files: &StateTable,
    client: ClientId,
) -> bool {
    let claimed = registry.claim(client.0).await;
    let results = claimed.kept.into_iter().map(|record| async move {
        let Payload { other, seqid, fsid, handle, user, change, .. } = decode(&record.what, RECORD_MAX)?;
        let DelegationRecord { file, number, .. } = record;
        let node = if record.is_revoked { None } else { namespace.file_of_client(fsid, &handle, &user).await.ok() };
        let Some(node) = node else {
            registry.returned(DelegationReturn { file, client: client.0, number, is_revoked: false });
            return None;
        };
        let (key, stateid, kept_as) = (node.key(), Stateid { seqid, other }, Some((file, number)));
        files.of(key).adopt_delegation(key, DelegationInfo { client, user, stateid, node, change, kept_as });
        Some(())
    });
    let results = futures_util::stream::iter(results).buffer_unordered(CONCURRENCY);
    results.fold(claimed.is_whole, |is_all, result| std::future::ready(is_all && result.is_some())).await
}

/// Notifies the registry that a delegation was returned or revoked.
pub(crate) fn report_return(registry: Option<&Arc<dyn DelegationRegistry>>, info: &DelegationInfo, is_revoked: bool) {
    if let (Some(registry), Some((file, number))) = (registry, info.kept_as) {
        registry.returned(DelegationReturn { file, client: info.client.0, number, is_revoked });
    }
}
