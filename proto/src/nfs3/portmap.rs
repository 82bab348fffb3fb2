//! The port mapper, version 2 (RFC 1833 §3): which port a program listens on.

use super::procedure::procedures;
use crate::xdr::xdr_struct;

/// The port mapper's RPC program number.
pub const PROGRAM: u32 = 100_000;
pub const VERSION: u32 = 2;
/// The port mapper's well-known port.
pub const PORT: u16 = 111;
/// `IPPROTO_TCP`, as a mapping's protocol.
pub const TCP: u32 = 6;

procedures! { PROGRAM, VERSION;
    0 Null "NULL" (()) -> ();
    1 Set "SET" (Mapping) -> bool;
    2 Unset "UNSET" (Mapping) -> bool;
    3 GetPort "GETPORT" (Mapping) -> u32;
}

xdr_struct! {
    /// `mapping`. GETPORT and UNSET ignore the port.
    #[derive(Copy)]
    pub struct Mapping { program: u32, version: u32, protocol: u32, port: u32 }
}
