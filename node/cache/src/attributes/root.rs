//! The export's root. Its path is resolved again for mounts, because a link in it may have been replaced, a directory
//! renamed or a volume exported again. Earlier mounts keep their directory, as on the source.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_telemetry::trace;
use forebay_vfs::{
    Credentials, FileAttributes, FileKind, ObjectId, SourceError,
    remote::{Health, SourceCalls as _},
};
use parking_lot::RwLock;

use super::AttributeCache;
use crate::{CachedFile, for_client, journal::Subject, policy::OPEN_VALIDITY, single_flight::SingleFlight};

/// A slow source holds up a mount for no longer, if a root is known.
const RESOLVE_WAIT: Duration = Duration::from_secs(2);
/// The number of former roots that stay marked as roots, so that LOOKUPP does not lead out of them.
const FORMER_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Roots {
    /// The current root comes last. Each has the time at which the path was last resolved.
    known: RwLock<VecDeque<(Arc<CachedFile>, Instant)>>,
    resolving: SingleFlight<(), Arc<CachedFile>>,
}

impl Roots {
    fn current(&self) -> Option<(Arc<CachedFile>, Instant)> {
        self.known.read().back().cloned().filter(|(root, _)| !root.state().gone)
    }

    fn set_current(&self, root: &Arc<CachedFile>, resolved_at: Instant) {
        root.mark_as_root();
        let mut known = self.known.write();
        known.retain(|(other, _)| other.key() != root.key());
        known.push_back((root.clone(), resolved_at));
        if known.len() > FORMER_MAX {
            known.pop_front();
        }
    }
}

impl AttributeCache {
    /// The directory that the export's path named when it was last resolved, however long ago.
    pub(crate) fn known_root(&self) -> Option<Arc<CachedFile>> {
        self.roots.current().map(|(root, _)| root)
    }

    /// The export's root, if its path was resolved within the attribute timeout.
    pub(crate) fn root_now(&self) -> Option<Arc<CachedFile>> {
        self.root_within(self.root_timeout())
    }

    fn root_timeout(&self) -> Duration {
        self.context.policy().max_timeout(FileKind::Directory).max(OPEN_VALIDITY)
    }

    fn root_within(&self, age: Duration) -> Option<Arc<CachedFile>> {
        let (root, resolved_at) = self.roots.current()?;
        (resolved_at.elapsed() < age && !self.horizons.covers_all(resolved_at)).then_some(root)
    }

    /// The root for a mount. Mounts within [`OPEN_VALIDITY`] share one resolution of the path.
    pub(crate) async fn root(self: &Arc<Self>, user: &Credentials) -> Result<Arc<CachedFile>, SourceError> {
        if let Some(root) = self.root_within(OPEN_VALIDITY) {
            return Ok(root);
        }
        let (flight, leader) = self.roots.resolving.join(());
        let has_joined = leader.is_none();
        if let Some(mut leader) = leader {
            let (this, user) = (self.clone(), user.clone());
            tokio::spawn(trace::propagate(async move { leader.publish(this.resolve_root(&user).await) }));
        }
        let resolved = match self.known_root() {
            Some(known) if self.context.remote.health() == Health::Down => Ok(known),
            Some(known) => tokio::time::timeout(RESOLVE_WAIT, flight).await.unwrap_or(Ok(known)),
            None => flight.await,
        };
        match resolved {
            // The path may have been closed only to the other caller's user.
            Err(SourceError::Errno(libc::EACCES)) if has_joined => self.resolve_root(user).await,
            resolved => resolved,
        }
    }

    /// Takes a stored root while the source is down. Its path is resolved again when the source returns.
    pub(crate) fn adopt_root(&self, id: &ObjectId, attributes: &FileAttributes) -> Arc<CachedFile> {
        let root = self.admit_unverified(id, attributes);
        if let (None, Some(resolved_at)) = (self.known_root(), Instant::now().checked_sub(self.root_timeout())) {
            self.roots.set_current(&root, resolved_at);
        }
        root
    }

    /// The root as the source has resolved it since `began`.
    pub(crate) async fn root_since(&self, user: &Credentials, began: Instant) -> Result<Arc<CachedFile>, SourceError> {
        match self.root_within(began.elapsed()) {
            Some(root) => Ok(root),
            None => self.resolve_root(user).await,
        }
    }

    /// Resolves the export's path at the source. Unless that finds the path missing, a failure leaves the known root.
    async fn resolve_root(&self, user: &Credentials) -> Result<Arc<CachedFile>, SourceError> {
        let stamp = self.stamp_request();
        let root = match self.context.remote.root(&for_client(user)).await {
            Ok(info) => self.admit(&info.id, &info.attributes, stamp, &info.attributes_from),
            Err(error @ SourceError::Errno(libc::ENOENT | libc::ENOTDIR)) => return Err(error),
            Err(error) => self.known_root().ok_or(error)?,
        };
        if self.known_root().is_some_and(|known| known.key() != root.key()) {
            self.context.journal.see(Subject::Root, None);
        }
        // The reply may have been too old to change the entry, but the object exists.
        root.state().gone = false;
        self.roots.set_current(&root, stamp.at);
        Ok(root)
    }
}
