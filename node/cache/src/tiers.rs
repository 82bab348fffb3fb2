//! [`Tiers`] holds one value, such as a byte count, for each tier from which data is served.

use serde::{Deserialize, Serialize};

/// One value for each tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tiers<T> {
    /// The RAM of the node that received the read.
    pub ram: T,
    pub nvme: T,
    /// Another node.
    pub peer: T,
    /// The file server.
    pub source: T,
    /// A local directory, which is not cached.
    pub local: T,
}

impl<T> Tiers<T> {
    /// Applies `f` to each value.
    pub fn map<U>(self, mut f: impl FnMut(T) -> U) -> Tiers<U> {
        let Self { ram, nvme, peer, source, local } = self;
        let [ram, nvme, peer, source, local] = [ram, nvme, peer, source, local].map(&mut f);
        Tiers { ram, nvme, peer, source, local }
    }

    pub fn zip<U>(self, other: Tiers<U>) -> Tiers<(T, U)> {
        Tiers {
            ram: (self.ram, other.ram),
            nvme: (self.nvme, other.nvme),
            peer: (self.peer, other.peer),
            source: (self.source, other.source),
            local: (self.local, other.local),
        }
    }

    /// The values with the names of their tiers, cheapest first.
    pub fn named(self) -> [(&'static str, T); 5] {
        let Self { ram, nvme, peer, source, local, .. } = self;
        [("RAM", ram), ("NVMe", nvme), ("peer", peer), ("source", source), ("local", local)]
    }
}

impl Tiers<u64> {
    pub fn total(self) -> u64 {
        self.named().iter().map(|(_, value)| value).sum()
    }

    pub fn plus(self, other: Self) -> Self {
        self.zip(other).map(|(one, other)| one.saturating_add(other))
    }

    /// The share of reads of cached exports that did not go to the source; `None` if there were none.
    pub fn hit_ratio(self) -> Option<f64> {
        let total = self.total() - self.local;
        (total > 0).then(|| 1.0 - self.source as f64 / total as f64)
    }
}
