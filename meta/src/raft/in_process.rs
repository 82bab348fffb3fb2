//! An in-process transport for tests and benchmarks.
//!
//! A [`Weather`] injects faults. A lost request is never delivered; if a reply is lost, its request was delivered.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::{sync::mpsc, time};

use super::{
    network::{Endpoint, Peer, Rpc, RpcReply, Wire, WireError},
    types::{NodeId, Vote},
};

/// A model of network delay and loss.
pub trait Weather: Send + Sync + 'static {
    /// Returns the delay of a request or reply between two nodes, or `None` if it is lost.
    fn passage(&self, from: NodeId, to: NodeId) -> Option<Duration>;
}

/// A network without delay or loss.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fair;

impl Weather for Fair {
    fn passage(&self, _from: NodeId, _to: NodeId) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

/// Connects nodes in one process. Clones share the same network.
#[derive(Clone)]
pub struct InProcess(Arc<Inner>);

struct Inner {
    endpoints: RwLock<HashMap<NodeId, Arc<dyn Endpoint>>>,
    weather: Arc<dyn Weather>,
}

/// One node's transport on the network.
pub struct From {
    network: InProcess,
    id: NodeId,
}

impl InProcess {
    /// Creates an empty network.
    pub fn new(weather: Arc<dyn Weather>) -> Self {
        Self(Arc::new(Inner { endpoints: RwLock::default(), weather }))
    }

    /// Returns the transport for node `id`.
    pub fn from(&self, id: NodeId) -> Arc<dyn Wire> {
        Arc::new(From { network: self.clone(), id })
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

impl From {
    /// Simulates the transit of a request and returns the destination's endpoint.
    async fn there(&self, to: NodeId) -> Result<Arc<dyn Endpoint>, WireError> {
        self.pass(self.id, to).await?;
        let endpoint = self.network.0.endpoints.read().get(&to).cloned();
        endpoint.ok_or_else(|| WireError::NotSent(format!("node {to} is unreachable")))
    }

    async fn pass(&self, from: NodeId, to: NodeId) -> Result<(), WireError> {
        match self.network.0.weather.passage(from, to) {
            Some(Duration::ZERO) => Ok(()),
            Some(takes) => {
                time::sleep(takes).await;
                Ok(())
            }
            // A loss is silent: the caller waits until its timeout.
            None => std::future::pending().await,
        }
    }
}

fn too_late(_: time::error::Elapsed) -> WireError {
    WireError::Lost("timed out".into())
}

#[async_trait]
impl Wire for From {
    async fn call(&self, to: &Peer, message: Rpc, within: Duration) -> Result<RpcReply, WireError> {
        let exchange = async {
            let endpoint = self.there(to.id).await?;
            let answer = endpoint.answer(message).await.map_err(WireError::Lost)?;
            self.pass(to.id, self.id).await?;
            Ok(answer)
        };
        time::timeout(within, exchange).await.map_err(too_late)?
    }

    async fn snapshot(
        &self,
        to: &Peer,
        vote: Vote,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        within: Duration,
    ) -> Result<Vote, WireError> {
        let exchange = async {
            let endpoint = self.there(to.id).await?;
            let (sender, receiver) = mpsc::channel(1);
            let sending = async {
                while let Some(Ok(chunk)) = chunks.recv().await {
                    self.pass(self.id, to.id).await?;
                    if sender.send(chunk).await.is_err() {
                        break;
                    }
                }
                drop(sender);
                Ok::<_, WireError>(())
            };
            let taking = async { endpoint.take_snapshot(vote, receiver).await.map_err(WireError::Lost) };
            let (_, vote) = tokio::try_join!(sending, taking)?;
            self.pass(to.id, self.id).await?;
            Ok(vote)
        };
        time::timeout(within, exchange).await.map_err(too_late)?
    }
}
