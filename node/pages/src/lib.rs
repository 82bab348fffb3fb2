//! Zero-copy sending: passes pages to a socket through a pipe (`docs/decisions/0036-zero-copy-reads.md`).
//!
//! This crate holds the pipes, the frozen memory and the unsafe code for both. It neither encrypts nor waits for a
//! socket. Whenever the kernel refuses an operation here, an ordinary copy works instead.

mod account;
mod frozen;
mod pipe;
mod sending;
#[cfg(test)]
mod tests;

pub use account::{Account, Charge};
pub use frozen::{freeze, is_frozen};
pub use pipe::Piped;
pub use sending::send;

/// Minimum size for a zero-copy send. Smaller data is copied, because a pipe costs two extra system calls.
pub const ZERO_COPY_MIN: usize = 64 << 10;
