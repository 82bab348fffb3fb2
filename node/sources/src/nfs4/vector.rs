//! Vectored NFSv4 client: reads, writes and gets attributes of many small files by path in few round trips.
//!
//! Nothing is cached. Results are in request order, and each item fails independently.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, FileAttributes, ObjectId, SourceError,
    remote::{Data, Health, Purpose, RemoteSource, RequestContext},
};

use crate::counters::SourceCounters;
use crate::nfs4::Nfs4Options;
use crate::nfs4::Nfs4Source;
use crate::nfs4::components;
use crate::nfs4::paths::Action;
use crate::nfs4::paths::Item;
use crate::nfs4::paths::Outcome;

/// Timeout for the initial connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A read request. A result is shorter than `count` only at the end of the file, and then has `eof` set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadAt {
    /// Slash-separated path, relative to the exported directory.
    pub path: String,
    /// First byte.
    pub offset: u64,
    /// Bytes.
    pub count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteAt {
    /// Slash-separated path, relative to the exported directory.
    pub path: String,
    /// First byte.
    pub offset: u64,
    pub data: Bytes,
    /// Create a missing file with this mode.
    pub create: Option<u32>,
    /// Write to stable storage before replying.
    pub sync: bool,
}

/// The result of a [`WriteAt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WroteAt {
    /// Bytes written, which is all of the data.
    pub count: u32,
    /// The data is on stable storage.
    pub stable: bool,
}

/// A client that uses as few round trips as the server's limits allow. Writes and GETATTRs are packed into COMPOUNDs.
/// Each read has a COMPOUND of its own, because knfsd handles only one READ per COMPOUND correctly. The reads run
/// concurrently, so 20 files of 4 KiB take one round trip.
///
/// ```no_run
/// use bytes::Bytes;
/// use forebay_sources::nfs4::vector::{ReadAt, VectorClient, WriteAt};
/// use forebay_vfs::{Credentials, SourceError};
///
/// # async fn example() -> Result<(), SourceError> {
/// let user = Credentials { uid: 1000, gid: 1000, groups: [].into() };
/// let client = VectorClient::connect("nfs.example.org", 2049, "/data", user).await?;
///
/// let files: Vec<_> =
///     (0..20).map(|number| ReadAt { path: format!("set/{number}.bin"), offset: 0, count: 4096 }).collect();
/// for (file, read) in files.iter().zip(client.readv(&files).await?) {
///     match read {
///         Ok(data) => println!("{}: {} bytes", file.path, data.bytes.len()),
///         Err(error) => println!("{}: {error}", file.path),
///     }
/// }
///
/// let new = WriteAt {
///     path: "set/new".into(),
///     offset: 0,
///     data: Bytes::from_static(b"hello"),
///     create: Some(0o644),
///     sync: true,
/// };
/// assert_eq!(client.writev(&[new]).await?[0]?.count, 5);
/// client.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct VectorClient {
    source: Arc<Nfs4Source>,
    root: ObjectId,
    by: RequestContext,
}

impl VectorClient {
    /// Connects to an exported directory as a user.
    ///
    /// # Errors
    /// [`SourceError::Unavailable`] if the server does not respond within 15 seconds, or the server's error for the
    /// path.
    pub async fn connect(host: &str, port: u16, export: &str, user: Credentials) -> Result<Self, SourceError> {
        let owner = format!("forebay vector client {}", uuid::Uuid::new_v4());
        Self::with(Nfs4Options { connections: 2, ..Nfs4Options::new(host, port, export, owner) }, user).await
    }

    /// Like [`VectorClient::connect`], with explicit options.
    ///
    /// # Errors
    /// As [`VectorClient::connect`].
    pub async fn with(options: Nfs4Options, user: Credentials) -> Result<Self, SourceError> {
        let counters = SourceCounters::new(format!("nfs://{}:{}{}", options.host, options.port, options.path));
        let source = Nfs4Source::connect(options, Arc::new(counters));
        let by = RequestContext { user, purpose: Purpose::Client };
        let connecting = async {
            while source.health() == Health::Down {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            source.root(&by).await
        };
        let root = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or(Err(SourceError::Unavailable))?.id;
        Ok(Self { source, root, by })
    }

    /// Counters of what was sent.
    pub fn counters(&self) -> &Arc<SourceCounters> {
        self.source.counters()
    }

    /// Reads many ranges.
    ///
    /// # Errors
    /// The call as a whole fails only if the server does not respond. Each item has its own result.
    pub async fn readv(&self, reads: &[ReadAt]) -> Result<Vec<Result<Data, SourceError>>, SourceError> {
        let items = reads.iter().map(|read| item(&read.path, Action::Read { offset: read.offset, count: read.count }));
        let done = self.run_with_deadline(&items.collect::<Vec<_>>()).await?;
        Ok(done
            .into_iter()
            .map(|result| {
                result.and_then(|outcome| match outcome {
                    Outcome::Data(data) => Ok(data),
                    _ => Err(SourceError::Errno(libc::EIO)),
                })
            })
            .collect())
    }

    /// Attributes of many paths.
    ///
    /// # Errors
    /// As [`VectorClient::readv`].
    pub async fn getattrsv(&self, paths: &[&str]) -> Result<Vec<Result<FileAttributes, SourceError>>, SourceError> {
        let items: Vec<_> = paths.iter().map(|path| item(path, Action::Attributes)).collect();
        let done = self.run_with_deadline(&items).await?;
        Ok(done
            .into_iter()
            .map(|result| {
                result.and_then(|outcome| match outcome {
                    Outcome::Attributes(attributes) => Ok(*attributes),
                    _ => Err(SourceError::Errno(libc::EIO)),
                })
            })
            .collect())
    }

    /// Writes many ranges, and waits indefinitely for an unresponsive server. Overlapping writes in one call are
    /// applied in unspecified order.
    ///
    /// # Errors
    /// As [`VectorClient::readv`].
    pub async fn writev(&self, writes: &[WriteAt]) -> Result<Vec<Result<WroteAt, SourceError>>, SourceError> {
        let action = |write: &WriteAt| Action::Write {
            offset: write.offset,
            data: write.data.clone(),
            create: write.create,
            sync: write.sync,
        };
        let items: Vec<_> = writes.iter().map(|write| item(&write.path, action(write))).collect();
        let done = self.source.run_items(&self.by, &self.root, &items).await?;
        Ok(done
            .into_iter()
            .map(|result| {
                result.and_then(|outcome| match outcome {
                    Outcome::Written { count, stable } => Ok(WroteAt { count, stable }),
                    _ => Err(SourceError::Errno(libc::EIO)),
                })
            })
            .collect())
    }

    async fn run_with_deadline(&self, items: &[Item]) -> Result<Vec<Result<Outcome, SourceError>>, SourceError> {
        self.source.within_deadline(self.source.run_items(&self.by, &self.root, items)).await
    }

    /// Releases this client's state at the server.
    pub async fn close(&self) {
        self.source.close().await;
    }
}

fn item(path: &str, action: Action) -> Item {
    let mut parent: Vec<Bytes> =
        components(path).into_iter().map(|part| Bytes::copy_from_slice(part.as_bytes())).collect();
    let name = parent.pop();
    Item { parent, name, action }
}
