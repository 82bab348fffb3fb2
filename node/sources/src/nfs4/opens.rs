//! Opens files at the source, and reclaims and closes those opens.
//!
//! A file is opened if the source refuses I/O with the anonymous stateid (RFC 8881 §8.2.3, §18.16), or to keep it
//! usable after an unlink while a client has it open. Each open belongs to one file, user and access mode, so closing
//! one never affects another. The last holder of a file closes its opens. No open has a deny mode.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    limits::TEST_STATEIDS_MAX,
    nfs4::{
        Attributes, ClientId, Op, OpReply, StateOwner, Stateid, Status, open,
        ops::{
            close::CloseArgs,
            free_stateid::FreeStateidArgs,
            open::{OpenArgs, OpenClaim, OpenHow, OpenOk},
            test_stateid::TestStateidArgs,
        },
    },
    xdr::{List, Opaque},
};
use forebay_vfs::{
    Credentials, ObjectId, SOURCE_HANDLE_MAX, SourceError, SourceHandle,
    remote::{OpenPin, Purpose, RequestContext},
};
use futures_util::StreamExt;

use super::{
    callback,
    engine::{Engine, Request, TOO_MANY_OPS},
    errors::{Failure, is_retryable},
    open_table::{Closing, Key, Opens, current},
    session::Session,
    wire::{self, Results, take},
};
use crate::counters::Kind;

/// An open that no client holds is closed after one to two of these periods without use.
const IDLE_SWEEP: Duration = Duration::from_secs(3);
/// Maximum concurrent reclaims after a server restart.
const RECLAIMS_MAX: usize = 32;
/// Maximum concurrent COMPOUNDs of CLOSEs, and the CLOSEs in each.
const CLOSERS_MAX: usize = 8;
const CLOSES_MAX: usize = 24;
/// The arguments of PUTFH and CLOSE.
const CLOSE_BYTES: usize = 8 + SOURCE_HANDLE_MAX + 24;

/// Keeps a file's opens at the source.
#[derive(Debug)]
pub(super) struct OpenGuard {
    engine: Arc<Engine>,
    file: ObjectId,
}

impl OpenPin for OpenGuard {
    fn holds(&self) -> bool {
        self.engine.opens.has_held(&self.file, |_| true)
    }

    fn lacks_open(&self, user: &Credentials, writes: bool) -> bool {
        let serves = |key: &Key| key.user == *user && (!writes || key.access == open::ACCESS_WRITE);
        self.engine.opens.takes_further_opens() && !self.engine.opens.has_held(&self.file, serves)
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        close_each(&self.engine, self.engine.opens.release(self.file));
    }
}

/// A READ or WRITE in progress, during which its file's opens stay.
pub(super) struct Busy<'a> {
    engine: &'a Arc<Engine>,
    file: ObjectId,
    is_holder: bool,
}

impl<'a> Busy<'a> {
    pub(super) fn begin(engine: &'a Arc<Engine>, file: ObjectId) -> Self {
        Self { engine, file, is_holder: engine.opens.begin_request(file) }
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        close_each(self.engine, self.engine.opens.end_request(self.file, self.is_holder));
    }
}

impl Opens {
    /// Opens the file after the stateid `refused` was rejected. A different stateid in the table is reused instead.
    pub async fn open(&self, engine: &Arc<Engine>, key: &Key, refused: Stateid) -> Result<Stateid, Failure> {
        {
            let mut table = self.table.lock();
            match table.find(key).map(current) {
                Some(stateid) if stateid != refused => return Ok(stateid),
                _ => table.invalidate(key),
            }
        }
        let by = RequestContext { user: key.user.clone(), purpose: Purpose::Client };
        let ops = vec![wire::putfh(&key.file.handle), open_file(key, OpenClaim::FileHandle)];
        let mut results = engine.call(Request::mutation(engine, Kind::Open, &by, ops, 1)).await?;
        take!(results, PutFh)?;
        Ok(self.record(engine, key, &take!(results, Open)?))
    }

    /// Opens a file of mode `mode` for writing by its owner, who has write permission only within one COMPOUND.
    pub async fn open_despite_mode(&self, engine: &Arc<Engine>, key: &Key, mode: u32) -> Result<Stateid, Failure> {
        let by = RequestContext { user: key.user.clone(), purpose: Purpose::Client };
        let open = open_file(key, OpenClaim::FileHandle);
        let opened = open_despite_mode(engine, (&by, &key.file.handle), (open, mode), |it| engine.call(it)).await?;
        Ok(self.record(engine, key, &opened))
    }

    fn record(&self, engine: &Arc<Engine>, key: &Key, opened: &OpenOk) -> Stateid {
        return_delegation(engine, &key.file.handle, opened);
        close_each(engine, self.insert(key.clone(), opened.stateid));
        current(opened.stateid)
    }

    /// Opens a file and holds it open. `None` if too many opens are held.
    pub async fn hold(&self, engine: &Arc<Engine>, key: Key) -> Result<Option<OpenGuard>, Failure> {
        if !self.add_holder(&key) {
            return Ok(None);
        }
        let held = OpenGuard { engine: engine.clone(), file: key.file };
        // Run in a task, so that the open is recorded and later closed even if the caller is cancelled.
        let opening = tokio::spawn(async move {
            held.engine.opens.open(&held.engine, &key, Stateid::ANONYMOUS).await?;
            Ok(Some(held))
        });
        opening.await.unwrap_or(Err(Failure::from(SourceError::Unavailable)))
    }

    /// Reclaims all opens after a server restart. An open that cannot be reclaimed is opened again if it is held, and
    /// otherwise dropped.
    pub async fn reclaim(&self, engine: &Arc<Engine>, session: &Arc<Session>) {
        let all = futures_util::stream::iter(self.all());
        all.for_each_concurrent(RECLAIMS_MAX, |(key, before)| self.reclaim_one(engine, session, key, before)).await;
        self.reopen_held(engine);
    }

    async fn reclaim_one(&self, engine: &Arc<Engine>, session: &Arc<Session>, key: Key, before: Stateid) {
        let by = RequestContext { user: key.user.clone(), purpose: Purpose::Client };
        let ops = vec![wire::putfh(&key.file.handle), open_file(&key, OpenClaim::Previous(0))];
        let request = Request { essential: 0, ..Request::mutation(engine, Kind::Open, &by, ops, 1) };
        let reclaimed = match engine.call_in(session, request).await {
            Ok(mut results) => take!(results, PutFh).and_then(|()| take!(results, Open)),
            // The session was lost again. The next one reclaims.
            Err(_) => return,
        };
        let mut table = self.table.lock();
        if table.find(&key).is_some_and(|stateid| stateid != before) {
            return;
        }
        match reclaimed {
            Ok(opened) => {
                if let Some(held_open) = table.held.get_mut(&key) {
                    held_open.stateid = Some(opened.stateid);
                } else if let Some(cached) = table.cached.get_mut(&key) {
                    cached.stateid = opened.stateid;
                } else {
                    // The open was released meanwhile, and its CLOSE has the stateid from before the restart.
                    drop(table);
                    close_each(engine, [(key, opened.stateid)]);
                }
            }
            Err(status) => {
                tracing::debug!(status = status.name(), "cannot reclaim an open at the source");
                table.invalidate(&key);
            }
        }
    }

    /// Reopens held files whose state the source has lost, in the background, before they can be replaced or removed.
    fn reopen_held(&self, engine: &Arc<Engine>) {
        let lost: Vec<Key> = {
            let table = self.table.lock();
            table.held.iter().filter(|(_, held_open)| held_open.stateid.is_none()).map(|(key, _)| key.clone()).collect()
        };
        if lost.is_empty() {
            return;
        }
        tracing::info!(files = lost.len(), "reopening clients' open files at the source");
        let engine = engine.clone();
        tokio::spawn(async move {
            let all = futures_util::stream::iter(lost);
            // A temporary hold ensures that the new opens are eventually closed.
            all.for_each_concurrent(RECLAIMS_MAX, |key| async { drop(engine.opens.hold(&engine, key).await) }).await;
        });
    }

    /// Finds revoked opens with TEST_STATEID, frees them, and reopens those that are held.
    pub async fn free_revoked(&self, engine: &Arc<Engine>, session: &Arc<Session>) {
        for batch in self.all().chunks(TEST_STATEIDS_MAX.min(64)) {
            let stateids = List::new(batch.iter().map(|(_, stateid)| current(*stateid)).collect()).unwrap_or_default();
            let ops = vec![Op::TestStateid(TestStateidArgs { stateids })];
            let results = engine.call_in(session, Request::machine(engine, Kind::Session, ops)).await;
            let Ok(Ok(tested)) = results.map(|mut results| take!(results, TestStateid)) else { return };
            for ((key, stateid), status) in batch.iter().zip(tested.statuses.iter()) {
                if *status == Status::Ok {
                    continue;
                }
                self.table.lock().invalidate(key);
                let ops = vec![Op::FreeStateid(FreeStateidArgs { stateid: current(*stateid) })];
                let _ = engine.call_in(session, Request::machine(engine, Kind::Session, ops)).await;
            }
        }
        self.reopen_held(engine);
    }

    /// Closes idle opens that no client holds, since an open keeps a removed file's space allocated. Never returns.
    pub async fn close_idle(&self, engine: &Arc<Engine>) {
        loop {
            tokio::time::sleep(IDLE_SWEEP).await;
            close_each(engine, self.take_idle());
        }
    }

    pub async fn close_all(&self, engine: &Arc<Engine>) {
        let all =
            self.all().into_iter().map(|(key, stateid)| Closing { file: key.file.handle, stateid, user: key.user });
        let all: Vec<_> = all.chain(std::mem::take(&mut self.table.lock().to_close)).collect();
        for open in all {
            if send_close(engine, &open.file, open.stateid, None).await.is_ok_and(|status| status != Status::Ok) {
                close_as_user(engine, &open).await;
            }
        }
    }
}

/// Runs `open` while the owner of a file of mode `mode` has write permission.
pub(super) async fn open_despite_mode<F: Future<Output = Result<Results, SourceError>>>(
    engine: &Engine,
    (by, handle): (&RequestContext, &SourceHandle),
    (open, mode): (Op, u32),
    call: impl Fn(Request) -> F,
) -> Result<OpenOk, Failure> {
    let chmod = |mode| {
        let attributes = Attributes { mode: Some(mode), ..Attributes::default() };
        wire::setattr(Stateid::ANONYMOUS, attributes.to_fattr(&Attributes::NAMED))
    };
    let file = wire::putfh(handle);
    let ops = vec![file.clone(), chmod(mode | 0o200), open, chmod(mode)];
    let outcome = call(Request::mutation(engine, Kind::Open, by, ops, 2)).await;
    // A call that has failed as a whole may still have changed the mode.
    let needs_restoring = outcome
        .as_ref()
        .map_or(true, |results| results.status_at(1) == Some(Status::Ok) && results.status_at(3) != Some(Status::Ok));
    if needs_restoring {
        let restored = call(Request::mutation(engine, Kind::SetAttr, by, vec![file, chmod(mode)], 1)).await;
        if !restored.is_ok_and(|results| results.status_at(1) == Some(Status::Ok)) {
            tracing::warn!(file = ?handle, mode, "cannot restore a file's mode; its owner may now have write permission");
        }
    }
    let mut results = outcome?;
    take!(results, PutFh)?;
    if results.next().is_none_or(|reply| reply.status() != Status::Ok) {
        return Err(Status::Access.into());
    }
    Ok(take!(results, Open)?)
}

/// Sends CLOSE as the user `by`, or else as the machine. Returns its status.
pub(super) async fn send_close(
    engine: &Engine,
    file: &SourceHandle,
    stateid: Stateid,
    by: Option<&RequestContext>,
) -> Result<Status, SourceError> {
    let ops = close_ops(file, stateid).into();
    let request = match by {
        Some(by) => Request::read_only(engine, Kind::Close, by, ops),
        None => Request::machine(engine, Kind::Close, ops),
    };
    Ok(engine.call(request).await?.failed().unwrap_or(Status::Ok))
}

/// Closes opens that were removed from the table.
pub(super) fn close_each(engine: &Arc<Engine>, opens: impl IntoIterator<Item = (Key, Stateid)>) {
    for (key, stateid) in opens {
        close(engine, Closing { file: key.file.handle, stateid, user: key.user });
    }
}

/// Closes an open in the background. The CLOSE stays queued while the source is unreachable, because a leaked open
/// would keep the space of a removed file allocated.
fn close(engine: &Arc<Engine>, open: Closing) {
    // Without a runtime, no further call can be sent.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    {
        let mut table = engine.opens.table.lock();
        table.to_close.push(open);
        if table.closing >= CLOSERS_MAX {
            return;
        }
        table.closing += 1;
    }
    let engine = engine.clone();
    runtime.spawn(async move {
        // The other opens that are due now are queued meanwhile.
        tokio::task::yield_now().await;
        while let Some(mut opens) = engine.opens.next_to_close(closes_max(&engine)) {
            let ops = opens.iter().flat_map(|open| close_ops(&open.file, open.stateid)).collect();
            // Only the first CLOSE is retried in this COMPOUND, because it must not run twice.
            match engine.call(Request { essential: 2, ..Request::machine(&engine, Kind::Close, ops) }).await {
                Ok(results) => {
                    let failed = (0..2 * opens.len()).find_map(|index| {
                        Some((index / 2, results.status_at(index).unwrap_or(Status::ServerFault)))
                            .filter(|(_, status)| *status != Status::Ok)
                    });
                    let done = failed.map_or(opens.len(), |(index, status)| index + usize::from(!is_retryable(status)));
                    engine.opens.table.lock().to_close.extend(opens.drain(done..));
                    if let Some(refused) = failed.and_then(|(index, _)| opens.get(index)) {
                        close_as_user(&engine, refused).await;
                    }
                }
                // The limit on operations has been lowered.
                Err(TOO_MANY_OPS) if opens.len() > 1 => engine.opens.table.lock().to_close.append(&mut opens),
                // The call limit is reached, so retry later.
                Err(SourceError::Unavailable) if !engine.closed.is_cancelled() => {
                    engine.opens.table.lock().to_close.append(&mut opens);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                Err(error) => tracing::debug!(%error, "cannot close opens at the source"),
            }
        }
    });
}

/// Repeats a CLOSE that the source has refused to the machine, which may not be allowed to reach the file.
async fn close_as_user(engine: &Engine, open: &Closing) {
    let by = RequestContext { user: open.user.clone(), purpose: Purpose::Client };
    let closed = send_close(engine, &open.file, open.stateid, Some(&by)).await;
    if closed != Ok(Status::Ok) {
        tracing::debug!(?closed, "cannot close an open at the source");
    }
}

fn close_ops(file: &SourceHandle, stateid: Stateid) -> [Op; 2] {
    [wire::putfh(file), Op::Close(CloseArgs { seqid: 0, stateid })]
}

/// The number of CLOSEs that fit into a COMPOUND of the current session.
fn closes_max(engine: &Engine) -> usize {
    let room = |session: &Arc<Session>| (session.operations() / 2).min(session.request_room() / CLOSE_BYTES);
    engine.session.borrow().as_ref().map_or(1, room).clamp(1, CLOSES_MAX)
}

/// Returns a delegation that the server granted although none was wanted.
pub(super) fn return_delegation(engine: &Arc<Engine>, file: &SourceHandle, opened: &OpenOk) {
    if let Some(stateid) = opened.delegation.stateid() {
        callback::return_delegation(engine, wire::filehandle(file), stateid);
    }
}

fn open_file(key: &Key, claim: OpenClaim) -> Op {
    open_as(owner(&key.user, key.access), key.access, claim)
}

/// OPEN without creation.
pub(super) fn open_as(owner: StateOwner, access: u32, claim: OpenClaim) -> Op {
    // The "want" bits have no meaning in a reclaim, and some servers reject them.
    let want = if claim == OpenClaim::FileHandle { open::WANT_NO_DELEG } else { 0 };
    Op::Open(OpenArgs { seqid: 0, share_access: access | want, share_deny: 0, owner, how: OpenHow::NoCreate, claim })
}

/// One open-owner per user and access mode. The server keys an open by owner and file.
pub(super) fn owner(user: &Credentials, access: u32) -> StateOwner {
    let groups: Vec<u8> = user.groups.iter().flat_map(|group| group.to_be_bytes()).collect();
    let text = format!("{}.{}.{:x}.{access}", user.uid, user.gid, xxhash_rust::xxh3::xxh3_64(&groups));
    // RFC 8881 §18.16.3: the server ignores this client ID and uses the session's.
    StateOwner { clientid: ClientId(0), owner: Opaque::new(Bytes::from(text)).unwrap_or_default() }
}

/// Closes an open separately if the CLOSE in its COMPOUND failed or did not run.
pub(super) fn close_left_open(
    engine: &Arc<Engine>,
    (by, file): (&RequestContext, &SourceHandle),
    opened: &OpenOk,
    closed: Option<OpReply>,
) {
    if closed.is_none_or(|reply| reply.status() != Status::Ok) {
        close(engine, Closing { file: *file, stateid: opened.stateid, user: by.user.clone() });
    }
}
