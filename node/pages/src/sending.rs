//! A `writev` replacement that sends frozen memory without copying, and copies the rest.

use std::{
    io::{self, IoSlice},
    os::fd::BorrowedFd,
};

use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};

use crate::{ZERO_COPY_MIN, frozen::is_frozen, pipe::Piped};

/// Sends a prefix of `slices` to a TCP socket and returns its length. Set `more_follows` if more data will be sent
/// immediately, so that the kernel need not send a partial packet (`MSG_MORE`).
///
/// # Errors
/// The same as for `writev`.
pub fn send(socket: BorrowedFd<'_>, slices: &[IoSlice<'_>], more_follows: bool) -> io::Result<usize> {
    let copied = match slices.iter().position(|slice| slice.len() >= ZERO_COPY_MIN && is_frozen(slice)) {
        // The unsent rest is discarded from the pipe and spliced again by the next call, so a slow reader holds no
        // pipe.
        Some(0) => match Piped::of_frozen(&slices[0]) {
            Some(mut piped) => return piped.send(socket),
            None => slices,
        },
        Some(first) => &slices[..first],
        None => slices,
    };
    let mut flags = SendFlags::NOSIGNAL;
    flags.set(SendFlags::MORE, more_follows || copied.len() < slices.len());
    Ok(sendmsg(socket, copied, &mut SendAncillaryBuffer::default(), flags)?)
}
