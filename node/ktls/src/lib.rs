//! Linux kernel TLS (kTLS): after a handshake in user space, the kernel encrypts and decrypts the connection's data.
//!
//! This crate passes the session keys to the kernel and interprets control records. It does not support key updates.

mod stream;

use std::{
    io::{self, IoSlice},
    mem,
    net::{Ipv4Addr, TcpListener, TcpStream as StdStream},
    os::fd::{AsFd, AsRawFd as _, BorrowedFd},
    sync::LazyLock,
};

use bytes::BytesMut;
use rustls::{CipherSuite, ConnectionTrafficSecrets, ExtractedSecrets, SupportedCipherSuite};
use tokio::{io::Interest, net::TcpStream};

pub use self::stream::Stream;

/// A connection must be closed once it has sent and received more records than this. One AES-GCM key is safe for 2^24.5
/// records (RFC 8446 §5.5).
pub const RECORDS_MAX: u64 = 1 << 23;
/// The kernel's record counts are queried after this many bytes. Even with one byte per record, the count lags by about
/// this many records at most.
const QUERY_INTERVAL_BYTES: usize = 8 << 20;
/// In the kernel's `crypto_info`, the version and cipher come first, and the record sequence number comes last.
const HEAD_BYTES: usize = 4;
const NUMBER_BYTES: usize = 8;
/// Length of the AES-GCM nonce prefix that Linux calls the salt. The rest of the nonce precedes the key.
const SALT_BYTES: usize = 4;
/// Size of the largest `crypto_info` structure.
const KEYS_BYTES: usize = mem::size_of::<libc::tls12_crypto_info_aes_gcm_256>();

/// Record content types other than application data (RFC 8446 §5.1), then alert and handshake message types (§6, §4).
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const CLOSE_NOTIFY: u8 = 0;
const KEY_UPDATE: u8 = 24;

/// The cipher suites that the kernel supports. They are probed once: on a kernel without TLS, every attempt would
/// trigger a search for the module.
static SUPPORTED: LazyLock<Vec<CipherSuite>> = LazyLock::new(|| {
    let zeros = |length| vec![0; length];
    [
        (CipherSuite::TLS13_AES_128_GCM_SHA256, libc::TLS_CIPHER_AES_GCM_128, zeros(16)),
        (CipherSuite::TLS13_AES_256_GCM_SHA384, libc::TLS_CIPHER_AES_GCM_256, zeros(32)),
        (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, libc::TLS_CIPHER_CHACHA20_POLY1305, zeros(32)),
    ]
    .into_iter()
    .filter(|(_, cipher, key)| probe(&Keys::new(*cipher, key, &[0; 12], 0)).is_ok())
    .map(|(suite, ..)| suite)
    .collect()
});

/// Whether the kernel supports TLS 1.3 with at least one of the cipher suites.
pub fn is_available() -> bool {
    !SUPPORTED.is_empty()
}

/// Whether the kernel supports this cipher suite.
pub fn supports(suite: SupportedCipherSuite) -> bool {
    SUPPORTED.contains(&suite.suite())
}

/// Probes a cipher: installs the key in both directions of a loopback connection, and reads it back.
fn probe(keys: &Keys) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let stream = StdStream::connect(listener.local_addr()?)?;
    prepare(&stream)?;
    let mut kernel = Kernel { length: keys.length, records: 0, bytes_since_query: 0 };
    keys.install(stream.as_fd(), libc::TLS_TX)?;
    keys.install(stream.as_fd(), libc::TLS_RX)?;
    kernel.query_records(stream.as_fd())
}

/// Attaches the TLS upper layer protocol to a socket. The socket behaves as before until keys are installed.
///
/// # Errors
/// The kernel has no TLS support, or the peer has closed the connection.
pub fn prepare(socket: &impl AsFd) -> io::Result<()> {
    set(socket.as_fd(), libc::SOL_TCP, libc::TCP_ULP, b"tls")
}

/// The kTLS state of a connection whose keys are installed in the kernel.
#[derive(Debug)]
pub struct Kernel {
    /// Size of the cipher's `crypto_info` structure.
    length: usize,
    /// Records sent and received as of the last query. `bytes_since_query` counts the bytes transferred since then.
    records: u64,
    bytes_since_query: usize,
}

impl Kernel {
    /// Installs the keys on a [prepared](prepare) socket. The user-space session must have decrypted all that it read,
    /// and sent all that it encrypted.
    ///
    /// Data that arrived earlier raises no readiness event, so the caller must read before it waits.
    ///
    /// # Errors
    /// The kernel rejects the keys. The connection is then unusable.
    pub fn install(tcp: &TcpStream, secrets: &ExtractedSecrets) -> io::Result<Self> {
        let (tx, rx) = (Keys::of(&secrets.tx)?, Keys::of(&secrets.rx)?);
        tx.install(tcp.as_fd(), libc::TLS_TX)?;
        rx.install(tcp.as_fd(), libc::TLS_RX)?;
        Ok(Self { length: tx.length, records: secrets.tx.0 + secrets.rx.0, bytes_since_query: 0 })
    }

    /// The number of records sent and received as of the last query. The true count may be higher.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// As [`TcpStream::try_read_buf`].
    pub fn try_read_buf(&mut self, tcp: &TcpStream, into: &mut BytesMut) -> io::Result<usize> {
        match tcp.try_read_buf(into) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                tcp.try_io(Interest::READABLE, || read_control_record(tcp))
            }
            read => self.record_transfer(tcp, read?),
        }
    }

    /// As [`TcpStream::try_write_vectored`].
    pub fn try_write_vectored(&mut self, tcp: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.record_transfer(tcp, tcp.try_write_vectored(slices)?)
    }

    /// Accounts for `count` bytes that were transferred on the socket by other means, and returns `count`.
    ///
    /// # Errors
    /// The kernel's record counts cannot be queried.
    pub fn record_transfer(&mut self, tcp: &TcpStream, count: usize) -> io::Result<usize> {
        self.bytes_since_query += count;
        if self.bytes_since_query >= QUERY_INTERVAL_BYTES {
            self.query_records(tcp.as_fd())?;
        }
        Ok(count)
    }

    fn query_records(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let count = |direction| Keys::read_back(socket, direction, self.length).map(|keys| keys.number());
        (self.records, self.bytes_since_query) = (count(libc::TLS_TX)? + count(libc::TLS_RX)?, 0);
        Ok(())
    }
}

/// The key material of one direction, laid out as the kernel's `struct tls12_crypto_info_…`, which has no padding.
struct Keys {
    bytes: [u8; KEYS_BYTES],
    length: usize,
}

impl Keys {
    fn of((number, secrets): &(u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let (cipher, key, nonce) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (libc::TLS_CIPHER_AES_GCM_128, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (libc::TLS_CIPHER_AES_GCM_256, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (libc::TLS_CIPHER_CHACHA20_POLY1305, key, iv),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(Self::new(cipher, key.as_ref(), nonce.as_ref(), *number))
    }

    /// `number` is the sequence number of the next record.
    fn new(cipher: u16, key: &[u8], nonce: &[u8], number: u64) -> Self {
        let salt = if cipher == libc::TLS_CIPHER_CHACHA20_POLY1305 { 0 } else { SALT_BYTES };
        let (salt, nonce) = nonce.split_at(salt);
        let (version, cipher) = (libc::TLS_1_3_VERSION.to_ne_bytes(), cipher.to_ne_bytes());
        let mut keys = Self { bytes: [0; KEYS_BYTES], length: 0 };
        for part in [&version[..], &cipher, nonce, key, salt, &number.to_be_bytes()] {
            keys.bytes[keys.length..][..part.len()].copy_from_slice(part);
            keys.length += part.len();
        }
        keys
    }

    fn number(&self) -> u64 {
        let number = self.bytes[HEAD_BYTES..self.length].last_chunk::<NUMBER_BYTES>();
        number.map_or(0, |number| u64::from_be_bytes(*number))
    }

    fn install(&self, socket: BorrowedFd<'_>, direction: libc::c_int) -> io::Result<()> {
        set(socket, libc::SOL_TLS, direction, &self.bytes[..self.length])
    }

    /// Reads one direction's current key material, of `length` bytes, from the kernel.
    fn read_back(socket: BorrowedFd<'_>, direction: libc::c_int, length: usize) -> io::Result<Self> {
        let mut keys = Self { bytes: [0; KEYS_BYTES], length };
        let mut size = libc::socklen_t::try_from(length).map_err(io::Error::other)?;
        let into = keys.bytes[..length].as_mut_ptr().cast();
        // SAFETY: the buffer is valid for writes of `size` bytes.
        let failed = unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_TLS, direction, into, &mut size) };
        if failed == 0 { Ok(keys) } else { Err(io::Error::last_os_error()) }
    }
}

fn set(socket: BorrowedFd<'_>, level: libc::c_int, option: libc::c_int, value: &[u8]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: `value` is valid for reads of `length` bytes, and the kernel only reads it.
    let failed = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), length) };
    if failed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reads a control record, on which a plain read fails with `EIO`, and converts it to a read result.
fn read_control_record(tcp: &TcpStream) -> io::Result<usize> {
    let (mut body, mut control) = ([0_u8; 64], [0_u64; 8]);
    let mut slice = libc::iovec { iov_base: body.as_mut_ptr().cast(), iov_len: body.len() };
    // SAFETY: all zeros is a valid `msghdr`.
    let mut message: libc::msghdr = unsafe { mem::zeroed() };
    (message.msg_iov, message.msg_iovlen) = (&raw mut slice, 1);
    (message.msg_control, message.msg_controllen) = (control.as_mut_ptr().cast(), mem::size_of_val(&control));
    // SAFETY: both buffers have the stated lengths and outlive the call.
    let count = unsafe { libc::recvmsg(tcp.as_raw_fd(), &mut message, 0) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: the kernel has filled in the control buffer, which is aligned for a `cmsghdr`.
    let kind = unsafe {
        let header = libc::CMSG_FIRSTHDR(&message);
        let is_kind = |header: &libc::cmsghdr| {
            (header.cmsg_level, header.cmsg_type) == (libc::SOL_TLS, libc::TLS_GET_RECORD_TYPE)
        };
        header.as_ref().filter(|header| is_kind(header)).map(|_| *libc::CMSG_DATA(header))
    };
    control_record_result(kind, &body[..count])
}

/// Maps a control record to a read result: end of file for `close_notify`, and an error for anything else.
fn control_record_result(kind: Option<u8>, body: &[u8]) -> io::Result<usize> {
    let message = match (kind, body) {
        (Some(ALERT), [_, CLOSE_NOTIFY]) => return Ok(0),
        (Some(ALERT), [_, alert]) => format!("received TLS alert {alert}"),
        (Some(HANDSHAKE), [KEY_UPDATE, ..]) => {
            "received a TLS key update, which is not supported with kernel TLS".into()
        }
        (kind, _) => format!("unexpected TLS record of type {kind:?}"),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes are checked against libc's definitions of the C structures.
    #[test]
    fn key_layout_matches_the_kernel_structures() {
        let (key, nonce): (Vec<u8>, Vec<u8>) = ((100..132).collect(), (1..13).collect());
        let expected = |nonce: &[u8], key: &[u8], salt: &[u8]| [nonce, key, salt, &[0, 0, 0, 0, 0, 0, 1, 2]].concat();
        for (cipher, key, length, rest) in [
            (
                libc::TLS_CIPHER_AES_GCM_128,
                &key[..16],
                mem::size_of::<libc::tls12_crypto_info_aes_gcm_128>(),
                expected(&nonce[4..], &key[..16], &nonce[..4]),
            ),
            (
                libc::TLS_CIPHER_AES_GCM_256,
                &key[..],
                mem::size_of::<libc::tls12_crypto_info_aes_gcm_256>(),
                expected(&nonce[4..], &key, &nonce[..4]),
            ),
            (
                libc::TLS_CIPHER_CHACHA20_POLY1305,
                &key[..],
                mem::size_of::<libc::tls12_crypto_info_chacha20_poly1305>(),
                expected(&nonce, &key, &[]),
            ),
        ] {
            let keys = Keys::new(cipher, key, &nonce, 258);
            assert_eq!((keys.length, keys.number()), (length, 258));
            assert_eq!(keys.bytes[..2], 0x0304_u16.to_ne_bytes());
            assert_eq!(keys.bytes[2..4], cipher.to_ne_bytes());
            assert_eq!(keys.bytes[4..length], rest);
        }
    }

    #[test]
    fn close_notify_is_eof_and_other_control_records_are_errors() {
        assert_eq!(control_record_result(Some(ALERT), &[1, CLOSE_NOTIFY]).unwrap(), 0);
        let message = |kind, body: &[u8]| control_record_result(kind, body).unwrap_err().to_string();
        assert!(message(Some(ALERT), &[2, 20]).contains("alert 20"));
        assert!(message(Some(HANDSHAKE), &[KEY_UPDATE, 0, 0, 1, 0]).contains("key update"));
        for (kind, body) in [(None, &[][..]), (Some(ALERT), &[]), (Some(HANDSHAKE), &[]), (Some(23), &[1, 0])] {
            assert!(message(kind, body).contains("unexpected TLS record"), "{kind:?} {body:?}");
        }
    }
}
