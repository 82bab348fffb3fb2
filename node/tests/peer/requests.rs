//! Peer requests: their replies, concurrency and cancellation.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_cluster::chunks::{Fetched, PeerError, PeerServerOptions, Provided};
use forebay_fixtures::{apply, eventually, in_virtual_time, virtual_time::pace};
use forebay_proto::cluster::{
    RingEpoch,
    frame::{IN_FLIGHT_MAX, Refusal},
};
use futures_util::future::join_all;
use tokio::sync::{Barrier, Notify};

use crate::common::{
    CLIENT, Cluster, EPOCH, Node, Provider, SERVER, TIMEOUT, connect, content, data, fetch, one_connection, open, pair,
    whole,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetched_bytes_are_unchanged() {
    let provider = Provider::new(|caller, fetch| async move {
        assert_eq!((caller.node, caller.epoch), (CLIENT, EPOCH));
        data(&fetch)
    });
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let plain = Node::start(open(SERVER), provider, PeerServerOptions::default()).await;
    let plain_client = connect(open(CLIENT), plain.address, one_connection());
    for client in [&client, &plain_client] {
        let parts = [(0, 0, 1), (1, 0, 1 << 20), (2, 4097, 65_537), (3, (1 << 20) - 1, 1), (4, 123, 16_384)];
        for (chunk, offset, length) in parts {
            let wanted = fetch(chunk, offset, length);
            let result = client.peer.fetch(EPOCH, wanted, TIMEOUT).await.unwrap();
            assert!(result == Fetched::Data { bytes: content(&wanted), eof: chunk % 2 == 1 }, "{wanted:?}");
        }
        client.peer.close().await;
    }
    assert_eq!(client.metrics.value("forebay_peer_requests_total{outcome=\"data\"}"), 5.0);
    let received = client.metrics.value("forebay_peer_received_bytes_total");
    assert_eq!(received, f64::from(1 + (1 << 20) + 65_537 + 1 + 16_384));
    assert_eq!(node.stop().await.value("forebay_peer_served_bytes_total"), received);
    plain.stop().await;
}

/// Each end uses kernel TLS if it can, unless it is told not to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_replies_of_any_length_arrive_whichever_end_uses_rustls() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for (server_rustls, client_rustls) in [(false, false), (true, false), (false, true)] {
        let cluster = Cluster::new();
        let identity = |node, rustls| if rustls { cluster.node(node).without_kernel_tls() } else { cluster.node(node) };
        let node = Node::start(identity(SERVER, server_rustls), Provider::full(), PeerServerOptions::default()).await;
        let client = connect(identity(CLIENT, client_rustls), node.address, one_connection());
        // Most are within a few bytes of a whole number of records.
        let lengths = (0..40).map(|_| (random.u32(..5) << 14).saturating_add_signed(random.i32(-60..60)).max(1));
        let wanted: Vec<_> =
            lengths.chain([1 << 20; 3]).zip(0..).map(|(length, chunk)| fetch(chunk, 0, length)).collect();
        let results = join_all(wanted.iter().map(|wanted| client.peer.fetch(EPOCH, *wanted, TIMEOUT))).await;
        for (wanted, result) in wanted.iter().zip(results) {
            assert!(matches!(result, Ok(Fetched::Data { bytes, .. }) if bytes == content(wanted)), "{wanted:?}");
        }
        assert_eq!(node.stop().await.refused("protocol") + client.metrics.refused("protocol"), 0.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_provider_result_reaches_requester() {
    let provider = Provider::new(|_, fetch| {
        std::future::ready(match fetch.chunk {
            0 => Provided::Miss,
            1 => Provided::Busy,
            2 => Provided::Refused(Refusal::UnknownFile),
            3 => Provided::Data { bytes: vec![0; fetch.range.length() + 1].into(), eof: false },
            4 => Provided::Data { bytes: vec![0; 99].into(), eof: false },
            5 => Provided::Data { bytes: vec![].into(), eof: true },
            _ => data(&fetch),
        })
    });
    let (node, client) = pair(provider, PeerServerOptions::default()).await;
    let expected = [
        Fetched::Miss,
        Fetched::Busy,
        Fetched::Refused(Refusal::UnknownFile),
        Fetched::Refused(Refusal::Failed),
        Fetched::Refused(Refusal::Failed),
        Fetched::Data { bytes: vec![].into(), eof: true },
    ];
    for (chunk, result) in (0..).zip(expected) {
        assert_eq!(client.peer.fetch(EPOCH, fetch(chunk, 0, 100), TIMEOUT).await, Ok(result));
    }
    let text = {
        let mut text = String::new();
        client.metrics.inner.render(&mut text);
        text
    };
    assert!(text.contains("forebay_peer_fetch_seconds_count{side=\"out\"} 1"), "{text}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_beyond_in_flight_limit_are_queued() {
    // No request is answered until the connection's maximum number are in flight.
    let barrier = Arc::new(Barrier::new(IN_FLIGHT_MAX));
    let provider = Provider::new(move |_, fetch| {
        let barrier = barrier.clone();
        async move {
            barrier.wait().await;
            data(&fetch)
        }
    });
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let wanted: Vec<_> = (0..3 * IN_FLIGHT_MAX as u32).map(|chunk| fetch(chunk, chunk, 1000 + chunk)).collect();
    let results = join_all(wanted.iter().map(|fetch| client.peer.fetch(EPOCH, *fetch, TIMEOUT))).await;
    for (wanted, result) in wanted.iter().zip(results) {
        assert!(matches!(result, Ok(Fetched::Data { bytes, .. }) if bytes == content(wanted)), "{wanted:?}");
    }
    assert_eq!(provider.started(), 3 * IN_FLIGHT_MAX);
    node.stop().await;
}

/// A provider that withholds chunk 0 until it is notified.
fn slow_first_chunk() -> (Arc<Provider>, Arc<Notify>) {
    let release = Arc::new(Notify::new());
    let notify = release.clone();
    let provider = Provider::new(move |_, fetch| {
        let notify = notify.clone();
        async move {
            if fetch.chunk == 0 {
                notify.notified().await;
            }
            data(&fetch)
        }
    });
    (provider, release)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavily_used_connection_is_replaced_without_losing_requests() {
    const CONNECTIONS: &str = "forebay_peer_connections{side=\"in\"}";
    let (provider, release) = slow_first_chunk();
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let slow = client.peer.fetch(EPOCH, whole(0), 10 * TIMEOUT);
    let many = async {
        eventually("the request has started", || provider.started() == 1).await;
        for _ in 0..340 {
            for result in join_all((0..100).map(|at| client.peer.fetch(EPOCH, fetch(1, at, 1), TIMEOUT))).await {
                assert!(matches!(result, Ok(Fetched::Data { .. })), "{result:?}");
            }
        }
        node.metrics.until(CONNECTIONS, |count| count == 2.0).await;
        release.notify_one();
    };
    assert!(matches!(tokio::join!(slow, many).0, Ok(Fetched::Data { .. })));
    node.metrics.until(CONNECTIONS, |count| count == 1.0).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_request_does_not_block_others() {
    let (provider, release) = slow_first_chunk();
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let slow = client.peer.fetch(EPOCH, whole(0), TIMEOUT);
    let quick = async {
        eventually("the request has started", || provider.started() == 1).await;
        for chunk in 1..20 {
            assert!(matches!(client.peer.fetch(EPOCH, whole(chunk), TIMEOUT).await, Ok(Fetched::Data { .. })));
        }
        release.notify_one();
    };
    let (slow, ()) = tokio::join!(slow, quick);
    assert!(matches!(slow, Ok(Fetched::Data { .. })));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_stale_ring_epoch_gets_current_epoch() {
    let provider = Provider::full();
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let fetch_at = |epoch| client.peer.fetch(RingEpoch(epoch), fetch(0, 0, 10), TIMEOUT);
    assert!(matches!(fetch_at(EPOCH.0).await, Ok(Fetched::Data { .. })));
    provider.epoch.store(EPOCH.0 + 5, Ordering::SeqCst);
    let begun = provider.started();
    assert_eq!(fetch_at(EPOCH.0).await, Ok(Fetched::Stale(RingEpoch(EPOCH.0 + 5))));
    assert_eq!(provider.started(), begun, "the provider must not be called");
    assert_eq!(client.peer.epoch(), RingEpoch(EPOCH.0 + 5));
    // A peer with a newer ring epoch than the node's is served, since chunk contents do not depend on the ring.
    for epoch in [EPOCH.0 + 5, EPOCH.0 + 6] {
        assert!(matches!(fetch_at(epoch).await, Ok(Fetched::Data { .. })));
    }
    assert_eq!(node.stop().await.value("forebay_peer_served_total{outcome=\"stale\"}"), 1.0);
}

/// A guard that counts its live instances.
struct Alive(Arc<AtomicUsize>);

impl Alive {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count.clone())
    }
}

impl Drop for Alive {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[apply(in_virtual_time)]
async fn cancellation_stops_request_at_serving_node() {
    tokio::spawn(pace());
    let alive = Arc::new(AtomicUsize::new(0));
    let provider = {
        let alive = alive.clone();
        Provider::new(move |_, fetch| {
            let alive = Alive::new(&alive);
            async move {
                if fetch.chunk == 0 {
                    std::future::pending::<()>().await;
                }
                drop(alive);
                data(&fetch)
            }
        })
    };
    let (node, client) = pair(provider, PeerServerOptions::default()).await;
    let client = Arc::new(client);
    // Eight requests fill the connection's in-flight limit, so the last two never start.
    let tasks: Vec<_> = (0..10)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.peer.fetch(EPOCH, whole(0), TIMEOUT).await })
        })
        .collect();
    eventually("8 requests are running", || alive.load(Ordering::SeqCst) == 8).await;
    tasks.iter().for_each(|task| task.abort());
    node.metrics.until("forebay_peer_served_total{outcome=\"cancelled\"}", |count| count == 10.0).await;
    assert_eq!(alive.load(Ordering::SeqCst), 0);
    client.metrics.until("forebay_peer_requests_total{outcome=\"cancelled\"}", |count| count == 10.0).await;
    // A deadline also cancels a request, and no cancellation leaks a slot.
    let began = Instant::now();
    let late = join_all((0..200).map(|_| client.peer.fetch(EPOCH, fetch(0, 0, 1), Duration::from_millis(200)))).await;
    assert!(late.iter().all(|result| *result == Err(PeerError::Deadline)), "{late:?}");
    assert!(began.elapsed() < Duration::from_millis(300));
    eventually("no request is running", || alive.load(Ordering::SeqCst) == 0).await;
    let after = join_all((1..200).map(|chunk| client.peer.fetch(EPOCH, fetch(chunk, 0, 1), TIMEOUT))).await;
    assert!(after.iter().all(|result| matches!(result, Ok(Fetched::Data { .. }))));
    node.stop().await;
}

#[apply(in_virtual_time)]
async fn hedge_delay_follows_peer_latency() {
    tokio::spawn(pace());
    const SLOW: Duration = Duration::from_millis(40);
    let provider = Provider::new(|_, fetch| async move {
        if fetch.chunk == 1 {
            tokio::time::sleep(SLOW).await;
        }
        data(&fetch)
    });
    let (node, client) = pair(provider, PeerServerOptions::default()).await;
    assert_eq!(client.peer.hedge_after(), None);
    for _ in 0..100 {
        client.peer.fetch(EPOCH, fetch(0, 0, 100), TIMEOUT).await.unwrap();
    }
    let quick = client.peer.hedge_after().unwrap();
    join_all((0..100).map(|_| client.peer.fetch(EPOCH, fetch(1, 0, 100), TIMEOUT))).await;
    let slow = client.peer.hedge_after().unwrap();
    println!("hedged after {quick:?} when quick, {slow:?} when slow");
    assert!(quick < SLOW && slow >= SLOW, "{quick:?} {slow:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_completes_started_requests() {
    let release = Arc::new(tokio::sync::Semaphore::new(0));
    let provider = {
        let release = release.clone();
        // Generate the data first: under emulation that would use up the node's drain timeout.
        let bytes = content(&whole(0));
        Provider::new(move |_, _| {
            let (release, data) = (release.clone(), Provided::Data { bytes: bytes.clone(), eof: false });
            async move {
                release.acquire().await.unwrap().forget();
                data
            }
        })
    };
    let (node, client) = pair(provider.clone(), PeerServerOptions::default()).await;
    let requests = join_all((0..12).map(|chunk| client.peer.fetch(EPOCH, whole(chunk), TIMEOUT)));
    let draining = async {
        eventually("8 requests have started", || provider.started() == 8).await;
        node.drain();
        // Queued requests are refused before the started ones complete.
        node.metrics.until("forebay_peer_served_total{outcome=\"refused\"}", |count| count == 4.0).await;
        // So is one that arrives during the drain.
        assert_eq!(client.peer.fetch(EPOCH, whole(12), TIMEOUT).await, Ok(Fetched::Refused(Refusal::Draining)));
        release.add_permits(8);
        node.stop().await
    };
    let (results, metrics) = tokio::join!(requests, draining);
    let data = results.iter().filter(|result| matches!(result, Ok(Fetched::Data { .. }))).count();
    let refused = results.iter().filter(|result| **result == Ok(Fetched::Refused(Refusal::Draining))).count();
    assert_eq!((data, refused), (8, 4), "{results:?}");
    assert_eq!(metrics.value("forebay_peer_connections{side=\"in\"}"), 0.0);
    assert_eq!(metrics.value("forebay_peer_held_bytes"), 0.0);
}
