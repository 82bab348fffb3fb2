//! Requests to file owners during a ring change. Two nodes that each consider the other the file owner must not
//! deadlock.

use std::time::{Duration, Instant};

use forebay_meta::state::NodeId;
use forebay_node::{
    ring::{
        Refusal,
        coherence::{Route, Subject},
        messages::{Answer, Question},
    },
    source::{
        cached::Consistency,
        remote::{LookupOptions, LookupTarget},
    },
};

use crate::cluster::{Cluster, NAME, options, superuser};

/// Well below the request timeout.
const SOON: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_owner_refuses_request_and_ring_change_cancels_it() {
    let cluster = Cluster::start(3, options(Consistency::Scratch)).await;
    cluster.write_file("file", b"content");
    let first = cluster.node(1);
    let file = first.cached.lookup(&superuser(), &first.root, b"file").await.unwrap();
    let key = first.cached.key(&file.id());
    let owner = match first.coherence.route(key) {
        Route::At(node) => node.0,
        _ => 1,
    };
    let look = || {
        let places = vec![(LookupTarget::Object(file.id()), u64::MAX)];
        Question::Look { user: superuser(), places, want: LookupOptions::default() }
    };
    for asked in 1..=3 {
        let asker = &cluster.node(asked % 3 + 1).coherence;
        let answer = asker.question(NodeId(asked), NAME, look()).await;
        match (asked == owner, answer) {
            (true, Ok(Answer::Seen(_))) | (false, Ok(Answer::Refused(Refusal::NotOwner))) => {}
            (_, answer) => panic!("node {asked}, for a file owned by node {owner}: {answer:?}"),
        }
    }

    let (asker, third) = (owner % 3 + 1, (owner + 1) % 3 + 1);
    cluster.net.cut(NodeId(asker), NodeId(owner));
    let coherence = cluster.node(asker).coherence.clone();
    let question = look();
    let asking = tokio::spawn(async move { coherence.question_to_owner(NodeId(owner), NAME, question).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!asking.is_finished(), "the partitioned file owner cannot have responded");
    let began = Instant::now();
    cluster.leave(NodeId(third));
    assert_eq!(asking.await.unwrap(), None);
    assert!(began.elapsed() < SOON, "it took {:?}", began.elapsed());
}
