//! A compact representation of object keys.

use std::{
    fmt,
    hash::{Hash, Hasher},
};

use forebay_meta::state::FileKey;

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
