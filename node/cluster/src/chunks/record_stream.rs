//! A TCP stream whose [records](super::records) this process protects. It takes the place of kernel TLS where that is missing.
//!
//! An idle stream has no buffer.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, BytesMut, buf::Limit};
use forebay_proto::cluster::frame::Payload;
use rustls::ExtractedSecrets;
use tokio::{io::AsyncWrite, net::TcpStream};

use super::records::{RECORD_MAX, TrafficKey};

/// The bytes that are encrypted or decrypted for one system call. They stay in the processor's cache meanwhile.
const BATCH_BYTES: usize = 256 << 10;

pub(super) struct RecordStream {
    tcp: TcpStream,
    sealing: TrafficKey,
    opening: TrafficKey,
    /// Sealed records, of which `sent` bytes have been written.
    sealed: Vec<u8>,
    sent: usize,
    /// The start of a record whose end has not arrived.
    partial: Vec<u8>,
    has_sent_close: bool,
    has_ended: bool,
    /// Reading has failed, and the position in the records is lost.
    is_broken: bool,
}

/// A buffer to which records are appended, and in which they are decrypted.
trait Receiver: BufMut + AsMut<[u8]> {
    fn shorten(&mut self, length: usize);
}

impl Receiver for Vec<u8> {
    fn shorten(&mut self, length: usize) {
        self.truncate(length);
    }
}

impl Receiver for BytesMut {
    fn shorten(&mut self, length: usize) {
        self.truncate(length);
    }
}

impl RecordStream {
    /// The session must have decrypted all that it read, and sent all that it encrypted.
    ///
    /// # Errors
    /// The cipher is unknown.
    pub(super) fn new(tcp: TcpStream, secrets: &ExtractedSecrets) -> io::Result<Self> {
        Ok(Self {
            tcp,
            sealing: TrafficKey::new(&secrets.tx)?,
            opening: TrafficKey::new(&secrets.rx)?,
            sealed: Vec::new(),
            sent: 0,
            partial: Vec::new(),
            has_sent_close: false,
            has_ended: false,
            is_broken: false,
        })
    }

    /// Receives at least one record's data, and returns its length and whether it went into `payload`. It does if that is next
    /// and has room for whole records.
    pub(super) fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        input: &mut BytesMut,
        payload: Option<&mut Payload>,
    ) -> Poll<io::Result<(usize, bool)>> {
        match payload
            .and_then(Payload::unfilled)
            .filter(|buffer| input.is_empty() && Limit::limit(buffer) >= RECORD_MAX)
        {
            Some(buffer) => {
                let room = Limit::limit(&buffer).min(BATCH_BYTES);
                self.poll_read(context, buffer.into_inner(), room).map_ok(|bytes| (bytes, true))
            }
            None => {
                input.reserve(RECORD_MAX);
                self.poll_read(context, input, RECORD_MAX).map_ok(|bytes| (bytes, false))
            }
        }
    }

    /// Appends data to `buffer` and returns its length, which is 0 at the end. It uses `room` bytes, which must fit a record.
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut impl Receiver,
        room: usize,
    ) -> Poll<io::Result<usize>> {
        if self.is_broken {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        let start = buffer.as_mut().len();
        while !self.has_ended {
            ready!(self.tcp.poll_read_ready(context))?;
            let read = self.read_records(buffer, start, room);
            buffer.shorten(start + read.as_ref().map_or(0, |data| *data));
            match read {
                Ok(0) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
        Poll::Ready(Ok(0))
    }

    /// Reads once, and returns the length of the data that is at `start` afterwards. What follows that is not data.
    fn read_records(&mut self, buffer: &mut impl Receiver, start: usize, room: usize) -> io::Result<usize> {
        buffer.put_slice(&self.partial);
        self.has_ended = self.tcp.try_read_buf(&mut (&mut *buffer).limit(room - self.partial.len()))? == 0;
        let records = &mut buffer.as_mut()[start..];
        let opened = self.opening.open(records).inspect_err(|_| self.is_broken = true)?;
        self.partial = records[opened.consumed..].to_vec();
        self.has_ended |= opened.is_closed;
        Ok(opened.data)
    }
}

impl AsyncWrite for RecordStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    /// The records are sent by the next write or flush.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(context))?;
        let mut sealed = Vec::new();
        let count = self.sealing.seal(slices, BATCH_BYTES, &mut sealed)?;
        self.sealed = sealed;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.sent < this.sealed.len() {
            match ready!(Pin::new(&mut this.tcp).poll_write(context, &this.sealed[this.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => this.sent += count,
            }
        }
        (this.sealed, this.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !std::mem::replace(&mut this.has_sent_close, true) {
            this.sealing.seal_close(&mut this.sealed)?;
        }
        ready!(Pin::new(&mut *this).poll_flush(context))?;
        Pin::new(&mut this.tcp).poll_shutdown(context)
    }
}
