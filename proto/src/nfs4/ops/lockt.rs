//! LOCKT (RFC 8881 §18.11): tests for a conflicting lock.

use crate::{
    nfs4::{LockType, StateOwner},
    xdr::xdr_struct,
};

xdr_struct! { pub struct LockTArgs { kind: LockType, offset: u64, length: u64, owner: StateOwner } }
