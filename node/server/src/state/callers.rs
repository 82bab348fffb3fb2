//! The addresses and machine names from which this node has had calls, which renew the leases of NFSv3 hosts.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use forebay_proto::rpc::Credential;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::files::Caller;

/// The callers of one round, and of one address among them. A host beyond these limits is renewed in a later round.
const CALLERS_MAX: usize = 256 << 10;
const NAMES_MAX: usize = 4096;

/// The callers of the current round.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    round: AtomicU64,
    heard: Mutex<(Heard, usize)>,
}

/// Machine names by address.
pub(crate) type Heard = HashMap<IpAddr, BTreeSet<Vec<u8>>>;

impl Callers {
    /// `last` belongs to the caller's connection, and spares the lock to all but its first call of a round.
    #[inline]
    pub(crate) fn record(&self, caller: &Caller, last: &AtomicU64) {
        if matches!(caller.credential, Credential::Vouched(_)) {
            return;
        }
        let machine = caller.machine();
        let (address, name) = (machine.address, machine.name());
        let mark = xxh3_64_with_seed(name, self.round.load(Ordering::Relaxed));
        if last.load(Ordering::Relaxed) != mark {
            last.store(mark, Ordering::Relaxed);
            self.insert(address, name);
        }
    }

    pub(crate) fn insert(&self, address: IpAddr, name: &[u8]) {
        let (heard, count) = &mut *self.heard.lock();
        if *count < CALLERS_MAX {
            let names = heard.entry(address).or_default();
            *count += usize::from(names.len() < NAMES_MAX && names.insert(name.to_vec()));
        }
    }

    /// Ends the round.
    pub(crate) fn take(&self) -> Heard {
        let mut heard = self.heard.lock();
        self.round.fetch_add(1, Ordering::Relaxed);
        std::mem::take(&mut *heard).0
    }
}
