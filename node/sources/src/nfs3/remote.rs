//! An NFSv3 file server as a source. The protocol has no SEEK, no ALLOCATE and no extended attributes.

use async_trait::async_trait;
use forebay_vfs::{
    SourceError,
    acl::AclModel,
    referral::Referral,
    remote::{
        Answer, Change, Changed, Health, Query, RemoteSource, RequestContext, SourceLoad,
        relink::{Relink, Relinked},
    },
};

use super::Nfs3Source;
use crate::{
    adapter::{self, Protocol, Reply, affordable, refusal, reply},
    rpc::supervision::Supervised,
};

impl Protocol for Nfs3Source {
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
            Query::Referral(..) => refusal(SourceError::MOVED),
            Query::ListNames(..) | Query::Seek(..) | Query::Xattr(..) | Query::XattrNames(_) => {
                refusal(SourceError::UNSUPPORTED)
            }
        }
    }
}

impl Nfs3Source {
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
            Change::Relink { how, .. } => reply(self.relink_name(by, how), Changed::Relinked),
            Change::Allocate { .. }
            | Change::Clone { .. }
            | Change::Copy { .. }
            | Change::SetXattr { .. }
            | Change::RemoveXattr(..) => refusal(SourceError::UNSUPPORTED),
        }
    }

    async fn relink_name(&self, by: &RequestContext, how: Relink<'_>) -> Result<Relinked, SourceError> {
        Ok(match how {
            Relink::Link { file, to } => Relinked::in_one(self.link_name(by, file, to.0, to.1).await?, None),
            Relink::Remove { from, known } => {
                let existed = adapter::resolve_name(self, by, from, known).await?.is_some();
                Relinked::in_one(self.remove_name(by, from.0, from.1, existed).await?, None)
            }
            Relink::Rename { from, to, known } => {
                let object = adapter::resolve_name(self, by, from, known[0]).await?;
                Relinked::new(self.rename_name(by, object.as_ref(), from, to).await?, None)
            }
        })
    }
}

#[async_trait]
impl RemoteSource for Nfs3Source {
    async fn query(&self, by: &RequestContext, query: &Query) -> Result<Answer, SourceError> {
        adapter::query(self, &*self.engine, by, query).await
    }

    async fn mutate(&self, by: &RequestContext, change: Change<'_>) -> Result<Changed, SourceError> {
        self.send_change(by, change).await
    }

    async fn answers(&self, insists: bool) -> Option<bool> {
        self.engine.answers(insists).await
    }

    fn load(&self) -> SourceLoad {
        self.engine.flow.load()
    }

    fn health(&self) -> Health {
        if self.engine.is_down() { Health::Down } else { Health::Up }
    }

    fn acl_model(&self) -> Option<AclModel> {
        (self.engine.has_acls.get() == Some(&true)).then_some(AclModel::Posix)
    }

    async fn locate(&self) -> Result<Option<Referral>, SourceError> {
        self.engine.with_deadline(self.engine.limits()).await.map(|_| None)
    }

    async fn close(&self) {
        self.shutdown().await;
    }
}
