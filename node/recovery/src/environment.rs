//! What a recovery needs from its node. The cluster simulation replaces it.

use std::{io, sync::Arc};

use async_trait::async_trait;
use forebay_meta::backup::{self, Seed};
use forebay_vfs::remote::RemoteSource;

#[async_trait]
pub trait Environment: std::fmt::Debug + Send + Sync {
    /// An uncached source for the root of the export with this URL, which the caller closes.
    async fn connect(&self, url: &str) -> io::Result<Arc<dyn RemoteSource>>;

    /// As [`Environment::connect`], with export options for a URL that the node's configuration does not have.
    async fn connect_with(&self, url: &str, _options: &[String]) -> io::Result<Arc<dyn RemoteSource>> {
        self.connect(url).await
    }

    fn seed(&self) -> Seed {
        backup::seed
    }

    /// Starts work that blocks.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}
