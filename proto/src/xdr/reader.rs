//! Reads XDR out of one record.

use bytes::Bytes;

/// An XDR decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum XdrError {
    /// The record ends inside an item.
    #[error("truncated record")]
    Truncated,
    /// A variable-length item is longer than its type allows.
    #[error("length {length} exceeds the limit of {max}")]
    TooLong {
        /// The length that the peer sent.
        length: u32,
        /// The maximum that the type allows.
        max: usize,
    },
    /// A discriminant or boolean is none of the known values.
    #[error("invalid {name}: {value}")]
    BadValue {
        name: &'static str,
        /// The value that the peer sent.
        value: u32,
    },
    /// Bytes are left after the last item.
    #[error("{0} trailing bytes after the last item")]
    Trailing(usize),
}

/// A cursor over a record. Opaque items come out as slices that share the record's memory.
#[derive(Clone, Debug)]
pub struct Reader {
    bytes: Bytes,
    position: usize,
}

impl Reader {
    /// Starts at the first byte.
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes, position: 0 }
    }

    /// Bytes not yet read.
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// Bytes read so far.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Returns the unread bytes without consuming them.
    pub fn rest(&self) -> Bytes {
        self.bytes.slice(self.position..)
    }

    /// Like `rest`, but borrows the bytes and so avoids updating a reference count.
    #[inline]
    pub fn rest_slice(&self) -> &[u8] {
        &self.bytes[self.position..]
    }

    /// Fails if anything is left.
    pub fn finish(&self) -> Result<(), XdrError> {
        match self.remaining() {
            0 => Ok(()),
            left => Err(XdrError::Trailing(left)),
        }
    }

    /// The next `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], XdrError> {
        let end = self.position.checked_add(N).ok_or(XdrError::Truncated)?;
        let slice = self.bytes.get(self.position..end).ok_or(XdrError::Truncated)?;
        let array = slice.try_into().map_err(|_| XdrError::Truncated)?;
        self.position = end;
        Ok(array)
    }

    /// A 32-bit unsigned integer.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, XdrError> {
        self.array().map(u32::from_be_bytes)
    }

    /// A 64-bit unsigned integer.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, XdrError> {
        self.array().map(u64::from_be_bytes)
    }

    /// A length that is at most `max`.
    #[inline]
    pub fn length(&mut self, max: usize) -> Result<usize, XdrError> {
        let length = self.u32()?;
        match usize::try_from(length) {
            Ok(fits) if fits <= max => Ok(fits),
            _ => Err(XdrError::TooLong { length, max }),
        }
    }

    /// Reads variable-length opaque data of at most `max` bytes, and its padding.
    ///
    /// The padding is not checked: RFC 4506 requires zeros, but some clients send other values.
    pub fn opaque(&mut self, max: usize) -> Result<Bytes, XdrError> {
        let length = self.length(max)?;
        let end = self.position.checked_add(length).ok_or(XdrError::Truncated)?;
        let padded = end.checked_next_multiple_of(4).ok_or(XdrError::Truncated)?;
        // Padding is computed from the start of the record, which works because every item is a multiple of four.
        if padded > self.bytes.len() {
            return Err(XdrError::Truncated);
        }
        let data = self.bytes.slice(self.position..end);
        self.position = padded;
        Ok(data)
    }
}
