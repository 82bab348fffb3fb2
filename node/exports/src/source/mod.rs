//! The source behind an export: a local directory, or a file server with a cache in front of it.
//!
//! Only setup and management code distinguishes the two. The NFS server sees only volumes.

pub mod backends;
mod cache;
pub mod cluster_budget;
pub mod connections;
mod heads;
mod metadata_pool;
pub mod network;
pub mod restart;
mod root_check;

use std::{any::Any, sync::Arc};

use forebay_cache::{CachedSource, CachedVolume};
use forebay_sources::local::{LocalSource, LocalVolume};
pub use forebay_sources::metered::unattended;
use forebay_vfs::volume::Volume;

/// An export's source. Clones share it.
#[derive(Clone, Debug)]
pub enum Source {
    /// A directory of this machine.
    Local(Arc<LocalSource>),
    /// A file server behind the cache.
    Cached(Arc<CachedSource>),
}

impl Source {
    /// Downcasts a volume to its source, if it is one of these kinds.
    pub fn of(volume: &dyn Volume) -> Option<Self> {
        let volume: &dyn Any = volume;
        let cached = volume.downcast_ref::<CachedVolume>().map(|volume| Self::Cached(volume.0.clone()));
        cached.or_else(|| volume.downcast_ref::<LocalVolume>().map(|volume| Self::Local(volume.0.clone())))
    }
}

impl From<Source> for Arc<dyn Volume> {
    fn from(source: Source) -> Self {
        match source {
            Source::Local(source) => Arc::new(LocalVolume(source)),
            Source::Cached(source) => Arc::new(CachedVolume(source)),
        }
    }
}
