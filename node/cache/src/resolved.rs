//! A page of a listing together with its objects' records, while a client is told of it.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use forebay_vfs::{
    FileAttributes, SourceError,
    remote::{Page, PageEntry},
};
use parking_lot::Mutex;

use super::{
    CachedFile,
    key::Key,
    page::{HIDDEN, KeptEntry, KeptPage, PagePart},
};

/// What came with an entry: its object's record, and what was said of it.
type NotedObject = Result<(Arc<CachedFile>, FileAttributes), SourceError>;

/// A page from some place on, with its objects.
#[derive(Debug)]
pub struct ResolvedPage {
    pub page: Arc<KeptPage>,
    from: usize,
    objects: Vec<Result<Arc<CachedFile>, SourceError>>,
    /// What the source said of them with this page, if it has just come.
    told: Vec<Option<FileAttributes>>,
}

/// An entry of a resolved page.
#[derive(Clone, Debug)]
pub struct ResolvedEntry<'a> {
    /// Its place in the page.
    pub place: usize,
    pub cookie: u64,
    pub name: Bytes,
    pub object: Result<&'a Arc<CachedFile>, SourceError>,
    /// What the source has just said of it.
    pub told: Option<&'a FileAttributes>,
}

impl ResolvedEntry<'_> {
    /// What its object was like when that was told last.
    pub fn attributes(&self, object: &CachedFile) -> FileAttributes {
        self.told.cloned().unwrap_or_else(|| object.state().attributes.clone())
    }
}

impl KeptPage {
    /// A page that was asked for at `asked`, without names that are not for clients. `note` makes an entry's object
    /// known.
    pub fn resolve(page: Page, asked: Instant, mut note: impl FnMut(&PageEntry) -> NotedObject) -> ResolvedPage {
        let last = page.entries.last().map_or(0, |entry| entry.cookie);
        let visible: Vec<_> = page.entries.iter().filter(|entry| !entry.name.starts_with(HIDDEN)).collect();
        // Names of their own: those that came are parts of a reply that would be kept for them.
        let mut names = BytesMut::with_capacity(visible.iter().map(|entry| entry.name.len()).sum());
        let (mut entries, mut failed) = (Vec::with_capacity(visible.len()), Vec::new());
        let (mut objects, mut told) = (Vec::with_capacity(visible.len()), Vec::with_capacity(visible.len()));
        for (place, entry) in visible.into_iter().enumerate() {
            names.extend_from_slice(&entry.name);
            let (object, attributes) = match note(entry) {
                Ok((file, attributes)) => (Ok(file), Some(attributes)),
                Err(error) => {
                    failed.push((place, error));
                    (Err(error), None)
                }
            };
            let key = object.as_ref().map_or(Key::NONE, |file| file.key().into());
            let name_end = u32::try_from(names.len()).expect("a page has a few megabytes at most");
            entries.push(KeptEntry { cookie: entry.cookie, key, name_end });
            objects.push(object);
            told.push(attributes);
        }
        let (entries, names) = (entries.into_boxed_slice(), names.freeze());
        let (eof, verifier) = (page.eof, page.verifier);
        let page = Self {
            asked,
            entries,
            names,
            failed,
            eof,
            verifier,
            last,
            quiet: Mutex::default(),
            listing: OnceLock::new(),
        };
        ResolvedPage { page: Arc::new(page), from: 0, objects, told }
    }
}

impl PagePart {
    /// Its first `most` entries with their objects, as `find` finds them: `None` if it does not find one.
    pub fn resolve(
        self,
        most: usize,
        mut find: impl FnMut(Result<u128, SourceError>) -> Option<Result<Arc<CachedFile>, SourceError>>,
    ) -> Option<ResolvedPage> {
        let places = (self.from..self.page.len()).take(most);
        let mut objects = Vec::with_capacity(places.len());
        for place in places {
            objects.push(find(self.page.key(place))?);
        }
        Some(ResolvedPage { page: self.page, from: self.from, objects, told: Vec::new() })
    }
}

impl ResolvedPage {
    /// The page from one of its places on, to be kept.
    pub fn kept(&self, from: usize) -> PagePart {
        PagePart { page: self.page.clone(), from }
    }

    /// The places of its entries.
    pub fn places(&self) -> Range<usize> {
        self.from..self.from + self.objects.len()
    }

    /// Where in the page those entries begin that are left out here.
    pub fn rest(&self) -> Option<usize> {
        let end = self.places().end;
        (end < self.page.len()).then_some(end)
    }

    /// Whether it begins where the source's page did.
    pub fn is_whole(&self) -> bool {
        self.from == 0
    }

    /// Entries that are left.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// None is left.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Its objects, as far as they could be told.
    pub fn files(&self) -> impl Iterator<Item = (usize, &Arc<CachedFile>)> {
        let files = (self.from..).zip(&self.objects);
        files.filter_map(|(place, object)| Some((place, object.as_ref().ok()?)))
    }

    /// What is left of it.
    pub fn entries(&self) -> impl Iterator<Item = ResolvedEntry<'_>> {
        (0..self.objects.len()).map(|at| {
            let (place, page) = (self.from + at, &self.page);
            let KeptEntry { cookie, name_end, .. } = page.entries[place];
            ResolvedEntry {
                place,
                cookie,
                name: page.names.slice(page.name_start(place)..name_end as usize),
                object: self.objects[at].as_ref().map_err(|error| *error),
                told: self.told.get(at).and_then(Option::as_ref),
            }
        })
    }
}
