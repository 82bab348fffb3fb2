//! An NFSv4 file server as a source.

use async_trait::async_trait;
use forebay_proto::nfs4::{Stateid, Status, open};
use forebay_vfs::{
    ObjectId, SourceError,
    acl::AclModel,
    referral::Referral,
    remote::{
        Answer, Change, Changed, Health, LookupOptions, LookupTarget, OpenPin, Query, RemoteSource, RequestContext,
        SourceLoad,
    },
};

use super::{Nfs4Source, errors::Failure, opens};
use crate::{
    adapter::{self, Protocol, Reply, affordable, reply},
    rpc::supervision::Supervised,
};

impl Protocol for Nfs4Source {
    fn send<'a>(&'a self, by: &'a RequestContext, query: &'a Query, has_room: bool) -> Reply<'a, Answer> {
        match query {
            Query::Root => reply(self.root_object(by), Answer::Object),
            Query::Lookup(target, want) => {
                reply(self.lookup_target(by, target, affordable(*want, has_room)), Answer::Lookup)
            }
            Query::LookupMany(targets, want) => {
                reply(self.lookup_targets(by, targets, affordable(*want, has_room)), Answer::Lookups)
            }
            Query::Parent(dir) => reply(self.parent_of(by, dir), Answer::Object),
            Query::Read { file, offset, count, .. } => reply(self.read_data(by, file, *offset, *count), Answer::Read),
            Query::OpenToWrite(file) => reply(self.check_write_access(by, file), Answer::Done),
            Query::ReadLink(link) => reply(self.link_target(by, link), Answer::Bytes),
            Query::ReadDirectory { dir, cookie, verifier, bytes } => {
                reply(self.read_page(by, dir, *cookie, *verifier, *bytes), Answer::Page)
            }
            Query::Space(object) => reply(self.space_of(by, object), Answer::Space),
            Query::Acl(object) => reply(self.acl_of(by, object), Answer::Acl),
            Query::ListNames(dir, limit) => reply(self.names_in(by, dir, *limit), Answer::Names),
            Query::Seek(file, offset, what) => reply(self.seek_in(by, file, *offset, *what), Answer::Offset),
            Query::Referral(dir, name) => reply(self.referral_of(by, dir, name), Answer::Referral),
            Query::Xattr(file, name) => reply(self.xattr_value(by, file, name), Answer::Bytes),
            Query::XattrNames(file) => reply(self.xattr_names(by, file), Answer::Names),
        }
    }
}

impl Nfs4Source {
    fn send_change<'a>(&'a self, by: &'a RequestContext, change: Change<'a>) -> Reply<'a, Changed> {
        match change {
            Change::Write { file, offset, data, stable } => {
                reply(self.write_data(by, file, offset, data, stable), Changed::Written)
            }
            Change::Commit(file) => reply(self.commit_data(by, file), Changed::Committed),
            Change::SetAttributes(file, set) => reply(self.set_attributes_of(by, file, set), Changed::Attributes),
            Change::Create { at, exclusive, set } => {
                reply(self.create_file(by, at.0, at.1, exclusive, set), Changed::Created)
            }
            Change::Make { at, object, set } => reply(self.make_object(by, at.0, at.1, object, set), Changed::Created),
            Change::SetAcl(object, acl) => reply(self.set_acl_of(by, object, acl), Changed::Attributes),
            Change::Relink { how, watched } => reply(self.relink_file(by, how, watched), Changed::Relinked),
            Change::Allocate { file, offset, length, punch } => {
                reply(self.allocate_in(by, file, (offset, length), punch), Changed::Attributes)
            }
            Change::Clone { from, to, length } => reply(self.clone_into(by, from, to, length), Changed::Attributes),
            Change::Copy { from, to, length } => reply(self.copy_into(by, from, to, length), Changed::Written),
            Change::SetXattr { file, name, value, how } => {
                reply(self.xattr_put(by, file, name, value, how), Changed::Attributes)
            }
            Change::RemoveXattr(file, name) => reply(self.xattr_delete(by, file, name), Changed::Attributes),
        }
    }

    async fn check_write_access(&self, by: &RequestContext, file: &ObjectId) -> Result<(), SourceError> {
        self.engine.opens.open(&self.engine, &Self::key(by, file, open::ACCESS_WRITE), Stateid::ANONYMOUS).await?;
        Ok(())
    }
}

#[async_trait]
impl RemoteSource for Nfs4Source {
    async fn query(&self, by: &RequestContext, query: &Query) -> Result<Answer, SourceError> {
        adapter::query(self, &*self.engine, by, query).await
    }

    async fn mutate(&self, by: &RequestContext, change: Change<'_>) -> Result<Changed, SourceError> {
        self.send_change(by, change).await
    }

    fn packs(&self, query: &Query) -> bool {
        matches!(query, Query::Lookup(LookupTarget::Object(_), LookupOptions { access: false, read: 0, .. }))
    }

    async fn answers(&self, insists: bool) -> Option<bool> {
        self.engine.answers(insists).await
    }

    fn load(&self) -> SourceLoad {
        self.engine.flow.load()
    }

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

    fn verifies_names(&self, dir: &ObjectId) -> bool {
        self.may_verify(dir)
    }

    fn can_copy(&self, to: &ObjectId) -> bool {
        self.may_copy(to)
    }

    async fn keep_open(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>, SourceError> {
        let hold = |access| self.engine.opens.hold(&self.engine, Self::key(by, file, access));
        let holding = async {
            Ok(match hold(open::ACCESS_READ).await {
                Err(Failure::Status(Status::Access)) => hold(open::ACCESS_WRITE).await?,
                held => held?,
            })
        };
        let held = self.engine.with_deadline(holding).await?;
        Ok(held.map(|held| Box::new(held) as Box<dyn OpenPin>))
    }

    fn before_unlink(&self, file: &ObjectId) {
        opens::close_each(&self.engine, self.engine.opens.take_unused(file));
    }

    fn is_short_of_opens(&self) -> bool {
        self.engine.opens.is_nearly_full()
    }

    async fn close(&self) {
        self.shutdown().await;
    }
}
