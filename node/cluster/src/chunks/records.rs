//! TLS 1.3 record protection (RFC 8446 §5) with the keys of a completed handshake. It performs no I/O.
//!
//! Records are decrypted where they were received, which rustls cannot do. As with kernel TLS, keys are never updated, and
//! any record that is not data ends the connection.
//!
//! Invariant: no sequence number is used twice, and at most [`RECORDS_MAX`] are used with one key.

use std::io::{self, IoSlice};

use forebay_ktls::RECORDS_MAX;
use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::ConnectionTrafficSecrets;

const HEADER_BYTES: usize = 5;
const CONTENT_MAX: usize = 1 << 14;
/// What a record without padding adds to its content: the header, the content type and the tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + aead::MAX_TAG_LEN;
/// The size of the largest record.
pub(super) const RECORD_MAX: usize = CONTENT_MAX + OVERHEAD_BYTES;

const ALERT: u8 = 21;
const APPLICATION_DATA: u8 = 23;
const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// The key of one direction, and the sequence number of its next record.
pub(super) struct TrafficKey {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

/// What [`TrafficKey::open`] has made of a buffer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Opened {
    /// The length of the authenticated data, which is now at the start of the buffer.
    pub(super) data: usize,
    /// The length of the complete records. The bytes after them are unchanged.
    pub(super) consumed: usize,
    /// The last of those records was `close_notify`.
    pub(super) is_closed: bool,
}

impl TrafficKey {
    /// # Errors
    /// The cipher is unknown.
    pub(super) fn new((sequence, secrets): &(u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        let (key, iv) = (UnboundKey::new(algorithm, key.as_ref()).ok(), iv.as_ref().try_into().ok());
        let (key, iv) = key.zip(iv).ok_or(io::ErrorKind::Unsupported)?;
        Ok(Self { key: LessSafeKey::new(key), iv, sequence: *sequence })
    }

    /// Appends records with up to `limit` bytes of `slices` to `out`, and returns the number of those bytes.
    ///
    /// # Errors
    /// The key has reached its limit. `out` must not be sent.
    pub(super) fn seal(&mut self, slices: &[IoSlice<'_>], limit: usize, out: &mut Vec<u8>) -> io::Result<usize> {
        let total = slices.iter().map(|slice| slice.len()).sum::<usize>().min(limit);
        out.reserve_exact(total + total.div_ceil(CONTENT_MAX) * OVERHEAD_BYTES);
        let (mut slices, mut current) = (slices.iter(), &[][..]);
        for done in (0..total).step_by(CONTENT_MAX) {
            self.seal_record(APPLICATION_DATA, out, |out| {
                let end = out.len() + CONTENT_MAX.min(total - done);
                while out.len() < end {
                    if current.is_empty() {
                        let Some(next) = slices.next() else { break };
                        current = next;
                    }
                    let (part, rest) = current.split_at(current.len().min(end - out.len()));
                    out.extend_from_slice(part);
                    current = rest;
                }
            })?;
        }
        Ok(total)
    }

    /// Appends `close_notify` to `out`.
    ///
    /// # Errors
    /// As [`TrafficKey::seal`].
    pub(super) fn seal_close(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        self.seal_record(ALERT, out, |out| out.extend_from_slice(&CLOSE_NOTIFY))
    }

    fn seal_record(&mut self, kind: u8, out: &mut Vec<u8>, append: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let (nonce, start) = (self.next_nonce()?, out.len());
        out.extend_from_slice(&[0; HEADER_BYTES]);
        append(out);
        out.push(kind);
        let (head, body) = out[start..].split_at_mut(HEADER_BYTES);
        let [high, low] = u16::try_from(body.len() + aead::MAX_TAG_LEN).map_err(io::Error::other)?.to_be_bytes();
        head.copy_from_slice(&[APPLICATION_DATA, 3, 3, high, low]);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(&*head), body);
        out.extend_from_slice(tag.map_err(|_| invalid("cannot encrypt a TLS record"))?.as_ref());
        Ok(())
    }

    /// Decrypts the complete records at the start of `buffer`, and moves their data to its front in the same pass.
    ///
    /// # Errors
    /// A record is forged, malformed or not data, or the key has reached its limit. Nothing in `buffer` may be used.
    pub(super) fn open(&mut self, buffer: &mut [u8]) -> io::Result<Opened> {
        let mut opened = Opened::default();
        while !opened.is_closed
            && let Some(&header @ [kind, _, _, high, low]) = buffer[opened.consumed..].first_chunk()
        {
            let length = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
            if kind != APPLICATION_DATA || length > RECORD_MAX {
                return Err(invalid("malformed TLS record"));
            }
            let Some(span) = buffer.get_mut(opened.data..opened.consumed + length) else { break };
            let body = opened.consumed - opened.data + HEADER_BYTES..;
            let nonce = self.next_nonce()?;
            let inner = self.key.open_within(nonce, Aad::from(header), span, body);
            let inner = inner.map_err(|_| invalid("a TLS record has failed authentication"))?;
            // The content type is the last byte before the padding (§5.4).
            match inner.iter().rposition(|byte| *byte != 0).map(|at| (inner[at], &inner[..at])) {
                Some((APPLICATION_DATA, data)) => opened.data += data.len(),
                Some((ALERT, [_, 0])) => opened.is_closed = true,
                Some((ALERT, [_, alert])) => return Err(invalid(&format!("received TLS alert {alert}"))),
                _ => return Err(invalid("received a TLS record that is not data, such as a key update")),
            }
            opened.consumed += length;
        }
        Ok(opened)
    }

    /// The IV, exclusive-ored with the sequence number (§5.3).
    fn next_nonce(&mut self) -> io::Result<Nonce> {
        if self.sequence >= RECORDS_MAX {
            let error = "the TLS keys have reached their record limit";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, error));
        }
        let mut nonce = self.iv;
        nonce.iter_mut().rev().zip(self.sequence.to_le_bytes()).for_each(|(byte, of_number)| *byte ^= of_number);
        self.sequence += 1;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(sequence: u64) -> TrafficKey {
        let secrets = ConnectionTrafficSecrets::Aes256Gcm { key: [1; 32].into(), iv: [2; 12].into() };
        TrafficKey::new(&(sequence, secrets)).unwrap()
    }

    /// A record with any content type. Trailing zeros in `inner` are padding if `kind` is 0.
    fn record(kind: u8, inner: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        key(0).seal_record(kind, &mut out, |out| out.extend_from_slice(inner)).unwrap();
        out
    }

    #[test]
    fn data_survives_any_division_into_slices_batches_and_reads() {
        let seed = fastrand::u64(..);
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..50 {
            // Mostly zeros, which must not be taken for padding.
            let data: Vec<u8> =
                (0..random.usize(..4 * CONTENT_MAX)).map(|_| random.u8(..).saturating_sub(200)).collect();
            let (mut sender, mut wire, mut rest) = (key(7), Vec::new(), &data[..]);
            while !rest.is_empty() {
                let (first, second) = rest.split_at(random.usize(..=rest.len()));
                let slices = [first, &[], second].map(IoSlice::new);
                rest = &rest[sender.seal(&slices, random.usize(1..3 * CONTENT_MAX), &mut wire).unwrap()..];
            }
            sender.seal_close(&mut wire).unwrap();
            let (mut receiver, mut buffer, mut received, mut is_closed) = (key(7), Vec::new(), Vec::new(), false);
            for read in wire.chunks(1 << random.u32(..17)) {
                assert!(!is_closed);
                buffer.extend_from_slice(read);
                let opened = receiver.open(&mut buffer).unwrap();
                received.extend(buffer.drain(..opened.consumed).take(opened.data));
                is_closed = opened.is_closed;
            }
            assert!(is_closed && buffer.is_empty() && received == data);
        }
    }

    #[test]
    fn no_modified_replayed_or_reordered_record_yields_data() {
        let original = record(APPLICATION_DATA, b"a request");
        for bit in 0..original.len() * 8 {
            let mut forged = original.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            // A greater length makes the record incomplete.
            assert!(key(0).open(&mut forged).ok().is_none_or(|opened| opened == Opened::default()), "bit {bit}");
        }
        let short = (0..=aead::MAX_TAG_LEN as u8).map(|length| [&[23, 3, 3, 0, length], &[0; 16][..]].concat());
        let oversized = record(APPLICATION_DATA, &[1; CONTENT_MAX + 1]);
        for mut records in short.chain([oversized, original.repeat(2)]) {
            assert_eq!(key(0).open(&mut records).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert_eq!(key(1).open(&mut original.clone()).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn padding_is_removed_and_records_that_are_not_data_are_errors() {
        let mut padded = record(0, &[b'a', 0, APPLICATION_DATA, 0, 0]);
        assert_eq!(key(0).open(&mut padded).map(|opened| &padded[..opened.data]).unwrap(), b"a\0");
        for (kind, inner, expected) in
            [(ALERT, &[2, 20][..], "alert 20"), (22, &[24, 0, 0, 1, 0], "not data"), (0, &[0], "not data")]
        {
            assert!(key(0).open(&mut record(kind, inner)).unwrap_err().to_string().contains(expected));
        }
    }

    #[test]
    fn key_is_not_used_beyond_its_limit() {
        let (mut sender, mut wire) = (key(RECORDS_MAX - 1), Vec::new());
        assert_eq!(sender.seal(&[IoSlice::new(b"last")], 4, &mut wire).unwrap(), 4);
        assert_eq!(sender.seal_close(&mut wire).unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        let mut receiver = key(RECORDS_MAX - 1);
        assert_eq!(receiver.open(&mut wire.clone()).unwrap().data, 4);
        assert_eq!(receiver.open(&mut wire).unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
