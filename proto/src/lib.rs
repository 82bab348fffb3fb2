//! Forebay's wire formats. The crate is sans-IO: it uses no sockets, clocks, randomness or threads.
//!
//! It covers XDR ([`xdr`]), ONC RPC v2 ([`rpc`]), NFSv4.1/4.2 ([`nfs4`]), NFSv3 with MOUNT and the port mapper
//! ([`nfs3`]), the protocol between nodes ([`cluster`]), and their size limits ([`limits`]).
//!
//! Invariants: a decoded value's type guarantees its bounds; no input causes a panic; encoding a decoded value and
//! decoding it again gives the same value.

pub mod cluster;
pub mod limits;
pub mod nfs3;
pub mod nfs4;
pub mod rpc;
pub mod xdr;
