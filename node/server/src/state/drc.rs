//! This node's duplicate request cache for non-idempotent NFSv3 calls, which a client retransmits after its connection
//! breaks.

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_proto::xdr::Encoded;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Maximum number of cached replies, at a few hundred bytes each.
const REPLIES_MAX: usize = 16 << 10;
/// Lifetime of a cached reply. Clients retransmit within a minute, and may need another to reconnect.
const REPLY_TTL: Duration = Duration::from_secs(180);

/// Identifies a call across retransmissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId {
    pub address: IpAddr,
    pub xid: u32,
    /// A hash of the XID, the procedure and the arguments. Nodes of two releases compare those of NLM calls.
    pub digest: u64,
}

impl CallId {
    pub(crate) fn new(address: IpAddr, (xid, procedure): (u32, u32), arguments: &[u8]) -> Self {
        let digest = xxhash_rust::xxh3::xxh3_64_with_seed(arguments, u64::from(xid) << 32 | u64::from(procedure));
        Self { address, xid, digest }
    }
}

type Reply = Arc<OnceCell<Encoded>>;

#[derive(Debug, Default)]
struct Entries {
    replies: HashMap<CallId, Reply>,
    oldest: VecDeque<(CallId, Instant)>,
}

impl Entries {
    fn get_or_insert(&mut self, call: CallId, now: Instant) -> Reply {
        let is_expired = |(_, since): &(CallId, Instant)| now.duration_since(*since) > REPLY_TTL;
        while self.oldest.len() >= REPLIES_MAX || self.oldest.front().is_some_and(is_expired) {
            if let Some((evicted, _)) = self.oldest.pop_front() {
                self.replies.remove(&evicted);
            }
        }
        let reply = self.replies.entry(call).or_insert_with(|| {
            self.oldest.push_back((call, now));
            Reply::default()
        });
        reply.clone()
    }
}

/// The duplicate request cache, shared by all connections.
#[derive(Debug, Default)]
pub struct DuplicateRequestCache(Mutex<Entries>);

impl DuplicateRequestCache {
    /// Returns the reply to a call. `run` produces it, unless the call is already running or cached.
    pub async fn once(&self, call: CallId, run: impl Future<Output = Encoded>) -> Encoded {
        let reply = self.0.lock().get_or_insert(call, Instant::now());
        reply.get_or_init(|| run).await.clone()
    }

    /// As [`DuplicateRequestCache::once`], for a call that may end without a reply. Its retransmission is then run
    /// again.
    pub(crate) async fn try_once(&self, call: CallId, run: impl Future<Output = Option<Encoded>>) -> Option<Encoded> {
        let reply = self.0.lock().get_or_insert(call, Instant::now());
        reply.get_or_try_init(|| async { run.await.ok_or(()) }).await.ok().cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use forebay_proto::xdr::Writer;

    use super::*;

    fn call(digest: u64) -> CallId {
        CallId { address: Ipv4Addr::LOCALHOST.into(), xid: 1, digest }
    }

    fn reply(number: u32) -> Encoded {
        let mut writer = Writer::new();
        writer.u32(number);
        writer.finish()
    }

    #[tokio::test]
    async fn retransmission_is_not_executed_twice() {
        let replies = DuplicateRequestCache::default();
        let slowly = async {
            tokio::task::yield_now().await;
            reply(1)
        };
        let (first, second) = tokio::join!(replies.once(call(1), slowly), replies.once(call(1), async { reply(2) }));
        let third = replies.once(call(1), async { reply(3) }).await;
        assert!([first, second, third].iter().all(|result| result.to_bytes() == reply(1).to_bytes()));
        assert_eq!(replies.once(call(2), async { reply(4) }).await.to_bytes(), reply(4).to_bytes());
    }

    #[test]
    fn cached_replies_expire_and_are_bounded() {
        let (mut entries, began) = (Entries::default(), Instant::now());
        let first = entries.get_or_insert(call(0), began);
        assert!(Arc::ptr_eq(&first, &entries.get_or_insert(call(0), began + REPLY_TTL)));
        assert!(!Arc::ptr_eq(&first, &entries.get_or_insert(call(0), began + REPLY_TTL * 2)));
        (1..=REPLIES_MAX as u64 * 2)
            .for_each(|digest| drop(entries.get_or_insert(call(digest), began + REPLY_TTL * 2)));
        assert_eq!((entries.replies.len(), entries.oldest.len()), (REPLIES_MAX, REPLIES_MAX));
    }
}
