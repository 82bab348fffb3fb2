//! ACCESS (RFC 8881 §18.1): checks which of the requested permissions the caller has.

use crate::xdr::xdr_struct;

xdr_struct! { pub struct AccessArgs { access: u32 } }
xdr_struct! { pub struct AccessOk { supported: u32, access: u32 } }
