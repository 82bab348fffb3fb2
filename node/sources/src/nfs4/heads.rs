//! Keeps a mutation at one head of a file server from overtaking later ones at another (`docs/internals/sources.md`).
//!
//! A session takes reads at once. It takes mutations when its head is on record for the survivors of this node, and no
//! head that was left can execute an earlier mutation.

use std::sync::{Arc, atomic::Ordering};

use forebay_vfs::SourceError;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    connect::{dial_address, is_same_server},
    engine::Engine,
    fence,
    session::Session,
};
use crate::{
    resolve::{Head, HeadLog},
    rpc::backoff,
};

#[derive(Debug)]
pub(super) struct Heads {
    log: Option<Arc<dyn HeadLog>>,
    /// The heads that may still execute a mutation, each with the end of its lease.
    left: Vec<(Head, Instant)>,
}

impl Heads {
    /// The node's previous process may have left a mutation at the head in the log.
    pub(super) fn new(log: Option<Arc<dyn HeadLog>>) -> Self {
        let inherited = log.iter().flat_map(|log| log.head());
        Self { left: inherited.map(|head| (head, Instant::now() + head.lease)).collect(), log }
    }

    pub(super) fn leave(&mut self, session: &Session) {
        if session.has_unanswered_mutation() {
            let head = session.head();
            self.left.push((head, Instant::now() + head.lease));
        }
    }

    /// Opens a new session to mutations. Never returns.
    pub(super) async fn settle(&mut self, engine: &Engine, session: &Session) {
        let current = session.head();
        // The new session has replaced those at its own head.
        self.left.retain(|(head, _)| head.address != current.address && head.server != current.server);
        while let Some(&(head, expiry)) = self.left.last() {
            tracing::info!(head = %head.address, "mutations wait until the session at a former head of the source has ended");
            if timeout_at(fence::deadline(expiry), end_session(engine, session, head)).await.is_err() {
                tracing::warn!(head = %head.address, "a former head of the source is silent and its lease has passed; mutations continue");
            }
            self.left.pop();
        }
        if let Some(log) = self.log.as_ref().filter(|log| log.head() != Some(current)) {
            log.set_head(current).await;
        }
        engine.state.is_settling.store(false, Ordering::Relaxed);
        session.takes_mutations.cancel();
        std::future::pending().await
    }
}

/// Ends the client's session at a former head.
async fn end_session(engine: &Engine, current: &Session, head: Head) {
    let (detached, owners) = (fence::as_restarted(engine), [engine.options.owner.clone()]);
    // The head of the current session may have taken the address over.
    let is_current = async || {
        let Ok(link) = dial_address(engine, head.address).await else { return Ok(false) };
        let _closes = link.closed.clone().drop_guard();
        is_same_server(engine, current, &link).await
    };
    for delay in backoff::reconnects() {
        match is_current().await {
            Ok(true) => return,
            Ok(false) if fence::fence_head(&detached, head.address, &owners).await != Err(SourceError::Unavailable) => {
                return;
            }
            _ => {}
        }
        sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use forebay_fixtures::{Lab, Running, eventually, link::Link};
    use forebay_vfs::remote::RequestContext;
    use parking_lot::Mutex;

    use std::time::Duration;

    use forebay_vfs::remote::SourceCalls as _;

    use super::*;
    use crate::{
        counters::SourceCounters,
        nfs4::{Nfs4Options, Nfs4Source},
    };

    const OWNER: &str = "a node";

    #[derive(Debug, Default)]
    struct Log(Mutex<Option<Head>>);

    #[async_trait::async_trait]
    impl HeadLog for Log {
        fn head(&self) -> Option<Head> {
            *self.0.lock()
        }

        async fn set_head(&self, head: Head) {
            *self.0.lock() = Some(head);
        }
    }

    /// Two servers with separate client records, on one port of two addresses.
    struct Filer {
        heads: Vec<(SocketAddr, Link, Running, Lab)>,
    }

    impl Filer {
        async fn start(lease: Duration) -> Self {
            let mut heads: Vec<(SocketAddr, _, _, _)> = Vec::new();
            for host in [1, 2] {
                let (lab, [.., high, low]) =
                    (Lab::default().lease(lease).named(format!("head {host}")), std::process::id().to_be_bytes());
                let (running, port) = (lab.start().await, heads.first().map_or(0, |head| head.0.port()));
                let link =
                    Link::at((Ipv4Addr::new(127, 200 + host, high, low), port).into(), &[running.address]).unwrap();
                heads.push((link.address, link, running, lab));
            }
            Self { heads }
        }

        fn hang(&self, head: usize, is_hung: bool) {
            self.heads[head].1.shape(|calls, replies| (calls.is_blocked, replies.is_blocked) = (is_hung, is_hung));
        }

        fn sessions(&self, head: usize) -> usize {
            self.heads[head].2.server.sessions.len()
        }

        /// The name cannot be resolved, so a connection keeps the addresses that it is given.
        fn options(&self, owner: &str) -> Nfs4Options {
            let options = Nfs4Options::new("filer\0", self.heads[0].0.port(), "", owner);
            Nfs4Options { call_timeout: Duration::from_secs(2), reserved_port: false, ..options }
        }

        fn connect(&self, owner: &str, position: u64, log: &Arc<Log>) -> Arc<Nfs4Source> {
            let (counters, member) = (Arc::new(SourceCounters::new("")), crate::Member { position, log: log.clone() });
            let connection =
                crate::nfs4::Nfs4Connection::open(self.options(owner), Arc::default(), counters.clone(), Some(member));
            *connection.engine.state.resolver.last.lock() = self.heads.iter().map(|head| head.0).collect();
            Nfs4Source::on(connection, "/data", counters)
        }
    }

    async fn is_recorded_at(log: &Log, address: SocketAddr) {
        eventually("the record of the head", || log.head().is_some_and(|head| head.address == address)).await;
    }

    #[tokio::test]
    async fn reads_leave_a_hung_head_and_mutations_follow_once_none_can_be_late() {
        for (lease, is_unanswered, is_resumed) in [(3_600, false, false), (3_600, true, true), (15, true, false)] {
            let (filer, log, by) =
                (Filer::start(Duration::from_secs(lease)).await, Arc::default(), RequestContext::as_root());
            let source = filer.connect(OWNER, 0, &log);
            is_recorded_at(&log, filer.heads[0].0).await;
            let root = source.root(&by).await.unwrap().id;
            filer.hang(0, true);
            let mutation = is_unanswered.then(|| {
                let (source, by) = (source.clone(), by.clone());
                tokio::spawn(async move { source.create(&by, &root, b"late", true, &Default::default()).await.is_ok() })
            });
            while source.root(&by).await.is_err() {
                tokio::task::yield_now().await;
                eventually("a session at the other head", || filer.sessions(1) > 0).await;
            }
            if is_resumed {
                assert!(source.counters().is_settling() && mutation.as_ref().is_some_and(|it| !it.is_finished()));
                filer.hang(0, false);
            }
            is_recorded_at(&log, filer.heads[1].0).await;
            assert_eq!(filer.sessions(0) == 0, is_resumed);
            eventually("the end of the mutation", || mutation.as_ref().is_none_or(|it| it.is_finished())).await;
        }
    }

    #[tokio::test]
    async fn survivor_and_successor_fence_a_node_at_its_own_head() {
        for is_successor in [false, true] {
            let (filer, log) = (Filer::start(Duration::from_secs(3_600)).await, Arc::default());
            let failed = filer.connect(OWNER, 0, &log);
            is_recorded_at(&log, filer.heads[0].0).await;
            let used = [log.head().unwrap()];
            drop(failed);
            assert_eq!(filer.sessions(0), 1);
            let (owner, log) = if is_successor { (OWNER, log) } else { ("a survivor", Arc::default()) };
            let source = filer.connect(owner, 1, &log);
            is_recorded_at(&log, filer.heads[1].0).await;
            if !is_successor {
                let owners = [OWNER.to_owned()];
                let fence = async |used: &[Head]| {
                    fence::fence(filer.options(""), &owners, source.counters().clone(), Some(used)).await
                };
                filer.hang(0, true);
                assert_eq!(fence(&used).await, Err(SourceError::Unavailable));
                assert_eq!(fence(&[Head { lease: Duration::ZERO, ..used[0] }]).await, Ok(()), "its lease has passed");
                filer.hang(0, false);
                while fence(&used).await.is_err() {}
            }
            assert_eq!((filer.sessions(0), filer.sessions(1)), (0, 1));
        }
    }
}
