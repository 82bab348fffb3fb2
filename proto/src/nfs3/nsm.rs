//! The network status monitor (chapter 11 of the Open Group's XNFS), by which lock managers announce their restarts.

use super::{ProcedureResult, nlm::NetObject, procedure::procedures};

pub const PROGRAM: u32 = 100_024;
pub const VERSION: u32 = 1;

/// `stat_chge`: the name of a host, and its new state number.
pub type StateChange = (NetObject, u32);

procedures! { PROGRAM, VERSION;
    0 Null "SM_NULL" (()) -> ();
    1 Stat "SM_STAT" (NetObject) -> StatResult;
    6 Notify "SM_NOTIFY" (StateChange) -> ();
}

/// `sm_stat_res`: 0 for success, and the state number.
pub(crate) type StatResult = (u32, u32);

impl ProcedureResult for StatResult {}
