//! Splits the received byte stream into replies, in one reusable buffer.
//!
//! The data of a long reply is passed on in place, and is never copied or retained.

use anyhow::{Result, bail};

use super::READ_DATA;

const LAST_FRAGMENT: u32 = 1 << 31;
/// Maximum reply size: the READ and READDIR limits, with a margin for servers that exceed them.
const REPLY_MAX: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq)]
pub enum Event<'a> {
    Reply(&'a [u8]),
    /// The start of a long reply, up to a READ's data.
    Start(&'a [u8]),
    /// The next piece of a long reply.
    Data(&'a [u8]),
    /// The end of a long reply.
    End,
}

/// The receive buffer and the parser state.
#[derive(Debug)]
pub struct Input {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Bytes of a long reply still to come; `None` outside one.
    long: Option<usize>,
    /// Longer replies are delivered in pieces.
    buffered_max: usize,
}

impl Input {
    /// Creates a buffer of `size` bytes. Replies of up to `buffered_max` bytes are delivered whole.
    pub fn new(size: usize, buffered_max: usize) -> Self {
        Self { buffer: vec![0; size], start: 0, end: 0, long: None, buffered_max }
    }

    /// Returns the free part of the buffer, to read into.
    pub fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.end == self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.buffer[self.end..]
    }

    /// Records that `count` bytes were read into [`Input::space`].
    pub fn received(&mut self, count: usize) {
        self.end += count;
    }

    /// Returns the next event, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if a record is fragmented or too long.
    pub fn next_event(&mut self) -> Result<Option<Event<'_>>> {
        if let Some(remaining) = self.long {
            return Ok(self.next_piece(remaining));
        }
        let available = self.end - self.start;
        let Some(marker) = self.buffer[self.start..self.end].first_chunk::<4>() else { return Ok(None) };
        let marker = u32::from_be_bytes(*marker);
        let length = (marker & !LAST_FRAGMENT) as usize;
        if marker & LAST_FRAGMENT == 0 || length > REPLY_MAX {
            bail!("record marker {marker:#x}: replies in fragments, or over {REPLY_MAX} bytes, are not expected");
        }
        let body = self.start + 4;
        if length > self.buffered_max.max(READ_DATA) {
            if available < 4 + READ_DATA {
                return Ok(None);
            }
            self.start = body + READ_DATA;
            self.long = Some(length - READ_DATA);
            return Ok(Some(Event::Start(&self.buffer[body..self.start])));
        }
        if available < 4 + length {
            self.reserve(4 + length);
            return Ok(None);
        }
        self.start = body + length;
        Ok(Some(Event::Reply(&self.buffer[body..self.start])))
    }

    fn next_piece(&mut self, remaining: usize) -> Option<Event<'_>> {
        if remaining == 0 {
            self.long = None;
            return Some(Event::End);
        }
        let step = remaining.min(self.end - self.start);
        if step == 0 {
            return None;
        }
        let from = self.start;
        self.start += step;
        self.long = Some(remaining - step);
        Some(Event::Data(&self.buffer[from..self.start]))
    }

    /// Compacts or grows the buffer so that the current record, of `length` bytes, fits.
    fn reserve(&mut self, length: usize) {
        if self.start + length <= self.buffer.len() {
            return;
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        if length > self.buffer.len() {
            self.buffer.resize(length.next_power_of_two(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_proto::rpc::marker;

    #[derive(Debug, PartialEq, Eq, Clone)]
    enum Received {
        Whole(Vec<u8>),
        Long(Vec<u8>),
    }

    fn feed(stream: &[u8], step: usize, size: usize, buffered_max: usize) -> Vec<Received> {
        let mut input = Input::new(size, buffered_max);
        let (mut received, mut long) = (Vec::new(), Vec::new());
        let mut rest = stream;
        while !rest.is_empty() {
            let space = input.space();
            let count = step.min(rest.len()).min(space.len());
            assert!(count > 0, "no buffer space to receive into");
            space[..count].copy_from_slice(&rest[..count]);
            rest = &rest[count..];
            input.received(count);
            while let Some(event) = input.next_event().expect("a well-formed stream") {
                match event {
                    Event::Reply(record) => received.push(Received::Whole(record.to_vec())),
                    Event::Start(bytes) | Event::Data(bytes) => long.extend_from_slice(bytes),
                    Event::End => received.push(Received::Long(std::mem::take(&mut long))),
                }
            }
        }
        received
    }

    #[test]
    fn records_are_reassembled_from_any_read_size() {
        let lengths = [40_usize, 0, 300, READ_DATA, 5000, 41, 1000, 4];
        let mut stream = Vec::new();
        let mut expected = Vec::new();
        for (number, length) in lengths.into_iter().enumerate() {
            let record: Vec<u8> = (0..length).map(|at| (at * 7 + number) as u8).collect();
            stream.extend_from_slice(&marker(length));
            stream.extend_from_slice(&record);
            expected.push(if length > 512 { Received::Long(record) } else { Received::Whole(record) });
        }
        for step in [1, 2, 3, 5, 64, 107, 108, 109, 512, 4096, 10_000] {
            for size in [128, 700, 8192] {
                assert_eq!(feed(&stream, step, size, 512), expected, "step {step} size {size}");
            }
        }
        let whole = feed(&stream, 100, 256, usize::MAX);
        assert!(whole.iter().all(|received| matches!(received, Received::Whole(_))));
        assert_eq!(whole.len(), lengths.len());
    }

    #[test]
    fn fragmented_and_oversized_records_are_rejected() {
        for marker in [0x0000_0010_u32, 0xffff_ffff] {
            let mut input = Input::new(64, 64);
            input.space()[..4].copy_from_slice(&marker.to_be_bytes());
            input.received(4);
            assert!(input.next_event().is_err());
        }
    }
}
