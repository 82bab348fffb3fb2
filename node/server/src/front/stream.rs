//! A client connection as a byte stream, unencrypted or with TLS (RFC 9289) in user space or the kernel.
//!
//! Invariant: a connection never updates its keys, because Linux hangs after a KeyUpdate. It is closed instead once it
//! has reached the record limit.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf, BytesMut};
use forebay_client::socket::Socket;
use forebay_ktls::{Kernel, RECORDS_MAX};
use forebay_pages::Piped;
use rustls::{
    ServerConfig,
    pki_types::CertificateDer,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, UnbufferedStatus},
};
use tokio::{
    io::{AsyncWriteExt as _, Interest, copy, sink},
    time::timeout,
};

use super::READ_BYTES;

/// Maximum number of bytes encrypted in one step.
const SEND_BYTES: usize = 256 << 10;
const SLICES: usize = 64;
/// The payload and the overhead of a TLS record (RFC 8446 §5.2).
const RECORD_BYTES: usize = 16 << 10;
const RECORD_OVERHEAD: usize = 22;
/// The initial buffer for a handshake message, enough for typical certificates.
const HANDSHAKE_BYTES: usize = 4 << 10;
/// The delay of the alert for a rejected certificate, and the time that a client has to close its side.
const ALERT_DELAY: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Stream {
    socket: Socket,
    tls: Option<Box<Tls>>,
    /// In place of `tls` once the kernel has the keys.
    kernel: Option<Kernel>,
}

impl Stream {
    pub(super) fn new(socket: Socket) -> Self {
        Self { socket, tls: None, kernel: None }
    }

    /// Makes the drop send a RST, even though the local address has been removed.
    pub(super) fn reset_on_drop(&self) -> io::Result<()> {
        let socket = socket2::SockRef::from(self.socket.tcp()?);
        socket.set_linger(Some(Duration::ZERO))?;
        socket.set_ip_transparent_v4(true)
    }

    /// Starts the TLS handshake.
    pub(super) fn start_tls(&mut self, config: Arc<ServerConfig>) -> io::Result<()> {
        let is_user_space = !config.enable_secret_extraction;
        let session = UnbufferedServerConnection::new(config).map_err(io::Error::other)?;
        let (input, output) = (BytesMut::new(), Vec::new());
        self.tls = Some(Box::new(Tls {
            session,
            input,
            output,
            sent: 0,
            end: 0,
            records: 0,
            peer_closed: false,
            is_rejected: false,
            is_user_space,
        }));
        Ok(())
    }

    /// Closes the connection. A client whose certificate was rejected takes the handshake for complete. Linux reports
    /// EACCES only if the alert arrives while its first call waits, and may report an earlier close as EPIPE.
    pub(super) async fn close(self) {
        let Self { mut socket, tls, .. } = self;
        let Some(mut tls) = tls.filter(|tls| tls.is_rejected) else { return };
        discard_input(&mut socket, ALERT_DELAY).await;
        if tls.flush(&socket).is_ok() {
            discard_input(&mut socket, CLOSE_TIMEOUT).await;
        }
    }

    /// Ends the output, and discards input until the peer closes. A close with unread input would be a reset, which
    /// drops the output that the peer has not received yet.
    pub(super) async fn linger(mut self) {
        if self.socket.shutdown().await.is_ok() {
            discard_input(&mut self.socket, CLOSE_TIMEOUT).await;
        }
    }

    /// Switches to kernel TLS if that is possible and no partial input or unsent output is buffered. Returns whether it
    /// did. The caller must then read again, because the socket does not signal data that is already pending.
    ///
    /// # Errors
    ///
    /// The kernel refused the keys, which are lost by then.
    pub(super) fn offload_tls(&mut self) -> io::Result<bool> {
        let Some(tls) = self.tls.as_mut().filter(|tls| tls.can_offload()) else { return Ok(false) };
        // This fails, for example, if the peer has already closed the connection.
        tls.is_user_space = self.socket.tcp().and_then(forebay_ktls::prepare).is_err();
        let Some(tls) = self.tls.take_if(|tls| !tls.is_user_space) else { return Ok(false) };
        let (secrets, _) = tls.session.dangerous_into_kernel_connection().map_err(io::Error::other)?;
        self.kernel = Some(Kernel::install(self.socket.tcp()?, &secrets)?);
        Ok(true)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some() || self.kernel.is_some()
    }

    /// Whether no TLS handshake is in progress.
    pub(super) fn is_established(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| !tls.session.is_handshaking())
    }

    /// The client's certificate chain. It is empty after the switch to kernel TLS.
    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        self.tls.as_ref().and_then(|tls| tls.session.peer_certificates()).unwrap_or_default()
    }

    /// Whether the keys have reached their record limit.
    pub(super) fn is_exhausted(&self) -> bool {
        let records = self.kernel.as_ref().map(Kernel::records).or(self.tls.as_ref().map(|tls| tls.records));
        records.is_some_and(|records| records > RECORDS_MAX)
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        self.socket.readable().await
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// Reads once and appends to `into`. Returns 0 at the end of the stream, and `Interrupted` if TLS yielded no
    /// payload.
    pub(super) fn try_read_buf(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        if let Some(kernel) = &mut self.kernel {
            return kernel.try_read_buf(self.socket.tcp()?, into);
        }
        let Some(tls) = &mut self.tls else { return self.socket.try_read_buf(into) };
        tls.input.reserve(READ_BYTES);
        if self.socket.try_read_buf(&mut tls.input)? == 0 {
            return Ok(0);
        }
        let decrypted = tls.decrypt(into);
        // Flush even after an error, so that the client gets the alert.
        let flushed = if tls.is_rejected { Ok(()) } else { tls.flush(&self.socket) };
        match (decrypted?, flushed) {
            (_, Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            (0, _) if !tls.peer_closed => Err(io::ErrorKind::Interrupted.into()),
            (count, _) => Ok(count),
        }
    }

    /// Returns how many bytes were accepted. `more_follows` means that the caller will write again at once.
    pub(super) fn try_write_vectored(&mut self, slices: &[IoSlice<'_>], more_follows: bool) -> io::Result<usize> {
        if let Some(kernel) = &mut self.kernel {
            return kernel.try_write_vectored(self.socket.tcp()?, slices);
        }
        let Some(tls) = &mut self.tls else {
            return match &self.socket {
                Socket::Tcp(tcp) => {
                    tcp.try_io(Interest::WRITABLE, || forebay_pages::send(tcp.as_fd(), slices, more_follows))
                }
                pipe => slices.iter().map(|slice| pipe.try_write(slice)).sum(),
            };
        };
        tls.flush(&self.socket)?;
        let consumed = tls.encrypt(slices)?;
        match tls.flush(&self.socket) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(consumed),
        }
    }

    /// Returns how many bytes were sent. The rest stays in `piped`.
    pub(super) fn try_write_piped(&mut self, piped: &mut Piped) -> io::Result<usize> {
        if self.tls.is_some() {
            return Err(io::Error::other("cannot splice file pages into a user-space TLS connection"));
        }
        let tcp = self.socket.tcp()?;
        let count = tcp.try_io(Interest::WRITABLE, || piped.send(tcp.as_fd()))?;
        self.kernel.as_mut().map_or(Ok(count), |kernel| kernel.record_transfer(tcp, count))
    }

    /// The number of encrypted bytes that wait to be sent.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.tls.as_ref().map_or(0, |tls| tls.end - tls.sent)
    }

    /// Whether a handshake or a TLS record is incomplete.
    pub(super) fn has_partial_record(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.session.is_handshaking() || !tls.input.is_empty())
    }

    /// Sends as much of the encrypted output as the socket accepts.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.flush(&self.socket).or_else(|error| match error.kind() {
                io::ErrorKind::WouldBlock => Ok(()),
                _ => Err(error),
            }),
            None => Ok(()),
        }
    }

    /// Frees the buffers of an idle connection.
    pub(super) fn free_buffers(&mut self) {
        if let Some(tls) = self.tls.as_mut().filter(|tls| tls.sent == tls.end && tls.input.is_empty()) {
            (tls.input, tls.output, tls.sent, tls.end) = (BytesMut::new(), Vec::new(), 0, 0);
        }
    }
}

struct Tls {
    session: UnbufferedServerConnection,
    /// Received records, of which the last may be incomplete.
    input: BytesMut,
    /// Outgoing records. The bytes from `sent` to `end` are unsent.
    output: Vec<u8>,
    sent: usize,
    end: usize,
    /// The number of records sent and received.
    records: u64,
    /// The client has sent `close_notify`.
    peer_closed: bool,
    /// The client's certificate is invalid, and [`Stream::close`] sends the alert.
    is_rejected: bool,
    /// The connection does not switch to kernel TLS.
    is_user_space: bool,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Tls").field("records", &self.records).finish_non_exhaustive()
    }
}

impl Tls {
    /// Whether the kernel can take over now. Buffered input prevents it, since it cannot be put back into the socket.
    fn can_offload(&self) -> bool {
        let is_idle = !self.session.is_handshaking() && self.input.is_empty() && self.sent == self.end;
        let suite = self.session.negotiated_cipher_suite();
        !self.is_user_space && !self.peer_closed && is_idle && suite.is_some_and(forebay_ktls::supports)
    }

    /// Decrypts complete records and advances the handshake. Returns the number of plaintext bytes.
    fn decrypt(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        let before = into.len();
        loop {
            let UnbufferedStatus { mut discard, state } = self.session.process_tls_records(&mut self.input);
            let mut proceed = true;
            match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.map_err(invalid_data)?;
                        self.records += 1;
                        into.extend_from_slice(record.payload);
                        discard += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(mut data)) => {
                    let capacity = self.end + HANDSHAKE_BYTES;
                    if self.output.len() < capacity {
                        self.output.resize(capacity, 0);
                    }
                    self.end += match data.encode(&mut self.output[self.end..]) {
                        Ok(count) => count,
                        Err(EncodeError::InsufficientSize(needed)) => {
                            self.output.resize(self.end + needed.required_size, 0);
                            data.encode(&mut self.output[self.end..]).map_err(io::Error::other)?
                        }
                        Err(error) => return Err(io::Error::other(error)),
                    };
                }
                // The caller flushes the output.
                Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
                Ok(ConnectionState::PeerClosed | ConnectionState::Closed) => {
                    (self.peer_closed, proceed) = (true, false)
                }
                Ok(_) => proceed = false,
                Err(error) => {
                    self.input.advance(discard);
                    self.is_rejected = matches!(error, rustls::Error::InvalidCertificate(_));
                    self.queue_alert();
                    return Err(invalid_data(error));
                }
            }
            self.input.advance(discard);
            if !proceed {
                return Ok(into.len() - before);
            }
        }
    }

    /// Queues the alert that tells the peer what went wrong.
    fn queue_alert(&mut self) {
        let status = self.session.process_tls_records(&mut []);
        if let Ok(ConnectionState::EncodeTlsData(mut data)) = status.state {
            self.output.resize(self.end + HANDSHAKE_BYTES, 0);
            self.end += data.encode(&mut self.output[self.end..]).unwrap_or(0);
        }
    }

    /// Encrypts up to [`SEND_BYTES`]. Returns the number of bytes consumed.
    fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let bytes = slices.iter().map(|slice| slice.len()).sum::<usize>().min(SEND_BYTES);
        let capacity = self.end + bytes + (bytes / RECORD_BYTES + SLICES) * RECORD_OVERHEAD;
        if self.output.len() < capacity {
            self.output.resize(capacity, 0);
        }
        let status = self.session.process_tls_records(&mut self.input);
        let Ok(ConnectionState::WriteTraffic(mut traffic)) = status.state else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let (output, end, records) = (&mut self.output, &mut self.end, &mut self.records);
        let mut encrypt = |plain: &[u8]| {
            *end += traffic.encrypt(plain, &mut output[*end..]).map_err(io::Error::other)?;
            *records += plain.len().div_ceil(RECORD_BYTES) as u64;
            io::Result::Ok(())
        };
        // Small slices share a record, since a record costs both ends more than the copy.
        let (mut consumed, mut batch) = (0, Vec::with_capacity(RECORD_BYTES.min(bytes)));
        for slice in slices.iter().take(SLICES) {
            let mut part = &slice[..slice.len().min(SEND_BYTES - consumed)];
            consumed += part.len();
            while !part.is_empty() {
                let is_whole = batch.is_empty() && part.len() >= RECORD_BYTES;
                let capacity =
                    if is_whole { part.len() / RECORD_BYTES * RECORD_BYTES } else { RECORD_BYTES - batch.len() };
                let (first, rest) = part.split_at(part.len().min(capacity));
                part = rest;
                if is_whole {
                    encrypt(first)?;
                    continue;
                }
                batch.extend_from_slice(first);
                if batch.len() == RECORD_BYTES {
                    encrypt(&batch)?;
                    batch.clear();
                }
            }
        }
        if !batch.is_empty() {
            encrypt(&batch)?;
        }
        Ok(consumed)
    }

    fn flush(&mut self, socket: &Socket) -> io::Result<()> {
        while self.sent < self.end {
            self.sent += socket.try_write(&self.output[self.sent..self.end])?;
        }
        (self.sent, self.end) = (0, 0);
        Ok(())
    }
}

fn invalid_data(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Reads until the peer closes, the connection fails or `limit` has passed.
async fn discard_input(socket: &mut Socket, limit: Duration) {
    let _ = timeout(limit, copy(socket, &mut sink())).await;
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn lingering_close_delivers_all_output_despite_unread_input() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = listener.accept().await.unwrap().0;
        client.write_all(b"a call").await.unwrap();
        tokio::try_join!(server.readable(), server.writable()).unwrap();
        let sent: usize = std::iter::from_fn(|| server.try_write(&[0; 4096]).ok()).sum();
        let receive = async move { copy(&mut client, &mut sink()).await };
        let ((), received) = tokio::join!(Stream::new(server.into()).linger(), receive);
        assert_eq!(received.unwrap(), sent as u64);
    }
}
