//! Tests of senders and receivers, each against scripted peers.

use std::{collections::VecDeque, future::pending};

use bytes::Bytes;
use forebay_cluster::{
    View,
    control::{CallError, Control},
};
use forebay_fixtures::{apply, in_virtual_time, no_delegations::NoDelegations, virtual_time};
use forebay_meta::state::{RingRecord, State};
use forebay_proto::cluster::Weight;
use forebay_store::{CacheOptions, StoreOptions};
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::{copies::Settling, *};

/// Peers that never respond. Each request has a clone of the `Arc`.
struct Busy(Arc<()>);

#[async_trait]
impl Control for Busy {
    async fn call(&self, _: NodeId, _: Topic, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        pending().await
    }
}

#[async_trait]
impl ChunkPeers for Busy {
    async fn fetch(&self, _: NodeId, _: u64, _: ChunkKey, _: u64, _: bool) -> PeerFetch {
        let _request = self.0.clone();
        pending().await
    }

    fn usual_time(&self, _: NodeId) -> Option<Duration> {
        None
    }
}

/// Peers that have every chunk.
struct Prompt;

#[async_trait]
impl ChunkPeers for Prompt {
    async fn fetch(&self, _: NodeId, _: u64, _: ChunkKey, length: u64, _: bool) -> PeerFetch {
        PeerFetch::Here(vec![0; length as usize].into())
    }

    fn usual_time(&self, _: NodeId) -> Option<Duration> {
        None
    }
}

fn chunk(index: u32) -> Offered {
    Offered { file: 1, version: 1, index, length: 1, export: 1, expires: None, claim: 1, idle: 0 }
}

fn node() -> (tempfile::TempDir, Arc<Busy>, Arc<Transfers>) {
    let (directory, peers) = (tempfile::tempdir().unwrap(), Arc::new(Busy(Arc::default())));
    let store = Some(StoreOptions { bytes: Some(256 << 20), ..StoreOptions::at(directory.path()) });
    let cache = Cache::open(CacheOptions { store, ..CacheOptions::ram(1 << 20) }).unwrap();
    let transfers = Transfers::new(cache, peers.clone(), coherence(peers.clone()));
    (directory, peers, transfers)
}

#[test]
fn copies_follow_a_ring_that_has_settled_or_that_never_settles() {
    let start = Instant::now();
    let followed = |epoch_at: fn(u64) -> u64| {
        let mut settling = Settling::default();
        let observe = |at| {
            let earlier = settling.observe(&Layout::of_nodes(epoch_at(at), &[1]), start + Duration::from_secs(at))?;
            Some((at, earlier[0].ring.epoch().0))
        };
        (0..700).filter_map(observe).collect::<Vec<_>>()
    };
    assert!(followed(|_| 7).is_empty());
    assert_eq!(followed(|at| (at / 10).min(2)), [(80, 0)]);
    assert_eq!(followed(|at| at / 40), [(340, 0), (660, 8)]);
}

#[tokio::test]
async fn copies_whose_stripe_owner_has_left_are_due_for_a_copy_of_their_own() {
    let ((_directory, _, transfers), earlier) = (node(), Layout::of_nodes(1, &[1, 2, 3, 4]));
    let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
    let files = |owner| (1..200).filter(|file| earlier.owner(place_of(*file, 0)) == NodeId(owner)).collect::<Vec<_>>();
    for (file, claim) in files(2).into_iter().chain(files(3)).zip([Claim::Copy, Claim::HotCopy].repeat(100)) {
        let key = ChunkKey { file, version: 1, index: 0 };
        cache.receive(key, Bytes::from_static(b"data"), placement, claim).await;
        cache.flush().await.unwrap();
        cache.set_offered(&key, true);
    }
    for (nodes, expected) in [([1, 2, 3, 4, 5].as_slice(), Vec::new()), (&[1, 3, 4, 5], files(2))] {
        transfers.promote_orphans(&Layout::of_nodes(2, nodes), &earlier).await;
        let due = cache.scan(|chunk| !chunk.is_offered && chunk.copy_claim().is_some());
        assert_eq!(due.flatten().map(|chunk| chunk.key.file).collect::<BTreeSet<_>>(), BTreeSet::from_iter(expected));
    }
}

#[tokio::test]
async fn hot_chunk_stays_protected_at_its_copy_holder_and_until_its_stripe_owner_stores_it() {
    let ((_directory, _, transfers), layout) = (node(), Layout::of_nodes(1, &[1, 2, 3]));
    let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
    let mut files = (1..).filter(|file| layout.owner(place_of(*file, 0)) == NodeId(2));
    for (holder, is_stored, is_spare) in [(1, true, false), (3, true, true), (3, false, false)] {
        let file = files.find(|file| layout.copy_holder(place_of(*file, 0)) == Some(NodeId(holder))).unwrap();
        let key = ChunkKey { file, version: 1, index: 0 };
        cache.receive(key, Bytes::from_static(b"data"), placement, Claim::Reused { idle: 0 }).await;
        cache.flush().await.unwrap();
        cache.get(&key).await.unwrap();
        let stored = || cache.scan(|chunk| chunk.key == key).flatten().next().unwrap();
        let chunk = Offered::new(&stored(), stored().claim());
        transfers.record_offered(&layout, &[Receipt { chunk, is_stored }]);
        assert_eq!(stored().is_copy, is_spare, "holder {holder}, stored: {is_stored}");
    }
}

#[tokio::test]
async fn hole_moves_without_a_fetch_and_counts_as_its_block() {
    let [(_first, _, sender), (_second, _, receiver)] = [node(), node()];
    let (key, placement) = (chunk(5).key(), Placement { durable: true, ..Placement::default() });
    sender.cache.receive(key, vec![0; 1 << 20].into(), placement, Claim::Reused { idle: 0 }).await;
    sender.cache.flush().await.unwrap();
    let offered = sender.offers().flatten().next().unwrap();
    assert_eq!(receiver.receive(NodeId(2), offered).await, Some(sender.cache.stats().nvme.bytes));
    receiver.cache.flush().await.unwrap();
    assert!(receiver.cache.get(&key).await.unwrap().0 == vec![0; 1 << 20]);
}

/// Peers that accept every offer after a delay, and answer nothing else.
#[derive(Clone, Copy)]
struct Receivers {
    delay: Duration,
    taken_bytes: u64,
}

impl Receivers {
    fn sender(self, cache: Arc<Cache>) -> Arc<Transfers> {
        Transfers::new(cache, Arc::new(Busy(Arc::default())), coherence(Arc::new(self)))
    }
}

#[async_trait]
impl Service<Offer> for Receivers {
    async fn handle(&self, _: NodeId, Offer(chunks): Offer) -> Option<Option<Acceptance>> {
        tokio::time::sleep(self.delay).await;
        Some(Some(Acceptance { stored: vec![true; chunks.len()], taken_bytes: self.taken_bytes }))
    }
}

#[async_trait]
impl Control for Receivers {
    async fn call(&self, _: NodeId, topic: Topic, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
        if topic != Offer::TOPIC {
            return pending().await;
        }
        Ok(rpc::handler::<Offer, _>(Arc::new(*self)).answer(NodeId(1), body).await.unwrap())
    }
}

#[apply(in_virtual_time)]
async fn sender_pauses_only_for_a_busy_receiver_that_has_taken_data() {
    // An offer and the empty one take one delay each, and the longest pause takes four.
    for (delay_ms, taken_bytes, expected_delays) in [(3, 1, 2), (100, 1, 6), (100, 0, 1)] {
        let receivers = Receivers { delay: Duration::from_millis(delay_ms), taken_bytes };
        let transfers = receivers.sender(Cache::open(CacheOptions::ram(1 << 20)).unwrap());
        let (mut outbox, began) = (Outbox::default(), Instant::now());
        outbox.add(NodeId(2), chunk(0));
        assert_eq!(transfers.send_paced(&mut outbox, NodeId(2)).await.len(), 1);
        let delays = began.elapsed().div_duration_f64(receivers.delay).round() as u64;
        assert_eq!(delays, expected_delays, "{delay_ms} ms, {taken_bytes} bytes");
    }
}

#[tokio::test]
async fn receiver_counts_only_the_chunks_that_its_store_lacked() {
    let (_directory, peers, sender) = node();
    let transfers = Transfers::new(sender.cache.clone(), Arc::new(Prompt), coherence(peers));
    for (chunks, expected_bytes) in [(3, 3), (3, 0), (5, 2)] {
        let response = transfers.handle(NodeId(2), Offer((0..chunks).map(chunk).collect())).await;
        let Acceptance { stored, taken_bytes } = response.unwrap().unwrap();
        assert_eq!((stored, taken_bytes), (vec![true; chunks as usize], expected_bytes));
    }
}

#[tokio::test]
async fn copies_follow_a_new_ring_during_a_long_pass_which_then_completes() {
    const BEFORE: [u64; 3] = [1, 2, 3];
    const AFTER: [u64; 3] = [1, 3, 4];
    let (_directory, _, transfers) = node();
    let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
    let layouts = &[Layout::of_nodes(1, &BEFORE), Layout::of_nodes(2, &AFTER)];
    let owned_by = |owners: [u64; 2]| {
        let files = (1..).filter(move |file| layouts.each_ref().map(|it| it.owner(place_of(*file, 0)).0) == owners);
        files.map(|file| ChunkKey { file, version: 1, index: 0 })
    };
    let [orphan, moved] = [[2, 1], [1, 4]].map(|owners| owned_by(owners).next().unwrap());
    let reused = owned_by([3, 3]).take(10 * OFFER_CHUNKS).chain([moved]).map(|key| (key, Claim::Reused { idle: 0 }));
    for (key, claim) in reused.chain([(orphan, Claim::Copy)]) {
        cache.receive(key, Bytes::from_static(b"data"), placement, claim).await;
    }
    cache.flush().await.unwrap();
    cache.set_offered(&moved, true);
    let is_copy = |key| cache.scan(|chunk| chunk.key == key).flatten().next().unwrap().is_copy;
    let due = || cache.scan(|chunk| !chunk.is_offered && chunk.copy_claim().is_some()).flatten().count();

    virtual_time::test(|| async {
        let sender = Receivers { delay: Duration::from_secs(14), taken_bytes: 0 }.sender(cache.clone());
        let (views, leases) = (watch::Sender::new(view(1, BEFORE)), watch::Sender::new(None));
        tokio::spawn(sender.coherence.clone().run(views.subscribe(), leases.subscribe()));
        tokio::spawn(async move { sender.keep_copies().await });
        tokio::time::sleep(Duration::from_secs(5)).await;
        views.send_replace(view(2, AFTER));
        assert!(is_copy(orphan) && !is_copy(moved));
        // The ring settles in a minute, and the sender looks at it after each offer.
        tokio::time::sleep(Duration::from_secs(60 + 2 * 14)).await;
        assert!(due() > OFFER_CHUNKS, "the pass is too short for this test");
        assert!(!is_copy(orphan), "the last copy is still evicted first");
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(due(), 0);
        assert!(is_copy(moved), "the new stripe owner was not offered its chunk");
    });
}

/// Peers that accept every offer at once, and record who got it.
#[derive(Default)]
struct Recorder(parking_lot::Mutex<Vec<u64>>);

#[async_trait]
impl Control for Recorder {
    async fn call(&self, to: NodeId, topic: Topic, body: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        self.0.lock().extend((topic == Offer::TOPIC).then_some(to.0));
        Receivers { delay: Duration::ZERO, taken_bytes: 0 }.call(to, topic, body, limit).await
    }
}

#[tokio::test]
async fn copy_is_replaced_however_briefly_its_node_has_stayed() {
    const RINGS: [[u64; 3]; 2] = [[1, 2, 3], [1, 2, 4]];
    let (_directory, peers, transfers) = node();
    let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
    let layouts = RINGS.map(|nodes| Layout::of_nodes(1, &nodes));
    let holders = |place| layouts.each_ref().map(|it| (it.owner(place).0, it.copy_holder(place).unwrap().0));
    let file = (1..).find(|file| holders(place_of(*file, 0)) == [(1, 2), (1, 4)]).unwrap();
    let key = ChunkKey { file, version: 1, index: 0 };
    cache.receive(key, Bytes::from_static(b"data"), placement, Claim::Reused { idle: 0 }).await;
    cache.flush().await.unwrap();
    cache.set_offered(&key, true);
    for (stay, expected) in [(100, [4, 4, 2].as_slice()), (20, &[4, 2])] {
        virtual_time::test(|| async {
            let recorder = Arc::new(Recorder::default());
            let sender = Transfers::new(cache.clone(), peers.clone(), coherence(recorder.clone()));
            let (views, leases) = (watch::Sender::new(view(1, RINGS[0])), watch::Sender::new(None));
            tokio::spawn(sender.coherence.clone().run(views.subscribe(), leases.subscribe()));
            tokio::spawn(async move { sender.keep_copies().await });
            tokio::time::sleep(Duration::from_secs(5)).await;
            views.send_replace(view(2, RINGS[1]));
            cache.set_offered(&key, false);
            tokio::time::sleep(Duration::from_secs(stay)).await;
            views.send_replace(view(3, RINGS[0]));
            tokio::time::sleep(Duration::from_secs(70)).await;
            assert_eq!(*recorder.0.lock(), expected, "after a stay of {stay} s");
        });
    }
}

/// Peers that refuse every offer until an instant, and then accept them.
struct Interrupted(Instant);

#[async_trait]
impl Control for Interrupted {
    async fn call(&self, to: NodeId, topic: Topic, body: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        if topic == Offer::TOPIC && Instant::now() < self.0 {
            return Ok(Bytes::new());
        }
        Receivers { delay: Duration::ZERO, taken_bytes: 0 }.call(to, topic, body, limit).await
    }
}

#[tokio::test]
async fn move_outlasts_an_interruption_and_ends_when_no_node_serves() {
    let (_directory, peers, transfers) = node();
    let (cache, placement) = (&transfers.cache, Placement { durable: true, ..Placement::default() });
    for key in (1..100).map(|file| ChunkKey { file, version: 1, index: 0 }) {
        cache.receive(key, Bytes::from_static(b"data"), placement, Claim::Reused { idle: 0 }).await;
    }
    cache.flush().await.unwrap();
    for (interruption, all_leave) in [(0, false), (5, false), (600, false), (600, true)] {
        virtual_time::test(|| async {
            let control = Arc::new(Interrupted(Instant::now() + Duration::from_secs(interruption)));
            let sender = Transfers::new(cache.clone(), peers.clone(), coherence(control));
            let (views, leases) = (watch::Sender::new(view(1, [1, 2, 3])), watch::Sender::new(None));
            tokio::spawn(sender.coherence.clone().run(views.subscribe(), leases.subscribe()));
            tokio::time::sleep(Duration::from_secs(1)).await;
            let others = async {
                tokio::time::sleep(Duration::from_secs(30)).await;
                if all_leave {
                    views.send_replace(view(2, []));
                }
            };
            let (is_moved, ()) = tokio::join!(sender.move_out(), others);
            let MoveProgress { done_bytes, bytes } = sender.progress().unwrap();
            assert_eq!((is_moved, done_bytes == bytes), (!all_leave, !all_leave), "{interruption} s");
        });
    }
}

fn view<const N: usize>(epoch: u64, nodes: [u64; N]) -> Option<Arc<View>> {
    let members = nodes.map(|node| (NodeId(node), Weight::STANDARD.units())).into();
    let mut view = View::if_changed(&State::default(), (NodeId(1), 1), None)?;
    view.ring = RingRecord { epoch, members, since_ms: 0 };
    Some(Arc::new(view))
}

#[tokio::test]
async fn senders_share_the_fetches_of_a_receiver() {
    let (_directory, peers, transfers) = node();
    for (senders, chunks, expected) in [(1, 32, 8), (4, 32, 8), (12, 32, 12), (4, 512, 32)] {
        let mut offers = VecDeque::new();
        // Each sender follows its first offer with a second.
        for _ in 0..2 * senders {
            offers.truncate(senders - 1);
            offers.push_front(transfers.handle(NodeId(2), Offer((0..chunks).map(chunk).collect())));
            assert!((&mut offers[0]).now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&peers.0) - 1, expected, "{senders} senders");
    }
}

fn coherence(control: Arc<dyn Control>) -> Arc<Coherence> {
    Coherence::new(NodeId(1), 1, control, None, Arc::new(NoDelegations))
}
