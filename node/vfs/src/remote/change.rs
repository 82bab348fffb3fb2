//! The mutations of a source, and their results.

use bytes::Bytes;

use super::{
    Committed, CreateResult, WccData, Written,
    relink::{Entry, Relink, Relinked},
};
use crate::{FileAttributes, NewObject, ObjectId, SetAttributes, XattrSet, acl::Acl};

/// A mutation. One that a source's protocol lacks fails with `ENOTSUP`.
#[derive(Clone, Debug)]
pub enum Change<'a> {
    /// Writes at least one byte, to stable storage if `stable`.
    Write {
        file: &'a ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    },
    /// Puts what was written on stable storage.
    Commit(&'a ObjectId),
    SetAttributes(&'a ObjectId, &'a SetAttributes),
    /// Creates a regular file. If the name exists, the result is `EEXIST` with `exclusive`, and otherwise the existing
    /// object of any type, unchanged.
    Create {
        at: Entry<'a>,
        exclusive: bool,
        set: &'a SetAttributes,
    },
    /// Creates an object other than a regular file. `EEXIST` if the name exists.
    Make {
        at: Entry<'a>,
        object: &'a NewObject,
        set: &'a SetAttributes,
    },
    /// The attributes of the `watched` file are reported if that needs no further round trip.
    Relink {
        how: Relink<'a>,
        watched: Option<&'a ObjectId>,
    },
    /// Reserves space, or frees it with `punch`.
    Allocate {
        file: &'a ObjectId,
        offset: u64,
        length: u64,
        punch: bool,
    },
    /// Replaces an object's ACL with one in the source's model.
    SetAcl(&'a ObjectId, &'a Acl),
    /// Makes a range of `to` share the storage of a range of `from`. Each is a file and an offset. A length of 0 means
    /// up to the end of `from`.
    Clone {
        from: (&'a ObjectId, u64),
        to: (&'a ObjectId, u64),
        length: u64,
    },
    /// Copies at least one byte within the source. `from` is a file, the version that it must have, and an offset.
    Copy {
        from: (&'a ObjectId, &'a FileAttributes, u64),
        to: (&'a ObjectId, u64),
        length: u64,
    },
    SetXattr {
        file: &'a ObjectId,
        name: &'a [u8],
        value: &'a Bytes,
        how: XattrSet,
    },
    RemoveXattr(&'a ObjectId, &'a [u8]),
}

/// The result of a [`Change`].
#[derive(Clone, Debug)]
pub enum Changed {
    Written(Written),
    Committed(Committed),
    Attributes(WccData),
    Created(CreateResult),
    Relinked(Relinked),
}

impl Changed {
    /// The pre-operation and post-operation attributes of the file that was changed, if the reply has them.
    pub fn wcc(&self) -> Option<&WccData> {
        match self {
            Self::Written(Written { changed: wcc, .. }) | Self::Attributes(wcc) => Some(wcc),
            Self::Relinked(relinked) => relinked.file.as_ref(),
            Self::Committed(_) | Self::Created(_) => None,
        }
    }
}
