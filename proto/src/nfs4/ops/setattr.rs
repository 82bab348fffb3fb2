//! SETATTR (RFC 8881 §18.30).

use crate::{
    nfs4::{Bitmap, Fattr, Stateid, Status},
    xdr::xdr_struct,
};

xdr_struct! { pub struct SetAttrArgs { stateid: Stateid, attributes: Fattr } }
xdr_struct! {
    /// The result of SETATTR. It reports the attributes that were set, even on failure.
    pub struct SetAttrReply { status: Status, attributes_set: Bitmap }
}
impl SetAttrReply {
    pub fn status(&self) -> Status {
        self.status
    }
}
