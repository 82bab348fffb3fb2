//! The division of one client connection's calls and buffer among the exports that it uses.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_meta::state::NodeId;
use forebay_proto::nfs4::Status;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{
    endpoints::Endpoint,
    files::{Export, export::ExportId},
    memory::{CALL_BYTES_MAX, CALLS_IN_FLIGHT_MAX, Memory, UNRESERVED_MAX},
    state::fair_share::{Claim, Class, Contention, Pool, Share},
    traffic::ClientTraffic,
};

/// Smaller calls do not count against the connection's buffer.
const SMALL_CALL: usize = 16 << 10;
/// The buffer that is divided among exports. The rest is for calls that are waiting for their share.
const SHARED_BYTES: usize = CALL_BYTES_MAX / 6 * 5;
/// How long a relayed call waits for its share of the memory.
const RELAYED_WAIT: Duration = Duration::from_millis(1_500);
/// Marks a destination as a node.
const NODE: u64 = 1 << 63;

/// The admission state of one client connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLoad {
    /// The term of the node's lease in which the connection was accepted.
    pub(crate) term: OnceLock<u64>,
    /// Set if the client has connected to a floating address.
    pub(crate) endpoint: OnceLock<Arc<Endpoint>>,
    /// This node's address.
    pub(crate) local: OnceLock<std::net::IpAddr>,
    /// The client's own connection comes from a reserved port.
    pub(crate) has_reserved_port: AtomicBool,
    /// The client has closed the connection, or it has failed.
    is_closed: AtomicBool,
    lock_calls: AtomicU64,
    /// When its first REMOVE or RENAME began that was no retransmission.
    first_new_unlink: OnceLock<std::time::Instant>,
    /// See [`crate::state::callers::Callers::record`].
    last_caller: AtomicU64,
    /// The counters of the first client address that has used the connection. A peer relays the calls of many.
    traffic: OnceLock<Arc<ClientTraffic>>,
    /// Calls without a session.
    calls: Arc<Pool>,
    /// Reads while the node limits every connection to a few.
    congested_reads: Arc<Pool>,
    bytes: Arc<Pool>,
    mutations: AtomicUsize,
    contention: Contention,
    /// Where the next large call will probably go: the export of the last mutation, or the node that calls are relayed to.
    destination: AtomicU64,
    /// Another node relays the calls.
    is_relayed: AtomicBool,
    /// The socket has not taken all replies.
    has_unsent: AtomicBool,
    /// Exports on which the NFSv3 client's mutations from earlier connections have ended.
    settled: Mutex<HashMap<ExportId, Arc<OnceCell<()>>>>,
}

impl ConnectionLoad {
    pub(crate) fn set_closed(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Records the client's port. A proxy that names no client has port 0.
    pub(crate) fn set_port(&self, port: u16) {
        self.has_reserved_port.store((1..1024).contains(&port), Ordering::Relaxed);
    }

    /// The mutations in progress that this node has admitted, or relays to another.
    pub(crate) fn mutations(&self) -> usize {
        self.mutations.load(Ordering::Relaxed)
    }

    pub(crate) fn count_mutation(&self) -> CountedMutation<'_> {
        self.mutations.fetch_add(1, Ordering::Relaxed);
        CountedMutation(self)
    }

    /// Counts an NLM call, and returns the number of earlier ones.
    pub(crate) fn count_lock_call(&self) -> u64 {
        self.lock_calls.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn destination(&self) -> u64 {
        self.destination.load(Ordering::Relaxed)
    }

    pub(crate) fn is_forwarding(&self) -> bool {
        self.destination() & NODE != 0
    }

    pub(crate) fn set_forwarding(&self, to: NodeId) {
        self.destination.store(NODE | to.0, Ordering::Relaxed);
    }

    /// The port of a relaying node says nothing about its client's.
    pub(crate) fn set_relayed(&self) {
        self.has_reserved_port.store(false, Ordering::Relaxed);
        self.is_relayed.store(true, Ordering::Relaxed);
    }

    fn is_relayed(&self) -> bool {
        self.is_relayed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_unsent(&self, has_unsent: bool) {
        self.has_unsent.store(has_unsent, Ordering::Relaxed);
    }

    /// Records that a call has used an export.
    pub(crate) fn record_use(&self, export: &Export) {
        self.contention.record_use(export.id());
    }
}

/// One of [`ConnectionLoad::mutations`], until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedMutation<'a>(&'a ConnectionLoad);

impl Drop for CountedMutation<'_> {
    fn drop(&mut self) {
        self.0.mutations.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A call's claim on its connection.
#[derive(Debug)]
pub(crate) struct Admission<'a> {
    load: &'a ConnectionLoad,
    /// The size of the call's record.
    bytes: usize,
    shares: [Option<Share>; 4],
    mutation: Option<CountedMutation<'a>>,
    /// The call was refused because its export has used up its share.
    pub(crate) is_refused: bool,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(load: &'a ConnectionLoad, bytes: usize) -> Self {
        Self { load, bytes, shares: Default::default(), mutation: None, is_refused: false }
    }

    pub(crate) fn last_caller(&self) -> &AtomicU64 {
        &self.load.last_caller
    }

    pub(crate) fn has_reserved_port(&self) -> bool {
        self.load.has_reserved_port.load(Ordering::Relaxed)
    }

    /// Takes the call's shares, unless it has them. `slots` is the pool of the call's session, and its capacity.
    pub(crate) async fn acquire(
        &mut self,
        (export, memory): (&Export, &Memory),
        slots: Option<(&Arc<Pool>, usize)>,
        is_mutation: bool,
    ) -> Result<(), Status> {
        if self.shares[0].is_some() {
            return Ok(());
        }
        let load = self.load;
        load.record_use(export);
        if is_mutation {
            load.destination.store(export.id().number(), Ordering::Relaxed);
        }
        let (calls, calls_max) = slots.unwrap_or((&load.calls, CALLS_IN_FLIGHT_MAX));
        // A relayed call may wait only while it has its reservation at the other node.
        let until = (self.bytes > UNRESERVED_MAX && load.is_relayed()).then(|| Instant::now() + RELAYED_WAIT);
        let own = |pool, weight, capacity| (pool, Claim { weight, capacity }, None);
        let reads_max = memory.waiting_calls_max();
        let claims = [
            Some(own(calls, 1, calls_max)),
            (self.bytes > SMALL_CALL).then(|| own(&load.bytes, self.bytes, SHARED_BYTES)),
            (!is_mutation && reads_max < CALLS_IN_FLIGHT_MAX).then(|| own(&load.congested_reads, 1, reads_max)),
            (self.bytes > UNRESERVED_MAX).then(|| (&memory.shares, memory.claim(self.bytes), until)),
        ];
        let (class, mut shares) = (Class { export: export.id(), is_mutation }, [None, None, None, None]);
        for (share, claim) in shares.iter_mut().zip(claims) {
            let Some((pool, claim, until)) = claim else { continue };
            let must_yield = || until.is_some_and(|until| Instant::now() >= until) || load.contention.is_contended();
            *share = pool.acquire(class, claim, must_yield).await;
            if share.is_none() {
                self.is_refused = true;
                return Err(Status::Delay);
            }
        }
        (self.shares, self.mutation) = (shares, is_mutation.then(|| load.count_mutation()));
        Ok(())
    }

    /// Whether the client has not taken the connection's earlier replies yet.
    pub(crate) fn has_unsent_replies(&self) -> bool {
        self.load.has_unsent.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.load.is_closed()
    }

    /// Whether the connection's floating address has moved to another node.
    pub(crate) fn has_address_moved(&self) -> bool {
        self.load.endpoint.get().is_some_and(|endpoint| endpoint.has_moved())
    }

    pub(crate) fn traffic(&self) -> &'a OnceLock<Arc<ClientTraffic>> {
        &self.load.traffic
    }

    /// Set once the NFSv3 client's mutations of the export from earlier connections have ended.
    pub(crate) fn earlier_mutations_settled(&self, export: &Export) -> Arc<OnceCell<()>> {
        self.load.settled.lock().entry(export.id()).or_default().clone()
    }

    /// Whether a REMOVE or RENAME that `began` then may be a retransmission. Those come before new calls, or together with them.
    pub(crate) fn may_repeat_unlink(&self, began: std::time::Instant) -> bool {
        self.load.first_new_unlink.get().is_none_or(|first| began < *first + std::time::Duration::from_secs(1))
    }

    pub(crate) fn record_new_unlink(&self, began: std::time::Instant) {
        self.load.first_new_unlink.get_or_init(|| began);
    }
}
