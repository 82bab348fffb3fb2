//! Requests to file owners during a ring change. Two nodes that each consider the other the file owner must not
//! deadlock.

use std::time::{Duration, Instant};

use forebay_cache::Consistency;
use forebay_coherence::{
    Refusal,
    coherence::{ExportCache, Route},
    messages::{FileRequest, Response},
};
use forebay_fixtures::{apply, superuser};
use forebay_meta::state::NodeId;
use forebay_vfs::remote::{LookupOptions, LookupTarget};

use crate::shared::cluster::{Cluster, NAME, options};

/// Well below the request timeout.
const DEADLINE: Duration = Duration::from_secs(3);

#[apply(in_virtual_time)]
async fn non_owner_refuses_request_and_ring_change_cancels_it() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    cluster.files.put("file", b"content");
    let first = cluster.node(1);
    let file = first.cached.lookup(&superuser(), &first.root, b"file").await.unwrap();
    let key = first.cached.key(&file.id());
    let owner = match first.coherence.route(key) {
        Route::At(node) => node.0,
        _ => 1,
    };
    let new_request = || {
        let targets = vec![(LookupTarget::Object(file.id()), u64::MAX)];
        FileRequest::Look { user: superuser(), places: targets, want: LookupOptions::default() }
    };
    for target in 1..=3 {
        let caller = &cluster.node(target % 3 + 1).coherence;
        let reply = caller.request(NodeId(target), NAME, new_request()).await;
        match (target == owner, reply) {
            (true, Ok(Response::Seen(_))) | (false, Ok(Response::Refused(Refusal::NotOwner))) => {}
            (_, reply) => panic!("node {target}, for a file owned by node {owner}: {reply:?}"),
        }
    }

    let (caller, third) = (owner % 3 + 1, (owner + 1) % 3 + 1);
    cluster.net.cut(NodeId(caller), NodeId(owner));
    let coherence = cluster.node(caller).coherence.clone();
    let request = new_request();
    let task = tokio::spawn(async move { coherence.request_owner(NodeId(owner), NAME, request).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!task.is_finished(), "the partitioned file owner cannot have responded");
    let began = Instant::now();
    cluster.leave(NodeId(third));
    assert_eq!(task.await.unwrap(), None);
    assert!(began.elapsed() < DEADLINE, "it took {:?}", began.elapsed());
}
