//! The operations of [`CachedSource`] that read a [fact](crate::facts).

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, FileKind, SeekWhat, SourceError,
    volume::{Call, Use},
};

use crate::{
    CachedFile, CachedSource, WaitCause,
    context::Fact,
    facts::{Outcome, Value},
    for_client,
    freshness::Operation,
};

/// The result of a fact, which must be of this variant.
macro_rules! value {
    ($outcome:expr, $variant:path) => {
        $outcome.and_then(|value| if let $variant(it) = value { Ok(it) } else { Err(SourceError::Errno(libc::EIO)) })
    };
}
pub(crate) use value;

impl CachedSource {
    /// Serves a fact of a version that is fresh enough for the call.
    pub(crate) async fn fact(&self, user: &Credentials, file: &Arc<CachedFile>, fact: Fact, call: Call) -> Outcome {
        let operation = self.directories.operation(call.purpose);
        if self.facts.has(user, file, &fact) {
            // The caller has validated a link, whose target never changes.
            if fact != Fact::Link {
                let revalidation = std::pin::pin!(self.attributes.revalidate(user, file, operation, call.began));
                self.prefetcher.demand(user, file, self.needs_of(file, operation), revalidation).await?;
            }
            if let Some(outcome) = self.facts.cached(user, file, &fact) {
                return outcome;
            }
        }
        let began = Instant::now();
        self.prefetcher.on_fact_miss(&self.facts, user, file, &fact);
        let outcome = Box::pin(self.facts.fetch(&for_client(user), file, &fact)).await;
        self.context.waits.record(WaitCause::Metadata, began);
        outcome.or_else(|error| {
            self.attributes.or_stale(file, operation, error)?;
            self.facts.stale(user, file, &fact).unwrap_or(Err(error))
        })
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, user: &Credentials, link: &Arc<CachedFile>) -> Result<Bytes, SourceError> {
        if link.kind() != FileKind::Symlink {
            return Err(SourceError::Errno(libc::EINVAL));
        }
        value!(self.fact(user, link, Fact::Link, Use::Held.now()).await, Value::Bytes)
    }

    /// The offset of the next data or hole. If the source cannot say where the holes of the cached version are, the whole
    /// file counts as data.
    pub async fn seek(
        &self,
        user: &Credentials,
        file: &Arc<CachedFile>,
        offset: u64,
        what: SeekWhat,
    ) -> Result<Option<u64>, SourceError> {
        match self.fact(user, file, Fact::Seek(offset, what), Use::Data.now()).await {
            Err(SourceError::UNSUPPORTED | SourceError::Stale) => {}
            found => return value!(found, Value::Offset),
        }
        let size = self.attributes.revalidate(user, file, Operation::Data, Instant::now()).await?.attributes.size;
        Ok((offset < size).then_some(if what == SeekWhat::Data { offset } else { size }))
    }
}
