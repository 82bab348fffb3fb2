//! LINK, REMOVE and RENAME of a regular file, with the file's attributes from before and after the operation.

use crate::{
    ObjectId, SourceError,
    remote::{DirectoryChange, RemoteSource, RequestContext, WccData},
};

/// A directory and a name in it.
pub type Entry<'a> = (&'a ObjectId, &'a [u8]);

/// An operation that changes a file's names, and so its change attribute, but not its data. With `is_proven` the caller
/// has just seen that the existing name resolves to the file.
#[derive(Clone, Copy, Debug)]
pub enum Relink<'a> {
    Link { to: Entry<'a> },
    Remove { from: Entry<'a>, is_proven: bool },
    Rename { from: Entry<'a>, to: Entry<'a>, is_proven: bool },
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

impl Relink<'_> {
    /// Sends the operation without asking for the file's attributes.
    ///
    /// # Errors
    /// The source's.
    pub async fn send<S: RemoteSource + ?Sized>(
        self,
        source: &S,
        ctx: &RequestContext,
        file: &ObjectId,
    ) -> Result<Relinked, SourceError> {
        let directory = match self {
            Self::Link { to } => source.link(ctx, file, to.0, to.1).await?,
            Self::Remove { from, is_proven: true } => source.remove_existing(ctx, from.0, from.1).await?,
            Self::Remove { from, is_proven: false } => source.remove(ctx, from.0, from.1).await?,
            Self::Rename { from, to, is_proven: true } => {
                return Ok(Relinked::new(source.rename_existing(ctx, file, from, to).await?, None));
            }
            Self::Rename { from, to, is_proven: false } => {
                return Ok(Relinked::new(source.rename(ctx, from, to).await?, None));
            }
        };
        Ok(Relinked::in_one(directory, None))
    }
}
