//! The keys of objects, and their compact representation.

use std::{
    fmt,
    hash::{Hash, Hasher},
};

use forebay_meta::state::FileKey;
use forebay_vfs::{ObjectId, SOURCE_HANDLE_MAX};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// A 96-bit object key in 12 bytes. Unlike a `u128`, it adds no padding to each slot of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Key([u32; 3]);

impl Key {
    /// The key of no object. A digest is all ones with a probability of 2⁻⁹⁶.
    pub const NONE: Self = Self([u32::MAX; 3]);
}

/// Hashes one integer. The derived implementation would hash a slice with its length, which takes longer.
impl Hash for Key {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u128((*self).into());
    }
}

impl From<u128> for Key {
    fn from(key: u128) -> Self {
        debug_assert!(FileKey::from_u128(key).is_some(), "file keys have 96 bits");
        Self([(key >> 64) as u32, (key >> 32) as u32, key as u32])
    }
}

impl From<Key> for u128 {
    fn from(Key([high, middle, low]): Key) -> Self {
        (Self::from(high) << 64) | (Self::from(middle) << 32) | Self::from(low)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:024x}", u128::from(*self))
    }
}

/// Derives the keys of a source's objects, which are equal on all nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObjectKeys {
    seed: u64,
}

impl ObjectKeys {
    pub(crate) fn of_source(url: &str) -> Self {
        Self { seed: xxh3_64(url.as_bytes()) }
    }

    pub(crate) fn of(self, id: &ObjectId) -> FileKey {
        let mut bytes = [0_u8; 8 + SOURCE_HANDLE_MAX];
        let handle = id.handle.as_bytes();
        bytes[..8].copy_from_slice(&id.fsid.0.to_be_bytes());
        bytes[8..8 + handle.len()].copy_from_slice(handle);
        FileKey::of_digest(xxh3_128_with_seed(&bytes[..8 + handle.len()], self.seed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips() {
        for key in [0, 1, 0x0102_0304_0506_0708_090a_0b0c, (1 << 96) - 1] {
            assert_eq!(u128::from(Key::from(key)), key);
        }
    }
}
