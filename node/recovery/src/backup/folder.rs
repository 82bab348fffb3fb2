//! A directory for backups, on this machine or at a source. A source is accessed as root, and never through a cache.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use forebay_proto::limits::IO_MAX;
use forebay_vfs::{
    FileKind, NewObject, ObjectId, SetAttributes, SourceError,
    remote::{LookupOptions, LookupTarget, ObjectInfo, RemoteSource, RequestContext, SourceCalls as _},
};
use tokio::sync::mpsc;

/// Maximum number of directory entries examined. Only nodes create files there.
const NAMES_MAX: usize = 4_096;

/// A backup as a stream of pieces. An error item means that it is incomplete.
pub type Pieces = mpsc::Receiver<Result<Vec<u8>, String>>;

#[derive(Clone, Debug)]
pub(crate) enum Folder {
    Local(PathBuf),
    Remote(Arc<dyn RemoteSource>, ObjectId),
}

/// A source that does not respond is `TimedOut`.
pub(crate) fn io_error(error: SourceError) -> io::Error {
    match error {
        SourceError::Errno(errno) => io::Error::from_raw_os_error(errno),
        SourceError::Unavailable => io::Error::new(io::ErrorKind::TimedOut, error.to_string()),
        other => io::Error::other(other.to_string()),
    }
}

/// Turns `NotFound` into `None`.
pub(crate) fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Whether an error shows that no node can write backups there, rather than that the place is down.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, PermissionDenied, Unsupported};
    matches!(error.kind(), PermissionDenied | NotADirectory | Unsupported)
}

fn unless_exists(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

fn with_mode(mode: u32) -> SetAttributes {
    SetAttributes { mode: Some(mode), ..SetAttributes::default() }
}

async fn lookup(source: &dyn RemoteSource, directory: &ObjectId, name: &str) -> io::Result<ObjectInfo> {
    let target = LookupTarget::Name(*directory, Bytes::copy_from_slice(name.as_bytes()));
    let result = source.lookup_attributes(&RequestContext::as_root(), &target, LookupOptions::default()).await;
    result.and_then(|result| result.object).map_err(io_error)
}

impl Folder {
    pub(crate) async fn root_of(source: Arc<dyn RemoteSource>) -> io::Result<Self> {
        let root = source.root(&RequestContext::as_root()).await.map_err(io_error)?;
        Ok(Self::Remote(source, root.id))
    }

    /// A directory of this machine. A symbolic link is refused, since a client may have created it in an export.
    pub(crate) async fn local(path: PathBuf, creates: bool) -> io::Result<Self> {
        blocking(move || {
            if creates {
                unless_exists(fs::DirBuilder::new().recursive(true).mode(0o700).create(&path))?;
            }
            let is_directory = fs::symlink_metadata(&path)?.is_dir();
            is_directory.then_some(Self::Local(path)).ok_or_else(not_a_directory)
        })
        .await
    }

    pub(crate) async fn child(&self, name: &str, creates: bool) -> io::Result<Self> {
        let (source, parent) = match self {
            Self::Local(path) => return Self::local(path.join(name), creates).await,
            Self::Remote(source, parent) => (source, parent),
        };
        let mut child = lookup(&**source, parent, name).await;
        if creates && child.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            let (ctx, set) = (RequestContext::as_root(), with_mode(0o700));
            let made = source.make(&ctx, parent, name.as_bytes(), &NewObject::Directory, &set).await;
            unless_exists(made.map(drop).map_err(io_error))?;
            child = lookup(&**source, parent, name).await;
        }
        let child = child?;
        let is_directory = child.attributes.kind == FileKind::Directory;
        is_directory.then(|| Self::Remote(source.clone(), child.id)).ok_or_else(not_a_directory)
    }

    pub(crate) async fn names(&self) -> io::Result<Vec<String>> {
        let (source, directory) = match self.clone() {
            Self::Local(path) => {
                let name = |entry: io::Result<fs::DirEntry>| entry.ok()?.file_name().into_string().ok();
                return blocking(move || Ok(fs::read_dir(path)?.take(NAMES_MAX).filter_map(name).collect())).await;
            }
            Self::Remote(source, directory) => (source, directory),
        };
        let (mut names, mut cookie, mut verifier, ctx) = (Vec::new(), 0, 0, RequestContext::as_root());
        loop {
            let page = source.read_directory(&ctx, &directory, cookie, verifier, 64 << 10).await.map_err(io_error)?;
            names.extend(page.entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()));
            match page.entries.last() {
                Some(last) if !page.eof && names.len() < NAMES_MAX => (cookie, verifier) = (last.cookie, page.verifier),
                _ => return Ok(names),
            }
        }
    }

    /// Reads up to `count` bytes, and none only at the end of the file.
    pub(crate) async fn read(&self, name: &str, offset: u64, count: u32) -> io::Result<Bytes> {
        match self {
            Self::Local(path) => {
                let path = path.join(name);
                blocking(move || {
                    let file =
                        fs::File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
                    let mut bytes = vec![0; count as usize];
                    let length = file.read_at(&mut bytes, offset)?;
                    Ok(Bytes::from(bytes).slice(..length))
                })
                .await
            }
            Self::Remote(source, directory) => {
                let file = lookup(&**source, directory, name).await?.id;
                Ok(source.fetch(&RequestContext::as_root(), &file, offset, count).await.map_err(io_error)?.data.bytes)
            }
        }
    }

    /// Creates a file and writes it to stable storage. Returns its size.
    pub(crate) async fn create(&self, name: &str, mut pieces: Pieces) -> io::Result<u64> {
        let (source, directory) = match self {
            Self::Local(path) => {
                let path = path.join(name);
                return blocking(move || {
                    let mut file = fs::File::options().create_new(true).write(true).mode(0o600).open(path)?;
                    while let Some(piece) = pieces.blocking_recv() {
                        file.write_all(&piece.map_err(io::Error::other)?)?;
                    }
                    file.sync_all()?;
                    Ok(file.metadata()?.len())
                })
                .await;
            }
            Self::Remote(source, directory) => (source, directory),
        };
        let (ctx, mut offset) = (RequestContext::as_root(), 0);
        let file = source.create(&ctx, directory, name.as_bytes(), true, &with_mode(0o600)).await.map_err(io_error)?;
        while let Some(piece) = pieces.recv().await {
            let mut rest = Bytes::from(piece.map_err(io::Error::other)?);
            while !rest.is_empty() {
                let part = rest.slice(..rest.len().min(IO_MAX as usize));
                // Use stable writes, so that data lost between WRITE and COMMIT never has to be resent.
                let written = source.write(&ctx, &file.object.id, offset, part, true).await.map_err(io_error)?;
                if written.count == 0 || !written.stable {
                    return Err(io::Error::other("the source wrote no data, or did not commit it to stable storage"));
                }
                offset += u64::from(written.count);
                rest = rest.slice((written.count as usize).min(rest.len())..);
            }
        }
        Ok(offset)
    }

    pub(crate) async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        match self {
            Self::Local(path) => {
                let (from, to, path) = (path.join(from), path.join(to), path.clone());
                blocking(move || fs::rename(from, to).and_then(|()| fs::File::open(path)?.sync_all())).await
            }
            Self::Remote(source, id) => {
                let ctx = RequestContext::as_root();
                source.rename(&ctx, (id, from.as_bytes()), (id, to.as_bytes())).await.map(drop).map_err(io_error)
            }
        }
    }

    pub(crate) async fn remove(&self, name: &str) -> io::Result<()> {
        match self {
            Self::Local(path) => {
                let path = path.join(name);
                blocking(move || fs::remove_file(path)).await
            }
            Self::Remote(source, id) => {
                source.remove(&RequestContext::as_root(), id, name.as_bytes()).await.map(drop).map_err(io_error)
            }
        }
    }

    /// Creates a symbolic link unless the name exists, and returns the content that the link then has.
    pub(crate) async fn link_once(&self, name: &str, content: &str) -> io::Result<String> {
        let made = match self {
            Self::Local(path) => {
                let (link, content, path) = (path.join(name), content.to_owned(), path.clone());
                blocking(move || {
                    std::os::unix::fs::symlink(content, link).and_then(|()| fs::File::open(path)?.sync_all())
                })
                .await
            }
            Self::Remote(source, id) => {
                let link = NewObject::Symlink { target: Bytes::copy_from_slice(content.as_bytes()) };
                let (ctx, set) = (RequestContext::as_root(), SetAttributes::default());
                source.make(&ctx, id, name.as_bytes(), &link, &set).await.map(drop).map_err(io_error)
            }
        };
        unless_exists(made)?;
        self.read_link(name).await
    }

    pub(crate) async fn read_link(&self, name: &str) -> io::Result<String> {
        match self {
            Self::Local(path) => {
                let path = path.join(name);
                blocking(move || Ok(fs::read_link(path)?.to_string_lossy().into_owned())).await
            }
            Self::Remote(source, directory) => {
                let link = lookup(&**source, directory, name).await?.id;
                let content = source.read_link(&RequestContext::as_root(), &link).await.map_err(io_error)?;
                Ok(String::from_utf8_lossy(&content).into_owned())
            }
        }
    }
}

fn not_a_directory() -> io::Error {
    io::Error::new(io::ErrorKind::NotADirectory, "it exists and is not a directory")
}
