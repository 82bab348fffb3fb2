//! The names of earlier releases. Each module is re-exported where its items were.

use bytes::{BytesMut, buf::Limit};

use crate::{
    cluster::{
        Version,
        frame::{Payload, PayloadLength},
    },
    nfs4::Bitmap,
    rpc::{RecordReader, ReplyHeader},
    xdr::Encoded,
};

impl Version {
    #[doc(hidden)]
    #[deprecated(note = "use `from_id`")]
    pub fn from_content(content: u64) -> Self {
        Self::from_id(content)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `id`")]
    pub fn content(self) -> Option<u64> {
        self.id()
    }
}

impl Payload {
    #[doc(hidden)]
    #[deprecated(note = "use `receive`")]
    pub fn keep(length: PayloadLength) -> Self {
        Self::receive(length)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `receive_into`")]
    pub fn keep_in(buffer: Vec<u8>, length: PayloadLength) -> Self {
        Self::receive_into(buffer, length)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `unfilled`")]
    pub fn room(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        self.unfilled()
    }
}

impl Bitmap {
    #[doc(hidden)]
    #[deprecated(note = "use `LINUX_DEFAULT`")]
    pub const OF_LINUX: Self = Self::LINUX_DEFAULT;
}

impl RecordReader {
    #[doc(hidden)]
    #[deprecated(note = "use `reserve`")]
    pub fn make_room(&self, input: &mut BytesMut, extra: usize) {
        self.reserve(input, extra);
    }
}

impl ReplyHeader {
    #[doc(hidden)]
    #[deprecated(note = "use `without_results`")]
    pub fn alone(self, xid: u32) -> Encoded {
        self.without_results(xid)
    }
}

impl Encoded {
    #[doc(hidden)]
    #[deprecated(note = "use `replace_prefix`")]
    pub fn behind(self, head: Encoded, replaced: usize) -> Self {
        self.replace_prefix(head, replaced)
    }
}

pub mod frame {
    #[deprecated(note = "use `FILL_REQUEST_MAX`")]
    pub const HOW_MAX: usize = crate::cluster::frame::FILL_REQUEST_MAX;
    #[deprecated(note = "use `ReplyBody`")]
    pub type Answer = crate::cluster::frame::ReplyBody;
}

pub mod nfs3 {
    pub use crate::nfs3::ProcedureResult as Answer;
}

pub mod rpc {
    pub use crate::rpc::starttls_reply as begin_tls;
    #[deprecated(note = "use `RelayedIdentity`")]
    pub type Vouched = crate::rpc::RelayedIdentity;
}
