//! The rule that there is one cluster: its ID never changes, and no Raft group renews a lease after its successor has.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::{history::Violation, process::Serving};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `groups` gets the CA of each group, and when one of its leases was first seen.
pub(crate) async fn until_broken(serving: watch::Receiver<Serving>, groups: &mut Vec<(Vec<u8>, Instant)>) -> Violation {
    let mut id = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node in serving.borrow().iter().flatten() {
            let (Some(lease), Some(authority)) = (*node.cluster.lease.borrow(), node.wire.port.authority.get()) else {
                continue;
            };
            let broken = |what| Violation::new("one cluster", format!("machine {} {what}", node.wire.port.machine));
            let identity = node.cluster.plane.read(|state| state.identity.clone());
            if *id.get_or_insert_with(|| identity.clone()) != identity {
                return broken("serves another cluster ID");
            }
            match groups.iter().position(|(known, _)| known == authority) {
                None => groups.push((authority.clone(), Instant::now())),
                Some(at) if groups.get(at + 1).is_some_and(|(_, since)| lease.sent > *since) => {
                    return broken("has a new lease from a Raft group that another has replaced");
                }
                Some(_) => {}
            }
        }
    }
}
