//! A node whose disk is full exits with the reason, and resumes once there is free space.

use std::{
    ffi::CString,
    os::unix::ffi::OsStrExt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_client::Session;
use forebay_proto::nfs4::{LockType, OpReply, Stateid, Status, open, ops::lock::LockReply};

use crate::{
    common::{ops, status},
    farm::{Farm, done},
};

/// The number of concurrent lock requests, equal to the session's slot count.
const CONCURRENCY: u64 = 64;

/// A small tmpfs that is unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: PathBuf, bytes: usize) -> Self {
        std::fs::create_dir_all(&path).unwrap();
        let text = |text: &[u8]| CString::new(text).unwrap();
        let (kind, target, options) =
            (text(b"tmpfs"), text(path.as_os_str().as_bytes()), text(format!("size={bytes}").as_bytes()));
        // SAFETY: all are strings that end with NUL and outlive the call.
        let failed = unsafe { libc::mount(kind.as_ptr(), target.as_ptr(), kind.as_ptr(), 0, options.as_ptr().cast()) };
        assert_eq!(failed, 0, "these tests run as root: {}", std::io::Error::last_os_error());
        Self(path)
    }

    /// Uses up all free space and returns the path of the filler file.
    fn fill(&self) -> PathBuf {
        let filler = self.0.join("filler");
        let mut file = std::fs::File::create(&filler).unwrap();
        while std::io::Write::write_all(&mut file, &[0; 4096]).is_ok() {}
        filler
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let path = CString::new(self.0.as_os_str().as_bytes()).unwrap();
        // SAFETY: a string that ends with NUL.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
}

fn opened(replies: &[OpReply]) -> Stateid {
    match replies.last() {
        Some(OpReply::Open(Ok(opened))) => Stateid { seqid: 0, ..opened.stateid },
        other => panic!("{other:?}"),
    }
}

/// Spreads the locks over several files, so that no file has very many.
fn path(byte: u64) -> String {
    format!("/tree/file-{}", byte % CONCURRENCY)
}

/// Locks one byte for a lock-owner with a long name. The metadata store records the lock before it is granted.
async fn lock(session: &Session, open: Stateid, byte: u64) -> bool {
    let owner = format!("{byte:01000}");
    let ops = [ops::at(&path(byte)), vec![ops::lock(open, &owner, LockType::Write, byte, 1)]].concat();
    match tokio::time::timeout(Duration::from_secs(10), session.try_call(ops)).await {
        Ok(Ok(replies)) => matches!(replies.last(), Some(OpReply::Lock(LockReply::Ok(_)))),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// The leader's disk fills up first, then another node's. Locks granted before and meanwhile are afterwards enforced at
/// every node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_full_disk_exits_with_reason_and_recovers() {
    let mut farm = Farm::new(3);
    let small: Vec<Tmpfs> =
        (0..3).map(|node| Tmpfs::mount(farm.home.path().join(format!("data-{node}")), 160 << 20)).collect();
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let leader = farm.leader();
    // The disk of the client's node never fills up.
    let at = (leader + 2) % 3;
    let client = Arc::new(farm.client(at, "holder").await);
    // The checks take a while, and a client whose lease expires may lose its locks.
    let alive = tokio::spawn(keep_alive(client.clone()));
    let mut opens = Vec::new();
    for byte in 0..CONCURRENCY {
        let name = path(byte).split_off("/tree/".len());
        let create = ops::at_then("/tree", [ops::create("o", &name, open::ACCESS_BOTH)]);
        opens.push(opened(&done(&client, create).await));
    }
    let (mut granted, mut next) = (Vec::new(), 0);
    for full in [leader, (leader + 1) % 3] {
        let filler = small[full].fill();
        let began = Instant::now();
        let code = loop {
            assert!(began.elapsed() < Duration::from_secs(450), "node {full} still up: {next}\n{}", farm.log(full));
            let requests = (next..next + CONCURRENCY).map(|byte| {
                let (client, open) = (client.clone(), opens[(byte % CONCURRENCY) as usize]);
                async move { lock(&client, open, byte).await.then_some(byte) }
            });
            granted.extend(futures_util::future::join_all(requests).await.into_iter().flatten());
            next += CONCURRENCY;
            if let Some(code) =
                farm.nodes[full].as_mut().unwrap().exit_status().map(|status| status.code().unwrap_or(-1))
            {
                break code;
            }
        };
        let log = farm.log(full);
        assert!(code != 0 && log.to_lowercase().contains("no space"), "{code}: {log}");
        println!("node {full} ended with {code} after {next} locks: {}", log.lines().last().unwrap_or_default());
        std::fs::remove_file(filler).unwrap();
        farm.start(full);
        farm.wait_for_ring();
        farm.wait_for_voters();
    }
    assert!(granted.len() > 1_000, "{}", granted.len());
    for node in 0..3 {
        let checker = farm.client(node, &format!("checker {node}")).await;
        for byte in granted.iter().step_by(granted.len() / 100).chain(granted.iter().rev().take(100)) {
            let test = [ops::at(&path(*byte)), vec![ops::lockt("checker", LockType::Read, *byte, 1)]].concat();
            assert_eq!(status(&checker, test).await, Status::Denied, "byte {byte} at node {node}");
        }
    }
    alive.abort();
}

/// Renews a client's lease until it is stopped.
async fn keep_alive(client: Arc<Session>) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        // Only the lease renewal matters, not the result.
        let _ = client.try_call(ops::at("/")).await;
    }
}
