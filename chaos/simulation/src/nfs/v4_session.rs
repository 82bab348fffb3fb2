//! An NFSv4.1 client's session: slots, retries, the lease, and the recovery of its state, as in Linux's `nfs4state.c`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_client::{compound_record, compound_reply, create_session_args};
use forebay_fixtures::{ops, value};
use forebay_proto::{
    nfs4::{
        ClientId, LimitedOpaque, LockType, Op, OpReply, SessionId, Status,
        ops::{
            destroy_session::DestroySessionArgs,
            exchange_id::{ClientOwner, ExchangeIdArgs, StateProtectArgs},
            lock::LockReply,
            sequence::SequenceArgs,
        },
    },
    xdr::{List, Opaque},
};
use forebay_vfs::locks::RangeLock;
use parking_lot::Mutex;
use tokio::{sync::RwLock, time::sleep};

use super::{Access, File, Handle, Locked, Transport};

const SLOTS: u32 = 32;
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(15);

/// The results of a COMPOUND after SEQUENCE.
pub(super) struct Replies(pub(super) Vec<OpReply>);

impl Replies {
    pub(super) fn status(&self) -> Status {
        self.0.last().map_or(Status::Ok, OpReply::status)
    }
}

struct Session {
    id: SessionId,
    clientid: ClientId,
    /// That of the CREATE_SESSION.
    sequence: u32,
    /// The last sequence ID of each free slot.
    slots: Mutex<BTreeMap<u32, u32>>,
}

/// The session is lost.
struct Lost;

pub(super) struct Client {
    pub(super) transport: Transport,
    /// A recovery waits for the calls in flight, and holds up new ones.
    session: RwLock<Option<Session>>,
    pub(super) opens: Mutex<BTreeMap<u32, Weak<File>>>,
}

async fn back_off(delay: &mut Duration) {
    sleep(*delay).await;
    *delay = (2 * *delay).min(DELAY_MAX);
}

pub(super) fn putfh(handle: &Handle) -> Op {
    ops::putfh(&Opaque::new(handle.clone()).expect("the server has sent it"))
}

/// Asks for no delegation, since the client caches nothing.
pub(super) fn share_access(access: Access) -> u32 {
    forebay_proto::nfs4::open::WANT_NO_DELEG | if access == Access::Read { ops::READ } else { ops::BOTH }
}

/// The offset and the length.
pub(super) fn extent(lock: RangeLock) -> (u64, u64) {
    (lock.first, (lock.last - lock.first).saturating_add(1))
}

impl Client {
    pub(super) fn new(transport: Transport) -> Self {
        Self { transport, session: RwLock::default(), opens: Mutex::default() }
    }

    /// Sends a COMPOUND until it has a result. `build` runs for each attempt, so that it has the current stateids.
    pub(super) async fn call(&self, build: impl Fn() -> Vec<Op>) -> Replies {
        let name = build().last().map_or("SEQUENCE", |op| op.number().name());
        let (_watched, mut delay) = (self.transport.watch(name), DELAY_MIN);
        loop {
            let guard = self.session.read().await;
            let (known, attempt) = match &*guard {
                Some(session) => (Some(session.id), self.attempt(session, build()).await),
                None => (None, Err(Lost)),
            };
            drop(guard);
            match attempt {
                Ok(replies) if matches!(replies.status(), Status::Delay | Status::Grace) => back_off(&mut delay).await,
                Ok(replies) => return replies,
                Err(Lost) => self.recover(known).await,
            }
        }
    }

    async fn attempt(&self, session: &Session, ops: Vec<Op>) -> Result<Replies, Lost> {
        let (slot, mut sequence) = session.slots.lock().pop_first().expect("the client has fewer calls than slots");
        let is_read = |op: &Op| {
            matches!(
                op,
                Op::PutFh(_)
                    | Op::PutRootFh(())
                    | Op::Lookup(_)
                    | Op::GetFh(())
                    | Op::GetAttr(_)
                    | Op::Read(_)
                    | Op::ReadDir(_)
            )
        };
        let cache_this = !ops.iter().all(is_read);
        let replies = loop {
            sequence += 1;
            let args = SequenceArgs { session: session.id, sequence, slot, highest_slot: SLOTS - 1, cache_this };
            let all: Vec<_> = [Op::Sequence(args)].into_iter().chain(ops.iter().cloned()).collect();
            let mut replies = self.send(&all).await;
            match (replies.0[0].status(), replies.status()) {
                (_, Status::RetryUncachedRep | Status::SeqFalseRetry) => {}
                (Status::Ok, _) => break Replies(replies.0.split_off(1)),
                (Status::Delay, _) => {
                    sequence -= 1;
                    sleep(DELAY_MAX).await;
                }
                (status, _) => {
                    self.transport.log(format_args!("SEQUENCE: {status:?}"));
                    // The recovery discards the session with its slots.
                    return Err(Lost);
                }
            }
        };
        session.slots.lock().insert(slot, sequence);
        if replies.status() != Status::Ok {
            self.transport.log(format_args!("{:?}", replies.0.last()));
        }
        Ok(replies)
    }

    async fn send(&self, ops: &[Op]) -> Replies {
        let record = compound_record(self.transport.next_number(), &self.transport.credential, 1, ops);
        Replies(compound_reply(self.transport.exchange(&record).await).expect("the server accepts the call").1)
    }

    /// Replaces the session `lost`, unless another call has.
    async fn recover(&self, lost: Option<SessionId>) {
        let mut current = self.session.write().await;
        if current.as_ref().map(|session| session.id) != lost {
            return;
        }
        if let Some(old) = current.take() {
            self.send(&[Op::DestroySession(DestroySessionArgs { session: old.id })]).await;
            *current = self.create_session(old.clientid, old.sequence + 1).await;
        }
        let mut delay = DELAY_MIN;
        while current.is_none() {
            match self.register().await {
                Some(session) if self.reclaim(&session).await.is_ok() => *current = Some(session),
                _ => back_off(&mut delay).await,
            }
        }
    }

    async fn create_session(&self, clientid: ClientId, sequence: u32) -> Option<Session> {
        let mut delay = DELAY_MIN;
        loop {
            let replies = self.send(&[Op::CreateSession(create_session_args(clientid, sequence, SLOTS, 8))]).await;
            self.transport.log(format_args!("CREATE_SESSION: {:?}", replies.status()));
            match replies.status() {
                Status::Ok => {
                    let created = value!(replies.0, CreateSession);
                    let slots = Mutex::new((0..created.fore.max_requests).map(|slot| (slot, 0)).collect());
                    return Some(Session { id: created.session, clientid, sequence, slots });
                }
                Status::Delay => back_off(&mut delay).await,
                _ => return None,
            }
        }
    }

    async fn register(&self) -> Option<Session> {
        let owner = LimitedOpaque::new(self.transport.name.clone()).expect("the name is short");
        let args = ExchangeIdArgs {
            owner: ClientOwner { verifier: [1; 8], owner },
            flags: 0,
            state_protect: StateProtectArgs::None,
            implementation: List::default(),
        };
        let OpReply::ExchangeId(Ok(exchanged)) = self.send(&[Op::ExchangeId(args)]).await.0.pop()? else { return None };
        self.create_session(exchanged.clientid, exchanged.sequence).await
    }

    /// An open that cannot be reclaimed is opened again at its next use. Such a lock is lost.
    async fn reclaim(&self, session: &Session) -> Result<(), Lost> {
        let call = async |ops: Vec<Op>| {
            let mut delay = DELAY_MIN;
            loop {
                match self.attempt(session, ops.clone()).await? {
                    replies if replies.status() == Status::Delay => back_off(&mut delay).await,
                    mut replies => return Ok(replies.0.pop()),
                }
            }
        };
        let opens: Vec<Arc<File>> = self.opens.lock().values().filter_map(Weak::upgrade).collect();
        for file in opens {
            let owner = file.owner.to_string();
            let opened =
                match call(vec![putfh(&file.handle), ops::reclaim(&owner, share_access(file.access), 0)]).await? {
                    Some(OpReply::Open(Ok(opened))) => Some(opened.stateid),
                    _ => None,
                };
            opened.into_iter().for_each(|stateid| *file.stateid.lock() = stateid);
            let Locked::Held(lock, _) = *file.lock.lock() else { continue };
            let (kind, (offset, length)) =
                (if lock.exclusive { LockType::Write } else { LockType::Read }, extent(lock));
            let locked = match opened {
                Some(open) => {
                    call(vec![putfh(&file.handle), ops::lock_or_reclaim(open, &owner, kind, offset, length, true)])
                        .await?
                }
                None => None,
            };
            *file.lock.lock() = match locked {
                Some(OpReply::Lock(LockReply::Ok(stateid))) => Locked::Held(lock, stateid),
                _ => Locked::Lost,
            };
        }
        call(vec![ops::reclaim_complete()]).await.map(drop)
    }
}
