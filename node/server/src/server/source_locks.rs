//! Which locks are held at the source, and what the node's own tables must follow of them (decision 70).

use std::sync::Arc;

use forebay_locks::{Failure, SourceLocks, Target};
use forebay_meta::{
    Command, Reply,
    state::{self, FileKey, LockRequest, Range, StateOwner},
};
use forebay_proto::nfs4::Status;
use forebay_vfs::volume::caching::LockPolicy;

use super::Server;
use crate::{
    files::{Export, ExportObject, Locking},
    state::StateKey,
};

/// The file servers of a node's exports.
pub trait LockServers: std::fmt::Debug + Send + Sync {
    /// The name of an export's server, if that can hold locks.
    fn name_of(&self, export: &str) -> Option<String>;
}

#[derive(Debug)]
pub(crate) struct AtSources {
    pub(crate) locks: Arc<SourceLocks>,
    pub(crate) servers: Arc<dyn LockServers>,
}

impl Server {
    /// Must be called before the server listens. Without it, all locks are local.
    pub fn hold_locks_at_sources(&self, locks: Arc<SourceLocks>, servers: Arc<dyn LockServers>) {
        self.at_sources.get_or_init(|| AtSources { locks, servers });
    }

    pub fn source_locks(&self) -> Option<&Arc<SourceLocks>> {
        self.at_sources.get().map(|it| &it.locks)
    }

    /// The policy of an export whose clients' locks belong at the source.
    pub(crate) fn source_lock_policy(&self, export: &Export) -> Option<LockPolicy> {
        let policy = self.at_sources.get().and(export.volume.as_cache())?.lock_policy();
        let is_wanted = match export.options.locks {
            Locking::On => policy.needs_source,
            Locking::Source => true,
            Locking::Local | Locking::Off => false,
        };
        is_wanted.then_some(policy)
    }

    /// The [identity](ExportObject::identity) under which a file's locks conflict.
    pub(crate) fn identity_of(&self, node: &ExportObject) -> FileKey {
        // With `serve_stale`, shared locks are local during an outage.
        node.identity(self.source_lock_policy(&node.export).is_some_and(|policy| !policy.serves_stale))
    }

    /// Puts a request to the lock table, by way of the source if it has a `target`.
    pub(crate) async fn request_lock(&self, request: LockRequest, target: Option<&Target>) -> Result<Reply, Failure> {
        match self.source_locks().zip(target) {
            Some((locks, target)) => Box::pin(locks.lock(target, request)).await,
            None => self.plane.propose(request.into_command()).await.map_err(|error| {
                tracing::warn!(%error, "metadata store unavailable for lock state; the client will retry");
                Failure::Unknown
            }),
        }
    }

    /// Waits for the source to follow a release, so that other machines can lock once the client has its reply.
    pub(crate) async fn lower_at_source(&self, file: StateKey, within: Range) {
        if let Some(locks) = self.source_locks() {
            Box::pin(locks.lower(FileKey::of_digest(file.0), within)).await;
        }
    }

    /// Drops revoked locks from the node's table. Their clients learn of it when they next use the stateids.
    pub(crate) fn drop_revoked_locks(&self) {
        let revoked: Vec<_> = self.plane.read(|state| state.locks.all_revoked().cloned().collect());
        revoked.iter().for_each(|(owner, file)| self.files.drop_revoked(*file, owner));
    }

    /// Records that a lock-owner knows that it has lost its locks of a file, so that it may lock the file again.
    pub(crate) async fn acknowledge_revocation(&self, file: FileKey, owner: StateOwner) -> Result<(), Status> {
        self.files.drop_revoked(file, &owner);
        let command = Command::AtHome { home: self.home(), locking: state::Locking::Acknowledge(file, owner) };
        self.plane.propose(command).await.map_err(|_| Status::Delay)?;
        self.locks().catch_up().await
    }
}
