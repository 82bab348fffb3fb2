//! A name that is about to be removed, moved or replaced.

use bytes::Bytes;
use forebay_proto::nfs4::{ChangeInfo, Status};
use forebay_vfs::volume::{Basis, NameIn, Object, PinnedFile, Resolved};

use super::{ExportObject, FilePin, change_info};
use crate::files::{Caller, key::StateKey};

/// A name in a directory, and what it is taken to lead to.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    directory: &'a ExportObject,
    name: &'a Bytes,
    resolved: Resolved,
}

impl ExportObject {
    /// Resolves a name in this directory for a mutation.
    pub(crate) async fn entry<'a>(
        &'a self,
        caller: &Caller,
        name: &'a Bytes,
        basis: Basis,
    ) -> Result<Entry<'a>, Status> {
        let resolved = match self.is_hidden(name) {
            true => Resolved::default(),
            false => self.volume().resolve_to_change(&self.credentials(caller), &self.file, name, basis).await?,
        };
        Ok(Entry { directory: self, name, resolved })
    }
}

impl Entry<'_> {
    pub(crate) fn object(&self) -> Option<ExportObject> {
        Some(ExportObject { file: self.resolved.object.clone()?, ..self.directory.clone() })
    }

    /// Removes the name. If `needs_pin` says so, the result has a pin that keeps the file usable for those who have it
    /// open.
    pub(crate) async fn remove(
        &self,
        caller: &Caller,
        needs_pin: impl Fn(StateKey) -> bool + Send + Sync,
    ) -> Result<(ChangeInfo, FilePin), Status> {
        let Self { directory, name, .. } = self;
        if directory.is_hidden(name) {
            return Err(Status::NoEnt);
        }
        let needs_pin = |file: &dyn Object| needs_pin(directory.key_of(file));
        let (change, pinned) =
            directory.volume().remove(&directory.credentials(caller), self.for_volume(), &needs_pin).await?;
        Ok((change_info(&change), self.to_pin(pinned)))
    }

    /// Moves the object to another name, and returns the change info of both directories. A replaced file is pinned as in
    /// [`Entry::remove`].
    pub(crate) async fn rename(
        &self,
        caller: &Caller,
        to: &Self,
        needs_pin: impl Fn(StateKey) -> bool + Send + Sync,
    ) -> Result<(ChangeInfo, ChangeInfo, FilePin), Status> {
        if self.directory.is_hidden(self.name) {
            return Err(Status::NoEnt);
        }
        let (target, user) = (to.directory, to.directory.credentials(caller));
        target.check_name(to.name)?;
        let needs_pin = |file: &dyn Object| needs_pin(target.key_of(file));
        let renamed = target.volume().rename(&user, self.for_volume(), to.for_volume(), &needs_pin).await?;
        // The client has no reason to look the new name up.
        self.resolved.object.iter().for_each(|moved| target.note_name((moved.handle_bytes(), moved.kind()), to.name));
        Ok((change_info(&renamed.from), change_info(&renamed.to), to.to_pin(renamed.replaced)))
    }

    fn for_volume(&self) -> NameIn<'_> {
        NameIn { directory: &self.directory.file, name: self.name, resolved: Some(&self.resolved) }
    }

    fn to_pin(&self, pinned: Option<PinnedFile>) -> FilePin {
        pinned.map(|pinned| (self.directory.key_of(&*pinned.file), pinned.keeper))
    }
}
