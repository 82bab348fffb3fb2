//! Delegations while nodes fail, leave, restart and are partitioned. The holders' local operations are checked for
//! linearizability together with those of all other clients.
//!
//! `FOREBAY_SHARED_SEED` sets the seed and `FOREBAY_SHARED_SECONDS` the duration.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_meta::state::NodeId;
use forebay_node::{
    cluster::control::Topic,
    source::{
        cached::Consistency,
        delegation::{DelegationHost, DelegationRecord, DelegationRegistry as _, DelegationReturn},
    },
};
use forebay_proto::cluster::FileKey;

use crate::{
    believers::{Believes, Door, Everybody, Held, OfNode},
    cluster::{Cluster, options},
    common::random::Random,
    histories::environment,
    linear::{At, Op, fault},
};

const NODES: u64 = 4;
/// Enough files that most are still delegated when they are mutated. The cooldown after a recall outlasts the run.
const FILES: u64 = 300;
/// One file in `WRITTEN` gets write delegations, mostly to the same client.
const WRITTEN: u64 = 3;
const KEEPERS: u64 = 12;
const WRITERS: u64 = 3;
/// A valid run has more local operations than this, and more local writes.
const LOCAL_OPERATIONS: u64 = 5_000;
const LOCAL_WRITES: u64 = 500;

struct World {
    everybody: Arc<Everybody>,
    began: Instant,
    values: AtomicU64,
    stop: AtomicBool,
}

impl World {
    fn now(&self) -> At {
        self.began.elapsed().as_nanos() as u64 + 10
    }

    fn new_value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn note(&self, file: u64, (begin, end): (At, At), value: u64, is_write: bool, node: u64) {
        self.everybody.note(file, [op((begin, end), value, is_write, node)]);
    }

    /// Writes a file as a client without a delegation.
    async fn write(&self, random: &mut Random) {
        let node = NodeId(1 + random.below(NODES));
        let Some(door) = self.everybody.door(node) else { return };
        let (file, begin) = (random.below(FILES), self.now());
        let (value, key) = (self.new_value(), door.files[file as usize].cluster_key());
        let _changes = self.everybody.changes(node, key);
        self.everybody.make_way(node, &door, key, None, true).await;
        if !door.coherence.sent(&[key], None).await {
            return;
        }
        let done = door.write(file, value).await;
        self.note(file, (begin, if done.is_ok() { self.now() } else { At::MAX }), value, true, node.0);
        tokio::time::sleep(Duration::from_millis(random.below(250))).await;
    }

    /// Reads a file as a client that first tries to obtain a delegation.
    async fn read(&self, client: u64, random: &mut Random) {
        let mut file = random.below(FILES);
        if file.is_multiple_of(WRITTEN) && random.below(20) > 0 {
            file = WRITTEN * (client + KEEPERS * random.below(FILES / WRITTEN / KEEPERS));
        }
        let home = self.everybody.client(client).home;
        let door = home.and_then(|home| Some((home, self.everybody.door(home)?)));
        // A restarted node counts as a different home node.
        let is_its = |(_, door): &(NodeId, Door)| self.everybody.client(client).process == door.process;
        let Some((node, door)) = door.filter(is_its).filter(|_| random.below(3_000) > 0) else {
            return self.move_on(client, random).await;
        };
        let key = door.files[file as usize].cluster_key();
        if self.works_alone(client, file, key, random) {
            return;
        }
        let is_to_write = file.is_multiple_of(WRITTEN);
        if !is_to_write || random.below(8) == 0 {
            self.asks_for(client, (node, &door), key, is_to_write).await;
        }
        let begin = self.now();
        self.everybody.make_way(node, &door, key, Some(client), false).await;
        if !door.coherence.sent(&[key], Some(client)).await {
            return;
        }
        let Some(value) = door.read(file).await else { return };
        self.note(file, (begin, self.now()), value, false, node.0);
        if let Some(held) = self.everybody.client(client).held.get_mut(&key) {
            held.value = Some(value);
        }
        tokio::time::sleep(Duration::from_millis(random.below(5))).await;
    }

    async fn asks_for(&self, client: u64, (node, door): (NodeId, &Door), key: FileKey, is_to_write: bool) {
        self.everybody.client(client).asked.insert(key, false);
        if self.everybody.changing.lock().unwrap().contains(&(node, key)) {
            self.everybody.client(client).asked.remove(&key);
            return;
        }
        let leave = door.coherence.keep(key, client, Bytes::new(), is_to_write).await;
        let number = leave.map(|leave| leave.number);
        let is_kept = {
            let mut client = self.everybody.client(client);
            let is_wanted = client.asked.remove(&key) != Some(false);
            if let Some(number) = number.filter(|_| !is_wanted) {
                client.held.insert(key, Held::new(number, is_to_write));
            }
            number.is_some() && !is_wanted
        };
        if let Some(number) = number.filter(|_| !is_kept) {
            door.coherence.returned(DelegationReturn { file: key, client, number, is_revoked: false });
        }
    }

    /// Returns whether the client can serve the file locally under a delegation. If so, it may also write it.
    fn works_alone(&self, client: u64, file: u64, key: FileKey, random: &mut Random) -> bool {
        let (number, mut client) = (client, self.everybody.client(client));
        let Some(held) = client.held.get_mut(&key) else { return false };
        let Some(value) = held.value else { return false };
        let now = self.now();
        if held.may_be_written() && random.below(3) == 0 {
            let value = self.new_value();
            held.value = Some(value);
            held.unsent.push(op((now, now + 1), value, true, 100 + number));
            self.everybody.writes_alone.fetch_add(1, Ordering::Relaxed);
        } else if held.unsent.is_empty() {
            self.note(file, (now, now + 1), value, false, 100 + number);
        } else {
            held.unsent.push(op((now, now + 1), value, false, 100 + number));
        }
        self.everybody.reads_alone.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Moves a client whose home node has failed or drained. It uses its delegations until it reaches another node, and
    /// then keeps those that the node confirms.
    async fn move_on(&self, client: u64, random: &mut Random) {
        self.everybody.client(client).home = None;
        let until = Instant::now() + Duration::from_millis(random.below(1_500));
        let known: Vec<(u64, FileKey)> = match self.everybody.doors.read().unwrap().values().next() {
            Some(door) => (0..FILES).map(|file| (file, door.files[file as usize].cluster_key())).collect(),
            None => return,
        };
        while Instant::now() < until {
            let (file, key) = known[random.below(FILES) as usize];
            self.works_alone(client, file, key, random);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let next = NodeId(1 + random.below(NODES));
        let Some(door) = self.everybody.door(next) else { return };
        {
            let mut client = self.everybody.client(client);
            (client.home, client.process, client.is_coming) = (Some(next), door.process, true);
        }
        let claimed = door.coherence.claim(client).await;
        let mut client = self.everybody.client(client);
        client.is_coming = false;
        let listed: HashMap<FileKey, &DelegationRecord> = claimed.kept.iter().map(|kept| (kept.file, kept)).collect();
        let Believes { held, .. } = &mut *client;
        held.retain(|file, held| {
            let is_its = match listed.get(file) {
                Some(kept) => !kept.is_revoked && kept.number == held.number,
                // The client follows its node's assumption about delegations that are not listed.
                None => claimed.is_whole,
            };
            if !is_its {
                self.everybody.is_over(*file, held, false);
            }
            is_its
        });
    }
}

fn op((begin, end): (At, At), value: u64, is_write: bool, node: u64) -> Op {
    Op { begin, end, value, is_write, node, is_straight: false }
}

async fn trouble(world: &World, cluster: &mut Cluster, random: &mut Random) {
    let id = NodeId(1 + random.below(NODES));
    let pause = Duration::from_millis(300 + random.below(2_500));
    println!("{} trouble with {id:?}", world.now());
    match random.below(5) {
        0 => {
            cluster.leave(id);
            tokio::time::sleep(pause).await;
            cluster.serve(id);
        }
        1 => {
            cluster.net.cut(id, NodeId(1 + id.0 % NODES));
            tokio::time::sleep(pause).await;
            cluster.net.heal();
        }
        kind => {
            // Sometimes kill two nodes, which may be the only replicas of a delegation record. Sometimes they restart
            // before the failure is detected.
            let killed = if kind == 2 { vec![id, NodeId(1 + id.0 % NODES)] } else { vec![id] };
            for id in &killed {
                if let Some(door) = world.everybody.doors.write().unwrap().remove(id) {
                    door.is_gone.cancel();
                }
                cluster.kill(*id);
            }
            tokio::time::sleep(pause * 2).await;
            println!("{} killed {killed:?}", world.now());
            for id in &killed {
                cluster.join(*id, options(Consistency::Scratch)).await;
            }
            cluster.settled().await;
            for id in killed {
                let door = Door::of(cluster.node(id.0), FILES).await;
                world.everybody.doors.write().unwrap().insert(id, door);
            }
        }
    }
    cluster.settled().await;
    println!("{} settled", world.now());
}

struct Outcome {
    fault: Option<String>,
    writes: usize,
    reads_alone: u64,
    writes_alone: u64,
}

async fn start(nodes: u64, lies: bool) -> (Arc<Everybody>, Cluster) {
    let everybody = Everybody::new(KEEPERS, lies);
    let all = everybody.clone();
    let of_node = Arc::new(move |node| Arc::new(OfNode(node, all.clone())) as Arc<dyn DelegationHost>);
    (everybody, Cluster::start_with(nodes, options(Consistency::Scratch), of_node).await)
}

async fn run(seed: u64, length: Duration, lies: bool) -> Outcome {
    println!("seed {seed}");
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let (everybody, mut cluster) = start(NODES, lies).await;
    cluster.net.delay_us.store(2_000, Ordering::Relaxed);
    let mut first = Vec::new();
    for number in 0..FILES {
        cluster.write_file(&format!("file{number}"), b"x");
        let file = std::fs::File::options().write(true).open(cluster.home.path().join(format!("file{number}")));
        file.unwrap().set_modified(std::time::UNIX_EPOCH + Duration::from_secs(number)).unwrap();
        first.push(vec![op((0, 1), number, true, 0)]);
    }
    let mut doors = BTreeMap::new();
    for (id, member) in &cluster.members {
        doors.insert(*id, Door::of(member, FILES).await);
    }
    let keys = doors.values().next().unwrap().files.iter().map(|file| file.cluster_key());
    *everybody.numbers.write().unwrap() = keys.zip(0..).collect();
    *everybody.doors.write().unwrap() = doors;
    *everybody.histories.lock().unwrap() = first;
    let world = Arc::new(World {
        everybody,
        began: Instant::now(),
        values: AtomicU64::new(1_000),
        stop: AtomicBool::new(false),
    });
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..KEEPERS + WRITERS {
        let (world, mut random) = (world.clone(), Random(random.below(u64::MAX) | 1));
        tasks.spawn(async move {
            while !world.stop.load(Ordering::Relaxed) {
                if task < KEEPERS {
                    world.read(task, &mut random).await;
                } else {
                    world.write(&mut random).await;
                }
                tokio::task::yield_now().await;
            }
        });
    }
    // A busy machine needs longer to record enough operations.
    let has_too_few = || {
        world.everybody.reads_alone.load(Ordering::Relaxed) <= LOCAL_OPERATIONS
            || world.everybody.writes_alone.load(Ordering::Relaxed) <= LOCAL_WRITES
    };
    while world.began.elapsed() < length || (!lies && has_too_few() && world.began.elapsed() < 4 * length) {
        if !lies {
            trouble(&world, &mut cluster, &mut random).await;
        }
        tokio::time::sleep(Duration::from_millis(200 + random.below(800))).await;
    }
    world.stop.store(true, Ordering::Relaxed);
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let everybody = &world.everybody;
    for client in 0..KEEPERS {
        // Unflushed writes count as done, unless the client is in a failover and may have lost the delegation.
        let mut client = everybody.client(client);
        let has_home = client.home.is_some();
        client.held.iter_mut().for_each(|(file, held)| everybody.is_over(*file, held, has_home));
    }
    let histories = everybody.histories.lock().unwrap();
    let fault = histories.iter().enumerate().find_map(|(file, history)| {
        let fault = fault(history)?;
        if std::env::var_os("FOREBAY_SHARED_TRACE").is_some() {
            let mut history = history.clone();
            println!(
                "FILE {file} {:?}",
                everybody.numbers.read().unwrap().iter().find(|(_, number)| **number == file as u64)
            );
            history.sort_by_key(|op| op.begin);
            history.iter().for_each(|op| println!("{op:?}"));
        }
        Some(format!("{file}: {fault}"))
    });
    let writes = histories.iter().flatten().filter(|op| op.is_write && op.end < At::MAX).count();
    let [reads_alone, writes_alone] =
        [&everybody.reads_alone, &everybody.writes_alone].map(|count| count.load(Ordering::Relaxed));
    Outcome { fault, writes, reads_alone, writes_alone }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn histories_with_delegations_are_linearizable() {
    let seconds = environment("FOREBAY_SHARED_SECONDS").unwrap_or(20);
    let seed = environment("FOREBAY_SHARED_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    let outcome = run(seed, Duration::from_secs(seconds), false).await;
    let Outcome { fault, writes, reads_alone, writes_alone } = outcome;
    println!("{reads_alone} things done without asking, {writes_alone} of them writes; {writes} writes in all");
    assert_eq!(fault, None, "seed {seed}");
    assert!(
        reads_alone > LOCAL_OPERATIONS && writes_alone > LOCAL_WRITES && writes > writes_alone as usize,
        "too few local operations"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn checker_detects_client_that_uses_returned_delegation() {
    let outcome = run(7, Duration::from_secs(3), true).await;
    println!("{:?}", outcome.fault);
    assert!(outcome.fault.is_some(), "{} writes", outcome.writes);
}

/// A client keeps the data that it cached before it got a delegation, unless the file was mutated in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delegation_registration_reports_recent_mutation() {
    const FILES: u64 = 24;
    let (everybody, cluster) = start(6, false).await;
    let (home, door) = (&cluster.node(1).coherence, Door::of(cluster.node(1), 0).await);
    for client in 0..KEEPERS {
        let mut client = everybody.client(client);
        (client.home, client.process) = (Some(NodeId(1)), door.process);
    }
    everybody.doors.write().unwrap().insert(NodeId(1), door);
    (0..FILES).for_each(|file| cluster.write_file(&format!("file{file}"), b"x"));
    let other = Door::of(cluster.node(2), FILES).await;
    let keep = async |file: u64| loop {
        match home.keep(other.files[file as usize].cluster_key(), 0, Bytes::new(), false).await {
            Some(leave) => break leave.unchanged_since,
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    let mut owners = BTreeSet::new();
    for file in 0..FILES {
        let (mut seen_at, is_changed) = (Instant::now(), file.is_multiple_of(2));
        if is_changed {
            other.write(file, 7).await.unwrap();
            assert!(keep(file).await > seen_at, "file {file}");
        } else {
            // A new file owner may report a recent mutation conservatively, as may one that confuses two files. Retry.
            while keep(file).await > seen_at {
                seen_at = Instant::now();
            }
        }
        owners.insert((home.ring().unwrap().file_owner(other.files[file as usize].cluster_key()), is_changed));
    }
    assert!(owners.len() > 4, "{owners:?}");
}

/// A node is rolled back to a release that would mutate files without recalling delegations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_delegations_are_granted_while_old_release_is_in_ring() {
    const OLD: NodeId = NodeId(3);
    // Enough nodes that the old one is not a registry replica of every file.
    let (everybody, cluster) = start(5, false).await;
    let home = &cluster.node(1).coherence;
    let client = || everybody.client(0);
    let door = Door::of(cluster.node(1), 0).await;
    (client().home, client().process) = (Some(NodeId(1)), door.process);
    everybody.doors.write().unwrap().insert(NodeId(1), door);
    let files = (0..60).map(|fileid| FileKey { fsid: 1, fileid });
    cluster.leave(OLD);
    while home.ring().unwrap().contains(OLD) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for file in files.clone() {
        let number = loop {
            match home.keep(file, 0, Bytes::new(), false).await {
                Some(leave) => break leave.number,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        client().held.insert(file, Held::new(number, false));
    }
    cluster.net.forgets(OLD, Topic::Kept);
    cluster.serve(OLD);
    cluster.settled().await;
    let ring = home.ring().unwrap();
    let is_its = |file: &FileKey| ring.file_owner(*file) == OLD;
    assert!(files.clone().filter(is_its).count() > 5);
    assert_eq!(
        client().held.keys().filter(|file| is_its(file)).count(),
        0,
        "delegations are recalled before the old node owns their files"
    );
    assert!(!client().held.is_empty(), "other delegations are unaffected");
    for file in files {
        assert_eq!(home.keep(file, 0, Bytes::new(), false).await, None);
    }
}
