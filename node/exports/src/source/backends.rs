//! The disks and file servers below a node's exports. The simulation replaces them.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;
use forebay_client::socket::Dialer;
use forebay_meta::backup::{self, Seed};
use forebay_store::{Cache, CacheOptions, OpenError, StoreOptions};

/// The default methods are those of a real machine.
#[async_trait]
pub trait Backends: Debug + Send + Sync {
    /// Also returns the errors of the stores that cannot be opened.
    async fn open_cache(&self, options: CacheOptions, stores: Vec<StoreOptions>) -> (Arc<Cache>, Vec<OpenError>) {
        // Loading a large store takes a while.
        let opening = tokio::task::spawn_blocking(move || {
            for store in stores.iter().filter(|store| !forebay_config::is_device_path(&store.path)) {
                // Create only the last component: a missing parent indicates a disk that is not mounted.
                let _ = std::fs::create_dir(&store.path);
            }
            Cache::open_devices(&options, &stores)
        });
        opening.await.expect("opening a cache does not panic")
    }

    /// Opens the connections of RPC: to file servers, to other nodes' NFS ports and to clients.
    fn dialer(&self) -> Dialer {
        Dialer::default()
    }

    /// How a restored replica is written.
    fn seed(&self) -> Seed {
        backup::seed
    }

    /// Starts work that blocks.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// The machine on which this process runs.
#[derive(Debug)]
pub struct ThisMachine;

impl Backends for ThisMachine {}
