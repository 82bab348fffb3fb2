//! A pool of chunk-sized buffers. The kernel must zero each page of a fresh 1 MiB allocation, which costs more than
//! filling it.
//!
//! Buffers are handed out empty. The pool holds at most [`POOL_MAX`].

use bytes::Bytes;
use forebay_proto::cluster::frame::PAYLOAD_MAX;
use parking_lot::Mutex;

/// The size of pooled buffers. Shorter data uses the allocator, so that it wastes no memory while it is cached.
const CHUNK_BYTES: usize = PAYLOAD_MAX as usize;
/// The pool's capacity. A small pool suffices: an evicted chunk's buffer is usually reused at once by the next fill.
const POOL_MAX: usize = 16;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Returns an empty buffer with capacity for `length` bytes.
pub fn take(length: usize) -> Vec<u8> {
    let pooled = if length == CHUNK_BYTES { POOL.lock().pop() } else { None };
    pooled.unwrap_or_else(|| Vec::with_capacity(length))
}

/// Converts a buffer to `Bytes`. A chunk-sized buffer returns to the pool when its last slice is dropped.
pub fn freeze(buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() == CHUNK_BYTES { Bytes::from_owner(PooledBuffer(buffer)) } else { buffer.into() }
}

struct PooledBuffer(Vec<u8>);

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut buffer = std::mem::take(&mut self.0);
        buffer.clear();
        let mut pool = POOL.lock();
        if pool.len() < POOL_MAX {
            pool.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_to_the_pool_empty_after_its_last_reference() {
        let mut buffer = take(CHUNK_BYTES);
        buffer.extend_from_slice(b"content");
        let address = buffer.as_ptr();
        let bytes = freeze(buffer);
        let part = bytes.slice(3..5);
        drop(bytes);
        assert_eq!(&part[..], b"te");
        drop(part);
        // Other tests may use the pool too, so search all of it.
        let all: Vec<Vec<u8>> = (0..POOL_MAX).map(|_| take(CHUNK_BYTES)).collect();
        assert!(all.iter().any(|buffer| buffer.as_ptr() == address));
        assert!(all.iter().all(|buffer| buffer.is_empty() && buffer.capacity() == CHUNK_BYTES));
    }

    #[test]
    fn small_buffers_are_not_pooled() {
        let mut buffer = take(100);
        assert!(buffer.capacity() < CHUNK_BYTES);
        buffer.extend_from_slice(b"content");
        assert_eq!(&freeze(buffer)[..], b"content");
    }
}
