//! What other crates need of the store beyond its released interface. Unstable: this module is not covered by the
//! compatibility promise.

/// A part of a chunk of up to this size counts as a use of all of it. That is how a peer reports its use of a small file.
pub const SMALL_CHUNK_MAX: usize = 256 << 10;
