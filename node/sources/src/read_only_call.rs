//! What makes two read-only calls to a source equal, so that they can share a request.

use bytes::Bytes;
use forebay_vfs::{
    Credentials, ObjectId, SeekWhat,
    remote::{LookupOptions, LookupTarget, Purpose},
};

/// A call with its user, and with its purpose because a speculative request may be refused.
pub(crate) type CallKey = (ReadOnlyCall, Credentials, Purpose);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadOnlyCall {
    Lookup(LookupTarget, LookupOptions),
    LookupMany(Vec<LookupTarget>, LookupOptions),
    Parent(ObjectId),
    Read { file: ObjectId, offset: u64, count: u32 },
    ReadLink(ObjectId),
    ReadDirectory { dir: ObjectId, cookie: u64, verifier: u64, bytes: u32 },
    Space(ObjectId),
    Seek(ObjectId, u64, SeekWhat),
    Acl(ObjectId),
    Referral(ObjectId, Bytes),
    Xattr(ObjectId, Bytes),
    XattrNames(ObjectId),
}
