//! An NFSv3 file server as a source. The protocol has no SEEK, no ALLOCATE and no extended attributes.

use forebay_vfs::{acl::AclModel, referral::Referral, remote::Health};

use super::Nfs3Source;
use crate::adapter::remote_source;

remote_source!(Nfs3Source {
    fn health(&self) -> Health {
        if self.engine.is_down() { Health::Down } else { Health::Up }
    }

    fn acl_model(&self) -> Option<AclModel> {
        (self.engine.has_acls.get() == Some(&true)).then_some(AclModel::Posix)
    }

    async fn locate(&self) -> Result<Option<Referral>, SourceError> {
        self.engine.with_deadline(self.engine.limits()).await.map(|_| None)
    }


    async fn open_to_write(&self, by: &RequestContext, file: &ObjectId) -> Result<(), SourceError> {
        self.check_write_access(by, file).await
    }
});
