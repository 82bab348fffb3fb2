//! Identifiers of nodes, files and file versions, as used on the wire and in the ring.
//!
//! Each identifier is a fixed-width number that does not depend on the machine. [`super::ring`] maps them to nodes.

use serde::{Deserialize, Serialize};

use crate::xdr::{Reader, Writer, Xdr, XdrError, xdr_struct};

/// The size of a stripe, the unit of data ownership. It is large enough that a sequential reader seldom changes peers,
/// and small enough that all nodes serve a large file.
pub const STRIPE_BYTES: u64 = 64 << 20;

/// A node ID. It is never reused, even if a machine returns without its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// The sequence number of a ring. Each membership change increments it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RingEpoch(pub u64);

/// The cluster's UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

/// Identifies one version of a file's content. It is never reused for another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub [u8; 16]);

/// The zero-based index of a [`STRIPE_BYTES`] range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stripe(pub u32);

xdr_struct! {
    /// A file's permanent, cluster-wide identifier.
    #[derive(Copy, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    pub struct FileKey {
        /// The file system's index in the cluster's table.
        fsid: u32,
        /// The file ID within that file system.
        fileid: u64,
    }
}

impl FileKey {
    /// Returns the key as one number, unique per file. The cache uses it in chunk keys.
    pub fn to_u128(self) -> u128 {
        (u128::from(self.fsid) << 64) | u128::from(self.fileid)
    }

    /// Builds a key from the low 96 bits of a digest.
    pub fn of_digest(digest: u128) -> Self {
        let low = digest & (u128::MAX >> 32);
        Self::from_u128(low).expect("a file key has 96 bits")
    }

    /// The inverse of [`FileKey::to_u128`]. Returns `None` if the number exceeds 96 bits.
    pub fn from_u128(number: u128) -> Option<Self> {
        let fsid = u32::try_from(number >> 64).ok()?;
        let fileid = u64::try_from(number & u128::from(u64::MAX)).expect("masked to 64 bits");
        Some(Self { fsid, fileid })
    }
}

impl Version {
    /// Converts a 64-bit version ID.
    pub fn from_id(id: u64) -> Self {
        Self(u128::from(id).to_be_bytes())
    }

    /// Returns the version ID, if it fits in 64 bits.
    pub fn id(self) -> Option<u64> {
        u64::try_from(u128::from_be_bytes(self.0)).ok()
    }
}

impl Stripe {
    /// Returns the stripe that contains `offset`. The index wraps after 2³² stripes (256 PiB), which affects only
    /// placement.
    pub fn of(offset: u64) -> Self {
        Self(u32::try_from((offset / STRIPE_BYTES) & u64::from(u32::MAX)).expect("masked to 32 bits"))
    }
}

/// A node's relative share of the ring. A node of the cluster's standard size has [`Weight::STANDARD`]. The scale is
/// fixed per cluster, since changing it would move nearly all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Weight(u32);

impl Weight {
    /// The minimum: 1/64 of a standard node.
    pub const MIN: Self = Self(1);
    /// The weight of a standard node.
    pub const STANDARD: Self = Self(64);
    /// The maximum: 16 standard nodes. A larger node would be the cluster's bottleneck.
    pub const MAX: Self = Self(1024);

    /// `None` outside of [`Weight::MIN`] to [`Weight::MAX`].
    pub fn new(weight: u32) -> Option<Self> {
        (Self::MIN.0..=Self::MAX.0).contains(&weight).then_some(Self(weight))
    }

    /// Returns the weight for a cache of `bytes`, where a standard node has `standard_bytes`, rounded and clamped.
    pub fn of_cache(bytes: u64, standard_bytes: u64) -> Self {
        let standard = u128::from(standard_bytes.max(1));
        let units = (u128::from(bytes) * u128::from(Self::STANDARD.0) + standard / 2) / standard;
        Self(u32::try_from(units).unwrap_or(u32::MAX).clamp(Self::MIN.0, Self::MAX.0))
    }

    /// Returns the weight as a number.
    pub fn units(self) -> u32 {
        self.0
    }
}

impl Xdr for Weight {
    fn encode(&self, writer: &mut Writer) {
        writer.u32(self.0);
    }
    fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
        let value = reader.u32()?;
        Self::new(value).ok_or(XdrError::BadValue { name: "Weight", value })
    }
}

/// Implements `Xdr` for newtypes, which are encoded as their inner value.
macro_rules! transparent {
    ($($name:ident),*) => { $(
        impl Xdr for $name {
            fn encode(&self, writer: &mut Writer) {
                self.0.encode(writer);
            }
            fn decode(reader: &mut Reader) -> Result<Self, XdrError> {
                Xdr::decode(reader).map(Self)
            }
        }
    )* };
}

transparent!(NodeId, RingEpoch, ClusterId, Version, Stripe);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_keys_and_version_ids_round_trip() {
        for key in [FileKey { fsid: 0, fileid: 0 }, FileKey { fsid: u32::MAX, fileid: u64::MAX }] {
            assert_eq!(FileKey::from_u128(key.to_u128()), Some(key));
        }
        assert_eq!(FileKey::from_u128(1 << 96), None);
        assert_eq!(FileKey::of_digest((5 << 96) | 7), FileKey { fsid: 0, fileid: 7 });
        assert_eq!(Version::from_id(u64::MAX).id(), Some(u64::MAX));
        assert_eq!(Version([1; 16]).id(), None);
    }

    #[test]
    fn offsets_map_to_stripes() {
        let stripes = [(0, 0), (STRIPE_BYTES - 1, 0), (STRIPE_BYTES, 1), (u64::MAX, u32::MAX)];
        stripes.into_iter().for_each(|(offset, stripe)| assert_eq!(Stripe::of(offset), Stripe(stripe)));
    }

    #[test]
    fn weight_follows_cache_size_within_bounds() {
        let tib = 1_u64 << 40;
        let cases = [(0, 1), (tib, 64), (tib / 2, 32), (3 * tib, 192), (tib / 64 / 3, 1), (u64::MAX, 1024)];
        cases.into_iter().for_each(|(bytes, units)| assert_eq!(Weight::of_cache(bytes, tib).units(), units));
        assert_eq!(Weight::of_cache(1, 0), Weight::STANDARD);
        assert_eq!((Weight::new(0), Weight::new(1025)), (None, None));
    }
}
