//! CLONE (RFC 7862 §15.13).
use crate::{nfs4::Stateid, xdr::xdr_struct};

xdr_struct! {
    /// `CLONE4args`. A count of 0 means up to the end of the source file.
    pub struct CloneArgs {
        source_stateid: Stateid,
        target_stateid: Stateid,
        source_offset: u64,
        target_offset: u64,
        count: u64,
    }
}

impl CloneArgs {
    /// `source` and `target` are each a stateid and an offset.
    pub fn new(source: (Stateid, u64), target: (Stateid, u64), count: u64) -> Self {
        Self {
            source_stateid: source.0,
            target_stateid: target.0,
            source_offset: source.1,
            target_offset: target.1,
            count,
        }
    }
}
