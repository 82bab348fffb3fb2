//! RPC over TLS, and exports that require it (RFC 9289).

use std::{sync::Arc, time::Duration};

use forebay_client::{CallError, Connection, Session, SessionOptions};
use forebay_config::{TlsConfig, encryption};
use forebay_proto::{
    nfs4::{
        Op, Status,
        ops::{destroy_clientid::DestroyClientidArgs, destroy_session::DestroySessionArgs, sequence::SequenceArgs},
    },
    rpc::{AuthStatus, ReplyHeader},
};
use forebay_server::{files::ExportOptions, server::Security};
use rustls::ClientConfig;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::common::{
    Lab, Running,
    authority::{Authority, pem},
    done,
    large_reads::{reads_all_ranges, stable_file},
    no_squash,
    ops::*,
    status,
};

async fn encrypted(running: &Running, owner: &str, config: Arc<ClientConfig>) -> Result<Session, CallError> {
    let options = SessionOptions::new(running.address, owner, 0, 0);
    let name = "localhost".try_into().unwrap();
    let connection = Connection::encrypted(running.address, options.credential.clone(), config, name).await?;
    Session::over(connection, &options).await
}

async fn reads_and_writes(session: &Session, file: &str) {
    let made = value!(done(session, at_then("data", [create("o", file, BOTH)])).await, Open);
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|at| (at * 7 + (at >> 9)) as u8).collect();
    let part = 1_000_000;
    for (at, piece) in bytes.chunks(part).enumerate() {
        done(session, at_then(&format!("data/{file}"), [write(made.stateid, (at * part) as u64, piece.to_vec())]))
            .await;
    }
    for (at, piece) in bytes.chunks(part).enumerate() {
        let read_it = at_then(&format!("data/{file}"), [read(made.stateid, (at * part) as u64, part as u32)]);
        assert!(value!(done(session, read_it).await, Read).data[..] == *piece, "part {at}");
    }
}

#[tokio::test]
async fn optional_tls_serves_encrypted_and_plaintext_clients() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let running = lab.start().await;
    let refused = encrypted(&running, "a", authority.client(None)).await;
    assert!(matches!(&refused, Err(CallError::Io(error)) if error.to_string().contains("does not support TLS")));
    running.stop().await;
    let running = start(&lab, &authority.files("localhost", false)).await;
    let session = encrypted(&running, "a", authority.client(None)).await.unwrap();
    reads_and_writes(&session, "encrypted").await;
    reads_and_writes(&running.client("b").await, "clear").await;
    // Many concurrent reads, each larger than the unit of encryption.
    let session = Arc::new(session);
    let reading = (0..20).map(|_| {
        let session = session.clone();
        tokio::spawn(async move {
            let read_it = at_then("data/clear", [read(forebay_proto::nfs4::Stateid::ANONYMOUS, 0, 900_000)]);
            value!(done(&session, read_it).await, Read).data.len()
        })
    });
    for read in reading.collect::<Vec<_>>() {
        assert_eq!(read.await.unwrap(), 900_000);
    }
}

#[tokio::test]
async fn zero_copy_reads_work_over_tls() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let content = stable_file(&lab).await;
    let running = start(&lab, &authority.files("localhost", false)).await;
    reads_all_ranges(&encrypted(&running, "a", authority.client(None)).await.unwrap(), &content).await;
}

#[tokio::test]
async fn required_tls_rejects_plaintext_clients() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let running = start(&lab, &authority.files("localhost", true)).await;
    let refused = Session::open(&SessionOptions::new(running.address, "b", 0, 0)).await;
    let too_weak = ReplyHeader::AuthError(AuthStatus::TOO_WEAK);
    assert!(matches!(refused, Err(CallError::Refused(header)) if header == too_weak), "{refused:?}");
    reads_and_writes(&encrypted(&running, "a", authority.client(None)).await.unwrap(), "file").await;
}

#[tokio::test]
async fn exports_enforce_tls_and_certificate_names() {
    let encrypts = ExportOptions { encrypted: true, ..no_squash() };
    let named = ExportOptions { certificates: vec!["*.farm.example".into(), "desk.example".into()], ..no_squash() };
    let lab = Lab::new(vec![("/all", no_squash()), ("/encrypted", encrypts), ("/named", named)]);
    let authority = Authority::new();
    let running = start(&lab, &authority.files("localhost", false)).await;
    let of = |name| authority.client(Some((&authority, name, false)));
    let clients = [
        (running.client("a").await, 1),
        (encrypted(&running, "b", authority.client(None)).await.unwrap(), 2),
        (encrypted(&running, "c", of("desk.farm")).await.unwrap(), 2),
        (encrypted(&running, "d", of("x.y.farm.example")).await.unwrap(), 2),
        (encrypted(&running, "e", of("Render7.farm.example")).await.unwrap(), 3),
        (encrypted(&running, "f", of("desk.example")).await.unwrap(), 3),
    ];
    let handle = value!(done(&clients[5].0, at_then("named", [getfh()])).await, GetFh).handle;
    for (number, (session, visible)) in clients.iter().enumerate() {
        let listed = value!(done(session, [Op::PutRootFh(()), readdir(0, [0; 8], 9000, &[])]).await, ReadDir);
        assert_eq!(listed.entries.len(), *visible, "client {number}");
        let by_handle = if *visible == 3 { Status::Ok } else { Status::Access };
        assert_eq!(status(session, [putfh(&handle)]).await, by_handle, "client {number}");
    }
}

/// Session IDs can be guessed.
#[tokio::test]
async fn session_is_bound_to_client_certificate() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let running = start(&lab, &authority.files("localhost", false)).await;
    let of = |name| authority.client(Some((&authority, name, false)));
    let session = encrypted(&running, "a", of("render1.farm")).await.unwrap();
    let unauthorized = [running.client("b").await, encrypted(&running, "c", of("render2.farm")).await.unwrap()];
    for client in &unauthorized {
        let (slot, highest_slot) = (0, 0);
        let sequence = SequenceArgs { session: session.id, sequence: 2, slot, highest_slot, cache_this: false };
        let destroy = Op::DestroySession(DestroySessionArgs { session: session.id });
        for op in [Op::Sequence(sequence), destroy] {
            let (status, _) = client.connection.compound(2, &[op]).await.unwrap();
            assert_eq!(status, Status::BadSession);
        }
        let destroy = Op::DestroyClientid(DestroyClientidArgs { clientid: session.clientid });
        assert_eq!(client.connection.compound(2, &[destroy]).await.unwrap().0, Status::StaleClientid);
    }
    done(&session, at_then("data", [getfh()])).await;
    // The same client on another connection.
    let again = encrypted(&running, "a", of("render1.farm")).await.unwrap();
    assert_eq!(again.clientid, session.clientid);
}

#[tokio::test]
async fn invalid_certificate_is_refused() {
    let (lab, authority, other_ca) = (Lab::default(), Authority::new(), Authority::new());
    let running = start(&lab, &authority.files("localhost", false)).await;
    for (config, why) in [
        (authority.client(Some((&authority, "a", true))), "CertificateExpired"),
        (authority.client(Some((&other_ca, "a", false))), "UnknownCA"),
        (other_ca.client(None), "invalid peer certificate"),
    ] {
        let refused = encrypted(&running, "a", config).await;
        let error = refused.expect_err(why).to_string();
        // The client gets the TLS error with its first reply, or finds the connection closed.
        assert!(error.contains(why) || error.contains("closed by the server"), "{why}: {error}");
    }
    encrypted(&running, "a", authority.client(None)).await.unwrap();
}

/// A client sends its first call before it reads the alert, and Linux would report a RST as EPIPE, not as EACCES.
#[tokio::test]
async fn rejected_client_gets_the_alert_after_it_has_sent_data() {
    let (lab, authority, other_ca) = (Lab::default(), Authority::new(), Authority::new());
    let running = start(&lab, &authority.files("localhost", false)).await;
    // Both CAs have the same name, so the signature is what fails.
    for (issuer, is_expired, alert) in [(&authority, true, "CertificateExpired"), (&other_ca, false, "DecryptError")] {
        let (tcp, name) = (TcpStream::connect(running.address).await.unwrap(), "localhost".try_into().unwrap());
        let config = authority.client(Some((issuer, "a", is_expired)));
        let mut tls = forebay_client::encrypted::upgrade(tcp, (100_003, 4), config, name).await.unwrap();
        // More than the sockets buffer, so the node has rejected the certificate before this ends.
        tls.get_mut().0.write_all(&vec![0; 16 << 20]).await.unwrap();
        let error = tls.read_u8().await.unwrap_err().to_string();
        assert!(error.contains(alert), "{error}");
    }
}

/// Invalid data in place of a TLS handshake closes only its own connection.
#[tokio::test]
async fn invalid_handshake_closes_connection() {
    let (lab, authority) = (Lab::default().stall(Duration::from_millis(400)), Authority::new());
    let running = start(&lab, &authority.files("localhost", true)).await;
    let probe = [40, 0, 2, 100_003, 4, 0, 7, 0, 0, 0].map(u32::to_be_bytes).concat();
    let probe = [&(0x8000_0000 | probe.len() as u32).to_be_bytes()[..], &probe].concat();
    let silence = Vec::new();
    for input in [probe.clone(), vec![0x16, 3, 1, 0xff, 0xff, 1, 2, 3], vec![0xff; 70_000], silence] {
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        stream.write_all(&probe).await.unwrap();
        let mut reply = [0; 36];
        stream.read_exact(&mut reply).await.unwrap();
        assert_eq!(&reply[24..32], b"STARTTLS");
        let _ = stream.write_all(&input).await;
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(3), stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "{:?} did not close the connection", input.first());
    }
    // A call between the TLS probe and the handshake also closes the connection.
    let mut stream = TcpStream::connect(running.address).await.unwrap();
    stream.write_all(&[&probe[..], &probe].concat()).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(3), stream.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok());
    encrypted(&running, "a", authority.client(None)).await.unwrap();
}

#[tokio::test]
async fn certificates_are_read_again_when_they_change() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let files = authority.files("old.example", false);
    let running = start(&lab, &files).await;
    let offered = running.server.encryption().unwrap().clone();
    let following = tokio::spawn(encryption::reload_on_change(offered, files.clone(), Duration::from_millis(20)));
    let refusal = format!("{:?}", encrypted(&running, "a", authority.client(None)).await.err());
    assert!(refusal.contains("NotValidForName"), "{refusal}");
    // Leave the files incomplete at first, as during a copy.
    std::fs::write(&files.key, "").unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    authority.files("localhost", false);
    let until = tokio::time::Instant::now() + Duration::from_secs(5);
    while encrypted(&running, "a", authority.client(None)).await.is_err() {
        assert!(tokio::time::Instant::now() < until);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    following.abort();
}

#[tokio::test]
async fn invalid_key_file_does_not_block_plaintext_clients() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let good = authority.files("localhost", false);
    let files = TlsConfig { key: authority.file("other.pem", "no key"), ..good.clone() };
    assert!(encryption::for_clients(&TlsConfig { is_required: true, ..files.clone() }).is_err());
    let running = start(&lab, &files).await;
    let offered = running.server.encryption().unwrap().clone();
    running.client("in the clear").await;
    assert!(encrypted(&running, "a", authority.client(None)).await.is_err());
    let following = tokio::spawn(encryption::reload_on_change(offered, files.clone(), Duration::from_millis(20)));
    std::fs::copy(&good.key, &files.key).unwrap();
    let until = tokio::time::Instant::now() + Duration::from_secs(10);
    while encrypted(&running, "a", authority.client(None)).await.is_err() {
        assert!(tokio::time::Instant::now() < until);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    following.abort();
}

/// Linux's tlshd sends the mounted host name, and rejects a certificate that lacks it.
#[tokio::test]
async fn host_names_missing_from_certificate_are_reported_until_added() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let files = authority.files("nas.example", false);
    let running = start(&lab, &files).await;
    let offered = running.server.encryption().unwrap().clone();
    let wrong = || encryption::examine(&files, &offered).wrong_names;
    assert!(encrypted(&running, "a", authority.client(None)).await.is_err());
    assert_eq!(wrong(), ["localhost"]);
    authority.files("localhost", false);
    assert_eq!(wrong(), [""; 0]);
}

#[tokio::test]
async fn node_starts_with_expired_certificate() {
    let (lab, authority) = (Lab::default(), Authority::new());
    let (certificate, key) = authority.issue("localhost", true);
    let files = TlsConfig {
        is_required: false,
        certificate: authority.file("over.pem", &pem("CERTIFICATE", &certificate)),
        key: authority.file("over-key.pem", &pem("PRIVATE KEY", &key.serialize_der())),
        clients: None,
    };
    let (running, offered) = (start(&lab, &files).await, encryption::for_clients(&files).unwrap());
    let validity = encryption::examine(&files, &offered).life.unwrap();
    assert_eq!((validity.begins.as_secs(), validity.expiry_date().as_str()), (157_766_400, "2020-01-02"));
    assert!(encrypted(&running, "a", authority.client(None)).await.is_err());
    running.client("in the clear").await;
}

#[test]
fn invalid_tls_files_are_reported_with_cause() {
    let authority = Authority::new();
    let good = authority.files("localhost", false);
    let (other, expired) = (authority.issue("x", false).1, authority.issue("localhost", true));
    for (files, named) in [
        (TlsConfig { certificate: "/nowhere".into(), ..good.clone() }, "/nowhere: No such file"),
        (TlsConfig { certificate: good.key.clone(), ..good.clone() }, "no certificate found"),
        (TlsConfig { key: good.certificate.clone(), ..good.clone() }, "expected a private key"),
        (
            TlsConfig { key: authority.file("other.pem", &pem("PRIVATE KEY", &other.serialize_der())), ..good.clone() },
            "is not the key of",
        ),
        (
            TlsConfig { certificate: authority.file("over.pem", &pem("CERTIFICATE", &expired.0)), ..good.clone() },
            "expired on",
        ),
        (TlsConfig { clients: Some(authority.file("none.pem", "")), ..good.clone() }, "none.pem: no certificate found"),
    ] {
        let error = encryption::read(&files).expect_err(named);
        assert!(format!("{error:#}").contains(named), "{named}: {error:#}");
    }
}

async fn start(lab: &Lab, files: &TlsConfig) -> Running {
    let encryption = Some(encryption::for_clients(files).unwrap());
    lab.start_secure(|_| Security { encryption, ..Security::default() }).await
}
