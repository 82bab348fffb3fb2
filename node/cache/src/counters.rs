//! The cache's metrics.

use forebay_telemetry::metrics::Count;
use metrics::counter;

use crate::tiers::Tiers;

/// Counters of one export. See `docs/metrics.md`.
#[derive(Debug)]
pub struct CachedCounters {
    /// Revalidations that sent a request or joined one.
    pub revalidations: Count,
    /// Checks that found no change, within a second of the object's last validation.
    pub checks_repeated: Count,
    /// Other checks that found no change.
    pub checks_unchanged: Count,
    pub checks_changed: Count,
    /// Replies served from stale entries because the source was unreachable.
    pub stale: Count,
    /// Lookups served from the dentry cache.
    pub name_hits: Count,
    /// Lookups that needed a request.
    pub name_misses: Count,
    /// Directory pages served from the cache.
    pub page_hits: Count,
    /// Directory pages that needed a request.
    pub page_misses: Count,
    /// Bytes served to clients from RAM.
    pub ram_bytes: Count,
    pub nvme_bytes: Count,
    pub source_bytes: Count,
    /// Bytes served from the cache to the clients of other nodes.
    pub peer_bytes: Count,
    /// Requests to peers that were abandoned because they took too long.
    pub hedged: Count,
    /// Chunks requested by read-ahead.
    pub ahead_chunks: Count,
    /// Small files prefetched after sequential opens.
    pub ahead_files: Count,
    /// Times that read-ahead was cut short because too many chunks were in flight.
    pub ahead_dropped: Count,
    /// Local mutations after which the object's cached content was dropped.
    pub private_contents: Count,
}

impl CachedCounters {
    /// Registers the counters with the installed metrics recorder, if there is one.
    pub fn new(export: &str) -> Self {
        let count = |name: &'static str| Count::new(counter!(name, "export" => export.to_owned()));
        let read = |tier: &'static str| {
            Count::new(counter!("forebay_read_bytes_total", "export" => export.to_owned(), "tier" => tier))
        };
        let checks = |result: &'static str| {
            Count::new(counter!("forebay_checks_total", "export" => export.to_owned(), "result" => result))
        };
        Self {
            checks_repeated: checks("repeated"),
            checks_unchanged: checks("unchanged"),
            checks_changed: checks("changed"),
            revalidations: count("forebay_revalidations_total"),
            stale: count("forebay_served_stale_total"),
            name_hits: count("forebay_name_hits_total"),
            name_misses: count("forebay_name_misses_total"),
            page_hits: count("forebay_directory_hits_total"),
            page_misses: count("forebay_directory_misses_total"),
            ram_bytes: read("ram"),
            nvme_bytes: read("nvme"),
            source_bytes: read("source"),
            peer_bytes: read("peer"),
            hedged: count("forebay_peer_hedged_total"),
            ahead_chunks: count("forebay_readahead_chunks_total"),
            ahead_files: count("forebay_readahead_files_total"),
            ahead_dropped: count("forebay_readahead_dropped_total"),
            private_contents: count("forebay_private_contents_total"),
        }
    }

    /// The bytes served to clients so far, by tier.
    pub fn served(&self) -> Tiers<u64> {
        Tiers {
            ram: self.ram_bytes.sum(),
            nvme: self.nvme_bytes.sum(),
            peer: self.peer_bytes.sum(),
            source: self.source_bytes.sum(),
            ..Tiers::default()
        }
    }
}
