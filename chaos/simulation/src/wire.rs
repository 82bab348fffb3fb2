//! The product's interfaces to sockets and disk, on the simulated network and disk.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cache::{ChunkPeers, ChunkRequest, PeerFetch};
use forebay_cluster::{
    chunks::{Caller, ChunkProvider as _, Provided},
    control::{CallError, Control, Handlers, Topic},
    host::{Binding, Host, JoinTransport, Locate},
    identity::PeerIdentity,
    transport::{JOIN_REJECTED, JoinHandler, PeerAuth},
};
use forebay_meta::{
    MetadataStore,
    raft::{Endpoint, Peer, Rpc, RpcReply, Transport, TransportError, Vote, simulated::entry_bytes},
    state::NodeId,
};
use forebay_proto::cluster::{
    FileKey, RingEpoch, Version,
    frame::{ChunkRange, Fetch, Priority},
};
use forebay_store::ChunkKey;
use tokio::sync::mpsc;

use crate::{
    drive::Drive,
    network::{Network, Port, address, ip},
    planted::Bug,
    sockets::NFS_PORT,
};

const OTHER_NODE: &str = "another node has this address";
const SNAPSHOT_CHUNKS: usize = 8;
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// One process's end of the network, and its disk.
#[derive(Clone)]
pub(crate) struct Wire {
    pub(crate) port: Arc<Port>,
    network: Arc<Network>,
    drive: Arc<Drive>,
    member: Arc<OnceLock<(NodeId, Locate)>>,
    bug: Option<Bug>,
}

impl Wire {
    pub(crate) fn new(machine: usize, network: Arc<Network>, drive: Arc<Drive>, bug: Option<Bug>) -> Self {
        Self { port: network.open_port(machine), network, drive, member: Arc::default(), bug }
    }

    /// Sends a request to a member. `accept` also gets the sender.
    async fn ask<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        to: NodeId,
        timeout: Duration,
        accept: impl FnOnce(&Port, NodeId) -> Result<F, &'static str>,
    ) -> Result<T, CallError> {
        let (me, locate) = self.member.get().expect("only a member knows other members");
        let accept = |port: &Port| match port.raft.get().filter(|_| port.authority == self.port.authority) {
            Some((id, _)) if *id == to => accept(port, *me),
            _ => Err(OTHER_NODE),
        };
        self.network.exchange(&self.port, locate(to), timeout, accept).await
    }

    fn raft_at(&self, port: &Port, to: &Peer) -> Result<Arc<dyn Endpoint>, &'static str> {
        let raft = port.raft.get().filter(|(id, _)| id.0 == to.id && port.authority == self.port.authority);
        Ok(raft.ok_or(OTHER_NODE)?.1.clone())
    }

    /// Prefers the address in the replica, as the product does.
    fn locate(&self, to: &Peer) -> Option<SocketAddr> {
        self.member.get().and_then(|(_, locate)| locate(NodeId(to.id))).or(to.address.parse().ok())
    }

    /// With `fill`, the peer reads the chunk from the source on a miss.
    async fn chunk(
        &self,
        from: NodeId,
        epoch: u64,
        key: ChunkKey,
        fill: Option<Bytes>,
        timeout: Duration,
    ) -> PeerFetch {
        let fetch = Fetch {
            file: FileKey::from_u128(key.file).expect("the cache has made the key"),
            version: Version::from_id(key.version),
            chunk: key.index,
            range: ChunkRange::WHOLE,
            priority: Priority::Reader,
        };
        let provided = self.ask(from, timeout, |port, node| {
            let (chunks, caller) =
                (port.chunks.get().ok_or("starting")?.clone(), Caller { node, epoch: RingEpoch(epoch) });
            Ok(async move {
                match fill {
                    Some(how) => chunks.want(caller, fetch, how, Box::new(|| {})).await,
                    None => chunks.fetch(caller, fetch).await,
                }
            })
        });
        match provided.await {
            Ok(Provided::Data { bytes, .. }) => PeerFetch::Here(bytes),
            Ok(Provided::Miss) => PeerFetch::Miss,
            Ok(Provided::Stale(_)) => PeerFetch::Elsewhere,
            Err(CallError::Unknown(_)) => PeerFetch::Late,
            _ => PeerFetch::Gone,
        }
    }
}

#[async_trait]
impl Host for Wire {
    fn join_transport(&self) -> &dyn JoinTransport {
        self
    }

    async fn listen(&self, join: Arc<dyn JoinHandler>) -> anyhow::Result<[String; 3]> {
        let _ = self.port.join.set(join);
        // Without a chunk address, the product opens no socket to this node.
        Ok([
            SocketAddr::new(ip(self.port.machine), NFS_PORT).to_string(),
            String::new(),
            address(self.port.machine).to_string(),
        ])
    }

    async fn open(
        &self,
        identity: &PeerIdentity,
        locate: Locate,
    ) -> anyhow::Result<(MetadataStore, Arc<dyn Control>, Arc<Handlers>)> {
        let _ = self.member.set((identity.node, locate));
        let _ = self.port.authority.set(self.drive.authority()?);
        let metadata = MetadataStore::simulated(self.drive.open()?, identity.node, Arc::new(self.clone())).await;
        let metadata = metadata.map_err(forebay_meta::OpenError::Start)?;
        let _ = self.port.raft.set((identity.node, Arc::new(metadata.group().clone())));
        Ok((metadata, Arc::new(self.clone()), self.port.handlers.clone()))
    }

    async fn close(&self) {
        self.port.unbound.cancel();
    }
}

#[async_trait]
impl JoinTransport for Wire {
    async fn call_join(
        &self,
        to: SocketAddr,
        request: &(dyn for<'a> Fn(&'a Binding) -> Bytes + Sync),
        timeout: Duration,
    ) -> Result<(Binding, Bytes), String> {
        let auth = PeerAuth::anonymous(Binding::default(), address(self.port.machine));
        let (binding, request) = (auth.binding, request(&auth.binding));
        let reply = self.network.exchange(&self.port, Some(to), timeout, |port| {
            let join = port.join.get().ok_or("starting")?.clone();
            Ok(async move { join.handle_join_request(&auth, request).await.map_err(|_| JOIN_REJECTED.to_owned()) })
        });
        Ok((binding, reply.await.map_err(|error| error.to_string())??))
    }
}

#[async_trait]
impl Control for Wire {
    async fn call(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let reply = self.ask(to, timeout, |port, from| {
            let is_omitted = topic == Topic::Invalidation && self.bug == Some(Bug::NoInvalidation);
            let handler =
                port.handlers.find(topic as u32).filter(|_| !is_omitted).ok_or("nobody answers on this topic yet")?;
            Ok(async move { handler.answer(from, message).await })
        });
        reply.await?.ok_or_else(|| CallError::Unknown(format!("a request on {topic:?} is refused")))
    }
}

fn raft_result<T>(reply: Result<Result<T, String>, CallError>) -> Result<T, TransportError> {
    match reply {
        Ok(reply) => reply.map_err(TransportError::Lost),
        Err(CallError::NotSent(reason)) => Err(TransportError::NotSent(reason)),
        Err(CallError::Unknown(reason)) => Err(TransportError::Lost(reason)),
    }
}

#[async_trait]
impl Transport for Wire {
    async fn call(&self, to: &Peer, message: Rpc, timeout: Duration) -> Result<RpcReply, TransportError> {
        let transfer = self.network.transfer_time(self.locate(to), entry_bytes(&message));
        if !transfer.is_zero() {
            tokio::time::sleep(transfer.min(timeout)).await;
        }
        let timeout = timeout.checked_sub(transfer).ok_or_else(|| TransportError::Lost("timed out".into()))?;
        let reply = self.network.exchange(&self.port, self.locate(to), timeout, |port| {
            let raft = self.raft_at(port, to)?;
            Ok(async move { raft.answer(message).await })
        });
        raft_result(reply.await)
    }

    async fn snapshot(
        &self,
        to: &Peer,
        vote: Vote,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        timeout: Duration,
    ) -> Result<Vote, TransportError> {
        let (sender, received) = mpsc::channel(SNAPSHOT_CHUNKS);
        while let Some(chunk) = chunks.recv().await {
            sender.try_send(chunk.expect("the rows are in memory")).expect("the state is small");
        }
        drop(sender);
        let reply = self.network.exchange(&self.port, self.locate(to), timeout, |port| {
            let raft = self.raft_at(port, to)?;
            Ok(async move { raft.take_snapshot(vote, received).await })
        });
        raft_result(reply.await)
    }
}

#[async_trait]
impl ChunkPeers for Wire {
    async fn fetch(&self, from: NodeId, epoch: u64, key: ChunkKey, _length: u64, _is_readahead: bool) -> PeerFetch {
        self.chunk(from, epoch, key, None, FETCH_TIMEOUT).await
    }

    async fn want(&self, from: NodeId, epoch: u64, request: ChunkRequest) -> PeerFetch {
        self.chunk(from, epoch, request.key, Some(request.how), request.patience).await
    }

    fn usual_time(&self, _: NodeId) -> Option<Duration> {
        None
    }
}
