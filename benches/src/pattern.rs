//! The data pattern of generated files, which lets reads be verified without the file.
//!
//! A file consists of 4 KiB pages. Each starts with its page number (eight bytes, big-endian), followed by bytes that
//! are the same in all pages.

/// Bytes of a page.
pub const PAGE: usize = 4096;
/// Bytes of a page's number.
pub const NUMBER: usize = 8;

/// What follows the number in every page; the first eight bytes are not used.
const SHARED: [u8; PAGE] = shared();

const fn shared() -> [u8; PAGE] {
    let mut bytes = [0; PAGE];
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut at = 0;
    while at < PAGE {
        // xorshift64 output defeats compression and zero detection.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes[at] = (state >> 32) as u8;
        at += 1;
    }
    bytes
}

/// Fills `bytes` with whole pages, starting at page `first`.
pub fn fill(first: u64, bytes: &mut [u8]) {
    for (number, page) in (first..).zip(bytes.chunks_mut(PAGE)) {
        page.copy_from_slice(&SHARED[..page.len()]);
        page[..NUMBER].copy_from_slice(&number.to_be_bytes());
    }
}

/// Verifies `bytes` read at `offset`. Returns the file offset at which the first mismatching page, or part of one,
/// starts.
pub fn first_difference(offset: u64, bytes: &[u8]) -> Option<u64> {
    let (mut at, mut rest) = (offset, bytes);
    while !rest.is_empty() {
        let (page, within) = (at / PAGE as u64, (at % PAGE as u64) as usize);
        let (chunk, later) = rest.split_at(rest.len().min(PAGE - within));
        let number = page.to_be_bytes();
        let in_number = chunk.len().min(NUMBER.saturating_sub(within));
        let (head, tail) = chunk.split_at(in_number);
        let tail_at = within + in_number;
        if head != &number[within.min(NUMBER)..within.min(NUMBER) + in_number]
            || tail != &SHARED[tail_at..tail_at + tail.len()]
        {
            return Some(at);
        }
        at += chunk.len() as u64;
        rest = later;
    }
    None
}

/// Creates a file with one byte in each chunk. It takes little space, and nodes treat it neither as offline nor as holes.
pub(crate) fn write_sparse(path: &std::path::Path, bytes: u64) -> std::io::Result<()> {
    let file = std::fs::File::create(path)?;
    file.set_len(bytes)?;
    (0..bytes).step_by(1 << 20).try_for_each(|offset| std::os::unix::fs::FileExt::write_all_at(&file, &[1], offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_verifies_any_range_and_detects_changed_bytes() {
        let mut file = vec![0; 3 * PAGE];
        fill(5, &mut file);
        let base = 5 * PAGE as u64;
        for from in [0, 1, 7, 8, 9, 4090, 4095, 4096, 4097, 8191] {
            for to in [from, from + 1, from + 5, from + 4096, file.len()] {
                let to = to.min(file.len());
                assert_eq!(first_difference(base + from as u64, &file[from..to]), None, "{from}..{to}");
            }
        }
        for changed in [0, 7, 8, 4095, 4096, 4103, 12_287] {
            let mut wrong = file.clone();
            wrong[changed] ^= 1;
            let found = first_difference(base, &wrong).expect("a difference");
            assert_eq!(found / PAGE as u64, 5 + changed as u64 / PAGE as u64);
        }
        assert!(first_difference(base + 4096, &file[..4096]).is_some());
    }
}
