//! A client connection as a byte stream, unencrypted or with TLS (RFC 9289) in user space or the kernel.
//!
//! Invariant: a connection never updates its keys, because Linux hangs after a KeyUpdate. It is closed instead once it
//! has reached the record limit.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    sync::Arc,
};

use bytes::{Buf, BytesMut};
use forebay_pages::Piped;
use rustls::{
    ServerConfig,
    pki_types::CertificateDer,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, UnbufferedStatus},
};
use tokio::{io::Interest, net::TcpStream};

use super::READ_BYTES;
use crate::kernel_tls::{self, Kernel, RECORDS_MAX};

/// Maximum number of bytes encrypted in one step.
const SEND_BYTES: usize = 256 << 10;
const SLICES: usize = 64;
/// The payload and the overhead of a TLS record (RFC 8446 §5.2).
const RECORD_BYTES: usize = 16 << 10;
const RECORD_OVERHEAD: usize = 22;
/// The initial buffer for a handshake message, enough for typical certificates.
const HANDSHAKE_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct Stream {
    tcp: TcpStream,
    tls: Option<Box<Tls>>,
    /// In place of `tls` once the kernel has the keys.
    kernel: Option<Kernel>,
}

impl Stream {
    pub(super) fn new(tcp: TcpStream) -> Self {
        Self { tcp, tls: None, kernel: None }
    }

    /// Starts the TLS handshake.
    pub(super) fn encrypt(&mut self, config: Arc<ServerConfig>) -> io::Result<()> {
        let stays = !config.enable_secret_extraction;
        let session = UnbufferedServerConnection::new(config).map_err(io::Error::other)?;
        let (arrived, leaving) = (BytesMut::new(), Vec::new());
        self.tls =
            Some(Box::new(Tls { session, arrived, leaving, sent: 0, end: 0, records: 0, is_over: false, stays }));
        Ok(())
    }

    /// Switches to kernel TLS if that is possible and no partial input or unsent output is buffered. Returns whether it
    /// did. The caller must then read again, because the socket does not signal data that is already pending.
    ///
    /// # Errors
    ///
    /// The kernel refused the keys, which are lost by then.
    pub(super) fn hand_over(&mut self) -> io::Result<bool> {
        let Some(tls) = self.tls.as_mut().filter(|tls| tls.may_leave()) else { return Ok(false) };
        // This fails, for example, if the peer has already closed the connection.
        tls.stays = kernel_tls::prepare(&self.tcp).is_err();
        let Some(tls) = self.tls.take_if(|tls| !tls.stays) else { return Ok(false) };
        let (secrets, _) = tls.session.dangerous_into_kernel_connection().map_err(io::Error::other)?;
        self.kernel = Some(Kernel::begin(&self.tcp, &secrets)?);
        Ok(true)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some() || self.kernel.is_some()
    }

    /// Whether no TLS handshake is in progress.
    pub(super) fn is_agreed(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| !tls.session.is_handshaking())
    }

    /// The client's certificate chain. It is empty after the switch to kernel TLS.
    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        self.tls.as_ref().and_then(|tls| tls.session.peer_certificates()).unwrap_or_default()
    }

    /// Whether the keys have reached their record limit.
    pub(super) fn is_worn(&self) -> bool {
        let records = self.kernel.as_ref().map(Kernel::records).or(self.tls.as_ref().map(|tls| tls.records));
        records.is_some_and(|records| records > RECORDS_MAX)
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        self.tcp.readable().await
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.tcp.writable().await
    }

    /// Reads once and appends to `into`. Returns 0 at the end of the stream, and `Interrupted` if TLS yielded no
    /// payload.
    pub(super) fn try_read_buf(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        if let Some(kernel) = &mut self.kernel {
            return kernel.try_read_buf(&self.tcp, into);
        }
        let Some(tls) = &mut self.tls else { return self.tcp.try_read_buf(into) };
        tls.arrived.reserve(READ_BYTES);
        if self.tcp.try_read_buf(&mut tls.arrived)? == 0 {
            return Ok(0);
        }
        let opened = tls.open(into);
        // Flush even after an error, so that a rejected client gets the alert.
        let flushed = tls.flush(&self.tcp);
        match (opened?, flushed) {
            (_, Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            (0, _) if !tls.is_over => Err(io::ErrorKind::Interrupted.into()),
            (count, _) => Ok(count),
        }
    }

    /// Returns how many bytes were accepted. `more_follows` means that the caller will write again at once.
    pub(super) fn try_write_vectored(&mut self, slices: &[IoSlice<'_>], more_follows: bool) -> io::Result<usize> {
        if let Some(kernel) = &mut self.kernel {
            return kernel.try_write_vectored(&self.tcp, slices);
        }
        let Some(tls) = &mut self.tls else {
            return self.tcp.try_io(Interest::WRITABLE, || forebay_pages::send(self.tcp.as_fd(), slices, more_follows));
        };
        tls.flush(&self.tcp)?;
        let taken = tls.seal(slices)?;
        match tls.flush(&self.tcp) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(taken),
        }
    }

    /// Returns how many bytes were sent. The rest stays in `piped`.
    pub(super) fn try_write_piped(&mut self, piped: &mut Piped) -> io::Result<usize> {
        if self.tls.is_some() {
            return Err(io::Error::other("cannot splice file pages into a user-space TLS connection"));
        }
        let count = self.tcp.try_io(Interest::WRITABLE, || piped.send(self.tcp.as_fd()))?;
        self.kernel.as_mut().map_or(Ok(count), |kernel| kernel.moved(&self.tcp, count))
    }

    /// The number of encrypted bytes that wait to be sent.
    pub(super) fn behind(&self) -> usize {
        self.tls.as_ref().map_or(0, |tls| tls.end - tls.sent)
    }

    /// Whether a handshake or a TLS record is incomplete.
    pub(super) fn is_half_read(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.session.is_handshaking() || !tls.arrived.is_empty())
    }

    /// Sends as much of the encrypted output as the socket accepts.
    pub(super) fn catch_up(&mut self) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.flush(&self.tcp).or_else(|error| match error.kind() {
                io::ErrorKind::WouldBlock => Ok(()),
                _ => Err(error),
            }),
            None => Ok(()),
        }
    }

    /// Frees the buffers of an idle connection.
    pub(super) fn rest(&mut self) {
        if let Some(tls) = self.tls.as_mut().filter(|tls| tls.sent == tls.end && tls.arrived.is_empty()) {
            (tls.arrived, tls.leaving, tls.sent, tls.end) = (BytesMut::new(), Vec::new(), 0, 0);
        }
    }
}

struct Tls {
    session: UnbufferedServerConnection,
    /// Received records, of which the last may be incomplete.
    arrived: BytesMut,
    /// Outgoing records. The bytes from `sent` to `end` are unsent.
    leaving: Vec<u8>,
    sent: usize,
    end: usize,
    /// The number of records sent and received.
    records: u64,
    /// The client has sent `close_notify`.
    is_over: bool,
    /// The connection does not switch to kernel TLS.
    stays: bool,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Tls").field("records", &self.records).finish_non_exhaustive()
    }
}

impl Tls {
    /// Whether the kernel can take over now. Buffered input prevents it, since it cannot be put back into the socket.
    fn may_leave(&self) -> bool {
        let is_between = !self.session.is_handshaking() && self.arrived.is_empty() && self.sent == self.end;
        let suite = self.session.negotiated_cipher_suite();
        !self.stays && !self.is_over && is_between && suite.is_some_and(kernel_tls::takes)
    }

    /// Decrypts complete records and advances the handshake. Returns the number of plaintext bytes.
    fn open(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        let before = into.len();
        loop {
            let UnbufferedStatus { mut discard, state } = self.session.process_tls_records(&mut self.arrived);
            let mut goes_on = true;
            match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.map_err(refused)?;
                        self.records += 1;
                        into.extend_from_slice(record.payload);
                        discard += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(mut data)) => {
                    let room = self.end + HANDSHAKE_BYTES;
                    if self.leaving.len() < room {
                        self.leaving.resize(room, 0);
                    }
                    self.end += match data.encode(&mut self.leaving[self.end..]) {
                        Ok(count) => count,
                        Err(EncodeError::InsufficientSize(needed)) => {
                            self.leaving.resize(self.end + needed.required_size, 0);
                            data.encode(&mut self.leaving[self.end..]).map_err(io::Error::other)?
                        }
                        Err(error) => return Err(io::Error::other(error)),
                    };
                }
                // The caller flushes the output.
                Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
                Ok(ConnectionState::PeerClosed | ConnectionState::Closed) => (self.is_over, goes_on) = (true, false),
                Ok(_) => goes_on = false,
                Err(error) => {
                    self.arrived.advance(discard);
                    self.say_why();
                    return Err(refused(error));
                }
            }
            self.arrived.advance(discard);
            if !goes_on {
                return Ok(into.len() - before);
            }
        }
    }

    /// Queues the alert that tells the peer what went wrong.
    fn say_why(&mut self) {
        let status = self.session.process_tls_records(&mut []);
        if let Ok(ConnectionState::EncodeTlsData(mut data)) = status.state {
            self.leaving.resize(self.end + HANDSHAKE_BYTES, 0);
            self.end += data.encode(&mut self.leaving[self.end..]).unwrap_or(0);
        }
    }

    /// Encrypts up to [`SEND_BYTES`]. Returns the number of bytes consumed.
    fn seal(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let bytes = slices.iter().map(|slice| slice.len()).sum::<usize>().min(SEND_BYTES);
        let room = self.end + bytes + (bytes / RECORD_BYTES + SLICES) * RECORD_OVERHEAD;
        if self.leaving.len() < room {
            self.leaving.resize(room, 0);
        }
        let status = self.session.process_tls_records(&mut self.arrived);
        let Ok(ConnectionState::WriteTraffic(mut traffic)) = status.state else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let (leaving, end, records) = (&mut self.leaving, &mut self.end, &mut self.records);
        let mut seal = |plain: &[u8]| {
            *end += traffic.encrypt(plain, &mut leaving[*end..]).map_err(io::Error::other)?;
            *records += plain.len().div_ceil(RECORD_BYTES) as u64;
            io::Result::Ok(())
        };
        // Small slices share a record, since a record costs both ends more than the copy.
        let (mut taken, mut together) = (0, Vec::with_capacity(RECORD_BYTES.min(bytes)));
        for slice in slices.iter().take(SLICES) {
            let mut part = &slice[..slice.len().min(SEND_BYTES - taken)];
            taken += part.len();
            while !part.is_empty() {
                let is_whole = together.is_empty() && part.len() >= RECORD_BYTES;
                let room =
                    if is_whole { part.len() / RECORD_BYTES * RECORD_BYTES } else { RECORD_BYTES - together.len() };
                let (first, rest) = part.split_at(part.len().min(room));
                part = rest;
                if is_whole {
                    seal(first)?;
                    continue;
                }
                together.extend_from_slice(first);
                if together.len() == RECORD_BYTES {
                    seal(&together)?;
                    together.clear();
                }
            }
        }
        if !together.is_empty() {
            seal(&together)?;
        }
        Ok(taken)
    }

    fn flush(&mut self, tcp: &TcpStream) -> io::Result<()> {
        while self.sent < self.end {
            self.sent += tcp.try_write(&self.leaving[self.sent..self.end])?;
        }
        (self.sent, self.end) = (0, 0);
        Ok(())
    }
}

fn refused(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
