//! Checks that a node's traffic grows at most linearly with the cluster, and that the simulation is deterministic.

use super::{
    measure::{PATIENCE, Phase, Turn, turn, watch},
    said::Said,
    world::{World, clients::Work},
};

const SMALL: u64 = 6;
const LARGE: u64 = 24;
/// Tolerance factor on top of the expected growth.
const ROOM: f64 = 1.25;
const GROWN: f64 = (LARGE / SMALL) as f64 * ROOM;

fn fleet(nodes: u64, seed: u64) -> World {
    let work = Work { files: 100_000, hot: 2_000, rate: 2_000, changes: 10 };
    let mut world = World::new(nodes, 10 * nodes, work, seed);
    world.run_until_owned(PATIENCE).expect("the cluster converges");
    world
}

fn messages(phase: &Phase) -> f64 {
    phase.per_node(phase.tally.all().messages)
}

/// Compares two cluster sizes under the same workload, and describes the first cost that grew too fast.
fn grows_too_fast(small: &Phase, large: &Phase) -> Option<String> {
    let of = |phase: &Phase| {
        let tally = &phase.tally;
        [
            ("messages of a node", messages(phase), GROWN),
            ("bytes of a node", phase.per_node(tally.all().bytes), GROWN),
            ("bytes of the log", tally.log_bytes as f64 / phase.seconds, GROWN),
            ("commands", tally.proposals as f64 / phase.seconds, ROOM),
            ("views", 1.0 + tally.views as f64, ROOM),
        ]
    };
    let grown = of(small).into_iter().zip(of(large));
    let wrong = grown.filter(|((_, small, most), (_, large, _))| *large > small * most);
    wrong.map(|((what, small, _), (_, large, _))| format!("{what}: {small:.1}, then {large:.1}")).next()
}

#[test]
fn what_a_node_says_grows_no_faster_than_the_fleet() {
    let [small, large] = [SMALL, LARGE].map(|nodes| {
        let mut world = fleet(nodes, 1);
        let idle = watch(&mut world);
        world.put_to_work();
        world.run(5_000);
        (idle, watch(&mut world))
    });
    assert_eq!(grows_too_fast(&small.0, &large.0), None, "idle");
    // Each pair exchanges a heartbeat and a reply per second in both directions, and each node renews its node lease.
    let most = 4.0 * (LARGE - 1) as f64 + 10.0;
    assert!(messages(&large.0) <= most, "{} messages a second where {most} will do", messages(&large.0));
    assert_eq!(grows_too_fast(&small.1, &large.1), None, "under load");
    assert!(large.1.tally.operations > 4_000, "too few operations completed: {:?}", large.1.tally);
}

/// Applies the same event to a small and a large cluster under load, and returns both results.
fn compare(happens: impl Fn(&mut World)) -> [Turn; 2] {
    [SMALL, LARGE].map(|nodes| {
        let mut world = fleet(nodes, 2);
        world.put_to_work();
        world.run(5_000);
        turn(&mut world, &happens).expect("files have owners again")
    })
}

#[test]
fn whoever_comes_or_goes_costs_each_node_no_more_than_the_fleet_has_grown() {
    let dies = |world: &mut World| {
        let spot = world.spot();
        world.kill(spot[0]);
    };
    let comes = |world: &mut World| world.boot(0);
    for [small, large] in [compare(dies), compare(comes)] {
        assert_eq!((small.rings, large.rings), (1, 1));
        let all = |turn: &Turn| messages(&turn.phase) * turn.phase.seconds;
        assert!(all(&large) <= all(&small) * GROWN, "{} messages, then {}", all(&small), all(&large));
        assert!(large.phase.seconds < 5.0, "{} s", large.phase.seconds);
    }
}

#[test]
fn cluster_recovers_from_losing_and_replacing_a_third_of_its_nodes() {
    let mut world = fleet(LARGE, 3);
    world.put_to_work();
    world.run(5_000);
    let gone = turn(&mut world, |world| {
        let spot = world.spot();
        spot.into_iter().take(LARGE as usize / 3).for_each(|node| world.kill(node));
    });
    let gone = gone.expect("files have owners again");
    assert!(gone.phase.seconds < 5.0 && gone.phase.tally.longest_ms < 5_000, "{gone:?}");
    let back = turn(&mut world, |world| (0..LARGE / 3).for_each(|node| world.boot(node * 100)));
    let back = back.expect("files have owners again");
    assert_eq!((back.phase.nodes, back.rings), (LARGE, LARGE / 3));
    assert!(back.phase.seconds < 3.0, "nodes are admitted without delay: {} s", back.phase.seconds);
    assert_eq!(back.phase.tally.left_out, 0, "no node treats all files as moved");
    assert!(back.phase.tally.longest_ms < 4_000, "{back:?}");
}

#[test]
fn simulation_is_deterministic_for_a_seed() {
    let run = |seed| {
        let mut world = fleet(SMALL, seed);
        world.put_to_work();
        watch(&mut world).tally
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}

/// The check detects quadratic traffic, in which each node sends each peer a message about every node.
#[test]
fn quadratic_traffic_is_detected() {
    let watched = |nodes, gossips| {
        let happens = |world: &mut World| {
            for _ in 0..10 {
                let all: Vec<_> = world.nodes.keys().copied().filter(|_| gossips).collect();
                for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to))) {
                    all.iter().for_each(|_| world.send(from, to, Said::Release { epoch: 1 }));
                }
                world.run(1_000);
            }
        };
        turn(&mut fleet(nodes, 1), happens).expect("files have owners").phase
    };
    let found = |gossips| grows_too_fast(&watched(SMALL, gossips), &watched(LARGE, gossips));
    assert_eq!(found(false), None);
    assert!(found(true).is_some_and(|what| what.starts_with("messages")));
}
