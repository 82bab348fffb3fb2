//! The network lock manager, version 4 (RFC 1813 §6, and chapter 10 of the Open Group's XNFS).

use super::{FileHandle, ProcedureResult, procedure::procedures};
use crate::{
    limits::OPAQUE_LIMIT,
    xdr::{Opaque, Reader, Writer, Xdr, XdrError, xdr_enum, xdr_struct},
};

pub const PROGRAM: u32 = 100_021;
pub const VERSION: u32 = 4;

/// `netobj`, and a host name.
pub type NetObject = Opaque<OPAQUE_LIMIT>;

procedures! { PROGRAM, VERSION;
    0 Null "NULL" (()) -> ();
    1 Test "TEST" (TestArgs) -> TestResult;
    2 Lock "LOCK" (LockArgs) -> LockResult;
    3 Cancel "CANCEL" (CancelArgs) -> LockResult;
    4 Unlock "UNLOCK" (UnlockArgs) -> LockResult;
    5 Granted "GRANTED" (TestArgs) -> LockResult;
    22 NonMonitoredLock "NM_LOCK" (LockArgs) -> LockResult;
    23 FreeAll "FREE_ALL" (super::nsm::StateChange) -> ();
}

xdr_enum! {
    /// `nlm4_stats`.
    pub enum Status {
        Granted = 0,
        Denied = 1,
        DeniedNoLocks = 2,
        Blocked = 3,
        DeniedGracePeriod = 4,
        Deadlock = 5,
        ReadOnly = 6,
        StaleHandle = 7,
        TooBig = 8,
        Failed = 9,
    }
}

/// `nlm4_res`: the cookie of the call, and its status.
pub type LockResult = (NetObject, Status);

impl ProcedureResult for LockResult {}

xdr_struct! {
    /// `nlm4_lock`. `svid` identifies a process of the caller, and a length of 0 reaches to the end of the file.
    #[derive(Default)]
    pub struct Region { caller_name: NetObject, file: FileHandle, owner: NetObject, svid: u32, offset: u64, length: u64 }
}

xdr_struct! {
    /// `nlm4_testargs`.
    #[derive(Default)]
    pub struct TestArgs { cookie: NetObject, exclusive: bool, region: Region }
}

xdr_struct! {
    /// `nlm4_lockargs`. `state` is the caller's NSM state number.
    #[derive(Default)]
    pub struct LockArgs { cookie: NetObject, block: bool, exclusive: bool, region: Region, reclaim: bool, state: u32 }
}

xdr_struct! {
    /// `nlm4_cancargs`.
    #[derive(Default)]
    pub struct CancelArgs { cookie: NetObject, block: bool, exclusive: bool, region: Region }
}

xdr_struct! {
    /// `nlm4_unlockargs`.
    #[derive(Default)]
    pub struct UnlockArgs { cookie: NetObject, region: Region }
}

xdr_struct! {
    /// `nlm4_holder`.
    #[derive(Default)]
    pub struct Holder { exclusive: bool, svid: u32, owner: NetObject, offset: u64, length: u64 }
}

/// `nlm4_testres`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestResult {
    pub cookie: NetObject,
    pub status: Status,
    /// Meaningful only with [`Status::Denied`].
    pub holder: Holder,
}

impl TestResult {
    pub fn new(cookie: NetObject, status: Status, holder: Holder) -> Self {
        Self { cookie, status, holder }
    }
}

impl Xdr for TestResult {
    fn encode(&self, writer: &mut Writer) {
        self.cookie.encode(writer);
        self.status.encode(writer);
        if self.status == Status::Denied {
            self.holder.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let (cookie, status) = LockResult::decode(reader)?;
        let holder = if status == Status::Denied { Holder::decode(reader)? } else { Holder::default() };
        Ok(Self { cookie, status, holder })
    }
}

impl ProcedureResult for TestResult {}
