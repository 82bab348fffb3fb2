//! Layouts are recalled at every ring change. A client that ignores recalls delays no other client and reads no stale
//! data from any node.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_client::{BackChannel, Connection, Session, SessionOptions, layouts};
use forebay_proto::{
    nfs4::{
        FileHandle, Op, OpReply, StableHow, Stateid, Status,
        ops::{
            bind_conn_to_session::{BindConnArgs, ChannelFromClient},
            write::WriteArgs,
        },
    },
    xdr::Opaque,
};
use tokio::sync::mpsc;

use crate::{
    common::{HANG_TIMEOUT, credential, ops, run_retrying},
    farm::Farm,
    members::layouts::{address, servers, stripe_owners},
};

/// A node polls for a ring change four times a second, and then fetches the addresses of new nodes.
const RECALL_DEADLINE: Duration = Duration::from_secs(3);
/// A node's timeout for a callback.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that reports no layouts gets a second recall, in case a layout was in flight to it.
const RECALLS_PER_CHANGE: usize = 2;

/// A client that holds layouts and records the times of recalls.
struct Holder {
    session: Arc<Session>,
    recalls: mpsc::UnboundedReceiver<Instant>,
}

impl Holder {
    async fn connect(farm: &Farm, owner: &str, responds: bool) -> Self {
        let options = SessionOptions { is_called: true, ..SessionOptions::new(farm.nfs(0), owner, 0, 0) };
        let session = Arc::new(Session::open(&options).await.unwrap());
        let (sender, recalls) = mpsc::unbounded_channel();
        let (mut calls, connection) = (session.connection.calls(), session.connection.clone());
        if !responds {
            tokio::spawn(rebind(session.clone()));
        }
        tokio::spawn(async move {
            let mut channel = BackChannel::default();
            while let Some(call) = calls.recv().await {
                let _ = sender.send(Instant::now());
                if responds {
                    // Linux replies this after it has returned all its layouts.
                    let reply = channel.handle(call, |_| Status::NoMatchingLayout).unwrap();
                    connection.send(&reply).await.unwrap();
                }
            }
        });
        Self { session, recalls }
    }

    /// Waits for the next recall. Returns its time and the number of recalls within `time` from then.
    async fn next_recall(&mut self, time: Duration) -> (Instant, usize) {
        let first = tokio::time::timeout(Duration::from_secs(30), self.recalls.recv()).await;
        let first = first.expect("no recall arrived").unwrap();
        tokio::time::sleep(time).await;
        (first, 1 + std::iter::from_fn(|| self.recalls.try_recv().ok()).count())
    }
}

/// Rebinds the back channel repeatedly, since a node considers it down after a callback times out.
async fn rebind(session: Arc<Session>) {
    let (session, connection) = (session.id, session.connection.clone());
    let rebind =
        Op::BindConnToSession(BindConnArgs { session, direction: ChannelFromClient::BackOrBoth, use_rdma: false });
    while connection.compound(2, std::slice::from_ref(&rebind)).await.is_ok() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// A client that never returns its layouts, and reads while another client writes the file.
struct Reader {
    /// The data servers of the layout, each with its filehandle.
    data_servers: Vec<(SocketAddr, FileHandle)>,
    connections: HashMap<SocketAddr, Connection>,
    /// The number of successful reads from each data server.
    read: HashMap<SocketAddr, u64>,
    longest: Duration,
}

impl Reader {
    /// Reads from every reachable server. Each must return `number`, whose write was acknowledged.
    async fn check_all(&mut self, session: &Session, number: u64) {
        let begun = Instant::now();
        let replies =
            run_retrying(session, || ops::at_then("/tree/large", [ops::read(Stateid::ANONYMOUS, 0, 8)])).await;
        let Some(OpReply::Read(Ok(read))) = replies.last() else { panic!("{replies:?}") };
        assert_eq!(read.data[..], number.to_be_bytes(), "read via the mounted node");
        self.longest = self.longest.max(begun.elapsed());
        for (addr, handle) in self.data_servers.clone() {
            if let Some(value) = self.read(addr, &handle).await {
                assert_eq!(value, number, "pNFS read from {addr}");
                *self.read.entry(addr).or_default() += 1;
            }
        }
    }

    /// Returns `None` if the node is down or cannot serve the read.
    async fn read(&mut self, addr: SocketAddr, handle: &FileHandle) -> Option<u64> {
        let connection = match self.connections.entry(addr) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(new) => new.insert(Connection::connect(addr, credential(0)).await.ok()?),
        };
        let reading = layouts::read(connection, handle, 0, 8);
        match tokio::time::timeout(Duration::from_secs(1), reading).await {
            Ok(Ok(read)) => Some(u64::from_be_bytes(read.ok()?.data[..].try_into().unwrap())),
            _ => {
                self.connections.remove(&addr);
                None
            }
        }
    }
}

fn write(number: u64) -> Vec<Op> {
    let data = Opaque::new(number.to_be_bytes().to_vec()).unwrap();
    let args = WriteArgs { stateid: Stateid::ANONYMOUS, offset: 0, stable: StableHow::FileSync, data };
    ops::at_then("/tree/large", [Op::Write(args)])
}

/// Waits until the first node's ring epoch differs from `from`, and returns the time of that observation.
async fn wait_for_ring_change(farm: &Farm, from: u64) -> Instant {
    let begun = Instant::now();
    loop {
        if farm.members(0).is_some_and(|members| members.ring_epoch != from) {
            return Instant::now();
        }
        assert!(begun.elapsed() < HANG_TIMEOUT, "the ring did not change\n{}", farm.log(0));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_ignoring_layout_recalls_causes_no_delay_or_stale_read() {
    let mut farm = Farm::new(3);
    let start = |farm: &mut Farm, node| farm.start_with(node, &["--client-address=advertised".into()]);
    (0..3).for_each(|node| start(&mut farm, node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    std::fs::File::create(farm.home.path().join("tree/large")).unwrap().set_len(5 << 20).unwrap();
    let (mut silent, mut other) =
        (Holder::connect(&farm, "silent", false).await, Holder::connect(&farm, "other", true).await);
    let mut layout = stripe_owners(&silent.session).await;
    while layout.len() < 3 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        layout = stripe_owners(&silent.session).await;
    }
    servers(&other.session).await;
    let mut data_servers = Vec::new();
    for server in &layout {
        data_servers.push((address(&silent.session, server.device).await, server.handles[0].clone()));
    }
    let mut reader =
        Reader { data_servers, connections: HashMap::new(), read: HashMap::new(), longest: Duration::ZERO };

    let (stop, numbers) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(1)));
    let workload = tokio::spawn({
        let (stop, numbers) = (stop.clone(), numbers.clone());
        let (writes, reads) = (other.session.clone(), silent.session.clone());
        async move {
            while !stop.load(Ordering::Relaxed) {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                let written = run_retrying(&writes, || write(number)).await;
                assert_eq!(written.last().unwrap().status(), Status::Ok, "{written:?}");
                reader.check_all(&reads, number).await;
            }
            reader
        }
    });

    let mut ring = farm.members(0).unwrap().ring_epoch;
    let mut leaving = None;
    for what in ["a node drains", "it comes back", "it dies"] {
        match what {
            "a node drains" => {
                let mut node = farm.nodes[2].take().unwrap();
                leaving = Some(tokio::task::spawn_blocking(move || node.terminate()));
            }
            "it comes back" => {
                leaving.take().unwrap().await.unwrap();
                start(&mut farm, 2);
            }
            _ => {
                farm.wait_for_voters();
                farm.kill(2);
            }
        }
        let at = wait_for_ring_change(&farm, ring).await;
        let (recalled_at, times) = other.next_recall(Duration::from_secs(2)).await;
        let (after, epoch) = (recalled_at.saturating_duration_since(at), farm.members(0).unwrap().ring_epoch);
        println!("{what}: ring {epoch}, asked {after:?} later, {times} times");
        assert!(after < RECALL_DEADLINE, "{what}: recalled after {after:?}");
        // A joining node may change the ring more than once.
        let ring_changes = usize::try_from(epoch - ring).unwrap();
        assert!(
            times <= RECALLS_PER_CHANGE * ring_changes,
            "{what}: {times} recalls of layouts that were already returned"
        );
        ring = epoch;
        servers(&other.session).await;
    }
    let mut silence = vec![silent.recalls.recv().await.unwrap()];
    while silence.len() < 3 {
        silence.push(
            tokio::time::timeout(3 * CALLBACK_TIMEOUT, silent.recalls.recv())
                .await
                .expect("no further recall")
                .unwrap(),
        );
    }
    assert!(
        silence.windows(2).all(|pair| pair[1] - pair[0] > CALLBACK_TIMEOUT / 2),
        "one callback at a time: {silence:?}"
    );
    stop.store(true, Ordering::Relaxed);
    let reader = workload.await.unwrap();
    println!("{} changes, {:?}, the longest wait {:?}", numbers.load(Ordering::Relaxed), reader.read, reader.longest);
    assert!(reader.longest < CALLBACK_TIMEOUT, "a read via the mounted node took {:?}", reader.longest);
    assert!(reader.data_servers.iter().all(|(addr, _)| reader.read.get(addr) > Some(&10)), "{:?}", reader.read);
}
