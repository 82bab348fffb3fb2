//! The operations that only a cache has. Unstable: this module is not covered by the compatibility promise.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;

use super::{EntrySink, ListLimits, Object, Volume};
use crate::{
    Credentials, SourceError,
    internal::{Client, Confirmation, LockKind, ServerWait, Stateless, StatelessOpen},
    remote::OpenPin,
};

type Result<T> = std::result::Result<T, SourceError>;

/// A volume whose answers may be older than its source.
#[async_trait]
pub trait CachingVolume: Send + Sync {
    /// The same cache, with the freshness that this kind of client needs.
    fn view(&self, client: Client) -> Arc<dyn Volume>;

    fn is_source_down(&self) -> bool;

    /// Adds to the waits of the export's clients.
    fn record_wait(&self, wait: ServerWait, time: Duration);

    /// Revalidates a file for a lock. If the source has removed the file, the pin keeps it lockable.
    async fn revalidate_to_lock(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        kind: LockKind,
    ) -> Result<Option<Box<dyn OpenPin>>>;

    /// Revalidates a file for a call that `began` then, and may open it without an OPEN.
    async fn open_statelessly(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        by: Stateless,
        began: Instant,
    ) -> Result<StatelessOpen>;

    /// Starts to confirm an OPEN that `began` then, if it was answered on that condition.
    fn confirm_open(&self, user: &Credentials, file: &Arc<dyn Object>, began: Instant)
    -> Option<Arc<dyn Confirmation>>;

    /// Whether the policy lets this user's client use an object without calls.
    fn may_delegate(&self, user: &Credentials, object: &dyn Object, is_write: bool) -> bool;

    /// As [`Volume::read_directory`] with objects.
    async fn list_statelessly(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        by: Stateless,
        page: (u64, ListLimits),
        sink: EntrySink<'_>,
    ) -> Result<bool>;
}
