//! Data that goes to a socket without a copy: the kernel is given its pages, through a pipe (`docs/decisions/0036-pages-go-to-sockets.md`).
//!
//! Owns: pipes, memory that may be lent, and all that is unsafe about both. Never does: encrypt, or wait for a socket.
//! Invariant: whatever the kernel refuses here can be done with a copy.

mod frozen;
mod pipe;
mod sending;
#[cfg(test)]
mod tests;

pub use frozen::{freeze, is_frozen};
pub use pipe::Piped;
pub use sending::send;

/// Fewer bytes than these are copied: a pipe takes two more system calls.
pub const WORTH: usize = 64 << 10;
