//! Long source filehandles enter the filehandle table once, in few Raft commands, before a client sees them.

use forebay_fixtures::{Lab, Mode, Running, done, ops::*, status};
use forebay_proto::nfs4::{Attr, FileHandle, Status};

const NAMES: usize = 10_000;

/// Lists a directory page by page and returns the filehandles.
async fn handles(running: &Running) -> Vec<FileHandle> {
    let session = running.client("lister").await;
    let (mut cookie, mut verifier, mut handles) = (0, [0; 8], Vec::new());
    loop {
        let page = readdir(cookie, verifier, 131_072, &[Attr::FileHandle, Attr::FileId]);
        let page = value!(done(&session, at_then("data", [page])).await, ReadDir);
        for entry in page.entries.iter() {
            let attrs = forebay_proto::nfs4::Attributes::from_fattr(&entry.attributes).unwrap();
            handles.push(attrs.filehandle.expect("each entry has its handle"));
            cookie = entry.cookie;
        }
        if page.eof {
            return handles;
        }
        verifier = page.verifier;
    }
}

#[tokio::test]
async fn large_listing_needs_few_raft_commands_and_none_after_restart() {
    let lab = Lab::default().mode(Mode::Cached);
    for number in 0..NAMES {
        std::fs::write(lab.path(&format!("{number:05}")), "").unwrap();
    }
    let running = lab.start().await;
    let listed = handles(&running).await;
    assert_eq!(listed.len(), NAMES);
    assert!(listed.iter().all(|handle| handle.len() <= 64), "filehandles are short even if the source's are long");
    let proposals = running.server.namespace.handle_proposals();
    println!("{proposals} commands for {NAMES} handles");
    assert!(proposals <= 5, "{proposals} commands");
    running.stop().await;

    let running = lab.start().await;
    let session = running.client("a").await;
    for handle in [&listed[0], &listed[NAMES / 2], &listed[NAMES - 1]] {
        assert_eq!(status(&session, [putfh(handle), getattr(&[Attr::Size])]).await, Status::Ok, "survives a restart");
    }
    assert_eq!(handles(&running).await, listed, "handles never change");
    assert_eq!(running.server.namespace.handle_proposals(), 0, "all filehandles were already in the table");
}
