//! Rebalances clients across nodes, since long-lived connections do not move by themselves when nodes are added.
//!
//! A client is migrated as in a drain: its connections are closed, the load balancer picks a node, and that node adopts
//! it. One client is migrated per second. Clients that reach this node only through relays go first, since a relayed
//! call occupies two nodes. Others go if this node has more than the mean while some node is far from it. Clients that
//! need a callback and can only get it at another node are migrated at once.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use forebay_meta::{State, state::NodeId};
use forebay_proto::nfs4::ClientId;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::server::Server;

/// Interval between balance checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node may deviate from the mean by this fraction or by `TOLERANCE_MIN` clients. Smaller differences are random
/// noise.
const TOLERANCE: f64 = 0.2;
const TOLERANCE_MIN: f64 = 3.0;
/// A node migrates at most this multiple of its highest client count, or of the mean. The load balancer may be sending
/// no clients at all to an underloaded node.
const MIGRATION_FACTOR_MAX: usize = 2;
/// How long a migration waits for the client's running calls. A busier client stays.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long rebalancing pauses if most migrated clients come back, which suggests that they use no load balancer.
const COOLDOWN: Duration = Duration::from_secs(1_800);
/// Rebalancing pauses if `RETURNED_MAX` of `SAMPLE_SIZE` migrated clients come back, which is unlikely even with two
/// nodes.
const SAMPLE_SIZE: usize = 8;
const RETURNED_MAX: usize = 7;
/// Clients that follow their floating address in one interval.
const FOLLOWERS_MAX: usize = 16;

/// The distribution of clients, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distribution {
    /// All nodes are close to the mean.
    Even,
    /// This node has too many.
    TooMany,
    /// Another has too few, and this one more than the mean.
    CanSpare,
    /// The distribution is uneven, but other nodes have to correct it.
    UnevenElsewhere,
}

fn classify(local: usize, counts: &[usize]) -> Distribution {
    let mean = counts.iter().sum::<usize>() as f64 / counts.len().max(1) as f64;
    let tolerance = (mean * TOLERANCE).max(TOLERANCE_MIN);
    let is_outlier = |count: &usize| (*count as f64 - mean).abs() > tolerance;
    match local as f64 {
        _ if !counts.iter().any(is_outlier) => Distribution::Even,
        local if local > mean + tolerance => Distribution::TooMany,
        local if local > mean && counts.iter().any(|count| (*count as f64) < mean - tolerance) => {
            Distribution::CanSpare
        }
        _ => Distribution::UnevenElsewhere,
    }
}

/// This node's rebalancing since the distribution was last even.
#[derive(Clone, Copy, Debug, Default)]
struct Rebalancer {
    /// Clients migrated.
    migrated: usize,
    /// This node's highest client count, or the mean if that was higher.
    peak: usize,
}

impl Rebalancer {
    /// Decides whether to migrate one of this node's `local` clients. `counts` has the client count of every node.
    fn try_migrate(&mut self, local: usize, counts: &[usize]) -> bool {
        let distribution = classify(local, counts);
        if distribution == Distribution::Even {
            *self = Self::default();
            return false;
        }
        self.peak = self.peak.max(local).max(counts.iter().sum::<usize>() / counts.len());
        let migrates =
            distribution != Distribution::UnevenElsewhere && self.migrated < self.peak * MIGRATION_FACTOR_MAX;
        self.migrated += usize::from(migrates);
        migrates
    }
}

/// Migrates clients whose floating address is at another node. They have no connection here that would be closed.
async fn follow_addresses(server: &Server) {
    for _ in 0..FOLLOWERS_MAX {
        let Some(client) = server.clients.lock().only_relayed(server.now()) else { return };
        let name = server.clients.lock().name(client);
        if !server.migrate_client(client, QUIESCE_TIMEOUT).await {
            return;
        }
        tracing::info!(client = client.0, name, "client migrated to the node that holds its address");
    }
}

/// Rebalances until the future is dropped.
pub async fn run(server: Arc<Server>) {
    run_if(server, || true).await;
}

/// As [`run`], but spreads load only while `has_balancer` returns `true`.
pub async fn run_if(server: Arc<Server>, has_balancer: impl Fn() -> bool) {
    let (mut migrated, mut paused_until, mut rebalancer) = (HashSet::new(), None::<Instant>, Rebalancer::default());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if server.is_draining() {
            continue;
        }
        let mut unreachable = server.clients.lock().take_unreachable();
        unreachable.retain(|client| server.sessions.with_back_channel(*client).is_none());
        for client in &unreachable {
            let name = server.clients.lock().name(*client);
            tracing::info!(
                client = client.0,
                name,
                "closing a client's connections: its callbacks cannot be delivered"
            );
        }
        join_all(unreachable.into_iter().map(|client| server.migrate_client(client, QUIESCE_TIMEOUT))).await;
        if server.endpoints.is_used() {
            follow_addresses(&server).await;
        }
        if !has_balancer() || paused_until.is_some_and(|until| Instant::now() < until) {
            continue;
        }
        if count_returned(&server, &migrated) >= RETURNED_MAX {
            tracing::info!(
                "rebalancing paused: moved clients reconnect to this node, which suggests that they use no load \
                 balancer"
            );
            paused_until = Some(Instant::now() + COOLDOWN);
            migrated.clear();
            continue;
        }
        let relayed = server.clients.lock().only_relayed(server.now());
        let pick_excess = || {
            let (local, all) = server.plane.read(|state| client_counts(state, server.home().node));
            if !rebalancer.try_migrate(local, &all) {
                return None;
            }
            let ids = server.clients.lock().ids();
            // Pick a different client each time, so that a busy one is not retried at once.
            ids.get(server.now().0 as usize / CHECK_INTERVAL.as_millis() as usize % ids.len().max(1)).copied()
        };
        let Some(client) = relayed.or_else(pick_excess) else { continue };
        let name = server.clients.lock().name(client);
        if server.migrate_client(client, QUIESCE_TIMEOUT).await {
            tracing::info!(client = client.0, name, "closed a client's connections to spread load; see --rebalance");
            if migrated.len() >= SAMPLE_SIZE {
                migrated.clear();
            }
            migrated.insert(client);
        }
    }
}

fn count_returned(server: &Server, migrated: &HashSet<ClientId>) -> usize {
    let clients = server.clients.lock();
    if migrated.len() < SAMPLE_SIZE {
        0
    } else {
        migrated.iter().filter(|client| clients.shared(**client).is_some()).count()
    }
}

/// Returns the client count of node `me`, and those of all nodes that take clients.
fn client_counts(state: &State, me: NodeId) -> (usize, Vec<usize>) {
    let nodes = state.nodes.iter().filter(|(node, _)| state.nodes.takes_clients(*node));
    let mut by_node: BTreeMap<NodeId, usize> = nodes.map(|(node, _)| (node, 0)).collect();
    for client in state.clients.iter() {
        if let Some(count) = by_node.get_mut(&client.home.node) {
            *count += 1;
        }
    }
    (by_node.get(&me).copied().unwrap_or(0), by_node.into_values().collect())
}

#[cfg(test)]
mod tests {
    use forebay_meta::Command;

    use super::*;
    use crate::front::route::tests::{apply, record_client, serving};

    #[test]
    fn node_that_a_drain_has_emptied_is_not_underloaded() {
        let (mut state, homes) = serving(3);
        (0..40).for_each(|number| record_client(&mut state, number + 1, homes[number as usize % 2]));
        let migrates = |state: &State| {
            let (local, all) = client_counts(state, homes[0].node);
            Rebalancer::default().try_migrate(local, &all)
        };
        assert!(migrates(&state));
        apply(&mut state, Command::AnnounceDrain(homes[2]));
        assert!(!migrates(&state));
    }

    #[test]
    fn imbalance_tolerance_is_a_fifth_of_the_mean_or_a_few_clients() {
        for (counts, expected) in [
            (vec![3, 0, 0], Distribution::Even),
            (vec![5, 0, 0], Distribution::TooMany),
            (vec![120, 95, 85], Distribution::Even),
            (vec![121, 90, 89], Distribution::TooMany),
            (vec![110, 110, 70], Distribution::CanSpare),
            (vec![96, 118, 75], Distribution::UnevenElsewhere),
            (vec![90, 130, 80], Distribution::UnevenElsewhere),
            (vec![7], Distribution::Even),
            (vec![0, 0], Distribution::Even),
        ] {
            assert_eq!(classify(counts[0], &counts), expected, "the first of {counts:?}");
        }
    }

    /// Simulates rebalancing behind a load balancer that picks at random among the first `open` nodes. Returns the
    /// number of migrations, and the second from which the distribution stayed even.
    fn simulate(mut counts: Vec<usize>, open: usize, seconds: u32, seed: u64) -> (usize, Option<u32>) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut rebalancers = vec![Rebalancer::default(); counts.len()];
        let (mut migrations, mut even) = (0, None);
        for second in 0..seconds {
            if classify(counts[0], &counts) != Distribution::Even {
                even = None;
            } else if even.is_none() {
                even = Some(second);
            }
            let snapshot = counts.clone();
            for (node, rebalancer) in rebalancers.iter_mut().enumerate() {
                if rebalancer.try_migrate(snapshot[node], &snapshot) {
                    counts[node] -= 1;
                    counts[random.usize(..open)] += 1;
                    migrations += 1;
                }
            }
        }
        (migrations, even)
    }

    #[test]
    fn clients_spread_evenly_with_a_random_balancer() {
        for seed in 0..200 {
            let (migrations, even) = simulate(vec![70, 65, 65, 0, 0, 0], 6, 300, seed);
            assert!(
                even.is_some_and(|second| second < 120) && migrations < 400,
                "seed {seed}: {migrations} clients moved, balanced at {even:?}"
            );
            let (migrations, even) = simulate(vec![150, 150, 0], 3, 600, seed);
            assert!(
                even.is_some_and(|second| second < 300) && migrations < 600,
                "seed {seed}: {migrations} clients moved, balanced at {even:?}"
            );
        }
    }

    #[test]
    fn rebalancing_stops_if_the_balancer_skips_a_node() {
        let (in_an_hour, _) = simulate(vec![100, 100, 0], 2, 3_600, 1);
        let (in_a_day, even) = simulate(vec![100, 100, 0], 2, 86_400, 1);
        assert!(
            in_an_hour == in_a_day && in_a_day <= 500 && even.is_none(),
            "{in_an_hour} and {in_a_day} clients moved"
        );
    }
}
