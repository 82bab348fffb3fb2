//! The operations that only a cache has.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;

use super::{Object, Volume};
use crate::{Credentials, FileAttributes, SourceError, Time, remote::OpenPin};

type Result<T> = std::result::Result<T, SourceError>;

/// A volume whose answers may be older than its source.
#[async_trait]
pub trait CachingVolume: Send + Sync {
    /// The same cache, with the freshness that this kind of client needs.
    fn view(&self, client: Client) -> Arc<dyn Volume>;

    fn is_source_down(&self) -> bool;

    /// See [`RemoteSource::is_short_of_opens`](crate::remote::RemoteSource::is_short_of_opens).
    fn is_short_of_opens(&self) -> bool;

    /// Whether the source counts whole seconds, and may have changed the file again within that of its ctime.
    fn may_hide_write(&self, file: &dyn Object) -> bool;

    /// The source's change attributes before and after this node's last mutation of a directory, if its reply showed no other
    /// change. Unless that reply was atomic, one may still lie between them.
    fn last_mutation(&self, dir: &dyn Object) -> Option<(u64, u64)>;

    /// Adds to the waits of the export's clients.
    fn record_wait(&self, wait: ServerWait, time: Duration);

    /// Revalidates a file for a lock. If the source has removed the file, the pin keeps it lockable.
    async fn revalidate_to_lock(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        kind: LockKind,
    ) -> Result<Option<Box<dyn OpenPin>>>;

    fn lock_policy(&self) -> LockPolicy;

    /// Whether the policy has checks: opens, and the calls that ask for something, then go to the source.
    fn checks_opens(&self) -> bool;

    /// Whether this node can serve all of a file's data without the source.
    fn has_all_data(&self, file: &dyn Object) -> bool;

    /// Whether a client's OPEN may be answered only once the file is open at the source.
    fn needs_open_at_source(&self, file: &dyn Object, writes: bool) -> bool;

    /// Revalidates a file for a call that `began` then, and may open it without an OPEN.
    async fn open_statelessly(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        by: Stateless,
        call: StatelessCall,
        began: Instant,
    ) -> Result<StatelessOpen>;

    /// Starts to confirm an OPEN that `began` then, if it was answered on that condition.
    fn confirm_open(&self, user: &Credentials, file: &Arc<dyn Object>, began: Instant)
    -> Option<Arc<dyn Confirmation>>;

    /// Whether the policy lets this user's client use an object without calls.
    fn may_delegate(&self, user: &Credentials, object: &dyn Object) -> bool;
}

/// What an export allows a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    Reader,
    /// It may build a mutation on any answer.
    Writer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    Shared,
    Exclusive,
}

/// What an export's policy means for the locks of a view's clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockPolicy {
    /// The clients must exclude other machines at the source.
    pub needs_source: bool,
    /// They get shared locks during an outage.
    pub serves_stale: bool,
    /// Their calls after a source lock must revalidate what was cached before it.
    pub has_horizons: bool,
}

/// A caller that opens files without an OPEN, and trusts the attributes in any reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stateless {
    Nfs3,
    /// Another Forebay, whose users share each answer.
    Cache,
}

/// The call with which a [`Stateless`] caller may open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatelessCall {
    /// It is checked, if the policy checks opens.
    GetAttr,
    /// It follows a call that was checked, or has had a check of its own.
    Other,
}

/// What shows that a file has other data. A rename, link or chmod changes neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataVersion {
    pub size: u64,
    pub modified: Time,
}

impl From<&FileAttributes> for DataVersion {
    fn from(attributes: &FileAttributes) -> Self {
        Self { size: attributes.size, modified: attributes.modified }
    }
}

/// How [`CachingVolume::open_statelessly`] has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatelessOpen {
    /// As the policy requires.
    Validated(DataVersion),
    /// With stale attributes, against which no write needs to be checked.
    Stale,
    /// With these stale attributes, on which the caller may build a write.
    StaleForWriter(DataVersion),
}

/// The revalidation in the background of an OPEN that was answered from recent attributes.
#[async_trait]
pub trait Confirmation: fmt::Debug + Send + Sync {
    /// Whether data that has just been read may be returned without waiting for [`Confirmation::is_refuted`].
    fn admits_data(&self) -> bool;

    /// Waits for the source. `true`: it had other data than the OPEN described, and the caller fails a read.
    async fn is_refuted(&self) -> bool;

    /// Whether the client has received data that the source may not have, and no error since.
    fn may_mix(&self) -> bool;
}

/// A cause of waiting that the server measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerWait {
    Mutation,
    Lock,
}

impl ServerWait {
    pub fn label(self) -> &'static str {
        match self {
            Self::Mutation => "mutation",
            Self::Lock => "lock",
        }
    }
}
