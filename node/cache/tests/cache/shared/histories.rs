//! Checks the histories of many clients for linearizability while nodes join, leave, fail and are partitioned.
//!
//! `FOREBAY_SEED` sets the seed and `FOREBAY_SHARED_SECONDS` the duration. Each run prints its seed.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::{CachedFile, CachedSource, Consistency};
use forebay_fixtures::{
    apply,
    linearizability::{At, Op, violation},
    superuser,
    virtual_time::{pace, seed},
};
use forebay_meta::state::NodeId;
use forebay_vfs::{SetAttributes, SetTime, SourceError, Time};

use crate::shared::{
    cluster::{Cluster, options},
    pnfs::{NfsServers, PnfsClient},
};

const FILES: u64 = 20;
/// The number of files that are mutated continuously. The others stay unchanged for seconds, so that their versions
/// become stable.
const BUSY_FILES: u64 = 8;
/// A file that is not busy receives one in `IDLE_MUTATION_ONE_IN` of the mutations drawn for it.
const IDLE_MUTATION_ONE_IN: u64 = 25;
const CLIENTS: u64 = 24;
/// Every second file has its value at this offset, which makes it large enough for pNFS layouts.
const LARGE_OFFSET: u64 = 4 << 20;
/// One client in `PNFS_ONE_IN` reads through pNFS where possible.
const PNFS_ONE_IN: u64 = 4;
/// The number of names that are removed in sequence.
const NAMES: u64 = 500;
/// The minimum number of operations in one run.
const OPERATIONS: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Register {
    /// The bytes of a file.
    Data(u64),
    /// The modification time that SETATTR gave a file.
    Attributes(u64),
    /// The file that a name resolves to.
    Name(u64),
    /// Whether a name is there (0) or was removed (1).
    Removed(u64),
}

type Histories = Arc<Mutex<HashMap<Register, Vec<Op>>>>;

struct Client {
    node: NodeId,
    cached: Arc<CachedSource>,
    root: Arc<CachedFile>,
    /// The files that the client has looked up, as pairs for the data and attribute registers.
    files: Vec<(Arc<CachedFile>, Arc<CachedFile>)>,
    began: Instant,
    values: Arc<AtomicU64>,
    removed: Arc<AtomicU64>,
    histories: Histories,
    random: Rng,
    /// Whether the client only reads, and so never waits for a mutation.
    only_reads: bool,
    /// The pNFS client for large files, if this client uses one.
    pnfs: Option<PnfsClient>,
}

/// The offset of a file's value.
fn value_offset(number: u64) -> u64 {
    if number.is_multiple_of(2) { 0 } else { LARGE_OFFSET }
}

impl Client {
    fn now(&self) -> At {
        self.began.elapsed().as_nanos() as u64 + 10
    }

    fn record(&self, register: Register, begin: At, value: u64, is_write: bool, is_known: bool) {
        let end = if is_known { self.now() } else { At::MAX };
        self.histories.lock().unwrap().entry(register).or_default().push(Op {
            begin,
            end,
            value,
            is_write,
            node: self.node.0,
            is_pnfs: false,
        });
    }

    async fn step(&mut self) {
        let number = self.random.u64(..FILES);
        let first = if self.only_reads { 8 } else { 0 };
        let chance = first + self.random.u64(..100 - first);
        if chance < 7 && number >= BUSY_FILES && self.random.u64(..IDLE_MUTATION_ONE_IN) > 0 {
            return;
        }
        match chance {
            0..3 => self.write(number).await,
            3..6 => self.set(number).await,
            6 => self.rename(number).await,
            7 => self.remove().await,
            8..20 => self.look_up_removed().await,
            20..40 => self.read(number).await,
            40..70 => self.get(number).await,
            _ => self.look_up(number).await,
        }
    }

    async fn write(&mut self, number: u64) {
        let (value, begin) = (self.values.fetch_add(1, Ordering::Relaxed), self.now());
        let bytes = Bytes::copy_from_slice(&value.to_be_bytes());
        let written =
            self.cached.write(&superuser(), &self.files[number as usize].0, value_offset(number), bytes, true).await;
        // A write that failed for lack of a file owner was not executed. After any other error the outcome is unknown.
        match written {
            Err(SourceError::Unavailable) => self.record(Register::Data(number), begin, value, true, false),
            done => self.record(Register::Data(number), begin, value, true, done.map(drop).is_ok()),
        }
    }

    async fn read(&mut self, number: u64) {
        let (begin, offset) = (self.now(), value_offset(number));
        if let Some(pnfs) = self.pnfs.as_mut().filter(|_| offset == LARGE_OFFSET) {
            let Some(bytes) = pnfs.read(&format!("data{number}"), offset).await else { return };
            let (end, value) = (self.now(), u64::from_be_bytes(bytes[..].try_into().unwrap()));
            let op = Op { begin, end, value, is_write: false, node: self.node.0, is_pnfs: true };
            self.histories.lock().unwrap().entry(Register::Data(number)).or_default().push(op);
            return;
        }
        let file = &self.files[number as usize].0;
        let read = match self.cached.read_now(file, offset, 8) {
            Some(read) => Ok(read),
            None => self.cached.read(&superuser(), file, offset, 8).await,
        };
        if let Ok((bytes, _)) = read {
            let value = u64::from_be_bytes(bytes[..].try_into().unwrap());
            self.record(Register::Data(number), begin, value, false, true);
        }
    }

    async fn set(&mut self, number: u64) {
        let (value, begin) = (self.values.fetch_add(1, Ordering::Relaxed), self.now());
        let modified = Some(SetTime::To(Time { seconds: value as i64, nanoseconds: 0 }));
        let set = SetAttributes { modified, ..SetAttributes::default() };
        let done = self.cached.set_attributes(&superuser(), &self.files[number as usize].1, &set).await;
        self.record(Register::Attributes(number), begin, value, true, done.is_ok());
    }

    async fn get(&mut self, number: u64) {
        let begin = self.now();
        let file = &self.files[number as usize].1;
        let attrs = match self.cached.attributes_now(file) {
            Some(attrs) => Ok(attrs),
            None => self.cached.attributes(&superuser(), file).await,
        };
        if let Ok(attrs) = attrs {
            self.record(Register::Attributes(number), begin, attrs.modified.seconds as u64, false, true);
        }
    }

    /// Renames a new file onto the name. The file's mtime holds the register's value.
    async fn rename(&mut self, number: u64) {
        let by = superuser();
        let value = self.values.fetch_add(1, Ordering::Relaxed);
        let fresh = format!("fresh{value}");
        let modified = Some(SetTime::To(Time { seconds: value as i64, nanoseconds: 0 }));
        let set = SetAttributes { modified, mode: Some(0o600), ..SetAttributes::default() };
        let made = self.cached.create(&by, &self.root, fresh.as_bytes(), true, &set).await;
        if made.is_err() {
            return;
        }
        let begin = self.now();
        let name = format!("name{number}");
        let (old, new) = ((&self.root, fresh.as_bytes()), (&self.root, name.as_bytes()));
        let done = crate::rename(&self.cached, &by, old, new).await;
        self.record(Register::Name(number), begin, value, true, done.is_ok());
    }

    async fn remove(&mut self) {
        let number = self.removed.fetch_add(1, Ordering::Relaxed);
        if number >= NAMES {
            return;
        }
        let (begin, name) = (self.now(), format!("gone{number}"));
        let done = self.cached.remove(&superuser(), &self.root, name.as_bytes(), false).await;
        self.record(Register::Removed(number), begin, 1, true, done.is_ok());
    }

    async fn look_up_removed(&mut self) {
        let by = superuser();
        let near = self.removed.load(Ordering::Relaxed) + self.random.u64(..4);
        let Some(number) = near.checked_sub(3).filter(|number| *number < NAMES) else { return };
        let (begin, name) = (self.now(), format!("gone{number}"));
        let found = match self.cached.lookup_now(&by, &self.root, name.as_bytes()) {
            Some(found) => found,
            None => self.cached.lookup(&by, &self.root, name.as_bytes()).await,
        };
        let value = match found {
            Ok(_) => 0,
            Err(SourceError::Errno(libc::ENOENT)) => 1,
            Err(_) => return,
        };
        self.record(Register::Removed(number), begin, value, false, true);
    }

    async fn look_up(&mut self, number: u64) {
        let by = superuser();
        let (begin, name) = (self.now(), format!("name{number}"));
        let found = match self.cached.lookup_now(&by, &self.root, name.as_bytes()) {
            Some(found) => found,
            None => self.cached.lookup(&by, &self.root, name.as_bytes()).await,
        };
        match found {
            Ok(file) => {
                // The file's value never changes, so any cached attributes will do.
                let end = self.now();
                let attrs = match self.cached.attributes(&by, &file).await {
                    Ok(attrs) => attrs,
                    // The file has been replaced since the lookup.
                    Err(_) => return,
                };
                let value = attrs.modified.seconds as u64;
                let op = Op { begin, end, value, is_write: false, node: self.node.0, is_pnfs: false };
                self.histories.lock().unwrap().entry(Register::Name(number)).or_default().push(op);
            }
            Err(SourceError::Errno(libc::ENOENT)) => {
                panic!("{name} always exists, but node {:?} returned ENOENT", self.node)
            }
            Err(_) => {}
        }
    }
}

/// Injects one random fault or membership change.
async fn inject_fault(cluster: &Arc<tokio::sync::Mutex<Cluster>>, random: &mut Rng, trace: Option<Instant>) {
    let id = NodeId(1 + random.u64(..3));
    let pause = Duration::from_millis(300 + random.u64(..2_500));
    let kind = random.u64(..6);
    // In half the cases, slow mutations are in flight at the source during the fault.
    let slow = if random.u64(..2) == 0 { 2 * pause.as_millis() as u64 } else { 0 };
    if let Some(began) = trace {
        println!("{:?}: trouble {kind} for {id:?}, {pause:?}, changes take {slow} ms", began.elapsed());
    }
    let guard = cluster.lock().await;
    guard.upstream.mutation_jitter_ms.store(slow, Ordering::Relaxed);
    match kind {
        0 => {
            guard.leave(id);
            drop(guard);
            tokio::time::sleep(pause).await;
            cluster.lock().await.serve(id);
        }
        1 => {
            // Partition the node from all peers and the metadata store. Its lease expires and its files change owner.
            guard.net.cut_off(id);
            drop(guard);
            tokio::time::sleep(pause * 3).await;
            cluster.lock().await.net.heal();
        }
        2 => {
            let other = NodeId(1 + id.0 % 3);
            guard.net.cut(id, other);
            drop(guard);
            tokio::time::sleep(pause).await;
            cluster.lock().await.net.heal();
        }
        3 => {
            // Partition the node from the metadata store only.
            guard.net.cut(id, crate::shared::cluster::META_NODE);
            drop(guard);
            tokio::time::sleep(pause * 2).await;
            cluster.lock().await.net.heal();
        }
        4 => {
            guard.net.loss_per_mille.store(50, Ordering::Relaxed);
            drop(guard);
            tokio::time::sleep(pause).await;
            cluster.lock().await.net.loss_per_mille.store(0, Ordering::Relaxed);
        }
        _ => {
            guard.net.delay_us.store(20_000, Ordering::Relaxed);
            drop(guard);
            tokio::time::sleep(pause).await;
            cluster.lock().await.net.delay_us.store(2_000, Ordering::Relaxed);
        }
    }
}

struct Outcome {
    operations: usize,
    /// The number of pNFS reads among the operations.
    pnfs: usize,
    fault: Option<String>,
    /// A violation in the pNFS reads, regardless of other clients' reads.
    pnfs_fault: Option<String>,
}

async fn run(
    seed: u64,
    (length, least, pause_ms): (Duration, usize, u64),
    drop_invalidations: bool,
    with_faults: bool,
) -> Outcome {
    println!("seed {seed}");
    let mut random = Rng::with_seed(seed);
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    cluster.net.delay_us.store(2_000, Ordering::Relaxed);
    cluster.net.drops_invalidations.store(drop_invalidations, Ordering::Relaxed);
    let written = |value| Op { begin: 0, end: 1, value, is_write: true, node: 0, is_pnfs: false };
    let (began, values, histories) = (Instant::now(), Arc::new(AtomicU64::new(1_000)), Histories::default());
    let mut first = HashMap::new();
    for number in 0..FILES {
        cluster.files.put(&format!("data{number}"), "");
        cluster.files.write_at(&format!("data{number}"), value_offset(number), &number.to_be_bytes());
        for (name, register) in [("attributes", Register::Attributes(number)), ("name", Register::Name(number))] {
            cluster.files.put(&format!("{name}{number}"), b"x");
            cluster.files.set_modified(&format!("{name}{number}"), Time { seconds: number as i64, nanoseconds: 0 });
            first.insert(register, vec![written(number)]);
        }
        first.insert(Register::Data(number), vec![written(number)]);
    }
    for number in 0..NAMES {
        cluster.files.put(&format!("gone{number}"), b"x");
        first.insert(Register::Removed(number), vec![written(0)]);
    }
    *histories.lock().unwrap() = first;
    let removed = Arc::new(AtomicU64::new(0));
    let servers = NfsServers::open(&cluster).await;
    tokio::spawn(pace());
    let (stop, mut tasks) = (Arc::new(AtomicBool::new(false)), tokio::task::JoinSet::new());
    for client in 0..CLIENTS {
        let member = cluster.node(client % 3 + 1);
        let mut files = Vec::new();
        for number in 0..FILES {
            let by = superuser();
            let data = member.cached.lookup(&by, &member.root, format!("data{number}").as_bytes()).await.unwrap();
            let attributes = member.cached.lookup(&by, &member.root, format!("attributes{number}").as_bytes()).await;
            files.push((data, attributes.unwrap()));
        }
        let mut client = Client {
            node: member.id,
            cached: member.cached.clone(),
            root: member.root.clone(),
            files,
            began,
            values: values.clone(),
            removed: removed.clone(),
            histories: histories.clone(),
            random: random.fork(),
            only_reads: client % 2 == 0,
            pnfs: if client % PNFS_ONE_IN == 0 { Some(servers.client(client / PNFS_ONE_IN).await) } else { None },
        };
        let stop = stop.clone();
        tasks.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                client.step().await;
                tokio::time::sleep(Duration::from_millis(client.random.u64(..pause_ms))).await;
            }
        });
    }
    let cluster = Arc::new(tokio::sync::Mutex::new(cluster));
    let trace = std::env::var_os("FOREBAY_SHARED_TRACE").map(|_| began);
    let recorded = || histories.lock().unwrap().values().map(Vec::len).sum::<usize>();
    let started = Instant::now();
    while started.elapsed() < length || (recorded() < least && started.elapsed() < 12 * length) {
        if with_faults {
            inject_fault(&cluster, &mut random, trace).await;
        }
        tokio::time::sleep(Duration::from_millis(200 + random.u64(..800))).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let histories = histories.lock().unwrap();
    let operations = histories.values().map(Vec::len).sum();
    let pnfs_reads = histories.values().flatten().filter(|op| op.is_pnfs).count();
    let pnfs_fault = histories.values().find_map(|history| {
        violation(&history.iter().filter(|op| op.is_write || op.is_pnfs).copied().collect::<Vec<_>>())
    });
    let fault = histories.iter().find_map(|(register, history)| {
        let fault = violation(history)?;
        print_end(history, &fault);
        Some(format!("{register:?}: {fault}"))
    });
    Outcome { operations, pnfs: pnfs_reads, fault, pnfs_fault }
}

/// Prints the operations on the values that a violation names: all writes, and each node's first and last read.
fn print_end(history: &[Op], fault: &str) {
    let is_named = |op: &&Op| fault.split(|c: char| !c.is_ascii_digit()).any(|word| word == op.value.to_string());
    let mut named: Vec<&Op> = history.iter().filter(is_named).collect();
    named.sort_by_key(|op| op.begin);
    let same = |a: &Op, b: &Op| (a.node, a.value, a.is_write) == (b.node, b.value, b.is_write);
    for (at, op) in named.iter().enumerate() {
        let is_first = !named[..at].iter().any(|other| same(op, other));
        let is_last = !named[at + 1..].iter().any(|other| same(op, other));
        if op.is_write || is_first || is_last {
            println!("{op:?}");
        }
    }
}

pub fn environment(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[apply(in_virtual_time)]
async fn histories_under_faults_are_linearizable() {
    check(seed(), 12).await;
}

/// In real time, because one thread cannot show races between threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn histories_on_threads_are_linearizable() {
    check(seed(), 3).await;
}

async fn check(seed: u64, pause_ms: u64) {
    let seconds = environment("FOREBAY_SHARED_SECONDS").unwrap_or(25);
    let outcome = run(seed, (Duration::from_secs(seconds), OPERATIONS, pause_ms), false, true).await;
    println!("{} operations in {seconds} s, {} of them reads by layouts", outcome.operations, outcome.pnfs);
    assert_eq!(outcome.fault, None, "seed {seed}");
    assert!(outcome.operations >= OPERATIONS, "{}", outcome.operations);
    assert!(outcome.pnfs >= OPERATIONS / 100, "{} pNFS reads", outcome.pnfs);
}

#[apply(in_virtual_time)]
async fn checker_detects_dropped_invalidations() {
    let outcome = run(7, (Duration::from_secs(3), 0, 12), true, false).await;
    println!("{:?}\nby layouts: {:?}", outcome.fault, outcome.pnfs_fault);
    assert!(outcome.fault.is_some(), "{} operations", outcome.operations);
    assert!(outcome.pnfs_fault.is_some(), "{} pNFS reads", outcome.pnfs);
}
