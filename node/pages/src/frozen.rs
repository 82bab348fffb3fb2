//! Memory whose pages may be lent to the kernel for however long it likes.
//!
//! Owns: one range of addresses, in slots. Invariant: a page is written once, before anybody sees it. A slot that is let go gives its pages up, so what a socket
//! still has of them stays as it was, and the slot's next content gets new ones.

use std::{ptr, sync::OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

/// A chunk fits.
const SLOT: usize = 1 << 20;
/// Addresses cost nothing until they are used.
const SLOTS: usize = 256 << 10;

/// Where the range begins; `None` if the kernel gave none.
static BASE: OnceLock<Option<usize>> = OnceLock::new();
static FREE: Mutex<Free> = Mutex::new(Free { again: Vec::new(), never_used: 0..SLOTS });

struct Free {
    /// Addresses.
    again: Vec<usize>,
    never_used: std::ops::Range<usize>,
}

struct Slot {
    address: usize,
    length: usize,
}

/// A copy that [`send`](crate::send) need not copy again. `None`: it is longer than 1 MiB, or there is no room.
pub fn freeze(bytes: &[u8]) -> Option<Bytes> {
    if bytes.len() > SLOT {
        return None;
    }
    let slot = Slot { address: take()?, length: bytes.len() };
    // SAFETY: the slot is writable, long enough, and nobody else's. Kernels that do not know the advice give each page when it is touched.
    unsafe {
        libc::madvise(slot.start().cast(), slot.length, libc::MADV_POPULATE_WRITE);
        ptr::copy_nonoverlapping(bytes.as_ptr(), slot.start(), slot.length);
    }
    Some(Bytes::from_owner(slot))
}

/// Whether these are part of what [`freeze`] has made.
pub fn is_frozen(bytes: &[u8]) -> bool {
    matches!(BASE.get(), Some(Some(base)) if bytes.as_ptr().addr().wrapping_sub(*base) < SLOTS * SLOT)
}

fn take() -> Option<usize> {
    let base = (*BASE.get_or_init(reserve))?;
    let mut free = FREE.lock();
    if let Some(address) = free.again.pop() {
        return Some(address);
    }
    let address = base + free.never_used.next()? * SLOT;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a slot of our range that nobody has had yet.
    (unsafe { libc::mprotect(ptr::with_exposed_provenance_mut(address), SLOT, access) } == 0).then_some(address)
}

fn reserve() -> Option<usize> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: new addresses, of the kernel's choice.
    let base = unsafe { libc::mmap(ptr::null_mut(), SLOTS * SLOT, libc::PROT_NONE, flags, -1, 0) };
    if base == libc::MAP_FAILED {
        return None;
    }
    // A huge page would keep a free slot in memory beside a used one; files' content is of no use in a core dump.
    for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTDUMP] {
        // SAFETY: our range; neither changes what is in it.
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
        // SAFETY: `freeze` has written so many, and nobody writes there while this lives.
        unsafe { std::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // SAFETY: nobody has a reference into the slot any more. One that keeps its pages is never used again.
        if unsafe { libc::madvise(self.start().cast(), SLOT, libc::MADV_DONTNEED) } == 0 {
            FREE.lock().again.push(self.address);
        }
    }
}
