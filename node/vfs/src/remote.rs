//! The interface between the cache and the protocol client of a remote source.
//!
//! Rules for implementations:
//! * Requests carry the user's own AUTH_SYS credentials, and the source checks permissions.
//! * A read-only request fails with [`SourceError::Unavailable`] after a deadline. A mutation waits until its outcome
//!   is known, across reconnects and restarts of the source, because its caller cannot safely repeat it.
//! * Attributes that come with data were taken *before* the data was read. Data may therefore be newer than the version
//!   that it is cached under, but never older.
//! * A payload in a reply does not share a much larger allocation, because the cache retains it and accounts only for
//!   its length.

mod calls;
mod change;
mod query;
pub mod relink;

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_proto::cluster::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

pub use self::{
    calls::SourceCalls,
    change::{Change, Changed},
    query::{Answer, Query},
};
use super::{AccessMask, Credentials, FileAttributes, ObjectId, SourceError, acl::AclModel, referral::Referral};

/// The bytes per second that a source is taken to deliver, as far as its replies do not show otherwise.
pub const ASSUMED_RATE: f64 = 32e6;

/// See [`SourceLoad::is_near`].
pub const NEAR: Duration = Duration::from_millis(5);

/// The machine name in a node's AUTH_SYS credentials, by which a source that is another Forebay recognises it.
pub const MACHINE_NAME: &str = "forebay";

/// With this many checks in flight, which the threads of one client rarely cause, it pays to share their requests.
pub const CROWD: usize = 24;

/// The priority of a request. Speculative requests are shed first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Purpose {
    /// A client waits for it.
    Client,
    /// Speculative: read-ahead, prefetch or warming.
    Ahead,
}

/// The user and the priority of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestContext {
    /// The user the source sees.
    pub user: Credentials,
    pub purpose: Purpose,
}

impl RequestContext {
    /// A request of the superuser, with a client's priority.
    pub fn as_root() -> Self {
        Self { user: Credentials::root(), purpose: Purpose::Client }
    }
}

/// What a lookup addresses.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LookupTarget {
    /// By handle.
    Object(ObjectId),
    /// By name in a directory. One component, never `.` or `..`.
    Name(ObjectId, Bytes),
}

impl LookupTarget {
    /// The object that is asked about, or the directory of the name.
    pub fn id(&self) -> &ObjectId {
        let (Self::Object(id) | Self::Name(id, _)) = self;
        id
    }
}

/// What a lookup also fetches in the same round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct LookupOptions {
    /// What the user may do (ACCESS).
    pub access: bool,
    /// Bytes from the beginning of a regular file, 0 for none.
    pub read: u32,
    /// The lookup is for an OPEN, so a cache in between must apply close-to-open revalidation.
    pub open: bool,
    /// The source first recalls what it would for an open for reading: a write delegation, or a kernel oplock. Only
    /// requests that go straight to an NFSv4 source have this effect.
    #[serde(skip)]
    pub recalls: bool,
}

/// The result of looking up a [`LookupTarget`].
#[derive(Clone, Debug)]
pub struct LookupResult {
    /// The directory's attributes from before the name was looked up, if it was looked up by name.
    pub directory: Option<FileAttributes>,
    pub directory_from: AttributeSource,
    /// The object, or the lookup's error.
    pub object: Result<ObjectInfo, SourceError>,
}

/// An object's identity and attributes, with what [`LookupOptions`] requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    pub id: ObjectId,
    pub attributes: FileAttributes,
    /// The user's permissions, if requested.
    pub access: Option<AccessMask>,
    /// The start of the file, if it was requested and readable.
    pub data: Option<Data>,
    pub attributes_from: AttributeSource,
}

/// Where attributes came from, which determines whether they can be cached.
#[derive(Clone, Debug, Default)]
pub enum AttributeSource {
    /// The source, in reply to this request.
    #[default]
    Source,
    /// The source, while another node may be mutating the object. Servers update timestamps before they write, so the
    /// data may be older than the attributes.
    Tentative,
    /// The file owner in a cluster, with a grant to cache them.
    Owner(Arc<dyn OwnerGrant>),
    /// Another node without a grant, or a reply older than the request. Only the object's existence and type are
    /// reliable.
    Unverified,
}

/// Replies compare by their content, not by their origin.
impl PartialEq for AttributeSource {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for AttributeSource {}

/// The file owner's permission to cache an object's attributes until it invalidates them.
pub trait OwnerGrant: fmt::Debug + Send + Sync {
    /// The version under which the object's data or directory entries are cached.
    fn content(&self) -> u64;
    /// No later version has the same attributes.
    fn is_stable(&self) -> bool;
    /// The age of the attributes at the owner.
    fn age(&self) -> Duration;
    /// Increases with each request for the same object.
    fn number(&self) -> u64;
    /// Activates the grant, once the attributes are in the cache under its number.
    fn accept(&self);
}

/// Data of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Data {
    /// The bytes; fewer than asked for only at the end of the file.
    pub bytes: Bytes,
    /// The file ended there.
    pub eof: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataRead {
    /// Attributes from before the data was read.
    pub attributes: FileAttributes,
    pub data: Data,
}

/// The weak cache consistency data of a mutation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WccData {
    /// The pre-operation change attribute, if the source reports it.
    pub before: Option<u64>,
    /// The post-operation attributes.
    pub attributes: FileAttributes,
}

/// The result of a WRITE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The number of bytes written, at least one.
    pub count: u32,
    /// The data is on stable storage.
    pub stable: bool,
    /// The write verifier. If it changes, uncommitted data may be lost.
    pub verifier: u64,
    pub changed: WccData,
}

/// The result of a COMMIT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// As in [`Written`].
    pub verifier: u64,
    /// The post-operation attributes.
    pub attributes: FileAttributes,
}

/// The effect of a namespace mutation on a directory (`change_info4`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryChange {
    /// Nothing else changed the directory between the two.
    pub atomic: bool,
    /// The change attribute before.
    pub before: u64,
    /// The change attribute after.
    pub after: u64,
    /// The post-operation attributes, if the reply had them.
    pub attributes: Option<FileAttributes>,
}

/// The result of a creation, which may have found an existing object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateResult {
    pub object: ObjectInfo,
    /// This request created the object.
    pub created: bool,
    pub directory: DirectoryChange,
}

/// Some entries of a directory.
#[derive(Clone, Debug)]
pub struct Page {
    /// The directory's attributes from before it was read.
    pub directory: FileAttributes,
    /// The cookie verifier for the next page.
    pub verifier: u64,
    /// Entries in the source's order, without `.` and `..`.
    pub entries: Vec<PageEntry>,
    /// This is the last page.
    pub eof: bool,
    pub directory_from: AttributeSource,
    /// The entries' attributes were fetched from the source after this request began.
    pub fresh: bool,
}

#[derive(Clone, Debug)]
pub struct PageEntry {
    /// Resume position.
    pub cookie: u64,
    pub name: Bytes,
    /// The object, or the error for this entry.
    pub object: Result<ObjectInfo, SourceError>,
}

/// An open at the source, which is closed when this is dropped.
pub trait OpenPin: fmt::Debug + Send + Sync {
    /// Whether the open is still valid. The source may have lost it in an outage.
    fn holds(&self) -> bool;

    /// Whether the user needs an open of their own, to reclaim after a restart of the source. Any that is added lasts as
    /// long as this pin.
    fn lacks_open(&self, _user: &Credentials, _writes: bool) -> bool {
        false
    }
}

/// Whether a source is responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Up,
    /// It has not been reached yet, or has not answered for longer than a call should take.
    Down,
}

/// How far away and how busy a source is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceLoad {
    /// The round-trip time when the source is idle; zero if it is unknown.
    pub round_trip: Duration,
    /// The source has slowed down, so it must get no speculative requests.
    pub is_congested: bool,
    /// The bytes that it could deliver in a round trip, beside those that clients wait for.
    pub spare: u64,
    /// Each byte costs money or burst credit, so nothing is spare for guesses.
    pub is_metered: bool,
}

impl SourceLoad {
    pub fn new(round_trip: Duration, is_congested: bool) -> Self {
        let spare = (ASSUMED_RATE * round_trip.as_secs_f64()) as u64;
        Self { round_trip, is_congested, spare, is_metered: false }
    }

    /// Whether it may be asked for data that clients may never read.
    pub fn takes_guesses(&self) -> bool {
        !self.is_metered && !self.is_congested
    }

    /// The spare bytes per second, in that part of each round trip by which the source is not near.
    pub fn spare_rate_of_distance(&self) -> f64 {
        let seconds = self.round_trip.max(NEAR).as_secs_f64();
        self.spare as f64 / seconds * (1.0 - NEAR.as_secs_f64() / seconds)
    }

    /// Whether a round trip is so short that the bytes of a request matter as much.
    pub fn is_near(&self) -> bool {
        !self.round_trip.is_zero() && self.round_trip < NEAR
    }
}

/// A source on the network. See the module for the rules, and [`SourceCalls`] for a method for each request.
#[async_trait]
pub trait RemoteSource: fmt::Debug + Send + Sync + 'static {
    async fn query(&self, ctx: &RequestContext, query: &Query) -> Result<Answer, SourceError>;

    async fn mutate(&self, ctx: &RequestContext, change: Change<'_>) -> Result<Changed, SourceError>;

    /// Whether the source itself lets equal requests of this kind share a call, sooner than by waiting for an earlier one.
    fn packs(&self, _query: &Query) -> bool {
        false
    }

    /// The last known health. Sends no request.
    fn health(&self) -> Health;

    /// Whether the server answers, within two seconds. `None`: there is no evidence, because it is slow or no call was
    /// made. Only if `insists` does an idle connection send one.
    async fn answers(&self, _insists: bool) -> Option<bool> {
        Some(self.health() == Health::Up)
    }

    /// The load that recent calls have shown. Sends no request.
    fn load(&self) -> SourceLoad {
        SourceLoad::default()
    }

    /// The sustained rate of its budget in bytes per second, if it has one.
    fn sustained_rate(&self) -> Option<f64> {
        None
    }

    /// Whether the source is known to support extended attributes.
    fn has_xattrs(&self) -> bool {
        false
    }

    /// Opens a regular file at the source, so that it stays usable after its last link is removed. `None` if the
    /// protocol has no opens.
    async fn keep_open(
        &self,
        _ctx: &RequestContext,
        _file: &ObjectId,
    ) -> Result<Option<Box<dyn OpenPin>>, SourceError> {
        Ok(None)
    }

    /// Announces that a file is about to lose a name. The source closes the opens that no [`OpenPin`] needs, because an
    /// open keeps the space of a removed file allocated. Does not wait for the source.
    fn before_unlink(&self, _file: &ObjectId) {}

    /// Whether [`RemoteSource::keep_open`] is near its limit.
    fn is_short_of_opens(&self) -> bool {
        false
    }

    /// The kind of ACL that the source stores. `None` if it is not known to have ACLs.
    fn acl_model(&self) -> Option<AclModel> {
        None
    }

    /// As [`RemoteSource::acl_model`], but asks a source that has had no request yet.
    async fn determine_acl_model(&self) -> Result<Option<AclModel>, SourceError> {
        Ok(self.acl_model())
    }

    /// Whether [`Change::Copy`] is worth trying for this target. Sends no request.
    fn can_copy(&self, _to: &ObjectId) -> bool {
        false
    }

    /// Whether a [`Change::Relink`] in this directory verifies its names in the same request. Sends no request.
    fn verifies_names(&self, _dir: &ObjectId) -> bool {
        false
    }

    /// Resolves the source's path, and learns the properties of its file system. Returns the new location of the root
    /// if the path leads through a referral.
    async fn locate(&self) -> Result<Option<Referral>, SourceError> {
        Ok(None)
    }

    /// The nodes that cache the data at `offset`: its stripe owner, then the successors on the ring. Empty outside a
    /// cluster.
    fn data_holders(&self, _file: &ObjectId, _offset: u64) -> Vec<NodeId> {
        Vec::new()
    }

    /// The cluster-wide key of an object. `None` outside a cluster.
    fn shared_key(&self, _object: &ObjectId) -> Option<FileKey> {
        None
    }

    /// Releases this node's state at the source. No request follows.
    async fn close(&self) {}
}
