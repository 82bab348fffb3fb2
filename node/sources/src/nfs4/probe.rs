//! Queries and experiments for `forebay probe`.
use std::time::Duration;

use bytes::Bytes;
use forebay_proto::nfs4::{Attr, Attributes, Bitmap, Stateid, Status, attr::Principal, open};
use forebay_vfs::{ObjectId, SourceError, remote::RequestContext};

use super::{
    Nfs4Source,
    engine::Request,
    errors::source_error,
    opens,
    wire::{self, take},
};
use crate::{counters::Kind, facts::ServerFacts, rpc::supervision::Supervised as _};

impl Nfs4Source {
    /// The properties of the server and of the file system of `object`.
    pub async fn facts(&self, by: &RequestContext, object: &ObjectId) -> Result<ServerFacts, SourceError> {
        const WANTED: Bitmap = Bitmap::of(&[Attr::FhExpireType, Attr::CaseInsensitive, Attr::Owner, Attr::TimeDelta]);
        let session = self.engine.current().await?;
        let ops = vec![wire::putfh(&object.handle), wire::getattr(WANTED)];
        let call = self.engine.call(Request::read_only(&self.engine, Kind::GetAttr, by, ops));
        let mut results = self.engine.with_deadline(call).await?;
        take!(results, PutFh).map_err(source_error)?;
        let attributes =
            take!(results, GetAttr).and_then(|fattr| Attributes::from_fattr(&fattr)).map_err(source_error)?;
        let owner_domain = match &attributes.owner {
            Some(Principal::Name(name)) => String::from_utf8_lossy(name).rsplit('@').next().map(str::to_owned),
            _ => None,
        };
        let lease = Duration::from_secs(session.info.lock().lease.into());
        Ok(ServerFacts {
            read_max: session.read_max(),
            write_max: session.write_max(),
            slots: Some(session.fore.max_requests),
            operations: Some(session.fore.max_operations),
            lease: Some(lease),
            time_delta: attributes
                .time_delta
                .map(|time| Duration::new(time.seconds.unsigned_abs(), time.nanoseconds.min(999_999_999))),
            is_case_insensitive: attributes.case_insensitive,
            has_volatile_handles: attributes.fh_expire_type.map(|kind| kind != 0),
            owner_domain,
        })
    }

    /// Writes one byte at the start of a file with the anonymous stateid, and without any fallback.
    pub async fn write_without_open(&self, by: &RequestContext, file: &ObjectId) -> Result<(), SourceError> {
        let ops = vec![wire::putfh(&file.handle), wire::write(Stateid::ANONYMOUS, 0, Bytes::from_static(b"x"), true)];
        let results = self.engine.call(Request::mutation(&self.engine, Kind::Write, by, ops, 1)).await?;
        results.failed().map_or(Ok(()), |status| Err(source_error(status)))
    }

    /// Opens a file as the user, and returns whether the server lets the machine's credential close it.
    pub async fn may_close_as_machine(&self, by: &RequestContext, file: &ObjectId) -> Result<bool, SourceError> {
        let key = Self::key(by, file, open::ACCESS_READ);
        let stateid = self.engine.opens.open(&self.engine, &key, Stateid::ANONYMOUS).await?;
        self.engine.opens.table.lock().invalidate(&key);
        Ok(opens::send_close(&self.engine, &file.handle, stateid, None).await? == Status::Ok
            || opens::send_close(&self.engine, &file.handle, stateid, Some(by)).await.map(|_| false)?)
    }
}
