//! The addresses at which clients reach the nodes as data servers (pNFS devices, RFC 8435 §5.1).
//!
//! Each node reports its own address. This module also signals the ring changes that make layouts obsolete.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Control, ThisNode, Topic},
    rpc::{self, Empty, Postcard, Rpc, Service},
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState},
};
use forebay_proto::nfs4::flex_files::DeviceId;
use forebay_telemetry::panics::permanent;
use futures_util::{StreamExt as _, stream};
use parking_lot::RwLock;
use tokio::sync::watch;

/// The polling interval for ring changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Without a ring change, the node table is scanned only once in this many polls, since it may have hundreds of nodes.
const SCAN_EVERY: u32 = 20;
/// Maximum number of concurrent address requests.
const CONCURRENCY: usize = 16;

/// Asks a node for the address at which clients reach it, if they can.
#[derive(Debug, Default)]
struct AddressRequest;

impl Rpc for AddressRequest {
    const TOPIC: Topic = Topic::Devices;
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Response = Option<SocketAddr>;
    type RequestEncoding = Empty;
    type ResponseEncoding = Postcard;
}

/// One process of a node. A restarted node is a new device, so that clients which gave up on the old one try it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Incarnation {
    node: NodeId,
    /// The boot epoch.
    epoch: u32,
}

/// The data server addresses of the cluster's nodes.
pub struct Devices {
    me: Incarnation,
    /// The address at which clients reach this node, if they can.
    own: Option<SocketAddr>,
    metadata: MetadataStore,
    control: Arc<dyn Control>,
    addresses: RwLock<HashMap<Incarnation, Option<SocketAddr>>>,
    ring_changes: watch::Sender<u64>,
}

impl std::fmt::Debug for Devices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Devices").field("me", &self.me).field("own", &self.own).finish_non_exhaustive()
    }
}

impl Devices {
    /// Starts exchanging addresses with the other nodes. Clients reach this node at `own`.
    pub fn start(node: &ThisNode, own: Option<SocketAddr>) -> Arc<Self> {
        let me = Incarnation { node: node.me, epoch: node.epoch };
        let devices = Arc::new(Self {
            me,
            own,
            metadata: node.plane.clone(),
            control: node.control.clone(),
            addresses: RwLock::new(HashMap::from([(me, own)])),
            ring_changes: watch::Sender::new(0),
        });
        node.register_service(devices.clone());
        tokio::spawn(permanent("the list of pNFS devices", follow(Arc::downgrade(&devices))));
        devices
    }

    /// Subscribes to ring changes.
    pub fn ring_changes(&self) -> watch::Receiver<u64> {
        self.ring_changes.subscribe()
    }

    /// Returns a node's device ID, if it is serving and clients can reach it.
    pub fn device(&self, node: NodeId) -> Option<DeviceId> {
        let epoch = self.metadata.read(|state| {
            let record = state.nodes.node(node).filter(|record| record.state == NodeState::Serving);
            record.map(|record| record.epoch)
        })?;
        self.addresses.read().get(&Incarnation { node, epoch }).copied().flatten()?;
        let mut device = DeviceId::default();
        device[..8].copy_from_slice(&node.0.to_be_bytes());
        device[8..12].copy_from_slice(&epoch.to_be_bytes());
        Some(device)
    }

    /// Returns a device's address, or `None` if the device no longer exists.
    pub fn address(&self, device: &DeviceId) -> Option<SocketAddr> {
        let (node, rest) = device.split_first_chunk::<8>()?;
        let (epoch, _) = rest.split_first_chunk::<4>()?;
        let incarnation = Incarnation { node: NodeId(u64::from_be_bytes(*node)), epoch: u32::from_be_bytes(*epoch) };
        self.addresses.read().get(&incarnation).copied().flatten()
    }

    /// Returns a device's address if its node is serving and responds now.
    pub(crate) async fn address_if_running(&self, device: &DeviceId) -> Option<SocketAddr> {
        let node = NodeId(u64::from_be_bytes(*device.first_chunk()?));
        self.device(node).filter(|current| current == device)?;
        if node == self.me.node { self.own } else { rpc::call(&*self.control, node, &AddressRequest).await.ok()? }
    }

    /// Fetches the addresses of new nodes. Returns whether all serving nodes have responded.
    async fn refresh(&self) -> bool {
        let (ring, nodes): (u64, HashSet<Incarnation>) = self.metadata.read(|state| {
            let serving = state.nodes.iter().filter(|(_, record)| record.state == NodeState::Serving);
            let incarnations = serving.map(|(node, record)| Incarnation { node, epoch: record.epoch });
            (state.nodes.ring().epoch, incarnations.collect())
        });
        self.addresses.write().retain(|incarnation, _| *incarnation == self.me || nodes.contains(incarnation));
        let new: Vec<Incarnation> = {
            let addresses = self.addresses.read();
            nodes.into_iter().filter(|incarnation| !addresses.contains_key(incarnation)).collect()
        };
        let fetch = |incarnation: Incarnation| async move {
            (incarnation, rpc::call(&*self.control, incarnation.node, &AddressRequest).await.ok())
        };
        let (mut requests, mut is_complete) = (stream::iter(new).map(fetch).buffer_unordered(CONCURRENCY), true);
        while let Some((incarnation, address)) = requests.next().await {
            match address {
                Some(address) => drop(self.addresses.write().insert(incarnation, address)),
                None => is_complete = false,
            }
        }
        self.ring_changes.send_if_modified(|seen| std::mem::replace(seen, ring) != ring);
        is_complete
    }
}

async fn follow(devices: Weak<Devices>) {
    let mut seen = None;
    for round in 0_u32.. {
        let Some(strong) = devices.upgrade() else { return };
        let ring = strong.metadata.read(|state| state.nodes.ring().epoch);
        // A node that restarts within its lease causes no ring change.
        if seen != Some(ring) || round.is_multiple_of(SCAN_EVERY) {
            seen = strong.refresh().await.then_some(ring);
        }
        drop(strong);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[async_trait]
impl Service<AddressRequest> for Devices {
    async fn handle(&self, _from: NodeId, _request: AddressRequest) -> Option<Option<SocketAddr>> {
        Some(self.own)
    }
}
