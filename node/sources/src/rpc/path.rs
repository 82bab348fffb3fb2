//! Tells a broken path to a file server from a server that is slow, well before a call times out.

use std::{sync::Arc, time::Duration};

use forebay_client::socket::Dialer;
use tokio::time::sleep;

use super::link::Link;
use crate::resolve;

/// How long to listen for data from the server.
const LISTEN: Duration = Duration::from_millis(450);
/// After this much silence, a new connection tests the path. It does not queue behind calls.
const SILENCE: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_200);

/// See [`forebay_vfs::remote::RemoteSource::answers`]. `probe` sends a NULL call. A connection with calls outstanding
/// gets none, since the reply would hide that the server has dropped one of them.
pub(crate) async fn answers(
    dialer: &Dialer,
    links: &[Arc<Link>],
    insists: bool,
    probe: impl Fn(&Link),
) -> Option<bool> {
    let Some(first) = links.first() else { return Some(false) };
    let received = || links.iter().map(|link| link.reads()).sum::<u64>();
    let (before, is_silent) = (received(), links.iter().any(|link| link.silent_for() >= SILENCE));
    if let Some(idle) = links.iter().find(|link| insists && link.is_idle()) {
        probe(idle);
    }
    sleep(LISTEN).await;
    let is_broken = (insists || is_silent)
        && received() == before
        && resolve::connect(dialer, first.peer, false, CONNECT_TIMEOUT).await.is_err();
    if received() > before { Some(true) } else { is_broken.then_some(false) }
}
