//! Mapping of Kerberos principals to users, and protection of their calls.

use std::{fs, os::unix::fs::PermissionsExt as _};

use forebay_client::{Session, SessionOptions};
use forebay_proto::{
    nfs4::{
        Attr, Attributes, Op, OpReply, Stateid, Status,
        attr::Principal,
        ops::{destroy_session::DestroySessionArgs, sequence::SequenceArgs},
    },
    rpc::GssService,
};
use forebay_server::files::{ExportOptions, Squash};

use crate::{
    common::{Lab, done, ops::*, status},
    kerberos::{MACHINE, USERS, authenticate, session, start},
};

const ALL: [GssService; 3] = [GssService::None, GssService::Integrity, GssService::Privacy];

/// A world-writable directory with one private file for each user.
fn homes(options: ExportOptions) -> Lab {
    let lab = Lab::new(vec![("/data", options)]);
    fs::set_permissions(lab.path(""), fs::Permissions::from_mode(0o1777)).unwrap();
    for (name, uid) in [USERS[0], USERS[1], ("root", 0)] {
        fs::write(lab.path(name), format!("{name}'s own")).unwrap();
        fs::set_permissions(lab.path(name), fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::chown(lab.path(name), Some(uid), Some(uid)).unwrap();
    }
    lab
}

fn sec(security: &str) -> ExportOptions {
    ExportOptions { security: security.parse().unwrap(), sync: false, ..ExportOptions::default() }
}

async fn reads(session: &Session, file: &str) -> Result<Vec<u8>, Status> {
    let whole = at_then(&format!("data/{file}"), [read(Stateid::ANONYMOUS, 0, 100)]);
    match status(session, whole.clone()).await {
        Status::Ok => Ok(value!(done(session, whole).await, Read).data.to_vec()),
        status => Err(status),
    }
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn principals_map_to_users_and_machine_principal_to_anonymous() {
    let lab = homes(sec("krb5:krb5i:krb5p"));
    let running = start(&lab).await;
    for service in ALL {
        for (who, _) in USERS {
            let session = session(running.address, who, service).await.unwrap();
            for (owner, _) in USERS {
                let expected = if owner == who { Ok(format!("{who}'s own").into_bytes()) } else { Err(Status::Access) };
                assert_eq!(reads(&session, owner).await, expected, "{who} {owner} {service:?}");
            }
            let made = done(&session, at_then("data", [create("o", &format!("{who}-{service:?}"), BOTH)])).await;
            let stateid = value!(made, Open).stateid;
            let owned = at_then(&format!("data/{who}-{service:?}"), [close(stateid), getattr(&[Attr::Owner])]);
            let attrs = Attributes::from_fattr(&value!(done(&session, owned).await, GetAttr)).unwrap();
            assert_eq!(attrs.owner, Some(Principal::Id(USERS.iter().find(|user| user.0 == who).unwrap().1)));
        }
        // Root is squashed as usual. Machine principals and unknown principals always map to the anonymous user.
        for who in ["root", MACHINE, "outsider"] {
            let session = session(running.address, who, service).await.unwrap();
            for file in ["root", "daemon"] {
                assert_eq!(reads(&session, file).await, Err(Status::Access), "{who} {file}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn no_root_squash_applies_to_root_but_not_machine_principal() {
    let lab = homes(ExportOptions { squash: Squash::None, ..sec("krb5p") });
    let running = start(&lab).await;
    let root = session(running.address, "root", GssService::Privacy).await.unwrap();
    assert_eq!(reads(&root, "daemon").await.unwrap(), b"daemon's own");
    let machine = session(running.address, MACHINE, GssService::Privacy).await.unwrap();
    assert_eq!(reads(&machine, "root").await, Err(Status::Access));
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn large_file_round_trips_with_every_gss_service() {
    let lab = homes(sec("krb5:krb5i:krb5p"));
    let running = start(&lab).await;
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|at| (at * 7 + (at >> 9)) as u8).collect();
    for service in ALL {
        let session = session(running.address, "daemon", service).await.unwrap();
        let file = format!("large-{service:?}");
        let made = value!(done(&session, at_then("data", [create("o", &file, BOTH)])).await, Open);
        for (at, piece) in bytes.chunks(1_000_000).enumerate() {
            let piece = write(made.stateid, at as u64 * 1_000_000, piece.to_vec());
            done(&session, at_then(&format!("data/{file}"), [piece])).await;
        }
        assert!(fs::read(lab.path(&file)).unwrap() == bytes, "{service:?}");
        for (at, piece) in bytes.chunks(1_000_000).enumerate() {
            let read_it = at_then(&format!("data/{file}"), [read(made.stateid, at as u64 * 1_000_000, 1_000_000)]);
            assert!(value!(done(&session, read_it).await, Read).data[..] == *piece, "{service:?}, part {at}");
        }
    }
}

/// Linux uses one NFS client for all mounts of a machine. The session belongs to the machine, and each call carries its
/// user's credential.
#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn users_with_and_without_kerberos_share_their_machines_session() {
    let lab = homes(sec("sys:krb5p"));
    let running = start(&lab).await;
    let server = running.address;
    let machine = session(server, MACHINE, GssService::Integrity).await.unwrap();
    let sequence = |slot| {
        let session = machine.id;
        Op::Sequence(SequenceArgs { session, sequence: 1, slot, highest_slot: 63, cache_this: false })
    };
    let read_it = |slot| [vec![sequence(slot)], at_then("data/daemon", [read(Stateid::ANONYMOUS, 0, 100)])].concat();
    let gss = authenticate(server, "daemon", GssService::Privacy).await.connect(server).await;
    let (status, replies) = gss.compound(2, &read_it(50)).await.unwrap();
    assert_eq!(status, Status::Ok, "{replies:?}");
    let plain = running.connection(1).await;
    assert_eq!(plain.compound(2, &read_it(51)).await.unwrap().0, Status::Ok);
    let Some(OpReply::Read(Ok(read))) = replies.last() else { panic!("{replies:?}") };
    assert_eq!(&read.data[..], b"daemon's own");
    // Only the machine principal can destroy the session or replace the client.
    let end = [Op::DestroySession(DestroySessionArgs { session: machine.id })];
    for other in [plain, gss] {
        assert_eq!(other.compound(2, &end).await.unwrap().0, Status::WrongCred);
    }
    let options = SessionOptions::new(server, format!("client of {MACHINE}"), 0, 0);
    let hijacked = Session::open(&options).await;
    assert!(format!("{hijacked:?}").contains("ClidInUse"), "{hijacked:?}");
}
