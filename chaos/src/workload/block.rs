//! Self-describing data blocks. The header holds the file, version and offset, and determines the rest of the block, so
//! any misplaced, truncated or corrupted block is detected.

use std::ops::RangeInclusive;

use bytes::Bytes;

/// Bytes of a block.
pub const BLOCK: usize = 4096;
const WORDS: usize = BLOCK / 8;
const MAGIC: u64 = 0x464f_5245_4241_5921;

/// The block at an offset of a file in one of its versions.
pub fn generate(file: u32, version: u64, offset: u64) -> Bytes {
    let mut bytes = Vec::with_capacity(BLOCK);
    words(file, version, offset).for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
    bytes.into()
}

fn words(file: u32, version: u64, offset: u64) -> impl Iterator<Item = u64> {
    let seed = version.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ offset.rotate_left(20) ^ u64::from(file);
    let rest = (4..WORDS as u64).map(move |index| seed.wrapping_add(index).wrapping_mul(0xbf58_476d_1ce4_e5b9));
    [MAGIC, u64::from(file), version, offset].into_iter().chain(rest)
}

/// Verifies that a block is intact, belongs at this file and offset, and has one of `versions`.
pub fn verify(bytes: &[u8], file: u32, offset: u64, versions: RangeInclusive<u64>) -> Result<(), String> {
    let word_at = |index: usize| bytes.get(index * 8..index * 8 + 8).and_then(|word| word.try_into().ok());
    let word_at = |index| word_at(index).map(u64::from_le_bytes);
    if bytes.len() != BLOCK {
        return Err(format!("{} bytes instead of a block", bytes.len()));
    }
    let (Some(magic), Some(found_file), Some(version), Some(found_offset)) =
        (word_at(0), word_at(1), word_at(2), word_at(3))
    else {
        return Err("not a valid block".into());
    };
    if (magic, found_file, found_offset) != (MAGIC, u64::from(file), offset) {
        return Err(format!("the block is labelled as part of file {found_file} at {found_offset} (magic {magic:#x})"));
    }
    if !versions.contains(&version) {
        return Err(format!("version {version} instead of one of {versions:?}"));
    }
    let wrong = words(file, version, offset).enumerate().find(|(index, word)| word_at(*index) != Some(*word));
    wrong.map_or(Ok(()), |(index, _)| Err(format!("version {version} is damaged at byte {}", index * 8)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_check_rejects_wrong_file_offset_version_or_content() {
        let block = generate(7, 3, 8192);
        assert_eq!(verify(&block, 7, 8192, 3..=3), Ok(()));
        assert!(verify(&block, 8, 8192, 3..=3).unwrap_err().contains("of file 7"));
        assert!(verify(&block, 7, 4096, 3..=3).unwrap_err().contains("at 8192"));
        assert!(verify(&block, 7, 8192, 4..=9).unwrap_err().contains("version 3"));
        assert!(verify(&block[..100], 7, 8192, 3..=3).is_err());
        for index in [0, 9, 17, 32, 4095] {
            let mut damaged = block.to_vec();
            damaged[index] ^= 0x10;
            assert!(verify(&damaged, 7, 8192, 0..=100).is_err(), "byte {index}");
        }
    }
}
