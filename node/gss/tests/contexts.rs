//! Tests against a real KDC. A process reads krb5.conf only once, so the tests run in a child process that is
//! configured for the test realm.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "../../../chaos/src/lab/kdc.rs"]
mod kdc;

use forebay_gss::{Acceptor, Context, GssError, Initiator};
use kdc::keytab;

#[test]
fn with_a_realm() {
    let users = ["root", "host/render7.example", "outsider"];
    let services = ["host/cache.example", "nfs/cache.example"];
    kdc::run_ignored_tests("", &[("nfs", &services), ("host", &["host/other.example"]), ("users", &users)]).unwrap();
}

/// Establishes a context and returns its acceptor and initiator ends.
fn establish(principal: &str) -> (forebay_gss::Accepted, Context) {
    let acceptor = Acceptor::new(&keytab("nfs"), "nfs").unwrap();
    let mut initiator = Initiator::new(principal, &keytab("users")).unwrap();
    let token = initiator.begin("nfs@cache.example").unwrap();
    let accepted = acceptor.accept(&token).unwrap();
    let context = initiator.finish("nfs@cache.example", &accepted.token).unwrap();
    (accepted, context)
}

#[test]
#[ignore = "with_a_realm runs it"]
fn context_authenticates_signs_encrypts_and_survives_export() {
    for (principal, local) in [("root", Some("root")), ("host/render7.example", None)] {
        let (accepted, client) = establish(principal);
        assert_eq!((accepted.principal, accepted.local.as_deref()), (format!("{principal}@{}", kdc::REALM), local));
        assert!(accepted.lasts.as_secs() > 3600, "{:?}", accepted.lasts);
        let server = accepted.context;
        let signature = client.sign(b"read it").unwrap();
        server.verify(b"read it", &signature).unwrap();
        assert!(server.verify(b"reap it", &signature).is_err());
        assert!(server.verify(b"read it", &signature[1..]).is_err());
        let wrapped = client.wrap(b"a secret").unwrap();
        assert!(!wrapped.windows(6).any(|part| part == b"secret"));
        assert_eq!(server.unwrap(&wrapped).unwrap().as_deref(), Some(&b"a secret"[..]));
        assert!(server.unwrap(&wrapped[..wrapped.len() - 1]).is_err());
        // An exported context works after each import, even if messages arrive out of order.
        let later = client.wrap(b"later").unwrap();
        let exported = server.export().unwrap();
        println!("exported: {} bytes", exported.len());
        let (one, other) = (Context::import(&exported).unwrap(), Context::import(&exported).unwrap());
        for server in [one, other] {
            assert_eq!(server.unwrap(&later).unwrap().as_deref(), Some(&b"later"[..]));
            client.verify(b"done", &server.sign(b"done").unwrap()).unwrap();
        }
    }
}

#[test]
#[ignore = "with_a_realm runs it"]
fn invalid_ticket_is_rejected_with_a_reason() {
    let acceptor = Acceptor::new(&keytab("nfs"), "nfs").unwrap();
    for token in [&b""[..], b"no token", &[0x60, 0x82, 0xff, 0xff], &[0; 4096]] {
        assert!(matches!(acceptor.accept(token), Err(GssError::Refused { .. })));
    }
    // A ticket for another service of the same keytab.
    let mut initiator = Initiator::new("root", &keytab("users")).unwrap();
    let token = initiator.begin("host@cache.example").unwrap();
    println!("{}", acceptor.accept(&token).unwrap_err());
    for (name, expected) in [("host", "nfs"), ("absent", "absent")] {
        let error = Acceptor::new(&keytab(name), "nfs").unwrap_err().to_string();
        assert!(error.contains(expected), "{name}: {error}");
        println!("{error}");
    }
    assert!(Context::import(b"nothing").is_err());
}

#[test]
#[ignore = "with_a_realm runs it"]
fn memory_per_context_is_bounded() {
    let memory = || {
        let status = std::fs::read_to_string("/proc/self/statm").unwrap();
        status.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
    };
    let exported = establish("root").0.context.export().unwrap();
    let before = memory();
    let all: Vec<_> = (0..4000).map(|_| Context::import(&exported).unwrap()).collect();
    let each = (memory() - before) / all.len() as u64;
    println!("{each} bytes each");
    assert!(each < 64 << 10, "a context takes {each} bytes");
    let started = std::time::Instant::now();
    let large = vec![7; 1 << 20];
    for _ in 0..20 {
        all[0].wrap(&large).unwrap();
    }
    println!("{:?} for a megabyte encrypted", started.elapsed() / 20);
    let started = std::time::Instant::now();
    for _ in 0..20 {
        all[0].sign(&large).unwrap();
    }
    println!("{:?} for a megabyte signed", started.elapsed() / 20);
    let started = std::time::Instant::now();
    for _ in 0..1000 {
        all[0].sign(&large[..120]).unwrap();
    }
    println!("{:?} for a header signed", started.elapsed() / 1000);
}
