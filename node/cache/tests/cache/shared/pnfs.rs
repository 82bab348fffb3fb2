//! NFS servers in front of the nodes, and pNFS clients that read from the nodes in their layouts.
//!
//! The clients keep their layouts across ring changes, so some reads go to nodes that no longer own the data.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::CachedVolume;
use forebay_client::{Connection, Session, SessionOptions, layouts};
use forebay_cluster::control::{CallError, Control, Handlers, ThisNode, Topic};
use forebay_fixtures::{credential, no_squash, ops, run};
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{Identity, NodeDescription, NodeId, NodeState},
};
use forebay_proto::nfs4::{FileHandle, OpReply, Stateid};
use forebay_server::{
    ClusterParts,
    files::Export,
    front::listener,
    server::{Security, Server, ServerOptions, fencing::Sources},
};
use forebay_vfs::{SourceError, volume::Volume};
use tokio_util::sync::CancellationToken;

use crate::shared::cluster::{Cluster, EXPORT};

/// One read in `NEW_LAYOUT_ONE_IN` first requests a new layout.
const NEW_LAYOUT_ONE_IN: u64 = 100;
/// One read in `RANDOM_NODE_ONE_IN` goes to a random node of the layout instead of the first.
const RANDOM_NODE_ONE_IN: u64 = 4;
/// The timeout for a call to a node, which may be partitioned.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Carries the requests with which nodes fetch each other's client addresses.
#[derive(Default)]
struct Transport(Mutex<HashMap<NodeId, Arc<Handlers>>>);

#[async_trait]
impl Control for Transport {
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, _within: Duration) -> Result<Bytes, CallError> {
        let handler = self.0.lock().unwrap().get(&to).and_then(|handlers| handlers.find(topic as u32));
        let handler = handler.ok_or_else(|| CallError::NotSent("nobody answers on this topic yet".into()))?;
        Ok(handler.answer(to, message).await.expect("peer messages should decode"))
    }
}

/// No node fails in the metadata store of these servers.
struct Unfenced;

#[async_trait]
impl Sources for Unfenced {
    async fn fence(&self, _: &str, node: NodeId) -> Result<(), SourceError> {
        panic!("{node:?} has not failed")
    }

    fn is_connected(&self, _: &str) -> bool {
        true
    }
}

/// The NFS servers, which stop on drop.
pub struct NfsServers {
    addresses: Vec<SocketAddr>,
    drain: CancellationToken,
}

impl Drop for NfsServers {
    fn drop(&mut self) {
        self.drain.cancel();
    }
}

impl NfsServers {
    pub async fn open(cluster: &Cluster) -> Self {
        let meta = MetadataStore::in_memory(Identity { cluster: "test".into(), handle_key: *b"a fixed test key" });
        let (transport, drain, mut addresses) = (Arc::new(Transport::default()), CancellationToken::new(), Vec::new());
        for (node, member) in &cluster.members {
            let (node, none) = (*node, String::new());
            let description = NodeDescription {
                nfs: none.clone(),
                peer: none.clone(),
                control: none.clone(),
                zone: none,
                weight: 64,
                may_vote: true,
            };
            meta.propose(Command::Join { node, description }).await.unwrap();
            let Reply::Epoch(epoch) = meta.propose(Command::StartEpoch { node }).await.unwrap() else { panic!() };
            meta.propose(Command::SetNodeState { node, epoch, state: NodeState::Serving }).await.unwrap();
            let source = Arc::new(CachedVolume(member.cached.clone())) as Arc<dyn Volume>;
            let export = Export::new(EXPORT.0.into(), EXPORT.1.into(), no_squash(), source);
            let socket = listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let address = socket.local_addr().unwrap();
            let handlers = Arc::new(Handlers::default());
            transport.0.lock().unwrap().insert(node, handlers.clone());
            let this =
                ThisNode { me: node, epoch, plane: meta.clone(), control: transport.clone(), answerers: handlers };
            let (sources, registry) = (Arc::new(Unfenced), member.coherence.clone());
            let parts = |_| ClusterParts { sources, registry, links: None, client_address: Some(address) };
            let (server, _) =
                Server::in_cluster(&this, ServerOptions::default(), Security::default(), parts, drop).unwrap();
            server.namespace.replace_withholding(vec![Arc::new(export)], &[]).unwrap();
            tokio::spawn(listener::serve(server, socket, drain.clone()));
            addresses.push(address);
        }
        Self { addresses, drain }
    }

    /// A client of one of the nodes.
    pub async fn client(&self, number: u64) -> PnfsClient {
        let mounted = self.addresses[number as usize % self.addresses.len()];
        let options = SessionOptions::new(mounted, format!("straight {number}"), 0, 0);
        let session = Session::open(&options).await.unwrap();
        let nodes = self.addresses.clone();
        PnfsClient {
            session,
            nodes,
            layouts: HashMap::new(),
            connections: HashMap::new(),
            random: Rng::with_seed(number + 1),
        }
    }
}

/// A pNFS client.
pub struct PnfsClient {
    session: Session,
    nodes: Vec<SocketAddr>,
    /// The data servers of each file, in order of preference.
    layouts: HashMap<String, Vec<(SocketAddr, FileHandle)>>,
    connections: HashMap<SocketAddr, Connection>,
    random: Rng,
}

impl PnfsClient {
    /// Reads eight bytes of a file. Returns `None` if the chosen node cannot serve them.
    pub async fn read(&mut self, file: &str, offset: u64) -> Option<Bytes> {
        if self.random.u64(..NEW_LAYOUT_ONE_IN) == 0 || !self.layouts.contains_key(file) {
            let layout = tokio::time::timeout(TIMEOUT, self.get_layout(file)).await.ok().flatten();
            self.layouts.extend(layout.map(|layout| (file.to_owned(), layout)));
        }
        let (mut address, handle) = self.layouts.get(file)?.first()?.clone();
        // A client with an old layout reads from a node that no longer owns the stripe.
        if self.random.u64(..RANDOM_NODE_ONE_IN) == 0 {
            address = self.nodes[self.random.usize(..self.nodes.len())];
        }
        let connection = match self.connections.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(new) => new.insert(Connection::connect(address, credential(0)).await.unwrap()),
        };
        let reading = layouts::read(connection, &handle, offset, 8);
        let read = tokio::time::timeout(TIMEOUT, reading).await.ok()?.unwrap();
        read.ok().map(|read| read.data.as_bytes().clone())
    }

    async fn get_layout(&self, file: &str) -> Option<Vec<(SocketAddr, FileHandle)>> {
        let get = ops::at_then(&format!("{}/{file}", EXPORT.0), [layouts::get(Stateid::ANONYMOUS, 0)]);
        let Some(OpReply::LayoutGet(reply)) = run(&self.session, get).await.pop() else { return None };
        let mut servers = Vec::new();
        for server in layouts::segment(&reply)?.servers {
            let replies = run(&self.session, [layouts::device(server.device)]).await;
            let Some(OpReply::GetDeviceInfo(device)) = replies.last() else { return None };
            servers.push((layouts::address(device)?, server.handles[0].clone()));
        }
        Some(servers)
    }
}
