//! LINK, REMOVE and RENAME. The same COMPOUND can verify their names, and fetch the attributes of a *watched* file before
//! and after them.
//!
//! A call that was sent again without the protection of the reply cache can fail because its first transmission
//! succeeded. It is reported as successful only if the state of the source proves that.

use std::sync::atomic::Ordering;

use forebay_proto::nfs4::{
    Attributes, Op, Status,
    ops::{link::LinkArgs, remove::RemoveArgs, rename::RenameArgs, verify::VerifyArgs},
};
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{
        DirectoryChange, RequestContext, WccData,
        relink::{Entry, Known, Relink, Relinked},
    },
};

use super::{
    Nfs4Source, Optional,
    data::change_in,
    engine::{Request, TOO_MANY_OPS},
    errors::{is_retryable, source_error},
    names::{change, unknown_change},
    wire::{self, Results, take},
};
use crate::{adapter::resolve_name, counters::Kind};

/// The operations of a RENAME that verifies both of its names, with a watched file.
const VERIFIED_OPERATIONS: usize = 15;
/// Those of a watched file, and those that fetch the old directory's attributes.
const WATCHED_OPERATIONS: usize = 4;
const OLD_DIRECTORY_OPERATIONS: usize = 2;
/// The bytes of the results of the longest COMPOUND, apart from the three sets of attributes.
const WATCHED_RENAME_BYTES: usize = 12 * 8 + 48 + 4 * 28 + 8;

/// A COMPOUND, in which the operation at `index` is the mutation.
struct Compound<'a> {
    kind: Kind,
    /// They precede `ops`, and fail unless the names in `dir` are as the caller knows them.
    checks: Vec<Op>,
    dir: &'a ObjectId,
    ops: Vec<Op>,
    index: usize,
}

/// The operations that verify a name.
fn checks((dir, name): Entry<'_>, known: Known<'_>) -> Result<Vec<Op>, SourceError> {
    let verify = |expected: Attributes| Op::Verify(VerifyArgs { attributes: expected.to_fattr(&Attributes::NAMED) });
    Ok(match known {
        Known::Nothing | Known::Seen(_) => Vec::new(),
        Known::Is(object) => {
            let expected = Attributes { filehandle: Some(wire::filehandle(&object.handle)), ..Attributes::default() };
            vec![wire::putfh(&dir.handle), wire::lookup(name)?, verify(expected)]
        }
        Known::MissingAt(change) => {
            vec![wire::putfh(&dir.handle), verify(Attributes { change: Some(change), ..Attributes::default() })]
        }
    })
}

impl Nfs4Source {
    pub(super) fn may_verify(&self, dir: &ObjectId) -> bool {
        let session = self.engine.session.borrow().clone();
        session.is_some_and(|session| session.operations() >= VERIFIED_OPERATIONS)
            && !self.unsupported.has(dir.fsid, Optional::Verify)
    }

    pub(super) async fn relink_file(
        &self,
        by: &RequestContext,
        how: Relink<'_>,
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        match how {
            Relink::Link { file, to } => self.send_link(by, file, to, watched).await,
            Relink::Remove { from, known } => self.send_remove(by, from, known, watched).await,
            Relink::Rename { from, to, known } => self.send_rename(by, (from, to), known, watched).await,
        }
    }

    /// Returns the results of the COMPOUND's `ops`, and the watched file's earlier change attribute. That is `NotSame`
    /// instead if a name is not as the caller knows it.
    async fn send_watched(
        &self,
        by: &RequestContext,
        compound: Compound<'_>,
        watched: Option<&ObjectId>,
    ) -> Result<(Results, Result<Option<u64>, Status>), SourceError> {
        let Compound { kind, checks, ops, index, .. } = &compound;
        let send = |before: &[Op], after: &[Op]| {
            let (index, ops) = (checks.len() + before.len() + index, [checks, before, ops, after].concat());
            self.engine.call(Request::mutation(&self.engine, *kind, by, ops, index))
        };
        let has_room = self.engine.current().await?.has_room(checks.len() + ops.len() + WATCHED_OPERATIONS, 0);
        let mut was_resent = false;
        if let Some(file) = watched.filter(|_| has_room) {
            let [before, after] = [wire::CHANGE, wire::OBJECT].map(|it| [wire::putfh(&file.handle), wire::getattr(it)]);
            match send(&before, &after).await {
                Err(TOO_MANY_OPS) => {}
                results => {
                    let mut results = results?;
                    if let Err(status) = self.checked(&compound, &mut results) {
                        return Ok((results, Err(status)));
                    }
                    if let Ok(before) = take!(results, PutFh).and_then(|_| take!(results, GetAttr)) {
                        return Ok((results, Ok(change_in(&before))));
                    }
                    // The file is gone, and the name may be another's. An earlier transmission may have removed it.
                    was_resent = results.resent;
                }
            }
        }
        let mut results = match send(&[], &[]).await {
            Err(TOO_MANY_OPS) if !checks.is_empty() => return Err(SourceError::NOT_SAME),
            results => results?,
        };
        results.resent |= was_resent;
        let checked = self.checked(&compound, &mut results);
        Ok((results, checked.map(|()| None)))
    }

    /// Reads the results of the checks.
    fn checked(&self, compound: &Compound<'_>, results: &mut Results) -> Result<(), Status> {
        for check in &compound.checks {
            match (check, results.next().map_or(Status::ServerFault, |reply| reply.status())) {
                (_, Status::Ok) => {}
                // After a retransmission either may be the work of the first. Removing a new file instead would be worse.
                (_, Status::NoEnt | Status::NotSame) => return Err(Status::NotSame),
                (_, status) if is_retryable(status) => return Err(status),
                (check, status) => {
                    let is_unsupported =
                        matches!(status, Status::NotSupp | Status::AttrNotSupp | Status::Inval | Status::OpIllegal);
                    if is_unsupported && matches!(check, Op::Verify(_)) {
                        self.unsupported.insert(compound.dir.fsid, Optional::Verify);
                    }
                    // The error is not the mutation's, and shows no success of an earlier transmission.
                    results.resent = false;
                    return Err(Status::NotSame);
                }
            }
        }
        Ok(())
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
        let compound = Compound { kind: Kind::Link, checks: Vec::new(), dir, ops, index: 3 };
        let (mut results, before) = self.send_watched(by, compound, watched).await?;
        let before = before.map_err(source_error)?;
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
        known: Known<'_>,
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let existed = resolve_name(self, by, (dir, name), known).await?.is_some();
        let remove = Op::Remove(RemoveArgs { name: wire::component(name)? });
        let ops = vec![wire::putfh(&dir.handle), remove, wire::getattr(wire::OBJECT)];
        let compound = Compound { kind: Kind::Remove, checks: checks((dir, name), known)?, dir, ops, index: 1 };
        let (mut results, before) = self.send_watched(by, compound, watched).await?;
        match before.and_then(|before| take!(results, PutFh).and_then(|_| Ok((take!(results, Remove)?, before)))) {
            Ok((info, before)) => {
                let directory =
                    DirectoryChange { attributes: self.directory_after(&mut results).await, ..change(info) };
                Ok(Relinked::in_one(directory, self.watched_change(&mut results, before).await))
            }
            Err(Status::NoEnt | Status::NotSame) if results.resent && existed => {
                Ok(Relinked::in_one(unknown_change(Some(self.attributes_by_handle(by, dir).await?)), None))
            }
            Err(status) => Err(source_error(status)),
        }
    }

    async fn send_rename(
        &self,
        by: &RequestContext,
        (from, to): (Entry<'_>, Entry<'_>),
        known: [Known<'_>; 2],
        watched: Option<&ObjectId>,
    ) -> Result<Relinked, SourceError> {
        let object = resolve_name(self, by, from, known[0]).await?;
        let checks = [checks(from, known[0])?, checks(to, known[1])?].concat();
        let rename = Op::Rename(RenameArgs { old_name: wire::component(from.1)?, new_name: wire::component(to.1)? });
        let (saved, current) = (wire::putfh(&from.0.handle), wire::putfh(&to.0.handle));
        let mut ops = vec![saved, Op::SaveFh(()), current, rename, wire::getattr(wire::OBJECT)];
        let is_same_directory = from.0 == to.0;
        // A small reply cache has room for the watched file's attributes or the old directory's.
        let needed = WATCHED_RENAME_BYTES + 3 * self.engine.attributes_bytes.load(Ordering::Relaxed);
        let operations = checks.len() + ops.len() + WATCHED_OPERATIONS + OLD_DIRECTORY_OPERATIONS;
        let fetches_old =
            !is_same_directory && (watched.is_none() || self.engine.current().await?.has_room(operations, needed));
        if fetches_old {
            ops.extend([Op::RestoreFh(()), wire::getattr(wire::OBJECT)]);
        }
        let compound = Compound { kind: Kind::Rename, checks, dir: to.0, ops, index: 3 };
        let (mut results, before) = self.send_watched(by, compound, watched).await?;
        let renamed = before.and_then(|before| {
            take!(results, PutFh).and_then(|_| take!(results, SaveFh)).and_then(|_| take!(results, PutFh))?;
            Ok((take!(results, Rename)?, before))
        });
        match renamed {
            Ok((ok, before)) => {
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
            Err(status @ (Status::NoEnt | Status::NotSame)) if results.resent => {
                // The first transmission succeeded only if the new name resolves to the object that was to be moved.
                let found = match self.result_by_lookup(by, to.0, to.1, true).await {
                    Ok(found) if object == Some(found.object.id) => found,
                    Ok(_) | Err(SourceError::Errno(libc::ENOENT)) => return Err(source_error(status)),
                    Err(error) => return Err(error),
                };
                let source = unknown_change(Some(self.attributes_by_handle(by, from.0).await?));
                Ok(Relinked::new((source, found.directory), None))
            }
            Err(status) => Err(source_error(status)),
        }
    }
}
