//! A connection's output queue.
//!
//! Invariant: replies are sent whole and in the order in which they were queued.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
};

use bytes::{Buf, Bytes, BytesMut};
use forebay_pages::{Account, Charge, Piped};
use forebay_proto::{rpc::marker, xdr::Encoded};

use super::stream::Stream;

/// Maximum number of slices per `writev`.
const SLICES_MAX: usize = 64;
/// Segments up to this size are copied into one buffer, which is cheaper than a separate slice.
const COPY_MAX: usize = 1024;

/// Queued replies. Short segments are copied together, and long ones are sent without a copy.
#[derive(Debug)]
pub(super) struct Output {
    /// The unsent short segments, in order.
    short: BytesMut,
    pieces: VecDeque<Piece>,
    /// The total number of queued bytes.
    bytes: usize,
    /// The sent bytes of the first piece if it is long. They stay allocated until the rest is sent.
    retained: usize,
    charge: Charge,
}

#[derive(Debug)]
enum Piece {
    /// This many bytes of the buffer `short`.
    Short(usize),
    Long(Bytes),
    Piped(Piped),
}

impl Output {
    pub(super) fn new(account: &Account) -> Self {
        Self { short: BytesMut::new(), pieces: VecDeque::new(), bytes: 0, retained: 0, charge: account.force(0) }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn push(&mut self, reply: Encoded) {
        self.begin(reply, 0);
    }

    /// Queues a reply that ends with piped data and its padding.
    pub(super) fn push_piped(&mut self, reply: Encoded, piped: Piped) {
        let padding = piped.len().wrapping_neg() & 3;
        self.begin(reply, piped.len() + padding);
        self.pieces.push_back(Piece::Piped(piped));
        self.push_short(&[0; 3][..padding]);
    }

    /// Writes as much as the stream accepts without blocking. Returns the number of bytes.
    pub(super) fn send(&mut self, stream: &mut Stream) -> io::Result<usize> {
        if let Some(Piece::Piped(piped)) = self.pieces.front_mut() {
            let count = stream.try_write_piped(piped)?;
            self.bytes -= count;
            if piped.is_empty() {
                self.pieces.pop_front();
            }
            return Ok(count);
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let used = self.slices(&mut slices);
        let count = stream.try_write_vectored(&slices[..used], used < self.pieces.len())?;
        self.advance(count);
        Ok(count)
    }

    /// Queues a record to which `rest` more bytes will be added.
    fn begin(&mut self, reply: Encoded, rest: usize) {
        self.bytes += 4 + reply.len() + rest;
        self.push_short(&marker(reply.len() + rest));
        for segment in reply.into_segments() {
            if segment.len() <= COPY_MAX {
                self.push_short(&segment);
            } else {
                self.pieces.push_back(Piece::Long(segment));
            }
        }
    }

    fn push_short(&mut self, bytes: &[u8]) {
        self.short.extend_from_slice(bytes);
        match self.pieces.back_mut() {
            Some(Piece::Short(length)) => *length += bytes.len(),
            _ if bytes.is_empty() => {}
            _ => self.pieces.push_back(Piece::Short(bytes.len())),
        }
    }

    fn slices<'a>(&'a self, into: &mut [IoSlice<'a>; SLICES_MAX]) -> usize {
        let (mut short, mut used) = (&self.short[..], 0);
        for (slot, piece) in into.iter_mut().zip(&self.pieces) {
            *slot = IoSlice::new(match piece {
                Piece::Short(length) => {
                    let (piece, rest) = short.split_at(*length);
                    short = rest;
                    piece
                }
                Piece::Long(bytes) => bytes,
                Piece::Piped(_) => break,
            });
            used += 1;
        }
        used
    }

    fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while let Some(first) = self.pieces.front_mut() {
            let length = match first {
                Piece::Short(length) => *length,
                Piece::Long(bytes) => bytes.len(),
                Piece::Piped(_) => return,
            };
            let consumed = length.min(count);
            count -= consumed;
            match first {
                Piece::Short(length) => {
                    self.short.advance(consumed);
                    *length -= consumed;
                }
                Piece::Long(bytes) => {
                    bytes.advance(consumed);
                    self.retained = if bytes.is_empty() { 0 } else { self.retained + consumed };
                }
                Piece::Piped(_) => {}
            }
            if consumed < length {
                return;
            }
            self.pieces.pop_front();
        }
    }

    /// Charges the memory that the replies hold, after sending.
    pub(super) fn update_charge(&mut self) {
        self.charge.resize(self.bytes + self.retained);
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::xdr::Writer;

    use super::*;

    #[test]
    fn payload_counts_in_full_until_its_last_byte_is_sent() {
        let (mut output, length) = (Output::new(&Account::default()), 64 * COPY_MAX);
        for _ in 0..2 {
            let mut writer = Writer::new();
            writer.payload(&Bytes::from(vec![1; length]));
            output.push(writer.finish());
        }
        let header = output.len() / 2 - length;
        for (sent, held) in [
            (header + 1, 2 * length + header),
            (length - 2, 2 * length + header),
            (header + 2, length),
            (length - 1, 0),
        ] {
            output.advance(sent);
            output.update_charge();
            assert_eq!(output.charge.bytes(), held);
        }
    }

    #[test]
    fn partial_writes_preserve_output_order() {
        for step in (1..40).chain([COPY_MAX, 2 * COPY_MAX, 3 * COPY_MAX + 1]) {
            let mut output = Output::new(&Account::default());
            let mut expected = Vec::new();
            for (length, payload) in [(0_u8, 0), (1, COPY_MAX), (7, COPY_MAX + 1), (30, 2 * COPY_MAX), (5, 0), (0, 1)] {
                let mut writer = Writer::new();
                writer.raw(&vec![length; usize::from(length)]);
                writer.payload(&Bytes::from(vec![length + 1; payload]));
                let reply = writer.finish();
                expected.extend_from_slice(&marker(reply.len()));
                expected.extend_from_slice(&reply.to_bytes());
                output.push(reply);
            }
            assert_eq!(output.bytes, expected.len());
            let mut sent = Vec::new();
            while !output.is_empty() {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let used = output.slices(&mut slices);
                let all: Vec<u8> = slices[..used].iter().flat_map(|slice| slice.to_vec()).take(step).collect();
                output.advance(all.len());
                sent.extend(all);
            }
            assert_eq!((sent, output.bytes), (expected, 0), "step {step}");
        }
    }
}
