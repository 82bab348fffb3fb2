//! Frozen memory: immutable pages that the kernel may reference for any length of time.
//!
//! One reserved address range is divided into slots. A page is written once, before it is shared. Freeing a slot
//! discards its pages, so those that a socket still references stay unchanged, and the slot's next use gets fresh ones.

use std::{ptr, sync::OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

/// The slot size, which fits one chunk.
const SLOT: usize = 1 << 20;
/// The number of slots. Reserved address space costs no memory until it is used.
const SLOTS: usize = 256 << 10;

/// The start of the range; `None` if `mmap` failed.
static BASE: OnceLock<Option<usize>> = OnceLock::new();
static FREE: Mutex<Free> = Mutex::new(Free { freed: Vec::new(), never_used: 0..SLOTS });

struct Free {
    /// Addresses of freed slots.
    freed: Vec<usize>,
    never_used: std::ops::Range<usize>,
}

struct Slot {
    address: usize,
    length: usize,
}

/// Copies `bytes` into frozen memory, which [`send`](crate::send) can transmit without copying. Returns `None` if
/// `bytes` is longer than 1 MiB or no slot is available.
pub fn freeze(bytes: &[u8]) -> Option<Bytes> {
    if bytes.len() > SLOT {
        return None;
    }
    let slot = Slot { address: take()?, length: bytes.len() };
    // SAFETY: the slot is writable, large enough and exclusively ours. A kernel without `MADV_POPULATE_WRITE` faults
    // the pages in during the copy.
    unsafe {
        libc::madvise(slot.start().cast(), slot.length, libc::MADV_POPULATE_WRITE);
        ptr::copy_nonoverlapping(bytes.as_ptr(), slot.start(), slot.length);
    }
    Some(Bytes::from_owner(slot))
}

/// Whether `bytes` lies in memory returned by [`freeze`].
pub fn is_frozen(bytes: &[u8]) -> bool {
    matches!(BASE.get(), Some(Some(base)) if bytes.as_ptr().addr().wrapping_sub(*base) < SLOTS * SLOT)
}

fn take() -> Option<usize> {
    let base = (*BASE.get_or_init(reserve))?;
    let mut free = FREE.lock();
    if let Some(address) = free.freed.pop() {
        return Some(address);
    }
    let address = base + free.never_used.next()? * SLOT;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: the slot lies within our mapping and has never been used.
    (unsafe { libc::mprotect(ptr::with_exposed_provenance_mut(address), SLOT, access) } == 0).then_some(address)
}

fn reserve() -> Option<usize> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: this creates a new anonymous mapping at an address that the kernel chooses.
    let base = unsafe { libc::mmap(ptr::null_mut(), SLOTS * SLOT, libc::PROT_NONE, flags, -1, 0) };
    if base == libc::MAP_FAILED {
        return None;
    }
    // A huge page would keep a free slot resident next to a used one, and cached file data does not belong in a core
    // dump.
    for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTDUMP] {
        // SAFETY: the range is our mapping, and neither advice changes its content.
        unsafe { libc::madvise(base, SLOTS * SLOT, advice) };
    }
    Some(base.expose_provenance())
}

impl Slot {
    fn start(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.address)
    }
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `freeze` initialized `length` bytes, and nothing writes to the slot while `self` lives.
        unsafe { std::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // SAFETY: no reference into the slot remains. If discarding its pages fails, the slot is never reused.
        if unsafe { libc::madvise(self.start().cast(), SLOT, libc::MADV_DONTNEED) } == 0 {
            FREE.lock().freed.push(self.address);
        }
    }
}
