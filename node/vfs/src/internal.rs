//! What the server, the cache and recovery share beyond the released interface. Unstable: this module is not covered
//! by the compatibility promise.

use std::fmt;

use async_trait::async_trait;

pub use crate::volume::internal::CachingVolume;
use crate::{FileAttributes, Time};

/// A cache adds less than this to the change attribute of a tentative version, if that is a timestamp. It is half of the
/// shortest clock tick, so that the values of different ticks never collide.
pub const CHANGE_OFFSETS: u64 = 500_000;

/// The bytes per second that a source is taken to deliver, as far as its replies do not show otherwise.
pub const ASSUMED_RATE: f64 = 32e6;

/// The machine name in a node's AUTH_SYS credentials, by which a source that is another Forebay recognises it.
pub const MACHINE_NAME: &str = "forebay";

/// The directory in an export's root that has the backups, and that clients do not see.
pub const HIDDEN_DIRECTORY: &str = ".forebay";

/// How long a file owner waits for an unreachable holder before it revokes a delegation.
pub const UNREACHABLE_HOLDER_WAIT_MS: u64 = 15_000;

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

/// A caller that opens files without an OPEN, and trusts the attributes in any reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stateless {
    Nfs3,
    /// Another Forebay, whose users share each answer.
    Cache,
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
