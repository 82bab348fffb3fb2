//! The backup format: a plaintext header, then the metadata store's chunks, each encrypted and authenticated.
//!
//! ```text
//! FBAYCOPY  version u16  length u16  head  checksum u64  salt 32  proof 16
//! length u32  sealed chunk, its tag included                               … as often as there are chunks
//! 0 u32  FBAYEND.
//! ```
//! Integers are little-endian. The key is derived from the recovery key and the salt (HKDF-SHA256). Each backup has a
//! new salt, so the chunk number suffices as the nonce (AES-256-GCM). The proof is the tag of an empty message with all
//! preceding bytes as associated data, which distinguishes a wrong key from a damaged chunk.
//!
//! No chunk is returned before its tag is verified, and every length is bounded. The end marker is not authenticated:
//! the metadata store detects missing chunks by their own numbers and by its final chunk.

use std::io::{self, Read};

use bytes::Bytes;
use forebay_meta::raft::MAX_CHUNK_BYTES;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf,
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::RecoveryKey;

const MAGIC: &[u8; 8] = b"FBAYCOPY";
const END: &[u8; 8] = b"FBAYEND.";
/// The format version. No other is read.
const VERSION: u16 = 1;
const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// Maximum size of the encoded header.
const HEAD_MAX: usize = 1_024;

/// The header of a backup, which is readable without the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The cluster's id.
    pub cluster: String,
    /// The cluster's name; empty for a standalone node.
    pub name: String,
    /// When it was made, in milliseconds since 1970.
    pub made_ms: u64,
}

/// Why a backup cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// The file is not a backup.
    #[error("not a Forebay backup")]
    NoCopy,
    /// The format version is not supported.
    #[error("unsupported backup format version {0}; this release reads version {VERSION}")]
    Version(u16),
    #[error("the backup's header is damaged")]
    Head,
    #[error("wrong recovery key for this backup")]
    Key,
    #[error("chunk {0} of the backup is damaged")]
    Chunk(u64),
    #[error("the backup is truncated or has trailing data")]
    End,
    #[error("cannot read the backup: {0}")]
    Io(#[from] io::Error),
    /// The random number generator or the encryption failed.
    #[error("cannot encrypt the backup")]
    Seal,
}

fn derive(key: &RecoveryKey, salt: &[u8; SALT_BYTES]) -> Result<LessSafeKey, SealError> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&key.0);
    let okm = secret.expand(&[b"forebay copy v1"], &AES_256_GCM).map_err(|_| SealError::Seal)?;
    Ok(LessSafeKey::new(UnboundKey::from(okm)))
}

/// The nonce of a chunk. Number 0 is reserved for the proof.
fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts a backup's chunks in order.
pub struct Sealer {
    key: LessSafeKey,
    number: u64,
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sealer").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Sealer {
    /// Starts a backup. Returns the sealer and the bytes that precede the first chunk.
    ///
    /// # Errors
    /// The random number generator failed, or the header is too large.
    pub fn begin(key: &RecoveryKey, head: &Head) -> Result<(Self, Vec<u8>), SealError> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).map_err(|_| SealError::Seal)?;
        Self::salted(key, head, &salt)
    }

    fn salted(key: &RecoveryKey, head: &Head, salt: &[u8; SALT_BYTES]) -> Result<(Self, Vec<u8>), SealError> {
        let head = postcard::to_stdvec(head).map_err(|_| SealError::Seal)?;
        if head.len() > HEAD_MAX {
            return Err(SealError::Seal);
        }
        let mut begin = [MAGIC.as_slice(), &VERSION.to_le_bytes(), &(head.len() as u16).to_le_bytes(), &head].concat();
        begin.extend_from_slice(&xxh3_64(&begin).to_le_bytes());
        begin.extend_from_slice(salt);
        let key = derive(key, salt)?;
        let proof = key.seal_in_place_separate_tag(nonce(0), Aad::from(&begin), &mut []);
        begin.extend_from_slice(proof.map_err(|_| SealError::Seal)?.as_ref());
        Ok((Self { key, number: 0 }, begin))
    }

    /// Encrypts the next chunk.
    ///
    /// # Errors
    /// The chunk is empty or too large.
    pub fn chunk(&mut self, chunk: &[u8]) -> Result<Vec<u8>, SealError> {
        if chunk.is_empty() || chunk.len() > MAX_CHUNK_BYTES {
            return Err(SealError::Seal);
        }
        self.number += 1;
        let mut sealed = ((chunk.len() + TAG_BYTES) as u32).to_le_bytes().to_vec();
        sealed.reserve(chunk.len() + TAG_BYTES);
        sealed.extend_from_slice(chunk);
        let tag = self.key.seal_in_place_separate_tag(nonce(self.number), Aad::empty(), &mut sealed[4..]);
        sealed.extend_from_slice(tag.map_err(|_| SealError::Seal)?.as_ref());
        Ok(sealed)
    }

    pub fn end() -> Vec<u8> {
        [0_u32.to_le_bytes().as_slice(), END].concat()
    }
}

/// Whether `tail` ends with the end marker. Nothing before it is checked.
pub fn is_ended(tail: &[u8]) -> bool {
    tail.ends_with(&Sealer::end())
}

/// Reads everything before the proof, and parses the header, which is not yet authenticated.
fn read_begin(reader: &mut impl Read) -> Result<(Vec<u8>, Head), SealError> {
    let mut begin = vec![0; 12];
    reader.read_exact(&mut begin).map_err(|error| early(error, SealError::NoCopy))?;
    if &begin[..8] != MAGIC {
        return Err(SealError::NoCopy);
    }
    let (version, length) =
        (u16::from_le_bytes([begin[8], begin[9]]), usize::from(u16::from_le_bytes([begin[10], begin[11]])));
    if version != VERSION {
        return Err(SealError::Version(version));
    }
    if length > HEAD_MAX {
        return Err(SealError::Head);
    }
    begin.resize(12 + length + 8 + SALT_BYTES, 0);
    reader.read_exact(&mut begin[12..]).map_err(|error| early(error, SealError::Head))?;
    let (told, rest) = begin.split_at(12 + length);
    if rest[..8] != xxh3_64(told).to_le_bytes() {
        return Err(SealError::Head);
    }
    match postcard::take_from_bytes(&told[12..]) {
        Ok((head, [])) => Ok((begin, head)),
        _ => Err(SealError::Head),
    }
}

impl Head {
    /// Number of leading bytes of a backup that suffice for [`Head::read`].
    pub const WITHIN: usize = 12 + HEAD_MAX + 8 + SALT_BYTES;

    /// Reads a backup's header without authenticating it.
    ///
    /// # Errors
    /// The input is not a backup, or its header is damaged.
    pub fn read(mut copy: impl Read) -> Result<Self, SealError> {
        read_begin(&mut copy).map(|(_, head)| head)
    }
}

/// Reads and decrypts a backup.
pub struct Opened<R> {
    reader: R,
    key: LessSafeKey,
    head: Head,
    number: u64,
    ended: bool,
}

impl<R> std::fmt::Debug for Opened<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened").field("head", &self.head).finish_non_exhaustive()
    }
}

fn early(error: io::Error, otherwise: SealError) -> SealError {
    if error.kind() == io::ErrorKind::UnexpectedEof { otherwise } else { SealError::Io(error) }
}

impl<R: Read> Opened<R> {
    /// Reads the header and verifies the key.
    ///
    /// # Errors
    /// The input is not a backup, the key is wrong, or the header is damaged.
    pub fn open(mut reader: R, key: &RecoveryKey) -> Result<Self, SealError> {
        let (begin, head) = read_begin(&mut reader)?;
        let salt = begin.last_chunk().ok_or(SealError::Head)?;
        let key = derive(key, salt)?;
        let mut proof = [0; TAG_BYTES];
        reader.read_exact(&mut proof).map_err(|error| early(error, SealError::Head))?;
        key.open_in_place(nonce(0), Aad::from(&begin), &mut proof).map_err(|_| SealError::Key)?;
        Ok(Self { reader, key, head, number: 0, ended: false })
    }

    /// The authenticated header.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The next chunk; `None` at the end.
    ///
    /// # Errors
    /// The chunk is damaged, or the backup is truncated.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, SealError> {
        if self.ended {
            return Ok(None);
        }
        let mut length = [0; 4];
        self.reader.read_exact(&mut length).map_err(|error| early(error, SealError::End))?;
        let length = u32::from_le_bytes(length) as usize;
        if length == 0 {
            return self.end().map(|()| None);
        }
        self.number += 1;
        if length <= TAG_BYTES || length > MAX_CHUNK_BYTES + TAG_BYTES {
            return Err(SealError::Chunk(self.number));
        }
        let mut sealed = Vec::new();
        // Grow the buffer as data arrives, because the length is not authenticated yet.
        let read = (&mut self.reader).take(length as u64).read_to_end(&mut sealed)?;
        if read < length {
            return Err(SealError::End);
        }
        let opened = self.key.open_in_place(nonce(self.number), Aad::empty(), &mut sealed);
        let plain = opened.map_err(|_| SealError::Chunk(self.number))?.len();
        sealed.truncate(plain);
        Ok(Some(sealed.into()))
    }

    fn end(&mut self) -> Result<(), SealError> {
        let mut end = Vec::new();
        (&mut self.reader).take(END.len() as u64 + 1).read_to_end(&mut end)?;
        if end != END {
            return Err(SealError::End);
        }
        self.ended = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> RecoveryKey {
        RecoveryKey::new("a recovery key that only the test knows").unwrap()
    }

    fn head() -> Head {
        Head { cluster: "6ab5".into(), name: "farm".into(), made_ms: 1_800_000_000_000 }
    }

    fn sealed(chunks: &[&[u8]]) -> Vec<u8> {
        let (mut sealer, mut copy) = Sealer::salted(&key(), &head(), &[7; SALT_BYTES]).unwrap();
        for chunk in chunks {
            copy.extend(sealer.chunk(chunk).unwrap());
        }
        copy.extend(Sealer::end());
        copy
    }

    fn read(copy: &[u8], key: &RecoveryKey) -> Result<Vec<Bytes>, SealError> {
        let mut opened = Opened::open(copy, key)?;
        assert_eq!((opened.head(), &Head::read(copy)?), (&head(), &head()));
        let mut chunks = Vec::new();
        while let Some(chunk) = opened.next_chunk()? {
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    #[test]
    fn backup_round_trips_and_contains_no_plaintext() {
        let copy = sealed(&[b"the first secret chunk", &[9; 100_000], b"x"]);
        assert_eq!(read(&copy, &key()).unwrap(), [b"the first secret chunk".as_slice(), &[9; 100_000], b"x"]);
        assert!(!copy.windows(6).any(|window| window == b"secret" || window == [9; 6]));
        assert!(is_ended(&copy) && !is_ended(&copy[..copy.len() - 1]));
        let mut again = Sealer::begin(&key(), &head()).unwrap().1;
        assert_ne!(again, Sealer::begin(&key(), &head()).unwrap().1, "each backup has its own salt");
        again.extend(Sealer::end());
        assert_eq!(read(&again, &key()).unwrap(), Vec::<Bytes>::new());
    }

    /// The encoding must never change, or existing backups become unreadable.
    #[test]
    fn backup_encoding_is_stable() {
        let digest = ring::digest::digest(&ring::digest::SHA256, &sealed(&[b"one", b"two"]));
        let told: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(told, GOLDEN);
    }

    const GOLDEN: &str = "e79a9e7ff9594378cab444c2caa65b7153e2cc53069a3142f19d2ce2d3fe5ef5";

    #[test]
    fn wrong_key_is_distinguished_from_other_errors() {
        let other = RecoveryKey::new("another key that has as many bytes as it must").unwrap();
        assert!(matches!(read(&sealed(&[b"chunk"]), &other), Err(SealError::Key)));
        assert!(matches!(read(b"not a copy at all, but long enough to be", &key()), Err(SealError::NoCopy)));
        assert!(matches!(read(b"", &key()), Err(SealError::NoCopy)));
        assert!(matches!(RecoveryKey::new(" short "), Err(NoKey::Short(5))));
        let mut newer = sealed(&[b"chunk"]);
        newer[8] = 2;
        assert!(matches!(read(&newer, &key()), Err(SealError::Version(2))));
    }

    #[test]
    fn altered_truncated_or_spliced_backup_is_rejected() {
        let copy = sealed(&[b"one chunk", b"another one", b"the last"]);
        for at in 0..copy.len() {
            for bit in 0..8 {
                let mut altered = copy.clone();
                altered[at] ^= 1 << bit;
                read(&altered, &key()).expect_err("a flipped bit");
            }
            read(&copy[..at], &key()).expect_err("cut short");
            let removed = [&copy[..at], &copy[at + 1..]].concat();
            read(&removed, &key()).expect_err("a byte is missing");
        }
        read(&[copy.as_slice(), b"x"].concat(), &key()).expect_err("trailing bytes");
        let chunk = 4 + 9 + TAG_BYTES;
        let begin = copy.len() - 12 - (4 + 8 + TAG_BYTES) - (4 + 11 + TAG_BYTES) - chunk;
        let twice = [&copy[..begin + chunk], &copy[begin..]].concat();
        assert!(matches!(read(&twice, &key()), Err(SealError::Chunk(2))));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_without_panic(
            tail in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200)
        ) {
            let begin = Sealer::salted(&key(), &head(), &[7; SALT_BYTES]).unwrap().1;
            proptest::prop_assert!(read(&tail, &key()).is_err());
            proptest::prop_assert!(read(&[begin, tail].concat(), &key()).is_err());
        }
    }

    use crate::backup::NoKey;
}
