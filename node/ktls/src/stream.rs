//! A kTLS socket that implements Tokio's `AsyncRead` and `AsyncWrite`.
//!
//! I/O fails once the keys reach their record limit, before a rustls peer would start a key update.

use std::{
    io::{self, IoSlice},
    mem,
    os::fd::{AsFd as _, AsRawFd as _},
    pin::Pin,
    task::{Context, Poll, ready},
};

use rustls::ExtractedSecrets;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
};

use crate::{ALERT, CLOSE_NOTIFY, Kernel, RECORDS_MAX, read_control_record, set};

/// The level of a `close_notify` (RFC 8446 §6).
const WARNING: u8 = 1;

/// A TCP stream that the kernel encrypts and decrypts.
#[derive(Debug)]
pub struct Stream {
    tcp: TcpStream,
    kernel: Kernel,
    /// Whether read readiness is reliable. It is only after a read has returned `WouldBlock`.
    readiness_is_reliable: bool,
}

impl Stream {
    /// Like [`Kernel::install`], for a peer that does not pad its records.
    ///
    /// # Errors
    /// The kernel rejects the keys.
    pub fn start(tcp: TcpStream, secrets: &ExtractedSecrets) -> io::Result<Self> {
        let kernel = Kernel::install(&tcp, secrets)?;
        // Lets the kernel decrypt directly into the reader's buffer. Before Linux 6.0 this fails, and the kernel
        // copies.
        let _ = set(tcp.as_fd(), libc::SOL_TLS, libc::TLS_RX_EXPECT_NO_PAD, &1_u32.to_ne_bytes());
        Ok(Self { tcp, kernel, readiness_is_reliable: false })
    }

    fn poll_io(
        &mut self,
        context: &mut Context<'_>,
        interest: Interest,
        mut work: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        if self.kernel.records() > RECORDS_MAX {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the TLS keys have reached their record limit",
            )));
        }
        let (tcp, reads) = (&self.tcp, interest.is_readable());
        loop {
            let result = if reads && !self.readiness_is_reliable {
                work(tcp)
            } else {
                ready!(if reads { tcp.poll_read_ready(context) } else { tcp.poll_write_ready(context) })?;
                tcp.try_io(interest, || work(tcp))
            };
            match result {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.readiness_is_reliable |= reads,
                result => return Poll::Ready(self.kernel.record_transfer(tcp, result.map_err(to_rustls_error)?)),
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_io(context, Interest::READABLE, |tcp| read(tcp, into)).map_ok(drop)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_io(context, Interest::WRITABLE, |tcp| Ok(rustix::io::writev(tcp, slices)?))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Sends only `close_notify`. A TCP FIN could overtake records that the kernel has accepted but not yet sent.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_io(context, Interest::WRITABLE, notify_close).map_ok(drop)
    }
}

/// Reports forged or malformed records as `InvalidData`, as rustls does.
fn to_rustls_error(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(libc::EBADMSG | libc::EMSGSIZE | libc::EINVAL) => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => error,
    }
}

fn read(tcp: &TcpStream, into: &mut ReadBuf<'_>) -> io::Result<usize> {
    // SAFETY: the kernel only writes initialized bytes to the buffer.
    let count = match rustix::io::read(tcp, unsafe { into.unfilled_mut() }) {
        Err(rustix::io::Errno::IO) => return read_control_record(tcp),
        read => read?.0.len(),
    };
    // SAFETY: the read initialized `count` bytes.
    unsafe { into.assume_init(count) };
    into.advance(count);
    Ok(count)
}

fn notify_close(tcp: &TcpStream) -> io::Result<usize> {
    let (mut body, mut control) = ([WARNING, CLOSE_NOTIFY], [0_u64; 4]);
    let mut slice = libc::iovec { iov_base: body.as_mut_ptr().cast(), iov_len: body.len() };
    // SAFETY: all zeros is a valid `msghdr`. `control` is aligned for a `cmsghdr`, and fits one with a byte of data.
    // Both buffers outlive the call.
    let count = unsafe {
        let mut message: libc::msghdr = mem::zeroed();
        (message.msg_iov, message.msg_iovlen) = (&raw mut slice, 1);
        (message.msg_control, message.msg_controllen) = (control.as_mut_ptr().cast(), libc::CMSG_SPACE(1) as usize);
        let header = libc::CMSG_FIRSTHDR(&message);
        ((*header).cmsg_level, (*header).cmsg_type) = (libc::SOL_TLS, libc::TLS_SET_RECORD_TYPE);
        (*header).cmsg_len = libc::CMSG_LEN(1) as usize;
        *libc::CMSG_DATA(header) = ALERT;
        libc::sendmsg(tcp.as_raw_fd(), &message, libc::MSG_NOSIGNAL)
    };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}
