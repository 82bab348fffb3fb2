//! Checks that a node's traffic grows at most linearly with the cluster, and that the simulation is deterministic.

use super::{
    measure::{CONVERGENCE_TIMEOUT_MS, Phase, Turn, measure_change, measure_steady_state},
    messages::SimMessage,
    world::{World, clients::Workload},
};

const SMALL: u64 = 6;
const LARGE: u64 = 24;
/// Tolerance factor on top of the expected growth.
const TOLERANCE: f64 = 1.25;
const MAX_GROWTH: f64 = (LARGE / SMALL) as f64 * TOLERANCE;

fn cluster(nodes: u64, seed: u64) -> World {
    let workload = Workload { files: 100_000, hot: 2_000, rate: 2_000, mutations: 10 };
    let mut world = World::new(nodes, 10 * nodes, workload, seed);
    world.run_until_converged(CONVERGENCE_TIMEOUT_MS).expect("the cluster converges");
    world
}

fn messages(phase: &Phase) -> f64 {
    phase.per_node(phase.tally.all().messages)
}

/// Compares two cluster sizes under the same workload, and describes the first cost that grew too fast.
fn grows_too_fast(small: &Phase, large: &Phase) -> Option<String> {
    let costs = |phase: &Phase| {
        let tally = &phase.tally;
        [
            ("messages per node", messages(phase), MAX_GROWTH),
            ("bytes per node", phase.per_node(tally.all().bytes), MAX_GROWTH),
            ("bytes of the log", tally.log_bytes as f64 / phase.seconds, MAX_GROWTH),
            ("commands", tally.proposals as f64 / phase.seconds, TOLERANCE),
            ("views", 1.0 + tally.views as f64, TOLERANCE),
        ]
    };
    let grown = costs(small).into_iter().zip(costs(large));
    let excessive = grown.filter(|((_, small, max_growth), (_, large, _))| *large > small * max_growth);
    excessive.map(|((name, small, _), (_, large, _))| format!("{name}: {small:.1}, then {large:.1}")).next()
}

#[test]
fn node_traffic_grows_at_most_linearly_with_cluster_size() {
    let [small, large] = [SMALL, LARGE].map(|nodes| {
        let mut world = cluster(nodes, 1);
        let idle = measure_steady_state(&mut world);
        world.start_load();
        world.run(5_000);
        (idle, measure_steady_state(&mut world))
    });
    assert_eq!(grows_too_fast(&small.0, &large.0), None, "idle");
    // Each pair exchanges a heartbeat and a reply per second in both directions, and each node renews its node lease.
    let max = 4.0 * (LARGE - 1) as f64 + 10.0;
    assert!(messages(&large.0) <= max, "{} messages per second, expected at most {max}", messages(&large.0));
    assert_eq!(grows_too_fast(&small.1, &large.1), None, "under load");
    assert!(large.1.tally.operations > 4_000, "too few operations completed: {:?}", large.1.tally);
}

/// Applies the same event to a small and a large cluster under load, and returns both results.
fn compare(change: impl Fn(&mut World)) -> [Turn; 2] {
    [SMALL, LARGE].map(|nodes| {
        let mut world = cluster(nodes, 2);
        world.start_load();
        world.run(5_000);
        measure_change(&mut world, &change).expect("files have owners again")
    })
}

#[test]
fn membership_change_cost_grows_at_most_linearly_with_cluster_size() {
    let fail = |world: &mut World| {
        let spot = world.killable_nodes();
        world.kill(spot[0]);
    };
    let join = |world: &mut World| world.boot(0);
    for [small, large] in [compare(fail), compare(join)] {
        assert_eq!((small.rings, large.rings), (1, 1));
        let total = |change: &Turn| messages(&change.phase) * change.phase.seconds;
        assert!(total(&large) <= total(&small) * MAX_GROWTH, "{} messages, then {}", total(&small), total(&large));
        assert!(large.phase.seconds < 5.0, "{} s", large.phase.seconds);
    }
}

#[test]
fn cluster_recovers_from_losing_and_replacing_a_third_of_its_nodes() {
    let mut world = cluster(LARGE, 3);
    world.start_load();
    world.run(5_000);
    let failure = measure_change(&mut world, |world| {
        let spot = world.killable_nodes();
        spot.into_iter().take(LARGE as usize / 3).for_each(|node| world.kill(node));
    });
    let failure = failure.expect("files have owners again");
    assert!(failure.phase.seconds < 5.0 && failure.phase.tally.longest_ms < 5_000, "{failure:?}");
    let replacement = measure_change(&mut world, |world| (0..LARGE / 3).for_each(|node| world.boot(node * 100)));
    let replacement = replacement.expect("files have owners again");
    assert_eq!((replacement.phase.nodes, replacement.rings), (LARGE, LARGE / 3));
    assert!(replacement.phase.seconds < 3.0, "nodes are admitted without delay: {} s", replacement.phase.seconds);
    assert_eq!(replacement.phase.tally.left_out, 0, "no node treats all files as moved");
    assert!(replacement.phase.tally.longest_ms < 4_000, "{replacement:?}");
}

#[test]
fn simulation_is_deterministic_for_a_seed() {
    let run = |seed| {
        let mut world = cluster(SMALL, seed);
        world.start_load();
        measure_steady_state(&mut world).tally
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}

/// The check detects quadratic traffic, in which each node sends each peer a message about every node.
#[test]
fn quadratic_traffic_is_detected() {
    let phase = |nodes, gossips| {
        let change = |world: &mut World| {
            for _ in 0..10 {
                let all: Vec<_> = world.nodes.keys().copied().filter(|_| gossips).collect();
                for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to))) {
                    all.iter().for_each(|_| world.send(from, to, SimMessage::Release { epoch: 1 }));
                }
                world.run(1_000);
            }
        };
        measure_change(&mut cluster(nodes, 1), change).expect("files have owners").phase
    };
    let violation = |gossips| grows_too_fast(&phase(SMALL, gossips), &phase(LARGE, gossips));
    assert_eq!(violation(false), None);
    assert!(violation(true).is_some_and(|name| name.starts_with("messages")));
}
