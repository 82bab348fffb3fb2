//! Releases the pins of files that have left the path by which they were pinned: deleted, replaced or moved ones.
//!
//! No walk finds such a file, so each pin has a label in the store that identifies its path and exclusions.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    SelectedTarget, components, is_deleted,
    walk::{RetryTimer, Step, Walk},
};
use crate::CachedSource;

/// The low bits of a label, which identify the exclusions.
const EXCLUSIONS_MASK: u64 = 0xffff;
/// The label of a file that several paths have pinned. It is below those of all paths, so only `unpin` releases it.
const SHARED: u64 = 1;

/// The labels of all pins of a path as clients see it.
fn labels_of(path: &str) -> RangeInclusive<u64> {
    let names: Vec<_> = components(path.as_bytes()).collect();
    let first = (xxh3_64(&names.join(&b'/')) & !EXCLUSIONS_MASK).max(EXCLUSIONS_MASK + 1);
    first..=first | EXCLUSIONS_MASK
}

impl CachedSource {
    /// Unpins the files that were pinned by this path, which no longer exists. Returns their number.
    pub async fn release_pins_of(&self, path: &str) -> usize {
        self.unpin_all(self.data.cache.pinned_as(labels_of(path)).await).await
    }

    async fn unpin_all(&self, files: std::collections::HashSet<u128>) -> usize {
        for file in &files {
            // Only pinning can fail.
            let _ = self.data.cache.pin_file(*file, false).await;
        }
        files.len()
    }
}

impl SelectedTarget<'_> {
    /// The label that a file gets when this target pins it.
    pub(super) fn label_for(&self, file: u128) -> u64 {
        let (earlier, own) = (self.source.data.cache.pin_label(file), self.pin_label());
        if earlier == 0 || earlier | EXCLUSIONS_MASK == own | EXCLUSIONS_MASK { own } else { SHARED }
    }

    fn pin_label(&self) -> u64 {
        labels_of(&self.label).start()
            | self.selection.exclusions.digest.map_or(0, |digest| digest % EXCLUSIONS_MASK + 1)
    }

    /// Unpins the files that were pinned by this path and are no longer below it, if all of it can be listed. Returns
    /// their number.
    pub async fn release_stale_pins(&mut self) -> usize {
        let labels = match self.selection.exclusions.digest {
            Some(_) => self.pin_label()..=self.pin_label(),
            None => labels_of(&self.label),
        };
        let mut stale = self.source.data.cache.pinned_as(labels).await;
        if stale.is_empty() {
            return 0;
        }
        let mut walk = Walk::new(self, !self.selection.is_listed, Arc::new(RetryTimer::new(Duration::ZERO)));
        while let Some(step) = walk.next().await {
            match step {
                Step::Page { entries, .. } => entries.iter().for_each(|entry| _ = stale.remove(&entry.key)),
                Step::Failed { path, error } if is_deleted(error) && !path.is_empty() => {}
                Step::Failed { path, error } => {
                    let path = self.display_path(&path);
                    tracing::warn!(path, %error, "cannot list a pinned tree; its deleted files stay pinned");
                    return 0;
                }
            }
            tokio::task::yield_now().await;
        }
        drop(walk);
        self.selection.is_listed = true;
        self.source.unpin_all(stale).await
    }
}
