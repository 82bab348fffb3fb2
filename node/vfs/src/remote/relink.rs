//! LINK, REMOVE and RENAME, with a file's attributes from before and after the operation.

use crate::{
    ObjectId,
    remote::{DirectoryChange, WccData},
};

/// A directory and a name in it.
pub type Entry<'a> = (&'a ObjectId, &'a [u8]);

/// What the caller knows of a name that is removed or replaced.
///
/// A name that was seen within the last second saves the lookup without which `ENOENT` for a retransmission could not be
/// attributed to the first transmission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known<'a> {
    Nothing,
    /// It was seen to lead to this object.
    Seen(&'a ObjectId),
    /// As `Seen`, and the source must [verify](super::RemoteSource::verifies_names) that.
    Is(&'a ObjectId),
    /// It is missing while the directory has this change attribute, which the source must verify.
    MissingAt(u64),
}

impl<'a> Known<'a> {
    pub fn object(self) -> Option<&'a ObjectId> {
        match self {
            Self::Seen(object) | Self::Is(object) => Some(object),
            Self::Nothing | Self::MissingAt(_) => None,
        }
    }
}

/// An operation that changes an object's names, but not its data. If a verification fails, it has no effect and ends with
/// [`SourceError::NOT_SAME`](crate::SourceError::NOT_SAME).
#[derive(Clone, Copy, Debug)]
pub enum Relink<'a> {
    Link {
        file: &'a ObjectId,
        to: Entry<'a>,
    },
    /// A directory must be empty.
    Remove {
        from: Entry<'a>,
        known: Known<'a>,
    },
    /// `known` is about the old name and the new one.
    Rename {
        from: Entry<'a>,
        to: Entry<'a>,
        known: [Known<'a>; 2],
    },
}

/// The result of a [`Relink`].
#[derive(Clone, Debug)]
pub struct Relinked {
    /// The changes of the directory that has lost a name and of the one that has gained one. They are equal if the
    /// operation has only one directory.
    pub directories: (DirectoryChange, DirectoryChange),
    /// The file's change attribute before and its attributes after, if the same request returned both.
    pub file: Option<WccData>,
}

impl Relinked {
    pub fn new(directories: (DirectoryChange, DirectoryChange), file: Option<WccData>) -> Self {
        Self { directories, file }
    }

    /// The result of an operation with one directory.
    pub fn in_one(directory: DirectoryChange, file: Option<WccData>) -> Self {
        Self::new((directory.clone(), directory), file)
    }
}
