//! Finds out which peers and file servers this node reaches, for its heartbeats, and keeps the leader's verdict.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_meta::state::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{
    messages::HealthRequest,
    quarantine::{Reach, Report, Verdict},
};
use crate::{control::ThisNode, peer_set::PeerSet, peers::Peers, rpc};

const PEER_INTERVAL: Duration = Duration::from_secs(1);
const SERVER_INTERVAL: Duration = Duration::from_millis(500);
/// A path is broken once all probes have failed for this long. A peer that has died has lost its lease by then.
const BROKEN_AFTER: Duration = Duration::from_secs(3);
/// A call that began this long before the first failed probe may still be waiting.
const DETECTION: Duration = Duration::from_secs(5);
/// As [`BROKEN_AFTER`], for the chunk port, whose connections are retried with a backoff.
const BLOCKED_AFTER: Duration = Duration::from_secs(15);
/// Without a leader, the last verdict is no longer shown after this time.
const VERDICT_LIFETIME: Duration = Duration::from_secs(5);
/// Bounds the size of a heartbeat.
const SERVERS_MAX: usize = 64;

/// The file servers of a node.
#[async_trait]
pub trait FileServers: Send + Sync + 'static {
    /// Their names, which are the same on all nodes.
    fn names(&self) -> BTreeSet<String>;

    /// Whether a server answers this node, within about two seconds. `None`: there is no evidence. An idle connection
    /// is probed only if `insists`.
    async fn answers(&self, name: &str, insists: bool) -> Option<bool>;

    /// The time since the last call to a server began, checks of its health aside. `None`: it has had none.
    fn idle_for(&self, _name: &str) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

/// Probes that have failed without a success between them: when the first and the last began.
#[derive(Debug)]
struct Failures<K>(BTreeMap<K, (Instant, Instant)>);

impl<K> Default for Failures<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Failures<K> {
    /// Records the failures of a round of probes, and forgets all others.
    fn record(&mut self, failed: impl Iterator<Item = K>, began: Instant) {
        let first = |key: &K| self.0.get(key).map_or(began, |(first, _)| *first);
        self.0 = failed.map(|key| (key.clone(), (first(&key), began))).collect();
    }

    /// One failed probe never counts, since this process may have been suspended during it.
    fn lasting(&self, duration: Duration) -> BTreeSet<K> {
        let has_lasted = |(first, last): &(Instant, Instant)| first != last && first.elapsed() >= duration;
        self.0.iter().filter(|(_, times)| has_lasted(times)).map(|(key, _)| key.clone()).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Vitals {
    control_ports: Mutex<Failures<NodeId>>,
    chunk_ports: Mutex<Failures<NodeId>>,
    servers: Mutex<BTreeMap<String, Reach>>,
    verdict: Mutex<Option<(Verdict, Instant)>>,
}

impl Vitals {
    pub(super) fn report(&self, epoch: u32, replica_ms: u64) -> Report {
        let unreachable = self.control_ports.lock().lasting(BROKEN_AFTER);
        Report { epoch, replica_ms, unreachable, servers: self.servers.lock().clone() }
    }

    /// Records the reply to a heartbeat. A node that is cut off from the leader too blames no peer when it returns.
    pub(super) fn on_reply(&self, verdict: Option<Verdict>) {
        match verdict {
            Some(verdict) => *self.verdict.lock() = Some((verdict, Instant::now())),
            None => self.control_ports.lock().0.clear(),
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        let last = self.verdict.lock().clone();
        last.filter(|(_, at)| at.elapsed() < VERDICT_LIFETIME).map(|(verdict, _)| verdict).unwrap_or_default()
    }

    /// The peers that respond on their control port, but not on their chunk port.
    pub(super) fn blocked_peers(&self) -> BTreeSet<NodeId> {
        self.chunk_ports.lock().lasting(BLOCKED_AFTER)
    }

    /// Probes the active nodes, and those in quarantine, whose recovery must show too. Never returns.
    pub(super) async fn probe_peers(self: Arc<Self>, node: ThisNode, chunks: Arc<Peers>) {
        loop {
            let (began, mut peers) = (Instant::now(), node.plane.read(|state| PeerSet::Active.ids(state, node.me)));
            peers.extend(self.verdict().quarantined.into_keys().filter(|peer| *peer != node.me));
            let probe = |peer| {
                let control = &*node.control;
                async move {
                    let result = rpc::deliver(control, peer, &HealthRequest::Ping).await;
                    (peer, result.err().is_none_or(|error| error.is_unknown_topic()))
                }
            };
            let results = join_all(peers.into_iter().map(probe)).await;
            let with = |wanted: bool| results.iter().filter(move |(_, responds)| *responds == wanted).map(|it| it.0);
            self.control_ports.lock().record(with(false), began);
            let blocked = with(true).filter(|peer| chunks.peer(*peer).is_some_and(|client| !client.is_up()));
            self.chunk_ports.lock().record(blocked, began);
            sleep(PEER_INTERVAL.saturating_sub(began.elapsed())).await;
        }
    }

    /// Never returns.
    pub(super) async fn probe_servers(self: Arc<Self>, servers: Arc<dyn FileServers>) {
        let mut failures = Failures::default();
        loop {
            let (began, doubted) = (Instant::now(), self.verdict().doubted);
            let names: Vec<String> = servers.names().into_iter().take(SERVERS_MAX).collect();
            // A node that misses one server may miss the idle ones too.
            let is_cut = self.servers.lock().values().any(|reach| *reach == Reach::Unreachable);
            let answers =
                join_all(names.iter().map(|name| servers.answers(name, is_cut || doubted.contains(name)))).await;
            let results: Vec<_> = names.into_iter().zip(answers).collect();
            failures.record(results.iter().filter(|it| it.1 == Some(false)).map(|it| it.0.clone()), began);
            let mut broken = failures.lasting(BROKEN_AFTER);
            // A server that only probes miss takes no node out of service, unless the node has no other.
            if broken.len() < results.len() {
                let is_needed = |name: &str, since: Instant| {
                    servers.idle_for(name).is_some_and(|idle| idle <= since.elapsed() + DETECTION)
                };
                broken.retain(|name| failures.0.get(name).is_some_and(|(first, _)| is_needed(name, *first)));
            }
            let reach = |(name, answers): (String, Option<bool>)| {
                let reach = match answers {
                    Some(true) => Reach::Answers,
                    None if !doubted.contains(&name) => Reach::Idle,
                    None => Reach::Silent,
                    Some(false) if broken.contains(&name) => Reach::Unreachable,
                    Some(false) => Reach::Failing,
                };
                (name, reach)
            };
            *self.servers.lock() = results.into_iter().map(reach).collect();
            sleep(SERVER_INTERVAL.saturating_sub(began.elapsed())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_fixtures::{apply, in_virtual_time};

    use super::*;

    /// For each server, whether it answers, and when its last call began.
    struct Servers(Mutex<BTreeMap<&'static str, (bool, Option<Instant>)>>);

    #[async_trait]
    impl FileServers for Servers {
        fn names(&self) -> BTreeSet<String> {
            self.0.lock().keys().map(|name| (*name).to_owned()).collect()
        }

        async fn answers(&self, name: &str, _: bool) -> Option<bool> {
            Some(self.0.lock().get(name)?.0)
        }

        fn idle_for(&self, name: &str) -> Option<Duration> {
            self.0.lock().get(name)?.1.map(|began| began.elapsed())
        }
    }

    #[apply(in_virtual_time)]
    async fn server_is_unreachable_from_the_first_call_that_needs_it_until_it_answers() {
        let servers = Arc::new(Servers(Mutex::new([("main", (true, None)), ("minor", (true, None))].into())));
        let (vitals, start) = (Arc::new(Vitals::default()), Instant::now());
        tokio::spawn(vitals.clone().probe_servers(servers.clone()));
        let after = async |name: &'static str, answers: bool, called: Option<Instant>| {
            servers.0.lock().insert(name, (answers, called));
            sleep(Duration::from_secs(100)).await;
            vitals.report(1, 0).servers["minor"]
        };
        assert_eq!(after("minor", true, Some(start)).await, Reach::Answers);
        assert_eq!(after("minor", false, Some(start)).await, Reach::Failing);
        assert_eq!(after("main", false, None).await, Reach::Unreachable, "the node reaches no server");
        assert_eq!(after("main", true, None).await, Reach::Failing);
        assert_eq!(after("minor", false, Some(Instant::now())).await, Reach::Unreachable);
        assert_eq!(after("minor", true, Some(start)).await, Reach::Answers);
    }
}
