//! Finds bottlenecks by comparing two samples. The functions are pure.
//!
//! A component is reported only while work waits for it, so an idle node has no findings however slow its source is. By
//! Little's law, total waiting time divided by elapsed time is the average number of waiting requests.

use forebay_vfs::units::show_size;

use super::{
    Activity, Finding, Severity, add_finding, certificates,
    sample::{CacheSample, LinkSample, NfsSample, ProcessSample, Sample, SourceSample},
};

/// Average number of outstanding calls below which a source is not a bottleneck.
const WAITING_MIN: f64 = 0.5;
/// Minimum RPCs between two samples for a meaningful result.
const CALLS_MIN: f64 = 10.0;
/// Minimum checks between two samples for their load on the source to matter.
const CHECKS_MIN: u64 = 100;
/// Highest normal round-trip time to a file server on the same network. Cloud file systems take 1 to 3 ms.
const RTT_HIGH_S: f64 = 0.01;
/// Queueing time below which slots are never reported as scarce.
const QUEUE_HIGH_S: f64 = 0.001;
/// Queueing time, in round trips, above which more slots would help.
const QUEUE_ROUND_TRIPS: f64 = 2.0;
/// Warn this many hours before a balance is empty, so that an operator can react.
const BALANCE_WARNING_HOURS: f64 = 24.0;
/// Average number of insertions waiting for the device, below which the queue is only absorbing bursts.
const INSERTS_WAITING: f64 = 0.5;
/// Fill level at which the write queue counts as full.
const QUEUE_FULL: f64 = 0.95;
/// Minimum chunk lookups between two samples for a meaningful hit ratio.
const CHUNKS_MIN: u64 = 100;
/// Hit ratio below which most reads wait for the next tier.
const HIT_RATIO_LOW: f64 = 0.5;
/// Evictions per chunk lookup above which the cache is thrashing. A cold cache that is filling evicts nothing.
const EVICTIONS_HIGH: f64 = 0.1;
/// Fraction of all cores that counts as saturated. The kernel's network threads need the rest.
const CPU_HIGH: f64 = 0.85;
/// Fraction of the memory limit at which the process risks an OOM kill.
const MEMORY_HIGH: f64 = 0.95;
/// Fraction of a link's speed that counts as saturated. Headers take the rest.
const LINK_HIGH: f64 = 0.85;
/// Rate of GETATTR, LOOKUP and ACCESS operations per second that counts as high.
const METADATA_HIGH: f64 = 1000.0;
/// Metadata operations per READ above which clients mostly revalidate.
const METADATA_PER_READ: f64 = 10.0;
/// Name cache hit ratio above which a metadata storm does not reach the source.
const NAME_HITS_HIGH: f64 = 0.9;
/// Queueing time inside the node that is noticeable next to network latency.
const CALL_QUEUE_HIGH_S: f64 = 0.005;
/// Minimum layout errors to report. Fewer may be an isolated problem of one client.
const LAYOUT_ERRORS_MIN: u64 = 3;
/// Minimum READs at large offsets by one client without layouts to report.
const NON_PNFS_READS_MIN: u64 = 50;
/// Minimum client calls between two samples for a meaningful mean queueing time.
const CLIENT_CALLS_MIN: u64 = 100;

/// Returns the node's findings, most severe first.
pub fn diagnose(before: &Sample, after: &Sample) -> Vec<Finding> {
    let seconds = (after.at_s - before.at_s).max(0.001);
    let mut findings = Vec::new();
    let none = SourceSample::default();
    for new in &after.sources {
        let old = before.sources.iter().find(|old| old.export == new.export).unwrap_or(&none);
        check_source(old, new, seconds, &mut findings);
        check_budget(old, new, seconds, &mut findings);
    }
    if let (Some(old), Some(new)) = (&before.cache, &after.cache) {
        check_store(old, new, seconds, &mut findings);
        check_working_set(old, new, &mut findings);
    }
    check_process(&before.process, &after.process, seconds, &mut findings);
    for new in &after.links {
        if let Some(old) = before.links.iter().find(|old| old.name == new.name) {
            check_link(old, new, seconds, &mut findings);
        }
    }
    check_clients(before, after, seconds, &mut findings);
    check_groups(before, after, &mut findings);
    check_tickets(before, after, &mut findings);
    certificates::check(&after.certificates, &mut findings);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// Computes the node's activity between two samples.
pub fn activity(before: &Sample, after: &Sample) -> Activity {
    let seconds = (after.at_s - before.at_s).max(0.001);
    let rate = |old: u64, new: u64| new.saturating_sub(old) as f64 / seconds;
    let (old, new) = (&before.nfs, &after.nfs);
    let total = |sample: &Sample, field: fn(&SourceSample) -> u64| sample.sources.iter().map(field).sum::<u64>();
    let sources = |field: fn(&SourceSample) -> u64| rate(total(before, field), total(after, field));
    let hits = before.cache.as_ref().zip(after.cache.as_ref()).and_then(|(old, new)| {
        let Lookups { ram, nvme, all } = Lookups::between(old, new);
        (all > 0).then(|| (ram + nvme) as f64 / all as f64)
    });
    Activity {
        seconds,
        operations: rate(old.operations, new.operations),
        reads: rate(old.read, new.read),
        metadata: rate(metadata(old), metadata(new)),
        source_calls: sources(|source| source.round_trips),
        source_read_bytes: sources(|source| source.read_bytes),
        sent_bytes: rate(old.sent_bytes, new.sent_bytes),
        hit_ratio: hits,
        cores_used: (after.process.cpu_s - before.process.cpu_s) / seconds,
        cores: after.process.cores,
        resident_bytes: after.process.resident_bytes,
    }
}

fn check_source(old: &SourceSample, new: &SourceSample, seconds: f64, findings: &mut Vec<Finding>) {
    let (url, export) = (&new.url, &new.export);
    let stale = new.stale.saturating_sub(old.stale);
    if !new.up {
        let stale_note = match stale {
            0 => String::new(),
            stale => format!("; {stale} replies were served from stale cache entries"),
        };
        let why = format!("the source of {export}, {url}, does not respond{stale_note}");
        let advice = "Check the file server and the network path to it. Cached data is served for as long as the \
            export's attribute timeouts and `serve_stale` allow.";
        return add_finding(findings, Severity::Critical, "source-down", why, advice);
    }
    if stale > 0 {
        let why = format!("{url} responded too late {stale} times, so {export} served stale data");
        let advice = "The source is unhealthy or overloaded; check its monitoring. Raise `timeout` to wait longer, or \
            set `serve_stale=0` to never serve stale data.";
        add_finding(findings, Severity::Warning, "served-stale", why, advice);
    }
    let messages = new.round_trips.saturating_sub(old.round_trips) as f64;
    let checks = new.checks.since(old.checks);
    if let Some(remedy) = checks.remedy().filter(|_| checks.all >= CHECKS_MIN && checks.all as f64 > messages / 2.0) {
        let why = format!("{} exact opens in {export} caused most of the {messages:.0} calls to {url}", checks.all);
        add_finding(findings, Severity::Info, "exact-opens", why, &format!("Use {remedy}."));
    }
    let (in_service, queueing) = (new.rtt_s - old.rtt_s, new.queue_s - old.queue_s);
    if messages < CALLS_MIN || (in_service + queueing) / seconds < WAITING_MIN {
        return;
    }
    let (rtt, queue) = (in_service / messages, queueing / messages);
    if queue > QUEUE_HIGH_S && queue > rtt * QUEUE_ROUND_TRIPS {
        let connections = new.connections;
        let why = format!(
            "calls to {url} wait {} for a free slot and then complete in {} ({connections} connections)",
            millis(queue),
            millis(rtt)
        );
        let advice = "Remove the export's `slots=`, if it has one. Otherwise the source slows down under more calls, or grants no more slots.";
        add_finding(findings, Severity::Warning, "source-slots", why, advice);
    } else if rtt > RTT_HIGH_S {
        let why = format!(
            "{url} takes {} to respond, with {:.1} calls in flight on average and {} of queueing on this node",
            millis(rtt),
            in_service / seconds,
            millis(queue)
        );
        let advice = "The source or the network path to it is slow. The note source-wait says what clients wait for.";
        add_finding(findings, Severity::Warning, "source-latency", why, advice);
    }
}

fn check_budget(old: &SourceSample, new: &SourceSample, seconds: f64, findings: &mut Vec<Finding>) {
    let advice = "Reduce the load on the source with longer attribute timeouts (acregmin, acdirmin), \
        policy=read-mostly with ro, or a cache that fits the working set. Or switch it to provisioned or elastic \
        throughput, and set `budget=` to match.";
    let url = &new.url;
    let delayed = new.delayed.saturating_sub(old.delayed);
    let refused = new.refused.saturating_sub(old.refused);
    if delayed + refused > 0 {
        let waited = (new.delayed_s - old.delayed_s).max(0.0);
        let why = format!(
            "the budget of {url} is exhausted: in {seconds:.1} s, {delayed} calls were delayed by {} each and \
             {refused} not sent (read-ahead is dropped first)",
            millis(waited / delayed.max(1) as f64)
        );
        add_finding(findings, Severity::Warning, "source-budget", why, advice);
    }
    if let Some(hours) = new.hours_to_empty.filter(|hours| new.slope < 0.0 && *hours < BALANCE_WARNING_HOURS) {
        let why = format!(
            "the burst balance of {url} is falling by {}/s and will be empty in {hours:.1} hours; throughput then \
             drops to the baseline",
            bytes(-new.slope)
        );
        add_finding(findings, Severity::Warning, "source-budget-drains", why, advice);
    }
}

fn check_store(old: &CacheSample, new: &CacheSample, seconds: f64, findings: &mut Vec<Finding>) {
    if new.degraded {
        let why = "the NVMe store has failed; data is cached in RAM only".to_owned();
        let advice = "Check the log and the disk (smartctl, dmesg). The node retries the store automatically, and \
            fetches lost data from the source again.";
        add_finding(findings, Severity::Critical, "nvme-degraded", why, advice);
    }
    let damaged = new.checksum_failures.saturating_sub(old.checksum_failures);
    let errors = new.store_errors.saturating_sub(old.store_errors);
    if damaged + errors > 0 {
        let why = format!(
            "{damaged} chunks failed their checksum and {errors} reads or writes of the NVMe store failed; the data \
             was fetched from the source instead"
        );
        add_finding(
            findings,
            Severity::Critical,
            "nvme-damage",
            why,
            "The disk is failing, or another program writes to it. Check it, and replace it if necessary.",
        );
    } else if new.checksum_failures > 0 {
        let why = format!(
            "{} chunks have failed their checksum since startup, but none in this interval",
            new.checksum_failures
        );
        add_finding(
            findings,
            Severity::Info,
            "nvme-damage-before",
            why,
            "Monitor the disk (smartctl). Clients received correct data.",
        );
    }
    let waiting = (new.insert_wait_s - old.insert_wait_s) / seconds;
    let full = new.queue_limit > 0 && new.queued_bytes as f64 >= new.queue_limit as f64 * QUEUE_FULL;
    if waiting >= INSERTS_WAITING || full {
        let why = format!(
            "{waiting:.1} chunks on average are waiting for the NVMe store; {} are queued for writing",
            show_size(new.queued_bytes)
        );
        let advice = "The disk writes more slowly than the source delivers. Use a faster disk, or repeat --cache for \
            several. This slows warming, but not clients' reads.";
        add_finding(findings, Severity::Warning, "nvme-writes", why, advice);
    }
}

/// The numbers of chunk lookups between two samples.
struct Lookups {
    /// Hits in RAM.
    ram: u64,
    /// Hits on NVMe.
    nvme: u64,
    /// Hits and misses.
    all: u64,
}

impl Lookups {
    fn between(old: &CacheSample, new: &CacheSample) -> Self {
        let since = |field: fn(&CacheSample) -> u64| field(new).saturating_sub(field(old));
        let (ram, nvme) = (since(|cache| cache.ram_hits), since(|cache| cache.nvme_hits));
        Self { ram, nvme, all: ram + nvme + since(|cache| cache.misses) }
    }
}

fn check_working_set(old: &CacheSample, new: &CacheSample, findings: &mut Vec<Finding>) {
    let Lookups { ram, nvme, all } = Lookups::between(old, new);
    if all < CHUNKS_MIN {
        return;
    }
    let share = |part: u64| part as f64 / all as f64;
    let is_evicting = |old: u64, new: u64| share(new.saturating_sub(old)) > EVICTIONS_HIGH;
    let has_store = new.nvme_capacity > 0;
    let last_evicts = match has_store {
        true => is_evicting(old.nvme_evictions, new.nvme_evictions),
        false => is_evicting(old.ram_evictions, new.ram_evictions),
    };
    let capacity = if has_store { new.nvme_capacity } else { new.ram_capacity };
    if share(ram + nvme) < HIT_RATIO_LOW && last_evicts {
        let why = format!(
            "only {} of chunk lookups hit the cache, and it is evicting: the working set exceeds the {} of cache, or \
             data is read only once",
            percent(share(ram + nvme)),
            show_size(capacity)
        );
        let advice = match has_store {
            true => "Use a larger --cache, add nodes, or pin important files (`forebay pin`).",
            false => "Add an NVMe store (--cache DIR), or raise --ram-cache.",
        };
        add_finding(findings, Severity::Warning, "working-set", why, advice);
    } else if has_store && share(ram) < HIT_RATIO_LOW && is_evicting(old.ram_evictions, new.ram_evictions) && nvme > ram
    {
        let why = format!(
            "{} of chunks are read from NVMe and {} from RAM, which is evicting: the working set exceeds the {} of RAM \
             cache",
            percent(share(nvme)),
            percent(share(ram)),
            show_size(new.ram_capacity)
        );
        add_finding(findings, Severity::Info, "ram", why, "If clients wait for the disk, raise --ram-cache.");
    }
}

fn check_process(old: &ProcessSample, new: &ProcessSample, seconds: f64, findings: &mut Vec<Finding>) {
    let used = (new.cpu_s - old.cpu_s) / seconds;
    if new.cores > 0.0 && used >= new.cores * CPU_HIGH {
        let why = format!("the process uses {used:.1} of the {:.0} cores available to it", new.cores);
        let advice = "Add cores, raise the CPU quota, or add nodes.";
        add_finding(findings, Severity::Warning, "cpu", why, advice);
    }
    let (resident, limit) = (new.resident_bytes as f64, new.memory_limit as f64);
    if limit > 0.0 && resident >= limit * MEMORY_HIGH {
        let why = format!("the process uses {} of the {} of memory available to it", bytes(resident), bytes(limit));
        let advice = "The process risks an OOM kill. Lower --ram-cache, or raise the memory limit.";
        add_finding(findings, Severity::Critical, "memory", why, advice);
    }
}

fn check_link(old: &LinkSample, new: &LinkSample, seconds: f64, findings: &mut Vec<Finding>) {
    for (direction, old, new_bytes) in
        [("receives", old.received_bytes, new.received_bytes), ("sends", old.sent_bytes, new.sent_bytes)]
    {
        let rate = new_bytes.saturating_sub(old) as f64 / seconds;
        if new.speed > 0.0 && rate >= new.speed * LINK_HIGH {
            let why = format!("{} {direction} {}/s on a link of {}/s", new.name, bytes(rate), bytes(new.speed));
            let advice = "The link is saturated. Use a faster interface, or add nodes.";
            add_finding(findings, Severity::Warning, "network", why, advice);
        }
    }
}

fn metadata(nfs: &NfsSample) -> u64 {
    nfs.getattr + nfs.lookup + nfs.access
}

fn check_clients(before: &Sample, after: &Sample, seconds: f64, findings: &mut Vec<Finding>) {
    let (old, new) = (&before.nfs, &after.nfs);
    let calls = new.calls.saturating_sub(old.calls);
    let wait = (new.queue_s - old.queue_s) / calls.max(1) as f64;
    if calls >= CLIENT_CALLS_MIN && wait >= CALL_QUEUE_HIGH_S {
        let why = format!("client calls are queued for {} in the node before they start", millis(wait));
        let advice =
            "The worker threads are busy. See the other findings, and check whether other programs use the CPUs.";
        add_finding(findings, Severity::Warning, "node-queue", why, advice);
    }
    let failed = new.layout_errors.saturating_sub(old.layout_errors);
    if failed >= LAYOUT_ERRORS_MIN {
        let why = format!("pNFS reads failed {failed} times, as reported by clients");
        let advice = "Unless a node has just left, clients cannot reach some node's --client-address on its NFS port. \
            Open firewalls and security groups, or remove the option to disable pNFS.";
        add_finding(findings, Severity::Warning, "direct-reads", why, advice);
    }
    let reads_before =
        |name: &String| before.without_layouts.iter().find(|(entry, _)| entry == name).map_or(0, |entry| entry.1);
    let has_recent_reads =
        |(name, reads): &(String, u64)| reads.saturating_sub(reads_before(name)) >= NON_PNFS_READS_MIN;
    let without_pnfs: Vec<&String> =
        after.without_layouts.iter().filter(|client| has_recent_reads(client)).map(|client| &client.0).collect();
    if let [first, ..] = without_pnfs[..] {
        let others = match without_pnfs.len() - 1 {
            0 => String::new(),
            1 => " and another client".into(),
            more => format!(" and {more} others"),
        };
        // The client chooses its name, so escape it.
        let first = first.escape_debug();
        let why = format!("{first}{others}: large files are read through this node, without pNFS");
        let advice = "These clients never requested a layout: the kernel module nfs_layout_flexfiles is missing or \
            not loaded. Run `modprobe nfs_layout_flexfiles`, then remount.";
        add_finding(findings, Severity::Info, "no-direct-reads", why, advice);
    }
    let metadata_rate = metadata(new).saturating_sub(metadata(old)) as f64 / seconds;
    let reads = new.read.saturating_sub(old.read) as f64 / seconds;
    if metadata_rate < METADATA_HIGH || metadata_rate < reads * METADATA_PER_READ {
        return;
    }
    let names = |sample: &Sample| {
        let sums = sample
            .sources
            .iter()
            .fold((0, 0), |(hits, misses), source| (hits + source.name_hits, misses + source.name_misses));
        (sums.0 as f64, sums.1 as f64)
    };
    let ((hits_before, misses_before), (hits_after, misses_after)) = (names(before), names(after));
    let (hits, misses) = ((hits_after - hits_before).max(0.0), (misses_after - misses_before).max(0.0));
    let mut why = format!(
        "clients send {metadata_rate:.0} GETATTR, LOOKUP and ACCESS operations and {reads:.0} READs per second"
    );
    let mut advice =
        "On the clients, mount with longer acregmin and acdirmin (or actimeo=60), and with nocto if files do not \
         change while they are read."
            .to_owned();
    if hits + misses > 0.0 {
        let ratio = hits / (hits + misses);
        why += &format!("; {} of the names were cached", percent(ratio));
        if ratio < NAME_HITS_HIGH && after.sources.iter().any(|source| !source.scratch) {
            advice += " On the node, use policy=read-mostly with ro for exports whose files do not change, to \
                revalidate names less often.";
        }
    }
    add_finding(findings, Severity::Warning, "metadata", why, &advice);
}

fn check_groups(before: &Sample, after: &Sample, findings: &mut Vec<Finding>) {
    let calls = after.nfs.full_groups.saturating_sub(before.nfs.full_groups);
    if calls > 0 && !after.groups_sent.is_empty() {
        let exports = after.groups_sent.join(", ");
        let why =
            format!("{calls} calls carried 16 groups, the AUTH_SYS limit, so users may lack some groups in {exports}");
        let advice = "If users are denied access that a group should grant, set groups=server. The node then looks up \
            all groups, provided that it knows the users (`id USER`).";
        add_finding(findings, Severity::Info, "groups", why, advice);
    }
}

fn check_tickets(before: &Sample, after: &Sample, findings: &mut Vec<Finding>) {
    let refused = after.nfs.refused_tickets.saturating_sub(before.nfs.refused_tickets);
    if refused > 0 {
        let why = format!("{refused} Kerberos tickets were rejected, so their users have no access");
        let advice = "See the log for the reason. The keytab needs the current key of nfs/NAME, where NAME is the \
            host name that clients mount, and clocks must be synchronised. kadmin's ktadd generates a new key, so \
            give all nodes the same keytab.";
        add_finding(findings, Severity::Warning, "tickets", why, advice);
    }
}

fn millis(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1000.0)
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// Formats a computed number of bytes.
pub fn bytes(count: f64) -> String {
    forebay_vfs::units::show_size(count as u64)
}

#[cfg(test)]
mod tests;
