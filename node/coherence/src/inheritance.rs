//! Messages about file versions that have the same data as an earlier one. All are best effort: if one is lost, the
//! data is fetched again.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Handler, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::state::NodeId;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::{
    Inheritance,
    coherence::{Coherence, RPC_TIMEOUT, Route},
};

/// The most that one message announces.
const ANNOUNCED_MAX: usize = 4_096;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// To the file owner, under the mutation's write intent.
    Propose { export: String, inheritance: Inheritance },
    /// From the file owner to all nodes.
    Announce { export: String, confirmed: Vec<Inheritance> },
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Inheritance;
    const TIMEOUT: Duration = RPC_TIMEOUT;
    type Response = ();
    type RequestEncoding = Postcard;
    type ResponseEncoding = rpc::Empty;
}

impl Coherence {
    /// Passes the result of a mutation to the file owner. Call it before the write intent is released.
    pub async fn propose_inheritance(&self, export: &str, inheritance: Inheritance) {
        let request = Request::Propose { export: export.to_owned(), inheritance };
        match self.route(inheritance.file) {
            Route::At(owner) => drop(self.exchange(owner, &request, Request::TIMEOUT).await),
            Route::Mine => self.apply_inheritance(request),
            Route::Nobody => {}
        }
    }

    /// Sends what this node has confirmed as the file owner to all other nodes.
    pub async fn announce_inheritances(&self, export: &str, confirmed: &[Inheritance]) {
        for batch in confirmed.chunks(ANNOUNCED_MAX) {
            let request = Request::Announce { export: export.to_owned(), confirmed: batch.to_vec() };
            join_all(self.live_peers().into_iter().map(|node| self.exchange(node, &request, Request::TIMEOUT))).await;
        }
    }

    /// The handler for [`Topic::Inheritance`].
    pub fn inheritance_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        rpc::handler::<Request, _>(Arc::new(InheritanceService(self.clone())))
    }

    fn apply_inheritance(&self, request: Request) {
        let (Request::Propose { export, .. } | Request::Announce { export, .. }) = &request;
        let Some(cache) = self.export_cache(export) else { return };
        match request {
            Request::Propose { inheritance, .. } => cache.propose_inheritance(inheritance),
            Request::Announce { confirmed, .. } => confirmed.into_iter().for_each(|it| cache.inherit(it)),
        }
    }
}

struct InheritanceService(Arc<Coherence>);

#[async_trait]
impl Service<Request> for InheritanceService {
    async fn handle(&self, _from: NodeId, request: Request) -> Option<()> {
        self.0.apply_inheritance(request);
        Some(())
    }
}
