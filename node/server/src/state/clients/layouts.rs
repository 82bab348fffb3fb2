//! The clients' pNFS state: which have layouts, which recalls are due, and who gets none after a failure.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use forebay_proto::nfs4::{ClientId, flex_files::DeviceId};
use parking_lot::Mutex;

use super::{Client, ClientShared, Clients};
use crate::state::{Now, StateKey, layout_backoff::LayoutBackoff};

/// Maximum number of attempts at a layout recall. The client may be creating a session or using the layouts.
const RECALL_TRIES: u32 = 10;

/// Delay before the first layout recall after an adoption. Linux blocks callbacks while it creates a session, and a
/// blocked callback can in turn block the session.
const RECALL_DELAY_MS: u64 = 5_000;

/// How long a client gets no layout for a file after a data server failed to read it.
const LAYOUT_BACKOFF_MS: u64 = 300_000;
/// Such files that are tracked for each client.
const LAYOUT_FAILURES_MAX: usize = 1_024;

/// A client's pNFS state.
#[derive(Debug, Default)]
pub(super) struct Layouts {
    /// The number of layouts granted so far.
    granted: AtomicU32,
    /// The remaining attempts to recall all its layouts.
    recalls: AtomicU32,
    /// No recall is sent before this time.
    not_before: Now,
    /// READs at this node for which the client could have used a layout.
    local_reads: AtomicU64,
    /// Files that the client failed to read from a data server, and when. The oldest first.
    failed: Mutex<VecDeque<(StateKey, Now)>>,
    backoff: Mutex<LayoutBackoff>,
    /// Held while one of its error reports is checked.
    checking: tokio::sync::Mutex<()>,
}

impl Layouts {
    /// An adopted client may have layouts from its former home node that point to failed nodes.
    pub(super) fn of_adopted_client(now: Now) -> Self {
        let not_before = Now(now.0.saturating_add(RECALL_DELAY_MS));
        Self { granted: AtomicU32::new(1), recalls: AtomicU32::new(RECALL_TRIES), not_before, ..Self::default() }
    }
}

impl ClientShared {
    /// Counts a new layout, and returns the `seqid` of its stateid.
    pub(crate) fn next_layout(&self) -> u32 {
        self.layouts.granted.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    /// Records that a data server failed to read a file for this client.
    pub(crate) fn layout_failed(&self, file: StateKey, now: Now) {
        let mut failed = self.layouts.failed.lock();
        failed.retain(|(other, at)| *other != file && now.since(*at) < LAYOUT_BACKOFF_MS);
        if failed.len() >= LAYOUT_FAILURES_MAX {
            failed.pop_front();
        }
        failed.push_back((file, now));
    }

    /// Recalls the client's layouts and refuses it new ones. Returns for how long, unless that is already so.
    pub(crate) fn data_server_failed(
        &self,
        server: (DeviceId, SocketAddr),
        cannot_connect: bool,
        now: Now,
    ) -> Option<u64> {
        self.layouts.backoff.lock().begin(server, cannot_connect, now).inspect(|_| self.recall_layouts())
    }

    /// Allows the check of one error report at a time.
    pub(crate) fn check_report(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.layouts.checking.try_lock().ok()
    }

    /// The running data server that the client has failed to reach, for as long as it gets no layouts.
    pub(crate) fn failed_data_server(&self, now: Now) -> Option<SocketAddr> {
        self.layouts.backoff.lock().cause(now)
    }

    /// Whether the client must read the file through this node after either kind of failure.
    pub(crate) fn is_layout_refused(&self, file: StateKey, now: Now) -> bool {
        self.failed_data_server(now).is_some()
            || self.layouts.failed.lock().iter().any(|(other, at)| *other == file && now.since(*at) < LAYOUT_BACKOFF_MS)
    }

    /// Counts a READ at this node for which the client could have used a layout.
    pub(crate) fn count_local_read(&self) {
        self.layouts.local_reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Schedules a recall of the client's layouts, if it has any.
    fn recall_layouts(&self) {
        if self.layouts.granted.load(Ordering::Relaxed) > 0 {
            self.layouts.recalls.store(RECALL_TRIES, Ordering::Relaxed);
        }
    }

    /// Schedules up to `tries` more attempts at a layout recall.
    pub(crate) fn recall_again(&self, tries: u32) {
        self.layouts.recalls.fetch_max(tries, Ordering::Relaxed);
    }

    /// Takes the remaining attempts if a layout recall is due. Only the caller that gets them sends the recall.
    fn take_recalls(&self, now: Now) -> Option<u32> {
        let is_due = now >= self.layouts.not_before;
        is_due.then(|| self.layouts.recalls.swap(0, Ordering::Relaxed)).filter(|tries| *tries > 0)
    }
}

impl Clients {
    /// Schedules a layout recall for all clients.
    pub(crate) fn recall_layouts(&self) {
        self.clients.values().for_each(|client| client.shared.recall_layouts());
    }

    /// Takes the clients whose layout recall is due, each with its remaining attempts.
    pub(crate) fn take_layout_recalls(&self, now: Now) -> Vec<(Arc<ClientShared>, u32)> {
        let all = self.clients.values().map(|client| &client.shared);
        all.filter_map(|client| Some((client.clone(), client.take_recalls(now)?))).collect()
    }

    /// Gives layouts again to the clients whose unreachable data server is gone.
    pub(crate) fn retain_data_servers(&self, exists: impl Fn(&DeviceId) -> bool) {
        self.clients.values().for_each(|client| client.shared.layouts.backoff.lock().retain(&exists));
    }

    /// The names of the clients that have failed to reach a running data server, each with its address.
    pub(crate) fn without_data_server(&self, now: Now) -> Vec<(String, SocketAddr)> {
        let failed = |id: &ClientId| {
            let server = self.shared(*id)?.failed_data_server(now)?;
            Some((self.name(*id)?, server))
        };
        self.clients.keys().filter_map(failed).collect()
    }

    /// Returns the clients that read large files here without ever getting a layout, each with its number of READs.
    pub fn without_layouts(&self) -> Vec<(String, u64)> {
        let read = |client: &Client| {
            let layouts = &client.shared.layouts;
            let read = layouts.local_reads.load(Ordering::Relaxed);
            let owner = String::from_utf8_lossy(&client.owner);
            let name = if client.software.is_empty() { owner.into() } else { format!("{owner} ({})", client.software) };
            (read > 0 && layouts.granted.load(Ordering::Relaxed) == 0).then_some((name, read))
        };
        self.clients.values().filter_map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::nfs4::Verifier;

    use super::*;
    use crate::state::clients::{ClientPrincipal, ExchangeRequest};

    #[test]
    fn layout_recall_is_not_repeated_until_it_fails() {
        let (mut clients, now) = (Clients::new(1), Now(5));
        let principal = ClientPrincipal { flavor: 1, uid: 7 };
        for owner in [b"a", b"b"] {
            let verifier = Verifier::default();
            let request =
                ExchangeRequest { owner, verifier, principal, flags: 0, may_reclaim: false, known: None, software: "" };
            clients.exchange_id(request, |_| false, 90_000, now).unwrap();
        }
        let due = |clients: &Clients| clients.take_layout_recalls(now).len();
        clients.recall_layouts();
        assert_eq!(due(&clients), 0, "no client has layouts");
        assert!(clients.clients.values().all(|client| client.shared.next_layout() == 1));
        clients.recall_layouts();
        let [(unresponsive, tries), (_, _)] = &clients.take_layout_recalls(now)[..] else {
            panic!("both clients have layouts")
        };
        assert_eq!((*tries, due(&clients)), (RECALL_TRIES, 0));
        unresponsive.recall_again(1);
        assert_eq!(clients.take_layout_recalls(now).iter().map(|(_, tries)| *tries).collect::<Vec<_>>(), [1]);
        unresponsive.recall_again(0);
        assert_eq!(due(&clients), 0, "retries are exhausted");
        clients.recall_layouts();
        assert_eq!(due(&clients), 2, "the ring changed while a client was unresponsive");
    }
}
