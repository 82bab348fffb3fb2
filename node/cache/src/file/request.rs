//! When a request was sent and who answered it, which decide whether its reply may be cached.

use std::time::{Duration, Instant};

use forebay_vfs::{FileAttributes, remote::AttributeSource};

use crate::{policy::is_stable, version::Version};

/// The origin of a reply with attributes: an [`AttributeSource`], with the details of the file owner's grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyOrigin {
    Source,
    /// The source, while a mutation of the object may be in flight.
    Tentative,
    /// The file owner, in a cluster.
    Owner {
        /// The owner's version ID.
        version_id: u64,
        is_stable: bool,
        /// The request number under which the grant was issued.
        number: u64,
        /// A lower bound on the time since the owner revalidated at the source.
        age: Duration,
    },
    /// A node that does not own the object. The attributes must not be served from the cache.
    Unverified,
}

/// When a request was sent, and where its reply came from.
#[derive(Clone, Copy, Debug)]
pub struct RequestStamp {
    /// A time no later than the sending of the request.
    pub at: Instant,
    /// The same moment by the source's clock, in nanoseconds since 1970.
    pub wall: i128,
    /// When the reply arrived.
    pub received: Instant,
    /// The cache's mutation sequence number when the request was sent.
    pub epoch: u64,
    pub origin: ReplyOrigin,
}

impl RequestStamp {
    /// Records the origin of the reply. A file owner's reply is backdated by the age that it reports.
    pub(crate) fn with_origin(self, source: &AttributeSource) -> Self {
        match source {
            AttributeSource::Source => self,
            AttributeSource::Tentative => Self { origin: ReplyOrigin::Tentative, ..self },
            AttributeSource::Unverified => Self { origin: ReplyOrigin::Unverified, ..self },
            AttributeSource::Owner(grant) => {
                let at = self.at.checked_sub(grant.age()).unwrap_or(self.at);
                let (version_id, is_stable, number) = (grant.content(), grant.is_stable(), grant.number());
                Self { at, origin: ReplyOrigin::Owner { version_id, is_stable, number, age: grant.age() }, ..self }
            }
        }
    }

    /// The version that these attributes describe. `nonce` becomes its ID if it is tentative and no owner has assigned
    /// one.
    pub(super) fn version(&self, attributes: &FileAttributes, nonce: u64) -> Version {
        match self.origin {
            ReplyOrigin::Owner { is_stable: true, .. } => Version::stable(attributes),
            ReplyOrigin::Owner { version_id, .. } => Version::tentative(version_id),
            _ if self.is_stable(attributes) => Version::stable(attributes),
            _ => Version::tentative(nonce),
        }
    }

    /// Whether the reply shows that these attributes are current, and describe a stable version.
    pub(crate) fn proves_stable(&self, attributes: &FileAttributes) -> bool {
        self.origin != ReplyOrigin::Unverified && self.version(attributes, 0).is_stable()
    }

    /// Whether the source's reply shows that no later version can have the same attributes.
    pub(super) fn is_stable(&self, attributes: &FileAttributes) -> bool {
        self.origin != ReplyOrigin::Tentative && is_stable(attributes, self.wall)
    }
}

/// A duration in two bytes, rounded down: to milliseconds, or above half a minute to multiples of 250 ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShortAge(u16);

impl ShortAge {
    pub(super) const ZERO: Self = Self(0);
    const COARSE: u16 = 1 << 15;
    const STEP_MS: u32 = 250;

    pub(super) fn of(age: Duration) -> Self {
        let ms = age.as_millis();
        let steps = ms.saturating_sub(Self::COARSE.into()) / u128::from(Self::STEP_MS);
        Self(u16::try_from(ms.min(Self::COARSE.into()) + steps).unwrap_or(u16::MAX))
    }

    pub(super) fn get(self) -> Duration {
        let steps = u32::from(self.0.saturating_sub(Self::COARSE));
        Duration::from_millis((u32::from(self.0.min(Self::COARSE)) + steps * Self::STEP_MS).into())
    }
}
