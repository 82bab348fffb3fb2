//! Cluster identifiers ([`keys`]), data placement ([`ring`]) and the chunk transfer protocol ([`frame`]).
//!
//! Invariant: given the same members, every node on every machine computes the same file owners and stripe owners.

pub mod frame;
pub mod keys;
pub mod ring;

pub use keys::{ClusterId, FileKey, NodeId, RingEpoch, STRIPE_BYTES, Stripe, Version, Weight};
pub use ring::{Ring, RingError, moved};
