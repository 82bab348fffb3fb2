//! A TLS client connected to a node other than its home node.

use forebay_client::{CallError, Connection, Session, SessionOptions};
use forebay_proto::{
    nfs4::{Op, OpReply, Status, ops::sequence::SequenceArgs},
    rpc::{AuthStatus, ReplyHeader},
};

use crate::{
    common::{authority::Authority, ops},
    farm::{Farm, done},
};

/// The number of encrypted connections that a node has accepted.
fn encrypted(farm: &Farm, node: usize) -> u64 {
    let metrics = farm.metrics(node);
    let line = metrics.lines().find_map(|line| line.strip_prefix("forebay_nfs_connections_encrypted_total "));
    line.map_or(0, |count| count.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_calls_of_tls_client_are_encrypted() {
    let authority = Authority::new();
    let files = authority.files("farm.example", true);
    let mut farm = Farm::new(2);
    farm.options = "no_root_squash,certificate=*.farm.example";
    let flag = |name: &str, path: &std::path::Path| format!("--tls-{name}={}", path.display());
    let flags = [
        "--tls=required".into(),
        flag("certificate", &files.certificate),
        flag("key", &files.key),
        flag("clients", files.clients.as_ref().unwrap()),
    ];
    (0..2).for_each(|node| farm.start_with(node, &flags));
    farm.wait_for_ring();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();

    let config = authority.client(Some((&authority, "render1.farm.example", false)));
    let options = SessionOptions::new(farm.nfs(0), "client", 0, 0);
    let connect = async |node| {
        let (credential, name) = (options.credential.clone(), "farm.example".try_into().unwrap());
        Connection::encrypted(farm.nfs(node), credential, config.clone(), name).await.unwrap()
    };
    let session = Session::over(connect(0).await, &options).await.unwrap();
    let read_ops = ops::at_then("tree/file", [ops::read(forebay_proto::nfs4::Stateid::ANONYMOUS, 0, 100)]);
    assert_eq!(&value!(done(&session, read_ops.clone()).await, Read).data[..], b"content");

    let before = encrypted(&farm, 0);
    let highest_slot = session.fore.max_requests - 1;
    let sequence =
        SequenceArgs { session: session.id, sequence: 1, slot: highest_slot, highest_slot, cache_this: false };
    let compound: Vec<Op> = [Op::Sequence(sequence)].into_iter().chain(read_ops).collect();
    let (status, replies) = connect(1).await.compound(2, &compound).await.unwrap();
    assert_eq!(status, Status::Ok, "the home node must learn the client's certificate: {replies:?}");
    assert!(matches!(replies.last(), Some(OpReply::Read(Ok(read))) if read.data[..] == *b"content"));
    assert_eq!(encrypted(&farm, 0), before + 1, "the relay connection is encrypted");
    let refused = Session::open(&SessionOptions::new(farm.nfs(1), "another", 0, 0)).await;
    let too_weak = ReplyHeader::AuthError(AuthStatus::TOO_WEAK);
    assert!(matches!(refused, Err(CallError::Refused(header)) if header == too_weak), "{refused:?}");
}
