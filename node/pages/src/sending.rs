//! `writev` that lends frozen memory and copies the rest.

use std::{
    io::{self, IoSlice},
    os::fd::BorrowedFd,
};

use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};

use crate::{WORTH, frozen::is_frozen, pipe::Piped};

/// Gives a TCP socket the beginning of `slices`; how many bytes. `more_follows`: they need no packet of their own, since whoever calls this goes on at once.
///
/// # Errors
/// Those of `writev`.
pub fn send(socket: BorrowedFd<'_>, slices: &[IoSlice<'_>], more_follows: bool) -> io::Result<usize> {
    let copied = match slices.iter().position(|slice| slice.len() >= WORTH && is_frozen(slice)) {
        // What the socket does not take is lent again the next time: no slow reader keeps a pipe.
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
