//! An RPC connection: matches replies to calls by transaction ID (XID), and queues the server's callbacks.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use forebay_proto::{
    nfs4::{CompoundHeader, Op, OpReply, PROC_COMPOUND, PROC_NULL, PROGRAM, ReplyHeader as CompoundReply, VERSION},
    rpc::{self, AcceptStatus, CallHeader, Credential, RecordReader, Reply, marker},
    xdr::{Encoded, Opaque, Reader, Writer, Xdr, XdrError},
};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, oneshot},
    task::AbortHandle,
};

use crate::{
    encrypted,
    socket::{Socket, WriteHalf},
};

/// Maximum size of a reply record: a full READ with its headers, plus a margin for servers that send more.
const REPLY_MAX: u32 = 8 << 20;
/// Capacity of the callback queue. Further callbacks are dropped.
const CALLBACKS_MAX: usize = 16;
/// The `msg_type` of a call (RFC 5531 §9), which follows the XID.
const CALL: [u8; 4] = [0; 4];

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The connection failed or was closed.
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    /// The server rejected the call at the RPC level.
    #[error("the server refused the call: {0:?}")]
    Refused(rpc::ReplyHeader),
    /// The reply cannot be decoded.
    #[error("reply: {0}")]
    Reply(#[from] XdrError),
    /// An operation failed.
    #[error("{operation}: NFS4ERR_{}", status.name())]
    Status {
        /// The RFC's name of the operation.
        operation: &'static str,
        status: forebay_proto::nfs4::Status,
    },
}

#[derive(Debug)]
struct Output {
    stream: Box<dyn WriteHalf>,
    /// A record has been sent only in part. The server would take the next one for its remainder.
    is_cut: bool,
}

type PendingCalls = Arc<Mutex<Option<HashMap<u32, oneshot::Sender<Bytes>>>>>;
type CallbackSender = Arc<Mutex<Option<mpsc::Sender<Bytes>>>>;

/// A connection. Calls may be made from many tasks at once.
#[derive(Debug)]
pub struct Connection {
    output: tokio::sync::Mutex<Output>,
    pending: PendingCalls,
    callbacks: CallbackSender,
    /// The initial callback queue, until [`Connection::calls`] takes it. The first callback can arrive right after the
    /// CREATE_SESSION reply.
    first_receiver: Mutex<Option<mpsc::Receiver<Bytes>>>,
    xid: AtomicU32,
    credential: Credential,
    reader: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Connection {
    /// Connects; every call carries `credential`.
    pub async fn connect(address: SocketAddr, credential: Credential) -> io::Result<Self> {
        Self::over(TcpStream::connect(address).await?, credential)
    }

    /// Like [`Connection::connect`], on an established connection.
    pub fn over(stream: impl Into<Socket>, credential: Credential) -> io::Result<Self> {
        let stream = stream.into();
        stream.tcp().into_iter().try_for_each(|tcp| tcp.set_nodelay(true))?;
        let (reader, writer) = stream.into_split();
        Ok(Self::from_halves(reader, writer, credential))
    }

    /// Like [`Connection::connect`], with RPC-with-TLS. The server's certificate must be valid for `name`.
    ///
    /// # Errors
    /// The connection fails, the server does not support TLS, or either side rejects the other's certificate.
    pub async fn encrypted(
        address: SocketAddr,
        credential: Credential,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<Self> {
        Self::encrypted_over(TcpStream::connect(address).await?, credential, config, name).await
    }

    /// Like [`Connection::encrypted`], on an established TCP stream.
    ///
    /// # Errors
    /// As [`Connection::encrypted`].
    pub async fn encrypted_over(
        stream: TcpStream,
        credential: Credential,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let (reader, writer) = tokio::io::split(encrypted::upgrade(stream, (PROGRAM, VERSION), config, name).await?);
        Ok(Self::from_halves(reader, writer, credential))
    }

    /// Creates a connection over any pair of byte streams.
    pub fn from_halves(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + std::fmt::Debug + Send + Unpin + 'static,
        credential: Credential,
    ) -> Self {
        let pending: PendingCalls = Arc::new(Mutex::new(Some(HashMap::new())));
        let (sender, first_receiver) = mpsc::channel(CALLBACKS_MAX);
        let callbacks: CallbackSender = Arc::new(Mutex::new(Some(sender)));
        let task = tokio::spawn(read_replies(reader, pending.clone(), callbacks.clone()));
        Self {
            output: tokio::sync::Mutex::new(Output { stream: Box::new(writer), is_cut: false }),
            pending,
            callbacks,
            first_receiver: Mutex::new(Some(first_receiver)),
            xid: AtomicU32::new(1),
            credential,
            reader: task.abort_handle(),
        }
    }

    /// Sends an encoded record and returns the reply record, matched by the XID in its first four bytes.
    pub async fn raw(&self, record: Encoded) -> Result<Bytes, CallError> {
        let first = record.segments().first().and_then(|segment| segment.first_chunk::<4>());
        let xid = first.map_or(0, |xid| u32::from_be_bytes(*xid));
        let (sender, receiver) = oneshot::channel();
        match self.pending.lock().as_mut() {
            Some(pending) => pending.insert(xid, sender),
            None => return Err(closed().into()),
        };
        self.send(&record).await?;
        receiver.await.map_err(|_| closed().into())
    }

    /// Sends a record without waiting for a reply, such as the reply to a callback. If the future is dropped in the
    /// middle of the record, the connection fails.
    pub async fn send(&self, record: &Encoded) -> io::Result<()> {
        let Output { stream: writer, is_cut } = &mut *self.output.lock().await;
        if std::mem::replace(is_cut, true) {
            writer.shutdown().await?;
            return Err(closed());
        }
        let mut bytes = BytesMut::with_capacity(record.len().min(64 << 10) + 4);
        bytes.extend_from_slice(&marker(record.len()));
        for segment in record.segments() {
            // Coalesce small segments, and write large ones directly to avoid a copy.
            if segment.len() > 16 << 10 {
                writer.write_all(&bytes).await?;
                bytes.clear();
                writer.write_all(segment).await?;
            } else {
                bytes.extend_from_slice(segment);
            }
        }
        writer.write_all(&bytes).await?;
        *is_cut = false;
        writer.flush().await
    }

    /// Returns a receiver for the server's callbacks, replacing any earlier one. The first receiver also gets the
    /// callbacks that arrived before it was requested.
    pub fn calls(&self) -> mpsc::Receiver<Bytes> {
        if let Some(calls) = self.first_receiver.lock().take() {
            return calls;
        }
        let (sender, calls) = mpsc::channel(CALLBACKS_MAX);
        *self.callbacks.lock() = Some(sender);
        calls
    }

    /// A fresh transaction id.
    pub fn next_xid(&self) -> u32 {
        self.xid.fetch_add(1, Ordering::Relaxed)
    }

    /// The credential of every call.
    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    pub async fn null(&self) -> Result<(), CallError> {
        let xid = self.next_xid();
        let mut writer = Writer::new();
        call_header(xid, PROC_NULL, &self.credential).encode(&mut writer);
        accepted(self.raw(writer.finish()).await?).map(drop)
    }

    /// Sends one COMPOUND, and returns its status and the results of the operations that ran.
    pub async fn compound(
        &self,
        minor_version: u32,
        ops: &[Op],
    ) -> Result<(forebay_proto::nfs4::Status, Vec<OpReply>), CallError> {
        let record = compound_record(self.next_xid(), &self.credential, minor_version, ops);
        compound_reply(self.raw(record).await?)
    }
}

/// Decodes a COMPOUND reply record into its status and the results of the operations that ran.
pub fn compound_reply(record: Bytes) -> Result<(forebay_proto::nfs4::Status, Vec<OpReply>), CallError> {
    let mut results = accepted(record)?;
    let (header, replies) = CompoundReply::decode_all(&mut results)?;
    results.finish()?;
    Ok((header.status, replies))
}

pub fn compound_record(xid: u32, credential: &Credential, minor_version: u32, ops: &[Op]) -> Encoded {
    let mut writer = Writer::new();
    call_header(xid, PROC_COMPOUND, credential).encode(&mut writer);
    let operations = u32::try_from(ops.len()).expect("a COMPOUND has few operations");
    CompoundHeader { tag: Opaque::default(), minor_version, operations }.encode(&mut writer);
    ops.iter().for_each(|op| op.encode(&mut writer));
    writer.finish()
}

fn call_header(xid: u32, procedure: u32, credential: &Credential) -> CallHeader {
    CallHeader { xid, program: PROGRAM, version: VERSION, procedure, credential: credential.clone() }
}

pub(super) fn accepted(record: Bytes) -> Result<Reader, CallError> {
    let reply = Reply::decode(Reader::new(record))?;
    match reply.header {
        rpc::ReplyHeader::Accepted(AcceptStatus::Success) => Ok(reply.results),
        refused => Err(CallError::Refused(refused)),
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "closed by the server")
}

async fn read_replies(mut reader: impl AsyncRead + Unpin, pending: PendingCalls, callbacks: CallbackSender) {
    let mut records = RecordReader::new(REPLY_MAX);
    let mut input = BytesMut::new();
    loop {
        match records.next_record(&mut input) {
            Ok(Some(record)) if record.get(4..8) == Some(&CALL) => {
                // The callback is dropped if the receiver is gone or the queue is full.
                let _ = callbacks.lock().as_ref().map(|callbacks| callbacks.try_send(record));
            }
            Ok(Some(record)) => deliver(&pending, record),
            Ok(None) => {
                records.reserve(&mut input, 16 << 10);
                if !matches!(reader.read_buf(&mut input).await, Ok(1..)) {
                    break;
                }
            }
            Err(_) => break,
        }
    }
    // Fail all pending and future calls.
    pending.lock().take();
    callbacks.lock().take();
}

fn deliver(pending: &PendingCalls, record: Bytes) {
    let Some(xid) = record.first_chunk::<4>().map(|xid| u32::from_be_bytes(*xid)) else { return };
    let sender = pending.lock().as_mut().and_then(|pending| pending.remove(&xid));
    // The caller may have stopped waiting for this reply.
    if let Some(sender) = sender {
        let _ = sender.send(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_record_follows_one_that_was_cut() {
        let (near, mut far) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(near);
        let connection = Connection::from_halves(reader, writer, Credential::None);
        let record = Encoded::from(Bytes::from(vec![1; 100]));
        tokio::select! {
            biased;
            _ = connection.send(&record) => panic!("the record exceeds the buffer"),
            () = std::future::ready(()) => {}
        }
        far.read_exact(&mut [0; 64]).await.unwrap();
        assert!(connection.send(&Encoded::from(Bytes::from(vec![2; 8]))).await.is_err());
        assert_eq!(far.read(&mut [0; 64]).await.unwrap(), 0);
    }
}
