//! LINK, REMOVE and RENAME, with a file's attributes from before and after the operation.

use crate::{
    ObjectId,
    remote::{DirectoryChange, WccData},
};

/// A directory and a name in it.
pub type Entry<'a> = (&'a ObjectId, &'a [u8]);

/// An operation that changes an object's names, but not its data.
///
/// A caller that has just seen the existing name proves it. That saves the lookup without which `ENOENT` for a
/// retransmission could not be attributed to the first transmission.
#[derive(Clone, Copy, Debug)]
pub enum Relink<'a> {
    Link {
        file: &'a ObjectId,
        to: Entry<'a>,
    },
    /// A directory must be empty.
    Remove {
        from: Entry<'a>,
        is_proven: bool,
    },
    /// `proven` is the object that the old name resolves to.
    Rename {
        from: Entry<'a>,
        to: Entry<'a>,
        proven: Option<&'a ObjectId>,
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
