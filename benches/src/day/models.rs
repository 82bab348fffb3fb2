//! What the source would have sent for the same reads, with other caches in place of the cluster.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_chaos::lab::cluster::STORE_BYTES;

use crate::full::policies::S3Fifo;

/// The unit that the simulated caches fetch, which is the least that a node fetches.
pub(super) const BLOCK_BYTES: u64 = forebay_store::parts::BLOCK;

/// A client's read of one block, or of part of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockRead {
    pub(super) at_us: u64,
    pub(super) client: u16,
    pub(super) block: u64,
    /// Of the whole block, which a simulated cache fetches on a miss.
    pub(super) size: u64,
    pub(super) bytes: u64,
    /// The same job has read this block before. That counts neither as a miss nor as reuse.
    pub(super) is_repeat: bool,
}

/// The running nodes until a moment, and the one that each connected client uses.
#[derive(Clone, Debug, Default)]
pub(super) struct Placement {
    pub(super) until_us: u64,
    pub(super) nodes: Vec<usize>,
    pub(super) homes: BTreeMap<u16, usize>,
}

/// Bytes from the source since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub(super) struct Totals {
    pub(super) no_cache: u64,
    /// One S3-FIFO cache that has the size of all stores, and never fails.
    pub(super) ideal: u64,
    /// An S3-FIFO cache on each node, for that node's clients, which is lost with the node.
    pub(super) independent: u64,
    /// A cache that never evicts, and so fetches each block once.
    pub(super) unlimited: u64,
}

/// Returns the totals at the end of each placement.
pub(super) fn simulate<'a>(reads: &[BlockRead], placements: impl Iterator<Item = &'a Placement>) -> Vec<Totals> {
    let (mut ideal, mut independent) = (S3Fifo::default(), HashMap::<Option<usize>, S3Fifo>::new());
    let (mut reads, mut totals, mut homes) = (reads.iter().peekable(), Totals::default(), BTreeMap::new());
    let mut fetched = HashSet::new();
    let advance = |placement: &Placement| {
        // A client that is reconnecting counts at its previous node.
        homes.extend(&placement.homes);
        while let Some(read) = reads.next_if(|read| read.at_us <= placement.until_us) {
            let fetch = |cache: &mut S3Fifo, nodes: usize| {
                u64::from(!read.is_repeat && cache.misses(read.block, read.size, nodes as u64 * STORE_BYTES))
                    * read.size
            };
            totals.no_cache += read.bytes;
            totals.unlimited += u64::from(fetched.insert(read.block)) * read.size;
            totals.ideal += fetch(&mut ideal, placement.nodes.len());
            totals.independent += fetch(independent.entry(homes.get(&read.client).copied()).or_default(), 1);
        }
        totals
    };
    placements.map(advance).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ideal_cache_is_shared_and_it_shrinks_with_the_fleet() {
        let size = STORE_BYTES;
        let read = |(at_us, client, block)| BlockRead { at_us, client, block, size, bytes: 1, is_repeat: false };
        let reads = [(1, 0, 7), (1, 1, 7), (1, 0, 8), (1, 0, 7), (2, 0, 7), (2, 0, 8)].map(read);
        let two = Placement { until_us: 1, nodes: vec![0, 1], homes: [(0, 0), (1, 1)].into() };
        let one = Placement { until_us: 2, nodes: vec![0], ..Placement::default() };
        let totals = simulate(&reads, [two, one].iter());
        assert_eq!(totals[0], Totals { no_cache: 4, ideal: 2 * size, independent: 4 * size, unlimited: 2 * size });
        assert_eq!(totals[1], Totals { no_cache: 6, ideal: 3 * size, independent: 5 * size, unlimited: 2 * size });
    }
}
