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

use forebay_meta::state::NodeId;
use forebay_proto::nfs4::ClientId;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::server::Server;

/// Interval between balance checks.
const LOOK: Duration = Duration::from_secs(1);
/// A node may deviate from the mean by this fraction or by `FEW` clients. Smaller differences are random noise.
const UNEVEN: f64 = 0.2;
const FEW: f64 = 3.0;
/// A node migrates at most this multiple of its highest client count, or of the mean. The load balancer may be sending
/// no clients at all to an underloaded node.
const GIVEN_MAX: usize = 2;
/// How long a migration waits for the client's running calls. A busier client stays.
const QUIET: Duration = Duration::from_secs(1);
/// How long rebalancing pauses if most migrated clients come back, which suggests that they use no load balancer.
const TRUCE: Duration = Duration::from_secs(1_800);
/// Rebalancing pauses if `BACK` of `SAMPLE` migrated clients come back, which is unlikely even with two nodes.
const SAMPLE: usize = 8;
const BACK: usize = 7;

/// The distribution of clients, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Spread {
    /// All nodes are close to the mean.
    Even,
    /// This node has too many.
    TooMany,
    /// Another has too few, and this one more than the mean.
    CanSpare,
    /// The distribution is uneven, but other nodes have to correct it.
    Elsewhere,
}

fn spread(mine: usize, all: &[usize]) -> Spread {
    let mean = all.iter().sum::<usize>() as f64 / all.len().max(1) as f64;
    let far = (mean * UNEVEN).max(FEW);
    let is_far = |count: &usize| (*count as f64 - mean).abs() > far;
    match mine as f64 {
        _ if !all.iter().any(is_far) => Spread::Even,
        mine if mine > mean + far => Spread::TooMany,
        mine if mine > mean && all.iter().any(|count| (*count as f64) < mean - far) => Spread::CanSpare,
        _ => Spread::Elsewhere,
    }
}

/// This node's rebalancing since the distribution was last even.
#[derive(Clone, Copy, Debug, Default)]
struct Giving {
    /// Clients migrated.
    given: usize,
    /// This node's highest client count, or the mean if that was higher.
    most: usize,
}

impl Giving {
    /// Decides whether to migrate one of this node's `mine` clients. `all` has the client count of every node.
    fn gives(&mut self, mine: usize, all: &[usize]) -> bool {
        let spread = spread(mine, all);
        if spread == Spread::Even {
            *self = Self::default();
            return false;
        }
        self.most = self.most.max(mine).max(all.iter().sum::<usize>() / all.len());
        let gives = spread != Spread::Elsewhere && self.given < self.most * GIVEN_MAX;
        self.given += usize::from(gives);
        gives
    }
}

/// Rebalances until the future is dropped.
pub async fn run(server: Arc<Server>) {
    let (mut sent, mut truce, mut giving) = (HashSet::new(), None::<Instant>, Giving::default());
    loop {
        tokio::time::sleep(LOOK).await;
        if server.leaves() {
            continue;
        }
        let mut missed = server.clients.lock().take_missed();
        missed.retain(|client| server.sessions.to_call(*client).is_none());
        join_all(missed.into_iter().map(|client| server.release(client, QUIET))).await;
        if truce.is_some_and(|until| Instant::now() < until) {
            continue;
        }
        if came_back(&server, &sent) >= BACK {
            tracing::info!(
                "rebalancing paused: moved clients reconnect to this node, which suggests that they use no load \
                 balancer"
            );
            truce = Some(Instant::now() + TRUCE);
            sent.clear();
            continue;
        }
        let relayed = server.clients.lock().only_relayed(server.now());
        let one_too_many = || {
            let (mine, all) = counts(&server);
            if !giving.gives(mine, &all) {
                return None;
            }
            let ids = server.clients.lock().ids();
            // Pick a different client each time, so that a busy one is not retried at once.
            ids.get(server.now().0 as usize / LOOK.as_millis() as usize % ids.len().max(1)).copied()
        };
        let Some(client) = relayed.or_else(one_too_many) else { continue };
        if server.release(client, QUIET).await {
            if sent.len() >= SAMPLE {
                sent.clear();
            }
            sent.insert(client);
        }
    }
}

fn came_back(server: &Server, sent: &HashSet<ClientId>) -> usize {
    let clients = server.clients.lock();
    if sent.len() < SAMPLE { 0 } else { sent.iter().filter(|client| clients.shared(**client).is_some()).count() }
}

/// Returns the client count of this node, and those of all nodes.
fn counts(server: &Server) -> (usize, Vec<usize>) {
    server.plane.read(|state| {
        let mut all: BTreeMap<NodeId, usize> = state.nodes.ring().members.iter().map(|(node, _)| (*node, 0)).collect();
        for client in state.clients.iter() {
            if let Some(count) = all.get_mut(&client.home.node) {
                *count += 1;
            }
        }
        (all.get(&server.home().node).copied().unwrap_or(0), all.into_values().collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imbalance_tolerance_is_a_fifth_of_the_mean_or_a_few_clients() {
        for (all, expected) in [
            (vec![3, 0, 0], Spread::Even),
            (vec![5, 0, 0], Spread::TooMany),
            (vec![120, 95, 85], Spread::Even),
            (vec![121, 90, 89], Spread::TooMany),
            (vec![110, 110, 70], Spread::CanSpare),
            (vec![96, 118, 75], Spread::Elsewhere),
            (vec![90, 130, 80], Spread::Elsewhere),
            (vec![7], Spread::Even),
            (vec![0, 0], Spread::Even),
        ] {
            assert_eq!(spread(all[0], &all), expected, "the first of {all:?}");
        }
    }

    /// Simulates rebalancing behind a load balancer that picks at random among the first `open` nodes. Returns the
    /// number of migrations, and the second from which the distribution stayed even.
    fn play(mut all: Vec<usize>, open: usize, seconds: u32, seed: u64) -> (usize, Option<u32>) {
        let mut random = seed;
        let mut giving = vec![Giving::default(); all.len()];
        let (mut went, mut even) = (0, None);
        for second in 0..seconds {
            if spread(all[0], &all) != Spread::Even {
                even = None;
            } else if even.is_none() {
                even = Some(second);
            }
            let seen = all.clone();
            for (node, giving) in giving.iter_mut().enumerate() {
                if giving.gives(seen[node], &seen) {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    all[node] -= 1;
                    all[(random >> 33) as usize % open] += 1;
                    went += 1;
                }
            }
        }
        (went, even)
    }

    #[test]
    fn clients_spread_evenly_with_a_random_balancer() {
        for seed in 0..200 {
            let (went, even) = play(vec![70, 65, 65, 0, 0, 0], 6, 300, seed);
            assert!(
                even.is_some_and(|second| second < 120) && went < 400,
                "seed {seed}: {went} clients moved, balanced at {even:?}"
            );
            let (went, even) = play(vec![150, 150, 0], 3, 600, seed);
            assert!(
                even.is_some_and(|second| second < 300) && went < 600,
                "seed {seed}: {went} clients moved, balanced at {even:?}"
            );
        }
    }

    #[test]
    fn rebalancing_stops_if_the_balancer_skips_a_node() {
        let (in_an_hour, _) = play(vec![100, 100, 0], 2, 3_600, 1);
        let (in_a_day, even) = play(vec![100, 100, 0], 2, 86_400, 1);
        assert!(
            in_an_hour == in_a_day && in_a_day <= 500 && even.is_none(),
            "{in_an_hour} and {in_a_day} clients moved"
        );
    }
}
