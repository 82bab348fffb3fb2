//! The NFSv3 source over TLS (RFC 9289), against Forebay's own server.

use bytes::Bytes;
use forebay_vfs::remote::{Health, LookupOptions, LookupTarget, RemoteSource as _, SourceCalls as _};

use crate::{
    common::{Lab, authority::Authority, credential, nfs3_client::Client},
    nfs3_source::{connect, user, wait_until_up},
    nfs4_source::start_with_tls,
};

#[tokio::test]
async fn source_that_requires_tls_is_accessed_over_tls() {
    let (lab, authority) = (Lab::default(), Authority::new());
    std::fs::write(lab.path("file"), "content").unwrap();
    let running = start_with_tls(&lab, &authority).await;
    let port = running.address.port();
    let (clear, other_ca) = (connect(port, |_| ()), Authority::new().client(None));
    let distrusting = connect(port, |options| options.encrypts = Some(other_ca));
    let source = connect(port, |options| options.encrypts = Some(authority.client(None)));
    wait_until_up(&source).await;
    let by = user(0);
    let root = source.root(&by).await.unwrap().id;
    let target = LookupTarget::Name(root, Bytes::from_static(b"file"));
    let found = source.lookup_attributes(&by, &target, LookupOptions::default()).await.unwrap().object.unwrap();
    assert_eq!(source.read(&by, &found.id, 0, 100).await.unwrap().data.bytes, "content");
    assert_ne!(clear.health(), Health::Up);
    assert_ne!(distrusting.health(), Health::Up);
    source.close().await;
}

/// Linux's `mountd` does not support TLS.
#[tokio::test]
async fn mount_falls_back_to_plaintext_if_mountd_lacks_tls() {
    let (lab, mounts, authority) = (Lab::default(), Lab::default(), Authority::new());
    let (plain, mountd) = (lab.start().await, mounts.start().await);
    // Both servers share a file system and a filehandle key, and number file systems in order of first use. The root
    // filehandle of one is therefore valid at the other.
    Client::connect(plain.address, credential(0)).await.mount("/data").await;
    plain.stop().await;
    let running = start_with_tls(&lab, &authority).await;
    let source = connect(running.address.port(), |options| {
        options.mount_port = Some(mountd.address.port());
        options.encrypts = Some(authority.client(None));
    });
    wait_until_up(&source).await;
    std::fs::write(mounts.path("file"), "content").unwrap();
    let target = LookupTarget::Name(source.root(&user(0)).await.unwrap().id, Bytes::from_static(b"file"));
    assert!(source.lookup_attributes(&user(0), &target, LookupOptions::default()).await.unwrap().object.is_ok());
    source.close().await;
}
