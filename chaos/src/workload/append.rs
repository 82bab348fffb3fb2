//! Append workload: each client writes its own log with UNSTABLE WRITEs followed by COMMIT, as Linux does.
//!
//! Data counts as acknowledged only after a COMMIT that returns the same verifier as its WRITEs. Other data may or may
//! not be in the file.

use std::{fs, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::nfs4::{OpReply, StableHow, Verifier, open};
use parking_lot::Mutex;

use super::{
    client::{Client, Open},
    corpus::jitter,
    ops,
};
use crate::{
    random::Random,
    record::{Kind, Ledger},
};

/// Writes between two COMMITs.
const BATCH: u64 = 4;

/// The committed and attempted lengths of a log.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    acked: u64,
    attempted: u64,
}

/// One client's log.
#[derive(Debug)]
pub struct Log {
    client: u16,
    progress: Mutex<Progress>,
}

/// The expected byte at an offset of a client's log.
fn byte(client: u16, offset: u64) -> u8 {
    (offset.wrapping_add(u64::from(client) << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8
}

impl Log {
    pub fn new(client: u16) -> Self {
        Self { client, progress: Mutex::default() }
    }

    fn path(&self) -> String {
        format!("logs/log-{}", self.client)
    }

    pub async fn append(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        let path = format!("data/{}", self.path());
        let open = loop {
            if let Ok(open) = client.open(&path, open::ACCESS_BOTH, true).await {
                break open;
            }
            tokio::time::sleep(pause).await;
        };
        loop {
            let (end, verifiers) = self.write_batch(&client, &open, &mut random, pause).await;
            let commit = || vec![ops::putfh(&open.handle), ops::commit()];
            let reply = client.call(Kind::Write, Some(&open), commit).await;
            if let Some(OpReply::Commit(Ok(verifier))) = reply.replies.last()
                && verifiers.iter().all(|written| written == verifier)
            {
                self.progress.lock().acked = end;
            }
        }
    }

    /// Writes a batch from the committed offset, which resends uncommitted data after a verifier change. Returns the
    /// end offset and the write verifiers.
    async fn write_batch(
        &self,
        client: &Client,
        open: &Open,
        random: &mut Random,
        pause: Duration,
    ) -> (u64, Vec<Verifier>) {
        let mut end = self.progress.lock().acked;
        let mut verifiers = Vec::new();
        for _ in 0..BATCH {
            let (from, length) = (end, 1 + random.below(6000));
            let data: Bytes = (from..from + length).map(|offset| byte(self.client, offset)).collect();
            self.record_attempt(from + length);
            let write = || {
                let write = ops::write(open.stateid(), from, data.clone(), StableHow::Unstable);
                vec![ops::putfh(&open.handle), write]
            };
            let reply = client.call(Kind::Write, Some(open), write).await;
            let Some(OpReply::Write(Ok(result))) = reply.replies.last() else { break };
            verifiers.push(result.verifier);
            end = from + u64::from(result.count);
            if u64::from(result.count) < length {
                break;
            }
            tokio::time::sleep(jitter(random, pause)).await;
        }
        (end, verifiers)
    }

    fn record_attempt(&self, to: u64) {
        let mut progress = self.progress.lock();
        progress.attempted = progress.attempted.max(to);
    }

    /// Compares the ledger with the file at the source.
    pub fn audit(&self, tree: &Path) -> Ledger {
        let Progress { acked, attempted } = *self.progress.lock();
        let found = fs::read(tree.join(self.path())).unwrap_or_default();
        let wrong_at = (0..acked).find(|offset| found.get(*offset as usize) != Some(&byte(self.client, *offset)));
        Ledger { client: self.client, acked, attempted, found: found.len() as u64, wrong_at }
    }
}
