//! Clients of different nodes compete for one byte-range lock while nodes are killed, frozen and restarted. No two
//! clients may ever hold it at once.
//!
//! `FOREBAY_HOLDERS_SEED` sets the seed and `FOREBAY_HOLDERS_SECONDS` the duration. Each run prints its seed.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use fastrand::Rng;
use forebay_client::{CallError, Session, SessionOptions};
use forebay_proto::nfs4::{LockType, Op, OpReply, Stateid, Status, open, ops::lock::LockReply};

use crate::{common::ops, farm::Farm};

const CLIENTS: usize = 6;
/// Longer than any node outage in this test.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The interval from the reply that granted the lock until it was released or last known to be held.
#[derive(Clone, Copy, Debug)]
struct LockInterval {
    client: usize,
    begin: Duration,
    end: Duration,
}

/// Finds two overlapping intervals of different clients.
fn overlap(intervals: &[LockInterval]) -> Option<(LockInterval, LockInterval)> {
    let mut intervals = intervals.to_vec();
    intervals.sort_by_key(|hold| hold.begin);
    let mut last: Option<LockInterval> = None;
    for hold in intervals {
        if let Some(last) = last.filter(|last| last.client != hold.client && hold.begin < last.end) {
            return Some((last, hold));
        }
        last = Some(last.filter(|last| last.end > hold.end).unwrap_or(hold));
    }
    None
}

#[test]
fn checker_detects_overlapping_lock_intervals() {
    let hold = |client, begin, end| {
        let at = Duration::from_millis;
        LockInterval { client, begin: at(begin), end: at(end) }
    };
    assert!(overlap(&[hold(1, 0, 10), hold(2, 10, 20), hold(1, 25, 30)]).is_none());
    assert!(overlap(&[hold(1, 0, 10), hold(2, 9, 20)]).is_some());
    assert!(overlap(&[hold(2, 5, 6), hold(1, 0, 100), hold(2, 90, 91)]).is_some());
    assert!(overlap(&[hold(1, 0, 100), hold(1, 5, 6), hold(2, 50, 51)]).is_some());
}

#[derive(Default)]
struct Record {
    intervals: Mutex<Vec<LockInterval>>,
    reclaimed: AtomicU64,
    lost: AtomicU64,
}

/// The node no longer knows the client, or is unreachable.
struct Gone;

struct Client {
    number: usize,
    node: SocketAddr,
    session: Option<Session>,
    open: Option<Stateid>,
    lock: Option<Stateid>,
    random: Rng,
    began: Instant,
    record: Arc<Record>,
}

fn at_file(extra: Vec<Op>) -> Vec<Op> {
    [ops::at("/tree/file"), extra].concat()
}

impl Client {
    fn owner(&self) -> String {
        format!("holder {}", self.number)
    }

    /// Sends a COMPOUND. With `again`, retries while the node asks for a retry.
    async fn call(&self, make_ops: impl Fn() -> Vec<Op>, again: bool) -> Result<Vec<OpReply>, Gone> {
        let session = self.session.as_ref().ok_or(Gone)?;
        let begun = Instant::now();
        loop {
            let result = tokio::time::timeout(TIMEOUT, session.try_call(make_ops())).await.map_err(|_| Gone)?;
            let replies = result.map_err(|error| match error {
                CallError::Io(_) | CallError::Status { .. } => Gone,
                other => panic!("{other}"),
            })?;
            let status = replies.last().map_or(Status::Ok, OpReply::status);
            let waits = again && matches!(status, Status::Delay | Status::Grace);
            if !waits || begun.elapsed() > TIMEOUT {
                return Ok(replies);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn opened(replies: &[OpReply]) -> Option<Stateid> {
        match replies.last() {
            Some(OpReply::Open(Ok(opened))) => Some(Stateid { seqid: 0, ..opened.stateid }),
            _ => None,
        }
    }

    fn locked(replies: &[OpReply]) -> Option<Stateid> {
        match replies.last() {
            Some(OpReply::Lock(LockReply::Ok(stateid))) => Some(Stateid { seqid: 0, ..*stateid }),
            _ => None,
        }
    }

    /// Creates a session once the node is back, and reclaims the open and any lock. Returns whether the lock is still
    /// held.
    async fn reconnect(&mut self, has_lock: bool, stop: &AtomicBool) -> bool {
        loop {
            let options =
                SessionOptions { reclaim_complete: false, ..SessionOptions::new(self.node, self.owner(), 0, 0) };
            if let Ok(Ok(session)) = tokio::time::timeout(TIMEOUT, Session::open(&options)).await {
                self.session = Some(session);
                if let Ok(held) = self.reclaim(has_lock).await {
                    return held;
                }
                self.session = None;
            }
            if stop.load(Ordering::Relaxed) {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    }

    async fn reclaim(&mut self, has_lock: bool) -> Result<bool, Gone> {
        self.lock = None;
        if self.open.take().is_some() {
            let owner = self.owner();
            let again = || at_file(vec![ops::reclaim(&owner, open::ACCESS_BOTH, 0)]);
            self.open = Self::opened(&self.call(again, false).await?);
        }
        if let Some(opened) = self.open.filter(|_| has_lock) {
            let owner = self.owner();
            let again = || at_file(vec![ops::lock_or_reclaim(opened, &owner, LockType::Write, 0, 10, true)]);
            self.lock = Self::locked(&self.call(again, false).await?);
        }
        let held = self.lock.is_some();
        // The result is COMPLETE_ALREADY if the node did not restart after all.
        self.call(|| vec![ops::reclaim_complete()], true).await?;
        if self.open.is_none() {
            let owner = self.owner();
            let reopen = || ops::at_then("/tree", [ops::open(&owner, "file", open::ACCESS_BOTH, 0)]);
            self.open = Self::opened(&self.call(reopen, true).await?);
        }
        if self.open.is_some() { Ok(held) } else { Err(Gone) }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            if self.session.is_none() {
                self.reconnect(false, &stop).await;
            }
            if self.take_and_hold(&stop).await.is_err() {
                self.session = None;
            }
            tokio::time::sleep(Duration::from_millis(1 + self.random.u64(..15))).await;
        }
    }

    async fn take_and_hold(&mut self, stop: &AtomicBool) -> Result<(), Gone> {
        let (owner, opened) = (self.owner(), self.open.ok_or(Gone)?);
        let lock = self.lock;
        let take = || {
            at_file(vec![match lock {
                Some(lock) => ops::lock_more(lock, LockType::Write, 0, 10),
                None => ops::lock(opened, &owner, LockType::Write, 0, 10),
            }])
        };
        let Some(lock) = Self::locked(&self.call(take, false).await?) else { return Ok(()) };
        self.lock = Some(lock);
        let begin = self.began.elapsed();
        // Most locks are held briefly; some are held across a node failure.
        let length = if self.random.u64(..20) == 0 { 300 + self.random.u64(..3_000) } else { self.random.u64(..20) };
        let until = begin + Duration::from_millis(length);
        let mut end = begin;
        while self.began.elapsed() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let sent_at = self.began.elapsed();
            let probe = self.call(|| at_file(vec![ops::getfh()]), false).await.is_ok();
            if !probe {
                self.session = None;
                if !self.reconnect(true, stop).await {
                    self.record.lost.fetch_add(1, Ordering::Relaxed);
                    self.record_interval(begin, end);
                    return Ok(());
                }
                self.record.reclaimed.fetch_add(1, Ordering::Relaxed);
            }
            end = end.max(sent_at);
        }
        let (end, held) = (self.began.elapsed(), self.lock.ok_or(Gone)?);
        self.record_interval(begin, end);
        let unlocked = self.call(|| at_file(vec![ops::locku(held, 0, 10)]), true).await?;
        if unlocked.last().map(OpReply::status) == Some(Status::Ok) { Ok(()) } else { Err(Gone) }
    }

    fn record_interval(&self, begin: Duration, end: Duration) {
        self.record.intervals.lock().unwrap().push(LockInterval { client: self.number, begin, end });
    }
}

fn inject_fault(farm: &mut Farm, random: &mut Rng) {
    let node = random.u64(..3) as usize;
    let pause = Duration::from_millis(100 + random.u64(..1_500));
    if random.u64(..2) == 0 {
        farm.kill(node);
        std::thread::sleep(pause);
        farm.start(node);
    } else {
        // Some freezes outlast the node lease, so the other nodes treat the node as failed.
        farm.freeze(node);
        std::thread::sleep(pause * 3);
        farm.thaw(node);
    }
    farm.wait_for_ring();
    std::thread::sleep(Duration::from_millis(200 + random.u64(..800)));
}

fn environment(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn byte_range_lock_stays_exclusive_under_node_failures() {
    let length = Duration::from_secs(environment("FOREBAY_HOLDERS_SECONDS").unwrap_or(20));
    let seed = environment("FOREBAY_HOLDERS_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    println!("seed {seed}");
    let mut random = Rng::with_seed(seed);
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    let (record, stop, began) = (Arc::new(Record::default()), Arc::new(AtomicBool::new(false)), Instant::now());
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..CLIENTS {
        let client = Client {
            number,
            node: farm.nfs(number % 3),
            session: None,
            open: None,
            lock: None,
            random: random.fork(),
            began,
            record: record.clone(),
        };
        clients.spawn(client.run(stop.clone()));
    }
    // A busy machine needs longer to record enough lock intervals.
    let has_too_few = || record.intervals.lock().unwrap().len() <= 40 && began.elapsed() < length * 5;
    while began.elapsed() < length || has_too_few() {
        tokio::task::block_in_place(|| inject_fault(&mut farm, &mut random));
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(done) = clients.join_next().await {
        done.unwrap();
    }
    let intervals = record.intervals.lock().unwrap().clone();
    let (reclaimed, lost) = (record.reclaimed.load(Ordering::Relaxed), record.lost.load(Ordering::Relaxed));
    println!("{} holds, of which {reclaimed} were reclaimed and {lost} lost", intervals.len());
    assert!(overlap(&intervals).is_none(), "seed {seed}: {:?}", overlap(&intervals));
    assert!(intervals.len() > 40, "{}", intervals.len());
}
