//! The node's memory for calls and replies: clients are slowed at its limit, and none can use it to block the others.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cache::CachedOptions;
use forebay_client::{Session, compound_record};
use forebay_fixtures::{Lab, Running, apply, credential, done, model::pattern, no_squash, ops::*, retry_status};
use forebay_proto::{
    nfs4::{Op, Stateid, Status, ops::sequence::SequenceArgs},
    rpc::marker,
};
use futures_util::future::join_all;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::sleep};

const MIB: usize = 1 << 20;
/// The smallest budget has room for this many calls of a megabyte.
const CALLS_MAX: usize = 38;

async fn start(lab: &Lab) -> Running {
    let running = lab.start().await;
    running.server.size_memory(0, 0);
    running
}

/// Clients that have each created a file named after their number.
async fn writers(running: &Running, export: &str, count: usize) -> Vec<Session> {
    let mut sessions = Vec::new();
    for number in 0..count {
        let session = running.client(&format!("{export} {number}")).await;
        done(&session, at_then(export, [create("o", &number.to_string(), BOTH)])).await;
        sessions.push(session);
    }
    sessions
}

/// Each client writes `data` at `offset` of its file. Returns the statuses.
async fn write_all(sessions: &[Session], export: &str, offset: usize, data: &Bytes) -> Vec<Status> {
    let ops = |number| at_then(&format!("{export}/{number}"), [write(Stateid::ANONYMOUS, offset as u64, data.clone())]);
    join_all(sessions.iter().enumerate().map(|(number, session)| retry_status(session, move || ops(number)))).await
}

#[apply(in_virtual_time)]
async fn writers_beyond_the_budget_wait_their_turn() {
    let lab = Lab::default().in_memory().cached(CachedOptions::default());
    let running = start(&lab).await;
    let (sessions, data) = (writers(&running, "data", 60).await, Bytes::from(pattern(MIB)));
    running.upstreams[0].delay_us.store(500_000, Ordering::Relaxed);
    let statuses = join_all([0, MIB].map(|offset| write_all(&sessions, "data", offset, &data))).await;
    assert!(statuses.iter().flatten().all(|status| *status == Status::Ok), "{statuses:?}");
    let peak = running.upstreams[0].max_in_flight.load(Ordering::Relaxed) as usize;
    assert!((CALLS_MAX / 2..=CALLS_MAX).contains(&peak), "{peak} WRITEs at once");
    assert_eq!(running.upstreams[0].take_calls()["write"], 120);
    let expected = [&data[..], &data[..]].concat();
    assert!((0..60).all(|number| lab.files().get(&number.to_string()) == expected));
}

#[apply(in_virtual_time)]
async fn neither_a_slow_or_hung_source_nor_clients_that_vanish_within_a_call_block_other_writers() {
    let exports = vec![("/sick", no_squash()), ("/well", no_squash())];
    let lab = Lab::new(exports).in_memory().cached(CachedOptions::default());
    let running = start(&lab).await;
    let (sick, well) = (writers(&running, "sick", CALLS_MAX + 10).await, writers(&running, "well", 1).await);
    let data = Bytes::from(pattern(MIB));
    let time_to_write = async || {
        sleep(Duration::from_millis(500)).await;
        let began = Instant::now();
        assert_eq!(write_all(&well, "well", 0, &data).await, [Status::Ok]);
        began.elapsed()
    };

    let mut vanished = Vec::new();
    for _ in 0..CALLS_MAX + 10 {
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        stream.write_all(&marker(MIB)).await.unwrap();
        vanished.push(stream);
    }
    // A connection that has written nothing yet is in the same queue as those.
    let (fresh, began) = ([running.client("fresh").await], Instant::now());
    assert_eq!(write_all(&fresh, "well", 0, &data).await, [Status::Ok]);
    let took = began.elapsed();
    assert!((1..3).contains(&took.as_secs()), "{took:?} beside vanished clients");
    drop(vanished);

    running.upstreams[0].delay_us.store(900_000, Ordering::Relaxed);
    let flush = join_all((0..4).map(|part| write_all(&sick, "sick", part * MIB, &data)));
    let (_, took) = tokio::join!(flush, time_to_write());
    assert!(took < Duration::from_millis(200), "{took:?} beside a slow source");

    running.upstreams[0].delay_us.store(3_600_000_000, Ordering::Relaxed);
    tokio::select! {
        _ = write_all(&sick, "sick", 0, &data) => panic!("the source hangs"),
        took = time_to_write() => assert!(took < Duration::from_secs(3), "{took:?} beside a hung source"),
    }
}

#[apply(in_virtual_time)]
async fn reads_are_short_while_clients_that_do_not_read_their_replies_fill_the_budget() {
    let lab = Lab::default().in_memory().cached(CachedOptions::default());
    let content = pattern(MIB);
    lab.files().put("file", &content);
    let running = start(&lab).await;
    let ops = || at_then("data/file", [read(Stateid::ANONYMOUS, 0, MIB as u32)]);
    let reader = running.client("reader").await;
    let read_length = async || {
        let read = value!(done(&reader, ops()).await, Read);
        assert!(read.data[..] == content[..read.data.len()] && read.eof == (read.data.len() == MIB));
        read.data.len()
    };
    let mut slow = Vec::new();
    while read_length().await == MIB {
        assert!(slow.len() < 100, "the replies of {} slow readers are queued", slow.len());
        let session = running.client(&format!("slow {}", slow.len())).await;
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        for slot in 1..32 {
            let sequence = SequenceArgs { session: session.id, sequence: 1, slot, highest_slot: 31, cache_this: false };
            let record = compound_record(slot, &credential(0), 2, &[vec![Op::Sequence(sequence)], ops()].concat());
            stream.write_all(&[&marker(record.len())[..], &record.to_bytes()].concat()).await.unwrap();
        }
        slow.push(stream);
    }
    assert_eq!(read_length().await, 64 << 10);
    drop(slow);
    while read_length().await < MIB {
        sleep(Duration::from_millis(100)).await;
    }
}
