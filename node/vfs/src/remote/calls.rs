//! A method for each request to a source, which returns that request's kind of result.

use bytes::Bytes;

use super::{
    Answer, Change, Changed, Committed, CreateResult, DataRead, DirectoryChange, LookupOptions, LookupResult,
    LookupTarget, ObjectInfo, Page, Query, RemoteSource, RequestContext, WccData, Written,
    relink::{Entry, Known, Relink, Relinked},
};
use crate::{
    FileAttributes, NewObject, ObjectId, SeekWhat, SetAttributes, SourceError, SpaceAttributes, XattrSet, acl::Acl,
    referral::Referral,
};

type Result<T> = std::result::Result<T, SourceError>;

/// Declares each method as the request that it sends and the variant that it expects.
macro_rules! calls {
    ($send:ident: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty = $request:expr => $variant:path;)*) => {$(
        fn $name(&self, ctx: &RequestContext, $($argument: $type),*) -> impl Future<Output = Result<$result>> + Send {
            async move {
                match self.$send(ctx, $request).await? {
                    $variant(result) => Ok(result),
                    _ => Err(SourceError::Errno(libc::EIO)),
                }
            }
        }
    )*};
}

/// [`Query`] and [`Change`] describe the requests.
pub trait SourceCalls: RemoteSource {
    calls! { query:
        root() -> ObjectInfo = &Query::Root => Answer::Object;
        lookup_attributes(target: &LookupTarget, want: LookupOptions) -> LookupResult =
            &Query::Lookup(target.clone(), want) => Answer::Lookup;
        lookup_attributes_many(targets: &[LookupTarget], want: LookupOptions) -> Vec<Result<LookupResult>> =
            &Query::LookupMany(targets.to_vec(), want) => Answer::Lookups;
        parent(dir: &ObjectId) -> ObjectInfo = &Query::Parent(*dir) => Answer::Object;
        read(file: &ObjectId, offset: u64, count: u32) -> DataRead =
            &Query::Read { file: *file, offset, count, is_fetch: false } => Answer::Read;
        fetch(file: &ObjectId, offset: u64, count: u32) -> DataRead =
            &Query::Read { file: *file, offset, count, is_fetch: true } => Answer::Read;
        open_to_write(file: &ObjectId) -> () = &Query::OpenToWrite(*file) => Answer::Done;
        read_link(link: &ObjectId) -> Bytes = &Query::ReadLink(*link) => Answer::Bytes;
        read_directory(dir: &ObjectId, cookie: u64, verifier: u64, bytes: u32) -> Page =
            &Query::ReadDirectory { dir: *dir, cookie, verifier, bytes } => Answer::Page;
        list_names(dir: &ObjectId, limit: usize) -> Vec<Bytes> = &Query::ListNames(*dir, limit) => Answer::Names;
        space(object: &ObjectId) -> SpaceAttributes = &Query::Space(*object) => Answer::Space;
        seek(file: &ObjectId, offset: u64, what: SeekWhat) -> Option<u64> =
            &Query::Seek(*file, offset, what) => Answer::Offset;
        acl(object: &ObjectId) -> Acl = &Query::Acl(*object) => Answer::Acl;
        referral(dir: &ObjectId, name: &[u8]) -> Referral =
            &Query::Referral(*dir, Bytes::copy_from_slice(name)) => Answer::Referral;
        xattr_get(file: &ObjectId, name: &[u8]) -> Bytes =
            &Query::Xattr(*file, Bytes::copy_from_slice(name)) => Answer::Bytes;
        xattr_list(file: &ObjectId) -> Vec<Bytes> = &Query::XattrNames(*file) => Answer::Names;
    }

    calls! { mutate:
        write(file: &ObjectId, offset: u64, data: Bytes, stable: bool) -> Written =
            Change::Write { file, offset, data, stable } => Changed::Written;
        commit(file: &ObjectId) -> Committed = Change::Commit(file) => Changed::Committed;
        set_attributes(file: &ObjectId, set: &SetAttributes) -> WccData =
            Change::SetAttributes(file, set) => Changed::Attributes;
        create(dir: &ObjectId, name: &[u8], exclusive: bool, set: &SetAttributes) -> CreateResult =
            Change::Create { at: (dir, name), exclusive, set } => Changed::Created;
        make(dir: &ObjectId, name: &[u8], object: &NewObject, set: &SetAttributes) -> CreateResult =
            Change::Make { at: (dir, name), object, set } => Changed::Created;
        relink(how: Relink<'_>, watched: Option<&ObjectId>) -> Relinked =
            Change::Relink { how, watched } => Changed::Relinked;
        allocate(file: &ObjectId, offset: u64, length: u64, punch: bool) -> WccData =
            Change::Allocate { file, offset, length, punch } => Changed::Attributes;
        set_acl(object: &ObjectId, acl: &Acl) -> WccData = Change::SetAcl(object, acl) => Changed::Attributes;
        clone_range(from: (&ObjectId, u64), to: (&ObjectId, u64), length: u64) -> WccData =
            Change::Clone { from, to, length } => Changed::Attributes;
        copy(from: (&ObjectId, &FileAttributes, u64), to: (&ObjectId, u64), length: u64) -> Written =
            Change::Copy { from, to, length } => Changed::Written;
        xattr_set(file: &ObjectId, name: &[u8], value: &Bytes, how: XattrSet) -> WccData =
            Change::SetXattr { file, name, value, how } => Changed::Attributes;
        xattr_remove(file: &ObjectId, name: &[u8]) -> WccData = Change::RemoveXattr(file, name) => Changed::Attributes;
    }

    fn link(
        &self,
        ctx: &RequestContext,
        file: &ObjectId,
        dir: &ObjectId,
        name: &[u8],
    ) -> impl Future<Output = Result<DirectoryChange>> + Send {
        async move { Ok(self.relink(ctx, Relink::Link { file, to: (dir, name) }, None).await?.directories.1) }
    }

    fn remove(
        &self,
        ctx: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
    ) -> impl Future<Output = Result<DirectoryChange>> + Send {
        async move {
            Ok(self.relink(ctx, Relink::Remove { from: (dir, name), known: Known::Nothing }, None).await?.directories.0)
        }
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: Entry<'_>,
        to: Entry<'_>,
    ) -> impl Future<Output = Result<(DirectoryChange, DirectoryChange)>> + Send {
        async move { Ok(self.relink(ctx, Relink::Rename { from, to, known: [Known::Nothing; 2] }, None).await?.directories) }
    }
}

impl<T: RemoteSource + ?Sized> SourceCalls for T {}
