//! Where a client's call meets the [stored names](crate::stored_names) and the [journal](crate::journal). The futures of both
//! are boxed, so that they do not enlarge those of all calls.

use forebay_vfs::{AccessMask, Credentials, FileKind, SourceError};

use super::{CachedVolume, Result};
use crate::{CachedFile, mode};

impl CachedVolume {
    pub(super) async fn recall(&self, file: &CachedFile) {
        if self.0.names.is_needed() {
            Box::pin(self.0.names.recall(file)).await;
        }
    }

    /// Replaces the result of a call that has not reached the source by the stored answer, if there is one.
    pub(super) async fn or_stored<T, F: Future<Output = Option<Result<T>>>>(
        &self,
        result: Result<T>,
        stored: impl FnOnce() -> F,
    ) -> Result<T> {
        if matches!(result, Err(SourceError::Unavailable))
            && self.0.names.is_needed()
            && let Some(answer) = Box::pin(stored()).await
        {
            self.0.context.counters.stale.increment(1);
            return answer;
        }
        result
    }

    /// Records what a call that has ended with `error` has shown, before its client learns of it.
    pub(super) async fn record_seen(&self, user: &Credentials, file: &CachedFile, error: Option<&SourceError>) {
        if error == Some(&SourceError::Errno(libc::EACCES)) {
            let attributes = file.state().attributes.clone();
            // The error does not say which right is missing.
            let expected = mode::expected(user, &attributes);
            if expected.read && (expected.execute || file.kind() != FileKind::Directory) {
                self.0.attributes.see_access(user, &attributes, AccessMask::default());
            }
        }
        self.commit_seen().await;
    }

    pub(super) async fn commit_seen(&self) {
        if self.0.context.journal.should_commit() {
            Box::pin(self.0.context.journal.commit_seen()).await;
        }
    }

    /// Marks the objects of a mutation that has ended with `error`, unless that shows that it had no effect.
    pub(super) async fn record_mutation<const N: usize>(
        &self,
        error: Option<&SourceError>,
        objects: [Option<&CachedFile>; N],
    ) {
        let (journal, is_shared) = (&self.0.context.journal, self.0.is_overlapping());
        let is_refused = error == Some(&SourceError::NOT_SAME)
            || matches!(error, Some(SourceError::Errno(errno)) if ![libc::EIO, libc::ENOSPC, libc::EDQUOT].contains(errno));
        // A period may just have begun at another node.
        if !is_refused && (self.0.context.serves_stale() && journal.is_enabled() || journal.may_vouch(is_shared)) {
            let identify = |file: &CachedFile| {
                let state = file.state();
                (state.attributes.fileid, journal.birth_of(&state.attributes))
            };
            let objects: Vec<_> = objects.into_iter().flatten().map(identify).collect();
            Box::pin(journal.record_mutation(&objects, is_shared)).await;
        }
    }
}
