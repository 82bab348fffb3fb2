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
const MAC_BYTES: usize = 12;
/// Position of the IPv4 source and destination addresses in a frame.
const IP_ADDRESSES: std::ops::Range<usize> = 26..34;
/// Larger than any frame, even with segmentation offload.
const FRAME_MAX: usize = 128 << 10;

/// A running capture, which stops on drop.
#[derive(Debug)]
pub struct PacketCapture {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    frames: Mutex<Vec<u8>>,
    stop: AtomicBool,
    /// Packets to and from this address are ignored.
    excluded: Option<Ipv4Addr>,
}

impl PacketCapture {
    /// Starts capturing on all interfaces of a network except loopback.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    pub fn start(net: &Net) -> Result<PacketCapture> {
        Self::start_excluding(net, None)
    }

    /// Like [`PacketCapture::start`], but ignores packets to and from `excluded`.
    ///
    /// # Errors
    /// See [`PacketCapture::start`].
    pub fn start_excluding(net: &Net, excluded: Option<Ipv4Addr>) -> Result<PacketCapture> {
        let socket = std::thread::scope(|scope| {
            let opened = scope.spawn(|| {
                enter(net.name())?;
                let all = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
                Socket::new(Domain::PACKET, Type::RAW, Some(all)).context("opening a packet socket")
            });
            opened.join().expect("the opening thread returns its errors")
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        let shared = Arc::new(Shared { excluded, ..Shared::default() });
        let thread = std::thread::Builder::new().name("wire".into()).spawn({
            let shared = shared.clone();
            move || shared.capture(socket)
        })?;
        Ok(PacketCapture { shared, thread: Some(thread) })
    }

    /// Whether the capture contains this text.
    pub fn contains(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.shared.frames.lock()).contains(text)
    }

    /// Bytes captured so far. A packet counts once for each interface that it crosses.
    pub fn bytes(&self) -> usize {
        self.shared.frames.lock().len()
    }
}

impl Shared {
    fn capture(&self, mut socket: Socket) {
        let mut frame = vec![0; FRAME_MAX];
        while !self.stop.load(Ordering::Relaxed) {
            match socket.read(&mut frame) {
                Ok(_) if frame[..MAC_BYTES] == [0; MAC_BYTES] => {}
                Ok(_)
                    if self.excluded.is_some_and(|excluded| {
                        frame[IP_ADDRESSES].chunks(4).any(|address| address == excluded.octets())
                    }) => {}
                Ok(length) => self.frames.lock().extend_from_slice(&frame[..length]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return eprintln!("packet capture: {error}"),
            }
        }
    }
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
