//! The vocabulary of a source: handles, attributes, credentials, errors.

use std::{
    fmt,
    hash::{Hash, Hasher},
    net::IpAddr,
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// Longest handle any source may give (EFS and Linux both stop at 128 bytes).
pub const SOURCE_HANDLE_MAX: usize = 128;

/// The user or group ID of an owner whose name cannot be mapped. Linux clients use the same number. It grants nothing.
pub const UNKNOWN_ID: u32 = u32::MAX - 1;

/// A source's filehandle: opaque bytes that are stable for the life of the object.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SourceHandle {
    len: u8,
    bytes: [u8; SOURCE_HANDLE_MAX],
}

impl SourceHandle {
    /// `None` if `bytes` is longer than [`SOURCE_HANDLE_MAX`].
    #[inline]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let mut handle = Self { len: u8::try_from(bytes.len()).ok()?, bytes: [0; SOURCE_HANDLE_MAX] };
        handle.bytes.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(handle)
    }

    /// As [`SourceHandle::new`], in place.
    #[inline]
    pub fn set(&mut self, bytes: &[u8]) -> Option<()> {
        self.len = u8::try_from(bytes.len()).ok().filter(|_| bytes.len() <= SOURCE_HANDLE_MAX)?;
        self.bytes.fill(0);
        self.bytes[..bytes.len()].copy_from_slice(bytes);
        Some(())
    }

    /// The bytes as the source gave them.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl Serialize for SourceHandle {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for SourceHandle {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes: serde_bytes::ByteBuf = Deserialize::deserialize(deserializer)?;
        Self::new(&bytes).ok_or_else(|| D::Error::invalid_length(bytes.len(), &"at most 128 bytes"))
    }
}

impl fmt::Debug for SourceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SourceHandle(")?;
        self.as_bytes().iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        write!(f, ")")
    }
}

/// Which file system of a source an object is on. Stable over restarts (from the file system's own identity).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceFsid(pub u64);

/// The user of a request, after squashing. The source checks permissions for this user.
#[derive(Clone, Eq, Debug, Serialize, Deserialize)]
pub struct Credentials {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// Supplementary groups: at most 16 if they come from an AUTH_SYS credential.
    pub groups: Arc<[u32]>,
    /// Where the request came from. A user is the same on every machine, so this is neither compared nor sent.
    #[serde(skip)]
    pub machine: Machine,
}

impl Credentials {
    /// A user on no particular machine.
    pub fn new(uid: u32, gid: u32, groups: impl Into<Arc<[u32]>>) -> Self {
        Self { uid, gid, groups: groups.into(), machine: Machine::default() }
    }

    /// The superuser, without supplementary groups.
    pub fn root() -> Self {
        Self::new(0, 0, [])
    }

    /// Whether both are the same user on the same machine.
    pub fn is_same_caller(&self, other: &Self) -> bool {
        self.machine == other.machine && self == other
    }

    fn ids(&self) -> (u32, u32, &[u32]) {
        (self.uid, self.gid, &self.groups)
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.ids() == other.ids()
    }
}

impl Hash for Credentials {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.ids().hash(state);
    }
}

/// Tells client machines apart, for their shares of a resource. Two IPv6 addresses may have the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
pub struct Machine(u32);

impl From<IpAddr> for Machine {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => (0..4).fold(0, |all, word| all ^ (address.to_bits() >> (32 * word)) as u32),
        })
    }
}

/// What kind of object a handle names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FileKind {
    Regular,
    Directory,
    Symlink,
    Fifo,
    Socket,
    BlockDevice,
    CharDevice,
}

/// Seconds and nanoseconds since 1970. Packed, because each of millions of cached files has four.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, PartialOrd, Ord, Serialize, Deserialize)]
#[repr(Rust, packed(4))]
pub struct Time {
    /// Whole seconds, negative before 1970.
    pub seconds: i64,
    /// 0 to 999,999,999.
    pub nanoseconds: u32,
}

/// The fields of `stat`, and the change attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileAttributes {
    /// Which file system of the source.
    pub fsid: SourceFsid,
    /// Inode number.
    pub fileid: u64,
    /// Inode number of the directory this file system is mounted on, else `fileid`.
    pub mounted_on_fileid: u64,
    pub kind: FileKind,
    /// Permission bits with suid, sgid and sticky (0o7777).
    pub mode: u32,
    /// Number of hard links.
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    /// Size in bytes.
    pub size: u64,
    /// Bytes of storage used.
    pub space_used: u64,
    /// Device numbers of a device node.
    pub device: (u32, u32),
    /// Last access.
    pub accessed: Time,
    /// Last modification of data.
    pub modified: Time,
    /// Last change of attributes.
    pub changed: Time,
    /// Creation, where the file system keeps it.
    pub created: Option<Time>,
    /// Differs after every change of data or attributes.
    pub change: u64,
}

/// The fields of `statvfs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceAttributes {
    /// All bytes.
    pub space_total: u64,
    /// Free bytes, reserved ones included.
    pub space_free: u64,
    /// Bytes an ordinary user may still use.
    pub space_available: u64,
    pub files_total: u64,
    pub files_free: u64,
    pub name_max: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetTime {
    /// The source's own clock.
    Now,
    /// As given by the caller.
    To(Time),
}

/// Attributes to set: only what is `Some` changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetAttributes {
    pub size: Option<u64>,
    pub mode: Option<u32>,
    /// Bits that are taken from the mode of a new object, unless its directory has an ACL to inherit.
    pub umask: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub accessed: Option<SetTime>,
    pub modified: Option<SetTime>,
}

impl SetAttributes {
    /// The mode that a new object gets where no ACL is inherited.
    pub fn masked_mode(&self) -> Option<u32> {
        self.mode.map(|mode| mode & !self.umask.unwrap_or(0))
    }
}

/// A new object other than a regular file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewObject {
    Directory,
    Symlink { target: Bytes },
    Fifo,
    Socket,
    BlockDevice { major: u32, minor: u32 },
    CharDevice { major: u32, minor: u32 },
}

/// The permissions that ACCESS checks, as in `access(2)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AccessMask {
    /// May read data or list.
    pub read: bool,
    /// May write data or change entries.
    pub write: bool,
    /// May execute or search.
    pub execute: bool,
}

/// A directory entry, optionally with its object.
#[derive(Clone, Debug)]
pub struct DirectoryEntry<F> {
    /// Resume position: the next entries are those after this cookie. Never 0, 1 or 2.
    pub cookie: u64,
    /// The name, without `/` or NUL, never `.` or `..`.
    pub name: Bytes,
    /// Inode number as the directory has it: for a mount point that of the covered directory (`mounted_on_fileid`).
    pub fileid: u64,
    /// Kind as the directory has it; `None` where the file system does not keep it there.
    pub kind: Option<FileKind>,
    /// The object or this entry's error, if objects were requested.
    pub file: Option<Result<EntryObject<F>, SourceError>>,
}

/// The object of a directory entry.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "most entries are the large variant, so boxing would cost more")]
pub enum EntryObject<F> {
    /// It was looked up, as LOOKUP does.
    Open(F),
    /// Only the handle and attributes, obtained without opening the object. Never a mount point.
    Told { id: ObjectId, attributes: FileAttributes },
}

/// The permanent identity of an object: its file system and its handle.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ObjectId {
    /// Which file system of the source.
    pub fsid: SourceFsid,
    pub handle: SourceHandle,
}

/// The result of a non-blocking read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutcome {
    /// `bytes` were appended to the buffer; `eof` if the file ended there or before.
    Done {
        /// Bytes appended.
        bytes: usize,
        /// The read reached the end of the file.
        eof: bool,
    },
    /// Part of the range is not in memory. Nothing was appended; the caller repeats the read where it may block.
    WouldBlock,
}

/// How data will be used (`posix_fadvise`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Advice {
    Normal,
    Sequential,
    Random,
    WillNeed,
    DontNeed,
    NoReuse,
}

/// Where SEEK stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum SeekWhat {
    /// The next byte that is data.
    Data,
    /// The next hole (the end of the file counts).
    Hole,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XattrSet {
    Either,
    Create,
    Replace,
}

/// An error of a source. `errno` values are those of POSIX.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum SourceError {
    /// The handle names nothing any more.
    #[error("stale handle")]
    Stale,
    /// The handle was never this source's.
    #[error("bad handle")]
    BadHandle,
    /// The object is on a file system that has no stable handles or one too long for the wire.
    #[error("no stable handle")]
    NoHandle,
    /// The source is unreachable or too slow. The caller may retry.
    #[error("source unavailable")]
    Unavailable,
    /// The directory cookie or its verifier is no longer valid.
    #[error("cookie no longer valid")]
    BadCookie,
    /// Any other error.
    #[error("errno {0}")]
    Errno(i32),
}

impl SourceError {
    /// The source does not support the operation.
    pub const UNSUPPORTED: Self = Self::Errno(libc::EOPNOTSUPP);
    /// The object is on another server: see [`Referral`](crate::referral::Referral).
    pub const MOVED: Self = Self::Errno(libc::EREMOTE);
    /// The source has refuted what the caller [knew](crate::remote::relink::Known) of a name. It is `NFS4ERR_NOT_SAME`, as for
    /// a cookie verifier.
    pub const NOT_SAME: Self = Self::BadCookie;
}

impl From<rustix::io::Errno> for SourceError {
    fn from(errno: rustix::io::Errno) -> Self {
        if errno == rustix::io::Errno::STALE { Self::Stale } else { Self::Errno(errno.raw_os_error()) }
    }
}
