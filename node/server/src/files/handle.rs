//! Filehandles as clients see them: at most 64 bytes, with a keyed MAC.
//!
//! Layout: version, kind, fsid index (4 bytes), a payload that depends on the kind, MAC (8 bytes, SipHash-2-4).

use bytes::Bytes;
use forebay_meta::state::HandleKey;
use forebay_proto::nfs4::{FileHandle, Status};
use forebay_vfs::SourceHandle;
use siphasher::sip::SipHasher24;

/// Maximum length of a filehandle, which is the limit of NFSv3 and thus of pNFS data servers.
pub(crate) const WIRE_MAX: usize = 64;
const VERSION: u8 = 1;
const HEADER: usize = 6;
const MAC: usize = 8;
const KIND_PSEUDO: u8 = 0;
const KIND_INLINE: u8 = 1;
const KIND_TABLE: u8 = 2;

/// Flag in the kind: the handle is a pNFS read capability, which lets any bearer read the file until it expires.
const READ_CAPABILITY: u8 = 0x10;
/// Size of a read capability's timestamp.
const PERIOD_BYTES: usize = 2;

/// Longest source handle that fits into ours.
pub const INLINE_MAX: usize = WIRE_MAX - HEADER - MAC;

/// The decoded content of a filehandle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A directory of the pseudo file system, by its id.
    Pseudo(u64),
    /// An object: fsid index and the source's handle.
    Inline(u32, SourceHandle),
    /// An object: fsid index and the key of the source's handle in the metadata store's table.
    Table(u32, HandleKey),
}

/// A handle as it goes over the wire.
#[derive(Clone, Copy, Debug)]
pub struct WireHandle {
    length: usize,
    bytes: [u8; WIRE_MAX],
}

impl WireHandle {
    pub(super) const EMPTY: Self = Self { length: 0, bytes: [0; WIRE_MAX] };

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    /// Appends `parts`. Returns `None` if they do not fit.
    #[inline(always)]
    fn put(&mut self, parts: &[&[u8]]) -> Option<()> {
        for part in parts {
            let end = self.length + part.len();
            self.bytes.get_mut(self.length..end)?.copy_from_slice(part);
            self.length = end;
        }
        Some(())
    }
}

/// Encodes and verifies filehandles.
#[derive(Debug)]
pub struct HandleCodec {
    hasher: SipHasher24,
}

impl HandleCodec {
    /// With the cluster's key.
    pub fn new(key: &[u8; 16]) -> Self {
        Self { hasher: SipHasher24::new_with_key(key) }
    }

    /// `None` if the source's handle is too long for ours.
    pub fn encode(&self, parsed: &Parsed) -> Option<FileHandle> {
        FileHandle::new(Bytes::copy_from_slice(self.wire(parsed)?.as_bytes()))
    }

    /// Like [`HandleCodec::encode`], without an allocation.
    pub fn wire(&self, parsed: &Parsed) -> Option<WireHandle> {
        let mut wire = WireHandle::EMPTY;
        match parsed {
            Parsed::Pseudo(id) => wire.put(&[&[VERSION, KIND_PSEUDO], &[0; 4], &id.to_be_bytes()])?,
            Parsed::Inline(fsid, handle) => return self.inline(*fsid, handle),
            Parsed::Table(fsid, key) => wire.put(&[&[VERSION, KIND_TABLE], &fsid.to_be_bytes(), key])?,
        }
        self.sign(&mut wire).map(|()| wire)
    }

    /// Encodes a [`Parsed::Inline`] without copying the source's handle.
    pub fn inline(&self, fsid: u32, handle: &SourceHandle) -> Option<WireHandle> {
        let mut wire = WireHandle::EMPTY;
        self.write_inline(&mut wire, fsid, handle).map(|()| wire)
    }

    /// As [`HandleCodec::inline`], in place. A listing has thousands of handles.
    #[inline]
    pub(super) fn write_inline(&self, wire: &mut WireHandle, fsid: u32, handle: &SourceHandle) -> Option<()> {
        wire.length = 0;
        wire.put(&[&[VERSION, KIND_INLINE], &fsid.to_be_bytes(), handle.as_bytes()])?;
        self.sign(wire)
    }

    #[inline]
    fn sign(&self, wire: &mut WireHandle) -> Option<()> {
        wire.put(&[&self.hasher.hash(wire.as_bytes()).to_be_bytes()])
    }

    /// Encodes a read capability for the object, issued in period `period`. Returns `None` if it does not fit.
    pub(crate) fn encode_capability(&self, parsed: &Parsed, period: u16) -> Option<FileHandle> {
        let plain = self.wire(parsed)?;
        let (header, rest) = plain.as_bytes()[..plain.length - MAC].split_at(HEADER);
        let mut wire = WireHandle::EMPTY;
        wire.put(&[&[VERSION, header[1] | READ_CAPABILITY], &header[2..], &period.to_be_bytes(), rest])?;
        self.sign(&mut wire)?;
        FileHandle::new(Bytes::copy_from_slice(wire.as_bytes()))
    }

    /// Decodes a read capability and its period of issue. Returns `None` for any other handle or a wrong MAC.
    pub(crate) fn decode_capability(&self, handle: &Bytes) -> Option<(Parsed, u16)> {
        let Verified { kind, fsid, payload } = self.verify(handle)?;
        let (period, rest) = payload.split_first_chunk::<PERIOD_BYTES>()?;
        let kind =
            (kind & READ_CAPABILITY != 0).then_some(kind & !READ_CAPABILITY).filter(|kind| *kind != KIND_PSEUDO)?;
        Some((parse(kind, fsid, rest)?, u16::from_be_bytes(*period)))
    }

    /// Fails with BADHANDLE for anything that was not encoded with this key.
    pub fn decode(&self, handle: &Bytes) -> Result<Parsed, Status> {
        self.verify(handle)
            .and_then(|Verified { kind, fsid, payload }| parse(kind, fsid, payload))
            .ok_or(Status::BadHandle)
    }

    /// Verifies the version and the MAC.
    fn verify<'a>(&self, handle: &'a Bytes) -> Option<Verified<'a>> {
        let (body, mac) = handle.split_at_checked(handle.len().checked_sub(MAC)?)?;
        let (header, rest) = body.split_at_checked(HEADER)?;
        let is_valid = header[0] == VERSION && mac == self.hasher.hash(body).to_be_bytes();
        is_valid.then(|| Verified {
            kind: header[1],
            fsid: u32::from_be_bytes([header[2], header[3], header[4], header[5]]),
            payload: rest,
        })
    }
}

/// The parts of a filehandle whose MAC is valid.
struct Verified<'a> {
    kind: u8,
    /// The file system index.
    fsid: u32,
    payload: &'a [u8],
}

fn parse(kind: u8, fsid: u32, rest: &[u8]) -> Option<Parsed> {
    match kind {
        KIND_PSEUDO => rest.try_into().map(u64::from_be_bytes).ok().map(Parsed::Pseudo),
        KIND_INLINE => SourceHandle::new(rest).map(|handle| Parsed::Inline(fsid, handle)),
        KIND_TABLE => rest.try_into().ok().map(|key| Parsed::Table(fsid, key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn altered_or_truncated_filehandle_is_rejected() {
        let codec = HandleCodec::new(&[9; 16]);
        let inline = Parsed::Inline(3, SourceHandle::new(&[5; INLINE_MAX]).unwrap());
        for parsed in [Parsed::Pseudo(77), inline, Parsed::Table(4, [6; 16])] {
            let wire = codec.encode(&parsed).unwrap();
            assert_eq!(codec.decode(wire.as_bytes()), Ok(parsed));
            for bit in 0..wire.len() * 8 {
                let mut altered = wire.to_vec();
                altered[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(codec.decode(&altered.into()), Err(Status::BadHandle), "bit {bit}");
            }
            for length in 0..wire.len() {
                assert_eq!(codec.decode(&wire.as_bytes().slice(..length)), Err(Status::BadHandle));
            }
            let other = HandleCodec::new(&[8; 16]);
            assert_eq!(other.decode(wire.as_bytes()), Err(Status::BadHandle), "another cluster's handle");
        }
        let (short, key) =
            (Parsed::Inline(3, SourceHandle::new(&[5; INLINE_MAX - PERIOD_BYTES]).unwrap()), Parsed::Table(4, [6; 16]));
        for parsed in [short, key] {
            let capability = codec.encode_capability(&parsed, 700).unwrap();
            assert_eq!(codec.decode_capability(capability.as_bytes()), Some((parsed.clone(), 700)));
            assert_eq!(codec.decode(capability.as_bytes()), Err(Status::BadHandle), "valid only for pNFS reads");
            assert_eq!(codec.decode_capability(codec.encode(&parsed).unwrap().as_bytes()), None);
            for bit in 0..capability.len() * 8 {
                let mut altered = capability.to_vec();
                altered[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(codec.decode_capability(&altered.into()), None, "bit {bit}");
            }
        }
        let long = Parsed::Inline(1, SourceHandle::new(&[1; INLINE_MAX + 1]).unwrap());
        assert!(codec.encode(&long).is_none());
    }
}
