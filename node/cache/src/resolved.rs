//! A directory page with the cache entries of its objects, held while a READDIR is served.

use std::{
    hash::Hash as _,
    ops::Range,
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use forebay_vfs::{
    FileAttributes, FileKind, SourceError,
    remote::{Page, PageEntry},
};
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::{
    CachedFile,
    dir_page::{CachedDirEntry, CachedDirPage, PagePart, SILLY_RENAME_PREFIX},
    key::Key,
    listed_names::is_plain,
};

/// The cache entry of a listed object, and its attributes in the reply.
type CachedObject = Result<(Arc<CachedFile>, FileAttributes), SourceError>;

/// A page from index `from` onwards, with its objects.
#[derive(Debug)]
pub struct ResolvedPage {
    pub page: Arc<CachedDirPage>,
    from: usize,
    objects: Vec<Result<Arc<CachedFile>, SourceError>>,
    /// The attributes in the reply, if the page has just been fetched.
    reply_attributes: Vec<Option<FileAttributes>>,
}

/// An entry of a resolved page.
#[derive(Clone, Debug)]
pub struct ResolvedEntry<'a> {
    /// The index in the page.
    pub index: usize,
    pub cookie: u64,
    pub name: Bytes,
    pub object: Result<&'a Arc<CachedFile>, SourceError>,
    /// The attributes in the reply, if the page has just been fetched.
    pub reply_attributes: Option<&'a FileAttributes>,
}

impl ResolvedEntry<'_> {
    /// The attributes that came with the page, or else the cached ones.
    pub fn attributes(&self, object: &CachedFile) -> FileAttributes {
        self.reply_attributes.cloned().unwrap_or_else(|| object.state().attributes.clone())
    }
}

impl CachedDirPage {
    /// Builds a page from the reply to a request sent at `requested_at`, without silly-rename entries. `cache_entry`
    /// caches the object of an entry.
    pub fn resolve(
        dir: &CachedFile,
        page: Page,
        requested_at: Instant,
        mut cache_entry: impl FnMut(&PageEntry) -> CachedObject,
    ) -> ResolvedPage {
        let last = page.entries.last().map_or(0, |entry| entry.cookie);
        let visible: Vec<_> =
            page.entries.iter().filter(|entry| !entry.name.starts_with(SILLY_RENAME_PREFIX)).collect();
        // The names are copied, because slices would keep the whole reply in memory.
        let mut names = BytesMut::with_capacity(visible.iter().map(|entry| entry.name.len()).sum());
        let (mut entries, mut failed) = (Vec::with_capacity(visible.len()), Vec::new());
        let (mut objects, mut reply_attributes) =
            (Vec::with_capacity(visible.len()), Vec::with_capacity(visible.len()));
        let mut subdirectories = Vec::new();
        for (index, entry) in visible.into_iter().enumerate() {
            names.extend_from_slice(&entry.name);
            let (object, attributes) = match cache_entry(entry) {
                Ok((file, attributes)) => (Ok(file), Some(attributes)),
                Err(error) => {
                    failed.push((index, error));
                    (Err(error), None)
                }
            };
            let key = object.as_ref().map_or(Key::NONE, |file| file.key().into());
            let name_end = u32::try_from(names.len()).expect("a page has a few megabytes at most");
            entries.push(CachedDirEntry { cookie: entry.cookie, key, name_end });
            // Snapshot directories have names that are not plain, or are other file systems.
            let is_in_tree = |file: &Arc<CachedFile>| file.kind() == FileKind::Directory && file.fsid() == dir.fsid();
            subdirectories.extend((object.as_ref().is_ok_and(is_in_tree) && is_plain(&entry.name)).then_some(key));
            objects.push(object);
            reply_attributes.push(attributes);
        }
        let (entries, names) = (entries.into_boxed_slice(), names.freeze());
        let (eof, verifier) = (page.eof, page.verifier);
        let mut content = Xxh3::new();
        (&entries, &names, eof, last).hash(&mut content);
        let page = Self {
            dir: dir.key().into(),
            content: content.digest(),
            subdirectories: subdirectories.into(),
            requested_at,
            entries,
            names,
            failed,
            eof,
            verifier,
            last,
            validated: Mutex::default(),
            listing: OnceLock::new(),
        };
        ResolvedPage { page: Arc::new(page), from: 0, objects, reply_attributes }
    }
}

impl PagePart {
    /// Resolves the first `limit` entries with `find`. Returns `None` if `find` does so for any of them.
    pub fn resolve(
        self,
        limit: usize,
        mut find: impl FnMut(Result<u128, SourceError>) -> Option<Result<Arc<CachedFile>, SourceError>>,
    ) -> Option<ResolvedPage> {
        let indices = (self.from..self.page.len()).take(limit);
        let mut objects = Vec::with_capacity(indices.len());
        for index in indices {
            objects.push(find(self.page.key(index))?);
        }
        Some(ResolvedPage { page: self.page, from: self.from, objects, reply_attributes: Vec::new() })
    }
}

impl ResolvedPage {
    /// The page from index `from` onwards, in the form that is cached.
    pub(crate) fn part_from(&self, from: usize) -> PagePart {
        PagePart { page: self.page.clone(), from }
    }

    /// The indices of the resolved entries.
    pub fn indices(&self) -> Range<usize> {
        self.from..self.from + self.objects.len()
    }

    /// The index of the first entry after the resolved ones, if there is one.
    pub fn rest(&self) -> Option<usize> {
        let end = self.indices().end;
        (end < self.page.len()).then_some(end)
    }

    /// Whether the resolved entries begin at the start of the page.
    pub(crate) fn starts_at_first(&self) -> bool {
        self.from == 0
    }

    /// The number of resolved entries.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The objects with their indices, without the entries that have an error.
    pub fn files(&self) -> impl Iterator<Item = (usize, &Arc<CachedFile>)> {
        let files = (self.from..).zip(&self.objects);
        files.filter_map(|(index, object)| Some((index, object.as_ref().ok()?)))
    }

    /// Brings the objects' filehandles into the processor's cache. Here the misses overlap, which they cannot do in a loop
    /// that takes locks.
    pub(crate) fn load_handles(&self) {
        let bytes = self.files().filter_map(|(_, file)| file.handle_bytes().first());
        std::hint::black_box(bytes.fold(0, |all, byte| all | byte));
    }

    pub fn entries(&self) -> impl Iterator<Item = ResolvedEntry<'_>> {
        (0..self.objects.len()).map(
            #[inline(always)]
            |at| {
                let (index, page) = (self.from + at, &self.page);
                let CachedDirEntry { cookie, name_end, .. } = page.entries[index];
                ResolvedEntry {
                    index,
                    cookie,
                    name: page.names.slice(page.name_start(index)..name_end as usize),
                    object: self.objects[at].as_ref().map_err(|error| *error),
                    reply_attributes: self.reply_attributes.get(at).and_then(Option::as_ref),
                }
            },
        )
    }
}
