//! Tests of the table of opens and locks.

use super::*;
use crate::state::locks::Range;

const FILE: StateKey = StateKey(7);

fn request(client: u64, owner: &'static str, access: u32, deny: u32) -> OpenRequest {
    let owner = Bytes::from_static(owner.as_bytes());
    OpenRequest { client: ClientId(client), owner, access, deny, uid: 1, fsid: 1 }
}

fn table() -> FileTable {
    FileTable::new(7, 1)
}

fn lock_owner(client: u64, owner: &'static str) -> LockOwner {
    LockOwner { client: ClientId(client), owner: Bytes::from_static(owner.as_bytes()) }
}

#[test]
fn share_reservations_conflict_only_with_other_open_owners() {
    for (first, second, is_compatible) in [
        ((1, 0), (1, 0), true),
        ((1, 1), (2, 0), true),
        ((1, 1), (1, 0), false),
        ((1, 2), (2, 0), false),
        ((2, 0), (1, 2), false),
        ((2, 0), (1, 1), true),
        ((3, 3), (1, 0), false),
    ] {
        let mut table = table();
        table.open(FILE, request(1, "a", first.0, first.1)).unwrap();
        let other_owner = table.open(FILE, request(1, "b", second.0, second.1)).is_ok();
        assert_eq!(other_owner, is_compatible, "{first:?} {second:?}");
    }
    let mut table = table();
    table.open(FILE, request(1, "a", 1, 3)).unwrap();
    assert!(table.open(FILE, request(1, "a", 3, 0)).is_ok(), "an owner's own deny mode does not conflict");
}

#[test]
fn an_open_upgrades_downgrades_and_closes() {
    let mut table = table();
    let read = table.open(FILE, request(1, "a", 1, 0)).unwrap();
    let both = table.open(FILE, request(1, "a", 2, 2)).unwrap();
    assert_eq!((read.other, read.seqid, both.seqid), (both.other, 1, 2));
    let client = ClientId(1);
    assert_eq!(table.granted(FILE, client, &read), Err(Status::OldStateid));
    assert_eq!(table.granted(FILE, client, &Stateid { seqid: 9, ..both }), Err(Status::BadStateid));
    assert_eq!(table.granted(FILE, ClientId(2), &both), Err(Status::BadStateid), "another client's stateid");
    assert_eq!(table.granted(StateKey(71), client, &both), Err(Status::BadStateid), "another file's stateid");
    assert_eq!(table.granted(FILE, client, &both).unwrap().access, 3);
    assert_eq!(table.downgrade(FILE, client, &both, 1, 2), Err(Status::Inval), "no open had deny alone");
    let down = table.downgrade(FILE, client, &both, 1, 0).unwrap();
    assert_eq!(table.granted(FILE, client, &down).unwrap().access, 1);
    assert_eq!(table.downgrade(FILE, client, &down, 2, 2), Err(Status::Inval), "downgraded access cannot be regained");
    assert_eq!(table.free(client, &down), Err(Status::LocksHeld));
    table.close(FILE, client, &Stateid { seqid: 0, ..down }).unwrap();
    assert_eq!(table.close(FILE, client, &down).err(), Some(Status::BadStateid));
    assert!(table.files.is_empty() && table.stateids.is_empty(), "nothing is left behind");
}

#[test]
fn locks_need_a_matching_open_and_are_released_on_close() {
    let mut table = table();
    let all = Range { first: 0, last: u64::MAX };
    let read = table.open(FILE, request(1, "a", 1, 0)).unwrap();
    let write = table.open(FILE, request(2, "b", 3, 0)).unwrap();
    let refused = table.lock_new(FILE, &read, lock_owner(1, "p"), all, true);
    assert!(matches!(refused, Err(Conflict::Status(Status::OpenMode))));
    let first = table.lock_new(FILE, &read, lock_owner(1, "p"), all, false).unwrap();
    match table.lock_new(FILE, &write, lock_owner(2, "q"), all, true) {
        Err(Conflict::Held(ClientId(1), Denied::Lock(held))) => assert!(!held.write),
        other => panic!("{other:?}"),
    }
    assert!(table.test_lock(FILE, &lock_owner(2, "q"), all, true).is_some());
    assert_eq!(table.free(ClientId(1), &first), Err(Status::LocksHeld));
    let half = Range { first: 0, last: 9 };
    let unlocked = table.unlock(FILE, ClientId(1), &first, half).unwrap();
    assert_eq!((unlocked.other, unlocked.seqid), (first.other, 2));
    assert!(table.lock_new(FILE, &write, lock_owner(2, "q"), half, true).is_ok());
    table.close(FILE, ClientId(1), &read).unwrap();
    assert_eq!(
        table.granted(FILE, ClientId(1), &unlocked),
        Err(Status::BadStateid),
        "locks are released with the open"
    );
    let more = table.lock_new(FILE, &write, lock_owner(2, "q"), all, true).unwrap();
    assert_eq!(more.seqid, 2, "one stateid per owner and open");
    table.release_client(ClientId(2));
    assert!(table.files.is_empty() && table.stateids.is_empty(), "nothing is left behind");
}

#[test]
fn stateids_survive_failover() {
    let mut before = table();
    let opened = before.open(FILE, request(1, "a", 3, 0)).unwrap();
    let locked = before.lock_new(FILE, &opened, lock_owner(1, "p"), Range { first: 0, last: 9 }, true).unwrap();
    let (client, names) = (ClientId(1), || vec![Bytes::from_static(b"q"), Bytes::from_static(b"p")]);
    for (order, epoch) in [([opened, locked], 2), ([locked, opened], 2), ([locked, opened], 1)] {
        // The epoch is the same if the client came back to its former home node.
        let mut after = FileTable::new(7, epoch);
        assert!(after.is_unseen(&opened) && after.granted(FILE, client, &opened).is_err());
        for stateid in order {
            // READ and WRITE send a seqid of 0.
            after.adopt_stateid((FILE, 1), client, &Stateid { seqid: 0, ..stateid }, names);
            after.adopt_stateid((FILE, 1), client, &stateid, names);
            let granted = after.granted(FILE, client, &stateid).unwrap();
            assert_eq!((granted.access, granted.uid), (3, NO_UID), "permissions are checked again");
            assert_eq!(after.granted(FILE, ClientId(2), &stateid), Err(Status::BadStateid), "another client's stateid");
        }
        assert_eq!(*after.lock_owner(FILE, client, &locked, Some(true)).unwrap(), lock_owner(1, "p"));
        let unlocked = after.unlock(FILE, client, &locked, Range { first: 0, last: 9 }).unwrap();
        assert_eq!((unlocked.other, unlocked.seqid), (locked.other, locked.seqid + 1));
        assert!(after.is_last_open(FILE, client, &opened));
        drop(after.close(FILE, client, &opened).unwrap());
        assert!(after.files.is_empty() && after.stateids.is_empty(), "nothing is left behind");
    }
}

#[test]
fn releasing_a_file_system_drops_its_opens_and_locks() {
    let files = StateTable::new(1);
    let (retained, released) = (StateKey(1), StateKey(1 + SHARDS as u128));
    let all = Range { first: 0, last: 9 };
    let retained_open = files.of(retained).open(retained, request(1, "a", 3, 0)).unwrap();
    let opened = files.of(released).open(released, OpenRequest { fsid: 2, ..request(1, "a", 3, 2) }).unwrap();
    let locked = files.of(released).lock_new(released, &opened, lock_owner(1, "p"), all, true).unwrap();
    let fsids = HashSet::from([2, 3]);
    assert_eq!(files.opens_on(&fsids), 1);
    let freed = files.release_file_systems(&fsids);
    assert_eq!(freed.len(), 1);
    assert_eq!((freed[0].file, freed[0].opens), (released, 1));
    assert_eq!(freed[0].denials, [(ClientId(1), Bytes::from_static(b"a"))]);
    assert_eq!(*freed[0].owners[0], lock_owner(1, "p"));
    for stateid in [opened, locked] {
        let table = files.of_stateid(&stateid).unwrap();
        assert_eq!(table.test(ClientId(1), &stateid), Err(Status::BadStateid));
    }
    assert_eq!(files.of(retained).test(ClientId(1), &retained_open), Ok(()));
    assert_eq!((files.counts(), files.opens_on(&fsids)), ((1, 0), 0));
}

#[test]
fn in_doubt_locks_are_released_with_the_open() {
    let mut table = FileTable::new(0, 1);
    let all = Range { first: 0, last: 9 };
    let own = table.open(FILE, request(1, "a", 3, 0)).unwrap();
    table.open(FILE, request(2, "b", 3, 0)).unwrap();
    for (client, name) in [(1, "p"), (1, "p"), (1, "q"), (2, "r")] {
        table.mark_in_doubt(FILE, &Arc::new(lock_owner(client, name)));
    }
    // This in-doubt lock-owner does get its lock.
    table.lock_new(FILE, &own, lock_owner(1, "q"), all, true).unwrap();
    let other = table.open(FILE, request(1, "c", 3, 0)).unwrap();
    let (_, _, lockers) = table.of_open(FILE, ClientId(1), &other).unwrap();
    assert_eq!(lockers, [Arc::new(lock_owner(1, "p"))], "a lock-owner with another open is unaffected");
    drop(table.close(FILE, ClientId(1), &other).unwrap());
    let (_, _, lockers) = table.of_open(FILE, ClientId(1), &own).unwrap();
    assert_eq!(lockers, [Arc::new(lock_owner(1, "q"))]);
    table.release_client(ClientId(2));
    assert!(table.files[&FILE].in_doubt.is_empty());
}

#[test]
fn index_by_client_follows_every_way_in_which_opens_begin_and_end() {
    let seed = forebay_fixtures::virtual_time::seed();
    println!("seed {seed}");
    let (mut random, mut table, mut former_home) = (fastrand::Rng::with_seed(seed), table(), FileTable::new(7, 9));
    for _ in 0..5_000 {
        let (client, fsid) = (ClientId(random.u64(..3)), random.u32(..3));
        let file = StateKey(fsid.into());
        match random.u8(..10) {
            0..2 => {
                let request = request(client.0, if random.bool() { "a" } else { "b" }, 1, random.u32(..2));
                drop(table.open(file, OpenRequest { fsid, ..request }));
            }
            2 => {
                let other = if random.bool() { former_home.new_other() } else { former_home.new_lock_other(b"p") };
                table.adopt_stateid((file, fsid), client, &Stateid { seqid: 1, other }, Vec::new);
            }
            3 => {
                table.release_client(client);
                assert!(!table.has_state(client));
            }
            4 => drop(table.release_file_systems(&HashSet::from_iter([fsid]))),
            _ => {
                if let Some(other) = random.choice(table.opens_of(file, client)).map(|open| open.other) {
                    table.close(file, client, &Stateid { seqid: 0, other }).unwrap();
                }
            }
        }
        for client in (0..3).map(ClientId) {
            let first = (0..3).map(StateKey).find(|file| table.is_open_by(*file, client));
            assert_eq!(table.by_client.first(client), first);
        }
    }
}
