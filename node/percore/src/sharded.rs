//! State that is divided by file or by thread.

use std::sync::OnceLock;

use crate::{Padded, own, shards};

/// Two busy files rarely share a shard, even on a small machine.
const SHARDS_MIN: usize = 16;

/// The shards are allocated at first use, since a node may have thousands of exports.
#[derive(Debug, Default)]
pub struct Sharded<T>(OnceLock<Box<[Padded<T>]>>);

impl<T: Default> Sharded<T> {
    fn all(&self) -> &[Padded<T>] {
        self.0.get_or_init(|| (0..shards().max(SHARDS_MIN)).map(|_| Padded::default()).collect())
    }

    /// The shard of a key that is a hash already.
    #[inline]
    pub fn of(&self, hash: u128) -> &T {
        let all = self.all();
        &all[(hash ^ hash >> 64) as usize & (all.len() - 1)].0
    }

    /// The calling thread's shard.
    #[inline]
    pub fn own(&self) -> &T {
        &own(self.all()).0
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.all().iter().map(|shard| &shard.0)
    }
}
