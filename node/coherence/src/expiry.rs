//! The expiry of whole classes of cached metadata on all nodes, where the affected entries cannot be named.
//!
//! Unlike an invalidation, an expiry is not protected by leases. It is repeated for a node that does not respond, which
//! meanwhile keeps to its attribute timeouts.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Handler, Topic},
    peer_set::PeerSet,
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_telemetry::panics::permanent;
use futures_util::future::join_all;

use serde::{Deserialize, Serialize};

use crate::{
    coherence::{Coherence, RPC_TIMEOUT, Route},
    expiry_scope::Expiry,
};

/// The pause before an expiry is sent again.
const REPEAT_AFTER: Duration = Duration::from_millis(200);
/// Beyond this many scopes that a node has missed in one export, all of the export expires there.
const MISSED_MAX: usize = 1_024;
/// A repair may wait for the one before it, and each takes two calls to every node.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    Expire {
        export: String,
        scopes: Vec<Expiry>,
    },
    /// To the file owner of an object that no longer exists.
    Repair {
        export: String,
        object: FileKey,
    },
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Expiry;
    const TIMEOUT: Duration = RPC_TIMEOUT;
    type Response = bool;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

impl Coherence {
    /// Expires metadata on all other nodes, and waits for those that respond.
    pub async fn expire_peers(self: &Arc<Self>, export: &str, scopes: &[Expiry]) {
        join_all(self.live_peers().into_iter().map(|node| self.expire_at(node, export, scopes))).await;
    }

    async fn expire_at(self: &Arc<Self>, node: NodeId, export: &str, scopes: &[Expiry]) {
        let request = Request::Expire { export: export.to_owned(), scopes: scopes.to_vec() };
        if self.is_silent(node) || !self.deliver(node, &request).await {
            self.repeat_expiry(node, export, scopes);
        }
    }

    /// Passes the news that an object no longer exists to its file owner. `false` if no other node has acted on it.
    pub async fn request_repair(&self, export: &str, object: FileKey) -> bool {
        let Route::At(owner) = self.route(object) else { return false };
        if self.is_silent(owner) {
            return false;
        }
        let request = Request::Repair { export: export.to_owned(), object };
        self.while_owner(owner, object, self.exchange(owner, &request, REPAIR_TIMEOUT)).await == Some(Ok(Some(true)))
    }

    /// The handler for [`Topic::Expiry`].
    pub fn expiry_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        rpc::handler::<Request, _>(Arc::new(ExpiryService(self.clone())))
    }

    pub(crate) fn live_peers(&self) -> Vec<NodeId> {
        let view = self.inner.read().view.clone();
        view.map_or_else(Vec::new, |view| PeerSet::Live.in_view(&view).map(|(node, _)| node).collect())
    }

    /// `false` if the request should be sent again.
    async fn deliver(&self, node: NodeId, request: &Request) -> bool {
        self.exchange(node, request, Request::TIMEOUT).await.map_or_else(|error| error.is_unknown_topic(), |_| true)
    }

    fn is_silent(&self, node: NodeId) -> bool {
        self.missed_expiries.lock().contains_key(&node)
    }

    fn repeat_expiry(self: &Arc<Self>, node: NodeId, export: &str, scopes: &[Expiry]) {
        let mut missed = self.missed_expiries.lock();
        if !missed.contains_key(&node) {
            let sending = permanent("the delivery of missed expiries", self.clone().send_missed(node));
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(sending));
        }
        let pending = missed.entry(node).or_default().entry(export.to_owned()).or_default();
        pending.extend(scopes);
        if pending.len() > MISSED_MAX {
            *pending = [Expiry::All].into();
        }
    }

    /// Waits until a silent node responds again, and sends it what it has missed.
    async fn send_missed(self: Arc<Self>, node: NodeId) {
        let probe = Request::Expire { export: String::new(), scopes: Vec::new() };
        while self.live_peers().contains(&node) && !self.deliver(node, &probe).await {
            tokio::time::sleep(REPEAT_AFTER).await;
        }
        let missed = self.missed_expiries.lock().remove(&node).unwrap_or_default();
        for (export, scopes) in missed.into_iter().filter(|_| self.live_peers().contains(&node)) {
            self.expire_at(node, &export, &scopes.into_iter().collect::<Vec<_>>()).await;
        }
    }
}

struct ExpiryService(Arc<Coherence>);

#[async_trait]
impl Service<Request> for ExpiryService {
    async fn handle(&self, _from: NodeId, request: Request) -> Option<bool> {
        let (Request::Expire { export, .. } | Request::Repair { export, .. }) = &request;
        let Some(cache) = self.0.export_cache(export) else { return Some(false) };
        match request {
            Request::Expire { scopes, .. } => scopes.into_iter().for_each(|scope| cache.expire(scope)),
            Request::Repair { object, .. } => cache.repair_names(object).await,
        }
        Some(true)
    }
}
