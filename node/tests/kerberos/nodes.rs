//! GSS contexts and sessions in a cluster, where a load balancer sends connections to any node and nodes fail.

use std::{fs, os::unix::fs::PermissionsExt as _, sync::Arc, time::Duration};

use forebay_chaos::lab::kdc::keytab;
use forebay_client::{CallError, Connection, Session, SessionOptions};
use forebay_proto::{
    nfs4::{Op, OpReply, Stateid, Status, ops::sequence::SequenceArgs},
    rpc::{AuthStatus, GssService, ReplyHeader},
};

use crate::{
    common::{kerberos::GssClient, ops},
    farm::Farm,
    kerberos::{USERS, authenticate},
};

fn three_nodes() -> Farm {
    let mut farm = Farm::new(3);
    farm.options = "sec=krb5p:krb5i";
    let keys = [format!("--keytab={}", keytab("nfs").display())];
    (0..3).for_each(|node| farm.start_with(node, &keys));
    farm.wait_for_ring();
    farm.wait_for_voters();
    for (name, uid) in USERS {
        let file = farm.home.path().join("tree").join(name);
        fs::write(&file, format!("{name}'s own")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::chown(&file, Some(uid), Some(uid)).unwrap();
    }
    farm
}

/// One READ in a session, on any connection.
async fn reads(connection: &Connection, session: &Session, at: (u32, u32), file: &str) -> Result<Vec<u8>, CallError> {
    let (slot, sequence) = at;
    let args = SequenceArgs { session: session.id, sequence, slot, highest_slot: 63, cache_this: false };
    let read = ops::at_then(&format!("tree/{file}"), [ops::read(Stateid::ANONYMOUS, 0, 100)]);
    let (status, replies) = connection.compound(2, &[vec![Op::Sequence(args)], read].concat()).await?;
    match replies.last() {
        Some(OpReply::Read(Ok(read))) => Ok(read.data.to_vec()),
        _ => Err(CallError::Status { operation: "READ", status }),
    }
}

fn own(name: &str) -> Vec<u8> {
    format!("{name}'s own").into_bytes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "with_a_realm runs it"]
async fn gss_context_is_accepted_by_every_node() {
    let farm = three_nodes();
    let gss = authenticate(farm.nfs(0), "daemon", GssService::Privacy).await;
    // The context is on one node, the session on a second, and calls also arrive at a third.
    let options = SessionOptions::new(farm.nfs(1), "a", 0, 0);
    let session = Session::over(gss.connect(farm.nfs(1)).await, &options).await.unwrap();
    for (round, node) in [2, 0, 1, 2].into_iter().enumerate() {
        let connection = gss.connect(farm.nfs(node)).await;
        let at = (60, 1 + round as u32 * 2);
        assert_eq!(reads(&connection, &session, at, "daemon").await.unwrap(), own("daemon"), "via node {node}");
        let refused = reads(&connection, &session, (at.0, at.1 + 1), "bin").await;
        assert!(matches!(refused, Err(CallError::Status { status: Status::Access, .. })), "{refused:?}");
    }
    let relayed = farm.metrics(2);
    assert!(relayed.lines().any(|line| line.starts_with("forebay_kerberos_contexts 1")), "{relayed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "with_a_realm runs it"]
async fn kerberos_users_recover_after_node_failure() {
    let mut farm = three_nodes();
    let of = async |farm: &Farm, who: &str, node| authenticate(farm.nfs(node), who, GssService::Integrity).await;
    let users: Vec<(&str, Arc<GssClient>)> =
        vec![("daemon", of(&farm, "daemon", 0).await), ("bin", of(&farm, "bin", 0).await)];
    let options = SessionOptions::new(farm.nfs(0), "a", 0, 0);
    let session = Session::over(users[0].1.connect(farm.nfs(0)).await, &options).await.unwrap();
    farm.kill(0);
    for (slot, (who, gss)) in users.into_iter().enumerate() {
        // Like Linux, the client creates a new context on any connection when its context is reported unknown.
        let lost = gss.connect(farm.nfs(1)).await;
        let refused = reads(&lost, &session, (50 + slot as u32, 1), who).await;
        let unknown = ReplyHeader::AuthError(AuthStatus::GSS_CREDENTIAL);
        assert!(matches!(&refused, Err(CallError::Refused(header)) if *header == unknown), "{refused:?}");
        let again = of(&farm, who, 2).await.connect(farm.nfs(1)).await;
        let read = tokio::time::timeout(Duration::from_secs(40), reads(&again, &session, (50 + slot as u32, 1), who));
        match read.await.expect("the READ timed out") {
            Ok(read) => assert_eq!(read, own(who)),
            // The session was on the failed node, so the client creates another with the same client ID.
            Err(CallError::Status { status: Status::BadSession, .. }) => {
                let connection = of(&farm, "daemon", 2).await.connect(farm.nfs(1)).await;
                let options = SessionOptions::new(farm.nfs(1), "a", 0, 0);
                let session = Session::over(connection, &options).await.unwrap();
                assert_eq!(reads(&again, &session, (50, 1), who).await.unwrap(), own(who));
            }
            Err(error) => panic!("{error}"),
        }
    }
}
