//! File attributes (RFC 8881 §5, RFC 7862 §12.2, RFC 8276 §8.2): the bitmap, the encoded list, the values.
//!
//! One table defines each attribute's number, name, type and order, so the encoding always matches the bitmap.

use bytes::Bytes;

use super::{FileHandle, FileType, Fsid, NfsTime, Status, types::DeviceNumbers};
use crate::{
    limits::{ATTRIBUTES_MAX, BITMAP_WORDS, BITMAP_WORDS_MAX, OPAQUE_LIMIT},
    xdr::{List, Opaque, Reader, Writer, Xdr, XdrError, xdr_struct},
};

/// `bitmap4`. Bits beyond the first `BITMAP_WORDS` words are reduced to one flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct Bitmap {
    words: [u32; BITMAP_WORDS],
    overflow: bool,
}

impl Bitmap {
    pub const EMPTY: Self = Self { words: [0; BITMAP_WORDS], overflow: false };

    /// The bits of `attrs`.
    pub const fn of(attrs: &[Attr]) -> Self {
        let mut bitmap = Self::EMPTY;
        let mut i = 0;
        while i < attrs.len() {
            let number = attrs[i] as usize;
            bitmap.words[number / 32] |= 1 << (number % 32);
            i += 1;
        }
        bitmap
    }

    /// The attributes that the Linux client routinely requests.
    pub const LINUX_DEFAULT: Self = Self::of(&[
        Attr::Type,
        Attr::Change,
        Attr::Size,
        Attr::Fsid,
        Attr::FileId,
        Attr::Mode,
        Attr::NumLinks,
        Attr::Owner,
        Attr::OwnerGroup,
        Attr::RawDev,
        Attr::SpaceUsed,
        Attr::TimeAccess,
        Attr::TimeMetadata,
        Attr::TimeModify,
        Attr::MountedOnFileId,
    ]);

    /// [`Bitmap::union`] for constants.
    pub const fn union_const(self, other: Self) -> Self {
        let (mut words, mut i) = (self.words, 0);
        while i < BITMAP_WORDS {
            words[i] |= other.words[i];
            i += 1;
        }
        Self { words, overflow: self.overflow || other.overflow }
    }

    /// Returns the bits of `self` that are not in `other`.
    pub const fn without_const(self, other: Self) -> Self {
        let (mut words, mut i) = (self.words, 0);
        while i < BITMAP_WORDS {
            words[i] &= !other.words[i];
            i += 1;
        }
        Self { words, overflow: self.overflow }
    }

    /// Whether `number` is set.
    #[inline]
    pub fn has_number(&self, number: u32) -> bool {
        self.words.get(number as usize / 32).is_some_and(|word| word & (1 << (number % 32)) != 0)
    }

    /// Whether `attr` is set.
    #[inline]
    pub fn has(&self, attr: Attr) -> bool {
        self.has_number(attr as u32)
    }

    /// Sets `attr`.
    pub fn insert(&mut self, attr: Attr) {
        self.words[attr as usize / 32] |= 1 << (attr as u32 % 32);
    }

    /// Sets bit `number`, unless it lies beyond the stored words.
    pub fn insert_number(&mut self, number: u32) {
        if let Some(word) = self.words.get_mut(number as usize / 32) {
            *word |= 1 << (number % 32);
        }
    }

    /// Returns the number of words in the encoding, excluding the length.
    #[inline]
    pub fn encoded_words(&self) -> usize {
        if self.overflow {
            return BITMAP_WORDS + 1;
        }
        BITMAP_WORDS - self.words.iter().rev().take_while(|word| **word == 0).count()
    }

    /// Clears `attr`.
    #[inline]
    pub fn remove(&mut self, attr: Attr) {
        self.words[attr as usize / 32] &= !(1 << (attr as u32 % 32));
    }

    /// Bits in both.
    #[inline]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut words = self.words;
        words.iter_mut().zip(other.words).for_each(|(word, other)| *word &= other);
        Self { words, overflow: self.overflow && other.overflow }
    }

    /// Bits in either.
    pub fn union(&self, other: &Self) -> Self {
        let mut words = self.words;
        words.iter_mut().zip(other.words).for_each(|(word, other)| *word |= other);
        Self { words, overflow: self.overflow || other.overflow }
    }

    /// Whether every set bit is also set in `other`. Always `false` if a bit beyond the stored words is set.
    pub fn is_subset_of(&self, other: &Self) -> bool {
        !self.overflow && self.words.iter().zip(other.words).all(|(word, other)| word & !other == 0)
    }

    /// Whether no bit is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }
}

impl Xdr for Bitmap {
    fn encode(&self, writer: &mut Writer) {
        let used = self.encoded_words();
        writer.u32(used as u32);
        // If bits were set beyond the stored words, one extra non-zero word represents them.
        for index in 0..used {
            writer.u32(self.words.get(index).copied().unwrap_or(1));
        }
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let mut bitmap = Self::EMPTY;
        for index in 0..reader.length(BITMAP_WORDS_MAX)? {
            let word = reader.u32()?;
            match bitmap.words.get_mut(index) {
                Some(slot) => *slot = word,
                None => bitmap.overflow |= word != 0,
            }
        }
        Ok(bitmap)
    }
}

xdr_struct! {
    /// `fattr4`: an attribute bitmap and the undecoded values.
    #[derive(Default)]
    pub struct Fattr {
        mask: Bitmap,
        /// Values in ascending order of attribute number.
        values: Opaque<ATTRIBUTES_MAX>,
    }
}

/// `owner` and `owner_group`: a decimal ID (RFC 8881 §5.9 allows it with AUTH_SYS), or a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A numeric user or group ID.
    Id(u32),
    /// Any other string.
    Name(Opaque<OPAQUE_LIMIT>),
}

/// Formats `number` in decimal, using `buffer` as the buffer.
#[inline]
pub fn digits(number: u32, buffer: &mut [u8; 10]) -> &[u8] {
    let (mut rest, mut start) = (number, buffer.len());
    loop {
        start -= 1;
        buffer[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            return &buffer[start..];
        }
    }
}

impl Principal {
    /// Whether it names a user or group, unlike an ID or a special identifier such as `OWNER@`.
    pub fn is_account_name(&self) -> bool {
        matches!(self, Self::Name(_)) && !self.is_special()
    }

    /// Whether it is a special identifier such as `OWNER@` (RFC 8881 §6.2.1.5).
    pub fn is_special(&self) -> bool {
        matches!(self, Self::Name(name) if name.ends_with(b"@"))
    }
}

impl Xdr for Principal {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Name(name) => writer.opaque(name),
            Self::Id(id) => writer.opaque(digits(*id, &mut [0; 10])),
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let name = Opaque::decode(reader)?;
        let digits = !name.is_empty() && name.iter().all(u8::is_ascii_digit) && (name.len() == 1 || name[0] != b'0');
        let id = std::str::from_utf8(&name).ok().filter(|_| digits).and_then(|text| text.parse().ok());
        Ok(id.map_or(Self::Name(name), Self::Id))
    }
}

/// `settime4`: how a time is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    /// The server's clock.
    ServerTime,
    ClientTime(NfsTime),
}

impl Xdr for SetTime {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::ServerTime => writer.u32(0),
            Self::ClientTime(time) => {
                writer.u32(1);
                time.encode(writer);
            }
        }
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        match reader.u32()? {
            0 => Ok(Self::ServerTime),
            1 => NfsTime::decode(reader).map(Self::ClientTime),
            value => Err(XdrError::BadValue { name: "time_how4", value }),
        }
    }
}

macro_rules! attributes {
    ($($number:literal $attr:ident $field:ident: $type:ty),* $(,)?) => {
        /// The numbers of the supported attributes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u32)]
        pub enum Attr { $($attr = $number),* }

        /// Decoded attribute values. `None` means not requested or not returned.
        #[derive(Clone, Debug, PartialEq, Eq, Default)]
        pub struct Attributes { $(pub $field: Option<$type>),* }

        /// Requesting this attribute opts in to a link count of 0 for a removed object; other callers get at least 1.
        /// Nodes request it so that they do not mistake a removed object for the one that now has its name. Kernel
        /// clients request it at most once per mount.
pub const KNOWS_REMOVED: Attr = Attr::UniqueHandles;

impl Attributes {
            /// All attributes that [`Attr`] defines.
            pub const NAMED: Bitmap = Bitmap::of(&[$(Attr::$attr),*]);

            /// Returns the bitmap of the values that are present.
            pub fn mask(&self) -> Bitmap {
                let mut mask = Bitmap::EMPTY;
                $(if self.$field.is_some() { mask.insert(Attr::$attr); })*
                mask
            }

            fn encode_values(&self, mask: &Bitmap, writer: &mut Writer) {
                $(if mask.has(Attr::$attr) && let Some(value) = &self.$field { value.encode(writer); })*
            }

            fn decode_values(mask: &Bitmap, reader: &mut Reader) -> Result<Self, XdrError> {
                let mut attributes = Self::default();
                $(if mask.has(Attr::$attr) { attributes.$field = Some(Xdr::decode(reader)?); })*
                Ok(attributes)
            }
        }
    };
}

attributes! {
    0 SupportedAttrs supported_attrs: Bitmap,
    1 Type kind: FileType,
    2 FhExpireType fh_expire_type: u32,
    3 Change change: u64,
    4 Size size: u64,
    5 LinkSupport link_support: bool,
    6 SymlinkSupport symlink_support: bool,
    7 NamedAttr named_attr: bool,
    8 Fsid fsid: Fsid,
    9 UniqueHandles unique_handles: bool,
    10 LeaseTime lease_time: u32,
    11 RdattrError rdattr_error: Status,
    13 AclSupport acl_support: u32,
    15 CanSetTime can_set_time: bool,
    16 CaseInsensitive case_insensitive: bool,
    17 CasePreserving case_preserving: bool,
    18 ChownRestricted chown_restricted: bool,
    19 FileHandle filehandle: FileHandle,
    20 FileId fileid: u64,
    21 FilesAvail files_avail: u64,
    22 FilesFree files_free: u64,
    23 FilesTotal files_total: u64,
    26 Homogeneous homogeneous: bool,
    27 MaxFileSize max_file_size: u64,
    28 MaxLink max_link: u32,
    29 MaxName max_name: u32,
    30 MaxRead max_read: u64,
    31 MaxWrite max_write: u64,
    33 Mode mode: u32,
    34 NoTrunc no_trunc: bool,
    35 NumLinks num_links: u32,
    36 Owner owner: Principal,
    37 OwnerGroup owner_group: Principal,
    41 RawDev raw_dev: DeviceNumbers,
    42 SpaceAvail space_avail: u64,
    43 SpaceFree space_free: u64,
    44 SpaceTotal space_total: u64,
    45 SpaceUsed space_used: u64,
    47 TimeAccess time_access: NfsTime,
    48 TimeAccessSet time_access_set: SetTime,
    50 TimeCreate time_create: NfsTime,
    51 TimeDelta time_delta: NfsTime,
    52 TimeMetadata time_metadata: NfsTime,
    53 TimeModify time_modify: NfsTime,
    54 TimeModifySet time_modify_set: SetTime,
    55 MountedOnFileId mounted_on_fileid: u64,
    62 FsLayoutTypes fs_layout_types: List<u32, 16>,
    65 LayoutBlockSize layout_block_size: u32,
    68 MdsThreshold mds_threshold: List<MdsThreshold, 4>,
    74 ModeSetMasked mode_set_masked: ModeMasked,
    75 SuppattrExclcreat suppattr_exclcreat: Bitmap,
    77 CloneBlockSize clone_block_size: u32,
    79 ChangeAttrType change_attr_type: u32,
    81 ModeUmask mode_umask: ModeUmask,
    82 XattrSupport xattr_support: bool,
    84 TimeDelegAccess time_deleg_access: NfsTime,
    85 TimeDelegModify time_deleg_modify: NfsTime,
    86 OpenArguments open_arguments: OpenArguments,
}

xdr_struct! {
    /// `open_arguments4` (RFC 9754 §4): the supported values of each OPEN argument.
    #[derive(Copy)]
    pub struct OpenArguments { access: Bitmap, deny: Bitmap, want: Bitmap, claim: Bitmap, create: Bitmap }
}

xdr_struct! {
    /// `threshold_item4` (RFC 8881 §3.3.20): the sizes below which a client should not request this layout type.
    pub struct MdsThreshold {
        layout_type: u32,
        /// The bitmap of the thresholds that are present.
        hints: Bitmap,
        /// The thresholds, 64 bits each.
        values: Opaque<32>,
    }
}

impl MdsThreshold {
    /// Builds the file size thresholds below which clients do not use a layout for reading and for writing.
    pub fn new(layout_type: u32, read: u64, write: u64) -> Self {
        const SIZES: [u32; 2] = [0, 1];
        let mut hints = Bitmap::EMPTY;
        SIZES.into_iter().for_each(|hint| hints.insert_number(hint));
        let values = [read, write].map(u64::to_be_bytes).concat();
        Self { layout_type, hints, values: Opaque::new(values).expect("sixteen bytes") }
    }
}

xdr_struct! {
    /// `mode_masked4`: only bits in `mask` change.
    #[derive(Copy)]
    pub struct ModeMasked {
        /// New bits.
        mode: u32,
        mask: u32,
    }
}

xdr_struct! {
    /// `mode_umask4` (RFC 8275 §4) for a new object. The umask is ignored if the directory has inheritable ACLs.
    #[derive(Copy)]
    pub struct ModeUmask {
        /// The mode that the application requested.
        mode: u32,
        /// The bits to clear from it.
        umask: u32,
    }
}

impl Fattr {
    /// The offset in `values` at which the attribute `number` is, or would be.
    fn offset_of(&self, number: u32) -> Result<usize, Status> {
        let mut before = Bitmap::EMPTY;
        (0..number).filter(|other| self.mask.has_number(*other)).for_each(|other| before.insert_number(other));
        if !before.is_subset_of(&Attributes::NAMED) {
            return Err(Status::AttrNotSupp);
        }
        let mut reader = Reader::new(self.values.as_bytes().clone());
        Attributes::decode_values(&before, &mut reader).map_err(|_| Status::BadXdr)?;
        Ok(self.values.len() - reader.remaining())
    }

    /// Removes and decodes an attribute that [`Attributes`] does not have. `None` if the list lacks it.
    pub fn take<T: Xdr>(&mut self, number: u32) -> Result<Option<T>, Status> {
        if !self.mask.has_number(number) {
            return Ok(None);
        }
        let start = self.offset_of(number)?;
        let mut reader = Reader::new(self.values.as_bytes().slice(start..));
        let value = T::decode(&mut reader).map_err(|_| Status::BadXdr)?;
        self.values = Opaque::new([&self.values[..start], reader.rest_slice()].concat()).ok_or(Status::BadXdr)?;
        self.mask.words[number as usize / 32] &= !(1 << (number % 32));
        Ok(Some(value))
    }

    /// Adds an attribute that [`Attributes`] does not have. REP_TOO_BIG if the list becomes too long.
    pub fn with(mut self, number: u32, value: &impl Xdr) -> Result<Self, Status> {
        let (before, after) = self.values.split_at(self.offset_of(number)?);
        let mut writer = Writer::new();
        value.encode(&mut writer);
        self.values = Opaque::new([before, &writer.finish().to_bytes(), after].concat()).ok_or(Status::RepTooBig)?;
        self.mask.insert_number(number);
        Ok(self)
    }
}

impl Attributes {
    /// Encodes the attributes that are both in `mask` and present.
    pub fn to_fattr(&self, mask: &Bitmap) -> Fattr {
        let mask = mask.intersection(&self.mask());
        let mut writer = Writer::with_capacity(256);
        self.encode_values(&mask, &mut writer);
        let values = Opaque::new(writer.finish().to_bytes()).expect("our own values are short");
        Fattr { mask, values }
    }

    /// Decodes the values. Returns ATTRNOTSUPP for an unknown bit, which makes the rest unreadable, and BADXDR for
    /// malformed data.
    pub fn from_fattr(fattr: &Fattr) -> Result<Self, Status> {
        if !fattr.mask.is_subset_of(&Self::NAMED) {
            return Err(Status::AttrNotSupp);
        }
        Self::from_values(&fattr.mask, fattr.values.as_bytes().clone()).map_err(|_| Status::BadXdr)
    }

    fn from_values(mask: &Bitmap, values: Bytes) -> Result<Self, XdrError> {
        let mut reader = Reader::new(values);
        let attributes = Self::decode_values(mask, &mut reader)?;
        reader.finish()?;
        Ok(attributes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_ascending_attribute_numbers() {
        let attributes = Attributes {
            time_create: Some(NfsTime { seconds: 1, nanoseconds: 2 }),
            time_delta: Some(NfsTime { seconds: 3, nanoseconds: 4 }),
            kind: Some(FileType::Fifo),
            ..Attributes::default()
        };
        let fattr = attributes.to_fattr(&Attributes::NAMED);
        let expected = [7, 0, 1, 2, 0, 3, 4].map(u32::to_be_bytes).concat();
        assert_eq!(fattr.values.as_bytes(), &expected);
        assert_eq!(Attributes::from_fattr(&fattr).unwrap(), attributes);
    }

    #[test]
    fn only_canonical_decimal_owners_are_numeric() {
        for id in [0, 7, 65_534, u32::MAX] {
            let bytes = Principal::Id(id).to_bytes();
            assert_eq!(&bytes[4..4 + id.to_string().len()], id.to_string().as_bytes());
            assert_eq!(Principal::from_bytes(bytes).unwrap(), Principal::Id(id));
        }
        for name in ["", "root", "007", "4294967296", "-1", "+1", "1 ", "root@example.org"] {
            let name = Principal::Name(Opaque::new(name).unwrap());
            assert_eq!(Principal::from_bytes(name.to_bytes()).unwrap(), name);
        }
    }

    #[test]
    fn unknown_and_overlong_lists_are_refused() {
        let beyond = [4, 0, 0, 0, 1].map(u32::to_be_bytes).concat();
        let mask = Bitmap::from_bytes(beyond.into()).unwrap();
        let fattr = Fattr { mask, values: Opaque::default() };
        assert_eq!(Attributes::from_fattr(&fattr), Err(Status::AttrNotSupp));
        let fattr = Fattr { mask: Bitmap::of(&[Attr::Size]), values: Opaque::new(vec![0; 12]).unwrap() };
        assert_eq!(Attributes::from_fattr(&fattr), Err(Status::BadXdr));
        let fattr = Fattr { mask: Bitmap::of(&[Attr::Size]), values: Opaque::new(vec![0; 4]).unwrap() };
        assert_eq!(Attributes::from_fattr(&fattr), Err(Status::BadXdr));
    }
}
