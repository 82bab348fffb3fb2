//! Requests for a chunk that the stripe owner must first fetch. A single request also specifies how to fetch it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_cluster::chunks::{Caller, ChunkProvider, Fetched, FillNotifier, PeerError, PeerServerOptions, Provided};
use forebay_fixtures::{apply, in_virtual_time, virtual_time::pace};
use forebay_proto::{
    cluster::{
        RingEpoch,
        frame::{Data, Fetch, PayloadLength, PeerOp, ReplyBody, Request, Want},
    },
    xdr::Opaque,
};
use futures_util::future::BoxFuture;
use tokio::{net::TcpListener, sync::Notify};

use crate::common::{CLIENT, EPOCH, Node, Raw, SERVER, TIMEOUT, connect, content, data, one_connection, open, whole};

const FILL_TIMEOUT: Duration = Duration::from_millis(400);

fn how() -> Opaque<{ forebay_proto::cluster::frame::FILL_REQUEST_MAX }> {
    Opaque::new(&b"like this"[..]).unwrap()
}

/// Returns the next request that is not a ping.
async fn next(raw: &mut Raw) -> (u64, PeerOp) {
    loop {
        match raw.head().await.expect("a request") {
            Request { id, op: PeerOp::Ping, .. } => raw.reply(id, ReplyBody::Pong(EPOCH)).await,
            Request { id, op, .. } => return (id, op),
        }
    }
}

async fn reply_with_data(raw: &mut Raw, id: u64, fetch: &Fetch) {
    let length = PayloadLength::new(fetch.range.length()).unwrap();
    raw.reply(id, ReplyBody::Data(Data { length, eof: false })).await;
    raw.send(&content(fetch)).await;
}

#[apply(in_virtual_time)]
async fn coming_reply_extends_deadline_and_silence_times_out() {
    tokio::spawn(pace());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = connect(open(CLIENT), listener.local_addr().unwrap(), one_connection());
    let owner = async {
        let mut raw = Raw::accepted(&listener).await;
        let (id, op) = next(&mut raw).await;
        let PeerOp::Want(Want { fetch, how: sent_how, .. }) = op else { panic!("{op:?}") };
        assert_eq!((fetch, sent_how), (whole(0), how()));
        raw.reply(id, ReplyBody::Coming).await;
        tokio::time::sleep(FILL_TIMEOUT * 2).await;
        reply_with_data(&mut raw, id, &fetch).await;
        // The second request is never answered, so the peer cancels it.
        let (silent, _) = next(&mut raw).await;
        let (id, op) = next(&mut raw).await;
        assert_eq!((id, op), (silent, PeerOp::Cancel));
        raw
    };
    let requests = async {
        let result = client.peer.want(EPOCH, whole(0), Some(how()), (FILL_TIMEOUT, TIMEOUT)).await;
        assert_eq!(result, Ok(Fetched::Data { bytes: content(&whole(0)), eof: false }));
        let began = Instant::now();
        let result = client.peer.want(EPOCH, whole(1), Some(how()), (FILL_TIMEOUT, TIMEOUT)).await;
        assert_eq!(result, Err(PeerError::Deadline));
        assert!(began.elapsed() < TIMEOUT / 2);
    };
    let _connection = tokio::join!(requests, owner).1;
    client.peer.close().await;
}

/// A stripe owner with an empty cache, whose fills complete when it is notified.
struct Filling(Notify);

impl ChunkProvider for Filling {
    fn epoch(&self) -> RingEpoch {
        EPOCH
    }

    fn fetch(&self, _: Caller, _: Fetch) -> BoxFuture<'_, Provided> {
        Box::pin(std::future::ready(Provided::Miss))
    }

    fn want(&self, _: Caller, fetch: Fetch, how: Bytes, progress: FillNotifier) -> BoxFuture<'_, Provided> {
        Box::pin(async move {
            assert_eq!(how, &b"like this"[..]);
            progress();
            self.0.notified().await;
            if fetch.chunk == 7 { Provided::Stale(RingEpoch(11)) } else { data(&fetch) }
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stripe_owner_replies_coming_before_fill_completes() {
    let provider = Arc::new(Filling(Notify::new()));
    let node = Node::start(open(SERVER), provider.clone(), PeerServerOptions::default()).await;
    let mut raw = Raw::handshake(node.address).await;
    for (id, chunk) in [(5, 0), (6, 7)] {
        let want = Want { fetch: whole(chunk), how: how(), call: 1, trace: Opaque::default() };
        raw.request(id, PeerOp::Want(want)).await;
        let (reply, _) = raw.read_reply().await.unwrap();
        assert_eq!((reply.id, reply.answer), (id, ReplyBody::Coming));
        provider.0.notify_one();
        let (reply, payload) = raw.read_reply().await.unwrap();
        match reply.answer {
            ReplyBody::Data(_) => assert_eq!(payload, content(&whole(chunk))),
            answer => assert_eq!((chunk, answer), (7, ReplyBody::Stale(RingEpoch(11)))),
        }
    }
    drop(raw);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fills_from_a_slow_source_do_not_delay_other_requests() {
    let node = Node::start(open(SERVER), Arc::new(Filling(Notify::new())), PeerServerOptions::default()).await;
    let mut raw = Raw::handshake(node.address).await;
    for id in 1..=32 {
        let want = Want { fetch: whole(0), how: how(), call: 1, trace: Opaque::default() };
        raw.request(id, PeerOp::Want(want)).await;
        let (reply, _) = tokio::time::timeout(TIMEOUT, raw.read_reply()).await.unwrap().unwrap();
        assert_eq!((reply.id, reply.answer), (id, ReplyBody::Coming));
    }
}
