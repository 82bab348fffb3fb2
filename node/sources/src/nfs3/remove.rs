//! LINK, REMOVE, RMDIR and RENAME.
//!
//! If a retransmitted call fails, this module checks whether its first transmission succeeded. The error of a call that
//! was sent only once is returned unchanged.

use forebay_proto::nfs3::{Link, LinkArgs, Procedure, Remove, Rename, RenameArgs, Rmdir, Status};
use forebay_vfs::{
    FileKind, ObjectId, SourceError,
    remote::{DirectoryChange, RequestContext},
};

use super::{Nfs3Source, errors::source_error, lookup, names::unknown_change};
use crate::counters::Kind;

impl Nfs3Source {
    pub(super) async fn link_name(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        dir: &ObjectId,
        name: &[u8],
    ) -> Result<DirectoryChange, SourceError> {
        let arguments = LinkArgs { file: lookup::filehandle(&file.handle)?, to: lookup::dir_op_args(dir, name)? };
        let response = self.engine.call::<Link>(&self.mutation_request(by, Kind::Link), &arguments).await?;
        match response.reply {
            Ok(done) => {
                if let Some(after) = &done.attributes {
                    self.engine.attr_cache.insert(&file.handle, after);
                }
                self.change_of(by, dir, &done.directory).await
            }
            Err(failed) if failed.status == Status::Exist && response.resent => {
                let found = self.result_by_lookup(by, dir, name, true).await?;
                // Servers may have more than one handle for an object.
                let ours = found.object.id == *file
                    || found.object.attributes.fileid == self.getattr(by, &file.handle).await?.fileid;
                if ours { Ok(found.directory) } else { Err(source_error(Status::Exist)) }
            }
            Err(failed) => Err(source_error(failed.status)),
        }
    }

    /// Sends REMOVE first, because most names are files, and RMDIR if the name turns out to be a directory.
    pub(super) async fn remove_name(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        existed: bool,
    ) -> Result<DirectoryChange, SourceError> {
        match self.remove_by::<Remove>(by, dir, name, existed).await? {
            Ok(change) => Ok(change),
            Err(Status::IsDir) => self.remove_by::<Rmdir>(by, dir, name, existed).await?.map_err(source_error),
            // Errors that unlink(2) returns for a directory on various systems.
            Err(status @ (Status::Perm | Status::Inval | Status::NotSupp | Status::Access))
                if self.is_directory(by, dir, name).await? =>
            {
                self.remove_by::<Rmdir>(by, dir, name, existed).await?.map_err(|other| match other {
                    Status::NotDir => source_error(status),
                    other => source_error(other),
                })
            }
            Err(status) => Err(source_error(status)),
        }
    }

    async fn is_directory(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<bool, SourceError> {
        match self.result_by_lookup(by, dir, name, false).await {
            Ok(found) => Ok(found.object.attributes.kind == FileKind::Directory),
            Err(SourceError::Unavailable) => Err(SourceError::Unavailable),
            Err(_) => Ok(false),
        }
    }

    async fn remove_by<P>(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        existed: bool,
    ) -> Result<Result<DirectoryChange, Status>, SourceError>
    where
        P: Procedure<Arguments = <Remove as Procedure>::Arguments, Reply = <Remove as Procedure>::Reply>,
    {
        let response =
            self.engine.call::<P>(&self.mutation_request(by, Kind::Remove), &lookup::dir_op_args(dir, name)?).await?;
        match response.reply {
            Ok(wcc) => self.change_of(by, dir, &wcc).await.map(Ok),
            // The name existed just before the first transmission.
            Err(failed) if failed.status == Status::NoEnt && response.resent && existed => {
                Ok(Ok(unknown_change(Some(self.or_getattr(by, &dir.handle, None).await?))))
            }
            Err(failed) => Ok(Err(failed.status)),
        }
    }

    pub(super) async fn rename_name(
        &self,
        by: &RequestContext,
        object: Option<&ObjectId>,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange), SourceError> {
        let arguments = RenameArgs { from: lookup::dir_op_args(from.0, from.1)?, to: lookup::dir_op_args(to.0, to.1)? };
        let response = self.engine.call::<Rename>(&self.mutation_request(by, Kind::Rename), &arguments).await?;
        match response.reply {
            Ok(wcc) => {
                let source = self.change_of(by, from.0, &wcc.from).await?;
                Ok((source, self.change_of(by, to.0, &wcc.to).await?))
            }
            Err(failed) if failed.status == Status::NoEnt && response.resent => {
                // The first transmission succeeded only if the new name resolves to the object that was to be moved.
                let found = self.result_by_lookup(by, to.0, to.1, true).await?;
                if object != Some(&found.object.id) {
                    return Err(source_error(Status::NoEnt));
                }
                let target = found.directory;
                let source = unknown_change(Some(self.or_getattr(by, &from.0.handle, None).await?));
                Ok((source, target))
            }
            Err(failed) => Err(source_error(failed.status)),
        }
    }
}
