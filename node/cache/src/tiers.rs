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
    /// Not a tier: the data that a node of an earlier release has fetched for other nodes' readers, which count it
    /// under `peer`. It is zero in sums over all nodes; see [`Tiers::settle`].
    pub passed: T,
}

impl<T> Tiers<T> {
    /// Applies `f` to each value.
    pub fn map<U>(self, mut f: impl FnMut(T) -> U) -> Tiers<U> {
        let Self { ram, nvme, peer, source, local, passed } = self;
        let [ram, nvme, peer, source, local, passed] = [ram, nvme, peer, source, local, passed].map(&mut f);
        Tiers { ram, nvme, peer, source, local, passed }
    }

    pub fn zip<U>(self, other: Tiers<U>) -> Tiers<(T, U)> {
        Tiers {
            ram: (self.ram, other.ram),
            nvme: (self.nvme, other.nvme),
            peer: (self.peer, other.peer),
            source: (self.source, other.source),
            local: (self.local, other.local),
            passed: (self.passed, other.passed),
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

    /// Corrects a sum over all nodes, so that data fetched for another node's reader counts once, under its origin.
    pub fn settle(self) -> Self {
        Self { peer: self.peer.saturating_sub(self.passed), passed: 0, ..self }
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
