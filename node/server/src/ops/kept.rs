//! Pins open files, so that they stay usable until the last CLOSE even if they lose their last name.
//!
//! A file of a file server is pinned by holding it open at the source, which also covers out-of-band removal.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_vfs::Credentials;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    files::{FileNode, node::KeptFile, opened::Opened},
    server::Server,
    state::FileKey,
};

/// Delay before a small file is pinned. Most are closed by then, and their data came with the OPEN.
const SMALL_AFTER: Duration = Duration::from_millis(250);
/// An extra delay that batches small files, since a wakeup for each would cost more than the work.
const TOGETHER: Duration = Duration::from_millis(50);
/// Maximum number of small files waiting to be pinned. Further ones are not pinned.
const WAITING_MAX: usize = 64 << 10;

/// Whether the file is open and not pinned yet.
pub fn needs_keeping(server: &Server, key: FileKey) -> bool {
    let files = server.files.of(key);
    files.is_open(key) && !files.is_kept(key)
}

/// Attaches a pin to a file's opens, if it has any. This is harmless if the file still has names.
pub fn finish(server: &Server, kept: KeptFile) {
    if let Some((key, kept)) = kept {
        // An unneeded pin is dropped here, after the table's lock is released.
        let _not_kept = server.files.of(key).keep(key, kept);
    }
}

/// Pins a newly opened file at its file server, where others may remove or replace it.
pub fn opened(server: &Arc<Server>, node: &FileNode, user: Credentials, reads: bool) {
    if node.volume().is_local() {
        return;
    }
    if node.file.is_small() {
        let waiting = server.opened.get_or_init(|| {
            let (sender, receiver) = mpsc::channel(WAITING_MAX);
            tokio::spawn(keep_small(Arc::downgrade(server), receiver));
            sender
        });
        // If the queue is full, a file that is removed through this node is still silly-renamed.
        let _ = waiting.try_send(Opened { at: Instant::now(), node: node.clone(), user, reads });
        return;
    }
    if reads {
        node.volume().tell_access(&user, &node.file);
    }
    let (server, node) = (Arc::downgrade(server), node.clone());
    tokio::spawn(async move { keep(&server, &node, &user).await });
}

async fn keep_small(server: Weak<Server>, mut waiting: mpsc::Receiver<Opened>) {
    while let Some(Opened { at, node, user, reads }) = waiting.recv().await {
        if at.elapsed() < SMALL_AFTER {
            tokio::time::sleep_until(at + SMALL_AFTER + TOGETHER).await;
        }
        if reads {
            node.volume().tell_access(&user, &node.file);
        }
        keep(&server, &node, &user).await;
    }
}

async fn keep(server: &Weak<Server>, node: &FileNode, user: &Credentials) {
    let key = node.key();
    if server.upgrade().is_none_or(|server| !needs_keeping(&server, key)) {
        return;
    }
    let kept = node.volume().keep_open(user, &node.file).await;
    if let (Some(server), Some(kept)) = (server.upgrade(), kept) {
        // A concurrent removal may have pinned the file already.
        if needs_keeping(&server, key) {
            finish(&server, Some((key, kept)));
        }
    }
}
