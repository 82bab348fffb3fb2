//! Malicious or broken clients: no input makes the server panic, leak a descriptor, or hold memory for long.
//!
//! This is one test, since it measures the descriptors and memory of the whole process. `FOREBAY_FUZZ_SEED` selects
//! other mutations.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_client::{Session, compound_record};
use forebay_proto::{
    nfs4::{
        Attr, LockType, Op, OpReply, ReplyHeader, Stateid,
        ops::{create::CreateType, sequence::SequenceArgs, setxattr::SetXattrOption},
    },
    rpc::{Reply, marker},
    xdr::Reader,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::common::{Lab, Running, credential, done, ops::*};

/// The server's stall timeout. A stalled connection must be closed within a few multiples of it.
const STALL_TIMEOUT: Duration = Duration::from_millis(400);
/// The timeout for a reply or a close.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on cached descriptors of files that no client has open, and of directories being listed.
const OPEN_FILES_MAX: usize = 128;
/// The size of the pool in `forebay_pages`.
const PIPES_MAX: usize = 48;
const MUTATIONS: usize = 4000;
const CONNECTIONS: usize = 3000;
/// The slot for mutated calls. Session setup uses the first slot.
const SLOT: u32 = 7;
const MEGABYTE: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn hostile_clients_cause_no_panic_or_resource_leak() {
    let lab = Lab::default().stall(STALL_TIMEOUT).open_files(OPEN_FILES_MAX / 2);
    std::fs::write(lab.path("file"), vec![7; MEGABYTE]).unwrap();
    let running = lab.start().await;
    let session = running.client("witness").await;
    done(&session, at("data/file")).await;
    let (descriptors, memory) = (descriptors(), resident());

    wrong_streams_are_closed(&running).await;
    stalled_peers_are_cut_off(&running).await;
    mutated_calls_are_answered_or_the_connection_is_closed(&running).await;
    many_connections_come_and_go(&running).await;
    announced_records_take_no_memory(&running).await;

    settle(descriptors.sockets).await;
    let Descriptors { files, pipes, .. } = self::descriptors();
    assert!(pipes <= descriptors.pipes + 2 * PIPES_MAX, "{pipes} pipe descriptors, {} before", descriptors.pipes);
    let (opens, _) = running.server.files.counts();
    assert!(files <= descriptors.files + OPEN_FILES_MAX + opens, "{files} files, {} before", descriptors.files);
    let grown = resident().saturating_sub(memory);
    assert!(grown < 128 * MEGABYTE, "{} MiB more than before", grown / MEGABYTE);
    done(&session, at("data/file")).await;
}

/// The server closes each of these streams well before a timeout.
async fn wrong_streams_are_closed(running: &Running) {
    let fragment = |length: u32| length.to_be_bytes().to_vec();
    let last = |body: &[u8]| [&marker(body.len())[..], body].concat();
    for (what, stream) in [
        ("a record of 2 GiB", u32::MAX.to_be_bytes().to_vec()),
        ("a fragment of 2 GiB", fragment(0x7fff_ffff)),
        ("a record just too long", marker((MEGABYTE + (64 << 10)) + 1).to_vec()),
        ("empty fragments without end", fragment(0).repeat(10_000)),
        ("small fragments without end", [fragment(4), vec![0; 4]].concat().repeat(10_000)),
        ("an empty record", last(&[])),
        ("three bytes", last(&[0, 0, 1])),
        ("a reply", last(&[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0])),
        ("HTTP", b"GET / HTTP/1.1\r\nHost: example.com\r\n\r\n".to_vec()),
        ("TLS", vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]),
    ] {
        let mut peer = TcpStream::connect(running.address).await.unwrap();
        // The write may fail because the server has already closed, as intended.
        let _ = peer.write_all(&stream).await;
        assert!(closed(&mut peer).await, "{what}");
    }
}

/// Whether the server closes or resets the connection without sending anything.
async fn closed(peer: &mut TcpStream) -> bool {
    let read = tokio::time::timeout(TIMEOUT, peer.read(&mut [0; 64])).await;
    matches!(read, Ok(Ok(0) | Err(_)))
}

async fn stalled_peers_are_cut_off(running: &Running) {
    let call = framed(&compound_record(1, &credential(0), 2, &at("data")).to_bytes());
    let mut unfinished = call[4..40].to_vec();
    unfinished.splice(0..0, 36_u32.to_be_bytes());
    let mut idle = TcpStream::connect(running.address).await.unwrap();
    for (what, stream) in [
        ("half a marker", &call[..2]),
        ("a marker", &call[..4]),
        ("half a record", &call[..30]),
        ("a fragment that is not the last", &unfinished[..]),
    ] {
        let mut peer = TcpStream::connect(running.address).await.unwrap();
        // The server's timer may start before the write returns.
        let began = Instant::now();
        peer.write_all(stream).await.unwrap();
        assert!(closed(&mut peer).await, "{what}");
        assert!(
            began.elapsed() >= STALL_TIMEOUT && began.elapsed() < STALL_TIMEOUT * 8,
            "{what} after {:?}",
            began.elapsed()
        );
    }
    // A client so fast that the server busy-polls for its next call.
    let mut quick = TcpStream::connect(running.address).await.unwrap();
    for _ in 0..200 {
        quick.write_all(&call).await.unwrap();
        assert!(matches!(quick.read(&mut [0; 256]).await, Ok(1..)));
    }
    quick.write_all(&call[..30]).await.unwrap();
    let began = Instant::now();
    assert!(closed(&mut quick).await && began.elapsed() < STALL_TIMEOUT * 8, "{:?}", began.elapsed());
    let drips = [call[..call.len() - 8].to_vec(), unfinished];
    let drips = drips.into_iter().map(|stream| drip(running, stream));
    let reader = never_read_replies(running);
    let (drips, ()) = tokio::join!(futures_util::future::join_all(drips), reader);
    assert!(drips.iter().all(|lasted| *lasted < STALL_TIMEOUT * 20), "{drips:?}");
    // A connection without a partial call may stay idle indefinitely.
    idle.write_all(&call).await.unwrap();
    assert!(matches!(idle.read(&mut [0; 64]).await, Ok(1..)));
}

/// Sends `stream` and then zeros, one byte at a time. Returns the time until the server closed the connection.
async fn drip(running: &Running, stream: Vec<u8>) -> Duration {
    let mut peer = TcpStream::connect(running.address).await.unwrap();
    let began = Instant::now();
    let endless = stream.iter().copied().chain(std::iter::repeat_n([0_u8; 4], 10_000).flatten());
    // The announced length is far more than can arrive before the timeout.
    let announced = (MEGABYTE as u32).to_be_bytes();
    peer.write_all(&announced).await.unwrap();
    for byte in endless {
        tokio::time::sleep(STALL_TIMEOUT / 8).await;
        let mut buffer = [0; 1];
        let over = matches!(peer.try_read(&mut buffer), Ok(0)) || peer.write_all(&[byte]).await.is_err();
        if over || began.elapsed() > STALL_TIMEOUT * 40 {
            break;
        }
    }
    began.elapsed()
}

/// Requests 100 MB and reads no replies. The server must buffer little and close the connection.
async fn never_read_replies(running: &Running) {
    let session = running.client("takes-nothing").await;
    let mut peer = TcpStream::connect(running.address).await.unwrap();
    let before = resident();
    for slot in 0..60 {
        let ops = sequenced(&session, slot, 1, at_then("data/file", [read(Stateid::ANONYMOUS, 0, MEGABYTE as u32)]));
        if peer.write_all(&framed(&compound_record(slot, &credential(0), 2, &ops).to_bytes())).await.is_err() {
            break;
        }
    }
    tokio::time::sleep(STALL_TIMEOUT * 6).await;
    let held = resident().saturating_sub(before);
    assert!(held < 64 * MEGABYTE, "{} MiB held for one peer", held / MEGABYTE);
    let mut taken = Vec::new();
    let end = tokio::time::timeout(TIMEOUT, peer.read_to_end(&mut taken)).await;
    assert!(end.is_ok(), "the server must close the connection");
    assert!(taken.len() < 40 * MEGABYTE, "the server must not send all replies");
}

fn sequenced(session: &Session, slot: u32, sequence: u32, ops: Vec<Op>) -> Vec<Op> {
    let args = SequenceArgs { session: session.id, sequence, slot, highest_slot: slot, cache_this: false };
    std::iter::once(Op::Sequence(args)).chain(ops).collect()
}

fn framed(record: &[u8]) -> Vec<u8> {
    [&marker(record.len())[..], record].concat()
}

/// Sends calls of every kind with a few random mutations each. The reply or close must follow promptly.
async fn mutated_calls_are_answered_or_the_connection_is_closed(running: &Running) {
    let seed = std::env::var("FOREBAY_FUZZ_SEED").map_or(1, |text| text.parse().expect("a number"));
    println!("FOREBAY_FUZZ_SEED={seed}");
    let mut random = Random(fastrand::Rng::with_seed(seed));
    let mut session = running.client("mutant").await;
    let mut peer = TcpStream::connect(running.address).await.unwrap();
    let (mut sequence, mut replied, mut closes, mut ran) = (1, 0, 0, 0);
    let calls = calls();
    for round in 0..MUTATIONS {
        let ops = sequenced(&session, SLOT, sequence, calls[round % calls.len()].clone());
        let record = mutated(&compound_record(9, &credential(0), 2, &ops).to_bytes(), &mut random);
        let reply = match peer.write_all(&framed(&record)).await {
            Ok(()) => next_record(&mut peer).await,
            Err(_) => None,
        };
        let Some(reply) = reply else {
            closes += 1;
            peer = TcpStream::connect(running.address).await.unwrap();
            continue;
        };
        replied += 1;
        match results(reply).first() {
            Some(OpReply::Sequence(Ok(result))) if result.slot == SLOT => {
                (sequence, ran) = (result.sequence + 1, ran + 1)
            }
            // A mutated call may have destroyed the session or advanced the slot's sequence ID.
            Some(OpReply::Sequence(Err(_))) if round % 8 == 0 => {
                session = running.client(&format!("mutant-{round}")).await;
                sequence = 1;
            }
            _ => {}
        }
    }
    println!("{replied} answered, {ran} of them ran, {closes} connections closed");
    assert!(ran > MUTATIONS / 4 && closes > 10, "the mutations must reach every layer");
}

/// Decodes a reply, which must be well-formed for any call. The result is empty if the call was not executed.
fn results(reply: Bytes) -> Vec<OpReply> {
    let mut reply = Reply::decode(Reader::new(reply)).unwrap();
    if reply.results.remaining() == 0 {
        return Vec::new();
    }
    let (_, replies) = ReplyHeader::decode_all(&mut reply.results).unwrap();
    reply.results.finish().unwrap();
    replies
}

/// The next record, or `None` if the server closed instead.
async fn next_record(peer: &mut TcpStream) -> Option<Bytes> {
    let read = async {
        let length = peer.read_u32().await.ok()? & 0x7fff_ffff;
        let mut record = vec![0; length as usize];
        peer.read_exact(&mut record).await.ok()?;
        Some(Bytes::from(record))
    };
    tokio::time::timeout(TIMEOUT, read).await.expect("no reply or close before the timeout")
}

/// COMPOUNDs that cover every kind of file operation except ALLOCATE, where a mutated length could fill the disk.
fn calls() -> Vec<Vec<Op>> {
    let (anonymous, now) = (Stateid::ANONYMOUS, Stateid::CURRENT);
    let attrs = [Attr::Type, Attr::Size, Attr::Owner, Attr::FileHandle, Attr::SupportedAttrs, Attr::SpaceFree];
    vec![
        at_then("data/file", [getattr(&attrs), access(63), read(anonymous, 0, 4096), getfh()]),
        at_then("data", [create("owner", "made", BOTH), write(now, 0, "some data"), read_plus(now, 0, 99), close(now)]),
        at_then("data", [readdir(0, [0; 8], 4096, &attrs)]),
        at_then("data", [make(CreateType::Directory, "directory"), setattr(anonymous, &mode(0o700))]),
        at_then("data", [symlink("link", "target"), Op::ReadLink(())]),
        at_then("data", [Op::SaveFh(()), rename("made", "moved"), remove("moved"), secinfo("file")]),
        at_then("data/file", [Op::SaveFh(()), Op::PutRootFh(()), lookup("data"), link("hard")]),
        at_then("data", [open("owner", "file", BOTH, 0), lock(now, "p", LockType::Write, 0, 9), locku(now, 0, 9)]),
        at_then("data/file", [lockt("q", LockType::Read, 0, 9), test_stateids(&[anonymous, now]), free_stateid(now)]),
        at_then("data", [exclusive41("owner", "exclusive", [7; 8], &mode(0o600)), downgrade(now, READ, 0)]),
        at_then("data/file", [setxattr(SetXattrOption::Either, "x", "value"), getxattr("x"), listxattrs(0, 400)]),
        at_then("data/file", [Op::SaveFh(()), copy((anonymous, 0), (anonymous, 2 << 20), 100), removexattr("x")]),
    ]
}

struct Random(fastrand::Rng);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0.usize(..bound.max(1))
    }
}

fn mutated(record: &[u8], random: &mut Random) -> Vec<u8> {
    /// The offset of the operations after SEQUENCE. Most mutations are made from here on, the rest anywhere.
    const AFTER_SEQUENCE: usize = 4 * 6 + 8 + 4 * 5 + 8 + 12 + 36;
    let mut bytes = record.to_vec();
    for _ in 0..=random.below(3) {
        let from = if random.below(8) > 0 { AFTER_SEQUENCE.min(bytes.len()) } else { 0 };
        let offset = from + random.below(bytes.len() - from);
        let word = (offset & !3).min(bytes.len().saturating_sub(4));
        match random.below(5) {
            0 | 1 if offset < bytes.len() => bytes[offset] ^= 1 << random.below(8),
            2 => bytes.truncate(offset),
            3 if bytes.len() >= 4 => {
                let bad_lengths = [0, 1, 4, 255, 256, 1025, 65_537, 1 << 20, 0x7fff_ffff, u32::MAX];
                bytes[word..word + 4].copy_from_slice(&bad_lengths[random.below(bad_lengths.len())].to_be_bytes());
            }
            _ => bytes.extend((0..random.below(64)).map(|_| 0xee)),
        }
    }
    bytes
}

async fn many_connections_come_and_go(running: &Running) {
    let call = framed(&compound_record(1, &credential(0), 2, &at("data")).to_bytes());
    for batch in 0..CONNECTIONS / 100 {
        let mut peers = Vec::new();
        for number in 0..100 {
            let mut peer = TcpStream::connect(running.address).await.unwrap();
            // Send nothing, half a call, or a whole call without waiting for the reply.
            let length = [0, call.len() / 2, call.len()][(batch + number) % 3];
            peer.write_all(&call[..length]).await.unwrap();
            peers.push(peer);
        }
    }
}

/// Announces 1 MiB records on many connections. The server must not use memory for bytes that were not sent.
async fn announced_records_take_no_memory(running: &Running) {
    let before = resident();
    let mut peers = Vec::new();
    for _ in 0..200 {
        let mut peer = TcpStream::connect(running.address).await.unwrap();
        peer.write_all(&marker(MEGABYTE)).await.unwrap();
        peer.write_all(&[0; 100]).await.unwrap();
        peers.push(peer);
    }
    tokio::time::sleep(STALL_TIMEOUT / 2).await;
    let held = resident().saturating_sub(before);
    assert!(held < 64 * MEGABYTE, "{} MiB for 200 announcements", held / MEGABYTE);
}

/// Waits until no more sockets are open than before.
async fn settle(before: usize) {
    let began = Instant::now();
    while descriptors().sockets > before {
        assert!(began.elapsed() < TIMEOUT, "{} sockets, {before} before", descriptors().sockets);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

struct Descriptors {
    sockets: usize,
    files: usize,
    pipes: usize,
}

fn descriptors() -> Descriptors {
    let all = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| entry.ok()?.path().read_link().ok());
    let (sockets, files): (Vec<_>, Vec<_>) = all.partition(|target| target.to_string_lossy().starts_with("socket:"));
    let pipes = files.iter().filter(|target| target.to_string_lossy().starts_with("pipe:")).count();
    Descriptors { sockets: sockets.len(), files: files.len() - pipes, pipes }
}

/// The resident set size of the process, in bytes.
fn resident() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = text.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}
