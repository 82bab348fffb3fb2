//! A snapshot of the numbers that the doctor evaluates, read from the node's metrics and from the kernel.
//!
//! A value that cannot be read is zero or absent, and produces no finding.

use std::{
    path::Path,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use forebay_cache::Consistency;
use forebay_config::{encryption::examine, memory_limit::own_memory_limit};
use forebay_exports::source::network::NetworkSource;
use forebay_server::files::{ExportOptions, Squash, tree::Tree};
use forebay_store::QUEUE_BYTES;
use procfs::process::Process;

use super::certificates::CertificateSample;
use crate::{Admin, waits::Checks};

/// One source. Totals are since the node's start.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceSample {
    pub export: String,
    pub url: String,
    pub up: bool,
    pub connections: u64,
    pub round_trips: u64,
    pub rtt_s: f64,
    pub queue_s: f64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub delayed: u64,
    pub delayed_s: f64,
    pub refused: u64,
    pub slope: f64,
    pub hours_to_empty: Option<f64>,
    pub stale: u64,
    pub name_hits: u64,
    pub name_misses: u64,
    /// The export has `policy=read-mostly`.
    pub scratch: bool,
    pub checks: Checks,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CacheSample {
    pub ram_capacity: u64,
    pub nvme_capacity: u64,
    pub ram_hits: u64,
    pub nvme_hits: u64,
    pub misses: u64,
    pub ram_evictions: u64,
    pub nvme_evictions: u64,
    pub checksum_failures: u64,
    pub store_errors: u64,
    pub degraded: bool,
    pub queued_bytes: u64,
    pub queue_limit: u64,
    pub insert_wait_s: f64,
}

/// Totals of client requests.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NfsSample {
    pub operations: u64,
    pub getattr: u64,
    pub lookup: u64,
    pub access: u64,
    pub read: u64,
    pub calls: u64,
    pub queue_s: f64,
    pub sent_bytes: u64,
    /// pNFS reads that clients reported as failed.
    pub layout_errors: u64,
    /// Calls whose AUTH_SYS group list is full.
    pub full_groups: u64,
    /// Kerberos tickets that were rejected.
    pub refused_tickets: u64,
}

/// The process's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessSample {
    /// Seconds of CPU used.
    pub cpu_s: f64,
    /// Available cores, taking the cgroup quota into account.
    pub cores: f64,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// The lower of the cgroup limit and the machine's memory, in bytes; `u64::MAX` if neither is known.
    pub memory_limit: u64,
}

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LinkSample {
    /// The interface name, as in `ip link`.
    pub name: String,
    /// Link speed in bytes per second, in each direction.
    pub speed: f64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// Monotonic seconds since an arbitrary origin.
    pub at_s: f64,
    pub sources: Vec<SourceSample>,
    pub cache: Option<CacheSample>,
    pub nfs: NfsSample,
    pub process: ProcessSample,
    pub links: Vec<LinkSample>,
    /// Clients that read large files without ever having requested a layout, and their READ counts.
    pub without_layouts: Vec<(String, u64)>,
    /// Exports that use the group lists that clients send.
    pub groups_sent: Vec<String>,
    pub certificates: CertificateSample,
}

impl Sample {
    /// Takes a sample.
    pub(crate) fn of(state: &Admin) -> Self {
        let (network, tree) = (&state.network, state.server.namespace.tree());
        let cache = network.cache().map(|cache| cache.stats());
        let cache = cache.map(|stats| CacheSample {
            ram_capacity: stats.ram.capacity,
            nvme_capacity: stats.nvme.capacity,
            ram_hits: stats.ram.hits,
            nvme_hits: stats.nvme.hits,
            misses: stats.misses,
            ram_evictions: stats.ram.evictions,
            nvme_evictions: stats.nvme.evictions,
            checksum_failures: stats.checksum_failures,
            store_errors: stats.store_errors,
            degraded: stats.degraded,
            queued_bytes: stats.queued_bytes,
            queue_limit: QUEUE_BYTES,
            insert_wait_s: stats.inserts_waited.as_secs_f64(),
        });
        Self {
            at_s: uptime(),
            sources: network.sources().iter().map(|source| source_sample(source)).collect(),
            cache,
            nfs: nfs_sample(state),
            process: process_now(),
            links: links(Path::new("/sys/class/net")),
            without_layouts: state.server.clients.lock().without_layouts(),
            groups_sent: groups_sent(&tree),
            certificates: certificate_sample(
                state,
                tree.exports().iter().map(|export| (&export.name, &export.options)),
            ),
        }
    }
}

fn groups_sent(tree: &Tree) -> Vec<String> {
    let uses_client_groups = |options: &ExportOptions| !options.looks_up_groups && options.squash != Squash::All;
    tree.exports()
        .iter()
        .filter(|export| uses_client_groups(&export.options))
        .map(|export| export.name.clone())
        .collect()
}

/// Samples the node's TLS configuration for these exports.
fn certificate_sample<'a>(
    state: &Admin,
    exports: impl Iterator<Item = (&'a String, &'a ExportOptions)>,
) -> CertificateSample {
    let tls = state.tls.as_ref();
    let mut sample = CertificateSample {
        now: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
        examined: tls.zip(state.server.encryption()).map(|(tls, encryption)| examine(tls, encryption)),
        believes_clients: tls.is_some_and(|tls| tls.clients.is_some()),
        ..CertificateSample::default()
    };
    exports.for_each(|(name, options)| sample.add_export(name, options));
    sample
}

/// Samples the TLS configuration for the exports that are configured at startup.
pub(crate) fn certificates_at_start(state: &Admin) -> CertificateSample {
    certificate_sample(state, state.configured.iter().map(|export| (&export.name, &export.options)))
}

fn uptime() -> f64 {
    static STARTED: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    STARTED.elapsed().as_secs_f64()
}

fn source_sample(source: &NetworkSource) -> SourceSample {
    let counters = source.counters.snapshot();
    let (outlook, _) = source.metered.outlook();
    let (throttled, cached) = (source.metered.throttle_stats(), source.cached.counters());
    SourceSample {
        export: source.export.clone(),
        url: source.url.clone(),
        up: counters.up,
        connections: counters.connections,
        round_trips: counters.round_trips,
        rtt_s: counters.kinds.iter().map(|kind| kind.rtt.as_secs_f64()).sum(),
        queue_s: counters.kinds.iter().map(|kind| kind.queue.as_secs_f64()).sum(),
        read_bytes: counters.read_bytes,
        write_bytes: counters.write_bytes,
        delayed: throttled.delayed,
        delayed_s: throttled.waited.as_secs_f64(),
        refused: throttled.refused,
        slope: outlook.slope,
        hours_to_empty: outlook.hours_to_empty,
        stale: cached.stale.sum(),
        name_hits: cached.name_hits.sum(),
        name_misses: cached.name_misses.sum(),
        checks: Checks::of(source),
        scratch: source.cached.policy().consistency == Consistency::Scratch,
    }
}

fn nfs_sample(state: &Admin) -> NfsSample {
    let (operations, (calls, queue)) = state.server.metrics.counted();
    let count_of =
        |name: &str| operations.iter().filter(|(operation, _)| *operation == name).map(|(_, count)| *count).sum();
    NfsSample {
        operations: operations.iter().map(|(_, count)| *count).sum(),
        getattr: count_of("GETATTR"),
        lookup: count_of("LOOKUP"),
        access: count_of("ACCESS"),
        read: count_of("READ") + count_of("READ_PLUS"),
        calls,
        queue_s: queue.as_secs_f64(),
        sent_bytes: state.server.metrics.sent_bytes.sum(),
        layout_errors: state.server.metrics.layout_errors.sum(),
        full_groups: state.server.metrics.full_groups.sum(),
        refused_tickets: state.server.metrics.refused_tickets.sum(),
    }
}

pub(crate) fn process_now() -> ProcessSample {
    let status = Process::myself().and_then(|process| process.status());
    ProcessSample {
        cpu_s: cpu_now(),
        cores: std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64),
        resident_bytes: status.ok().and_then(|status| status.vmrss).unwrap_or(0) * 1024,
        memory_limit: own_memory_limit(),
    }
}

/// Seconds of CPU that the process has used.
pub(crate) fn cpu_now() -> f64 {
    let ticks = Process::myself().and_then(|process| process.stat()).map_or(0, |stat| stat.utime + stat.stime);
    ticks as f64 / procfs::ticks_per_second() as f64
}

/// The interfaces that report a link speed.
fn links(class: &Path) -> Vec<LinkSample> {
    let number = |path: &Path| std::fs::read_to_string(path).ok()?.trim().parse::<i64>().ok();
    let link = |entry: std::fs::DirEntry| {
        let path = entry.path();
        // Megabits per second; -1 or an error if unknown.
        let speed = number(&path.join("speed")).filter(|speed| *speed > 0)?;
        let bytes = |which: &str| number(&path.join("statistics").join(which)).map_or(0, i64::unsigned_abs);
        let name = entry.file_name().to_string_lossy().into_owned();
        let speed = speed as f64 * 1e6 / 8.0;
        Some(LinkSample { name, speed, received_bytes: bytes("rx_bytes"), sent_bytes: bytes("tx_bytes") })
    };
    std::fs::read_dir(class).into_iter().flatten().flatten().filter_map(link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_measured() {
        while cpu_now() == 0.0 {}
        let process = process_now();
        assert!(process.cores >= 1.0 && process.resident_bytes > 1 << 20, "{process:?}");
        assert!(process.memory_limit >= process.resident_bytes, "{process:?}");
    }
}
