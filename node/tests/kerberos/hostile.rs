//! Forged, modified and replayed RPCSEC_GSS calls.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use forebay_chaos::lab::kdc::keytab;
use forebay_client::{Connection, compound_record};
use forebay_config::kerberos;
use forebay_proto::{
    nfs4::{Op, PROC_NULL, PROGRAM, VERSION},
    rpc::{
        AcceptStatus, AuthStatus, CallHeader, Credential, GssProcedure, GssService, GssUser, RelayedIdentity, Reply,
        ReplyHeader,
    },
    xdr::{List, Opaque, Reader, Writer},
};
use tokio::{io::AsyncReadExt as _, net::TcpStream};

use crate::{
    common::{
        Lab, done,
        kerberos::{init, receive, send},
        ops::{at_then, getfh},
    },
    kerberos::{authenticate, session, start},
};

const SERVICES: [GssService; 3] = [GssService::None, GssService::Integrity, GssService::Privacy];

fn null(xid: u32, credential: Credential) -> Bytes {
    let mut writer = Writer::new();
    CallHeader { xid, program: PROGRAM, version: VERSION, procedure: PROC_NULL, credential }.encode(&mut writer);
    writer.finish().to_bytes()
}

fn header(reply: Vec<u8>) -> ReplyHeader {
    Reply::decode(Reader::new(reply.into())).unwrap().header
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn modified_and_replayed_calls_are_rejected() {
    let lab = Lab::default();
    let running = start(&lab).await;
    for service in SERVICES {
        let gss = authenticate(running.address, "daemon", service).await;
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        let call = gss.wrap_as(GssProcedure::Data, 5, &null(1, Credential::None));
        send(&mut stream, &call).await.unwrap();
        let reply = gss.unwrap(&receive(&mut stream).await.unwrap());
        assert_eq!(header(reply), ReplyHeader::Accepted(AcceptStatus::Success));
        // Corrupt each part of the header: XID, procedure, sequence number, context handle and verifier.
        for (at, expected) in
            [(1, AuthStatus::GSS_CREDENTIAL), (23, AuthStatus::GSS_CREDENTIAL), (43, AuthStatus::GSS_CREDENTIAL)]
        {
            let mut changed = gss.wrap_as(GssProcedure::Data, 6, &null(2, Credential::None));
            changed[at] ^= 1;
            send(&mut stream, &changed).await.unwrap();
            assert_eq!(header(receive(&mut stream).await.unwrap()), ReplyHeader::AuthError(expected), "{at}");
        }
        // Modified arguments.
        if service != GssService::None {
            let ops = compound_record(3, &Credential::None, 2, &[Op::PutRootFh(())]).to_bytes();
            let mut changed = gss.wrap_as(GssProcedure::Data, 7, &ops);
            let last = changed.len() - 8;
            changed[last] ^= 1;
            send(&mut stream, &changed).await.unwrap();
            let garbage = ReplyHeader::Accepted(AcceptStatus::GarbageArguments);
            assert_eq!(header(receive(&mut stream).await.unwrap()), garbage);
        }
        // A replayed call gets no reply, and its connection is closed.
        send(&mut stream, &call).await.unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut Vec::new())).await;
        assert_eq!(ended.expect("the connection should be closed").unwrap_or(0), 0);
        // A context ends when its sequence numbers run out or its client destroys it.
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        for (procedure, sequence, expected) in [
            (GssProcedure::Data, 0x8000_0001, ReplyHeader::AuthError(AuthStatus::GSS_CONTEXT)),
            (GssProcedure::Destroy, 9, ReplyHeader::Accepted(AcceptStatus::Success)),
            (GssProcedure::Data, 10, ReplyHeader::AuthError(AuthStatus::GSS_CREDENTIAL)),
        ] {
            send(&mut stream, &gss.wrap_as(procedure, sequence, &null(4, Credential::None))).await.unwrap();
            assert_eq!(header(receive(&mut stream).await.unwrap()), expected, "{procedure:?} {sequence}");
        }
    }
}

/// Only cluster nodes may assert the identity of the user for whom they relay a call.
#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn vouched_credential_from_client_is_rejected() {
    let running = start(&Lab::default()).await;
    let user = Some(GssUser { uid: 0, gid: 0, groups: List::default() });
    let principal = Opaque::new("root@FARM.EXAMPLE").unwrap();
    let root = Credential::Vouched(RelayedIdentity { service: GssService::Privacy, principal, user });
    let mut stream = TcpStream::connect(running.address).await.unwrap();
    for record in [null(1, root.clone()), compound_record(1, &root, 2, &[Op::PutRootFh(())]).to_bytes()] {
        send(&mut stream, &record).await.unwrap();
        let refused = ReplyHeader::AuthError(AuthStatus::BAD_CREDENTIAL);
        assert_eq!(header(receive(&mut stream).await.unwrap()), refused);
    }
}

/// Randomly mutated calls do not disturb other clients.
#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn mutated_calls_do_not_disturb_other_clients() {
    let lab = Lab::default();
    let running = start(&lab).await;
    let witness = session(running.address, "bin", GssService::Privacy).await.unwrap();
    let mut random = Rng::with_seed(0x5eed);
    let ops = compound_record(3, &Credential::None, 2, &[Op::PutRootFh(())]).to_bytes();
    let mut gss_clients = Vec::new();
    for service in SERVICES {
        gss_clients.push(authenticate(running.address, "daemon", service).await);
    }
    for round in 0..3_000 {
        let mut record = match round % 4 {
            3 => init(&[0x60, 0x28, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 1, 2, 2, 1, 0, 0x6e, 0x82]),
            service => gss_clients[service].wrap(&ops),
        };
        for _ in 0..=random.u64(..4) {
            let offset = random.u64(..record.len() as u64) as usize;
            match random.u64(..4) {
                0 => record.truncate(offset.max(28)),
                1 => record[offset & !3..].iter_mut().take(4).for_each(|byte| *byte = 0xff),
                2 => record.extend([7; 5]),
                _ => record[offset] ^= 1 << random.u64(..8),
            }
        }
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        send(&mut stream, &record).await.unwrap();
        let _ = tokio::time::timeout(Duration::from_secs(5), receive(&mut stream)).await.expect("no reply or close");
    }
    done(&witness, at_then("", [getfh()])).await;
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn invalid_keytab_error_names_file_and_cause() {
    let running = Lab::default().start().await;
    let text = keytab("text");
    std::fs::write(&text, "[libdefaults]").unwrap();
    for (name, why) in
        [("absent", "No such file"), ("text", "is not a keytab"), ("host", "has keys only for host/other")]
    {
        let error = format!("{:#}", kerberos::for_clients(&keytab(name), 1, None).unwrap_err());
        assert!(error.contains(why) && error.contains(name), "{error}");
    }
    // Without Kerberos the server works as usual.
    assert!(running.server.kerberos().is_none());
    let connection = Connection::connect(running.address, Credential::None).await.unwrap();
    connection.null().await.unwrap();
}
