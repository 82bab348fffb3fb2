//! A hard mount over NFSv4.2 or NFSv3 that caches nothing, so that every observation comes from a node.

use std::{sync::Arc, time::Duration};

use forebay_fixtures::ops::{create_how, link};
use forebay_proto::{
    nfs3::{self, Procedure},
    nfs4::{
        Attr, Attributes, FileHandle, Op, OpReply, StableHow, Stateid, Status, open,
        ops::{
            open::{CreateHow, ExclusiveCreate},
            setattr::SetAttrArgs,
        },
    },
    rpc::{AuthSys, Credential, Reply},
    xdr::{List, Opaque, Reader, Xdr},
};

use super::cell::{RECORD, record_bytes, record_of};
use crate::{
    record::Recorder,
    workload::{ConnectOptions, callbacks::Callbacks, client::Client, ops, transport::Transport},
};

type Result<T> = std::result::Result<T, Status>;

/// What an open returns.
#[derive(Clone, Debug)]
pub(super) struct Opened {
    pub(super) handle: FileHandle,
    pub(super) inode: u64,
    pub(super) size: u64,
    pub(super) ctime_ns: u64,
}

/// The ways to take a lock by creating a name.
#[derive(Clone, Copy, Debug)]
pub(super) enum LockKind {
    Mkdir,
    Link,
    Exclusive,
}

pub(super) enum Mount {
    V4(Arc<Client>),
    V3(Box<Nfs3Client>),
}

pub(super) struct Nfs3Client {
    transport: Transport,
    credential: Credential,
}

impl Nfs3Client {
    pub(super) fn new(number: u16, options: ConnectOptions, recorder: Arc<Recorder>) -> Self {
        let machine_name = Opaque::new(format!("client-{number}")).unwrap_or_default();
        let credential = Credential::Sys(AuthSys { stamp: 0, machine_name, uid: 0, gid: 0, groups: List::default() });
        let callbacks = Callbacks::new(number, recorder.clone(), true).0;
        Self { transport: Transport::new(options, number, recorder, callbacks), credential }
    }

    /// Retransmits under one transaction ID, and retries JUKEBOX under a new one, as Linux does.
    async fn call<P, T, F>(&self, arguments: P::Arguments) -> Result<T>
    where
        P: Procedure<Reply = nfs3::Outcome<T, F>>,
        P::Reply: Xdr,
    {
        loop {
            let record = nfs3::call_record::<P>(self.transport.next_xid(), &self.credential, &arguments);
            let mut reply =
                Reply::decode(Reader::new(self.transport.send(&record).await.0)).map_err(|_| Status::BadXdr)?;
            match P::Reply::decode(&mut reply.results).map_err(|_| Status::BadXdr)? {
                Ok(results) => return Ok(results),
                Err(failed) if failed.status == nfs3::Status::Jukebox => {
                    tokio::time::sleep(Duration::from_millis(300)).await
                }
                Err(failed) => return Err(Status::from(failed.status.number())),
            }
        }
    }
}

fn v3(handle: &FileHandle) -> nfs3::FileHandle {
    Opaque::new(handle.as_bytes().clone()).unwrap_or_default()
}

fn v4(handle: nfs3::FileHandle) -> FileHandle {
    FileHandle::new(handle.into_bytes()).unwrap_or_default()
}

fn dir_op(directory: &FileHandle, name: &str) -> nfs3::DirOpArgs {
    nfs3::DirOpArgs { directory: v3(directory), name: Opaque::new(name.to_owned()).unwrap_or_default() }
}

/// Sends a COMPOUND, retrying after NFS4ERR_DELAY and failovers.
pub(super) async fn compound(client: &Client, ops: Vec<Op>) -> Result<Vec<OpReply>> {
    let reply = client.call_with_retry(None, || ops.clone()).await;
    if reply.status() == Status::Ok { Ok(reply.replies) } else { Err(reply.status()) }
}

/// GETFH and GETATTR, as [`parse_opened`] needs them.
pub(super) fn describe_ops() -> [Op; 2] {
    [ops::getfh(), ops::getattr(&[Attr::Size, Attr::FileId, Attr::TimeMetadata])]
}

pub(super) fn parse_opened(replies: &[OpReply]) -> Result<Opened> {
    let parse = |pair: &[OpReply]| {
        let [OpReply::GetFh(Ok(found)), OpReply::GetAttr(Ok(attributes))] = pair else { return None };
        let Attributes { fileid, size, time_metadata: ctime, .. } = Attributes::from_fattr(attributes).ok()?;
        let ctime_ns = ctime.map(|time| time.seconds.cast_unsigned() * 1_000_000_000 + u64::from(time.nanoseconds))?;
        Some(Opened { handle: found.handle.clone(), inode: fileid?, size: size?, ctime_ns })
    };
    replies.windows(2).find_map(parse).ok_or(Status::BadXdr)
}

impl Mount {
    /// The handle of a directory, by its absolute path.
    pub(super) async fn directory(&self, path: &str) -> Result<FileHandle> {
        match self {
            Self::V4(client) => Ok(parse_opened(&compound(client, ops::at_path(path, describe_ops())).await?)?.handle),
            Self::V3(client) => {
                let mounted = client.call::<nfs3::mount::Mnt, _, _>(Opaque::new(path.to_owned()).unwrap_or_default());
                Ok(v4(mounted.await?.root))
            }
        }
    }

    /// Opens a file by name and closes it again. Reads then use the anonymous stateid.
    pub(super) async fn open(&self, directory: &FileHandle, name: &str) -> Result<Opened> {
        match self {
            Self::V4(client) => {
                let mut ops =
                    vec![ops::putfh(directory), ops::open("o", name, open::ACCESS_READ | open::WANT_NO_DELEG)];
                ops.extend(describe_ops().into_iter().chain([ops::close(Stateid::CURRENT)]));
                parse_opened(&compound(client, ops).await?)
            }
            Self::V3(client) => {
                let file = client.call::<nfs3::Lookup, _, _>(dir_op(directory, name)).await?.file;
                let attributes = client.call::<nfs3::GetAttr, _, _>(file.clone()).await?;
                let ctime_ns =
                    u64::from(attributes.changed.seconds) * 1_000_000_000 + u64::from(attributes.changed.nanoseconds);
                Ok(Opened { handle: v4(file), inode: attributes.fileid, size: attributes.size, ctime_ns })
            }
        }
    }

    pub(super) async fn read(&self, file: &FileHandle, offset: u64) -> Result<Option<u64>> {
        let count = RECORD as u32;
        match self {
            Self::V4(client) => {
                match compound(client, vec![ops::putfh(file), ops::read(Stateid::ANONYMOUS, offset, count)])
                    .await?
                    .pop()
                {
                    Some(OpReply::Read(Ok(read))) => Ok(record_of(&read.data)),
                    _ => Err(Status::BadXdr),
                }
            }
            Self::V3(client) => Ok(record_of(
                &client.call::<nfs3::Read, _, _>(nfs3::ReadArgs { file: v3(file), offset, count }).await?.data,
            )),
        }
    }

    pub(super) async fn write(&self, file: &FileHandle, offset: u64, stamp: u64) -> Result<()> {
        let data = record_bytes(stamp);
        match self {
            Self::V4(client) => {
                let write = ops::write(Stateid::ANONYMOUS, offset, data, StableHow::FileSync);
                compound(client, vec![ops::putfh(file), write]).await.map(drop)
            }
            Self::V3(client) => {
                let (data, stable) = (Opaque::new(data).unwrap_or_default(), nfs3::StableHow::FileSync);
                let arguments = nfs3::WriteArgs { file: v3(file), offset, count: RECORD as u32, stable, data };
                client.call::<nfs3::Write, _, _>(arguments).await.map(drop)
            }
        }
    }

    pub(super) async fn truncate(&self, file: &FileHandle, size: u64) -> Result<()> {
        match self {
            Self::V4(client) => {
                let attributes = Attributes { size: Some(size), ..Attributes::default() }.to_fattr(&Attributes::NAMED);
                let set = Op::SetAttr(SetAttrArgs { stateid: Stateid::ANONYMOUS, attributes });
                compound(client, vec![ops::putfh(file), set]).await.map(drop)
            }
            Self::V3(client) => {
                let attributes = nfs3::Sattr { size: Some(size), ..nfs3::Sattr::default() };
                client
                    .call::<nfs3::SetAttr, _, _>(nfs3::SetAttrArgs { file: v3(file), attributes, guard: None })
                    .await
                    .map(drop)
            }
        }
    }

    pub(super) async fn rename(&self, (from, old): (&FileHandle, &str), (to, new): (&FileHandle, &str)) -> Result<()> {
        match self {
            Self::V4(client) => {
                let ops = vec![ops::putfh(from), Op::SaveFh(()), ops::putfh(to), ops::rename(old, new)];
                compound(client, ops).await.map(drop)
            }
            Self::V3(client) => client
                .call::<nfs3::Rename, _, _>(nfs3::RenameArgs { from: dir_op(from, old), to: dir_op(to, new) })
                .await
                .map(drop),
        }
    }

    /// `link_target` is the file to link, and `verifier` the verifier of an exclusive creation.
    pub(super) async fn lock(
        &self,
        kind: LockKind,
        (directory, name): (&FileHandle, &str),
        link_target: &FileHandle,
        verifier: u64,
    ) -> Result<()> {
        let client = match self {
            Self::V4(client) => client,
            Self::V3(client) => {
                let (place, attributes) = (dir_op(directory, name), nfs3::Sattr::default());
                return match kind {
                    LockKind::Mkdir => {
                        client.call::<nfs3::Mkdir, _, _>(nfs3::MkdirArgs { place, attributes }).await.map(drop)
                    }
                    LockKind::Link => client
                        .call::<nfs3::Link, _, _>(nfs3::LinkArgs { file: v3(link_target), to: place })
                        .await
                        .map(drop),
                    LockKind::Exclusive => {
                        let how = nfs3::CreateHow::Guarded(attributes);
                        client.call::<nfs3::Create, _, _>(nfs3::CreateArgs { place, how }).await.map(drop)
                    }
                };
            }
        };
        let ops = match kind {
            LockKind::Mkdir => vec![ops::putfh(directory), ops::mkdir(name)],
            LockKind::Link => vec![ops::putfh(link_target), Op::SaveFh(()), ops::putfh(directory), link(name)],
            LockKind::Exclusive => {
                let how = CreateHow::Exclusive41(ExclusiveCreate {
                    verifier: verifier.to_be_bytes(),
                    attributes: Default::default(),
                });
                let create = create_how("lock", name, open::ACCESS_WRITE | open::WANT_NO_DELEG, how);
                vec![ops::putfh(directory), create, ops::close(Stateid::CURRENT)]
            }
        };
        compound(client, ops).await.map(drop)
    }

    pub(super) async fn unlock(&self, kind: LockKind, (directory, name): (&FileHandle, &str)) -> Result<()> {
        match (self, kind) {
            (Self::V4(client), _) => compound(client, vec![ops::putfh(directory), ops::remove(name)]).await.map(drop),
            (Self::V3(client), LockKind::Mkdir) => {
                client.call::<nfs3::Rmdir, _, _>(dir_op(directory, name)).await.map(drop)
            }
            (Self::V3(client), _) => client.call::<nfs3::Remove, _, _>(dir_op(directory, name)).await.map(drop),
        }
    }
}
