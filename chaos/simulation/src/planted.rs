//! Bugs that a run may plant, to show that a rule can fail. Each has the effect of a bug in the product: it gives the nodes
//! other options than the rules assume, or changes what they and an NFSv4 filer tell each other.

use std::{collections::BTreeMap, sync::Arc};

use crate::compound::Compound;
use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        ClientId, LockType, Op, OpNumber, OpReply, SessionId, StateOwner, Status,
        ops::{
            lock::{LockDenied, LockReply},
            open::{CreateHow, OpenHow},
        },
    },
    xdr::Opaque,
};
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Bug {
    /// Nodes keep locks to themselves.
    LocalLocks,
    /// Every other READ returns the first data that a node has read from the file.
    OldData,
    /// Nodes do not tell each other of the versions that they have seen.
    NoInvalidation,
    /// Nodes of a remote site serve nothing without the source.
    NoStaleReads,
    /// A remote site serves a user whom the source has refused.
    ForgottenRefusal,
    MisplacedWrites,
    WrongBytes,
    HiddenNames,
    /// Listings fail with an I/O error.
    FailedListings,
    /// An exclusive creation accepts an existing file.
    UncheckedCreation,
    /// A REMOVE is executed, and then has to be tried again.
    RepeatedRemoval,
    /// No open is closed.
    KeptOpens,
    /// No shared lock of a whole file is granted.
    WithheldLocks,
    /// The filer keeps dropping the lock client.
    LostLockClient,
    /// All nodes get the first one's session.
    SharedSession,
    /// No session is destroyed.
    KeptSessions,
    /// Each unlock is sent twice.
    RepeatedUnlocks,
    Panic,
}

/// The bug of a run, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Plants {
    pub(crate) bug: Option<Bug>,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
struct Memory {
    first_session: Option<SessionId>,
    /// By filehandle.
    first_data: BTreeMap<Bytes, Bytes>,
    /// Makes a bug strike every other time.
    has_struck: bool,
}

impl Plants {
    pub(crate) fn new(bug: Option<Bug>) -> Self {
        Self { bug, memory: Arc::default() }
    }

    /// Options of the export, each after a comma.
    pub(crate) fn options(&self) -> &'static str {
        match self.bug {
            Some(Bug::LocalLocks) => ",locks=local",
            Some(Bug::NoStaleReads) => ",serve_stale=0",
            _ => "",
        }
    }

    /// Whether the filer drops a client now.
    pub(crate) fn evicts(&self, is_lock_client: bool) -> bool {
        is_lock_client && self.bug == Some(Bug::LostLockClient)
    }

    fn strikes(&self) -> bool {
        let mut memory = self.memory.lock();
        memory.has_struck = !memory.has_struck;
        memory.has_struck
    }

    /// Returns whether the call may have been changed.
    pub(crate) fn edit_call(&self, compound: &mut Compound) -> bool {
        let Some(bug) = self.bug else { return false };
        for op in &mut compound.ops {
            match (bug, op) {
                (Bug::MisplacedWrites, Op::Write(args)) if args.data.len() == 8 => args.offset += 64,
                (Bug::UncheckedCreation, Op::Open(args)) if args.how != OpenHow::NoCreate => {
                    args.how = OpenHow::Create(CreateHow::Unchecked(forebay_fixtures::ops::fattr(&Default::default())));
                }
                (Bug::KeptOpens, Op::Close(args)) => args.stateid.other = [1; 12],
                (Bug::KeptSessions, Op::DestroySession(args)) => args.session = SessionId([0; 16]),
                (Bug::Panic, Op::Rename(_)) if self.strikes() => drop(tokio::spawn(async { panic!("on purpose") })),
                _ => {}
            }
        }
        true
    }

    pub(crate) fn edit_reply(&self, compound: &Compound, reply: Bytes) -> Bytes {
        let Some(bug) = self.bug else { return reply };
        let (mut results, mut file) = (Compound::results(&reply), Bytes::new());
        for (op, result) in compound.ops.iter().zip(&mut results) {
            match (bug, op, &mut *result) {
                (Bug::WrongBytes, _, OpReply::Read(Ok(read))) if read.data.len() == 8 => {
                    read.data = Opaque::new(vec![0x55; 8]).expect("it is short");
                }
                (Bug::HiddenNames, _, OpReply::ReadDir(Ok(page))) => page.entries.retain(|it| *it.name != *b"current"),
                (Bug::FailedListings, _, OpReply::ReadDir(_)) => {
                    *result = OpReply::failed(OpNumber::ReadDir, Status::Io)
                }
                (Bug::RepeatedRemoval, _, OpReply::Remove(Ok(_)))
                | (Bug::RepeatedUnlocks, _, OpReply::LockU(Ok(_)))
                    if self.strikes() =>
                {
                    *result = OpReply::failed(op.number(), Status::Delay);
                }
                (Bug::SharedSession, _, OpReply::CreateSession(Ok(created))) => {
                    created.session = *self.memory.lock().first_session.get_or_insert(created.session);
                }
                (Bug::OldData, Op::PutFh(args), _) => file = args.handle.as_bytes().clone(),
                (Bug::OldData, _, OpReply::Read(Ok(read))) if read.data.len() == 8 => {
                    let (strikes, mut memory) = (self.strikes(), self.memory.lock());
                    let first = memory.first_data.entry(file.clone()).or_insert(read.data.as_bytes().clone());
                    if strikes {
                        read.data = Opaque::new(first.clone()).expect("it is short");
                    }
                }
                (Bug::WithheldLocks, Op::Lock(args), _) if (args.kind, args.length) == (LockType::Read, u64::MAX) => {
                    let owner = StateOwner { clientid: ClientId(0), owner: Opaque::default() };
                    let denied = LockDenied { offset: 0, length: u64::MAX, kind: LockType::Write, owner };
                    *result = OpReply::Lock(LockReply::Denied(denied));
                }
                _ => {}
            }
        }
        let length = results.iter().position(|result| result.status() != Status::Ok).map_or(results.len(), |at| at + 1);
        compound.reply(&results[..length])
    }
}
