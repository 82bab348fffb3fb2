//! The system calls of an NFSv4.1 mount.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_fixtures::{ops, value};
use forebay_proto::{
    nfs4::{
        Attr, Attributes, LockType, Op, OpReply, StableHow, Stateid, Status,
        ops::{create::CreateType, write::WriteArgs},
    },
    xdr::Opaque,
};
use forebay_vfs::locks::RangeLock;
use tokio::time::sleep;

use super::{
    Access, File, Handle, Locked, Mount, Result, Transport,
    v4_session::{Client, Replies, extent, putfh, share_access},
};
use crate::{
    filer::LEASE,
    source::{EXPORT, value_of},
};

/// A blocked lock is requested again this often.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Nfs4(Client);

fn succeeded(replies: Replies) -> Result<Vec<OpReply>> {
    match replies.status() {
        Status::Ok => Ok(replies.0),
        status => Err(status),
    }
}

fn refuses_stateid(status: Status) -> bool {
    matches!(status, Status::BadStateid | Status::StaleStateid | Status::Expired | Status::AdminRevoked)
}

impl Nfs4 {
    pub(super) fn mount(transport: Transport) -> Arc<Self> {
        let mount = Arc::new(Self(Client::new(transport)));
        let renewing = mount.clone();
        mount.0.transport.host.spawn(async move {
            loop {
                sleep(LEASE / 3).await;
                renewing.0.call(Vec::new).await;
            }
        });
        mount
    }

    async fn run(&self, ops: Vec<Op>) -> Result<Vec<OpReply>> {
        succeeded(self.0.call(|| ops.clone()).await)
    }

    async fn open_with(&self, at: &Handle, access: Access, open: impl FnOnce(&str, u32) -> Op) -> Result<Arc<File>> {
        let owner = self.0.transport.next_number();
        let replies = self.run(vec![putfh(at), open(&owner.to_string(), share_access(access)), ops::getfh()]).await?;
        let handle = value!(replies, GetFh).handle.into_bytes();
        let file = Arc::new(File::new(handle, owner, access, value!(replies, Open).stateid));
        self.0.opens.lock().insert(owner, Arc::downgrade(&file));
        Ok(file)
    }

    /// Sends an operation with the stateid of the file's lock, or else of its open, which is renewed if it is refused.
    async fn with_stateid(&self, file: &File, op: impl Fn(Stateid) -> Op) -> Result<Vec<OpReply>> {
        loop {
            let stateid = || match *file.lock.lock() {
                Locked::No => Some(*file.stateid.lock()),
                Locked::Held(_, stateid) => Some(stateid),
                Locked::Lost => None,
            };
            let replies = self.0.call(|| [putfh(&file.handle)].into_iter().chain(stateid().map(&op)).collect()).await;
            let lock = *file.lock.lock();
            match (lock, replies.status()) {
                (Locked::Lost, _) => return Err(Status::Io),
                (Locked::Held(_, stateid), status) if refuses_stateid(status) => {
                    *file.lock.lock() = Locked::Lost;
                    self.0.call(|| vec![ops::free_stateid(stateid)]).await;
                    return Err(Status::Io);
                }
                (Locked::No, status) if refuses_stateid(status) => {
                    let open = ops::open_fh(&file.owner.to_string(), share_access(file.access), 0);
                    let replies = self.run(vec![putfh(&file.handle), open]).await?;
                    *file.stateid.lock() = value!(replies, Open).stateid;
                }
                _ => return succeeded(replies),
            }
        }
    }
}

#[async_trait]
impl Mount for Nfs4 {
    async fn root(&self) -> Result<Handle> {
        Ok(value!(self.run(ops::at_then(EXPORT, [ops::getfh()])).await?, GetFh).handle.into_bytes())
    }

    async fn lookup(&self, directory: &Handle, name: &str) -> Result<(Handle, u64)> {
        let replies =
            self.run(vec![putfh(directory), ops::lookup(name), ops::getfh(), ops::getattr(&[Attr::FileId])]).await?;
        let fileid = Attributes::from_fattr(&value!(replies, GetAttr)).ok().and_then(|attributes| attributes.fileid);
        Ok((value!(replies, GetFh).handle.into_bytes(), fileid.expect("it was requested")))
    }

    async fn open(&self, directory: &Handle, name: &str, access: Access) -> Result<Arc<File>> {
        let verifier = u64::from(self.0.transport.next_number()).to_be_bytes();
        let open = |owner: &str, share| match access {
            Access::Create => ops::exclusive41(owner, name, verifier, &ops::mode(0o644)),
            _ => ops::open(owner, name, share, 0),
        };
        self.open_with(directory, access, open).await
    }

    async fn open_known(&self, handle: &Handle) -> Result<Arc<File>> {
        self.open_with(handle, Access::Read, |owner, share| ops::open_fh(owner, share, 0)).await
    }

    async fn close(&self, file: &File) {
        // Linux reports no error of CLOSE.
        self.0.call(|| vec![putfh(&file.handle), ops::close(*file.stateid.lock())]).await;
        self.0.opens.lock().remove(&file.owner);
    }

    async fn read(&self, file: &File, offset: u64) -> Result<u64> {
        Ok(value_of(&value!(self.with_stateid(file, |stateid| ops::read(stateid, offset, 8)).await?, Read).data))
    }

    async fn write(&self, file: &File, offset: u64, value: u64) -> Result<()> {
        let data = Opaque::new(value.to_be_bytes().to_vec()).expect("it is short");
        let write = |stateid| Op::Write(WriteArgs { stateid, offset, stable: StableHow::FileSync, data: data.clone() });
        self.with_stateid(file, write).await.map(drop)
    }

    async fn chmod(&self, file: &Handle, mode: u32) -> Result<()> {
        self.run(vec![putfh(file), ops::setattr(Stateid::ANONYMOUS, &ops::mode(mode))]).await.map(drop)
    }

    async fn rename(&self, directory: &Handle, from: &str, to: &str) -> Result<()> {
        self.run(vec![putfh(directory), Op::SaveFh(()), putfh(directory), ops::rename(from, to)]).await.map(drop)
    }

    async fn remove(&self, directory: &Handle, name: &str) -> Result<()> {
        self.run(vec![putfh(directory), ops::remove(name)]).await.map(drop)
    }

    async fn make_directory(&self, directory: &Handle, name: &str) -> Result<()> {
        self.run(vec![putfh(directory), ops::make(CreateType::Directory, name)]).await.map(drop)
    }

    async fn list(&self, directory: &Handle) -> Result<Vec<Bytes>> {
        let (mut names, mut from) = (Vec::new(), (0, [0; 8]));
        loop {
            let read = ops::readdir(from.0, from.1, 8 << 10, &[Attr::FileId]);
            let page = value!(self.run(vec![putfh(directory), read]).await?, ReadDir);
            from = (page.entries.last().map_or(from.0, |entry| entry.cookie), page.verifier);
            names.extend(page.entries.into_iter().map(|entry| entry.name.into_bytes()));
            if page.eof {
                return Ok(names);
            }
        }
    }

    async fn lock(&self, file: &File, lock: RangeLock, waits: bool) -> Result<bool> {
        let kind = match (lock.exclusive, waits) {
            (false, false) => LockType::Read,
            (true, false) => LockType::Write,
            (false, true) => LockType::ReadWait,
            (true, true) => LockType::WriteWait,
        };
        let ((offset, length), owner) = (extent(lock), file.owner.to_string());
        loop {
            match self.with_stateid(file, |open| ops::lock(open, &owner, kind, offset, length)).await {
                Ok(mut replies) => {
                    let Some(OpReply::Lock(forebay_proto::nfs4::ops::lock::LockReply::Ok(stateid))) = replies.pop()
                    else {
                        unreachable!("LOCK has succeeded")
                    };
                    *file.lock.lock() = Locked::Held(lock, stateid);
                    return Ok(true);
                }
                Err(Status::Denied) if waits => sleep(LOCK_POLL_INTERVAL).await,
                Err(Status::Denied) => return Ok(false),
                Err(status) => return Err(status),
            }
        }
    }

    async fn unlock(&self, file: &File) -> Result<()> {
        let held =
            || if let Locked::Held(lock, stateid) = *file.lock.lock() { Some((extent(lock), stateid)) } else { None };
        let unlock = || held().map(|((offset, length), stateid)| ops::locku(stateid, offset, length));
        let status = self.0.call(|| [putfh(&file.handle)].into_iter().chain(unlock()).collect()).await.status();
        let Locked::Held(_, stateid) = std::mem::take(&mut *file.lock.lock()) else { return Err(Status::Io) };
        self.0.call(|| vec![ops::free_stateid(Stateid { seqid: 0, ..stateid })]).await;
        match status {
            // The first transmission may have released the lock, at a node that is gone.
            Status::Ok | Status::BadStateid | Status::OldStateid => Ok(()),
            status if refuses_stateid(status) => Err(Status::Io),
            status => Err(status),
        }
    }
}
