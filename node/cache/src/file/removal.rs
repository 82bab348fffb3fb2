//! The cache entries of objects that have lost their last name at the source.

use std::sync::Arc;

use forebay_vfs::{FileAttributes, FileKind, remote::OpenPin};

use super::{CachedFile, FileState};

impl FileState {
    /// Whether the object still has a link, as far as is known. A removed file continues to exist while it is open.
    pub fn has_names(&self) -> bool {
        !self.gone && (self.attributes.links > 0 || self.attributes.kind != FileKind::Regular)
    }

    /// Whether these attributes show that the directory has been removed. Linux keeps such a directory, empty, while a
    /// file below it is open. Some file systems count no links of directories, so only a fall to zero is proof.
    pub(crate) fn is_removed_in(&self, attributes: &FileAttributes) -> bool {
        attributes.links == 0 && attributes.kind == FileKind::Directory && self.attributes.links > 0
    }

    /// Whether the file exists only in the cache. It cannot change any more, so its entry needs no revalidation.
    #[inline]
    pub(crate) fn is_retained(&self) -> bool {
        self.attributes.links == 0 && self.cold().is_some_and(|cold| cold.retainers > 0)
    }
}

/// Keeps a file readable that a client has opened from the cache after the source had removed it.
#[derive(Debug)]
pub(crate) struct Retained(Arc<CachedFile>);

impl Retained {
    pub(crate) fn new(file: Arc<CachedFile>) -> Self {
        let mut state = file.state();
        state.cold_mut().retainers += 1;
        (state.attributes.links, state.gone) = (0, false);
        drop(state);
        Self(file)
    }
}

impl OpenPin for Retained {
    fn holds(&self) -> bool {
        self.0.state().is_retained()
    }
}

impl Drop for Retained {
    fn drop(&mut self) {
        let mut state = self.0.state();
        let was_retained = state.is_retained();
        state.cold_mut().retainers -= 1;
        state.gone |= was_retained && !state.is_retained();
    }
}
