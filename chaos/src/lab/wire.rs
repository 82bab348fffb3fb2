//! Packet capture on a test's network, to check what crosses it in plaintext.

use std::{
    io::{ErrorKind, Read},
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};

use super::{namespace::enter, net::Net};

/// Length of the two MAC addresses that start a frame. They are zero on loopback, whose frames are ignored.
const ADDRESSES: usize = 12;
/// Position of the IPv4 source and destination addresses in a frame.
const IP_ADDRESSES: std::ops::Range<usize> = 26..34;
/// Larger than any frame, even with segmentation offload.
const FRAME_MAX: usize = 128 << 10;

/// A running capture, which stops on drop.
#[derive(Debug)]
pub struct Wire {
    shared: Arc<Shared>,
    listener: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    heard: Mutex<Vec<u8>>,
    ends: AtomicBool,
    /// Packets to and from this address are ignored.
    but: Option<Ipv4Addr>,
}

impl Wire {
    /// Starts capturing on all interfaces of a network except loopback.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    pub fn listen(net: &Net) -> Result<Wire> {
        Self::listen_but(net, None)
    }

    /// Like [`Wire::listen`], but ignores packets to and from `but`.
    ///
    /// # Errors
    /// See [`Wire::listen`].
    pub fn listen_but(net: &Net, but: Option<Ipv4Addr>) -> Result<Wire> {
        let socket = std::thread::scope(|scope| {
            let opened = scope.spawn(|| {
                enter(net.name())?;
                let all = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
                Socket::new(Domain::PACKET, Type::RAW, Some(all)).context("a socket for packets")
            });
            opened.join().expect("the opening thread returns its errors")
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        let shared = Arc::new(Shared { but, ..Shared::default() });
        let listener = std::thread::Builder::new().name("wire".into()).spawn({
            let shared = shared.clone();
            move || shared.listen(socket)
        })?;
        Ok(Wire { shared, listener: Some(listener) })
    }

    /// Whether the capture contains this text.
    pub fn shows(&self, words: &str) -> bool {
        String::from_utf8_lossy(&self.shared.heard.lock()).contains(words)
    }

    /// Bytes captured so far. A packet counts once for each interface that it crosses.
    pub fn bytes(&self) -> usize {
        self.shared.heard.lock().len()
    }
}

impl Shared {
    fn listen(&self, mut socket: Socket) {
        let mut frame = vec![0; FRAME_MAX];
        while !self.ends.load(Ordering::Relaxed) {
            match socket.read(&mut frame) {
                Ok(_) if frame[..ADDRESSES] == [0; ADDRESSES] => {}
                Ok(_) if self.but.is_some_and(|but| frame[IP_ADDRESSES].chunks(4).any(|one| one == but.octets())) => {}
                Ok(length) => self.heard.lock().extend_from_slice(&frame[..length]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return eprintln!("wire: {error}"),
            }
        }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::Relaxed);
        if let Some(listener) = self.listener.take() {
            let _ = listener.join();
        }
    }
}
