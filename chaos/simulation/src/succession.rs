//! The rules of succession. There is one cluster: its ID never changes, and no Raft group renews a lease after its
//! successor has. No automatic restore replaces a group that has a quorum, and no node restores a state older than its own.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use crate::{fleet::Fleet, history::Violation, node::Node};

/// A group with a quorum renews each lease more often.
const RENEWAL_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `groups` gets the CA of each group, and when one of its leases was first seen.
pub(crate) async fn until_broken(fleet: &Fleet, groups: &mut Vec<(Vec<u8>, Instant)>) -> Violation {
    let mut id = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let regression = fleet.machines.iter().find_map(|it| Some((it.number, it.drive.regression.get()?)));
        if let Some((machine, lost)) = regression {
            return Violation::new(
                "no-harm",
                format!("machine {machine} restores a state {lost:?} older than its own"),
            );
        }
        let serving = fleet.serving.borrow();
        for node in serving.iter().flatten() {
            let (Some(lease), Some(authority)) = (*node.cluster.lease.borrow(), node.wire.port.authority.get()) else {
                continue;
            };
            let broken = |what| Violation::new("one-cluster", format!("machine {} {what}", node.wire.port.machine));
            let identity = node.cluster.plane.read(|state| state.identity.clone());
            if *id.get_or_insert_with(|| identity.clone()) != identity {
                return broken("serves another cluster ID");
            }
            match groups.iter().position(|(known, _)| known == authority) {
                None if !fleet.is_operator_acting.load(Ordering::Relaxed)
                    && serving.iter().flatten().any(|other| has_quorum_beside(other, authority)) =>
                {
                    return Violation::new("no-harm", "an automatic restore replaces a group that has a quorum");
                }
                None => groups.push((authority.clone(), Instant::now())),
                Some(at) if groups.get(at + 1).is_some_and(|(_, since)| lease.sent > *since) => {
                    return broken("has a new lease from a Raft group that another has replaced");
                }
                Some(_) => {}
            }
        }
    }
}

fn has_quorum_beside(node: &Node, authority: &[u8]) -> bool {
    let is_renewed = node.cluster.lease.borrow().is_some_and(|lease| lease.sent.elapsed() < RENEWAL_MAX);
    is_renewed && node.wire.port.authority.get().is_some_and(|own| own != authority)
}
