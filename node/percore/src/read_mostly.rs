//! A reader-writer lock whose readers lock only their thread's shard. A writer locks all shards, in order.
//!
//! Invariant: every unlocked shard holds a reference to the one value. A writer takes them all, so its own is unique.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::{Padded, own, shards};

const HELD: &str = "only a writer takes the references, and it returns them";

type Shard<T> = Option<Arc<T>>;

/// A value that many threads read and few write. As with any fair lock, a reader must not lock it again.
pub struct ReadMostly<T>(Box<[Padded<RwLock<Shard<T>>>]>);

pub struct ReadGuard<'a, T>(RwLockReadGuard<'a, Shard<T>>);

pub struct WriteGuard<'a, T> {
    value: Arc<T>,
    shards: Vec<RwLockWriteGuard<'a, Shard<T>>>,
}

impl<T> ReadMostly<T> {
    pub fn new(value: T) -> Self {
        Self::with_shards_max(value, usize::MAX)
    }

    /// For a value that is also written often: a write costs one lock for each shard.
    pub fn with_shards_max(value: T, max: usize) -> Self {
        let value = Arc::new(value);
        let count = shards().min(max).next_power_of_two();
        Self((0..count).map(|_| Padded(RwLock::new(Some(value.clone())))).collect())
    }

    #[inline]
    pub fn read(&self) -> ReadGuard<'_, T> {
        ReadGuard(own(&self.0).0.read())
    }

    pub fn write(&self) -> WriteGuard<'_, T> {
        let mut shards: Vec<_> = self.0.iter().map(|shard| shard.0.write()).collect();
        let value = shards.iter_mut().fold(None, |_, shard| shard.take()).expect(HELD);
        WriteGuard { value, shards }
    }
}

impl<T: Default> Default for ReadMostly<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for ReadMostly<T> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        own(&self.0).0.fmt(formatter)
    }
}

impl<T> Deref for ReadGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.0.as_deref().expect(HELD)
    }
}

impl<T> Deref for WriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for WriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::get_mut(&mut self.value).expect("the writer has taken all references")
    }
}

impl<T> Drop for WriteGuard<'_, T> {
    fn drop(&mut self) {
        // Fields are dropped in order, so `value` is released before the next writer can lock the shards.
        self.shards.iter_mut().for_each(|shard| **shard = Some(self.value.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_on_any_shard_see_only_whole_writes() {
        let pair = ReadMostly::new((0, 0));
        std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| {
                    for _ in 0..2000 {
                        let written = {
                            let mut pair = pair.write();
                            pair.0 += 1;
                            pair.1 -= 1;
                            pair.0
                        };
                        let (up, down) = *pair.read();
                        assert!(up == -down && up >= written);
                    }
                });
            }
        });
        assert_eq!(*pair.read(), (12_000, -12_000));
    }

    #[test]
    fn panic_of_a_writer_leaves_the_lock_usable() {
        let number = ReadMostly::new(1);
        let writer = || {
            let _guard = number.write();
            std::panic::resume_unwind(Box::new(()));
        };
        std::thread::scope(|scope| assert!(scope.spawn(writer).join().is_err()));
        *number.write() += 1;
        assert_eq!(*number.read(), 2);
    }
}
