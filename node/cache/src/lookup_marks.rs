//! Read lengths that tell a file owner why a peer sends a lookup without ACCESS. The message has no field for that.

/// The lookup is a prefetch.
pub(crate) const PREFETCH_MARK: u32 = 1;
/// A stateless open lacks only the data for the attribute timeout, so the file owner's copy counts.
pub(crate) const READER_MARK: u32 = 3;
