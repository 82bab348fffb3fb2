//! Asks the file owner of a symbolic link for its cached target. A target never changes, so it needs no grant.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Handler, Topic},
    rpc::{self, Postcard, Rpc, Service},
};
use forebay_meta::state::{FileKey, NodeId};
use serde::{Deserialize, Serialize};

use crate::coherence::{Coherence, Route};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Request {
    export: String,
    link: FileKey,
    /// A source may reuse the filehandle of a removed link.
    version: u64,
}

impl Rpc for Request {
    const TOPIC: Topic = Topic::Links;
    /// The source answers instead of a slower node.
    const TIMEOUT: Duration = Duration::from_millis(250);
    type Response = Option<Bytes>;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

impl Coherence {
    /// The target of this version of a link, if another node owns the link and has it cached.
    pub async fn link_target(&self, export: &str, link: FileKey, version: u64) -> Option<Bytes> {
        let Route::At(owner) = self.route(link) else { return None };
        let request = Request { export: export.to_owned(), link, version };
        self.exchange(owner, &request, Request::TIMEOUT).await.ok()??
    }

    /// The handler for [`Topic::Links`].
    pub fn links_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        rpc::handler::<Request, _>(Arc::new(LinkService(self.clone())))
    }
}

struct LinkService(Arc<Coherence>);

#[async_trait]
impl Service<Request> for LinkService {
    async fn handle(&self, _from: NodeId, Request { export, link, version }: Request) -> Option<Option<Bytes>> {
        let cache = self.0.export_cache(&export).filter(|cache| cache.has_version(link, version));
        Some(cache.and_then(|cache| cache.link_target(link)))
    }
}
