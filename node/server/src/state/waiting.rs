//! Blocked lock requests.

use std::sync::Arc;

use forebay_proto::nfs4::FileHandle;

use super::{
    StateKey,
    locks::{LockOwner, Range},
    sessions::Session,
};

/// A lock-owner that waits for a lock.
#[derive(Debug)]
pub struct Waiter {
    pub session: Arc<Session>,
    pub handle: FileHandle,
    pub key: StateKey,
    pub owner: LockOwner,
    pub range: Range,
    pub write: bool,
}

impl Waiter {
    /// Whether both are the same lock-owner waiting for the same lock.
    pub fn is_same(&self, other: &Self) -> bool {
        let lock = |waiter: &Self| (waiter.key, waiter.range, waiter.write);
        lock(self) == lock(other) && self.owner == other.owner
    }
}
