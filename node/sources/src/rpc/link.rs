//! One RPC connection to a source: record marking, XIDs, a reader task and a writer task.
//!
//! A record is written completely or the connection is closed. Each reply has its own buffer of the record's size. When
//! the connection closes, all pending calls fail at once. Slots and retries are up to the caller.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};
use forebay_client::socket::Socket;
use forebay_proto::{
    nfs4::PROC_NULL,
    rpc::{CallHeader, Credential, RecordReader, marker},
    xdr::{Encoded, Writer},
};
use forebay_vfs::mutation::Permit;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    sync::{mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

/// Maximum record size: a full READ reply, with a margin for servers that send more.
const REPLY_MAX: u32 = 8 << 20;
/// Capacity of the send queue. It exceeds the calls in flight, to leave room for probes and callbacks.
const QUEUE_CAPACITY: usize = super::limit::CALLS_MAX + 32;
/// Size of the read buffer, which can take several small replies at once.
const BUFFER_BYTES: usize = 16 << 10;
/// Segments up to this size are coalesced into one write.
const COALESCE_MAX: usize = 16 << 10;

/// A callback from the server.
#[derive(Debug)]
pub(crate) struct Callback {
    pub record: Bytes,
    /// The connection on which it arrived, and on which to reply.
    pub link: Arc<Link>,
}

/// A call that awaits its reply.
#[derive(Debug)]
struct PendingCall {
    reply: oneshot::Sender<Bytes>,
    weight: usize,
}

/// A record to be written, and the permit of the mutation that it belongs to.
type Outgoing = (Encoded, Option<Permit>);

/// The connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

/// A connection. Calls may be made from many tasks at once.
#[derive(Debug)]
pub(crate) struct Link {
    /// The other end.
    pub peer: SocketAddr,
    /// Cancelled when the connection is closed.
    pub closed: CancellationToken,
    queue: mpsc::Sender<Outgoing>,
    pending: Mutex<Option<HashMap<u32, PendingCall>>>,
    next_xid: AtomicU32,
    load: AtomicUsize,
    started: Instant,
    last_received_ms: AtomicU64,
    /// The number of reads that returned data.
    reads: AtomicU64,
    /// A NULL call was sent and nothing has been received since.
    is_probed: AtomicBool,
}

impl Link {
    /// Starts the tasks of a connection.
    pub fn start(stream: Socket, callbacks: mpsc::Sender<Callback>) -> io::Result<Arc<Self>> {
        let peer = stream.peer_addr()?;
        let (reader, writer) = stream.into_split();
        Ok(Self::from_stream(peer, reader, writer, callbacks))
    }

    /// Like `start`, on any byte stream.
    pub fn from_stream(
        peer: SocketAddr,
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        callbacks: mpsc::Sender<Callback>,
    ) -> Arc<Self> {
        let (queue, queued) = mpsc::channel(QUEUE_CAPACITY);
        let link = Arc::new(Self {
            peer,
            closed: CancellationToken::new(),
            queue,
            pending: Mutex::new(Some(HashMap::new())),
            next_xid: AtomicU32::new(uuid::Uuid::new_v4().as_u128() as u32),
            load: AtomicUsize::new(0),
            started: Instant::now(),
            last_received_ms: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            is_probed: AtomicBool::new(false),
        });
        tokio::spawn(write_all(queued, writer, link.closed.clone()));
        tokio::spawn(read_all(link.clone(), reader, callbacks));
        link
    }

    /// Sends the record that `build` encodes for a new XID. `weight` is the estimated size of call and reply. If the
    /// future is dropped before it completes, nothing was sent.
    pub async fn send(
        &self,
        weight: usize,
        build: impl FnOnce(u32) -> Encoded,
    ) -> Result<oneshot::Receiver<Bytes>, Closed> {
        self.send_with(None, weight, build).await
    }

    /// As [`Link::send`]. The connection is reset if `permit` expires before the call is written.
    pub async fn send_with(
        &self,
        permit: Option<Permit>,
        weight: usize,
        build: impl FnOnce(u32) -> Encoded,
    ) -> Result<oneshot::Receiver<Bytes>, Closed> {
        self.send_as(self.next_xid.fetch_add(1, Ordering::Relaxed), permit, weight, build).await
    }

    /// As [`Link::send_with`], with a transaction ID that the caller has chosen. No other call in flight on this
    /// connection may have it.
    pub async fn send_as(
        &self,
        xid: u32,
        permit: Option<Permit>,
        weight: usize,
        build: impl FnOnce(u32) -> Encoded,
    ) -> Result<oneshot::Receiver<Bytes>, Closed> {
        let slot = tokio::select! {
            biased;
            slot = self.queue.reserve() => slot.map_err(|_| Closed)?,
            () = self.closed.cancelled() => return Err(Closed),
        };
        let (reply, receiver) = oneshot::channel();
        match self.pending.lock().as_mut() {
            Some(pending) => {
                if pending.is_empty() {
                    // Measure silence from the first outstanding call.
                    self.reset_silence();
                }
                // A retransmission on the same connection replaces the earlier waiter.
                if let Some(before) = pending.insert(xid, PendingCall { reply, weight }) {
                    self.load.fetch_sub(before.weight, Ordering::Relaxed);
                }
            }
            None => return Err(Closed),
        }
        self.load.fetch_add(weight, Ordering::Relaxed);
        slot.send((build(xid), permit));
        Ok(receiver)
    }

    /// Sends a NULL call if the connection has been silent for `silence`. Its reply shows that the source is only slow.
    /// `xid` is for a caller that chooses the transaction IDs on this connection.
    pub fn probe(&self, silence: Duration, (program, version): (u32, u32), xid: Option<u32>) {
        if self.silent_for() < silence || self.is_probed.swap(true, Ordering::Relaxed) {
            return;
        }
        let xid = xid.unwrap_or_else(|| self.next_xid.fetch_add(1, Ordering::Relaxed));
        let mut writer = Writer::new();
        CallHeader { xid, program, version, procedure: PROC_NULL, credential: Credential::None }.encode(&mut writer);
        let _ = self.queue.try_send((writer.finish(), None));
    }

    /// Sends the reply to a callback. It is dropped if the queue is full, and the server then retries.
    pub fn send_reply(&self, record: Encoded) {
        let _ = self.queue.try_send((record, None));
    }

    /// Estimated bytes of calls and replies in flight.
    pub fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed)
    }

    /// How long nothing has been received while calls were outstanding.
    pub fn silent_for(&self) -> Duration {
        if self.is_idle() {
            return Duration::ZERO;
        }
        let last_received = Duration::from_millis(self.last_received_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(last_received)
    }

    /// Whether any data has been received on this connection.
    pub fn has_received(&self) -> bool {
        self.reads() > 0
    }

    /// A number that grows whenever data is received.
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Whether no call is outstanding.
    pub fn is_idle(&self) -> bool {
        self.pending.lock().as_ref().is_none_or(HashMap::is_empty)
    }

    fn note_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.is_probed.store(false, Ordering::Relaxed);
        self.reset_silence();
    }

    fn reset_silence(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_received_ms.store(now, Ordering::Relaxed);
    }

    fn deliver(self: &Arc<Self>, record: Bytes, callbacks: &mpsc::Sender<Callback>) {
        let word = |offset: usize| {
            record.get(offset..offset + 4).and_then(|word| word.try_into().ok()).map(u32::from_be_bytes)
        };
        match (word(0), word(4)) {
            (Some(xid), Some(1)) => {
                let pending = self.pending.lock().as_mut().and_then(|pending| pending.remove(&xid));
                if let Some(pending) = pending {
                    self.load.fetch_sub(pending.weight, Ordering::Relaxed);
                    let _ = pending.reply.send(record);
                }
            }
            (Some(_), Some(0)) => {
                // Drop the callback if the queue is full. The server will retry it.
                let _ = callbacks.try_send(Callback { record, link: self.clone() });
            }
            _ => self.closed.cancel(),
        }
    }
}

async fn write_all(
    mut queued: mpsc::Receiver<Outgoing>,
    mut writer: impl AsyncWrite + Unpin,
    closed: CancellationToken,
) {
    let writing = async {
        let mut records = Vec::new();
        let mut small = BytesMut::new();
        while queued.recv_many(&mut records, 32).await > 0 {
            for (record, permit) in records.drain(..) {
                if permit.is_some_and(|permit| !permit.is_valid()) {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                small.extend_from_slice(&marker(record.len()));
                for segment in record.segments() {
                    if segment.len() <= COALESCE_MAX {
                        small.extend_from_slice(segment);
                        continue;
                    }
                    writer.write_all(&small).await?;
                    small.clear();
                    writer.write_all(segment).await?;
                }
            }
            writer.write_all(&small).await?;
            small.clear();
            writer.flush().await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        () = closed.cancelled() => {}
        _ = writing => {}
    }
    closed.cancel();
}

async fn read_all(link: Arc<Link>, reader: impl AsyncRead + Unpin, callbacks: mpsc::Sender<Callback>) {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    let reading = async {
        while let Ok(record) = read_record(&mut reader, || link.note_read()).await {
            link.deliver(record, &callbacks);
        }
    };
    tokio::select! {
        () = reading => {}
        () = link.closed.cancelled() => {}
    }
    link.closed.cancel();
    link.pending.lock().take();
}

/// Reads a record into a buffer of its own size, because slices of it are cached for a long time.
async fn read_record(reader: &mut (impl AsyncRead + Unpin), on_read: impl Fn()) -> io::Result<Bytes> {
    let (mut records, mut input) = (RecordReader::new(REPLY_MAX), BytesMut::new());
    loop {
        if let Some(record) = records.next_record(&mut input).map_err(io::Error::other)? {
            return Ok(record);
        }
        let missing = records.missing(&input);
        input.reserve(missing);
        if reader.read_buf(&mut (&mut input).limit(missing)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        on_read();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_record_has_a_buffer_of_its_own_size() {
        let bodies = [vec![1; 100], vec![2; 3 * BUFFER_BYTES + 4], vec![3; 60]];
        let stream: Vec<u8> = bodies.iter().flat_map(|body| [&marker(body.len())[..], body].concat()).collect();
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &stream[..]);
        for body in bodies {
            let mut record = read_record(&mut reader, || ()).await.unwrap().try_into_mut().unwrap();
            assert_eq!(record, body);
            record.clear();
            assert!(!record.try_reclaim(body.len() + 5), "only the marker is spare");
        }
        assert_eq!(read_record(&mut reader, || ()).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
