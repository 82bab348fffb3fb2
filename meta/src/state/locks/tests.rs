//! Tests of the lock table: comparison with a per-byte model, the waiter queue, limits, and reclaim after a restart.

use super::*;

const FILE: FileKey = FileKey { fsid: 1, fileid: 7 };

fn owner(clientid: u64) -> StateOwner {
    StateOwner { clientid, name: Bytes(b"p".to_vec()) }
}

fn range_lock(clientid: u64, first: u64, last: u64, exclusive: bool) -> ByteRangeLock {
    ByteRangeLock { range: Range { first, last }, exclusive, owner: owner(clientid) }
}

/// A model in which each of 64 bytes has a writer or a set of readers. The last represents the rest of the file.
struct Model {
    write: [Option<u64>; 64],
    read: [u8; 64],
}

impl Model {
    fn conflict(&self, lock: &ByteRangeLock) -> bool {
        let client = lock.owner.clientid;
        (lock.range.first..=lock.range.last.min(63)).any(|byte| {
            let byte = byte as usize;
            let others = self.read[byte] & !(1 << client) != 0;
            self.write[byte].is_some_and(|holder| holder != client) || (lock.exclusive && others)
        })
    }

    fn set(&mut self, client: u64, range: Range, kind: Option<bool>) {
        for byte in range.first..=range.last.min(63) {
            let byte = byte as usize;
            self.read[byte] &= !(1 << client);
            if self.write[byte] == Some(client) {
                self.write[byte] = None;
            }
            match kind {
                Some(true) => self.write[byte] = Some(client),
                Some(false) => self.read[byte] |= 1 << client,
                None => {}
            }
        }
    }
}

#[test]
fn ranges_agree_with_a_byte_by_byte_model() {
    for seed in 0..200_u64 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut next = |below: u64| random.u64(..below);
        let (mut locks, mut model) = (Locks::default(), Model { write: [None; 64], read: [0; 64] });
        let mut changes = Changes::default();
        for step in 0..200 {
            let (client, first) = (next(3), next(64));
            let last = first + next(64 - first);
            let lock = range_lock(client, first, if last == 63 { u64::MAX } else { last }, next(2) == 0);
            if next(3) == 0 {
                locks.unlock(FILE, &owner(client), lock.range, &mut changes);
                model.set(client, lock.range, None);
                continue;
            }
            let granted = locks.lock(FILE, &lock, false, 0, &mut changes).is_ok();
            assert_eq!(granted, !model.conflict(&lock), "seed {seed} step {step}");
            if granted {
                model.set(client, lock.range, Some(lock.exclusive));
            }
            let count = locks.file(FILE).map_or(0, |locks| locks.ranges().count());
            assert!(count <= 3 * 64, "seed {seed}: neighbours are merged");
        }
        for client in 0..3 {
            locks.release_client(client, &mut changes);
        }
        assert!(locks == Locks::default(), "seed {seed}: no state remains after all clients are released");
    }
}

#[test]
fn waiters_are_served_in_order_until_they_expire() {
    let (mut locks, mut changes) = (Locks::default(), Changes::default());
    let whole = |client| range_lock(client, 0, 9, true);
    let mut try_lock = |locks: &mut Locks, client, waits, now_ms| {
        locks.lock(FILE, &whole(client), waits, now_ms, &mut changes).is_ok()
    };
    assert!(try_lock(&mut locks, 1, false, 0));
    assert!(!try_lock(&mut locks, 2, true, 10));
    assert!(!try_lock(&mut locks, 3, true, 20));
    locks.unlock(FILE, &owner(1), Range { first: 0, last: 9 }, &mut Changes::default());
    assert!(!try_lock(&mut locks, 3, true, 1_020), "2 was first");
    assert!(try_lock(&mut locks, 2, true, 1_030));
    locks.release_owner(FILE, &owner(2), &mut Changes::default());
    assert!(try_lock(&mut locks, 4, false, 1_040), "a non-blocking request bypasses the queue");
    locks.release_owner(FILE, &owner(4), &mut Changes::default());
    assert!(!try_lock(&mut locks, 5, true, 1_050), "3 still waits");
    assert!(try_lock(&mut locks, 5, true, 10_000), "waiter 3 has expired");
}

#[test]
fn share_reservations_conflict_in_both_directions() {
    let (mut locks, mut changes) = (Locks::default(), Changes::default());
    let share = |client, access, deny| Share { owner: owner(client), access, deny };
    assert!(locks.share(FILE, &share(1, 1, 2), &mut changes).is_ok());
    assert!(
        matches!(locks.share(FILE, &share(2, 2, 0), &mut changes), Err(LockRefused::Shared(_))),
        "1 denies writers"
    );
    assert!(locks.share(FILE, &share(2, 1, 0), &mut changes).is_ok());
    assert!(locks.share(FILE, &share(3, 1, 1), &mut changes).is_err(), "two readers exist");
    assert!(locks.share(FILE, &share(1, 1, 0), &mut changes).is_ok(), "its own open downgraded");
    assert!(locks.share(FILE, &share(2, 3, 0), &mut changes).is_ok());
    locks.unshare(FILE, &owner(1), &mut changes);
    locks.unshare(FILE, &owner(2), &mut changes);
    assert!(locks.is_empty());
    assert_eq!(changes.rows().last().expect("rows changed").value, None);
}

#[test]
fn lock_operation_writes_only_the_rows_it_changes() {
    let (mut locks, mut changes) = (Locks::default(), Changes::default());
    let mut rows = |locks: &mut Locks, lock: ByteRangeLock| {
        locks.lock(FILE, &lock, false, 0, &mut changes).expect("there is no conflict");
        changes.take().len()
    };
    // The number of rows written does not grow with the number of lock-owners or of ranges.
    for client in 0..2_000_u64 {
        assert_eq!(rows(&mut locks, range_lock(client, 10 * client, 10 * client + 3, true)), 1);
        assert_eq!(rows(&mut locks, range_lock(9_999, 10 * client + 5, 10 * client + 5, false)), 1);
    }
    assert_eq!(rows(&mut locks, range_lock(9_999, 4, 4, false)), 2, "two ranges are merged");
    locks.unlock(FILE, &owner(9_999), Range { first: 5, last: 5 }, &mut changes);
    assert_eq!(changes.take().len(), 1, "the range shrinks");
}

#[test]
fn lock_limit_is_per_client() {
    let (mut locks, mut changes) = (Locks::default(), Changes::default());
    let mut granted = 0;
    let refused = loop {
        let first = granted * 2;
        match locks.lock(
            FileKey { fsid: 1, fileid: first % 7 },
            &range_lock(1, first, first, true),
            false,
            0,
            &mut changes,
        ) {
            Ok(()) => granted += 1,
            Err(refused) => break refused,
        }
        changes.take();
    };
    assert_eq!(refused, LockRefused::Limit);
    assert!(granted as usize > CLIENT_MAX - 3 && granted as usize <= CLIENT_MAX);
    let share = Share { owner: owner(1), access: 1, deny: 1 };
    assert_eq!(locks.share(FILE, &share, &mut changes), Err(LockRefused::Limit));
    assert!(
        locks.lock(FILE, &range_lock(2, 0, 0, true), false, 0, &mut changes).is_ok(),
        "other clients are not limited"
    );
    locks.unlock(FileKey { fsid: 1, fileid: 0 }, &owner(1), Range { first: 0, last: 99 }, &mut changes);
    assert!(locks.lock(FILE, &range_lock(1, 1, 1, true), false, 0, &mut changes).is_ok(), "unlocking frees quota");
}

#[test]
fn expired_waiter_stays_queued_until_another_arrives() {
    let (mut locks, mut changes) = (Locks::default(), Changes::default());
    let mut try_lock = |locks: &mut Locks, client, now_ms| {
        locks.lock(FILE, &range_lock(client, 0, 9, true), true, now_ms, &mut changes)
    };
    try_lock(&mut locks, 1, 0).expect("it is free");
    let waiters = |locks: &Locks| locks.file(FILE).map_or(0, |file| file.waiters.len());
    assert!(try_lock(&mut locks, 2, 0).is_err() && try_lock(&mut locks, 2, 500_000).is_err());
    assert_eq!(waiters(&locks), 1, "the same waiter is queued once");
    assert!(try_lock(&mut locks, 3, 900_000).is_err());
    assert_eq!(waiters(&locks), 1, "a new waiter evicts the expired one");
    locks.release_client(3, &mut Changes::default());
    locks.release_client(1, &mut Changes::default());
    assert_eq!(locks, Locks::default());
}

#[test]
fn locks_conflict_under_all_keys_of_an_identity_and_leave_no_rows() {
    let (mut locks, changes) = (Locks::default(), &mut Changes::default());
    let [alias, unrelated, identity] = [2, 3, 9].map(|fsid| FileKey { fsid, ..FILE });
    let (held, wanted) = (range_lock(1, 0, 9, true), range_lock(2, 9, 20, false));
    assert!(locks.lock(FILE, &held, false, 0, changes).is_ok());
    assert_eq!(locks.conflict_in_file(alias, Some(identity), &wanted), None, "the lock has no identity yet");
    locks.identify(FILE, identity, changes);
    assert_eq!(locks.lock_file((alias, identity), &wanted, false, 0, changes), Err(LockRefused::Held(held.clone())));
    assert_eq!(locks.identity(alias), None, "a refused lock leaves nothing");
    assert!(locks.lock_file((unrelated, unrelated), &wanted, false, 0, changes).is_ok());
    assert!(locks.lock_file((alias, identity), &range_lock(2, 10, 20, true), false, 0, changes).is_ok());
    assert!(locks.lock(FILE, &range_lock(1, 20, 20, false), false, 0, changes).is_err(), "a plain command too");

    locks.unlock(FILE, &owner(1), held.range, changes);
    assert!(locks.lock_file((alias, identity), &wanted, false, 0, changes).is_ok());
    locks.release_client(2, changes);
    assert_eq!(locks, Locks::default());
}

#[test]
fn identities_match_unless_both_are_uncertain() {
    for (one, other) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut locks, changes, alias) = (Locks::default(), &mut Changes::default(), FileKey { fsid: 2, ..FILE });
        locks.lock_file((FILE, file_identity(77, one)), &range_lock(1, 0, 9, true), false, 0, changes).unwrap();
        let second = locks.lock_file((alias, file_identity(77, other)), &range_lock(2, 0, 9, true), false, 0, changes);
        assert_eq!(second.is_err(), one || other, "{one} and {other}");
    }
}
