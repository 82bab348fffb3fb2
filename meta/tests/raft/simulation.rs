//! Raft groups under random faults: lost and delayed messages, partitions, crashes, restarts and membership changes.
//!
//! The seed determines the faults and the client requests, but not thread scheduling, so runs with one seed are similar
//! rather than identical. `FOREBAY_SIMULATION_SEED` and `FOREBAY_SIMULATION_SECONDS` select a seed and a duration.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;
use forebay_meta::raft::{NodeId, OpenError, ProposeError, SnapshotAfter, StateMachine, in_process::FaultModel};
use parking_lot::{Mutex, RwLock};

use crate::{
    cluster::{Cluster, block_on, wait_for},
    ledger::{Command, Ledger, Mark, Reply, append},
};

const CLIENTS: u32 = 6;
const LISTS: u64 = 3;

/// Drops and delays messages, and blocks all messages across a partition.
struct RandomFaults {
    rng: Mutex<Rng>,
    sides: RwLock<HashMap<NodeId, bool>>,
    lost_permille: AtomicU32,
    slow_permille: AtomicU32,
}

impl RandomFaults {
    fn new(seed: u64) -> Self {
        let zero = || AtomicU32::new(0);
        Self {
            rng: Mutex::new(Rng::with_seed(seed)),
            sides: RwLock::default(),
            lost_permille: zero(),
            slow_permille: zero(),
        }
    }

    fn partition(&self, sides: HashMap<NodeId, bool>) {
        *self.sides.write() = sides;
    }

    fn set_rates(&self, lost_permille: u32, slow_permille: u32) {
        self.lost_permille.store(lost_permille, Ordering::Relaxed);
        self.slow_permille.store(slow_permille, Ordering::Relaxed);
    }
}

impl FaultModel for RandomFaults {
    fn passage(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        let side = |id| self.sides.read().get(&id).copied().unwrap_or(false);
        let mut rng = self.rng.lock();
        let (lost, slow, delay) = (rng.u64(..1000) as u32, rng.u64(..1000) as u32, rng.u64(..150));
        if side(from) != side(to) || lost < self.lost_permille.load(Ordering::Relaxed) {
            return None;
        }
        let is_slow = slow < self.slow_permille.load(Ordering::Relaxed);
        Some(Duration::from_millis(if is_slow { delay } else { 0 }))
    }
}

/// The outcome that a client observed for a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done { list: u8, position: u64 },
    NotDone,
    Unknown,
}

/// Checks the final lists against the outcomes that clients observed.
fn check_history(history: &BTreeMap<Mark, Outcome>, ledger: &Ledger) -> Result<(), String> {
    let mut occurrences: BTreeMap<Mark, u32> = BTreeMap::new();
    for mark in ledger.all() {
        *occurrences.entry(mark).or_default() += 1;
        if !history.contains_key(&mark) {
            return Err(format!("{mark:?} is there and nobody asked for it"));
        }
    }
    for (mark, outcome) in history {
        let count = occurrences.get(mark).copied().unwrap_or(0);
        match outcome {
            Outcome::Done { list, position } => {
                let stored = ledger.lists.get(list).and_then(|marks| marks.get(*position as usize));
                if count != 1 || stored != Some(mark) {
                    return Err(format!("{mark:?} was acknowledged at {position} and is there {count} times"));
                }
            }
            Outcome::NotDone if count > 0 => return Err(format!("{mark:?} was said not to be done, and is there")),
            Outcome::Unknown if count > 1 => return Err(format!("{mark:?} was done {count} times")),
            Outcome::NotDone | Outcome::Unknown => {}
        }
    }
    Ok(())
}

fn client(number: u32, seed: u64, cluster: &Cluster, stop: &AtomicBool) -> BTreeMap<Mark, Outcome> {
    let mut rng = Rng::with_seed(seed ^ (u64::from(number) << 32));
    let mut history = BTreeMap::new();
    for serial in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let nodes = cluster.nodes();
        if nodes.is_empty() {
            continue;
        }
        let (_, node) = &nodes[rng.u64(..nodes.len() as u64) as usize];
        let (list, mark) = (rng.u64(..LISTS) as u8, Mark { client: number, serial });
        let outcome = match block_on(node.propose(&append(list, number, serial))) {
            Ok(Reply::Position(position)) => Outcome::Done { list, position },
            Ok(Reply::Done) => panic!("the reply is to another command"),
            Err(ProposeError::NoLeader | ProposeError::TooLarge(_)) => Outcome::NotDone,
            Err(ProposeError::Refused(_)) => Outcome::NotDone,
            Err(ProposeError::Unknown(_) | ProposeError::Reply(_)) => Outcome::Unknown,
        };
        history.insert(mark, outcome);
        if let Outcome::Done { list, position } = outcome {
            let (_, node) = &nodes[rng.u64(..nodes.len() as u64) as usize];
            let read_mark =
                |core: &Ledger| core.lists.get(&list).and_then(|marks| marks.get(position as usize).copied());
            if let Ok(seen) = block_on(node.read_linearizable(|replica| replica.read(read_mark))) {
                assert_eq!(seen, Some(mark), "a linearizable read on another node did not see what was acknowledged");
            }
            let row = Command::Put { key: serial.to_be_bytes().to_vec(), value: vec![number as u8; 50] };
            // The outcome does not matter. The final check verifies that all nodes agree on it.
            let _ = block_on(node.propose(&row));
        }
    }
    history
}

/// Injects or repairs one fault.
fn inject_fault(rng: &mut Rng, cluster: &Cluster, faults: &RandomFaults, down: &mut Vec<NodeId>, count: u64) -> String {
    let minority = (count as usize - 1) / 2;
    let random_node = rng.u64(..count) + 1;
    match rng.u64(..10) {
        0 | 1 => {
            let isolated = cluster.current_leader().unwrap_or(random_node);
            faults.partition([(isolated, true)].into());
            format!("node {isolated} alone")
        }
        2 => {
            let sides: HashMap<_, _> = (1..=count).map(|id| (id, rng.u64(..2) == 0)).collect();
            faults.partition(sides.clone());
            format!("sides {sides:?}")
        }
        3 | 4 => {
            let victim = if rng.u64(..2) == 0 { cluster.current_leader().unwrap_or(random_node) } else { random_node };
            if down.len() < minority && !down.contains(&victim) {
                cluster.kill(victim);
                down.push(victim);
            }
            format!("node {victim} killed, down are {down:?}")
        }
        5 | 6 => {
            let restarted = down.pop();
            restarted.into_iter().for_each(|id| cluster.start(id));
            format!("node {restarted:?} back")
        }
        7 => {
            let (lost, slow) = (rng.u64(..100) as u32, rng.u64(..300) as u32);
            faults.set_rates(lost, slow);
            format!("weather {lost}, {slow}")
        }
        8 if count > 3 => {
            let mut voters: BTreeSet<NodeId> = (1..=count).collect();
            for _ in 0..rng.u64(..3) {
                voters.remove(&(rng.u64(..count) + 1));
            }
            if let Some(leader) = cluster.current_leader().and_then(|id| cluster.node(id)) {
                let change = async {
                    tokio::time::timeout(Duration::from_secs(1), leader.change_voters(voters.clone(), true)).await
                };
                let _ = block_on(change);
            }
            format!("voters {voters:?}")
        }
        _ => {
            faults.partition(HashMap::new());
            faults.set_rates(0, 0);
            "fair weather".into()
        }
    }
}

/// Stops the clients even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn run(seed: u64, count: u64, seconds: u64) {
    println!("seed {seed}, {count} nodes, {seconds} s");
    let (faults, stop) = (Arc::new(RandomFaults::new(seed)), AtomicBool::new(false));
    let after = SnapshotAfter { entries: 150, bytes: 1 << 30 };
    let cluster = Cluster::new(faults.clone(), after, Duration::from_secs(2)).bootstrap(3, count);
    let mut rng = Rng::with_seed(!seed);
    let history: BTreeMap<Mark, Outcome> = thread::scope(|scope| {
        let stop_clients = StopOnDrop(&stop);
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                scope.spawn({
                    let (cluster, stop) = (&cluster, &stop);
                    move || client(number, seed, cluster, stop)
                })
            })
            .collect();
        let (end, mut down) = (Instant::now() + Duration::from_secs(seconds), Vec::new());
        while Instant::now() < end && !clients.iter().any(|client| client.is_finished()) {
            thread::sleep(Duration::from_millis(200 + rng.u64(..500)));
            let what = inject_fault(&mut rng, &cluster, &faults, &mut down, count);
            println!("seed {seed}: {what}");
        }
        faults.partition(HashMap::new());
        faults.set_rates(0, 0);
        down.into_iter().for_each(|id| cluster.start(id));
        drop(stop_clients);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    let mut history = history;
    let last = Mark { client: CLIENTS, serial: 0 };
    // A retry is a new proposal, so each attempt has its own mark.
    let mut serial = 0;
    wait_for("the group to go on", || {
        let mark = Mark { client: last.client, serial };
        serial += 1;
        let reply = block_on(cluster.node(1).unwrap().propose(&append(0, mark.client, mark.serial)));
        let outcome = match reply {
            Ok(Reply::Position(position)) => Outcome::Done { list: 0, position },
            Err(ProposeError::NoLeader) => Outcome::NotDone,
            _ => Outcome::Unknown,
        };
        history.insert(mark, outcome);
        matches!(outcome, Outcome::Done { .. }).then_some(())
    });
    cluster.wait_for_catch_up();
    compare(seed, &cluster, &history, count);
}

fn compare(seed: u64, cluster: &Cluster, history: &BTreeMap<Mark, Outcome>, count: u64) {
    let count_of = |wanted: fn(&Outcome) -> bool| history.values().filter(|outcome| wanted(outcome)).count();
    let done = count_of(|outcome| matches!(outcome, Outcome::Done { .. }));
    let unknown = count_of(|outcome| *outcome == Outcome::Unknown);
    println!("seed {seed}: {done} acknowledged, {unknown} unknown, of {}", history.len());
    assert!(done > 30, "seed {seed}: too few operations completed");
    let dump = |replica: &forebay_meta::raft::Replica<Ledger>| {
        let mut rows = Vec::new();
        replica.rows(0, u8::MAX, |table, key, value| rows.push((table, key.to_vec(), value.to_vec()))).unwrap();
        (replica.read(Clone::clone), rows)
    };
    let nodes = cluster.nodes();
    assert_eq!(nodes.len() as u64, count);
    let first = dump(nodes[0].1.replica());
    if let Err(violation) = check_history(history, &first.0) {
        panic!("seed {seed}: {violation}");
    }
    for (id, node) in &nodes[1..] {
        assert!(dump(node.replica()) == first, "seed {seed}: the state of node {id} differs from node 1");
    }
    drop(nodes);
    for id in 1..=count {
        cluster.stop(id);
        // A call from a node that is still running may hold the database open.
        let state = wait_for("the directory to be free", || {
            match StateMachine::<Ledger>::open(&cluster.path(id), SnapshotAfter::default()) {
                Ok(state) => Some(state),
                Err(OpenError::InUse(_)) => None,
                Err(error) => panic!("seed {seed}: node {id}: {error}"),
            }
        });
        assert!(dump(&state.replica()) == first, "seed {seed}: the state of node {id} differs after a restart");
    }
}

fn seconds() -> u64 {
    std::env::var("FOREBAY_SIMULATION_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(7)
}

fn seed(default: u64) -> u64 {
    std::env::var("FOREBAY_SIMULATION_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn three_nodes_under_faults() {
    run(seed(1), 3, seconds());
}

#[test]
fn five_nodes_under_faults() {
    run(seed(2), 5, seconds());
}

/// The checker detects deliberately injected violations.
#[test]
fn injected_violations_are_detected() {
    let (a, b, c) = (Mark { client: 0, serial: 0 }, Mark { client: 0, serial: 1 }, Mark { client: 0, serial: 2 });
    let done = |position| Outcome::Done { list: 0, position };
    let history = BTreeMap::from([(a, done(0)), (b, Outcome::Unknown), (c, Outcome::NotDone)]);
    let ledger = |marks: &[Mark]| Ledger { lists: [(0, marks.to_vec())].into() };
    check_history(&history, &ledger(&[a])).unwrap();
    check_history(&history, &ledger(&[a, b])).unwrap();
    let unrequested = Mark { client: 9, serial: 9 };
    for (what, marks) in [
        ("lost", vec![]),
        ("twice", vec![a, a]),
        ("elsewhere", vec![b, a]),
        ("unknown and twice", vec![a, b, b]),
        ("done though not done", vec![a, c]),
        ("from nowhere", vec![a, unrequested]),
    ] {
        check_history(&history, &ledger(&marks)).expect_err(what);
    }
}
