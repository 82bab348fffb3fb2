//! Measures the pause after the leader fails. The test gets the machine alone.

use std::time::{Duration, Instant};

use crate::farm::Farm;

/// After the leader is killed with SIGKILL, Raft commands commit again within 3 s.
#[test]
fn a_dead_leader_is_replaced_within_seconds() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let node = farm.leader();
    let leader = farm.members(node).unwrap().me;
    farm.kill(node);
    let died = Instant::now();
    let survivors = farm.running();
    farm.wait("another leader", || {
        survivors
            .iter()
            .all(|node| farm.members(*node).is_some_and(|status| status.leader.is_some_and(|now| now != leader)))
    });
    let took = died.elapsed();
    println!("another leader after {took:?}");
    assert!(took < Duration::from_secs(3), "{took:?}");
    farm.start(node);
    farm.wait_for_ring();
    assert!(farm.source_is_running());
}
