//! A test of calls to a node whose runtime does not get to run.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    raft::{Endpoint, Rpc, RpcReply, Vote},
    state::NodeId,
};
use forebay_proto::cluster::ClusterId;
use futures_util::future::join_all;
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc, oneshot},
};

use super::{ControlChannels, ControlListener, JoinHandler, PeerAuth};
use crate::{
    chunks::Refused,
    control::{Control as _, Handler, Topic},
    identity::{ClusterAuthority, NodeKey, PeerIdentity},
};

const HANG: Duration = Duration::from_secs(120);

/// Holds the call `first` until the call `last` arrives.
#[derive(Default)]
struct Node {
    has_first: Notify,
    has_last: Notify,
}

#[async_trait]
impl Handler for Node {
    async fn answer(&self, _: NodeId, message: Bytes) -> Option<Bytes> {
        if message == "first" {
            self.has_first.notify_one();
            self.has_last.notified().await;
        } else if message == "last" {
            self.has_last.notify_one();
        }
        Some(message)
    }
}

#[async_trait]
impl JoinHandler for Node {
    async fn handle_join_request(&self, _: &PeerAuth, _: Bytes) -> Result<Bytes, Refused> {
        Err(Refused::Protocol)
    }
}

#[async_trait]
impl Endpoint for Node {
    async fn answer(&self, _: Rpc) -> Result<RpcReply, String> {
        Err("no Raft".into())
    }

    async fn take_snapshot(&self, _: Vote, _: mpsc::Receiver<Bytes>) -> Result<Vote, String> {
        Err("no Raft".into())
    }
}

#[tokio::test]
async fn calls_that_time_out_at_a_busy_node_do_not_fail_the_others() {
    let cluster = ClusterId([1; 16]);
    let authority = ClusterAuthority::create(cluster, SystemTime::now()).unwrap();
    let [busy, caller] = [1, 2].map(|node| {
        let key = NodeKey::create().unwrap();
        let certificate = authority.issue(NodeId(node), key.public_key(), SystemTime::now()).unwrap();
        PeerIdentity::mutual(cluster, NodeId(node), authority.certificate(), &certificate, &key).unwrap()
    });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node = Arc::new(Node::default());
    let served = node.clone();
    let start = runtime.spawn(async move {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let listener = ControlListener::start(socket, served.clone(), Arc::default()).unwrap();
        listener.become_node(&busy, served.clone(), None).unwrap();
        listener.handlers().register(Topic::Holdings, served);
        (listener, address)
    });
    let (_listener, address) = start.await.unwrap();
    let channels = ControlChannels::new(caller, Arc::new(move |_| Some(address))).unwrap();
    let call = |message: &'static str, timeout| channels.call(NodeId(1), Topic::Holdings, message.into(), timeout);
    let others = async {
        node.has_first.notified().await;
        let ((blocks, is_blocked), (resume, resumed)) = (oneshot::channel(), std::sync::mpsc::channel::<()>());
        runtime.spawn(async move { (blocks.send(()), resumed.recv()) });
        is_blocked.await.unwrap();
        // The second round sends the cancellations of the first.
        for _ in 0..2 {
            assert!(
                join_all((0..50).map(|_| call("late", Duration::from_millis(50)))).await.iter().all(Result::is_err)
            );
        }
        drop(resume);
        call("last", HANG).await
    };
    let replies = tokio::join!(call("first", HANG), others);
    runtime.shutdown_background();
    assert_eq!(replies, (Ok("first".into()), Ok("last".into())));
}
