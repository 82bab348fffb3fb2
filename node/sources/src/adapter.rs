//! The part of [`RemoteSource`](forebay_vfs::remote::RemoteSource) that NFSv3 and NFSv4 have in common.
//!
//! Read-only calls have a deadline, except for `fetch`. Mutations have none.

use std::pin::{Pin, pin};

use forebay_vfs::{
    ObjectId, SourceError,
    remote::{DataRead, LookupOptions, LookupResult, RequestContext},
};

use crate::rpc::{
    export_share::ExportShare,
    flow::{Flow, Transfer},
};

/// Runs a READ under flow control. Its deadline begins when it is sent.
pub(crate) async fn read(
    (flow, share): (&Flow, &ExportShare),
    by: &RequestContext,
    (file, offset, count): (&ObjectId, u64, u32),
    request: Pin<&mut impl Future<Output = Result<DataRead, SourceError>>>,
) -> Result<DataRead, SourceError> {
    let transfer = Transfer {
        file: Some(*file),
        export: share.among_siblings(),
        offset,
        bytes: count.into(),
        purpose: by.purpose,
    };
    flow.read(transfer, request, |read| read.data.bytes.len() as u64).await
}

/// Runs a lookup of `count` objects. Their data is piggybacked only if the flow has room.
pub(crate) async fn lookup<T, F: Future<Output = Result<T, SourceError>>>(
    flow: &Flow,
    (by, count, want): (&RequestContext, usize, LookupOptions),
    request: impl FnOnce(LookupOptions) -> F,
    delivered: impl FnOnce(&T) -> u64,
) -> Result<T, SourceError> {
    let share = (want.read > 0).then(|| flow.try_piggyback(count as u64 * u64::from(want.read), by.purpose)).flatten();
    let request = pin!(request(LookupOptions { read: if share.is_some() { want.read } else { 0 }, ..want }));
    match share {
        Some(share) => share.run(request, delivered).await,
        None => request.await,
    }
}

pub(crate) fn piggybacked_bytes(result: &LookupResult) -> u64 {
    let data = result.object.as_ref().ok().and_then(|object| object.data.as_ref());
    data.map_or(0, |data| data.bytes.len() as u64)
}

pub(crate) fn all_piggybacked_bytes(results: &[Result<LookupResult, SourceError>]) -> u64 {
    results.iter().flatten().map(piggybacked_bytes).sum()
}

/// Implements the trait by forwarding to the source's own methods. The body holds the version-specific methods.
macro_rules! remote_source {
    ($source:ty { $($own:tt)* }) => {
        const _: () = {
            use bytes::Bytes;
            use forebay_vfs::{
                NewObject, ObjectId, SetAttributes, SourceError, SpaceAttributes,
                acl::Acl,
                remote::{
                    Committed, CreateResult, DataRead, DirectoryChange, LookupOptions, LookupResult, LookupTarget,
                    ObjectInfo, Page, RemoteSource, RequestContext, WccData, Written,
                },
            };

            impl $source {
                /// The object that a name resolves to before a mutation, which reports any error but an outage itself.
                pub(super) async fn resolve_name(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    name: &[u8],
                ) -> Result<Option<ObjectId>, SourceError> {
                    let target = LookupTarget::Name(*dir, Bytes::copy_from_slice(name));
                    match self.lookup_target(by, &target, LookupOptions::default()).await.and_then(|result| result.object) {
                        Ok(object) => Ok(Some(object.id)),
                        Err(SourceError::Unavailable) => Err(SourceError::Unavailable),
                        Err(_) => Ok(None),
                    }
                }
            }

            #[async_trait::async_trait]
            impl RemoteSource for $source {
                $($own)*

                async fn answers(&self, insists: bool) -> Option<bool> {
                    if self.engine.is_down() {
                        return Some(false);
                    }
                    crate::rpc::path::answers(&self.engine.links(), insists, |link| self.engine.probe(link, std::time::Duration::ZERO)).await
                }

                fn load(&self) -> forebay_vfs::remote::SourceLoad {
                    self.engine.flow.load()
                }

                async fn root(&self, by: &RequestContext) -> Result<ObjectInfo, SourceError> {
                    self.engine.with_deadline(self.root_object(by)).await
                }

                async fn lookup_attributes(
                    &self,
                    by: &RequestContext,
                    target: &LookupTarget,
                    want: LookupOptions,
                ) -> Result<LookupResult, SourceError> {
                    let lookup = |want| self.engine.with_deadline(self.lookup_target(by, target, want));
                    crate::adapter::lookup(&self.engine.flow, (by, 1, want), lookup, crate::adapter::piggybacked_bytes).await
                }

                async fn lookup_attributes_many(
                    &self,
                    by: &RequestContext,
                    targets: &[LookupTarget],
                    want: LookupOptions,
                ) -> Result<Vec<Result<LookupResult, SourceError>>, SourceError> {
                    let lookup = |want| self.engine.with_deadline(self.lookup_targets(by, targets, want));
                    let delivered = |results: &Vec<_>| crate::adapter::all_piggybacked_bytes(results);
                    crate::adapter::lookup(&self.engine.flow, (by, targets.len(), want), lookup, delivered).await
                }

                async fn parent(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo, SourceError> {
                    self.engine.with_deadline(self.parent_of(by, dir)).await
                }

                async fn read(
                    &self,
                    by: &RequestContext,
                    file: &ObjectId,
                    offset: u64,
                    count: u32,
                ) -> Result<DataRead, SourceError> {
                    let read = std::pin::pin!(self.engine.with_deadline(self.read_data(by, file, offset, count)));
                    crate::adapter::read((&self.engine.flow, &self.engine.share), by, (file, offset, count), read).await
                }

                async fn fetch(
                    &self,
                    by: &RequestContext,
                    file: &ObjectId,
                    offset: u64,
                    count: u32,
                ) -> Result<DataRead, SourceError> {
                    let read = std::pin::pin!(self.engine.with_watchdog(self.read_data(by, file, offset, count)));
                    crate::adapter::read((&self.engine.flow, &self.engine.share), by, (file, offset, count), read).await
                }

                async fn write(
                    &self,
                    by: &RequestContext,
                    file: &ObjectId,
                    offset: u64,
                    data: Bytes,
                    stable: bool,
                ) -> Result<Written, SourceError> {
                    self.write_data(by, file, offset, data, stable).await
                }

                async fn commit(&self, by: &RequestContext, file: &ObjectId) -> Result<Committed, SourceError> {
                    self.commit_data(by, file).await
                }

                async fn set_attributes(
                    &self,
                    by: &RequestContext,
                    file: &ObjectId,
                    set: &SetAttributes,
                ) -> Result<WccData, SourceError> {
                    self.set_attributes_of(by, file, set).await
                }

                async fn create(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    name: &[u8],
                    exclusive: bool,
                    set: &SetAttributes,
                ) -> Result<CreateResult, SourceError> {
                    self.create_file(by, dir, name, exclusive, set).await
                }

                async fn make(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    name: &[u8],
                    object: &NewObject,
                    set: &SetAttributes,
                ) -> Result<CreateResult, SourceError> {
                    self.make_object(by, dir, name, object, set).await
                }

                async fn link(
                    &self,
                    by: &RequestContext,
                    file: &ObjectId,
                    dir: &ObjectId,
                    name: &[u8],
                ) -> Result<DirectoryChange, SourceError> {
                    self.link_name(by, file, dir, name).await
                }

                async fn remove(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    name: &[u8],
                ) -> Result<DirectoryChange, SourceError> {
                    let existed = self.resolve_name(by, dir, name).await?.is_some();
                    self.remove_name(by, dir, name, existed).await
                }

                async fn remove_existing(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    name: &[u8],
                ) -> Result<DirectoryChange, SourceError> {
                    self.remove_name(by, dir, name, true).await
                }

                async fn rename(
                    &self,
                    by: &RequestContext,
                    from: (&ObjectId, &[u8]),
                    to: (&ObjectId, &[u8]),
                ) -> Result<(DirectoryChange, DirectoryChange), SourceError> {
                    let object = self.resolve_name(by, from.0, from.1).await?;
                    self.rename_name(by, object.as_ref(), from, to).await
                }

                async fn rename_existing(
                    &self,
                    by: &RequestContext,
                    object: &ObjectId,
                    from: (&ObjectId, &[u8]),
                    to: (&ObjectId, &[u8]),
                ) -> Result<(DirectoryChange, DirectoryChange), SourceError> {
                    self.rename_name(by, Some(object), from, to).await
                }

                async fn read_link(&self, by: &RequestContext, link: &ObjectId) -> Result<Bytes, SourceError> {
                    self.engine.with_deadline(self.link_target(by, link)).await
                }

                async fn read_directory(
                    &self,
                    by: &RequestContext,
                    dir: &ObjectId,
                    cookie: u64,
                    verifier: u64,
                    bytes: u32,
                ) -> Result<Page, SourceError> {
                    self.engine.with_deadline(self.read_page(by, dir, cookie, verifier, bytes)).await
                }

                async fn space(&self, by: &RequestContext, object: &ObjectId) -> Result<SpaceAttributes, SourceError> {
                    self.engine.with_deadline(self.space_of(by, object)).await
                }

                async fn acl(&self, by: &RequestContext, object: &ObjectId) -> Result<Acl, SourceError> {
                    self.engine.with_deadline(self.acl_of(by, object)).await
                }

                async fn set_acl(
                    &self,
                    by: &RequestContext,
                    object: &ObjectId,
                    acl: &Acl,
                ) -> Result<WccData, SourceError> {
                    self.set_acl_of(by, object, acl).await
                }

                async fn close(&self) {
                    self.shutdown().await;
                }
            }
        };
    };
}

pub(crate) use remote_source;
