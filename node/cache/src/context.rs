//! What all parts of an export's cache share: the source, the settings, the counters and the cluster.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use forebay_coherence::coherence::Route;
use forebay_meta::state::FileKey;
use forebay_vfs::remote::RemoteSource;
use parking_lot::RwLock;

use crate::{CachedOptions, ClusterContext, Policy, counters::CachedCounters, ledger::Ledger, waits::Waits};

pub(crate) struct Context {
    pub(crate) remote: Arc<dyn RemoteSource>,
    pub(crate) counters: CachedCounters,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) waits: Waits,
    /// The source speaks NFSv3. It has no COMPOUND, and its change attributes are timestamps.
    pub(crate) is_nfs3: bool,
    is_prefetching: AtomicBool,
    /// `None` on a standalone node.
    pub(crate) cluster: Option<ClusterContext>,
    /// Locked only to copy or replace the value.
    options: RwLock<CachedOptions>,
}

impl Context {
    pub(crate) fn new(
        (export, url): (&str, &str),
        remote: Arc<dyn RemoteSource>,
        cluster: Option<ClusterContext>,
        options: CachedOptions,
    ) -> Self {
        Self {
            remote,
            counters: CachedCounters::new(export),
            ledger: Ledger::new(export),
            waits: Waits::new(export),
            is_nfs3: url.starts_with("nfs3://"),
            is_prefetching: AtomicBool::new(true),
            cluster,
            options: RwLock::new(options),
        }
    }

    pub(crate) fn is_prefetching(&self) -> bool {
        self.is_prefetching.load(Ordering::Relaxed)
    }

    /// Whether speculative requests may be sent now.
    pub(crate) fn may_speculate(&self) -> bool {
        self.is_prefetching() && !self.remote.load().is_congested
    }

    pub(crate) fn set_prefetching(&self, is_enabled: bool) {
        self.is_prefetching.store(is_enabled, Ordering::Relaxed);
    }

    /// Replaces the options, and returns the previous ones.
    pub(crate) fn set_options(&self, options: CachedOptions) -> CachedOptions {
        std::mem::replace(&mut *self.options.write(), options)
    }

    pub(crate) fn policy(&self) -> Policy {
        self.options.read().policy
    }

    pub(crate) fn options(&self) -> CachedOptions {
        *self.options.read()
    }

    /// Whether this node knows of a mutation of the object that is in flight in the cluster.
    pub(crate) fn is_changing(&self, key: FileKey) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.coherence().is_changing(key))
    }

    /// Whether this node is the file owner or standalone, and so sees all mutations of the object.
    pub(crate) fn is_owner(&self, key: FileKey) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.coherence().route(key) == Route::Mine)
    }
}
