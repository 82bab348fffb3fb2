//! The wire format of the peer protocol, which transfers chunks between nodes.
//!
//! A frame is a 32-bit big-endian length and that many bytes of XDR, the *head*. The head of [`ReplyBody::Data`]
//! is followed by the chunk's bytes, without padding. The connecting node sends [`Greeting::Hello`] and receives one.
//! It then sends [`Request`]s, at most [`IN_FLIGHT_MAX`] outstanding, and receives one final [`Reply`] for each, in any
//! order.
//!
//! Invariants: a decoded head is within its limits; a frame that exceeds them is a fatal error for the stream; no
//! memory is allocated merely because of a received length.

use bytes::{Buf, BufMut, Bytes, BytesMut, buf::Limit};

use super::keys::{ClusterId, FileKey, NodeId, RingEpoch, Version};
use crate::xdr::{Opaque, Reader, Writer, Xdr, XdrError, xdr_enum, xdr_struct, xdr_union};

/// The newest supported protocol version.
pub const NEWEST: u32 = 2;
/// The oldest supported version. Rolling upgrades need the previous version until every node has the next.
pub const OLDEST: u32 = 2;
/// Maximum payload of one reply: a whole chunk.
pub const PAYLOAD_MAX: u32 = 1 << 20;
/// Maximum size of the description of how to fetch a chunk: export name, user and groups, filehandle and attributes.
pub const FILL_REQUEST_MAX: usize = 4 << 10;
/// Maximum size of a head. [`PeerOp::Want`] takes 152 bytes plus the fetch description, and others at most 76.
pub const HEAD_MAX: usize = FILL_REQUEST_MAX + 256;
/// Maximum outstanding requests per connection. 128 MiB in flight is enough to saturate any network.
pub const IN_FLIGHT_MAX: usize = 128;

/// The magic number in the greeting.
const MAGIC: [u8; 4] = *b"FbP\x01";

/// A fatal error on a peer stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The head exceeds [`HEAD_MAX`], for example because the sender speaks another protocol.
    #[error("frame header of {0} bytes exceeds the limit of {HEAD_MAX}")]
    TooLong(u32),
    /// The head does not decode as the expected type.
    #[error("malformed frame header: {0}")]
    Head(#[from] XdrError),
}

xdr_union! {
    /// The first frame in each direction.
    pub enum Greeting {
        /// Identifies the sender and the intended receiver.
        1 => Hello(Hello),
        /// Rejects a `Hello`. The connection is then closed.
        2 => Refused(GreetingRefusal),
    }
}

xdr_struct! {
    /// Identifies the sender and the intended receiver, and negotiates the protocol version.
    pub struct Hello {
        /// Detects immediately that the other side speaks another protocol.
        magic: Magic,
        /// The oldest version that the sender supports.
        oldest: u32,
        /// The newest version that the sender supports. The connection uses the lower of both sides' values.
        newest: u32,
        /// The sender's cluster.
        cluster: ClusterId,
        from: NodeId,
        /// The node that the sender intends to reach.
        to: NodeId,
        /// The sender's ring epoch.
        epoch: RingEpoch,
    }
}

xdr_enum! {
    /// The reason why a greeting is rejected.
    pub enum GreetingRefusal {
        /// The sender belongs to another cluster.
        Cluster = 1,
        /// The sender is not the node it claims to be, or the receiver is not the intended node.
        Node = 2,
        /// There is no common protocol version.
        Version = 3,
        /// Too many connections; try again later.
        Busy = 4,
    }
}

xdr_struct! {
    /// A request from one peer to another.
    pub struct Request {
        /// The request ID, unique among the connection's outstanding requests.
        id: u64,
        /// The ring epoch that the sender used to choose the receiver.
        epoch: RingEpoch,
        op: PeerOp,
    }
}

xdr_union! {
    /// The operation of a request.
    pub enum PeerOp {
        /// Reads part of a cached chunk.
        1 => Fetch(Fetch),
        /// Cancels the request with the same ID. That request still gets a reply; the cancellation does not.
        2 => Cancel,
        /// A liveness check.
        3 => Ping,
        /// Reads part of a chunk, which the stripe owner fetches from the source on a miss.
        4 => Want(Want),
    }
}

xdr_struct! {
    /// Identifies a byte range of a chunk.
    #[derive(Copy)]
    pub struct Fetch {
        file: FileKey,
        /// The exact file version that is requested.
        version: Version,
        /// The zero-based index of the chunk in the file.
        chunk: u32,
        /// The byte range within the chunk.
        range: ChunkRange,
        priority: Priority,
    }
}

xdr_struct! {
    /// A byte range of a chunk, with the information needed to fetch it from the source.
    pub struct Want {
        fetch: Fetch,
        /// The fetch description, in the encoding of the nodes' file requests. It is opaque to this protocol.
        how: Opaque<FILL_REQUEST_MAX>,
        /// The client call that caused the request, followed by its trace context.
        call: u64,
        trace: Opaque<64>,
    }
}

xdr_enum! {
    /// The priority of a chunk request. Lower numbers are served first.
    #[derive(PartialOrd, Ord)]
    pub enum Priority {
        /// A client read is waiting for the chunk.
        Reader = 0,
        /// The chunk is being prefetched.
        ReadAhead = 1,
        /// A cache handoff or warming.
        Background = 2,
    }
}

xdr_struct! {
    /// The reply to a request.
    pub struct Reply {
        /// The ID of the request.
        id: u64,
        answer: ReplyBody,
    }
}

xdr_union! {
    /// The result of a request.
    pub enum ReplyBody {
        /// The requested bytes, which follow the head.
        1 => Data(Data),
        /// The chunk is not cached. The requester should try the source or the stripe owner.
        2 => Miss,
        /// The requester's ring is out of date. Carries the current ring epoch.
        3 => Stale(RingEpoch),
        /// The node is overloaded. The requester should try elsewhere or later.
        4 => Busy,
        /// A failure that a retry would not fix.
        5 => Refused(Refusal),
        /// The request was cancelled.
        6 => Cancelled,
        /// The reply to a ping, with the responder's ring epoch.
        7 => Pong(RingEpoch),
        /// An interim reply to [`PeerOp::Want`]: the chunk is being fetched from the source, and another reply follows.
        8 => Coming,
    }
}

xdr_struct! {
    /// The header of a chunk payload.
    #[derive(Copy)]
    pub struct Data {
        /// The number of bytes that follow.
        length: PayloadLength,
        /// Whether the payload reaches the end of the file.
        eof: bool,
    }
}

xdr_enum! {
    /// The reason for a failure that should not be retried.
    pub enum Refusal {
        /// The file system is unknown in this cluster.
        UnknownFile = 1,
        /// The range lies outside the chunk.
        OutOfRange = 2,
        /// The node's cache or source failed.
        Failed = 3,
        /// The node is draining.
        Draining = 4,
    }
}

/// The four bytes that identify this protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Magic;

impl Xdr for Magic {
    fn encode(&self, writer: &mut Writer) {
        MAGIC.encode(writer);
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        match reader.array()? {
            MAGIC => Ok(Self),
            other => Err(XdrError::BadValue { name: "Magic", value: u32::from_be_bytes(other) }),
        }
    }
}

/// The length of a payload, at most [`PAYLOAD_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadLength(u32);

impl PayloadLength {
    /// `None` if it is more than [`PAYLOAD_MAX`].
    pub fn new(length: usize) -> Option<Self> {
        u32::try_from(length).ok().filter(|length| *length <= PAYLOAD_MAX).map(Self)
    }

    /// Returns the length in bytes.
    pub fn bytes(self) -> usize {
        self.0 as usize
    }
}

impl Xdr for PayloadLength {
    fn encode(&self, writer: &mut Writer) {
        writer.u32(self.0);
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let length = reader.u32()?;
        Self::new(length as usize).ok_or(XdrError::TooLong { length, max: PAYLOAD_MAX as usize })
    }
}

/// A non-empty byte range of a chunk that ends at or before [`PAYLOAD_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    offset: u32,
    length: u32,
}

impl ChunkRange {
    pub const WHOLE: Self = Self { offset: 0, length: PAYLOAD_MAX };

    /// `None` if it is empty or ends beyond [`PAYLOAD_MAX`].
    pub fn new(offset: u32, length: u32) -> Option<Self> {
        let is_valid = length > 0 && u64::from(offset) + u64::from(length) <= u64::from(PAYLOAD_MAX);
        is_valid.then_some(Self { offset, length })
    }

    /// Returns the offset within the chunk.
    pub fn offset(self) -> usize {
        self.offset as usize
    }

    /// Returns the requested length. The reply is shorter if the file ends first.
    pub fn length(self) -> usize {
        self.length as usize
    }
}

impl Xdr for ChunkRange {
    fn encode(&self, writer: &mut Writer) {
        writer.u32(self.offset);
        writer.u32(self.length);
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let (offset, length) = (reader.u32()?, reader.u32()?);
        Self::new(offset, length).ok_or(XdrError::BadValue { name: "ChunkRange", value: length })
    }
}

impl Hello {
    /// Returns the highest protocol version that both peers support.
    ///
    /// # Errors
    /// Returns [`GreetingRefusal::Version`] if there is none.
    pub fn version_with(&self, other: &Self) -> Result<u32, GreetingRefusal> {
        let newest = self.newest.min(other.newest);
        if newest < self.oldest.max(other.oldest) { Err(GreetingRefusal::Version) } else { Ok(newest) }
    }
}

/// Encodes a head with its length prefix.
pub fn frame<T: Xdr>(head: &T) -> Bytes {
    let mut writer = Writer::with_capacity(128);
    let mark = writer.mark();
    writer.u32(0);
    head.encode(&mut writer);
    let length = u32::try_from(writer.len() - 4).expect("frame headers are a few dozen bytes");
    debug_assert!(length as usize <= HEAD_MAX, "the frame header exceeds HEAD_MAX");
    writer.patch_u32(mark, length);
    writer.finish().to_bytes()
}

/// Removes and decodes the next head from `input`, or returns `None` if it is incomplete.
///
/// # Errors
/// Fails if the head is too long or does not decode.
pub fn take_head<T: Xdr>(input: &mut BytesMut) -> Result<Option<T>, FrameError> {
    let Some(length) = input.first_chunk().map(|bytes| u32::from_be_bytes(*bytes)) else { return Ok(None) };
    if length as usize > HEAD_MAX {
        return Err(FrameError::TooLong(length));
    }
    if input.len() < 4 + length as usize {
        return Ok(None);
    }
    input.advance(4);
    // Copy the few bytes: a shared slice would pin the whole input buffer and prevent its reuse.
    let head = Bytes::copy_from_slice(&input.split_to(length as usize));
    Ok(Some(T::from_bytes(head)?))
}

/// A payload that is being received, either into its own buffer or to be discarded.
#[derive(Debug)]
pub struct Payload {
    buffer: Option<Vec<u8>>,
    left: usize,
}

impl Payload {
    /// Receives a payload into a new buffer. This allocates `length` bytes, so use it only for requested data.
    pub fn receive(length: PayloadLength) -> Self {
        Self::receive_into(Vec::with_capacity(length.bytes()), length)
    }

    /// Like [`Payload::receive`], but appends to `buffer`.
    pub fn receive_into(buffer: Vec<u8>, length: PayloadLength) -> Self {
        Self { buffer: Some(buffer), left: length.bytes() }
    }

    /// Discards a payload that is no longer wanted.
    pub fn skip(length: PayloadLength) -> Self {
        Self { buffer: None, left: length.bytes() }
    }

    /// Consumes payload bytes from the front of `input`. Returns whether the payload is complete.
    pub fn take(&mut self, input: &mut BytesMut) -> bool {
        let count = self.left.min(input.len());
        if let Some(buffer) = &mut self.buffer {
            buffer.extend_from_slice(&input[..count]);
        }
        input.advance(count);
        self.left -= count;
        self.left == 0
    }

    /// Returns the buffer to read the remaining bytes into directly, or `None` if the payload is skipped or complete.
    pub fn unfilled(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        let left = self.left;
        self.buffer.as_mut().filter(|_| left > 0).map(|buffer| buffer.limit(left))
    }

    /// Records that `count` bytes were written to [`Payload::unfilled`]. Returns whether the payload is complete.
    pub fn filled(&mut self, count: usize) -> bool {
        self.left = self.left.saturating_sub(count);
        self.left == 0
    }

    /// Returns the buffer, or `None` if the payload was skipped.
    pub fn into_buffer(self) -> Option<Vec<u8>> {
        self.buffer
    }
}
