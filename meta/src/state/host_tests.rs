//! The rules for calls of a host that reach the log late, twice or through different nodes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const NOBODY: [u64; 0] = [];
const FILE: FileKey = FileKey { fsid: 1, fileid: 2 };

fn range(id: u64, first: u64, exclusive: bool) -> ByteRangeLock {
    let owner = StateOwner { clientid: id, name: b"p".as_slice().into() };
    ByteRangeLock { range: Range { first, last: 9 }, exclusive, owner }
}

fn call(host: u8, digest: u64) -> HostCall {
    HostCall::new(([10, 0, 0, host].into(), b"h".as_slice().into()), digest, true)
}

fn request(call: HostCall, lock: ByteRangeLock, is_reclaim: bool, nsm_state: u32) -> HostChange {
    let via = (NodeId(1), [10, 0, 1, 1].into());
    HostChange::Lock { call, file: (FILE, FILE), lock, waits: true, is_reclaim, nsm_state, via }
}

fn lock(host: u8, digest: u64) -> HostChange {
    request(call(host, digest), range(0, 0, true), false, 3)
}

fn unlock(host: u8, digest: u64) -> HostChange {
    HostChange::Unlock { call: call(host, digest), file: FILE, lock: range(0, 0, false) }
}

/// The hosts that hold locks after these changes. Hosts get their IDs in the order of their first LOCK.
fn holders(changes: &[HostChange]) -> Vec<u64> {
    let mut state = State::default();
    for change in changes {
        state.apply(&Command::ChangeHost(change.clone()), &mut Changes::default());
    }
    state.locks.ranges().map(|(_, lock)| lock.owner.clientid).collect()
}

#[test]
fn refused_reclaims_leave_bounded_state() {
    let mut state = State::default();
    for n in 0..17_000_u64 {
        let name = if n < 4100 { n.to_be_bytes() } else { [0; 8] };
        let call = HostCall::new(([10, 0, 0, 1].into(), name.as_slice().into()), n, false);
        let (file, lock, via) = (FileKey { fsid: 1, fileid: n }, range(0, 0, true), (NodeId(1), [10, 0, 1, 1].into()));
        let change =
            HostChange::Lock { call, file: (file, file), lock, waits: false, is_reclaim: true, nsm_state: 3, via };
        assert!(matches!(state.apply(&Command::ChangeHost(change), &mut Changes::default()), Reply::Refused(_)));
    }
    assert_eq!((state.hosts().iter().count(), state.hosts().revoked.len()), (4096, 16_384));
}

#[test]
fn late_copy_of_a_call_has_no_effect() {
    assert_eq!(holders(&[lock(1, 1), unlock(1, 2), lock(1, 1)]), NOBODY, "a granted LOCK");
    assert_eq!(holders(&[lock(1, 1), lock(2, 1), unlock(1, 2), lock(2, 1)]), NOBODY, "a denied LOCK");
    assert_eq!(holders(&[lock(1, 1), unlock(1, 2), lock(1, 3), unlock(1, 2)]), [1], "an UNLOCK");
}

#[test]
fn waiting_node_acquires_only_a_lock_that_is_still_wanted() {
    let retry = HostChange::Retry { file: (FILE, FILE), lock: range(2, 0, true) };
    let cancel = HostChange::Cancel { call: call(2, 7), file: FILE, lock: range(0, 0, true) };
    let after = |more: &[HostChange]| {
        holders(&[&[lock(1, 1), lock(2, 1), unlock(1, 2)], more, std::slice::from_ref(&retry)].concat())
    };
    assert_eq!(after(&[]), [2]);
    assert_eq!(after(&[cancel]), NOBODY);
    assert_eq!(after(&[lock(2, 2), unlock(2, 3)]), NOBODY, "another node has granted it meanwhile");
}

#[test]
fn revocation_yields_to_a_later_sighting() {
    let mut state = State::default();
    let mut apply = |command| state.apply(&command, &mut Changes::default());
    apply(Command::ChangeHost(lock(1, 1)));
    apply(Command::Tick { now_ms: 70_000 });
    apply(Command::ChangeHost(HostChange::Sighted(vec![(1, 0, Sighting::Active)])));
    apply(Command::ChangeHost(HostChange::Sighted(vec![(1, 0, Sighting::Replaced)])));
    assert_eq!(apply(Command::ChangeHost(HostChange::Revoke { id: 1, seen_ms: Some(0) })), Reply::Absent);
    assert!(state.locks.has_client(1));
}

/// A store at a cluster version, whose hosts each have one process.
struct Hosted(State, u64);

impl Hosted {
    fn at(version: u32) -> Self {
        let mut hosted = Self(State::default(), 0);
        hosted.apply(Command::Finalize { version, checked: Vec::new() });
        hosted
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.0.apply(&command, &mut Changes::default())
    }

    fn call(&mut self, host: u8) -> HostCall {
        self.1 += 1;
        call(host, self.1)
    }

    /// A blocking request for one byte of a file.
    fn ask(&mut self, host: u8, (fileid, byte): (u64, u64), exclusive: bool) -> Reply {
        let lock = ByteRangeLock { range: Range { first: byte, last: byte }, ..range(0, 0, exclusive) };
        let (call, file, via) = (self.call(host), FileKey { fileid, ..FILE }, (NodeId(1), [10, 0, 1, 1].into()));
        let change =
            HostChange::Lock { call, file: (file, file), lock, waits: true, is_reclaim: false, nsm_state: 3, via };
        self.apply(Command::ChangeHost(change))
    }

    fn gets(&mut self, host: u8, exclusive: bool) -> bool {
        self.ask(host, (FILE.fileid, 0), exclusive) == Reply::Done
    }

    fn unlock(&mut self, host: u8) {
        let call = self.call(host);
        self.apply(Command::ChangeHost(HostChange::Unlock { call, file: FILE, lock: range(0, 0, false) }));
    }
}

#[test]
fn blocked_waiter_has_no_priority_once_finalised() {
    for (version, is_granted) in [(3, false), (4, true)] {
        let mut store = Hosted::at(version);
        assert_eq!([store.gets(1, false), store.gets(2, true), store.gets(3, false)], [true, false, is_granted]);
    }
    let mut store = Hosted::at(4);
    assert_eq!([store.gets(1, true), store.gets(2, false), store.gets(3, true)], [true, false, false]);
    store.unlock(1);
    assert!(store.gets(4, false), "the exclusive waiter is blocked by the reservation of the shared one");
}

#[test]
fn free_lock_is_reserved_for_absent_waiters_only_briefly_and_they_keep_their_places() {
    let mut store = Hosted::at(4);
    assert_eq!([1, 2, 3].map(|host| store.gets(host, true)), [true, false, false]);
    store.apply(Command::Tick { now_ms: 20_000 });
    store.unlock(1);
    for (now_ms, is_granted) in [(20_000, false), (23_999, false), (24_000, true)] {
        store.apply(Command::Tick { now_ms });
        assert_eq!(store.gets(4, true), is_granted, "at {now_ms}");
    }
    store.apply(Command::Tick { now_ms: 33_000 });
    assert_eq!([1, 3, 2].map(|host| store.gets(host, true)), [false; 3]);
    store.unlock(4);
    assert_eq!([1, 3, 2].map(|host| store.gets(host, true)), [false, false, true]);
}

#[test]
fn request_that_closes_a_cycle_is_refused_once_finalised() {
    for (version, length, across_files) in [(3, 2, false), (4, 2, false), (4, 2, true), (4, 10, true)] {
        let mut store = Hosted::at(version);
        let record = |host: u8| if across_files { (u64::from(host) * 2, 0) } else { (0, u64::from(host)) };
        (1..=length).for_each(|host| assert_eq!(store.ask(host, record(host), true), Reply::Done));
        for host in 1..length {
            assert!(matches!(store.ask(host, record(host + 1), true), Reply::NotGranted(_)));
        }
        assert!(matches!(store.ask(99, record(1), true), Reply::NotGranted(_)), "a chain is no cycle");
        assert_eq!(store.ask(length, record(1), true) == Reply::Refused(DEADLOCK.into()), version == 4);
    }
}

#[test]
fn new_state_number_or_port_ends_no_lock_once_finalised() {
    let renumbered = request(call(1, 9), range(0, 9, true), false, 5);
    for change in [renumbered, HostChange::Sighted(vec![(1, 0, Sighting::Replaced)])] {
        for version in [3, 4] {
            let mut store = Hosted::at(version);
            assert!(store.gets(1, true));
            store.apply(Command::ChangeHost(change.clone()));
            assert_eq!(store.gets(2, true), version == 3, "{change:?}");
            store.apply(Command::ChangeHost(HostChange::Notify { id: 1, nsm_state: 5 }));
            assert!(store.gets(2, true), "a late announcement of the reboot");
        }
    }
}

fn any_command() -> impl Strategy<Value = Command> {
    let (id, seen) = (|| 1..4_u64, || (0..4_u64).prop_map(|it| it * 1_000));
    let calls = || (1..4_u8, 0..100_u64).prop_map(|(host, digest)| call(host, digest));
    let ranges = || (id(), 0..9_u64, any::<bool>()).prop_map(|(id, first, exclusive)| range(id, first, exclusive));
    let sightings = prop::sample::select(vec![Sighting::Answered(1), Sighting::Active, Sighting::Replaced]);
    let change = prop_oneof![
        4 => (calls(), ranges(), prop::bool::weighted(0.1), prop::sample::select(vec![0, 3, 3, 3, 5]))
            .prop_map(|(call, lock, is_reclaim, nsm_state)| request(call, lock, is_reclaim, nsm_state)),
        1 => ranges().prop_map(|lock| HostChange::Retry { file: (FILE, FILE), lock }),
        1 => (calls(), ranges()).prop_map(|(call, lock)| HostChange::Cancel { call, file: FILE, lock }),
        2 => (calls(), ranges()).prop_map(|(call, lock)| HostChange::Unlock { call, file: FILE, lock }),
        1 => (id(), 3..6_u32).prop_map(|(id, nsm_state)| HostChange::Notify { id, nsm_state }),
        1 => (id(), seen(), sightings).prop_map(|sighted| HostChange::Sighted(vec![sighted])),
        1 => (id(), prop::option::of(seen())).prop_map(|(id, seen_ms)| HostChange::Revoke { id, seen_ms }),
        1 => (id(), seen()).prop_map(|(id, seen_ms)| HostChange::Forget { id, seen_ms }),
    ];
    prop_oneof![
        20 => change.prop_map(Command::ChangeHost),
        1 => seen().prop_map(|now_ms| Command::Tick { now_ms }),
        1 => Just(Command::Finalize { version: LATEST_VERSION, checked: Vec::new() }),
    ]
}

proptest! {
    #[test]
    fn rows_match_the_hosts_and_locks_never_conflict(commands in prop::collection::vec(any_command(), 0..80)) {
        let (mut state, mut disk) = (State::default(), BTreeMap::new());
        for command in &commands {
            let mut changes = Changes::default();
            state.apply(command, &mut changes);
            for Change { table, key, value } in changes.take() {
                match value {
                    Some(value) => disk.insert((table as u8, key), value),
                    None => disk.remove(&(table as u8, key)),
                };
            }
            prop_assert!(state.locks.ranges().all(|(file, lock)| state.locks.conflict(file, &lock).is_none()));
            prop_assert!((1..5).all(|id| !state.has_host_state(id) || state.hosts().host(id).is_some()));
        }
        let mut loaded = State::default();
        disk.iter().for_each(|((table, key), value)| loaded.load(*table, key, value).unwrap());
        prop_assert_eq!(&loaded, &state);
        prop_assert_eq!(state.rows().len(), disk.len());
    }
}

#[test]
fn lock_that_is_not_reclaimed_after_a_restore_is_revoked() {
    let mut old = Hosted::at(4);
    old.apply(Command::Initialise(Identity { cluster: "c".into(), handle_key: [1; 16] }));
    assert!(old.gets(1, false));
    old.apply(Command::Finalize { version: LATEST_VERSION, checked: Vec::new() });
    assert!((2..=4).all(|host| old.gets(host, false)));
    old.unlock(4);
    let (mut restore, mut new) = (Restore::new(RestoreMode::Alone), Hosted(State::default(), old.1));
    let mut rows = old.0.rows();
    rows.retain(|row| is_backed_up(row.table as u8, &row.key, &[]));
    rows.sort_by_key(|row| (row.table, row.key.clone()));
    for row in rows.iter().flat_map(|row| restore.row(row.table as u8, &row.key, row.value.as_ref().unwrap()).unwrap())
    {
        new.0.load(row.table as u8, &row.key, &row.value.unwrap()).unwrap();
    }
    let revoked = |hosted: &Hosted| [1, 2, 3, 4].map(|id| hosted.0.hosts().is_revoked(id, FILE));
    assert!(new.gets(3, false));
    assert_eq!(revoked(&new), [false; 4]);
    new.apply(Command::ChangeHost(HostChange::EndReclaims));
    assert_eq!(revoked(&new), [true, true, false, false]);
    assert!(new.gets(2, false));
    assert_eq!(revoked(&new), [true, false, false, false]);
}
