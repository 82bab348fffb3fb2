//! The read-only requests to a source, and their results.

use bytes::Bytes;

use super::{DataRead, LookupOptions, LookupResult, LookupTarget, ObjectInfo, Page};
use crate::{ObjectId, SeekWhat, SourceError, SpaceAttributes, acl::Acl, referral::Referral};

/// A read-only request. One that a source's protocol lacks fails with `ENOTSUP`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Query {
    /// The directory that the source's URL names.
    Root,
    /// An object's attributes in one round trip: LOOKUP if the target is a name, then GETATTR.
    Lookup(LookupTarget, LookupOptions),
    /// The same for many targets, in their order, in as few round trips as the source's limits allow.
    LookupMany(Vec<LookupTarget>, LookupOptions),
    Parent(ObjectId),
    /// `count` bytes, or up to the end of the file, whatever the source's maximum read size is.
    ///
    /// A fetch is for data that will be cached. It has no deadline while the source is alive, since abandoning a slow
    /// READ wastes the reply and adds a second request to the source's queue.
    Read {
        file: ObjectId,
        offset: u64,
        count: u32,
        is_fetch: bool,
    },
    /// Finds the error for a refused open for writing. ACCESS does not distinguish a read-only file system.
    OpenToWrite(ObjectId),
    ReadLink(ObjectId),
    /// About `bytes` of entries with attributes, after `cookie`. The first page has cookie 0 and verifier 0. `BadCookie`
    /// if the source rejects either.
    ReadDirectory {
        dir: ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    },
    /// The first names in a directory, without making the server enter the file systems that are mounted there.
    ListNames(ObjectId, usize),
    /// The space of an object's file system.
    Space(ObjectId),
    /// The offset of the next data or hole, or `None` beyond the end.
    Seek(ObjectId, u64, SeekWhat),
    /// An object's ACL, in the source's model.
    Acl(ObjectId),
    /// Where a name leads whose lookup has failed with [`SourceError::MOVED`].
    Referral(ObjectId, Bytes),
    /// The value of an extended attribute (RFC 8276: without its `user.`).
    Xattr(ObjectId, Bytes),
    XattrNames(ObjectId),
}

/// The result of a [`Query`].
#[derive(Clone, Debug)]
pub enum Answer {
    Object(ObjectInfo),
    Lookup(LookupResult),
    Lookups(Vec<Result<LookupResult, SourceError>>),
    Read(DataRead),
    Done(()),
    Bytes(Bytes),
    Page(Page),
    Names(Vec<Bytes>),
    Space(SpaceAttributes),
    Offset(Option<u64>),
    Acl(Acl),
    Referral(Referral),
}

impl Query {
    /// The bytes of file data that the request asks for, and in how many READs.
    pub fn wanted_data(&self) -> (u64, u32) {
        let (count, each) = match self {
            Self::Lookup(_, want) => (1, want.read),
            Self::LookupMany(targets, want) => (targets.len() as u32, want.read),
            Self::Read { count, .. } => (1, *count),
            _ => (0, 0),
        };
        (u64::from(count) * u64::from(each), count)
    }
}

impl Answer {
    /// The bytes of file data in the reply.
    pub fn data_bytes(&self) -> u64 {
        let piggybacked = |it: &LookupResult| it.object.iter().flat_map(|it| &it.data).map(|it| it.bytes.len()).sum();
        let bytes: usize = match self {
            Self::Lookup(result) => piggybacked(result),
            Self::Lookups(results) => results.iter().flatten().map(piggybacked).sum(),
            Self::Read(read) => read.data.bytes.len(),
            _ => 0,
        };
        bytes as u64
    }
}
