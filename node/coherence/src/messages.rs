//! The peer messages of the coherence protocol, encoded with [`forebay_cluster::codec`].
//!
//! Invariant: bytes from a peer either decode or are rejected. No message exceeds [`MESSAGE_MAX`], and lookup targets
//! and names have their own limits.

use std::time::Duration;

use bytes::Bytes;
use forebay_cluster::{
    codec::{decode, encode},
    control::{MESSAGE_MAX, Topic},
    rpc::{Encoding, Rpc},
};
use forebay_meta::state::FileKey;
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, ObjectId, SourceError,
    remote::{LookupOptions, LookupTarget},
};
use serde::{Deserialize, Serialize};

use super::owner::{HeartbeatReply, Refusal};

/// Timeout of a request that does not involve the source.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_millis(900);

/// Maximum number of lookup targets in one request: more than any source accepts in one round trip.
pub const TARGETS_MAX: usize = 1_024;
/// Maximum number of names that one mutation affects in one directory.
pub const NAMES_MAX: usize = 2;
/// Maximum length of a file name in NFS clients and file systems.
pub const NAME_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Renews a peer lease. A grant holder sends it once per second.
    Heartbeat {
        /// The incarnation of the sender's peer lease.
        incarnation: Option<u64>,
        /// The sender's ring epoch.
        epoch: u64,
    },
    /// Asks whether the receiver has completed the handoff for a ring.
    Released {
        /// The sender's ring epoch.
        epoch: u64,
    },
    /// Invalidates the receiver's grant for a file.
    Recall { file: FileKey },
    /// A request about an export's files.
    Of {
        /// The export's key, which is equal on nodes that serve it from the same source.
        export: String,
        /// The epoch of the ring by which the receiver was chosen.
        epoch: u64,
        question: Box<FileRequest>,
    },
}

/// A request about an export's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileRequest {
    /// Looks up objects or names and gets their attributes.
    Look {
        user: Credentials,
        /// The lookup targets, each with its request number.
        places: Vec<(LookupTarget, u64)>,
        /// What to piggyback on the response.
        want: LookupOptions,
    },
    /// Reads a directory page.
    List {
        user: Credentials,
        /// The directory, with the request number.
        dir: (ObjectId, u64),
        cookie: u64,
        /// The cookie verifier of the previous page.
        verifier: u64,
        /// The approximate size of the page.
        bytes: u32,
    },
    /// Acquires a write intent.
    Hold {
        object: ObjectId,
        /// The sender's sequence number for the mutation.
        number: u64,
        /// The sender's unique ID for this intent.
        hold: u64,
        /// The affected names, if the object is a directory.
        names: Vec<Bytes>,
    },
    /// Releases a write intent.
    Release {
        /// The ID from [`FileRequest::Hold`].
        hold: u64,
        object: ObjectId,
        /// The post-operation attributes, if known.
        after: Option<Box<FileAttributes>>,
    },
    /// Asks the stripe owner to fill a chunk from the source.
    Pull {
        user: Credentials,
        object: ObjectId,
        /// The attributes from the file owner. Only data of this version is wanted.
        attributes: Box<FileAttributes>,
        /// The version ID under which the data is cached.
        content: u64,
        /// No later version has the same attributes.
        is_stable: bool,
        index: u32,
    },
}

/// What a name in a directory resolves to, according to the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameResolution {
    /// The name is not cached.
    Unknown,
    /// There is no such name.
    Missing,
    Object(ObjectId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// To [`Message::Heartbeat`].
    Lease(HeartbeatReply),
    /// To [`Message::Released`]: the epoch for which the handoff is complete, unless it is older than the request's.
    Released(Option<u64>),
    Done,
    /// This node does not act as the owner.
    Refused(Refusal),
    Failed(SourceError),
    /// To [`FileRequest::Look`], in the order of the lookup targets.
    Seen(Vec<Result<LookupReply, SourceError>>),
    /// To [`FileRequest::List`].
    Page(Box<PageReply>),
    /// To [`FileRequest::Hold`].
    Held {
        /// What the names resolve to.
        names: Vec<NameResolution>,
    },
    /// To [`FileRequest::Release`]: whether the node has owned the file throughout, or `None` if there is no such
    /// intent.
    HoldReleased(Option<bool>),
    /// To [`FileRequest::Pull`]: `true` if the chunk is cached now, `false` if the file has another version.
    Pulled(bool),
}

/// An object's attributes from its file owner, with their validity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributeGrant {
    pub attributes: FileAttributes,
    /// The version ID under which its data or names are cached.
    pub content: u64,
    /// No later version has the same attributes.
    pub is_stable: bool,
    /// How long the file owner has had the attributes cached.
    pub age_ms: u32,
    pub validity: Validity,
}

/// How long attributes from a file owner are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Validity {
    /// A grant: valid until invalidated, while the peer lease with this incarnation lasts.
    Believe(u64),
    /// They were current at some time after the request was sent, and may be used for one call.
    Once,
    /// Like `Once`, but a mutation is in flight, so cached data may be older than the attributes.
    Tentative,
    /// They may be older than the request. Only the object's type is reliable.
    Unverified,
}

impl AttributeGrant {
    /// Attributes to be used once.
    pub fn once(attributes: FileAttributes) -> Self {
        Self { attributes, content: 0, is_stable: false, age_ms: 0, validity: Validity::Once }
    }

    /// Attributes that may be older than the request.
    pub fn unverified(attributes: FileAttributes) -> Self {
        Self { validity: Validity::Unverified, ..Self::once(attributes) }
    }
}

/// The result for one lookup target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupReply {
    /// The directory's attributes, if the target was a name.
    pub directory: Option<AttributeGrant>,
    /// The object, or why there is none.
    pub object: Result<ObjectReply, SourceError>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectReply {
    pub id: ObjectId,
    pub grant: AttributeGrant,
    /// The user's access rights, if requested.
    pub access: Option<AccessMask>,
    /// The file's whole content, if requested and available.
    pub data: Option<Bytes>,
}

/// A directory page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageReply {
    pub directory: AttributeGrant,
    /// To be sent with the cookie of the last entry.
    pub verifier: u64,
    /// In the source's order.
    pub entries: Vec<ListedEntry>,
    /// This is the last page.
    pub eof: bool,
    /// The page was fetched from the source after the request arrived, so the entries' attributes are current.
    pub fresh: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedEntry {
    /// Resume position.
    pub cookie: u64,
    pub name: Bytes,
    /// The object and its attributes, or why they are unavailable.
    pub object: Result<(ObjectId, FileAttributes), SourceError>,
}

impl Message {
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes the output of [`Message::encode`]. Returns `None` if it is malformed or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Option<Message> {
        decode(bytes, MESSAGE_MAX).filter(Message::is_in_bounds)
    }

    fn is_in_bounds(&self) -> bool {
        let is_valid_name = |is_valid_name: &Bytes| is_valid_name.len() <= NAME_MAX && !is_valid_name.is_empty();
        let is_valid_target = |(is_valid_target, _): &(LookupTarget, u64)| match is_valid_target {
            LookupTarget::Object(_) => true,
            LookupTarget::Name(_, component) => is_valid_name(component),
        };
        match self {
            Message::Of { question: request, .. } => match &**request {
                FileRequest::Look { places: targets, .. } => {
                    targets.len() <= TARGETS_MAX && targets.iter().all(is_valid_target)
                }
                FileRequest::Hold { names, .. } => names.len() <= NAMES_MAX && names.iter().all(is_valid_name),
                _ => true,
            },
            _ => true,
        }
    }
}

impl Response {
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes the output of [`Response::encode`]. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Response> {
        decode(bytes, MESSAGE_MAX)
    }
}

impl Rpc for Message {
    const TOPIC: Topic = Topic::Files;
    const TIMEOUT: Duration = RPC_TIMEOUT;
    type Response = Response;
    type RequestEncoding = Self;
    type ResponseEncoding = Response;
}

impl Encoding<Self> for Message {
    fn encode(value: &Self) -> Bytes {
        value.encode()
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Self::decode(&bytes[..])
    }
}

impl Encoding<Self> for Response {
    fn encode(value: &Self) -> Bytes {
        value.encode()
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Self::decode(&bytes[..])
    }
}

#[cfg(test)]
mod tests {
    use forebay_vfs::{SourceFsid, SourceHandle};

    use super::*;

    fn object() -> ObjectId {
        ObjectId { fsid: SourceFsid(7), handle: SourceHandle::new(&[9; 128]).unwrap() }
    }

    fn export_message(request: FileRequest) -> Message {
        Message::Of { export: "/data".into(), epoch: 3, question: Box::new(request) }
    }

    #[test]
    fn messages_round_trip_and_malformed_ones_are_rejected() {
        let acquire = |names| export_message(FileRequest::Hold { object: object(), number: 5, hold: 6, names });
        let valid = acquire(vec![Bytes::from_static(b"a"), Bytes::from(vec![b'x'; NAME_MAX])]);
        assert_eq!(Message::decode(&valid.encode()), Some(valid.clone()));
        for names in
            [vec![Bytes::new()], vec![Bytes::from(vec![b'x'; NAME_MAX + 1])], vec![Bytes::from_static(b"a"); 3]]
        {
            assert_eq!(Message::decode(&acquire(names).encode()), None);
        }
        let bytes = valid.encode();
        for cut in 0..bytes.len() {
            assert_eq!(Message::decode(&bytes[..cut]), None, "cut at {cut}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert_eq!(Message::decode(&longer), None);
        longer[0] = 2;
        assert_eq!(Message::decode(&longer[..bytes.len()]), None, "another version");
    }

    #[test]
    fn rpc_encoding_has_the_same_bytes_and_limits() {
        let acquire = |names| export_message(FileRequest::Hold { object: object(), number: 5, hold: 6, names });
        let valid = acquire(vec![Bytes::from_static(b"a")]);
        let bytes = valid.encode();
        assert_eq!(<Message as Encoding<Message>>::encode(&valid), bytes);
        assert_eq!(<Message as Encoding<Message>>::decode(&bytes), Some(valid));
        assert_eq!(<Message as Encoding<Message>>::decode(&acquire(vec![Bytes::new()]).encode()), None);
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_decode_or_are_refused(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..512)) {
            let mut bytes = bytes;
            bytes.insert(0, 1);
            let _ = (Message::decode(&bytes), Response::decode(&bytes));
        }
    }
}
