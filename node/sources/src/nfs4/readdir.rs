//! Reads directories with READDIR: one page with each entry's handle and attributes, or only the names.

use bytes::Bytes;
use forebay_proto::nfs4::{
    Attr, Attributes, Bitmap, Op, Status,
    ops::readdir::{Entry, ReadDirArgs},
};
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{AttributeSource, ObjectInfo, Page, PageEntry, RequestContext},
};

use super::{
    Nfs4Source, attributes,
    engine::Request,
    errors::source_error,
    wire::{self, take},
};
use crate::counters::Kind;

/// Below this not even one entry with all its attributes is sure to fit.
const PAGE_BYTES_MIN: u32 = 2048;

impl Nfs4Source {
    pub(super) async fn read_page(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page, SourceError> {
        let max = self.page_bytes_max().await?;
        let mut wanted = bytes.clamp(PAGE_BYTES_MIN.min(max), max.max(1));
        loop {
            let args = ReadDirArgs {
                cookie,
                verifier: verifier.to_be_bytes(),
                // `dircount` limits only names and cookies, so `max_count` is the effective limit.
                directory_count: wanted,
                max_count: wanted,
                attributes: wire::ENTRY,
            };
            let ops = vec![wire::putfh(&dir.handle), wire::getattr(wire::OBJECT), Op::ReadDir(args)];
            let payload = wanted as usize;
            let request = Request { payload, ..Request::read_only(&self.engine, Kind::ReadDir, by, ops) };
            let mut results = self.engine.call(request).await?;
            take!(results, PutFh).map_err(source_error)?;
            let fattr = take!(results, GetAttr).map_err(source_error)?;
            let directory = self.attributes_of(&fattr).await.map_err(source_error)?;
            let read = match take!(results, ReadDir) {
                Err(Status::TooSmall) if wanted < max => {
                    wanted = wanted.saturating_mul(4).min(max);
                    continue;
                }
                read => read.map_err(source_error)?,
            };
            let mut entries = Vec::with_capacity(read.entries.len());
            for entry in read.entries {
                entries.push(self.entry(entry).await);
            }
            let (verifier, eof) = (u64::from_be_bytes(read.verifier), read.eof);
            return Ok(Page {
                directory,
                verifier,
                entries,
                eof,
                directory_from: AttributeSource::Source,
                fresh: true,
            });
        }
    }

    pub(super) async fn names_in(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        limit: usize,
    ) -> Result<Vec<Bytes>, SourceError> {
        let max_count = self.page_bytes_max().await?;
        // For most other attributes Linux crosses each mount point, which takes a call to `mountd`.
        let attributes = Bitmap::of(&[Attr::RdattrError]);
        let (mut names, mut cookie, mut verifier) = (Vec::new(), 0, [0; 8]);
        while names.len() < limit {
            let args = ReadDirArgs { cookie, verifier, directory_count: max_count, max_count, attributes };
            let ops = vec![wire::putfh(&dir.handle), Op::ReadDir(args)];
            let request = Request::read_only(&self.engine, Kind::ReadDir, by, ops);
            let mut results = self.engine.call(Request { payload: max_count as usize, ..request }).await?;
            take!(results, PutFh).map_err(source_error)?;
            let page = take!(results, ReadDir).map_err(source_error)?;
            names.extend(page.entries.iter().map(|entry| Bytes::copy_from_slice(&entry.name)));
            let Some(last) = page.entries.last().filter(|_| !page.eof) else { break };
            (cookie, verifier) = (last.cookie, page.verifier);
        }
        names.truncate(limit);
        Ok(names)
    }

    async fn page_bytes_max(&self) -> Result<u32, SourceError> {
        Ok(u32::try_from(self.engine.current().await?.reply_room().saturating_sub(1024)).unwrap_or(u32::MAX))
    }

    async fn entry(&self, entry: Entry) -> PageEntry {
        let object = self.entry_object(&entry).await.map_err(source_error);
        PageEntry { cookie: entry.cookie, name: Bytes::copy_from_slice(&entry.name), object }
    }

    async fn entry_object(&self, entry: &Entry) -> Result<ObjectInfo, Status> {
        let attrs = Attributes::from_fattr(&entry.attributes)?;
        if let Some(status) = attrs.rdattr_error.filter(|status| *status != Status::Ok) {
            return Err(status);
        }
        let handle = wire::handle(attrs.filehandle.as_ref().ok_or(Status::ServerFault)?)?;
        let attributes = attributes::convert(&self.engine.identities, &attrs).await?;
        let id = ObjectId { fsid: attributes.fsid, handle };
        Ok(ObjectInfo { id, attributes, access: None, data: None, attributes_from: AttributeSource::Source })
    }
}
