//! An in-process transport for tests and benchmarks.
//!
//! A [`FaultModel`] injects faults. A lost request is never delivered; if a reply is lost, its request was delivered.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::{sync::mpsc, time};

use super::{
    network::{Endpoint, Peer, Rpc, RpcReply, Transport, TransportError},
    types::{NodeId, Vote},
};

/// A model of network delay and loss.
pub trait FaultModel: Send + Sync + 'static {
    /// Returns the delay of a request or reply between two nodes, or `None` if it is lost.
    fn passage(&self, from: NodeId, to: NodeId) -> Option<Duration>;
}

/// A network without delay or loss.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoFaults;

impl FaultModel for NoFaults {
    fn passage(&self, _from: NodeId, _to: NodeId) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

/// Connects nodes in one process. Clones share the same network.
#[derive(Clone)]
pub struct InProcess(Arc<Inner>);

struct Inner {
    endpoints: RwLock<HashMap<NodeId, Arc<dyn Endpoint>>>,
    faults: Arc<dyn FaultModel>,
}

/// One node's transport on the network.
pub(crate) struct NodeTransport {
    network: InProcess,
    id: NodeId,
}

impl InProcess {
    /// Creates an empty network.
    pub fn new(faults: Arc<dyn FaultModel>) -> Self {
        Self(Arc::new(Inner { endpoints: RwLock::default(), faults }))
    }

    /// Returns the transport for node `id`.
    pub fn from(&self, id: NodeId) -> Arc<dyn Transport> {
        Arc::new(NodeTransport { network: self.clone(), id })
    }

    /// Makes node `id` reachable.
    pub fn connect(&self, id: NodeId, endpoint: Arc<dyn Endpoint>) {
        self.0.endpoints.write().insert(id, endpoint);
    }

    /// Makes node `id` unreachable.
    pub fn disconnect(&self, id: NodeId) {
        self.0.endpoints.write().remove(&id);
    }
}

impl NodeTransport {
    /// Simulates the transit of a request and returns the destination's endpoint.
    async fn reach(&self, to: NodeId) -> Result<Arc<dyn Endpoint>, TransportError> {
        self.transit(self.id, to).await?;
        let endpoint = self.network.0.endpoints.read().get(&to).cloned();
        endpoint.ok_or_else(|| TransportError::NotSent(format!("node {to} is unreachable")))
    }

    async fn transit(&self, from: NodeId, to: NodeId) -> Result<(), TransportError> {
        match self.network.0.faults.passage(from, to) {
            Some(Duration::ZERO) => Ok(()),
            Some(delay) => {
                time::sleep(delay).await;
                Ok(())
            }
            // A loss is silent: the caller waits until its timeout.
            None => std::future::pending().await,
        }
    }
}

fn timed_out(_: time::error::Elapsed) -> TransportError {
    TransportError::Lost("timed out".into())
}

#[async_trait]
impl Transport for NodeTransport {
    async fn call(&self, to: &Peer, message: Rpc, timeout: Duration) -> Result<RpcReply, TransportError> {
        let exchange = async {
            let endpoint = self.reach(to.id).await?;
            let reply = endpoint.answer(message).await.map_err(TransportError::Lost)?;
            self.transit(to.id, self.id).await?;
            Ok(reply)
        };
        time::timeout(timeout, exchange).await.map_err(timed_out)?
    }

    async fn snapshot(
        &self,
        to: &Peer,
        vote: Vote,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        timeout: Duration,
    ) -> Result<Vote, TransportError> {
        let exchange = async {
            let endpoint = self.reach(to.id).await?;
            let (sender, receiver) = mpsc::channel(1);
            let sending = async {
                while let Some(Ok(chunk)) = chunks.recv().await {
                    self.transit(self.id, to.id).await?;
                    if sender.send(chunk).await.is_err() {
                        break;
                    }
                }
                drop(sender);
                Ok::<_, TransportError>(())
            };
            let receiving = async { endpoint.take_snapshot(vote, receiver).await.map_err(TransportError::Lost) };
            let (_, vote) = tokio::try_join!(sending, receiving)?;
            self.transit(to.id, self.id).await?;
            Ok(vote)
        };
        time::timeout(timeout, exchange).await.map_err(timed_out)?
    }
}
