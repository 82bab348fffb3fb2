//! Unstable: this module is not covered by the compatibility promise.

/// The export options `secure`, `locks` and `audit`, for which the released [`super::ExportOptions`] has no fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guards {
    /// Calls without Kerberos must come from a reserved port, which only a client's root can bind.
    pub is_secure: bool,
    /// Byte-range locks fail, because they would not exclude those at the source.
    pub refuses_locks: bool,
    /// Changes of names, sizes and permissions are logged.
    pub is_audited: bool,
}
