//! Cluster bootstrap and the membership lifecycle of nodes.

use std::{collections::BTreeSet, time::Duration};

use crate::farm::Farm;

fn ids(farm: &Farm) -> BTreeSet<u64> {
    farm.running().into_iter().map(|node| farm.members(node).unwrap().me).collect()
}

/// Nodes form one cluster, regardless of the order and timing of their starts.
#[test]
fn nodes_bootstrap_one_cluster_in_any_start_order() {
    for (order, pause) in [([0, 1, 2], 0), ([2, 0, 1], 400), ([1, 2, 0], 1_500)] {
        let mut farm = Farm::new(3);
        for node in order {
            farm.start(node);
            std::thread::sleep(Duration::from_millis(pause));
        }
        farm.wait_for_ring();
        assert_eq!(ids(&farm), BTreeSet::from([1, 2, 3]), "{order:?}");
        let members = farm.members(0).unwrap();
        farm.wait_for_voters();
        assert_eq!(members.name, "farm");
    }
}

/// A restarted node keeps its ID, and one that lost its disk gets a new ID. A live node replaces a failed voter.
#[test]
fn nodes_restart_join_and_replace_failed_voter() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    let before = farm.members(1).unwrap().me;
    farm.nodes[1].as_mut().unwrap().terminate();
    farm.nodes[1] = None;
    farm.start(1);
    farm.wait_for_ring();
    assert_eq!(farm.members(1).unwrap().me, before, "a restarted node keeps its ID");

    farm.start(3);
    farm.wait_for_ring();
    assert_eq!(farm.members(3).unwrap().me, 4);
    farm.wait_for_voters();
    farm.kill(2);
    let dead = (1..=4).find(|id| !ids(&farm).contains(id)).unwrap();
    farm.wait("the new node votes in place of the dead one", || {
        farm.members(0).is_some_and(|members| {
            let voters: BTreeSet<u64> =
                members.nodes.iter().filter(|node| node.role == "voter").map(|node| node.node).collect();
            voters.len() == 3 && !voters.contains(&dead)
        })
    });
    farm.wait("the dead node owns nothing", || farm.members(0).is_some_and(|members| members.ring_members == 3));

    farm.wipe(2);
    farm.start(2);
    farm.wait_for_ring_of(4);
    assert_eq!(farm.members(2).unwrap().me, 5, "a node that lost its disk gets a new ID");
}

/// The leader transfers leadership before it shuts down.
#[test]
fn leader_transfers_leadership_on_shutdown() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let node = farm.leader();
    let leader = farm.members(node).unwrap().me;
    farm.nodes[node].as_mut().unwrap().terminate();
    farm.nodes[node] = None;
    for survivor in farm.running() {
        let now = farm.members(survivor).unwrap().leader;
        assert!(
            now.is_some_and(|now| now != leader),
            "leader is {now:?} according to node {survivor}\n{}",
            farm.log(node)
        );
    }
    assert!(farm.log(node).contains("leadership transferred"), "{}", farm.log(node));
    assert!(farm.source_is_running());
}

/// A node that restarts at another address is reached there, whether it was leader or follower.
#[test]
fn node_rejoins_at_new_address() {
    let mut farm = Farm::new(3);
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    for node in [0, 1] {
        let before = farm.members(node).unwrap().me;
        farm.kill(node);
        farm.change_address(node);
        farm.start(node);
        farm.wait_for_ring();
        assert_eq!(farm.members(node).unwrap().me, before);
        farm.wait_for_voters();
    }
}

impl Farm {
    /// Like [`Farm::wait_for_ring`], for a ring of `members` nodes.
    fn wait_for_ring_of(&self, members: usize) {
        self.wait("a ring of all", || {
            self.running()
                .into_iter()
                .all(|node| self.members(node).is_some_and(|status| status.ring_members == members))
        });
    }
}
