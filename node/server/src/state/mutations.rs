//! The mutations that this node has in flight to its sources.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use forebay_vfs::mutation::{MutationLease, Permit};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::files::Export;

/// Which mutations a caller waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selection {
    /// Those whose permit has expired.
    Expired,
    /// Those of the NFSv3 client whose machine name has this hash.
    OfClient(u64),
}

#[derive(Debug)]
struct Entry {
    export: Arc<Export>,
    nfs3_client: Option<u64>,
    permit: Permit,
}

#[derive(Debug, Default)]
pub(crate) struct Mutations {
    pub(crate) lease: Arc<MutationLease>,
    in_flight: Mutex<HashMap<u64, Entry>>,
    next: AtomicU64,
    ended: Notify,
}

/// A mutation is in flight until this is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a> {
    mutations: &'a Mutations,
    number: u64,
}

impl Mutations {
    pub(crate) fn begin(&self, export: Arc<Export>, nfs3_client: Option<u64>, permit: Permit) -> InFlight<'_> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.in_flight.lock().insert(number, Entry { export, nfs3_client, permit });
        InFlight { mutations: self, number }
    }

    /// Separates the mutations that have begun from all later ones.
    pub(crate) fn horizon(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Waits until the selected mutations of an export that began before `horizon` have ended.
    pub(crate) async fn settled(&self, export: &str, selection: Selection, horizon: u64) {
        let is_selected = |entry: &Entry| match selection {
            Selection::Expired => !entry.permit.is_valid(),
            Selection::OfClient(client) => entry.nfs3_client == Some(client),
        };
        let is_awaited =
            |(number, entry): (&u64, &Entry)| *number < horizon && entry.export.name == export && is_selected(entry);
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            if !self.in_flight.lock().iter().any(is_awaited) {
                return;
            }
            ended.await;
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.mutations.in_flight.lock().remove(&self.number);
        self.mutations.ended.notify_waiters();
    }
}
