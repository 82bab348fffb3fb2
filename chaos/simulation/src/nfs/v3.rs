//! The system calls of an NFSv3 mount, with locks through NLM.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_fixtures::nfs3_client::name as filename;
use forebay_proto::{
    nfs3::{
        self, DirOpArgs, FileHandle, Outcome, Procedure, ProcedureResult as _, Sattr, StableHow,
        mount::Mnt,
        nlm::{self, LockArgs, Region, UnlockArgs},
    },
    nfs4::{Stateid, Status},
    rpc::{AcceptStatus, Reply, ReplyHeader},
    xdr::{Opaque, Reader, Xdr as _},
};
use forebay_vfs::locks::RangeLock;
use parking_lot::Mutex;
use tokio::{
    sync::RwLock,
    time::{sleep, timeout},
};

use super::{Access, File, Handle, Locked, Mount, Result, Route, Transport, lockd::Daemons};
use crate::source::{EXPORT, value_of};

/// The default of `timeo`.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// After JUKEBOX, and in a grace period.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A blocked lock is requested again after this, unless the server calls back.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Nfs3 {
    nfs: Transport,
    nlm: Transport,
    daemons: Arc<Daemons>,
    /// By lock-owner.
    locks: Mutex<BTreeMap<u32, (Handle, RangeLock)>>,
    /// No unlock overtakes a reclaim.
    reclaiming: RwLock<()>,
}

async fn send<P: Procedure>(transport: &Transport, arguments: &P::Arguments) -> P::Reply {
    let record = nfs3::call_record::<P>(transport.next_number(), &transport.credential, arguments);
    let record = loop {
        if let Ok(reply) = timeout(RETRANSMIT_TIMEOUT, transport.exchange(&record)).await {
            break reply;
        }
    };
    let mut reply = Reply::decode(Reader::new(record)).expect("it is a reply");
    assert_eq!(reply.header, ReplyHeader::Accepted(AcceptStatus::Success), "{}", P::NAME);
    P::Reply::decode(&mut reply.results).expect("the results are well formed")
}

fn handle(handle: &Handle) -> FileHandle {
    Opaque::new(handle.clone()).expect("the server has sent it")
}

fn place(directory: &Handle, name: &str) -> DirOpArgs {
    DirOpArgs { directory: handle(directory), name: filename(name) }
}

impl Nfs3 {
    pub(super) fn mount(nfs: Transport) -> Arc<Self> {
        // Linux accepts a grant only from the address that it has mounted.
        let daemons = Daemons::start(&nfs.host, nfs.route == Route::Filer);
        let mount =
            Arc::new(Self { nlm: nfs.another(), nfs, daemons, locks: Mutex::default(), reclaiming: RwLock::default() });
        let reclaiming = mount.clone();
        mount.nfs.host.spawn(async move {
            loop {
                reclaiming.daemons.server_restarted.notified().await;
                reclaiming.reclaim().await;
            }
        });
        mount
    }

    async fn call<P: Procedure<Reply = Outcome<T, F>>, T, F>(&self, arguments: P::Arguments) -> Result<T>
    where
        Outcome<T, F>: nfs3::ProcedureResult + Send,
    {
        let _watched = self.nfs.watch(P::NAME);
        loop {
            let reply = send::<P>(&self.nfs, &arguments).await;
            let status = reply.status();
            if status != nfs3::Status::Ok {
                self.nfs.log(format_args!("{}: {status:?}", P::NAME));
            }
            if status != nfs3::Status::Jukebox {
                return reply.map_err(|_| Status::from(status.number()));
            }
            drop(reply);
            sleep(RETRY_DELAY).await;
        }
    }

    fn file(&self, handle: Handle, access: Access) -> Arc<File> {
        Arc::new(File::new(handle, self.nfs.next_number(), access, Stateid::ANONYMOUS))
    }

    fn region(&self, (svid, file): (u32, &Handle), lock: RangeLock) -> Region {
        let length = if lock.last == u64::MAX { 0 } else { lock.last - lock.first + 1 };
        let caller_name = Opaque::new(self.nlm.name.clone()).expect("the name is short");
        Region { owner: caller_name.clone(), caller_name, file: handle(file), svid, offset: lock.first, length }
    }

    fn cookie(&self) -> nlm::NetObject {
        Opaque::new(self.nlm.next_number().to_be_bytes().to_vec()).expect("it is short")
    }

    fn request(&self, owner: (u32, &Handle), lock: RangeLock) -> LockArgs {
        let (cookie, region) = (self.cookie(), self.region(owner, lock));
        LockArgs { cookie, block: false, exclusive: lock.exclusive, region, reclaim: false, state: 1 }
    }

    async fn call_lockd<P: Procedure<Reply = nlm::LockResult>>(&self, arguments: P::Arguments) -> nlm::Status {
        loop {
            let status = send::<P>(&self.nlm, &arguments).await.1;
            if status != nlm::Status::Granted {
                self.nlm.log(format_args!("NLM {}: {status:?}", P::NAME));
            }
            if status != nlm::Status::DeniedGracePeriod {
                return status;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Linux only logs a reclaim that fails.
    async fn reclaim(&self) {
        let _reclaiming = self.reclaiming.write().await;
        let locks = self.locks.lock().clone();
        for (svid, (file, lock)) in locks {
            send::<nlm::Lock>(&self.nlm, &LockArgs { reclaim: true, ..self.request((svid, &file), lock) }).await;
        }
    }
}

#[async_trait]
impl Mount for Nfs3 {
    async fn root(&self) -> Result<Handle> {
        Ok(self.call::<Mnt, _, _>(Opaque::new(EXPORT).expect("it is short")).await?.root.into_bytes())
    }

    async fn lookup(&self, directory: &Handle, name: &str) -> Result<(Handle, u64)> {
        let found = self.call::<nfs3::Lookup, _, _>(place(directory, name)).await?;
        let attributes = match found.attributes {
            Some(attributes) => attributes,
            None => self.call::<nfs3::GetAttr, _, _>(found.file.clone()).await?,
        };
        Ok((found.file.into_bytes(), attributes.fileid))
    }

    async fn open(&self, directory: &Handle, name: &str, access: Access) -> Result<Arc<File>> {
        if access != Access::Create {
            return Ok(self.file(self.lookup(directory, name).await?.0, access));
        }
        let how = nfs3::CreateHow::Exclusive(u64::from(self.nfs.next_number()).to_be_bytes());
        let created = self.call::<nfs3::Create, _, _>(nfs3::CreateArgs { place: place(directory, name), how }).await?;
        Ok(self.file(created.file.expect("the server returns it").into_bytes(), access))
    }

    async fn open_known(&self, file: &Handle) -> Result<Arc<File>> {
        self.call::<nfs3::GetAttr, _, _>(handle(file)).await?;
        let args = nfs3::AccessArgs { file: handle(file), access: nfs3::access::READ };
        match self.call::<nfs3::Access, _, _>(args).await?.access {
            0 => Err(Status::Access),
            _ => Ok(self.file(file.clone(), Access::Read)),
        }
    }

    async fn close(&self, _: &File) {}

    async fn read(&self, file: &File, offset: u64) -> Result<u64> {
        Ok(value_of(
            &self.call::<nfs3::Read, _, _>(nfs3::ReadArgs { file: handle(&file.handle), offset, count: 8 }).await?.data,
        ))
    }

    async fn write(&self, file: &File, offset: u64, value: u64) -> Result<()> {
        let data = Opaque::new(value.to_be_bytes().to_vec()).expect("it is short");
        let args = nfs3::WriteArgs { file: handle(&file.handle), offset, count: 8, stable: StableHow::FileSync, data };
        self.call::<nfs3::Write, _, _>(args).await.map(drop)
    }

    async fn chmod(&self, file: &Handle, mode: u32) -> Result<()> {
        let attributes = Sattr { mode: Some(mode), ..Sattr::default() };
        self.call::<nfs3::SetAttr, _, _>(nfs3::SetAttrArgs { file: handle(file), attributes, guard: None })
            .await
            .map(drop)
    }

    async fn rename(&self, directory: &Handle, from: &str, to: &str) -> Result<()> {
        let args = nfs3::RenameArgs { from: place(directory, from), to: place(directory, to) };
        self.call::<nfs3::Rename, _, _>(args).await.map(drop)
    }

    async fn remove(&self, directory: &Handle, name: &str) -> Result<()> {
        self.call::<nfs3::Remove, _, _>(place(directory, name)).await.map(drop)
    }

    async fn make_directory(&self, directory: &Handle, name: &str) -> Result<()> {
        let attributes = Sattr { mode: Some(0o755), ..Sattr::default() };
        self.call::<nfs3::Mkdir, _, _>(nfs3::MkdirArgs { place: place(directory, name), attributes }).await.map(drop)
    }

    async fn list(&self, directory: &Handle) -> Result<Vec<Bytes>> {
        let (mut names, mut cookie, mut verifier) = (Vec::new(), 0, [0; 8]);
        loop {
            let (directory, directory_count, max_count) = (handle(directory), 8 << 10, 32 << 10);
            let args = nfs3::ReadDirPlusArgs { directory, cookie, verifier, directory_count, max_count };
            let page = self.call::<nfs3::ReadDirPlus, _, _>(args).await?;
            (cookie, verifier) = (page.entries.0.last().map_or(cookie, |entry| entry.cookie), page.verifier);
            names.extend(page.entries.0.into_iter().map(|entry| entry.name.into_bytes()));
            if page.eof {
                return Ok(names);
            }
        }
    }

    async fn lock(&self, file: &File, lock: RangeLock, waits: bool) -> Result<bool> {
        // A server may hold a blocking request for as long as the lock is taken.
        let _watched = (!waits).then(|| self.nlm.watch("LOCK"));
        loop {
            let granted = self.daemons.expect_grant(file.owner);
            match self
                .call_lockd::<nlm::Lock>(LockArgs { block: waits, ..self.request((file.owner, &file.handle), lock) })
                .await
            {
                nlm::Status::Granted => break,
                nlm::Status::Denied if !waits => return Ok(false),
                nlm::Status::Blocked if timeout(LOCK_POLL_INTERVAL, granted).await.is_ok_and(|it| it.is_ok()) => break,
                nlm::Status::Blocked | nlm::Status::Denied => {}
                nlm::Status::DeniedNoLocks => return Err(Status::NotSupp),
                nlm::Status::Deadlock => return Err(Status::Deadlock),
                _ => return Err(Status::ServerFault),
            }
        }
        *file.lock.lock() = Locked::Held(lock, Stateid::ANONYMOUS);
        self.locks.lock().insert(file.owner, (file.handle.clone(), lock));
        Ok(true)
    }

    async fn unlock(&self, file: &File) -> Result<()> {
        let Locked::Held(lock, _) = std::mem::take(&mut *file.lock.lock()) else { return Err(Status::Io) };
        let (_watched, _no_reclaim) = (self.nlm.watch("UNLOCK"), self.reclaiming.read().await);
        self.locks.lock().remove(&file.owner);
        let args = UnlockArgs { cookie: self.cookie(), region: self.region((file.owner, &file.handle), lock) };
        match self.call_lockd::<nlm::Unlock>(args).await {
            nlm::Status::Granted => Ok(()),
            _ => Err(Status::ServerFault),
        }
    }
}
