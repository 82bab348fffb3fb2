//! XDR (RFC 4506): one reader, one writer, one codec trait.
//!
//! A [`Reader`] returns opaque data as slices of the record's `Bytes`, without copying. A [`Writer`] does not copy
//! large payloads given to [`Writer::payload`]. A list's bound is part of its type.

mod codec;
mod macros;
mod reader;
mod writer;

pub use codec::{List, Opaque, Xdr};
pub(crate) use macros::{xdr_enum, xdr_status, xdr_struct, xdr_union};
pub use reader::{Reader, XdrError};
pub use writer::{Encoded, Mark, Writer};
