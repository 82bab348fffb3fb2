//! The byte stream of a chunk connection: a TCP socket, with or without TLS, and its input and output buffers.
//!
//! A chunk is sent from the memory that holds it and received directly into its final buffer. rustls makes its own
//! copies in between, so kernel TLS takes over after the handshake where it is available.

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io::{self, IoSlice},
    os::fd::AsFd,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use forebay_proto::cluster::frame::Payload;
use rustls::{Connection, pki_types::CertificateDer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest},
    net::TcpStream,
};
use tokio_rustls::TlsStream;

use crate::identity::{ALPN_CLEAR, PeerIdentity};

/// Read size when no payload is expected. Frame headers are a few dozen bytes, and any payload read with them costs an
/// extra copy.
const HEADER_READ_BYTES: usize = 8 << 10;
/// Maximum slices in one `writev`.
const SLICES_MAX: usize = 64;
/// Read buffer under rustls, which on its own reads 4 KiB at a time.
const TLS_READ_BYTES: usize = 128 << 10;
/// Limit on the data that rustls buffers for sending.
const TLS_WRITE_BYTES: usize = 256 << 10;
/// How long to wait for the peer to close after this side has shut down writing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The transport of a connection: plain TCP, rustls, or kernel TLS.
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
    Kernel(forebay_ktls::Stream),
}

impl Stream {
    pub(super) fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
        BufReader::with_capacity(TLS_READ_BYTES, stream)
    }

    pub(super) fn tls(mut stream: TlsStream<BufReader<TcpStream>>) -> Self {
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(TLS_WRITE_BYTES)),
        }
        Self::Tls(Box::new(stream))
    }

    /// Selects the transport for after the handshake: plain TCP if both sides negotiated it, otherwise kernel TLS if it
    /// is available and rustls has no unread input, otherwise rustls.
    ///
    /// # Errors
    /// The peer sent unexpected data after its greeting, or the kernel rejects the keys.
    fn finish_handshake(self, identity: &PeerIdentity) -> io::Result<Self> {
        let Self::Tls(stream) = self else { return Ok(self) };
        let (buffered, connection) = stream.get_ref();
        let is_clear = connection.alpn_protocol() == Some(ALPN_CLEAR);
        let is_all_read = buffered.buffer().is_empty();
        let is_for_kernel = !is_clear
            && identity.allows_kernel_tls()
            && is_all_read
            && connection.wants_read()
            && connection.negotiated_cipher_suite().is_some_and(forebay_ktls::supports)
            && forebay_ktls::prepare(buffered.get_ref()).is_ok();
        if !is_clear && !is_for_kernel {
            return Ok(Self::Tls(stream));
        }
        if !is_all_read {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected data after the handshake"));
        }
        let (tcp, session) = match *stream {
            TlsStream::Client(stream) => into_parts(stream.into_inner()),
            TlsStream::Server(stream) => into_parts(stream.into_inner()),
        };
        if is_clear {
            return Ok(Self::Plain(tcp));
        }
        let secrets = session.dangerous_extract_secrets().map_err(io::Error::other)?;
        forebay_ktls::Stream::start(tcp, &secrets).map(Self::Kernel)
    }

    /// The peer's certificate chain. Only reliable during the handshake: `finish_handshake` may discard it.
    pub(super) fn certificates(&self) -> Option<&[CertificateDer<'static>]> {
        match self {
            Self::Plain(_) | Self::Kernel(_) => None,
            Self::Tls(stream) => stream.get_ref().1.peer_certificates(),
        }
    }
}

fn into_parts((buffered, session): (BufReader<TcpStream>, impl Into<Connection>)) -> (TcpStream, Connection) {
    (buffered.into_inner(), session.into())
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
        match self.get_mut() {
            Self::Plain(stream) => loop {
                ready!(stream.poll_write_ready(context))?;
                match stream.try_io(Interest::WRITABLE, || forebay_pages::send(stream.as_fd(), slices, false)) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    sent => return Poll::Ready(sent),
                }
            },
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Kernel(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
            Self::Kernel(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Kernel(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

/// The result of [`Wire::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Sent,
    Received {
        bytes: usize,
        into: ReceiveBuffer,
    },
    /// The peer closed its side.
    End,
}

impl Step {
    /// The result of a read that returned `bytes`.
    fn of_read(bytes: usize, into: ReceiveBuffer) -> Self {
        if bytes == 0 { Self::End } else { Self::Received { bytes, into } }
    }
}

/// Where received bytes were stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveBuffer {
    /// [`Wire::input`].
    Input,
    /// The payload that was passed to [`Wire::step`].
    Payload,
}

/// A stream with an input buffer and an output queue.
pub(super) struct Wire {
    stream: Stream,
    /// Received bytes that have not been parsed.
    pub(super) input: BytesMut,
    output: VecDeque<Bytes>,
    output_bytes: usize,
    /// The stream may hold records that have not been written to the socket.
    unflushed: bool,
}

impl Wire {
    pub(super) fn new(stream: Stream) -> Self {
        Self { stream, input: BytesMut::new(), output: VecDeque::new(), output_bytes: 0, unflushed: false }
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Switches to the final transport. Both greetings must have been sent and read completely.
    ///
    /// # Errors
    /// The peer sent unexpected data after its greeting, or the kernel rejects the keys.
    pub(super) fn finish_handshake(self, identity: &PeerIdentity) -> io::Result<Self> {
        Ok(Self { stream: self.stream.finish_handshake(identity)?, ..self })
    }

    /// Appends to the output queue.
    pub(super) fn push(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.output_bytes += bytes.len();
            self.output.push_back(bytes);
        }
    }

    /// The number of bytes in the output queue.
    pub(super) fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    /// The number of buffers in the output queue.
    pub(super) fn output_frames(&self) -> usize {
        self.output.len()
    }

    /// Whether all output has been passed to the kernel.
    pub(super) fn is_sent(&self) -> bool {
        self.output.is_empty() && !self.unflushed
    }

    /// Waits until data was sent or, if `receive` is set, received. Data is read into `payload` while that is
    /// incomplete. Cancel safe.
    pub(super) async fn step(&mut self, receive: bool, mut payload: Option<&mut Payload>) -> io::Result<Step> {
        poll_fn(|context| {
            if let Poll::Ready(sent) = self.poll_send(context) {
                return Poll::Ready(sent.map(|()| Step::Sent));
            }
            if !receive {
                return Poll::Pending;
            }
            self.poll_receive(context, payload.as_deref_mut())
        })
        .await
    }

    /// Writes queued output until the stream would block. Ready if there was any progress.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut progressed = false;
        while !self.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let pairs = slices.iter_mut().zip(&self.output);
            let used = pairs.map(|(slot, bytes)| *slot = IoSlice::new(bytes)).count();
            match pin!(self.stream.write_vectored(&slices[..used])).poll(context) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(count)) => {
                    self.advance(count);
                    (progressed, self.unflushed) = (true, matches!(self.stream, Stream::Tls(_)));
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => break,
            }
        }
        if self.output.is_empty() && self.unflushed {
            match pin!(self.stream.flush()).poll(context) {
                Poll::Ready(Ok(())) => (progressed, self.unflushed) = (true, false),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {}
            }
        }
        if progressed { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn advance(&mut self, mut count: usize) {
        self.output_bytes -= count;
        while let Some(first) = self.output.front_mut() {
            if count < first.len() {
                first.advance(count);
                return;
            }
            count -= first.len();
            self.output.pop_front();
        }
    }

    /// Reads once.
    fn poll_receive(&mut self, context: &mut Context<'_>, payload: Option<&mut Payload>) -> Poll<io::Result<Step>> {
        match &mut self.stream {
            Stream::Plain(stream) => poll_read(stream, context, &mut self.input, payload),
            Stream::Tls(stream) => poll_read(stream, context, &mut self.input, payload),
            Stream::Kernel(stream) => poll_read(stream, context, &mut self.input, payload),
        }
    }

    /// Sends all queued output without reading.
    pub(super) async fn send_all(&mut self) -> io::Result<()> {
        while !self.is_sent() {
            self.step(false, None).await?;
        }
        Ok(())
    }

    /// Shuts down writing and discards input until the peer closes. Closing a socket with unread input would reset the
    /// connection, and the peer could lose replies that it has not read yet.
    pub(super) async fn finish(&mut self) {
        let close = async {
            if self.stream.shutdown().await.is_err() {
                return;
            }
            while matches!(self.step(true, None).await, Ok(Step::Received { .. } | Step::Sent)) {
                self.input.clear();
            }
        };
        // On timeout the socket is closed regardless.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
}

/// Reads once: into `payload` if that is next, and otherwise into `input`.
fn poll_read(
    stream: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    input: &mut BytesMut,
    payload: Option<&mut Payload>,
) -> Poll<io::Result<Step>> {
    if input.is_empty()
        && let Some(mut buffer) = payload.and_then(Payload::unfilled)
    {
        let read = pin!(stream.read_buf(&mut buffer)).poll(context);
        return read.map_ok(|bytes| Step::of_read(bytes, ReceiveBuffer::Payload));
    }
    input.reserve(HEADER_READ_BYTES);
    let mut buffer = bytes::BufMut::limit(input, HEADER_READ_BYTES);
    pin!(stream.read_buf(&mut buffer)).poll(context).map_ok(|bytes| Step::of_read(bytes, ReceiveBuffer::Input))
}
