//! Permission checks cannot be bypassed, and a client may vary some fields in a retransmission.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use forebay_client::Session;
use forebay_proto::nfs4::{
    Op, OpReply, Stateid, Status,
    ops::{
        create::CreateType, open::CreateHow, reclaim_complete::ReclaimCompleteArgs, remove::RemoveArgs,
        sequence::SequenceArgs,
    },
};
use forebay_server::files::ExportOptions;

use crate::common::{Lab, done, no_squash, ops::*, status};

fn secret(lab: &Lab, mode: u32) {
    std::fs::write(lab.path("secret"), "of root").unwrap();
    std::fs::set_permissions(lab.path("secret"), std::fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn root_export_enforces_client_networks() {
    let clients = vec!["10.0.0.0/8".parse().unwrap()];
    let lab = Lab::new(vec![("/", ExportOptions { clients, ..no_squash() })]);
    let running = lab.start().await;
    let session = running.client("a").await;
    for root in [Op::PutRootFh(()), Op::PutPubFh(())] {
        assert_eq!(status(&session, [root, getattr(&[])]).await, Status::Access);
    }
}

#[tokio::test]
async fn retransmission_with_different_highest_slot_is_replayed() {
    let lab = Lab::default();
    std::fs::write(lab.path("file"), "").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let call = |highest_slot, file: &str| {
        let sequence = SequenceArgs { session: session.id, sequence: 1, slot: 9, highest_slot, cache_this: true };
        let remove = Op::Remove(RemoveArgs { name: name(file) });
        std::iter::once(Op::Sequence(sequence)).chain(at_then("data", [remove])).collect::<Vec<_>>()
    };
    for highest in [9, 12] {
        let (_, replies) = session.connection.compound(2, &call(highest, "file")).await.unwrap();
        assert!(matches!(replies.last(), Some(OpReply::Remove(Ok(_)))), "{replies:?}");
    }
    let (other, _) = session.connection.compound(2, &call(9, "fils")).await.unwrap();
    assert_eq!(other, Status::SeqFalseRetry);
}

#[tokio::test]
async fn truncating_open_for_read_requires_write_permission() {
    let lab = Lab::default();
    secret(&lab, 0o644);
    let running = lab.start().await;
    let session = running.client_as("a", 1000).await;
    let cut = |file| create_how("o", file, READ, CreateHow::Unchecked(fattr(&size(0))));
    assert_eq!(status(&session, at_then("data", [cut("secret")])).await, Status::Access);
    assert_eq!(std::fs::read(lab.path("secret")).unwrap(), b"of root");
    std::fs::set_permissions(lab.path("secret"), std::fs::Permissions::from_mode(0o666)).unwrap();
    done(&session, at_then("data", [cut("secret")])).await;
    assert_eq!(std::fs::read(lab.path("secret")).unwrap(), b"");
}

#[tokio::test]
async fn exclusive_create_with_matching_times_does_not_open_other_users_file() {
    let lab = Lab::default();
    secret(&lab, 0o600);
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(0x0102_0304);
    let times = std::fs::FileTimes::new().set_accessed(time).set_modified(time);
    std::fs::File::options().write(true).open(lab.path("secret")).unwrap().set_times(times).unwrap();
    let running = lab.start().await;
    let session = running.client_as("a", 1000).await;
    let open = exclusive41("o", "secret", [1, 2, 3, 4, 1, 2, 3, 4], &size(7));
    assert_eq!(status(&session, at_then("data", [open])).await, Status::Access);
}

#[tokio::test]
async fn reclaim_checks_file_permissions() {
    let lab = Lab::default();
    secret(&lab, 0o600);
    let running = lab.start().await;
    drop(running.client_as("a", 1000).await);
    running.stop().await;
    let running = lab.start().await;
    let mut options = running.options("a", 1000);
    options.reclaim_complete = false;
    let session = Session::open(&options).await.unwrap();
    assert_eq!(status(&session, at_then("data/secret", [reclaim("o", READ, 0)])).await, Status::Access);
    std::os::unix::fs::chown(lab.path("secret"), Some(1000), None).unwrap();
    std::fs::set_permissions(lab.path("secret"), std::fs::Permissions::from_mode(0o000)).unwrap();
    done(&session, at_then("data/secret", [reclaim("o", READ, 0)])).await;
    done(&session, [Op::ReclaimComplete(ReclaimCompleteArgs { one_fs: false })]).await;
}

#[tokio::test]
async fn setattr_on_sync_export_works_for_fifo_socket_and_directory() {
    let lab = Lab::new(vec![("/data", ExportOptions { sync: true, ..no_squash() })]);
    let running = lab.start().await;
    let session = running.client("a").await;
    for kind in [CreateType::Fifo, CreateType::Socket, CreateType::Directory] {
        done(&session, at_then("data", [make(kind, "it")])).await;
        done(&session, at_then("data/it", [setattr(Stateid::ANONYMOUS, &mode(0o700))])).await;
        assert_eq!(std::fs::metadata(lab.path("it")).unwrap().mode() & 0o777, 0o700);
        done(&session, at_then("data", [remove("it")])).await;
    }
}
