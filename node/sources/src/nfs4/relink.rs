//! LINK, REMOVE and RENAME. The same COMPOUND can fetch the attributes of a *watched* file before and after them.
//!
//! A call that was sent again without the protection of the reply cache can fail because its first transmission
//! succeeded. It is reported as successful only if the state of the source proves that.

use std::sync::atomic::Ordering;

use forebay_proto::nfs4::{
    Op, Status,
    ops::{link::LinkArgs, remove::RemoveArgs, rename::RenameArgs},
};
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{
        DirectoryChange, RequestContext, WccData,
        relink::{Entry, Relink, Relinked},
    },
};

use super::{
    Nfs4Source,
    data::change_in,
    engine::{Request, TOO_MANY_OPS},
    errors::source_error,
    names::{change, unknown_change},
    wire::{self, Results, take},
};
use crate::{adapter::resolve_name, counters::Kind};

/// The operations of the longest COMPOUND: a RENAME between two directories, with a watched file.
const WATCHED_OPERATIONS: usize = 11;
/// The bytes of its results, apart from the three sets of attributes.
const WATCHED_RENAME_BYTES: usize = 6 * 8 + 48 + 4 * 28 + 8;

impl Nfs4Source {
    pub(super) async fn relink_file(
        &self,
        by: &RequestContext,
        how: Relink<'_>,
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let watched = match watched {
            Some(file) if self.engine.current().await?.has_room(WATCHED_OPERATIONS, 0) => Some(file),
            _ => None,
        };
        match how {
            Relink::Link { file, to } => self.send_link(by, file, to, watched).await,
            Relink::Remove { from, is_proven } => {
                let existed = is_proven || resolve_name(self, by, from).await?.is_some();
                self.send_remove(by, from, existed, watched).await
            }
            Relink::Rename { from, to, proven } => {
                let object = if proven.is_some() { proven.copied() } else { resolve_name(self, by, from).await? };
                self.send_rename(by, object.as_ref(), (from, to), watched).await
            }
        }
    }

    /// Sends `ops`, of which the one at `index` is the mutation. Returns their results, and the watched file's earlier
    /// change attribute.
    async fn send_watched(
        &self,
        by: &RequestContext,
        (kind, ops, index): (Kind, Vec<Op>, usize),
        watched: Option<&ObjectId>,
    ) -> Result<(Results, Option<u64>), SourceError> {
        let mut was_resent = false;
        if let Some(file) = watched {
            let [before, after] = [wire::CHANGE, wire::OBJECT].map(|it| [wire::putfh(&file.handle), wire::getattr(it)]);
            let ops = before.into_iter().chain(ops.iter().cloned()).chain(after).collect();
            match self.engine.call(Request::mutation(&self.engine, kind, by, ops, index + 2)).await {
                Err(TOO_MANY_OPS) => {}
                results => {
                    let mut results = results?;
                    if let Ok(before) = take!(results, PutFh).and_then(|_| take!(results, GetAttr)) {
                        return Ok((results, change_in(&before)));
                    }
                    // The file is gone, and the name may be another's. An earlier transmission may have removed it.
                    was_resent = results.resent;
                }
            }
        }
        let mut results = self.engine.call(Request::mutation(&self.engine, kind, by, ops, index)).await?;
        results.resent |= was_resent;
        Ok((results, None))
    }

    /// Reads the last results of a COMPOUND with a watched file. They are missing if the file no longer exists, or if
    /// the server's reply cache has no room for them.
    async fn watched_change(&self, results: &mut Results, before: Option<u64>) -> Option<WccData> {
        before.and_then(|_| take!(results, PutFh).ok())?;
        let attributes = self.attributes_of(&take!(results, GetAttr).ok()?).await.ok()?;
        Some(WccData { before, attributes })
    }

    async fn send_link(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        (dir, name): Entry<'_>,
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let link = Op::Link(LinkArgs { name: wire::component(name)? });
        let (saved, parent) = (wire::putfh(&file.handle), wire::putfh(&dir.handle));
        let ops = vec![saved, Op::SaveFh(()), parent, link, wire::getattr(wire::OBJECT)];
        let (mut results, before) = self.send_watched(by, (Kind::Link, ops, 3), watched).await?;
        take!(results, PutFh).map_err(source_error)?;
        take!(results, SaveFh).map_err(source_error)?;
        take!(results, PutFh).map_err(source_error)?;
        match take!(results, Link) {
            Ok(info) => {
                let directory =
                    DirectoryChange { attributes: self.directory_after(&mut results).await, ..change(info) };
                Ok(Relinked::in_one(directory, self.watched_change(&mut results, before).await))
            }
            Err(Status::Exist) if results.resent => {
                let found = self.result_by_lookup(by, dir, name, true).await?;
                if found.object.id != *file {
                    return Err(source_error(Status::Exist));
                }
                Ok(Relinked::in_one(found.directory, None))
            }
            Err(status) => Err(source_error(status)),
        }
    }

    async fn send_remove(
        &self,
        by: &RequestContext,
        (dir, name): Entry<'_>,
        existed: bool,
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let remove = Op::Remove(RemoveArgs { name: wire::component(name)? });
        let ops = vec![wire::putfh(&dir.handle), remove, wire::getattr(wire::OBJECT)];
        let (mut results, before) = self.send_watched(by, (Kind::Remove, ops, 1), watched).await?;
        take!(results, PutFh).map_err(source_error)?;
        match take!(results, Remove) {
            Ok(info) => {
                let directory =
                    DirectoryChange { attributes: self.directory_after(&mut results).await, ..change(info) };
                Ok(Relinked::in_one(directory, self.watched_change(&mut results, before).await))
            }
            Err(Status::NoEnt) if results.resent && existed => {
                Ok(Relinked::in_one(unknown_change(Some(self.attributes_by_handle(by, dir).await?)), None))
            }
            Err(status) => Err(source_error(status)),
        }
    }

    async fn send_rename(
        &self,
        by: &RequestContext,
        object: Option<&ObjectId>,
        (from, to): (Entry<'_>, Entry<'_>),
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let rename = Op::Rename(RenameArgs { old_name: wire::component(from.1)?, new_name: wire::component(to.1)? });
        let (saved, current) = (wire::putfh(&from.0.handle), wire::putfh(&to.0.handle));
        let mut ops = vec![saved, Op::SaveFh(()), current, rename, wire::getattr(wire::OBJECT)];
        let is_same_directory = from.0 == to.0;
        // A small reply cache has room for the watched file's attributes or the old directory's.
        let needed = WATCHED_RENAME_BYTES + 3 * self.engine.attributes_bytes.load(Ordering::Relaxed);
        let fetches_old = !is_same_directory && (watched.is_none() || self.engine.current().await?.has_room(0, needed));
        if fetches_old {
            ops.extend([Op::RestoreFh(()), wire::getattr(wire::OBJECT)]);
        }
        let (mut results, before) = self.send_watched(by, (Kind::Rename, ops, 3), watched).await?;
        take!(results, PutFh).map_err(source_error)?;
        take!(results, SaveFh).map_err(source_error)?;
        take!(results, PutFh).map_err(source_error)?;
        match take!(results, Rename) {
            Ok(ok) => {
                let target =
                    DirectoryChange { attributes: self.directory_after(&mut results).await, ..change(ok.target) };
                let attributes = match is_same_directory {
                    true => target.attributes.clone(),
                    false if fetches_old && take!(results, RestoreFh).is_ok() => {
                        self.directory_after(&mut results).await
                    }
                    false => None,
                };
                let source = DirectoryChange { attributes, ..change(ok.source) };
                Ok(Relinked::new((source, target), self.watched_change(&mut results, before).await))
            }
            Err(Status::NoEnt) if results.resent => {
                // The first transmission succeeded only if the new name resolves to the object that was to be moved.
                let found = self.result_by_lookup(by, to.0, to.1, true).await?;
                if object != Some(&found.object.id) {
                    return Err(source_error(Status::NoEnt));
                }
                let source = unknown_change(Some(self.attributes_by_handle(by, from.0).await?));
                Ok(Relinked::new((source, found.directory), None))
            }
            Err(status) => Err(source_error(status)),
        }
    }
}
