//! An NFSv4 file server as a source.

use forebay_proto::nfs4::{Stateid, open};
use forebay_vfs::{
    SeekWhat, XattrSet,
    acl::AclModel,
    referral::Referral,
    remote::{
        Health, OpenPin,
        relink::{Relink, Relinked},
    },
};

use super::{Nfs4Source, opens};
use crate::adapter::remote_source;

remote_source!(Nfs4Source {
    fn health(&self) -> Health {
        self.current_health()
    }

    fn has_xattrs(&self) -> bool {
        self.engine.file_system.lock().has_xattrs
    }

    fn acl_model(&self) -> Option<AclModel> {
        self.engine.file_system.lock().has_acls.then_some(AclModel::Nfs4)
    }

    async fn locate(&self) -> Result<Option<Referral>, SourceError> {
        self.engine.with_deadline(self.engine.locate()).await
    }

    async fn referral(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<Referral, SourceError> {
        self.engine.with_deadline(self.referral_of(by, dir, name)).await
    }

    async fn clone_range(
        &self,
        by: &RequestContext,
        from: (&ObjectId, u64),
        to: (&ObjectId, u64),
        length: u64,
    ) -> Result<WccData, SourceError> {
        self.clone_into(by, from, to, length).await
    }

    async fn relink(&self, by: &RequestContext, file: &ObjectId, how: Relink<'_>) -> Result<Relinked, SourceError> {
        self.relink_file(by, file, how).await
    }

    fn can_copy(&self, to: &ObjectId) -> bool {
        self.may_copy(to)
    }

    async fn copy(
        &self,
        by: &RequestContext,
        from: (&ObjectId, &forebay_vfs::FileAttributes, u64),
        to: (&ObjectId, u64),
        length: u64,
    ) -> Result<Written, SourceError> {
        self.copy_into(by, from, to, length).await
    }

    async fn keep_open(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>, SourceError> {
        let key = Self::key(by, file, open::ACCESS_READ);
        let held = self.engine.with_deadline(async { Ok(self.engine.opens.hold(&self.engine, key).await?) }).await?;
        Ok(held.map(|held| Box::new(held) as Box<dyn OpenPin>))
    }

    fn before_unlink(&self, file: &ObjectId) {
        opens::close_each(&self.engine, self.engine.opens.mark_unlinked(file));
    }

    async fn list_names(&self, by: &RequestContext, dir: &ObjectId, limit: usize) -> Result<Vec<Bytes>, SourceError> {
        self.engine.with_deadline(self.names_in(by, dir, limit)).await
    }

    async fn open_to_write(&self, by: &RequestContext, file: &ObjectId) -> Result<(), SourceError> {
        let key = Self::key(by, file, open::ACCESS_WRITE);
        let opening = async { Ok(self.engine.opens.open(&self.engine, &key, Stateid::ANONYMOUS).await?) };
        self.engine.with_deadline(opening).await.map(drop)
    }


    async fn seek(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        what: SeekWhat,
    ) -> Result<Option<u64>, SourceError> {
        self.engine.with_deadline(self.seek_in(by, file, offset, what)).await
    }

    async fn allocate(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        length: u64,
        punch: bool,
    ) -> Result<WccData, SourceError> {
        self.allocate_in(by, file, (offset, length), punch).await
    }

    async fn xattr_get(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<Bytes, SourceError> {
        self.engine.with_deadline(self.xattr_value(by, file, name)).await
    }

    async fn xattr_list(&self, by: &RequestContext, file: &ObjectId) -> Result<Vec<Bytes>, SourceError> {
        self.engine.with_deadline(self.xattr_names(by, file)).await
    }

    async fn xattr_set(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<WccData, SourceError> {
        self.xattr_put(by, file, name, value, how).await
    }

    async fn xattr_remove(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<WccData, SourceError> {
        self.xattr_delete(by, file, name).await
    }
});
