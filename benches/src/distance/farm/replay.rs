//! Replays recordings, one call at a time and without pauses. Any server with the same files will do, because recorded
//! filehandles and stateids are replaced by those that the server returns in their place.

use std::{
    cell::RefCell,
    collections::HashMap,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use forebay_client::{Session, SessionOptions};
use forebay_proto::nfs4::{Attributes, FileHandle, Op, OpReply, Stateid, Status, ops::readdir::Entry};
use futures_util::future::try_join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{
    distance::recording::{Recording, Step},
    operations::try_call,
};

const FIRST_USER: u32 = 1_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// Mounted clients, each with a connection and a session of its own.
pub(super) struct Crowd<'a> {
    clients: Vec<Client<'a>>,
    /// The server's filehandles by the recorded ones. They are the same for all clients.
    handles: RefCell<HashMap<FileHandle, FileHandle>>,
}

struct Client<'a> {
    session: Session,
    recording: &'a Recording,
    /// Its open stateids by the recorded ones.
    opens: RefCell<HashMap<[u8; 12], Stateid>>,
}

impl<'a> Crowd<'a> {
    /// The clients take the servers, the recordings and the users in turn.
    pub(super) async fn mount(
        servers: &[SocketAddr],
        recordings: &'a [Recording],
        clients: u32,
        users: u32,
    ) -> Result<Self> {
        static NEXT_OWNER: AtomicU64 = AtomicU64::new(0);
        let connect = async |number: usize| {
            let (owner, user) = (NEXT_OWNER.fetch_add(1, Ordering::Relaxed), FIRST_USER + number as u32 % users);
            // A burst of connections would overflow the listen queue.
            tokio::time::sleep(Duration::from_millis(2 * number as u64)).await;
            let options = SessionOptions::new(servers[number % servers.len()], format!("farm {owner}"), user, user);
            let recording = &recordings[number / servers.len() % recordings.len()];
            anyhow::Ok(Client { session: Session::open(&options).await?, recording, opens: RefCell::default() })
        };
        let crowd =
            Self { clients: try_join_all((0..clients as usize).map(connect)).await?, handles: RefCell::default() };
        try_join_all(crowd.clients.iter().map(|client| crowd.replay(client, &client.recording.mount))).await?;
        Ok(crowd)
    }

    /// Runs each client's job, and returns how long they took.
    pub(super) async fn run(&self, stagger: Duration) -> Result<Vec<Duration>> {
        let job = async |(number, client): (usize, &Client<'_>)| {
            tokio::time::sleep(stagger * number as u32).await;
            let began = Instant::now();
            self.replay(client, &client.recording.job).await?;
            anyhow::Ok(began.elapsed())
        };
        // Clients that wait for their turn, or have finished, keep their leases.
        let finished = CancellationToken::new();
        let renew = async {
            while timeout(RENEWAL_INTERVAL, finished.cancelled()).await.is_err() {
                try_join_all(self.clients.iter().map(|client| client.session.call(Vec::new()))).await?;
            }
            anyhow::Ok(())
        };
        let jobs = async {
            let _finishes = finished.clone().drop_guard();
            try_join_all(self.clients.iter().enumerate().map(job)).await
        };
        Ok(tokio::try_join!(jobs, renew)?.0)
    }

    pub(super) async fn unmount(self) -> Result<()> {
        try_join_all(self.clients.into_iter().map(|client| client.session.close())).await?;
        Ok(())
    }

    async fn replay(&self, client: &Client<'_>, steps: &[Step]) -> Result<()> {
        for (number, step) in steps.iter().enumerate() {
            self.step(client, step).await.with_context(|| format!("call {number}, {:?}", step.ops))?;
        }
        Ok(())
    }

    async fn step(&self, client: &Client<'_>, step: &Step) -> Result<()> {
        let mut ops = step.ops.iter().map(|op| self.translate(client, op)).collect::<Result<Vec<_>>>()?;
        loop {
            let results = try_call(&client.session, &ops).await?;
            let [status, recorded] =
                [&results, &step.results].map(|all| all.last().map_or(Status::Ok, OpReply::status));
            ensure!(status == recorded, "NFS4ERR_{} instead of NFS4ERR_{}", status.name(), recorded.name());
            step.results.iter().zip(&results).for_each(|(recorded, result)| self.learn(client, recorded, result));
            match (ops.last_mut(), results.last()) {
                (Some(Op::ReadDir(next)), Some(OpReply::ReadDir(Ok(page)))) if !page.eof => {
                    (next.cookie, next.verifier) =
                        (page.entries.last().context("an empty page")?.cookie, page.verifier);
                }
                _ => return Ok(()),
            }
        }
    }

    fn translate(&self, client: &Client<'_>, op: &Op) -> Result<Op> {
        let mut op = op.clone();
        let stateid = match &mut op {
            Op::PutFh(put) => {
                put.handle =
                    self.handles.borrow().get(&put.handle).context("the filehandle was never returned")?.clone();
                return Ok(op);
            }
            Op::Read(read) | Op::ReadPlus(read) => &mut read.stateid,
            Op::Seek(seek) => &mut seek.stateid,
            Op::Close(close) => &mut close.stateid,
            _ => return Ok(op),
        };
        *stateid = client.opens.borrow().get(&stateid.other).copied().unwrap_or(*stateid);
        Ok(op)
    }

    fn learn(&self, client: &Client<'_>, recorded: &OpReply, result: &OpReply) {
        let mut handles = self.handles.borrow_mut();
        match (recorded, result) {
            (OpReply::GetFh(Ok(recorded)), OpReply::GetFh(Ok(result))) if !handles.contains_key(&recorded.handle) => {
                handles.insert(recorded.handle.clone(), detached(&result.handle));
            }
            (OpReply::Open(Ok(recorded)), OpReply::Open(Ok(result))) => {
                client.opens.borrow_mut().insert(recorded.stateid.other, result.stateid);
            }
            (OpReply::ReadDir(Ok(recorded)), OpReply::ReadDir(Ok(page))) => {
                let handle = |entry: &Entry| Attributes::from_fattr(&entry.attributes).ok()?.filehandle;
                let recorded: HashMap<_, _> = recorded.entries.iter().map(|entry| (&entry.name[..], entry)).collect();
                for entry in &page.entries {
                    let unknown = recorded.get(&entry.name[..]).and_then(|entry| handle(entry));
                    if let Some(recorded) = unknown.filter(|recorded| !handles.contains_key(recorded)) {
                        handles.extend(handle(entry).map(|handle| (recorded, detached(&handle))));
                    }
                }
            }
            _ => {}
        }
    }
}

/// A copy that does not keep its reply in memory.
fn detached(handle: &FileHandle) -> FileHandle {
    FileHandle::new(handle.to_vec()).unwrap_or_default()
}
