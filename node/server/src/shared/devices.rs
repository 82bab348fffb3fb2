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
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, Control, MESSAGE_MAX, ThisNode, Topic},
    form::{decode, encode},
};
use forebay_meta::{
    MetadataStore,
    state::{NodeId, NodeState},
};
use forebay_proto::nfs4::flex_files::DeviceId;
use futures_util::{StreamExt as _, stream};
use parking_lot::RwLock;
use tokio::sync::watch;

/// The polling interval for ring changes.
const LOOK: Duration = Duration::from_millis(250);
/// Without a ring change, the node table is scanned only once in this many polls, since it may have hundreds of nodes.
const ALL_EVERY: u32 = 20;
/// Timeout of an address request.
const ASK: Duration = Duration::from_secs(1);
/// Maximum number of concurrent address requests.
const ASKED_AT_ONCE: usize = 16;

/// A node ID and boot epoch. A restarted node is a new device, so that clients which gave up on the old one try it.
type Start = (NodeId, u32);

/// The data server addresses of the cluster's nodes.
pub struct Devices {
    me: Start,
    /// The address at which clients reach this node, if they can.
    own: Option<SocketAddr>,
    plane: MetadataStore,
    control: Arc<dyn Control>,
    known: RwLock<HashMap<Start, Option<SocketAddr>>>,
    turns: watch::Sender<u64>,
}

impl std::fmt::Debug for Devices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Devices").field("me", &self.me).field("own", &self.own).finish_non_exhaustive()
    }
}

impl Devices {
    /// Starts exchanging addresses with the other nodes. Clients reach this node at `own`.
    pub fn begin(node: &ThisNode, own: Option<SocketAddr>) -> Arc<Self> {
        let me = (node.me, node.epoch);
        let devices = Arc::new(Self {
            me,
            own,
            plane: node.plane.clone(),
            control: node.control.clone(),
            known: RwLock::new(HashMap::from([(me, own)])),
            turns: watch::Sender::new(0),
        });
        node.register(Topic::Devices, devices.clone());
        tokio::spawn(follow(Arc::downgrade(&devices)));
        devices
    }

    /// Subscribes to ring changes.
    pub fn turns(&self) -> watch::Receiver<u64> {
        self.turns.subscribe()
    }

    /// Returns a node's device ID, if it is serving and clients can reach it.
    pub fn device(&self, node: NodeId) -> Option<DeviceId> {
        let epoch = self.plane.read(|state| {
            let record = state.nodes.node(node).filter(|record| record.state == NodeState::Serving);
            record.map(|record| record.epoch)
        })?;
        self.known.read().get(&(node, epoch)).copied().flatten()?;
        let mut device = DeviceId::default();
        device[..8].copy_from_slice(&node.0.to_be_bytes());
        device[8..12].copy_from_slice(&epoch.to_be_bytes());
        Some(device)
    }

    /// Returns a device's address, or `None` if the device no longer exists.
    pub fn address(&self, device: &DeviceId) -> Option<SocketAddr> {
        let (node, rest) = device.split_first_chunk::<8>()?;
        let (epoch, _) = rest.split_first_chunk::<4>()?;
        let start = (NodeId(u64::from_be_bytes(*node)), u32::from_be_bytes(*epoch));
        self.known.read().get(&start).copied().flatten()
    }

    /// Fetches the addresses of new nodes. Returns whether all serving nodes have responded.
    async fn look(&self) -> bool {
        let (ring, nodes): (u64, HashSet<Start>) = self.plane.read(|state| {
            let serving = state.nodes.iter().filter(|(_, record)| record.state == NodeState::Serving);
            (state.nodes.ring().epoch, serving.map(|(id, record)| (id, record.epoch)).collect())
        });
        self.known.write().retain(|start, _| *start == self.me || nodes.contains(start));
        let new: Vec<Start> = {
            let known = self.known.read();
            nodes.into_iter().filter(|start| !known.contains_key(start)).collect()
        };
        let ask = |start: Start| async move {
            let answer = self.control.call(start.0, Topic::Devices, Bytes::new(), ASK).await;
            (start, answer.ok().and_then(|answer| decode::<Option<SocketAddr>>(&answer, MESSAGE_MAX)))
        };
        let (mut asking, mut are_known) = (stream::iter(new).map(ask).buffer_unordered(ASKED_AT_ONCE), true);
        while let Some((start, told)) = asking.next().await {
            match told {
                Some(told) => drop(self.known.write().insert(start, told)),
                None => are_known = false,
            }
        }
        self.turns.send_if_modified(|seen| std::mem::replace(seen, ring) != ring);
        are_known
    }
}

async fn follow(devices: Weak<Devices>) {
    let mut seen = None;
    for round in 0_u32.. {
        let Some(now) = devices.upgrade() else { return };
        let ring = now.plane.read(|state| state.nodes.ring().epoch);
        // A node that restarts within its lease causes no ring change.
        if seen != Some(ring) || round.is_multiple_of(ALL_EVERY) {
            seen = now.look().await.then_some(ring);
        }
        drop(now);
        tokio::time::sleep(LOOK).await;
    }
}

#[async_trait]
impl Answerer for Devices {
    async fn answer(&self, _from: NodeId, _message: Bytes) -> Option<Bytes> {
        Some(encode(&self.own))
    }
}
