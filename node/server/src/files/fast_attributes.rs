//! A fast encoder for the attributes that Linux requests all the time ([`COMMON_ATTRS`]), on which GETATTR and READDIR
//! spend most of their time.
//!
//! Invariant: the output equals that of the general encoder in [`super::attributes`].

use bytes::{BufMut, Bytes};
use forebay_proto::{
    limits::FILEHANDLE_MAX,
    nfs4::{Attr, Attributes, Bitmap, Fattr, Status, attr::KNOWS_REMOVED},
    xdr::Opaque,
};
use forebay_vfs::{FileAttributes, ObjectId, SpaceAttributes};

use super::{
    ExportObject, Namespace,
    attributes::{self, file_type},
    handle::WireHandle,
};

/// The attributes that the fast encoder supports.
const COMMON_ATTRS: Bitmap = Bitmap::LINUX_DEFAULT.union_const(Bitmap::of(&[
    Attr::FileHandle,
    Attr::RdattrError,
    Attr::TimeCreate,
    KNOWS_REMOVED,
]));

/// Maximum size of the encoded values, including the longest filehandle.
const VALUES_BYTES: usize = 192 + FILEHANDLE_MAX;

/// An [`Fattr`] whose values are borrowed from their encoder.
pub(crate) type FattrRef<'a> = (Bitmap, &'a [u8]);

/// Whether the fast encoder supports all attributes in `mask`.
pub fn supports(mask: &Bitmap) -> bool {
    mask.is_subset_of(&COMMON_ATTRS)
}

/// Like [`super::attributes::of_file`], using the fast encoder.
pub fn of_file(
    namespace: &Namespace,
    file: &ExportObject,
    attrs: &FileAttributes,
    mask: &Bitmap,
) -> Result<Fattr, Status> {
    let mut scratch = [0_u8; VALUES_BYTES];
    let (mask, values) = encode(&mut scratch, namespace, &Values::of_file(namespace, file, attrs, mask)?, mask);
    Ok(Fattr { mask, values: Opaque::new(Bytes::copy_from_slice(values)).ok_or(Status::ServerFault)? })
}

/// Encodes the same attributes for many objects, with the fast encoder if the mask allows.
#[derive(Debug)]
pub(crate) struct AttrEncoder<'a> {
    namespace: &'a Namespace,
    mask: Bitmap,
    is_fast: bool,
    space: Option<SpaceAttributes>,
    lease_seconds: u32,
    /// The last result of the fast encoder, and of the general one.
    fast: [u8; VALUES_BYTES],
    general: Fattr,
    /// The last entry's file system, and whether all its handles are in the table.
    file_system: Option<(u32, bool)>,
}

impl<'a> AttrEncoder<'a> {
    /// `space` has the file system's space attributes, if `mask` needs them.
    pub fn new(namespace: &'a Namespace, mask: Bitmap, space: Option<SpaceAttributes>, lease_seconds: u32) -> Self {
        Self {
            namespace,
            mask,
            is_fast: supports(&mask),
            space,
            lease_seconds,
            fast: [0; VALUES_BYTES],
            general: Fattr::default(),
            file_system: None,
        }
    }

    /// As [`attributes::of_file`].
    pub fn of_file(&mut self, file: &ExportObject, attrs: &FileAttributes) -> Result<FattrRef<'_>, Status> {
        if self.is_fast {
            let values = Values::of_file(self.namespace, file, attrs, &self.mask)?;
            return Ok(encode(&mut self.fast, self.namespace, &values, &self.mask));
        }
        let full = attributes::of_file(self.namespace, file, (attrs, self.space), &self.mask, self.lease_seconds)?;
        Ok(self.encode_general(&full))
    }

    /// As [`attributes::of_entry`].
    #[inline(always)]
    pub fn of_entry(&mut self, fsid: u32, id: &ObjectId, attrs: &FileAttributes) -> Result<FattrRef<'_>, Status> {
        if self.is_fast {
            self.file_system.take_if(|(last, _)| *last != fsid);
            let on = *self.file_system.get_or_insert_with(|| (fsid, self.namespace.tables_all_handles(fsid)));
            let mut values =
                Values { fsid, attrs, handle: None, links: attrs.links, mounted_on: attrs.mounted_on_fileid };
            if self.mask.has(Attr::FileHandle) {
                self.namespace.write_handle(values.handle.insert(WireHandle::EMPTY), on, &id.handle)?;
            }
            return Ok(encode(&mut self.fast, self.namespace, &values, &self.mask));
        }
        let full =
            attributes::of_entry(self.namespace, (fsid, id), (attrs, self.space), &self.mask, self.lease_seconds)?;
        Ok(self.encode_general(&full))
    }

    fn encode_general(&mut self, attrs: &Attributes) -> FattrRef<'_> {
        self.general = attrs.to_fattr(&self.mask);
        (self.general.mask, &self.general.values[..])
    }
}

/// The values to encode for one object.
struct Values<'a> {
    fsid: u32,
    attrs: &'a FileAttributes,
    handle: Option<WireHandle>,
    links: u32,
    mounted_on: u64,
}

impl<'a> Values<'a> {
    fn of_file(
        namespace: &Namespace,
        file: &ExportObject,
        attrs: &'a FileAttributes,
        mask: &Bitmap,
    ) -> Result<Self, Status> {
        let handle = mask.has(Attr::FileHandle).then(|| namespace.wire_handle(file.fsid, &file.file.handle()));
        // Linux treats an object with a link count of 0 as stale, even if it has it open.
        let links = if mask.has(KNOWS_REMOVED) { attrs.links } else { attrs.links.max(1) };
        let mounted_on = if file.file.is_root() { namespace.mounted_on(&file.export) } else { attrs.mounted_on_fileid };
        Ok(Self { fsid: file.fsid, attrs, handle: handle.transpose()?, links, mounted_on })
    }
}

/// Encodes the available attributes of `mask` in numerical order.
#[inline(always)]
fn encode<'a>(
    buffer: &'a mut [u8; VALUES_BYTES],
    namespace: &Namespace,
    values: &Values<'_>,
    mask: &Bitmap,
) -> FattrRef<'a> {
    let to = &mut &mut buffer[..];
    let Values { fsid, attrs, handle, links, mounted_on } = values;
    let mut mask = mask.intersection(&COMMON_ATTRS);
    if attrs.created.is_none() {
        mask.remove(Attr::TimeCreate);
    }
    if mask.has(Attr::Type) {
        to.put_u32(file_type(attrs.kind) as u32);
    }
    if mask.has(Attr::Change) {
        to.put_u64(attrs.change);
    }
    if mask.has(Attr::Size) {
        to.put_u64(attrs.size);
    }
    if mask.has(Attr::Fsid) {
        to.put_u64(namespace.fsid_major());
        to.put_u64(u64::from(*fsid));
    }
    if mask.has(KNOWS_REMOVED) {
        to.put_u32(1);
    }
    if mask.has(Attr::RdattrError) {
        to.put_u32(Status::Ok.number());
    }
    if let Some(handle) = handle {
        put_opaque(to, handle.as_bytes());
    }
    if mask.has(Attr::FileId) {
        to.put_u64(attrs.fileid);
    }
    if mask.has(Attr::Mode) {
        to.put_u32(attrs.mode);
    }
    if mask.has(Attr::NumLinks) {
        to.put_u32(*links);
    }
    if mask.has(Attr::Owner) {
        put_id(to, attrs.uid);
    }
    if mask.has(Attr::OwnerGroup) {
        put_id(to, attrs.gid);
    }
    if mask.has(Attr::RawDev) {
        to.put_u32(attrs.device.0);
        to.put_u32(attrs.device.1);
    }
    if mask.has(Attr::SpaceUsed) {
        to.put_u64(attrs.space_used);
    }
    let times = [
        (Attr::TimeAccess, Some(attrs.accessed)),
        (Attr::TimeCreate, attrs.created),
        (Attr::TimeMetadata, Some(attrs.changed)),
        (Attr::TimeModify, Some(attrs.modified)),
    ];
    for (_, time) in times.iter().filter(|(attr, _)| mask.has(*attr)) {
        let time = time.unwrap_or_default();
        to.put_i64(time.seconds);
        to.put_u32(time.nanoseconds);
    }
    if mask.has(Attr::MountedOnFileId) {
        to.put_u64(*mounted_on);
    }
    let length = VALUES_BYTES - to.len();
    (mask, &buffer[..length])
}

/// Writes an ID as a decimal string.
#[inline(always)]
fn put_id(to: &mut &mut [u8], mut id: u32) {
    let (mut digits, mut length) = (0_u128, 0);
    while id > 0 || length == 0 {
        (digits, length, id) = (digits << 8 | u128::from(b'0' + (id % 10) as u8), length + 1, id / 10);
    }
    // One write of the length and the padded digits is quickest. The buffer has room for it.
    to[..16].copy_from_slice(&(digits << 32 | u128::from((length as u32).swap_bytes())).to_le_bytes());
    *to = &mut std::mem::take(to)[4 + usize::next_multiple_of(length, 4)..];
}

#[inline(always)]
fn put_opaque(to: &mut &mut [u8], bytes: &[u8]) {
    to.put_u32(bytes.len() as u32);
    to.put_slice(bytes);
    // A whole word of padding is quicker to write. The buffer has room for it.
    to[..4].fill(0);
    *to = &mut std::mem::take(to)[bytes.len().wrapping_neg() & 3..];
}

#[cfg(test)]
mod tests {
    use forebay_meta::{MetadataStore, state::Identity};
    use forebay_vfs::{FileKind, SourceFsid, SourceHandle, Time};

    use super::*;
    use crate::files::attributes::of_entry;

    #[test]
    fn fast_encoder_matches_the_general_encoder() {
        let identity = Identity { cluster: "c".into(), handle_key: [1; 16] };
        let namespace = Namespace::new(Vec::new(), MetadataStore::in_memory(identity.clone()), &identity).unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        let mut next = || random.u64(..);
        for _ in 0..2_000 {
            let mut time =
                || Time { seconds: next().cast_signed() >> 20, nanoseconds: (next() % 1_000_000_000) as u32 };
            let (accessed, modified, changed) = (time(), time(), time());
            let kinds = [FileKind::Regular, FileKind::Directory, FileKind::Symlink, FileKind::CharDevice];
            let attrs = FileAttributes {
                fsid: SourceFsid(next()),
                fileid: next(),
                mounted_on_fileid: next(),
                kind: kinds[next() as usize % kinds.len()],
                mode: next() as u32 & 0o7777,
                links: next() as u32,
                uid: (next() >> (next() % 64)) as u32,
                gid: (next() >> (next() % 64)) as u32,
                size: next(),
                space_used: next(),
                device: (next() as u32, next() as u32),
                accessed,
                modified,
                changed,
                created: (next() % 2 == 0).then_some(accessed),
                change: next(),
            };
            // Some handles are too long to embed and use the filehandle table.
            let handle = SourceHandle::new(&vec![next() as u8; 1 + next() as usize % 60]).unwrap();
            let (id, fsid) = (ObjectId { fsid: attrs.fsid, handle }, next() as u32);
            let mut mask = Bitmap::EMPTY;
            for number in 0..96 {
                if COMMON_ATTRS.has_number(number) && !next().is_multiple_of(4) {
                    mask.insert_number(number);
                }
            }
            let mut encoder = AttrEncoder::new(&namespace, mask, None, 90);
            assert!(encoder.is_fast);
            let expected = of_entry(&namespace, (fsid, &id), (&attrs, None), &mask, 90).unwrap().to_fattr(&mask);
            for _ in 0..2 {
                encoder.fast.fill(0xff);
                assert_eq!(encoder.of_entry(fsid, &id, &attrs).unwrap(), (expected.mask, &expected.values[..]));
            }
        }
        assert!(!supports(&Bitmap::of(&[Attr::Size, Attr::LeaseTime])), "not supported by the fast encoder");
    }
}
