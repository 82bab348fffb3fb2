//! Delegations while nodes fail, leave, restart and are partitioned. The holders' local operations are checked for
//! linearizability together with those of all other clients.
//!
//! `FOREBAY_SEED` sets the seed and `FOREBAY_SHARED_SECONDS` the duration.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::Consistency;
use forebay_fixtures::{
    apply,
    linearizability::{At, Op, violation},
    virtual_time::seed,
};
use forebay_meta::state::NodeId;
use forebay_proto::cluster::FileKey;
use forebay_vfs::{
    Time,
    delegation::{DelegationHost, DelegationRecord, DelegationRegistry as _, DelegationReturn},
};

use crate::shared::{
    cluster::{Cluster, META_NODE, options},
    delegation_clients::{ClientState, Clients, Delegation, Frontend, NodeClients},
    histories::environment,
};

const NODES: u64 = 4;
/// Enough files that most are still delegated when they are mutated. The cooldown after a recall outlasts the run.
const FILES: u64 = 300;
const HOLDERS: u64 = 12;
const WRITERS: u64 = 3;
/// A valid run has more local operations than this.
const LOCAL_OPERATIONS: u64 = 5_000;

struct World {
    clients: Arc<Clients>,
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

    fn record(&self, file: u64, (begin, end): (At, At), value: u64, is_write: bool, node: u64) {
        self.clients.record(file, [op((begin, end), value, is_write, node)]);
    }

    /// Writes a file as a client without a delegation.
    async fn write(&self, random: &mut Rng) {
        let node = NodeId(1 + random.u64(..NODES));
        let Some(frontend) = self.clients.frontend(node) else { return };
        let (file, begin) = (random.u64(..FILES), self.now());
        let (value, key) = (self.new_value(), frontend.files[file as usize].cluster_key());
        let _changes = self.clients.begin_mutation(node, key);
        self.clients.recall_conflicting(node, &frontend, key).await;
        let done = frontend.write(file, value).await;
        self.record(file, (begin, if done.is_ok() { self.now() } else { At::MAX }), value, true, node.0);
        tokio::time::sleep(Duration::from_millis(random.u64(..250))).await;
    }

    /// Reads a file as a client that first tries to obtain a delegation.
    async fn read(&self, client: u64, random: &mut Rng) {
        let file = random.u64(..FILES);
        let home = self.clients.client(client).home;
        let frontend = home.and_then(|home| Some((home, self.clients.frontend(home)?)));
        // A restarted node counts as a different home node.
        let is_home = |(_, frontend): &(NodeId, Frontend)| self.clients.client(client).process == frontend.process;
        let Some((node, frontend)) = frontend.filter(is_home).filter(|_| random.u64(..3_000) > 0) else {
            return self.fail_over(client, random).await;
        };
        let key = frontend.files[file as usize].cluster_key();
        if self.serve_locally(client, file, key) {
            return;
        }
        self.request_delegation(client, (node, &frontend), key).await;
        let begin = self.now();
        let Some(value) = frontend.read(file).await else { return };
        self.record(file, (begin, self.now()), value, false, node.0);
        if let Some(held) = self.clients.client(client).held.get_mut(&key) {
            held.value = Some(value);
        }
        tokio::time::sleep(Duration::from_millis(random.u64(..5))).await;
    }

    async fn request_delegation(&self, client: u64, (node, frontend): (NodeId, &Frontend), key: FileKey) {
        self.clients.client(client).pending.insert(key, false);
        if self.clients.mutations.lock().unwrap().contains(&(node, key)) {
            self.clients.client(client).pending.remove(&key);
            return;
        }
        let grant = frontend.coherence.keep(key, client, Bytes::new()).await;
        let number = grant.map(|grant| grant.number);
        let is_granted = {
            let mut client = self.clients.client(client);
            let is_recalled = client.pending.remove(&key) != Some(false);
            if let Some(number) = number.filter(|_| !is_recalled) {
                client.held.insert(key, Delegation { number, value: None });
            }
            number.is_some() && !is_recalled
        };
        if let Some(number) = number.filter(|_| !is_granted) {
            frontend.coherence.returned(DelegationReturn { file: key, client, number, is_revoked: false });
        }
    }

    /// Returns whether the client can serve the file locally under a delegation.
    fn serve_locally(&self, client: u64, file: u64, key: FileKey) -> bool {
        let (number, mut client) = (client, self.clients.client(client));
        let Some(held) = client.held.get_mut(&key) else { return false };
        let Some(value) = held.value else { return false };
        let now = self.now();
        self.record(file, (now, now + 1), value, false, 100 + number);
        self.clients.local_reads.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Moves a client whose home node has failed or drained. It uses its delegations until it reaches another node, and
    /// then keeps those that the node confirms.
    async fn fail_over(&self, client: u64, random: &mut Rng) {
        self.clients.client(client).home = None;
        let until = Instant::now() + Duration::from_millis(random.u64(..1_500));
        let files: Vec<(u64, FileKey)> = match self.clients.frontends.read().unwrap().values().next() {
            Some(frontend) => (0..FILES).map(|file| (file, frontend.files[file as usize].cluster_key())).collect(),
            None => return,
        };
        while Instant::now() < until {
            let (file, key) = files[random.u64(..FILES) as usize];
            self.serve_locally(client, file, key);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let next = NodeId(1 + random.u64(..NODES));
        let Some(frontend) = self.clients.frontend(next) else { return };
        {
            let mut client = self.clients.client(client);
            (client.home, client.process, client.is_adopting) = (Some(next), frontend.process, true);
        }
        let claimed = frontend.coherence.claim(client).await;
        let mut client = self.clients.client(client);
        client.is_adopting = false;
        let listed: HashMap<FileKey, &DelegationRecord> =
            claimed.kept.iter().map(|record| (record.file, record)).collect();
        let ClientState { held, .. } = &mut *client;
        held.retain(|file, held| {
            match listed.get(file) {
                Some(record) => !record.is_revoked && record.number == held.number,
                // The client follows its node's assumption about delegations that are not listed.
                None => claimed.is_whole,
            }
        });
    }
}

fn op((begin, end): (At, At), value: u64, is_write: bool, node: u64) -> Op {
    Op { begin, end, value, is_write, node, is_pnfs: false }
}

async fn inject_fault(world: &World, cluster: &mut Cluster, random: &mut Rng) {
    let id = NodeId(1 + random.u64(..NODES));
    let pause = Duration::from_millis(300 + random.u64(..2_500));
    println!("{} trouble with {id:?}", world.now());
    match random.u64(..5) {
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
                if let Some(frontend) = world.clients.frontends.write().unwrap().remove(id) {
                    frontend.killed.cancel();
                }
                cluster.kill(*id);
            }
            tokio::time::sleep(pause * 2).await;
            println!("{} killed {killed:?}", world.now());
            for id in &killed {
                cluster.join(*id, options(Consistency::Scratch)).await;
            }
            cluster.wait_converged().await;
            for id in killed {
                let frontend = Frontend::new(cluster.node(id.0), FILES).await;
                world.clients.frontends.write().unwrap().insert(id, frontend);
            }
        }
    }
    cluster.wait_converged().await;
    println!("{} settled", world.now());
}

struct Outcome {
    fault: Option<String>,
    writes: usize,
    local_reads: u64,
}

async fn start(nodes: u64, ignores_recalls: bool) -> (Arc<Clients>, Cluster) {
    let clients = Clients::new(HOLDERS, ignores_recalls);
    let all = clients.clone();
    let of_node = Arc::new(move |node| Arc::new(NodeClients(node, all.clone())) as Arc<dyn DelegationHost>);
    (clients, Cluster::start_with(nodes, options(Consistency::Scratch), of_node).await)
}

async fn run(seed: u64, length: Duration, ignores_recalls: bool) -> Outcome {
    println!("seed {seed}");
    let mut random = Rng::with_seed(seed);
    let (clients, mut cluster) = start(NODES, ignores_recalls).await;
    cluster.net.delay_us.store(2_000, Ordering::Relaxed);
    let mut first = Vec::new();
    for number in 0..FILES {
        cluster.files.put(&format!("file{number}"), b"x");
        cluster.files.set_modified(&format!("file{number}"), Time { seconds: number as i64, nanoseconds: 0 });
        first.push(vec![op((0, 1), number, true, 0)]);
    }
    let mut frontends = BTreeMap::new();
    for (id, member) in &cluster.members {
        frontends.insert(*id, Frontend::new(member, FILES).await);
    }
    let keys = frontends.values().next().unwrap().files.iter().map(|file| file.cluster_key());
    *clients.numbers.write().unwrap() = keys.zip(0..).collect();
    *clients.frontends.write().unwrap() = frontends;
    *clients.histories.lock().unwrap() = first;
    let world =
        Arc::new(World { clients, began: Instant::now(), values: AtomicU64::new(1_000), stop: AtomicBool::new(false) });
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..HOLDERS + WRITERS {
        let (world, mut random) = (world.clone(), random.fork());
        tasks.spawn(async move {
            while !world.stop.load(Ordering::Relaxed) {
                if task < HOLDERS {
                    world.read(task, &mut random).await;
                } else {
                    world.write(&mut random).await;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    }
    let has_too_few = || world.clients.local_reads.load(Ordering::Relaxed) <= LOCAL_OPERATIONS;
    while world.began.elapsed() < length || (!ignores_recalls && has_too_few() && world.began.elapsed() < 12 * length) {
        if !ignores_recalls {
            inject_fault(&world, &mut cluster, &mut random).await;
        }
        tokio::time::sleep(Duration::from_millis(200 + random.u64(..800))).await;
    }
    world.stop.store(true, Ordering::Relaxed);
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let clients = &world.clients;
    let histories = clients.histories.lock().unwrap();
    let fault = histories.iter().enumerate().find_map(|(file, history)| {
        let fault = violation(history)?;
        if std::env::var_os("FOREBAY_SHARED_TRACE").is_some() {
            let mut history = history.clone();
            println!(
                "FILE {file} {:?}",
                clients.numbers.read().unwrap().iter().find(|(_, number)| **number == file as u64)
            );
            history.sort_by_key(|op| op.begin);
            history.iter().for_each(|op| println!("{op:?}"));
        }
        Some(format!("{file}: {fault}"))
    });
    let writes = histories.iter().flatten().filter(|op| op.is_write && op.end < At::MAX).count();
    let local_reads = clients.local_reads.load(Ordering::Relaxed);
    Outcome { fault, writes, local_reads }
}

#[apply(in_virtual_time)]
async fn histories_with_delegations_are_linearizable() {
    check(seed()).await;
}

/// In real time, because one thread cannot show races between threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn histories_with_delegations_on_threads_are_linearizable() {
    check(seed()).await;
}

async fn check(seed: u64) {
    let seconds = environment("FOREBAY_SHARED_SECONDS").unwrap_or(20);
    let outcome = run(seed, Duration::from_secs(seconds), false).await;
    let Outcome { fault, writes, local_reads } = outcome;
    println!("{local_reads} local reads, {writes} writes");
    assert_eq!(fault, None, "seed {seed}");
    assert!(local_reads > LOCAL_OPERATIONS && writes > 0, "too few local operations");
}

#[apply(in_virtual_time)]
async fn checker_detects_client_that_uses_returned_delegation() {
    let outcome = run(7, Duration::from_secs(3), true).await;
    println!("{:?}", outcome.fault);
    assert!(outcome.fault.is_some(), "{} writes", outcome.writes);
}

/// A client keeps the data that it cached before it got a delegation, unless the file was mutated in between.
#[apply(in_virtual_time)]
async fn delegation_registration_reports_recent_mutation() {
    const FILES: u64 = 24;
    let (clients, cluster) = start(6, false).await;
    let (home, frontend) = (&cluster.node(1).coherence, Frontend::new(cluster.node(1), 0).await);
    for client in 0..HOLDERS {
        let mut client = clients.client(client);
        (client.home, client.process) = (Some(NodeId(1)), frontend.process);
    }
    clients.frontends.write().unwrap().insert(NodeId(1), frontend);
    (0..FILES).for_each(|file| cluster.files.put(&format!("file{file}"), b"x"));
    let other = Frontend::new(cluster.node(2), FILES).await;
    let delegate = async |file: u64| loop {
        match home.keep(other.files[file as usize].cluster_key(), 0, Bytes::new()).await {
            Some(grant) => break grant.unchanged_since,
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    let mut owners = BTreeSet::new();
    for file in 0..FILES {
        let (mut seen_at, is_changed) = (Instant::now(), file.is_multiple_of(2));
        if is_changed {
            other.write(file, 7).await.unwrap();
            assert!(delegate(file).await > seen_at, "file {file}");
        } else {
            // A new file owner may report a recent mutation conservatively, as may one that confuses two files. Retry.
            while delegate(file).await > seen_at {
                tokio::time::sleep(Duration::from_millis(20)).await;
                seen_at = Instant::now();
            }
        }
        owners.insert((home.ring().unwrap().file_owner(other.files[file as usize].cluster_key()), is_changed));
    }
    assert!(owners.len() > 4, "{owners:?}");
}

/// The client would deny having it, and writers would wait for the end of the recall.
#[apply(in_virtual_time)]
async fn returned_delegation_does_not_come_back_in_a_later_migration() {
    let (_clients, cluster) = start(6, false).await;
    let node = |id| &cluster.node(id).coherence;
    for fileid in 0..20 {
        while node(1).keep(FileKey { fsid: 1, fileid }, 0, Bytes::new()).await.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert_eq!(node(2).claim(0).await.kept.len(), 20);
    let kept = node(3).claim(0).await.kept;
    for &DelegationRecord { file, client, number, .. } in &kept[..15] {
        node(3).returned(DelegationReturn { file, client, number, is_revoked: false });
    }
    assert!(!node(3).has_pending_returns(1), "another client");
    assert!(node(3).has_pending_returns(0));
    node(3).flush_returns(0).await;
    assert!(!node(3).has_pending_returns(0));
    let files = |records: &[DelegationRecord]| records.iter().map(|record| record.file).collect::<Vec<_>>();
    assert_eq!(files(&node(4).claim(0).await.kept), files(&kept[15..]));
}

/// Cuts node 3 from the metadata store, and has node 1 grant delegations meanwhile.
async fn delegate_while_a_node_is_lost() -> (Cluster, Vec<FileKey>) {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    let home = &cluster.node(1).coherence;
    cluster.net.cut(NodeId(3), META_NODE);
    while home.ring().unwrap().contains(NodeId(3)) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let files: Vec<_> = (0..12).map(|fileid| FileKey { fsid: 1, fileid }).collect();
    for file in &files {
        while home.keep(*file, 0, Bytes::new()).await.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    (cluster, files)
}

/// The holder of a delegation takes shared locks locally, which an exclusive one at another node would not see.
#[apply(in_virtual_time)]
async fn lost_node_does_not_clear_a_file_for_a_lock_by_its_outdated_records() {
    let (cluster, files) = delegate_while_a_node_is_lost().await;
    let lost = &cluster.node(3).coherence;
    let own: Vec<_> = files.into_iter().filter(|file| lost.ring().unwrap().file_owner(*file) == NodeId(3)).collect();
    assert!(!lost.clear(own[0]).await);
    cluster.net.heal();
    cluster.wait_converged().await;
    assert!(lost.clear(own[0]).await);
}

/// Mutations wait for all clients without a home node while records may be missing, and a growing fleet has many.
#[apply(in_virtual_time)]
async fn nodes_that_join_together_miss_no_delegation_records() {
    let (_clients, mut cluster) = start(1, false).await;
    // Longer than the records of a starting cluster count as incomplete.
    tokio::time::sleep(Duration::from_secs(250)).await;
    // The first new node cannot fetch its records until the second has asked it for its own.
    cluster.net.cut(NodeId(1), NodeId(2));
    for id in [2, 3] {
        cluster.join(NodeId(id), options(Consistency::Scratch)).await;
        cluster.node(id).coherence.mark_first_boot();
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    cluster.net.heal();
    cluster.wait_converged().await;
    assert!(cluster.node(3).coherence.claim(0).await.is_whole);
}

#[apply(in_virtual_time)]
async fn only_nodes_that_fail_together_may_have_lost_delegation_records() {
    let mut cluster = Cluster::start(7, options(Consistency::Scratch)).await;
    tokio::time::sleep(Duration::from_secs(250)).await;
    [2, 3, 4].map(NodeId).into_iter().for_each(|id| cluster.leave(id));
    tokio::time::sleep(Duration::from_secs(1)).await;
    [2, 3, 4].map(NodeId).into_iter().for_each(|id| cluster.shut_down(id));
    // The ring does not change again, but node 1 must see that they are gone.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(cluster.node(1).coherence.claim(0).await.is_whole);
    [5, 6, 7].map(NodeId).into_iter().for_each(|id| cluster.kill(id));
    cluster.wait_converged().await;
    assert!(!cluster.node(1).coherence.claim(0).await.is_whole);
}
