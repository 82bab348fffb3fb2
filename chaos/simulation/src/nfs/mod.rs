//! Hard mounts, which send the calls of Linux's client and retransmit as it does. They cache nothing, so every read tests
//! the server.

mod lockd;
mod transport;
mod v3;
mod v4;
mod v4_session;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use forebay_proto::nfs4::{Stateid, Status};
use forebay_vfs::locks::RangeLock;
use parking_lot::Mutex;

pub(crate) use self::transport::{Route, Transport};

/// An error is the status that reaches the program, in NFSv4's numbers. IO stands for a lost lock.
pub(crate) type Result<T> = std::result::Result<T, Status>;
pub(crate) type Handle = Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Nfs3,
    Nfs41,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// `O_CREAT | O_EXCL`
    Create,
}

#[derive(Clone, Copy, Debug, Default)]
enum Locked {
    #[default]
    No,
    /// The stateid has no meaning over NFSv3.
    Held(RangeLock, Stateid),
    /// The client could not keep it.
    Lost,
}

/// A process's descriptor of a file, with at most one lock.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) handle: Handle,
    /// Names the open-owner and the lock-owner.
    owner: u32,
    access: Access,
    stateid: Mutex<Stateid>,
    lock: Mutex<Locked>,
}

impl File {
    /// For I/O without an open, as that of a descriptor which another client's changes do not concern.
    pub(crate) fn unopened(handle: Handle) -> Self {
        Self::new(handle, 0, Access::Write, Stateid::ANONYMOUS)
    }

    fn new(handle: Handle, owner: u32, access: Access, stateid: Stateid) -> Self {
        Self { handle, owner, access, stateid: Mutex::new(stateid), lock: Mutex::default() }
    }
}

/// Data is read and written as numbers of eight bytes.
#[async_trait]
pub(crate) trait Mount: Send + Sync {
    async fn root(&self) -> Result<Handle>;

    /// Also returns the file ID.
    async fn lookup(&self, directory: &Handle, name: &str) -> Result<(Handle, u64)>;

    async fn open(&self, directory: &Handle, name: &str, access: Access) -> Result<Arc<File>>;

    /// Opens a file for reading whose name the client has cached.
    async fn open_known(&self, handle: &Handle) -> Result<Arc<File>>;

    async fn close(&self, file: &File);

    async fn read(&self, file: &File, offset: u64) -> Result<u64>;

    /// The write is stable.
    async fn write(&self, file: &File, offset: u64, value: u64) -> Result<()>;

    async fn chmod(&self, file: &Handle, mode: u32) -> Result<()>;

    async fn rename(&self, directory: &Handle, from: &str, to: &str) -> Result<()>;

    async fn remove(&self, directory: &Handle, name: &str) -> Result<()>;

    async fn make_directory(&self, directory: &Handle, name: &str) -> Result<()>;

    async fn list(&self, directory: &Handle) -> Result<Vec<Bytes>>;

    /// Returns whether the lock is granted, which it always is if the caller `waits`.
    async fn lock(&self, file: &File, lock: RangeLock, waits: bool) -> Result<bool>;

    /// Fails if the client has learnt that it has lost the lock.
    async fn unlock(&self, file: &File) -> Result<()>;

    /// The handle of a path below the root.
    async fn find(&self, path: &str) -> Result<Handle> {
        let mut handle = self.root().await?;
        for name in path.split('/') {
            handle = self.lookup(&handle, name).await?.0;
        }
        Ok(handle)
    }
}

pub(crate) fn mount(version: Version, transport: Transport) -> Arc<dyn Mount> {
    match version {
        Version::Nfs3 => v3::Nfs3::mount(transport),
        Version::Nfs41 => v4::Nfs4::mount(transport),
    }
}
