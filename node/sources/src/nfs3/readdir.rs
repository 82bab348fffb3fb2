//! Reads one directory page with READDIRPLUS, or with READDIR and LOOKUPs if the server lacks it.
//!
//! A page with only `.` and `..` is skipped. The directory attributes that are returned predate the listing.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use forebay_proto::{
    limits::IO_MAX,
    nfs3::{
        EntryPlus, Failed, Fattr, Outcome, ReadDir, ReadDirArgs, ReadDirPlus, ReadDirPlusArgs, ReadDirPlusOk, Status,
    },
};
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{AttributeSource, LookupOptions, LookupTarget, ObjectInfo, Page, PageEntry, Purpose, RequestContext},
};

use super::{Nfs3Source, attributes, engine::Request, errors::source_error, lookup, pre_op_attributes::same_version};
use crate::counters::Kind;

/// Below this not even one entry with all its attributes is sure to fit.
const PAGE_BYTES_MIN: u32 = 2048;

/// The most entries without attributes that a speculative listing looks up. A few are normal, such as mount points.
const SPECULATIVE_LOOKUPS_MAX: usize = 8;

/// Where to read on.
#[derive(Clone, Copy, Debug)]
struct Position {
    cookie: u64,
    verifier: u64,
    bytes: u32,
}

impl Nfs3Source {
    pub(super) async fn read_page(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        verifier: u64,
        bytes: u32,
    ) -> Result<Page, SourceError> {
        let mut at = Position { cookie, verifier, bytes: bytes.clamp(PAGE_BYTES_MIN, IO_MAX) };
        let mut first: Option<Fattr> = None;
        loop {
            let cached = self.engine.attr_cache.get(&dir.handle);
            let before = match first.or(cached) {
                Some(before) => before,
                None => self.getattr(by, &dir.handle).await?,
            };
            let ok = match self.entries(by, dir, at).await? {
                Ok(ok) => ok,
                Err(Failed { status: Status::TooSmall, .. }) if at.bytes < IO_MAX => {
                    at.bytes = at.bytes.saturating_mul(4).min(IO_MAX);
                    continue;
                }
                Err(failed) => return Err(source_error(failed.status)),
            };
            if let Some(after) = &ok.directory {
                self.engine.attr_cache.insert(&dir.handle, after);
            }
            // Cached attributes may be old, so they are returned only if this reply confirms them.
            let unchanged = ok.directory.is_some_and(|after| same_version(&after, &before));
            if !unchanged && first.is_none() && cached.is_some() {
                first = Some(match ok.directory {
                    Some(after) => after,
                    None => self.getattr(by, &dir.handle).await?,
                });
                continue;
            }
            let last = ok.entries.0.last().map(|entry| entry.cookie);
            let verifier = u64::from_be_bytes(ok.verifier);
            let entries = self.convert_entries(by, dir, ok.entries.0).await?;
            if entries.is_empty() && !ok.eof {
                // The page has no real entry, so the caller would have no cookie to resume from.
                let next = last.filter(|next| *next != at.cookie).ok_or(SourceError::Errno(libc::EIO))?;
                (at.cookie, at.verifier, first) = (next, verifier, Some(before));
                continue;
            }
            let directory = attributes::object(&before);
            return Ok(Page {
                directory,
                verifier,
                entries,
                eof: ok.eof,
                directory_from: AttributeSource::Source,
                fresh: true,
            });
        }
    }

    async fn entries(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        at: Position,
    ) -> Result<Outcome<ReadDirPlusOk, Option<Fattr>>, SourceError> {
        let payload = at.bytes as usize;
        let request = Request { payload, ..Request::new(&self.engine, Kind::ReadDir, by) };
        let (directory, cookie) = (lookup::filehandle(&dir.handle)?, at.cookie);
        let verifier = at.verifier.to_be_bytes();
        if !self.engine.no_plus.load(Ordering::Relaxed) {
            let arguments = ReadDirPlusArgs {
                directory: directory.clone(),
                cookie,
                verifier,
                // `dircount` limits only names and cookies, so `max_count` is the effective limit.
                directory_count: at.bytes,
                max_count: at.bytes,
            };
            match self.engine.call::<ReadDirPlus>(&request, &arguments).await {
                Ok(response) if !matches!(&response.reply, Err(failed) if failed.status == Status::NotSupp) => {
                    return Ok(response.reply);
                }
                Ok(_) | Err(SourceError::UNSUPPORTED) => self.engine.no_plus.store(true, Ordering::Relaxed),
                Err(error) => return Err(error),
            }
        }
        let arguments = ReadDirArgs { directory, cookie, verifier, count: at.bytes.min(64 << 10) };
        let response = self.engine.call::<ReadDir>(&request, &arguments).await?;
        let bare = |entry: forebay_proto::nfs3::Entry| EntryPlus {
            fileid: entry.fileid,
            name: entry.name,
            cookie: entry.cookie,
            attributes: None,
            file: None,
        };
        Ok(response.reply.map(|ok| ReadDirPlusOk {
            directory: ok.directory,
            verifier: ok.verifier,
            entries: forebay_proto::nfs3::Chain(ok.entries.0.into_iter().map(bare).collect()),
            eof: ok.eof,
        }))
    }

    /// Converts entries. Those without a handle or attributes are looked up in one batch.
    async fn convert_entries(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        entries: Vec<EntryPlus>,
    ) -> Result<Vec<PageEntry>, SourceError> {
        let named: Vec<_> = entries.into_iter().filter(|entry| !matches!(&entry.name[..], b"." | b"..")).collect();
        let mut missing = Vec::new();
        let mut page = Vec::with_capacity(named.len());
        for entry in named {
            let name = Bytes::copy_from_slice(&entry.name);
            let object = match (&entry.file, &entry.attributes) {
                (Some(file), Some(attributes)) => lookup::handle(file).map(|handle| {
                    let attributes = self.record_attributes(&handle, attributes);
                    ObjectInfo {
                        id: ObjectId { fsid: attributes.fsid, handle },
                        attributes,
                        access: None,
                        data: None,
                        attributes_from: AttributeSource::Source,
                    }
                }),
                _ => {
                    missing.push((page.len(), LookupTarget::Name(*dir, name.clone())));
                    Err(SourceError::Unavailable)
                }
            };
            page.push(PageEntry { cookie: entry.cookie, name, object });
        }
        if missing.is_empty() {
            return Ok(page);
        }
        // A prefetch is not worth a call for each entry.
        if by.purpose == Purpose::Ahead && missing.len() > SPECULATIVE_LOOKUPS_MAX {
            return Err(SourceError::Unavailable);
        }
        let (indices, targets): (Vec<_>, Vec<_>) = missing.into_iter().unzip();
        let results = self.lookup_targets(by, &targets, LookupOptions::default()).await?;
        for (index, result) in indices.into_iter().zip(results) {
            page[index].object = result.and_then(|result| result.object);
        }
        // Drop entries that were removed since the listing.
        page.retain(|entry| entry.object != Err(SourceError::Errno(libc::ENOENT)));
        Ok(page)
    }
}
