//! Reads and sets POSIX ACLs with NFSACL.
use std::time::{Duration, Instant};

use forebay_proto::nfs3::{
    Null,
    acl::{self as nfsacl, GetAcl, SetAcl},
};
use forebay_vfs::{
    ObjectId, SourceError,
    acl::{Acl, PosixAcl, PosixAcls},
    remote::{RequestContext, WccData},
};
use tokio::time::timeout;

use super::{
    Nfs3Source,
    engine::{Engine, Request},
    errors::source_error,
    lookup::filehandle,
};
use crate::counters::Kind;

/// A server has no NFSACL if it ignores this many calls to it, and answers an NFS call after each.
const PROBES_MAX: u32 = 3;

/// Whether the server speaks NFSACL. Waits while the server does not respond, because a wrong "no" would make clients
/// copy files without their ACLs.
pub(super) async fn is_supported(engine: &Engine) -> Result<bool, SourceError> {
    let (request, mut round_trip) = (Request::machine(engine), Duration::ZERO);
    for _ in 0..PROBES_MAX {
        let limit = engine.options.call_timeout / 4 + round_trip.min(engine.options.call_timeout);
        match timeout(limit, engine.call::<nfsacl::Null>(&request, &())).await {
            Ok(Err(SourceError::Unavailable)) => return Err(SourceError::Unavailable),
            Ok(reply) => return Ok(reply.is_ok()),
            Err(_) => {}
        }
        let sent = Instant::now();
        engine.call::<Null>(&request, &()).await?;
        round_trip = round_trip.max(sent.elapsed());
    }
    tracing::warn!(source = %engine.options.host, "the source ignores NFSACL calls; its exports will have no ACLs");
    Ok(false)
}

impl Nfs3Source {
    pub(super) async fn acl_of(&self, by: &RequestContext, object: &ObjectId) -> Result<Acl, SourceError> {
        let request = Request::new(&self.engine, Kind::GetAttr, by);
        let response = self.engine.call::<GetAcl>(&request, &(filehandle(&object.handle)?, nfsacl::ALL)).await?;
        let (fattr, acls) = response.reply.map_err(|failed| source_error(failed.status))?;
        let mode = self.or_getattr(by, &object.handle, fattr).await?.mode;
        let acls = PosixAcls::new(PosixAcl::of_mode(mode), None).updated(&acls, mode);
        acls.map(Acl::Posix).ok_or(SourceError::Errno(libc::EIO))
    }

    pub(super) async fn set_acl_of(
        &self,
        by: &RequestContext,
        object: &ObjectId,
        acl: &Acl,
    ) -> Result<WccData, SourceError> {
        let Acl::Posix(acls) = acl else { return Err(SourceError::UNSUPPORTED) };
        let acls = acls.to_nfsacl(nfsacl::ACCESS | nfsacl::DEFAULT, (0, 0)).ok_or(SourceError::Errno(libc::ENOSPC))?;
        let request = Request::new(&self.engine, Kind::SetAttr, by);
        let response = self.engine.call::<SetAcl>(&request, &(filehandle(&object.handle)?, acls)).await?;
        let fattr = response.reply.map_err(|failed| source_error(failed.status))?;
        Ok(WccData { before: None, attributes: self.or_getattr(by, &object.handle, fattr).await? })
    }
}
