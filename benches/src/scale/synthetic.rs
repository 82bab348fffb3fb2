//! A source that computes any number of files from their indices, a thousand per directory, without storing them.
//!
//! It supports listings, lookups and attributes, but no reads or mutations.

use async_trait::async_trait;
use bytes::Bytes;
use forebay_vfs::{
    AccessMask, FileAttributes, FileKind, ObjectId, SourceError, SourceFsid, SourceHandle, Time,
    remote::{
        Answer, AttributeSource, Change, Changed, Health, LookupResult, LookupTarget, ObjectInfo, Page, PageEntry,
        Query, RemoteSource, RequestContext,
    },
};

/// Files per directory.
pub const FILES: u64 = 1000;
/// Typical filehandle length of the Linux NFS server.
const HANDLE_BYTES: usize = 28;
/// Approximate size of a READDIR entry.
const ENTRY_BYTES: u32 = 256;
/// Lower cookies are reserved for `.` and `..`.
const FIRST_COOKIE: u64 = 3;

type SourceResult<T> = Result<T, SourceError>;

/// The synthetic source.
#[derive(Debug)]
pub struct Synthetic {
    /// Number of directories in the root.
    pub directories: u64,
}

/// An object, by its place in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Object {
    Root,
    Directory(u64),
    File(u64, u64),
}

pub fn directory_name(directory: u64) -> String {
    format!("project-{directory:05}")
}

/// The name of a file in any directory.
pub fn file_name(file: u64) -> String {
    format!("frame-{file:06}.exr")
}

impl Object {
    fn words(self) -> [u64; 2] {
        match self {
            Self::Root => [0, 0],
            Self::Directory(directory) => [directory + 1, 0],
            Self::File(directory, file) => [directory + 1, file + 1],
        }
    }

    fn id(self) -> ObjectId {
        let mut bytes = [7; HANDLE_BYTES];
        let [directory, file] = self.words();
        bytes[..8].copy_from_slice(&directory.to_be_bytes());
        bytes[8..16].copy_from_slice(&file.to_be_bytes());
        let handle = SourceHandle::new(&bytes).expect("28 bytes are fewer than 128");
        ObjectId { fsid: SourceFsid(1), handle }
    }

    fn from_id(id: &ObjectId) -> SourceResult<Self> {
        let word = |at: usize| id.handle.as_bytes().get(at..at + 8).and_then(|bytes| bytes.try_into().ok());
        let word = |at| word(at).map(u64::from_be_bytes).ok_or(SourceError::BadHandle);
        Ok(match (word(0)?, word(8)?) {
            (0, _) => Self::Root,
            (directory, 0) => Self::Directory(directory - 1),
            (directory, file) => Self::File(directory - 1, file - 1),
        })
    }

    fn attributes(self) -> FileAttributes {
        let [directory, file] = self.words();
        let fileid = 2 + directory * (FILES + 1) + file;
        let kind = if matches!(self, Self::File(..)) { FileKind::Regular } else { FileKind::Directory };
        let long_ago = Time { seconds: 1_700_000_000, nanoseconds: 0 };
        FileAttributes {
            fsid: SourceFsid(1),
            fileid,
            mounted_on_fileid: fileid,
            kind,
            mode: 0o755,
            links: 1,
            uid: 1000,
            gid: 1000,
            size: 1 << 20,
            space_used: 1 << 20,
            device: (0, 0),
            accessed: long_ago,
            modified: long_ago,
            changed: long_ago,
            created: None,
            change: fileid,
        }
    }

    fn info(self) -> ObjectInfo {
        let access = Some(AccessMask { read: true, write: true, execute: true });
        ObjectInfo {
            id: self.id(),
            attributes: self.attributes(),
            access,
            data: None,
            attributes_from: AttributeSource::Source,
        }
    }
}

impl Synthetic {
    fn child(&self, directory: Object, name: &[u8]) -> SourceResult<Object> {
        let digits = |text: &str| text.chars().filter(char::is_ascii_digit).collect::<String>().parse::<u64>();
        let number = std::str::from_utf8(name).ok().and_then(|name| digits(name).ok());
        let found = match (directory, number) {
            (Object::Root, Some(number)) if number < self.directories => Object::Directory(number),
            (Object::Directory(directory), Some(number)) if number < FILES => Object::File(directory, number),
            _ => return Err(SourceError::Errno(libc::ENOENT)),
        };
        Ok(found)
    }

    fn lookup_target(&self, target: &LookupTarget) -> SourceResult<LookupResult> {
        let (directory, object) = match target {
            LookupTarget::Object(id) => (None, Object::from_id(id)?),
            LookupTarget::Name(id, name) => {
                let directory = Object::from_id(id)?;
                (Some(directory.attributes()), self.child(directory, name)?)
            }
        };
        Ok(LookupResult { directory, directory_from: AttributeSource::Source, object: Ok(object.info()) })
    }
}

const READ_ONLY: SourceError = SourceError::Errno(libc::EROFS);

impl Synthetic {
    fn page(&self, dir: &ObjectId, cookie: u64, bytes: u32) -> SourceResult<Page> {
        let dir = Object::from_id(dir)?;
        let count = if dir == Object::Root { self.directories } else { FILES };
        let from = cookie.saturating_sub(FIRST_COOKIE - 1);
        let to = count.min(from + u64::from(bytes / ENTRY_BYTES).max(1));
        let entry = |number: u64| {
            let (name, object) = match dir {
                Object::Directory(directory) => (file_name(number), Object::File(directory, number)),
                _ => (directory_name(number), Object::Directory(number)),
            };
            PageEntry { cookie: number + FIRST_COOKIE, name: Bytes::from(name), object: Ok(object.info()) }
        };
        Ok(Page {
            directory: dir.attributes(),
            verifier: 1,
            entries: (from..to).map(entry).collect(),
            eof: to == count,
            directory_from: AttributeSource::Source,
            fresh: true,
        })
    }
}

#[async_trait]
impl RemoteSource for Synthetic {
    fn health(&self) -> Health {
        Health::Up
    }

    async fn query(&self, _: &RequestContext, query: &Query) -> SourceResult<Answer> {
        match query {
            Query::Root | Query::Parent(_) => Ok(Answer::Object(Object::Root.info())),
            Query::Lookup(target, _) => self.lookup_target(target).map(Answer::Lookup),
            Query::LookupMany(targets, _) => {
                Ok(Answer::Lookups(targets.iter().map(|it| self.lookup_target(it)).collect()))
            }
            Query::ReadDirectory { dir, cookie, bytes, .. } => self.page(dir, *cookie, *bytes).map(Answer::Page),
            _ => Err(SourceError::UNSUPPORTED),
        }
    }

    async fn mutate(&self, _: &RequestContext, _: Change<'_>) -> SourceResult<Changed> {
        Err(READ_ONLY)
    }
}

/// Returns the credentials for all requests, those of root.
pub use forebay_fixtures::superuser as user;
