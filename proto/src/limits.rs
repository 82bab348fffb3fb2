//! The size limits of the protocols, with their reasons.

/// Maximum READ or WRITE payload, which is the most that Linux requests.
pub const IO_MAX: u32 = 1 << 20;

/// Maximum total payload of one COMPOUND. Vectored clients read and write several files in one.
pub const PAYLOAD_MAX: u32 = 4 * IO_MAX;

/// Maximum record size: a full payload plus the rest of its COMPOUND.
pub const RECORD_MAX: u32 = PAYLOAD_MAX + (64 << 10);

/// Maximum fragments per record. Clients send one; the limit stops an endless stream of tiny fragments.
pub(crate) const FRAGMENTS_MAX: u32 = 64;

/// Maximum operations that the server executes in one COMPOUND. Vectored clients try to fill it.
pub const OPERATIONS_MAX: u32 = 256;

/// RFC 5531 §8.2: the body of a credential or verifier.
pub const AUTH_BODY_MAX: usize = 400;

/// RFC 5531 §8.2 and appendix A: groups in AUTH_SYS.
pub const AUTH_SYS_GROUPS_MAX: usize = 16;

/// Maximum length of a GSS context handle. Forebay's own have 16 bytes.
pub(crate) const GSS_HANDLE_MAX: usize = 64;

/// Maximum size of a GSS context token. Linux sends at most 64 KiB, and an Active Directory ticket with many groups can
/// be that large.
pub const GSS_TOKEN_MAX: usize = 64 << 10;

/// Maximum number of groups of an authenticated user. Name services do not return more.
pub const GSS_GROUPS_MAX: usize = 8 << 10;

/// RFC 8881 §3.3: `NFS4_OPAQUE_LIMIT`.
pub const OPAQUE_LIMIT: usize = 1024;

/// RFC 8881 §3.3: `NFS4_FHSIZE`.
pub const FILEHANDLE_MAX: usize = 128;

/// RFC 1813 §2.4: `NFS3_FHSIZE`.
pub(crate) const NFS3_FILEHANDLE_MAX: usize = 64;

/// RFC 1813 §5.1.2: `MNTPATHLEN`.
pub(crate) const MOUNT_PATH_MAX: usize = 1024;

/// RFC 1813 §5.1.2: `MNTNAMLEN`.
pub const MOUNT_NAME_MAX: usize = 255;

/// Maximum length of a decoded name. It exceeds every file system's limit, so that a 256-byte name gets NAMETOOLONG
/// instead of a decoding error.
pub const COMPONENT_MAX: usize = 4096;

/// Maximum length of a decoded symbolic link target. Linux allows 4,095 bytes.
pub const LINK_TEXT_MAX: usize = 8192;

/// Maximum size of a decoded attribute list.
pub(crate) const ATTRIBUTES_MAX: usize = 64 << 10;

/// Maximum words in a decoded bitmap. Only the first [`BITMAP_WORDS`] are interpreted.
pub(crate) const BITMAP_WORDS_MAX: usize = 64;

/// The number of bitmap words that are stored: attributes 0 to 95.
pub(crate) const BITMAP_WORDS: usize = 3;

pub const TEST_STATEIDS_MAX: usize = 1024;

/// An extended attribute's value: Linux's `XATTR_SIZE_MAX`.
pub const XATTR_VALUE_MAX: usize = 64 << 10;

/// Maximum size of an opaque body that is not interpreted here (layouts, GSS).
pub const BLOB_MAX: usize = 64 << 10;

/// Maximum length of a list that is normally short (security flavours, source servers).
pub const SHORT_LIST_MAX: usize = 64;

/// Maximum length of a list that the record size bounds in practice (directory entries, layouts, xattr names).
pub const LONG_LIST_MAX: usize = 65_536;

/// Maximum size of a decoded payload: anything that fits in a record.
pub const RECORD_PAYLOAD_MAX: usize = RECORD_MAX as usize;
/// Entries of one ACL: the limit of NFSACL and of ONTAP.
pub(crate) const ACL_ENTRIES_MAX: usize = 1024;
