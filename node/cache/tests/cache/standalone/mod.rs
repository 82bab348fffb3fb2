//! The guarantees of one cache. Its source counts calls and can be changed out of band.

mod attribute_timeouts;
mod changes;
mod clients;
mod concurrent;
mod data;
mod facts;
mod full;
mod listings;
mod lookups;
mod many_clients;
mod outside_writers;
mod prefetch;
mod races;
mod reconfiguration;
mod round_trips;
mod scattered;
mod unresponsive;
mod warming;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedOptions, CachedSource, Consistency, Policy};
use forebay_fixtures::{model::Files, superuser, upstream::Upstream};
use forebay_vfs::{Credentials, SourceError};

/// A cached source over a model.
pub struct Bench {
    pub files: Files,
    pub upstream: Arc<Upstream>,
    pub cached: Arc<CachedSource>,
    pub root: Arc<CachedFile>,
}

impl Bench {
    pub async fn new(consistency: Consistency) -> Self {
        Self::with(CachedOptions { policy: Policy::preset(consistency), ..CachedOptions::default() }).await
    }

    pub async fn with(options: CachedOptions) -> Self {
        Self::with_url("test://x", options).await
    }

    /// Creates a bench whose source is identified by `url`.
    pub async fn with_url(url: &str, options: CachedOptions) -> Self {
        Self::with_cache(url, options, forebay_fixtures::ram_cache()).await
    }

    pub async fn with_cache(url: &str, options: CachedOptions, cache: Arc<forebay_store::Cache>) -> Self {
        let files = Files::default();
        let upstream = Upstream::new(files.0.clone());
        let cached = CachedSource::new(("/x", url), upstream.clone(), cache, options, 1);
        let root = cached.root(&superuser()).await.unwrap();
        upstream.take_calls();
        Self { files, upstream, cached, root }
    }

    /// Waits until the versions of recently modified files are stable.
    pub async fn settle(&self) {
        tokio::time::sleep(Duration::from_millis(2100)).await;
    }

    pub async fn lookup(&self, name: &str) -> Result<Arc<CachedFile>, SourceError> {
        let who = superuser();
        match self.cached.lookup_now(&who, &self.root, name.as_bytes()) {
            Some(found) => found,
            None => self.cached.lookup(&who, &self.root, name.as_bytes()).await,
        }
    }

    /// Performs the cache's part of an OPEN by name.
    pub async fn open(&self, name: &str) -> Result<Arc<CachedFile>, SourceError> {
        self.open_as(&superuser(), name).await
    }

    pub async fn open_as(&self, who: &Credentials, name: &str) -> Result<Arc<CachedFile>, SourceError> {
        let (file, _) = self.cached.lookup_to_open(who, &self.root, name.as_bytes()).await?;
        self.cached.access(who, &file).await?;
        Ok(file)
    }

    pub async fn read(&self, file: &Arc<CachedFile>, offset: u64, count: usize) -> Bytes {
        match self.cached.read_now(file, offset, count) {
            Some((bytes, _)) => bytes,
            None => self.cached.read(&superuser(), file, offset, count).await.unwrap().0,
        }
    }

    /// Opens a file and reads all of it.
    pub async fn cat(&self, name: &str) -> Bytes {
        let file = self.open(name).await.unwrap();
        let mut all = Vec::new();
        loop {
            let part = self.read(&file, all.len() as u64, 1 << 20).await;
            if part.is_empty() {
                return all.into();
            }
            all.extend_from_slice(&part);
        }
    }

    pub async fn write(&self, file: &Arc<CachedFile>, offset: u64, data: &[u8]) {
        let data = Bytes::copy_from_slice(data);
        let done = self.cached.write(&superuser(), file, offset, data.clone(), false).await.unwrap();
        assert_eq!(done.count as usize, data.len());
    }

    pub async fn size(&self, file: &Arc<CachedFile>) -> u64 {
        self.cached.attributes(&superuser(), file).await.unwrap().size
    }

    pub fn calls(&self) -> u64 {
        self.upstream.calls()
    }
}
