//! Consistent hashing of files and stripes over weighted nodes.
//!
//! A ring is immutable and knows nothing about liveness. Each membership change builds a new one. Invariants:
//!
//! - Placement does not depend on the order of members, the machine or the compiler: points and keys are XXH3 hashes of
//!   little-endian numbers with fixed seeds. `testdata/ring-v1.txt` records the expected placement.
//! - When a node joins, keys move only to that node. When a node leaves, only its keys move.
//!
//! The ring is a sorted array of points (virtual nodes), each with its member index in the low bits. A table indexed by
//! the top bits of a hash gives the start of the search. A lookup reads one table entry and usually one point.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::keys::{FileKey, NodeId, RingEpoch, Stripe, Weight};

/// Points per unit of weight, so a standard node has 4,096. A node's share then has a standard deviation of 1.6%, and
/// the data moved when it joins or leaves is within 5% of ideal. Changing this value changes the placement.
pub const POINTS_PER_UNIT: u32 = 64;
/// Maximum number of members. The member index must fit in the low bits of a point.
pub const MEMBERS_MAX: usize = 4096;
/// Maximum number of points: 64 MiB of memory, or about 2,000 standard nodes.
pub const POINTS_MAX: usize = 8 << 20;

/// The number of low bits of a point that hold its member index.
const MEMBER_BITS: u32 = 16;
const MEMBER_MASK: u64 = (1 << MEMBER_BITS) - 1;
/// The seeds are arbitrary, but must never change and must be unrelated. XXH3 mixes the seed in so simply that, with
/// similar seeds, one node's points coincide with the positions of one file system's first files.
const POINT_SEED: u64 = 0x9d37_c1f2_58a4_e06b;
const KEY_SEED: u64 = 0x3be9_4a1d_c6f0_7582;

const _: () = assert!(MEMBERS_MAX <= 1 << MEMBER_BITS);

/// An error from building a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// The member list is empty.
    #[error("the ring has no members")]
    Empty,
    /// A node is listed twice.
    #[error("node {} is listed twice in the ring", .0.0)]
    Duplicate(NodeId),
    /// There are more than [`MEMBERS_MAX`] members.
    #[error("{0} ring members exceed the limit of {MEMBERS_MAX}")]
    TooManyMembers(usize),
    /// The total weight needs more than [`POINTS_MAX`] points.
    #[error("the weights need {0} ring points; the limit is {POINTS_MAX}")]
    TooHeavy(usize),
}

/// The placement of files and stripes for one ring epoch.
#[derive(Clone, Debug)]
pub struct Ring {
    epoch: RingEpoch,
    /// Sorted by node ID.
    members: Vec<(NodeId, Weight)>,
    /// For each member, the number from which its points derive.
    tokens: Vec<u64>,
    /// The hash in the upper bits and the index into `members` in the lower bits, in ascending order.
    points: Vec<u64>,
    /// For each hash prefix, the index of the first point with that prefix or a greater one.
    starts: Vec<u32>,
    shift: u32,
}

impl Ring {
    /// Builds the ring of `members`, which may be in any order.
    ///
    /// # Errors
    /// Fails if the list is empty, has a duplicate, or exceeds the limit on members or points.
    pub fn new(epoch: RingEpoch, members: &[(NodeId, Weight)]) -> Result<Self, RingError> {
        Self::with_tokens(epoch, members, |node| node.0)
    }

    /// As [`Ring::new`], but a member has the points of the node whose ID is its `token`. Of several with one
    /// token, all but the first have the points of their own IDs.
    ///
    /// # Errors
    /// As [`Ring::new`].
    pub fn with_tokens(
        epoch: RingEpoch,
        members: &[(NodeId, Weight)],
        token: impl Fn(NodeId) -> u64,
    ) -> Result<Self, RingError> {
        let mut members = members.to_vec();
        members.sort_unstable();
        let count = members.iter().map(|(_, weight)| points_of(*weight)).sum();
        if members.is_empty() {
            return Err(RingError::Empty);
        }
        if members.len() > MEMBERS_MAX {
            return Err(RingError::TooManyMembers(members.len()));
        }
        if let Some(twice) = members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(RingError::Duplicate(twice[0].0));
        }
        if count > POINTS_MAX {
            return Err(RingError::TooHeavy(count));
        }
        let mut taken = std::collections::BTreeSet::new();
        let free = |(node, _): &(NodeId, Weight)| Some(token(*node)).filter(|it| taken.insert(*it)).unwrap_or(node.0);
        let tokens: Vec<u64> = members.iter().map(free).collect();
        let mut points = Vec::with_capacity(count);
        for (slot, (token, (_, weight))) in (0_u64..).zip(tokens.iter().zip(&members)) {
            let hashes = (0_u64..).take(points_of(*weight)).map(|point| point_hash(NodeId(*token), point));
            points.extend(hashes.map(|hash| (hash & !MEMBER_MASK) | slot));
        }
        points.sort_unstable();
        let (starts, shift) = index(&points);
        Ok(Self { epoch, members, tokens, points, starts, shift })
    }

    pub fn epoch(&self) -> RingEpoch {
        self.epoch
    }

    /// Returns the members in node ID order.
    pub fn members(&self) -> &[(NodeId, Weight)] {
        &self.members
    }

    /// The token of a member. Tokens increase with the time at which their points first entered a ring.
    pub fn token(&self, node: NodeId) -> u64 {
        self.members.binary_search_by_key(&node, |member| member.0).map_or(node.0, |slot| self.tokens[slot])
    }

    /// Whether `node` is a member.
    pub fn contains(&self, node: NodeId) -> bool {
        self.members.binary_search_by_key(&node, |member| member.0).is_ok()
    }

    /// Returns the file owner, which is responsible for the file's attributes, names and first stripe.
    pub fn file_owner(&self, key: FileKey) -> NodeId {
        self.stripe_owner(key, Stripe(0))
    }

    /// Returns the owner of the stripe that contains `offset`.
    pub fn data_owner(&self, key: FileKey, offset: u64) -> NodeId {
        self.stripe_owner(key, Stripe::of(offset))
    }

    /// Returns the stripe owner, which fetches the stripe from the source.
    pub fn stripe_owner(&self, key: FileKey, stripe: Stripe) -> NodeId {
        self.node_at(self.point_index(position(key, stripe)))
    }

    /// Returns the stripe's preference list: its owner, then each member that would own it without those before.
    pub fn preference(&self, key: FileKey, stripe: Stripe) -> impl Iterator<Item = NodeId> {
        let first = self.point_index(position(key, stripe));
        let (mut seen, mut left) = (vec![false; self.members.len()], self.members.len());
        let around = self.points[first..].iter().chain(&self.points[..first]);
        let mut around = around.map(|point| member(*point));
        std::iter::from_fn(move || {
            left = left.checked_sub(1)?;
            let next = around.find(|slot| !std::mem::replace(&mut seen[*slot], true))?;
            Some(self.members[next].0)
        })
    }

    /// Returns the file's preference list without its owner: the nodes that take over its state, in order.
    pub fn successors(&self, key: FileKey) -> impl Iterator<Item = NodeId> {
        self.preference(key, Stripe(0)).skip(1)
    }

    /// Returns the fraction of the key space that each member owns, computed in one pass.
    pub fn shares(&self) -> Vec<(NodeId, f64)> {
        let mut lengths = vec![0.0; self.members.len()];
        for ((length, _), point) in self.arcs().zip(&self.points) {
            lengths[member(*point)] += length as f64;
        }
        self.members.iter().zip(lengths).map(|((node, _), length)| (*node, length / CIRCLE)).collect()
    }

    /// Returns the fraction of the key space that `node` owns.
    pub fn share(&self, node: NodeId) -> f64 {
        let arcs = self.arcs().filter(|(_, owner)| *owner == node);
        arcs.map(|(length, _)| length as f64).sum::<f64>() / CIRCLE
    }

    /// Returns the index of the first point at or after `position`, wrapping around at the end.
    fn point_index(&self, position: u64) -> usize {
        let bucket = usize::try_from(position >> self.shift).expect("there are at most 2^23 buckets");
        let start = self.starts[bucket] as usize;
        let skipped = self.points[start..].iter().take_while(|point| **point < position).count();
        let slot = start + skipped;
        if slot == self.points.len() { 0 } else { slot }
    }

    fn node_at(&self, slot: usize) -> NodeId {
        self.members[member(self.points[slot])].0
    }

    /// Returns the length and owner of each arc. The whole ring has length 2⁴⁸.
    fn arcs(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let last = self.points.last().map_or(0, |point| point >> MEMBER_BITS);
        let before = std::iter::once(last).chain(self.points.iter().map(|point| point >> MEMBER_BITS));
        self.points.iter().zip(before).enumerate().map(|(slot, (point, before))| {
            let length = (point >> MEMBER_BITS).wrapping_sub(before) & (u64::MAX >> MEMBER_BITS);
            // A single point owns the whole ring, although the subtraction yields zero.
            let whole = self.points.len() == 1;
            (if whole { 1 << (64 - MEMBER_BITS) } else { length }, self.node_at(slot))
        })
    }
}

/// The size of the key space.
const CIRCLE: f64 = (1_u64 << (64 - MEMBER_BITS)) as f64;

/// Returns the fraction of the key space whose owner differs between `old` and `new`.
pub fn moved(old: &Ring, new: &Ring) -> f64 {
    // Between two adjacent points of the merged rings, neither owner changes.
    let mut cuts: Vec<u64> = old.points.iter().chain(&new.points).map(|point| point & !MEMBER_MASK).collect();
    cuts.sort_unstable();
    cuts.dedup();
    let length = |from: u64, to: u64| (to.wrapping_sub(from) >> MEMBER_BITS) as f64;
    let other = |at: u64| old.node_at(old.point_index(at)) != new.node_at(new.point_index(at));
    let (Some(first), Some(last)) = (cuts.first(), cuts.last()) else { return 0.0 };
    let inner = cuts.windows(2).filter(|pair| other(pair[1])).map(|pair| length(pair[0], pair[1])).sum::<f64>();
    let around = if other(*first) { CIRCLE - length(*first, *last) } else { 0.0 };
    (inner + around) / CIRCLE
}

fn points_of(weight: Weight) -> usize {
    (weight.units() * POINTS_PER_UNIT) as usize
}

fn member(point: u64) -> usize {
    usize::try_from(point & MEMBER_MASK).expect("sixteen bits")
}

/// Returns a stripe's position on the ring. The first hashed word holds fsid and stripe, the second the file ID.
fn position(key: FileKey, stripe: Stripe) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&((u64::from(key.fsid) << 32) | u64::from(stripe.0)).to_le_bytes());
    bytes[8..].copy_from_slice(&key.fileid.to_le_bytes());
    xxh3_64_with_seed(&bytes, KEY_SEED) & !MEMBER_MASK
}

/// Returns the ring position of a node's point. The input length differs from a key's, so that XXH3 does not map points
/// and keys to the same positions (decision 12).
fn point_hash(node: NodeId, point: u64) -> u64 {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&node.0.to_le_bytes());
    bytes[8..16].copy_from_slice(&point.to_le_bytes());
    bytes[16..].copy_from_slice(&POINT_SEED.to_le_bytes());
    xxh3_64_with_seed(&bytes, POINT_SEED)
}

/// Builds the lookup table, with about one entry per point, and returns it with the shift from hash to table index.
fn index(points: &[u64]) -> (Vec<u32>, u32) {
    let bits = points.len().next_power_of_two().trailing_zeros().max(1);
    let shift = u64::BITS - bits;
    let mut starts = Vec::with_capacity(1 << bits);
    let mut slot = 0;
    for row in 0..1_u64 << bits {
        while points.get(slot).is_some_and(|point| point >> shift < row) {
            slot += 1;
        }
        starts.push(u32::try_from(slot).expect("at most POINTS_MAX"));
    }
    (starts, shift)
}

/// Compares placement with the `consistent_hash` crate, given the same points and positions.
#[cfg(test)]
mod tests {
    use std::hash::{Hash, Hasher};

    use consistent_hash::{Node, RingHash, StaticHashRing};
    use proptest::{collection, prelude::*};

    use super::*;

    /// An identity hasher: the inputs are already hashes.
    #[derive(Default)]
    struct Number(u64);

    impl Hasher for Number {
        fn finish(&self) -> u64 {
            self.0
        }

        fn write(&mut self, _bytes: &[u8]) {
            unreachable!("only numbers are hashed");
        }

        fn write_u64(&mut self, number: u64) {
            self.0 = number;
        }
    }

    fn number(of: &impl Hash) -> u64 {
        let mut number = Number::default();
        of.hash(&mut number);
        number.finish()
    }

    struct OurHashes;

    impl RingHash for OurHashes {
        fn hash_item<T: Hash>(&self, position: &T) -> u64 {
            number(position)
        }

        fn hash_vnode<K: Hash>(&self, node: &K, point: usize) -> u64 {
            point_hash(NodeId(number(node)), point as u64) & !MEMBER_MASK
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn owners_and_successors_are_those_of_consistent_hash_as_nodes_come_and_go(
            initial in collection::btree_map(1_u64..40, 1_u32..8, 1..8),
            changes in collection::vec((1_u64..40, 1_u32..8), 0..6),
            keys in collection::vec((0_u32..4, any::<u64>(), 0_u32..3), 64),
        ) {
            let mut nodes = initial;
            for change in std::iter::once(None).chain(changes.into_iter().map(Some)) {
                if let Some((node, weight)) = change
                    && nodes.remove(&node).is_none()
                {
                    nodes.insert(node, weight);
                }
                let members: Vec<_> = nodes
                    .iter()
                    .map(|(node, weight)| (NodeId(*node), Weight::new(*weight).expect("it is not zero")))
                    .collect();
                let Ok(ring) = Ring::new(RingEpoch(1), &members) else {
                    prop_assert!(members.is_empty());
                    continue;
                };
                let reference = members.iter().map(|(node, weight)| Node::new(node.0).quantity(points_of(*weight)));
                let reference = StaticHashRing::new(OurHashes, reference);
                for (fsid, fileid, stripe) in &keys {
                    let (key, stripe) = (FileKey { fsid: *fsid, fileid: *fileid }, Stripe(*stripe));
                    let ours: Vec<u64> = ring.preference(key, stripe).map(|node| node.0).collect();
                    let expected: Vec<u64> = reference.calc_candidates(&position(key, stripe)).map(|node| node.key).collect();
                    prop_assert_eq!(ours, expected);
                }
            }
        }
    }
}
