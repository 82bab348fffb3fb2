//! An in-memory device with injectable errors, delays and power cuts.

use std::{
    io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

use super::Rng;
use crate::store::{aligned::AlignedBuffer, device::Device, layout::BLOCK};

#[derive(Default)]
struct Image {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Blocks written since the last sync.
    unsynced: Vec<u64>,
}

#[derive(Default)]
pub struct TestDevice {
    image: Mutex<Image>,
    pub fail_writes: AtomicBool,
    pub fail_reads: AtomicBool,
    pub is_missing: AtomicBool,
    /// Blocks writes while it is set. Clear it before the cache is dropped, which waits for the writer thread.
    pub block_writes: AtomicBool,
    pub block_reads: AtomicBool,
    /// Whether a call has been blocked.
    pub has_blocked: AtomicBool,
    pub write_delay_ms: AtomicU64,
    pub writes: AtomicU64,
    pub read_blocks: AtomicU64,
    /// While it is set, each write adds the image that a power cut would leave.
    pub power_cuts: Mutex<Option<(Rng, Vec<Vec<u8>>)>>,
    pub sessions: AtomicU64,
}

impl std::fmt::Debug for TestDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TestDevice")
    }
}

impl TestDevice {
    pub fn new(bytes: Vec<u8>) -> Self {
        let image = Image { durable: bytes.clone(), current: bytes, unsynced: Vec::new() };
        Self { image: Mutex::new(image), ..Self::default() }
    }

    fn block_while(&self, flag: &AtomicBool) {
        while flag.load(Ordering::Relaxed) {
            self.has_blocked.store(true, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn len(&self) -> u64 {
        self.image.lock().current.len() as u64
    }

    /// A session number that differs on each call, but is deterministic across test runs.
    pub fn next_session(&self) -> u64 {
        let image = self.image.lock();
        self.sessions.fetch_add(1 << 32, Ordering::Relaxed) + (xxhash_rust::xxh3::xxh3_64(&image.current) >> 33 << 16)
    }

    pub fn bytes(&self) -> Vec<u8> {
        self.image.lock().current.clone()
    }

    /// The image after a power cut: a random subset of the unsynced blocks survives.
    pub(crate) fn after_power_cut(&self, rng: &mut Rng) -> Vec<u8> {
        let image = self.image.lock();
        let mut survived = image.durable.clone();
        let survival = rng.u64(..5);
        for block in &image.unsynced {
            if rng.u64(..4) < survival {
                let at = usize::try_from(*block).unwrap() * BLOCK;
                survived[at..at + BLOCK].copy_from_slice(&image.current[at..at + BLOCK]);
            }
        }
        survived
    }
}

impl Device for TestDevice {
    fn read(&self, block: u64, blocks: usize) -> io::Result<AlignedBuffer> {
        self.block_while(&self.block_reads);
        if self.fail_reads.load(Ordering::Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        self.read_blocks.fetch_add(blocks as u64, Ordering::Relaxed);
        let image = self.image.lock();
        let at = usize::try_from(block).unwrap() * BLOCK;
        let bytes = image.current.get(at..at + blocks * BLOCK).ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut buffer = AlignedBuffer::zeroed(blocks);
        buffer.copy_from_slice(bytes);
        Ok(buffer)
    }

    fn write(&self, block: u64, bytes: &[u8]) -> io::Result<()> {
        self.block_while(&self.block_writes);
        let delay = self.write_delay_ms.load(Ordering::Relaxed);
        if delay > 0 {
            std::thread::sleep(Duration::from_millis(delay));
        }
        if self.fail_writes.load(Ordering::Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        assert!(bytes.len().is_multiple_of(BLOCK) && (bytes.as_ptr() as usize).is_multiple_of(BLOCK));
        self.writes.fetch_add(1, Ordering::Relaxed);
        let mut image = self.image.lock();
        let at = usize::try_from(block).unwrap() * BLOCK;
        image.current[at..at + bytes.len()].copy_from_slice(bytes);
        image.unsynced.extend((0..bytes.len() / BLOCK).map(|more| block + more as u64));
        drop(image);
        if let Some((rng, images)) = &mut *self.power_cuts.lock() {
            images.push(self.after_power_cut(rng));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.fail_writes.load(Ordering::Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let mut image = self.image.lock();
        let Image { current: now, durable, unsynced } = &mut *image;
        for block in unsynced.drain(..) {
            let at = usize::try_from(block).unwrap() * BLOCK;
            durable[at..at + BLOCK].copy_from_slice(&now[at..at + BLOCK]);
        }
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        if self.is_missing.load(Ordering::Relaxed) { Err(io::ErrorKind::NotFound.into()) } else { Ok(()) }
    }
}
