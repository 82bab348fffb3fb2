//! The pool of connections to a peer follows the load.

use std::{sync::Arc, time::Duration};

use forebay_proto::cluster::{
    ClusterId, FileKey, NodeId, RingEpoch, Version,
    frame::{ChunkRange, Fetch, Priority},
};
use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use tokio::{net::TcpListener, sync::Semaphore, task::yield_now};
use tokio_util::sync::CancellationToken;

use super::{Caller, ChunkProvider, Fetched, Peer, PeerOptions, PeerServerOptions, Provided, server};
use crate::identity::PeerIdentity;

const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Answers one request for each permit.
struct Gate(Semaphore);

impl ChunkProvider for Gate {
    fn epoch(&self) -> RingEpoch {
        RingEpoch(0)
    }

    fn fetch(&self, _: Caller, _: Fetch) -> BoxFuture<'_, Provided> {
        Box::pin(async {
            self.0.acquire().await.unwrap().forget();
            Provided::Miss
        })
    }
}

#[tokio::test]
async fn connections_are_added_up_to_the_limit_while_requests_queue_and_closed_afterwards() {
    let identity = |node| PeerIdentity::open(ClusterId([1; 16]), NodeId(node));
    let (gate, listener) = (Arc::new(Gate(Semaphore::new(0))), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (address, limits) = (listener.local_addr().unwrap(), PeerServerOptions::default());
    tokio::spawn(server::serve(identity(1), gate.clone(), Arc::default(), limits, listener, CancellationToken::new()));
    let options = PeerOptions { ping_after: Duration::from_millis(5), dead_after: HANG_TIMEOUT, ..Default::default() };
    let peer = Peer::new(identity(2), NodeId(1), address, options, Arc::default());
    peer.set_connections_max(6);
    let (file, range) = (FileKey { fsid: 1, fileid: 2 }, ChunkRange::new(0, 1).unwrap());
    let fetch = Fetch { file, version: Version::from_id(3), chunk: 0, range, priority: Priority::Reader };
    let request = || peer.fetch(RingEpoch(0), fetch, HANG_TIMEOUT);
    let test = async {
        gate.0.add_permits(20);
        for _ in 0..20 {
            assert_eq!(request().await, Ok(Fetched::Miss));
        }
        assert!(peer.connections() <= 2, "one request at a time needs no more");
        let mut waiting = FuturesUnordered::new();
        while peer.connections() < 6 || waiting.len() < 200 {
            waiting.push(request());
            tokio::select! { biased; _ = waiting.next() => panic!("answered without a permit"), () = yield_now() => {} }
        }
        assert_eq!(peer.connections(), 6);
        gate.0.add_permits(waiting.len() + 2);
        assert!(waiting.all(async |result| result == Ok(Fetched::Miss)).await);
        while peer.connections() > 2 {
            yield_now().await;
        }
        assert_eq!(join_all([request(), request()]).await, [Ok(Fetched::Miss), Ok(Fetched::Miss)]);
    };
    tokio::time::timeout(HANG_TIMEOUT, test).await.unwrap();
    peer.close().await;
}
