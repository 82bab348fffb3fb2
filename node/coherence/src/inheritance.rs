//! Messages that let a file's data stay cached: about versions that have the same data as an earlier one, and about mtimes
//! that hide no later write. All are best effort: if one is lost, or a node of 0.4.0 refuses it, the data is fetched again.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::{
    control::{Handler, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::state::{FileKey, NodeId};
use forebay_vfs::Time;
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
    /// To the file owner: the latest mtime that the writes under a shared intent have set.
    Written { export: String, file: FileKey, modified: Time },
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
        self.tell_owner(inheritance.file, Request::Propose { export: export.to_owned(), inheritance }).await;
    }

    /// Tells the file owner an mtime that the release of a write intent does not carry.
    pub(crate) async fn report_written(&self, export: String, file: FileKey, modified: Time) {
        self.tell_owner(file, Request::Written { export, file, modified }).await;
    }

    async fn tell_owner(&self, file: FileKey, request: Request) {
        match self.route(file) {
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
        let (Request::Propose { export, .. } | Request::Announce { export, .. } | Request::Written { export, .. }) =
            &request;
        let Some(cache) = self.export_cache(export) else { return };
        match request {
            Request::Propose { inheritance, .. } => cache.propose_inheritance(inheritance),
            Request::Announce { confirmed, .. } => confirmed.into_iter().for_each(|it| cache.inherit(it)),
            Request::Written { file, modified, .. } => cache.written(file, modified),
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
