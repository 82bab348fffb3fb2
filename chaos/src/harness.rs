//! The context of a running scenario: the cluster, its clients, the deadline and the random generator.
//!
//! [`Harness`] also monitors processes, counters and client liveness. It records each fault together with
//! the clients that it affects.

use std::{
    collections::BTreeSet,
    fs,
    net::Ipv4Addr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use crate::{
    lab::cluster::{Cluster, light_address},
    plan::Plan,
    random::Random,
    record::{Fault, Record, Recorder, Sample},
    workload::{client_pool::ClientPool, kernels::KernelClients},
};

/// Interval between samples of processes and counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// A client that gets no reply for this long after a fault counts as hung.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Set by a signal that asks the harness to end.
pub static INTERRUPTED: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
pub struct Harness<'net> {
    pub cluster: Cluster<'net>,
    /// The light clients.
    pub pool: ClientPool,
    /// The kernel clients, which are numbered after the light clients.
    pub kernels: KernelClients<'net>,
    /// The generator for the scenario's own choices.
    pub random: Random,
    pub recorder: Arc<Recorder>,
    /// No fault starts after this time.
    pub deadline: Instant,
    /// Number of light clients.
    pub clients: u16,
    /// The highest ring epoch seen, and the time of the last poll.
    ring: Option<(u64, u64)>,
    /// Bytes read from the source before its last restart, and since.
    source_read: (u64, u64),
}

impl<'net> Harness<'net> {
    pub fn new(
        cluster: Cluster<'net>,
        pool: ClientPool,
        kernels: KernelClients<'net>,
        recorder: Arc<Recorder>,
        plan: &Plan,
    ) -> Self {
        let (random, deadline) = (Random::new(plan.seed, u64::MAX), Instant::now() + Duration::from_secs(plan.seconds));
        Self {
            cluster,
            pool,
            kernels,
            random,
            recorder,
            deadline,
            clients: plan.clients,
            ring: None,
            source_read: (0, 0),
        }
    }

    /// Stops the clients, copies the processes' logs to `logs` if given, and returns the record.
    ///
    /// # Errors
    /// Fails if the logs cannot be copied.
    pub fn finish(mut self, logs: Option<&Path>) -> Result<Record> {
        self.take_samples();
        let (read, unique, tree) = (self.source_bytes(), self.pool.corpus.bytes(), self.cluster.tree());
        // Stop the light clients first, because the kernel clients' final verification takes a while.
        self.pool.shutdown(&tree);
        self.kernels.finish(&self.recorder, &tree);
        if let Some(logs) = logs {
            self.cluster.save_logs(logs)?;
        }
        let mut record = self.recorder.take();
        record.source_bytes = Some((read, unique + record.jobs.1));
        record.address_overlap = self.cluster.addresses().ok().map(|monitor| monitor.longest_overlap());
        Ok(record)
    }

    /// The file data that the source had sent at the last sample.
    pub fn source_bytes(&self) -> u64 {
        self.source_read.0 + self.source_read.1
    }

    /// Sleeps for `time` while taking samples.
    ///
    /// # Errors
    /// Fails if the run was interrupted, so that the caller cleans up.
    pub fn sleep(&mut self, time: Duration) -> Result<()> {
        let deadline = Instant::now() + time;
        loop {
            self.take_samples();
            let remaining = deadline.saturating_duration_since(Instant::now());
            ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
            if remaining.is_zero() {
                return Ok(());
            }
            std::thread::sleep(remaining.min(SAMPLE_INTERVAL));
        }
    }

    /// Picks a random duration between `from` and `to`.
    pub fn random_duration(&mut self, from: Duration, to: Duration) -> Duration {
        let span = (to - from).as_millis() as u64;
        from + Duration::from_millis(self.random.below(span + 1))
    }

    /// Picks a random running node.
    pub fn random_node(&mut self) -> usize {
        let running = self.cluster.running();
        *self.random.pick(&running)
    }

    /// Clients that have mounted one of these nodes.
    pub fn clients_at(&self, nodes: &[usize]) -> BTreeSet<u16> {
        if let Some(balancer) = self.cluster.balancer() {
            return self.client_numbers(balancer.clients_of(&self.addresses(nodes)));
        }
        let holders = self.cluster.addresses().map(|monitor| monitor.holders()).unwrap_or_default();
        let all = (0..self.clients).chain(self.kernels.addresses().map(|(client, _)| client));
        all.filter(|client| holders[&self.cluster.frontend(*client).ip()].iter().any(|node| nodes.contains(node)))
            .collect()
    }

    fn addresses(&self, nodes: &[usize]) -> Vec<Ipv4Addr> {
        nodes.iter().map(|node| self.cluster.address(*node)).collect()
    }

    fn client_numbers(&self, connected: Vec<Ipv4Addr>) -> BTreeSet<u16> {
        let light = (0..self.clients).map(|client| (client, light_address(client)));
        let all = light.chain(self.kernels.addresses());
        all.filter(|(_, address)| connected.contains(address)).map(|(client, _)| client).collect()
    }

    /// Records the start of a fault on `nodes`. Returns its index for [`Harness::end_fault`].
    pub fn begin_fault(&mut self, what: &str, nodes: &[usize]) -> usize {
        let mut affected = self.clients_at(nodes);
        let mounted = affected.len();
        if let Some(balancer) = self.cluster.balancer() {
            affected.extend(self.client_numbers(balancer.direct_clients_of(&self.addresses(nodes))));
        }
        let from_us = self.recorder.now_us();
        let names: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
        let what = if nodes.is_empty() { what.to_owned() } else { format!("{what} {}", names.join(", ")) };
        let readers = affected.len() - mounted;
        eprintln!(
            "{:7.1} s  {what} ({mounted} clients mounted there, {readers} more read from there)",
            from_us as f64 / 1e6
        );
        self.recorder.with_record(|record| {
            record.faults.push(Fault { from_us, until_us: None, what, concerned: affected });
            record.faults.len() - 1
        })
    }

    /// Records the end of the fault with this index.
    pub fn end_fault(&self, number: usize) {
        let now = self.recorder.now_us();
        eprintln!("{:7.1} s  fault ended", now as f64 / 1e6);
        self.recorder.with_record(|record| record.faults[number].until_us = Some(now));
    }

    /// Appends a remark to a fault's description.
    pub fn annotate_fault(&self, number: usize, remark: &str) {
        eprintln!("           {remark}");
        self.recorder.with_record(|record| record.faults[number].what += &format!("; {remark}"));
    }

    /// Waits until the cluster has converged and every light client gets replies, and records clients that hang.
    ///
    /// # Errors
    /// Fails if the cluster does not converge.
    pub fn wait_for_recovery(&mut self) -> Result<()> {
        self.cluster.wait_until_converged()?;
        let hung = self.pool.hung_clients(self.clients, LIVENESS_TIMEOUT);
        let now = self.recorder.now_us();
        self.recorder.with_record(|record| {
            record.liveness_checks += 1;
            record.hung_clients.extend(hung.iter().map(|client| (now, *client)));
        });
        self.take_samples();
        Ok(())
    }

    /// Saves the source's read counter. Call it before restarting the source.
    pub fn save_source_counter(&mut self) {
        self.take_samples();
        self.source_read = (self.source_bytes(), 0);
    }

    fn take_samples(&mut self) {
        let at_us = self.recorder.now_us();
        let exits = self.cluster.reap_exited();
        let samples: Vec<Sample> = (self.cluster.running().into_iter())
            .filter_map(|node| sample(at_us, node, self.cluster.pid(node)?))
            .collect();
        if let Some(read) = self.read_from_source() {
            self.source_read.1 = read;
        }
        let before = self.ring;
        if let Some(epoch) = self.ring_epoch() {
            self.ring = Some((epoch.max(before.map_or(0, |(epoch, _)| epoch)), at_us));
        }
        self.recorder.with_record(|record| {
            if let (Some((old, since)), Some((new, now))) = (before, self.ring)
                && old != new
            {
                record.ring_changes.push((since, now));
            }
            record.samples.extend(samples);
            record.unexpected_exits.extend(exits);
        });
    }

    /// Returns the highest ring epoch of any node. Frozen nodes are skipped, because sampling must not block.
    fn ring_epoch(&self) -> Option<u64> {
        let nodes = self.cluster.running().into_iter();
        let responsive = nodes.filter(|node| self.cluster.pid(*node).is_some_and(|process| !is_stopped(process)));
        responsive.filter_map(|node| Some(self.cluster.members(node)?.ring_epoch)).max()
    }

    fn read_from_source(&self) -> Option<u64> {
        let metrics = self.cluster.admin_get(self.cluster.source_address(), "/metrics").ok()?;
        let value = metrics.lines().find_map(|line| line.strip_prefix("forebay_nfs_read_bytes_total "))?;
        value.trim().parse::<f64>().ok().map(|bytes| bytes as u64)
    }
}

fn is_stopped(process: u32) -> bool {
    fs::read_to_string(format!("/proc/{process}/status")).is_ok_and(|status| status.contains("State:\tT"))
}

fn sample(at_us: u64, node: usize, process: u32) -> Option<Sample> {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd")).ok()?.count();
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let resident_kib = resident.split_whitespace().next()?.parse().ok()?;
    Some(Sample { at_us, node, process, descriptors: u32::try_from(descriptors).ok()?, resident_kib })
}
