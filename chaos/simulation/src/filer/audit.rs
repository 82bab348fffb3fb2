//! The rules for what nodes send to an NFSv4 filer: who may use a session, and who may write under a lock.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use forebay_fixtures::model::Files;
use forebay_proto::nfs4::{Op, OpReply, Status};
use forebay_server::server::inspection::StateReport;

use crate::{compound::Compound, history::History, source::FENCED};

type SessionId = [u8; 16];

pub(super) struct Audit {
    history: Arc<History>,
    /// The inode of the file that is written only under its lock.
    guarded: u64,
    /// The client ID of each session.
    clients: BTreeMap<SessionId, u64>,
    /// The process that has first used each session.
    users: BTreeMap<SessionId, SocketAddr>,
    /// By client ID, the sessions in which locks have changed, in order.
    lockers: BTreeMap<u64, Vec<SessionId>>,
    pub(super) lock_calls: u64,
}

fn session_of(compound: &Compound) -> Option<SessionId> {
    if let Some(Op::Sequence(args)) = compound.ops.first() { Some(args.session.0) } else { None }
}

fn guarded_data(files: &Files) -> Option<[u8; 8]> {
    files.get(FENCED).first_chunk().copied()
}

impl Audit {
    pub(super) fn new(history: Arc<History>, files: &Files) -> Self {
        let (clients, users, lockers) = Default::default();
        Self { history, guarded: files.stat(FENCED).fileid, clients, users, lockers, lock_calls: 0 }
    }

    /// Whether a node has changed locks under this client ID.
    pub(super) fn is_lock_client(&self, client: u64) -> bool {
        self.lockers.contains_key(&client)
    }

    /// Returns the data of the guarded file, if the call writes.
    pub(super) fn before(&mut self, files: &Files, process: SocketAddr, compound: &Compound) -> Option<[u8; 8]> {
        if let Some(session) = session_of(compound)
            && let first = *self.users.entry(session).or_insert(process)
            && first != process
        {
            self.history.notice("one-process-per-session", format!("{first} and {process} use one session"));
        }
        compound.ops.iter().any(|op| matches!(op, Op::Write(_))).then(|| guarded_data(files))?
    }

    /// `locks` lists the filer's locks.
    pub(super) fn after(
        &mut self,
        files: &Files,
        (compound, reply): (&Compound, &Bytes),
        data_before: Option<[u8; 8]>,
        locks: impl Fn() -> Vec<StateReport>,
    ) {
        if let [Op::CreateSession(args)] = &compound.ops[..]
            && let [OpReply::CreateSession(Ok(created))] = &Compound::results(reply)[..]
        {
            self.clients.insert(created.session.0, args.clientid.0);
        }
        let Some((session, &client)) = session_of(compound).and_then(|it| Some((it, self.clients.get(&it)?))) else {
            return;
        };
        let permits = |lock: &StateReport| lock.client == client && lock.is_write && lock.inode == Some(self.guarded);
        if data_before.is_some() && data_before != guarded_data(files) && !locks().iter().any(permits) {
            self.history.notice("fenced-writes", format!("client ID {client:x} writes {FENCED} without its lock"));
        }
        if compound.ops.iter().any(|op| matches!(op, Op::Lock(_) | Op::LockU(_))) {
            self.lock_calls += 1;
            let is_executed = Compound::results(reply).last().is_some_and(|last| last.status() == Status::Ok);
            let sessions = self.lockers.entry(client).or_default();
            if is_executed && sessions.last() != Some(&session) {
                if sessions.contains(&session) {
                    self.history.notice("fenced-sessions", format!("a replaced session of {client:x} changes locks"));
                }
                sessions.push(session);
            }
        }
    }
}
