//! LINK (RFC 8881 §18.9): links the saved filehandle into the current filehandle's directory.

use crate::{nfs4::Component, xdr::xdr_struct};

xdr_struct! { pub struct LinkArgs { name: Component } }
