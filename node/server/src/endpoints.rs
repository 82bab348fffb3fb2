//! The client connections of each floating address that this node holds.
//!
//! An address is given up in three steps. [`Endpoint::quiesce`] lets the running calls end, but leaves the sockets open,
//! because a client that reconnected before the next holder is ready would back off for seconds.
//! [`Endpoint::mark_moved`] stops the calls that have not ended, and [`Endpoint::reset`] resets the connections.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The latest endpoint of each address of this node's pool.
#[derive(Debug, Default)]
pub struct Endpoints(Mutex<HashMap<IpAddr, Arc<Endpoint>>>);

impl Endpoints {
    /// Begins to track the connections to an address.
    pub fn open(&self, address: IpAddr) -> Arc<Endpoint> {
        self.0.lock().entry(address).insert_entry(Arc::default()).get().clone()
    }

    pub(crate) fn find(&self, address: IpAddr) -> Option<Arc<Endpoint>> {
        self.0.lock().get(&address.to_canonical()).cloned()
    }

    /// Whether this node has a pool of addresses.
    pub(crate) fn is_used(&self) -> bool {
        !self.0.lock().is_empty()
    }
}

#[derive(Debug, Default)]
pub struct Endpoint {
    /// Connections read no more calls.
    pub(crate) paused: CancellationToken,
    pub(crate) closed: CancellationToken,
    has_moved: AtomicBool,
    next_id: AtomicU64,
    /// Each connection's peer, and whether the connection has paused.
    connections: Mutex<BTreeMap<u64, (SocketAddr, bool)>>,
}

impl Endpoint {
    pub fn peers(&self) -> BTreeSet<SocketAddr> {
        self.connections.lock().values().map(|(peer, _)| *peer).collect()
    }

    /// Stops reading calls, and waits until those already read are answered.
    pub async fn quiesce(&self) {
        self.paused.cancel();
        while self.connections.lock().values().any(|(_, is_idle)| !is_idle) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The last replies are still in the sockets.
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    /// Keeps waiting NFSv3 mutations from starting, since their clients repeat them at the next holder.
    pub fn mark_moved(&self) {
        self.has_moved.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.load(Ordering::SeqCst)
    }

    /// Resets all connections, including those that are still in the listen queue.
    pub fn reset(&self) {
        self.mark_moved();
        self.closed.cancel();
    }

    pub(crate) fn register(&self, peer: SocketAddr) -> Registration<'_> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.connections.lock().insert(id, ((peer.ip().to_canonical(), peer.port()).into(), false));
        Registration { endpoint: self, id }
    }
}

/// Lists a connection until dropped.
pub(crate) struct Registration<'a> {
    endpoint: &'a Endpoint,
    id: u64,
}

impl Registration<'_> {
    pub(crate) fn mark_idle(&self) {
        self.endpoint.connections.lock().entry(self.id).and_modify(|(_, is_idle)| *is_idle = true);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.endpoint.connections.lock().remove(&self.id);
    }
}
