//! Writes XDR. Large payloads become separate segments instead of being copied.

use bytes::{Bytes, BytesMut};

/// Payloads up to this size are copied, which is cheaper than a separate `iovec`.
const COPY_MAX: usize = 1024;

/// An XDR encoder. Small items go into one buffer; large payloads are stored separately with their offset in it.
#[derive(Debug, Default)]
pub struct Writer {
    buffer: BytesMut,
    payloads: Vec<(usize, Bytes)>,
    payload_bytes: usize,
}

/// A saved position, for [`Writer::truncate`] and [`Writer::patch_u32`].
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    buffer: usize,
    payloads: usize,
    payload_bytes: usize,
}

/// The output of a [`Writer`]: segments to be sent in order.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    segments: Vec<Bytes>,
    length: usize,
}

impl From<Bytes> for Encoded {
    /// Wraps bytes that are already encoded.
    fn from(bytes: Bytes) -> Self {
        Self { length: bytes.len(), segments: vec![bytes] }
    }
}

impl Encoded {
    /// Returns the segments in order.
    pub fn segments(&self) -> &[Bytes] {
        &self.segments
    }

    /// Converts into the segments, in order.
    pub fn into_segments(self) -> Vec<Bytes> {
        self.segments
    }

    /// Returns the total length in bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns a copy whose first bytes are overwritten with `prefix`. Only the first segment is copied or changed.
    pub fn with_prefix(&self, prefix: &[u8]) -> Self {
        let mut segments = self.segments.clone();
        if let Some(first) = segments.first_mut() {
            let mut copy = BytesMut::from(&first[..]);
            let length = prefix.len().min(copy.len());
            copy[..length].copy_from_slice(&prefix[..length]);
            *first = copy.freeze();
        }
        Self { segments, length: self.length }
    }

    /// Replaces the first `replaced` bytes with `head`, which may have a different length.
    pub fn replace_prefix(self, head: Encoded, replaced: usize) -> Self {
        let (mut left, mut segments, length) = (replaced, head.segments, head.length + self.length - replaced);
        for segment in self.segments {
            let skipped = left.min(segment.len());
            left -= skipped;
            if skipped < segment.len() {
                segments.push(segment.slice(skipped..));
            }
        }
        Self { segments, length }
    }

    /// Returns the bytes as one contiguous buffer, copying if there are several segments.
    pub fn to_bytes(&self) -> Bytes {
        match self.segments.as_slice() {
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }
}

impl Writer {
    /// An empty writer with room for a typical reply.
    pub fn new() -> Self {
        Self::with_capacity(512)
    }

    /// An empty writer with room for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { buffer: BytesMut::with_capacity(capacity), payloads: Vec::new(), payload_bytes: 0 }
    }

    /// Bytes written so far, payloads included.
    pub fn len(&self) -> usize {
        self.buffer.len() + self.payload_bytes
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the first `N` bytes written, padded with zeros.
    pub fn prefix<const N: usize>(&self) -> [u8; N] {
        let mut prefix = [0; N];
        let length = N.min(self.buffer.len());
        prefix[..length].copy_from_slice(&self.buffer[..length]);
        prefix
    }

    /// A 32-bit unsigned integer.
    #[inline]
    pub fn u32(&mut self, value: u32) {
        self.raw(&value.to_be_bytes());
    }

    /// A 64-bit unsigned integer.
    #[inline]
    pub fn u64(&mut self, value: u64) {
        self.raw(&value.to_be_bytes());
    }

    /// Appends raw bytes. The caller is responsible for alignment.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Appends variable-length opaque data (length, bytes and padding) by copying it.
    pub fn opaque(&mut self, bytes: &[u8]) {
        self.u32(wire_length(bytes.len()));
        self.raw(bytes);
        self.pad(bytes.len());
    }

    /// Appends variable-length opaque data, without copying it if it is larger than `COPY_MAX`.
    pub fn payload(&mut self, bytes: &Bytes) {
        if bytes.len() <= COPY_MAX {
            return self.opaque(bytes);
        }
        self.u32(wire_length(bytes.len()));
        self.payloads.push((self.buffer.len(), bytes.clone()));
        self.payload_bytes += bytes.len();
        self.pad(bytes.len());
    }

    /// Fills the empty opaque that was written last with `pieces`, without copying them.
    pub fn fill(&mut self, pieces: Vec<Bytes>) {
        let length = pieces.iter().map(Bytes::len).sum();
        self.announce(length);
        self.payloads.extend(pieces.into_iter().map(|piece| (self.buffer.len(), piece)));
        self.payload_bytes += length;
        self.pad(length);
    }

    /// Inserts encoded items before the last `tail` bytes, without copying them. Those bytes must not be of a payload.
    pub fn insert_before(&mut self, tail: usize, items: Bytes) {
        self.payload_bytes += items.len();
        self.payloads.push((self.buffer.len().saturating_sub(tail), items));
    }

    /// Sets the length of the empty opaque that was written last. The sender must append the data and padding.
    pub fn announce(&mut self, length: usize) {
        if let Some(last) = self.buffer.last_chunk_mut() {
            *last = wire_length(length).to_be_bytes();
        }
    }

    fn pad(&mut self, length: usize) {
        for _ in 0..length.wrapping_neg() & 3 {
            self.raw(&[0]);
        }
    }

    /// Returns the current position.
    #[inline]
    pub fn mark(&self) -> Mark {
        Mark { buffer: self.buffer.len(), payloads: self.payloads.len(), payload_bytes: self.payload_bytes }
    }

    /// Discards everything written since `mark`.
    pub fn truncate(&mut self, mark: Mark) {
        self.buffer.truncate(mark.buffer);
        self.payloads.truncate(mark.payloads);
        self.payload_bytes = mark.payload_bytes;
    }

    /// Overwrites the 32-bit integer written right after `mark`.
    #[inline]
    pub fn patch_u32(&mut self, mark: Mark, value: u32) {
        if let Some(word) = self.buffer.get_mut(mark.buffer..mark.buffer + 4) {
            word.copy_from_slice(&value.to_be_bytes());
        }
    }

    /// Reserves space for `length` more bytes, to avoid reallocation.
    pub fn reserve(&mut self, length: usize) {
        self.buffer.reserve(length);
    }

    /// Returns the segments to send.
    pub fn finish(mut self) -> Encoded {
        let length = self.len();
        if self.payloads.is_empty() {
            return Encoded { segments: vec![self.buffer.freeze()], length };
        }
        let mut segments = Vec::with_capacity(self.payloads.len() * 2 + 1);
        let mut consumed = 0;
        for (offset, payload) in self.payloads {
            segments.push(self.buffer.split_to(offset - consumed).freeze());
            segments.push(payload);
            consumed = offset;
        }
        if !self.buffer.is_empty() {
            segments.push(self.buffer.freeze());
        }
        Encoded { segments, length }
    }
}

/// Converts a length for the wire. The protocol limits keep all lengths far below 4 GiB.
fn wire_length(length: usize) -> u32 {
    u32::try_from(length).expect("items are bounded far below 4 GiB before they are encoded")
}
