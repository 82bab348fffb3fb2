//! The names of earlier releases. Each module is re-exported where its items were.

use bytes::Bytes;
use forebay_proto::{
    nfs4::{
        ClientId, Status,
        callback::{CallbackOp, CallbackReply, CbLayoutRecallArgs},
    },
    rpc::Credential,
    xdr::Encoded,
};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{BackChannel, CallError, Connection, Session, SessionOptions};

impl BackChannel {
    #[doc(hidden)]
    #[deprecated(note = "use `handle`")]
    pub fn answer(&mut self, call: Bytes, on_recall: impl Fn(&CbLayoutRecallArgs) -> Status) -> Option<Encoded> {
        self.handle(call, on_recall)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `handle_with`")]
    pub fn answer_each(
        &mut self,
        call: Bytes,
        run: impl FnMut(&CallbackOp) -> Option<CallbackReply>,
    ) -> Option<Encoded> {
        self.handle_with(call, run)
    }
}

impl Connection {
    #[doc(hidden)]
    #[deprecated(note = "use `from_halves`")]
    pub fn within(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + std::fmt::Debug + Send + Unpin + 'static,
        credential: Credential,
    ) -> Self {
        Self::from_halves(reader, writer, credential)
    }
}

impl Session {
    #[doc(hidden)]
    #[deprecated(note = "use `resume`")]
    pub async fn again(options: &SessionOptions, clientid: ClientId, sequence: u32) -> Result<Self, CallError> {
        Self::resume(options, clientid, sequence).await
    }
}

pub mod encrypted {
    pub use crate::encrypted::{handshake as within, round_trip as ask, upgrade as begin};
}

pub mod layouts {
    pub use crate::layouts::segment as told;
    #[deprecated(note = "use `Segment`")]
    pub type Stretch = crate::layouts::Segment;
}
