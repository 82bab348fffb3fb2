//! The rules for locks that hold when nothing else goes on: none is left behind, none is withheld, and none costs more calls
//! than it must.

use std::{future::ready, time::Duration};

use forebay_vfs::locks::RangeLock;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use crate::{
    clients::Clients,
    history::Violation,
    network::{Protocol, WORKSTATION},
    nfs::{Route, Version},
    programs::{
        Client,
        locks::{WHOLE, hold},
    },
    source::RECORDS,
};

/// Waiting programs get their locks one after the other, and an NFSv3 client asks only every 30 s.
const STOP_MAX: Duration = Duration::from_secs(180);
/// Longer than a late call takes.
const CALM: Duration = Duration::from_secs(15);
/// The filer's locks are polled by a node, and the node's by the client.
const GRANT_MAX: Duration = Duration::from_secs(3);
const SHARED: RangeLock = RangeLock { exclusive: false, ..WHOLE };

/// Stops the programs, and checks the rules.
pub(crate) async fn check(clients: &Clients) -> Result<(), Violation> {
    timeout(STOP_MAX, clients.stop())
        .await
        .map_err(|_| Violation::new("liveness", "a program does not get its lock"))?;
    let workstation = clients.workstation();
    let (filer, history) = (&workstation.world.filer, &workstation.history);
    if timeout(CALM, async {
        while !filer.lock_state().is_empty() {
            sleep(CALM / 30).await;
        }
    })
    .await
    .is_err()
    {
        history.notice_of_locks("lock-left-behind", format!("the filer has {:?}", filer.lock_state()));
    }
    // Nodes hold no locks at an NFSv3 source, as other rules report.
    if history.source == Protocol::Nfs4 {
        let [first, second] = [(); 2].map(|()| clients.mount(WORKSTATION, (Route::Balanced, Version::Nfs41), 0).0);
        check_waiter(&workstation, &first).await;
        if !clients.are_direct {
            check_calls(&first, &second).await;
        }
    }
    Ok(())
}

async fn require(client: &Client, lock: RangeLock, work: impl Future) {
    if hold(client, (RECORDS, lock), false, work).await != Ok(true) {
        client.history.notice_of_locks("free-lock-withheld", format!("{} is refused {lock:?}", client.name));
    }
}

/// A client that waits for the workstation's lock gets it soon after its release.
async fn check_waiter(workstation: &Client, waiter: &Client) {
    let is_locked = Notify::new();
    let release = async {
        let work = async {
            is_locked.notify_one();
            sleep(2 * GRANT_MAX).await;
        };
        require(workstation, WHOLE, work).await;
        is_locked.notify_one();
        Instant::now()
    };
    let wait = async {
        is_locked.notified().await;
        (timeout(CALM, hold(waiter, (RECORDS, SHARED), true, ready(()))).await, Instant::now())
    };
    let (released, (granted, at)) = tokio::join!(release, wait);
    if granted != Ok(Ok(true)) || at > released + GRANT_MAX {
        waiter
            .history
            .notice_of_locks("free-lock-withheld", format!("a waiter has {granted:?} after {:?}", at - released));
    }
}

/// A lock and an unlock each take one call at the filer, and a lock that another one covers takes none.
async fn check_calls(first: &Client, second: &Client) {
    let filer = &first.world.filer;
    let before = filer.lock_calls();
    require(first, SHARED, require(second, SHARED, ready(()))).await;
    require(first, WHOLE, ready(())).await;
    let calls = filer.lock_calls() - before;
    if calls != 4 {
        first
            .history
            .notice_of_locks("lock-calls", format!("three locks, of which one is covered, take {calls} calls"));
    }
}
