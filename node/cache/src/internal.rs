//! What the node needs of a cache beyond its released interface. Unstable: this module is not covered by the
//! compatibility promise.

use std::sync::Arc;

use tokio::sync::mpsc;

pub use crate::manage::inspection::{CheckedFile, FileVersion, Presence, Verification};
use crate::{
    CachedSource, ClusterContext, WaitCause,
    manage::{SelectedTarget, progress::Progress},
};

/// The cause with this metric label.
pub fn wait_cause(label: &str) -> Option<WaitCause> {
    WaitCause::ALL.into_iter().find(|cause| cause.label() == label)
}

/// As [`SelectedTarget::check`], with more about each file, and after a verification if one is given.
pub async fn inspect(
    target: &SelectedTarget<'_>,
    progress: &Progress,
    verification: Option<Verification>,
    files: Option<&mpsc::Sender<CheckedFile>>,
) {
    target.inspect(progress, verification, files.map(|files| (files, std::convert::identity))).await;
}

/// What this node has of the stripes that it owns, of a file in one of these exports.
pub fn own_presence(sources: &[Arc<CachedSource>], file: &FileVersion) -> Presence {
    // All exports share the data cache, which may have a file whose attributes are forgotten.
    let source = sources.iter().find(|source| source.knows(file)).or(sources.first());
    source.map(|source| source.own_presence(file)).unwrap_or_default()
}

/// Makes a node of a cluster fetch parts of chunks while `condition` holds, which it must only if all nodes know them.
pub fn fetch_parts_while(cluster: &ClusterContext, condition: impl Fn() -> bool + Send + Sync + 'static) {
    let _ = cluster.has_parts.set(Box::new(condition));
}

/// Declares whether the source changes only through the cache. Writers then keep the attribute timeouts of readers.
pub fn set_sole_writer(source: &CachedSource, is_sole_writer: bool) {
    source.context.set_sole_writer(is_sole_writer);
}

/// By how many seconds the source's clock is ahead of this node's, if recent mutations have shown an offset.
pub fn clock_offset(source: &CachedSource) -> Option<i64> {
    source.context.clock.proven_offset()
}

/// Completes when the last reference to the cache has been dropped.
pub fn until_dropped(source: &CachedSource) -> impl Future<Output = ()> + Send + use<> {
    let mut in_use = source.in_use.subscribe();
    async move { while in_use.changed().await.is_ok() {} }
}
