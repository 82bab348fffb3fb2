//! The day's events: the fleet scales, is reclaimed, half fails, loses its link, is replaced and reboots, and releases
//! are published.

use std::{ops::Range, path::Path, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use fastrand::Rng;
use forebay_chaos::{
    faults::grey,
    harness::Harness,
    lab::cluster::{Cluster, STORE_BYTES},
};

use super::{jobs::Farm, monitor::Monitor};
use crate::report::progress;

const SMALL_FLEET: usize = 3;
const LARGE_FLEET: usize = 8;
/// Twice the stores of the day's mean fleet.
pub(super) const WORKING_SET_BYTES: u64 = (SMALL_FLEET + LARGE_FLEET) as u64 * STORE_BYTES;
pub(super) const DAY: Duration = Duration::from_secs(30 * 60);
const RELEASES_PER_DAY: u32 = 6;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SPOT_NOTICE: Duration = Duration::from_secs(120);
/// How long systemd waits for a service to stop, by default.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a machine needs to boot.
const BOOT: Duration = Duration::from_secs(20);
/// How long the link to the source stays cut. It is longer than the source's lease.
const CUT: Duration = Duration::from_secs(120);
/// After the day, a node joins or leaves at this interval.
const CHURN_INTERVAL: Duration = Duration::from_secs(150);
/// The share of a day that remains for the reboot, and for the work after it.
const LAST_SHARE: f64 = 0.07;

type Step<'net> = fn(&mut Day<'net>) -> Result<()>;

#[derive(Debug)]
pub(super) struct Day<'net> {
    pub(super) harness: Harness<'net>,
    pub(super) monitor: Monitor,
    /// The name of the fault of the same index in the record.
    pub(super) events: Vec<&'static str>,
    /// When the link was cut.
    pub(super) cut_us: Range<u64>,
    farm: Arc<Farm>,
    release_interval: Duration,
    releases: u32,
}

/// Starts the first nodes.
pub(super) fn launch(cluster: &mut Cluster<'_>) -> Result<()> {
    (0..SMALL_FLEET).try_for_each(|_| cluster.add_node().map(drop))?;
    cluster.wait_until_converged()
}

impl<'net> Day<'net> {
    pub(super) fn new(harness: Harness<'net>, farm: Arc<Farm>, out: &Path) -> Self {
        let monitor = Monitor::new(out);
        Self { harness, monitor, events: Vec::new(), cut_us: 0..0, farm, release_interval: DAY, releases: 1 }
    }

    pub(super) fn run(&mut self, duration: Duration) -> Result<()> {
        let day = duration.min(DAY);
        self.release_interval = day / RELEASES_PER_DAY;
        let steps: [(f64, Step<'net>); 7] = [
            (0.15, Self::grow),
            (0.29, Self::interrupt),
            (0.42, Self::reclaim),
            (0.55, Self::half_fail),
            (0.63, Self::shrink),
            (0.69, Self::cut_link),
            (0.78, Self::replace_all),
        ];
        for (start, step) in steps {
            self.wait_until(day.mul_f64(start))?;
            self.harness.cluster.wait_until_converged()?;
            step(self)?;
        }
        let reboot = duration.saturating_sub(day.mul_f64(LAST_SHARE));
        self.wait_until(day.min(reboot))?;
        while self.now() + 2 * CHURN_INTERVAL < reboot {
            let node = self.event("grow to 4", &[], |day| day.add(1))?;
            self.wait(CHURN_INTERVAL)?;
            self.event("shrink to 3", &node, |day| day.drain(&node))?;
            self.wait(CHURN_INTERVAL)?;
        }
        self.wait_until(reboot)?;
        self.reboot()?;
        self.wait_until(duration.max(self.now() + BOOT))?;
        self.harness.wait_for_recovery()?;
        self.monitor.sample(&self.harness);
        Ok(())
    }

    fn grow(&mut self) -> Result<()> {
        self.event("grow to 8", &[], |day| day.add(LARGE_FLEET - SMALL_FLEET).map(drop))
    }

    fn interrupt(&mut self) -> Result<()> {
        let nodes = self.choose(3);
        self.event("Spot wave with notice", &nodes, |day| {
            nodes.iter().for_each(|node| day.harness.cluster.begin_interruption(*node, SPOT_NOTICE));
            day.await_exits(&nodes)?;
            day.wait(BOOT)?;
            day.add(nodes.len()).map(drop)
        })
    }

    /// Two is the most that five voters tolerate.
    fn reclaim(&mut self) -> Result<()> {
        let nodes = self.choose(2);
        self.event("Spot wave without notice", &nodes, |day| {
            nodes.iter().try_for_each(|node| day.harness.cluster.terminate(*node))?;
            day.wait(BOOT)?;
            day.add(nodes.len()).map(drop)
        })
    }

    fn half_fail(&mut self) -> Result<()> {
        let (nodes, kind) = (self.choose(LARGE_FLEET), *self.harness.random.pick(&grey::OF_NETWORK));
        self.event("grey failure", &nodes[..1], |day| {
            day.harness.annotate_fault(day.events.len() - 1, &format!("{kind:?}"));
            grey::begin(&day.harness.cluster, kind, nodes[0], &nodes[1..])?;
            day.wait(grey::DURATION)?;
            grey::heal(&day.harness.cluster)?;
            day.harness.cluster.wait_until_converged()?;
            Ok(())
        })
    }

    fn shrink(&mut self) -> Result<()> {
        let nodes = self.choose(LARGE_FLEET - SMALL_FLEET);
        self.event("shrink to 3", &nodes, |day| day.drain(&nodes))
    }

    /// Cuts the link while a client of the farm holds the counter's lock, so that its WRITE is in flight when the
    /// workstation gets that lock. A node crashes meanwhile, and starts without its source.
    fn cut_link(&mut self) -> Result<()> {
        let deadline = self.now() + CUT;
        self.farm.counter.delay_next_holder(CUT / 2);
        while self.farm.counter.awaits_holder() {
            ensure!(self.now() < deadline, "no client of the farm has locked the counter within {CUT:?}");
            self.wait(Duration::from_secs(1))?;
        }
        let node = self.choose(1);
        self.event("cut link with a restart", &node, |day| {
            let from_us = day.harness.recorder.now_us();
            day.block_link(true)?;
            let restarted = day.wait(CUT / 3).and_then(|()| {
                day.harness.cluster.kill_node(node[0]);
                day.wait(BOOT)?;
                day.harness.cluster.start_node(node[0])?;
                day.wait_until(Duration::from_micros(from_us) + CUT)
            });
            day.cut_us = from_us..day.harness.recorder.now_us();
            day.block_link(false)?;
            restarted?;
            day.harness.cluster.wait_until_converged()
        })
    }

    fn block_link(&self, is_blocked: bool) -> Result<()> {
        let link = self.harness.cluster.link()?;
        link.shape(|calls, replies| (calls.is_blocked, replies.is_blocked) = (is_blocked, is_blocked));
        Ok(())
    }

    /// Launches each new node before an old one drains, as an instance refresh does.
    fn replace_all(&mut self) -> Result<()> {
        let old = self.harness.cluster.running();
        self.event("rolling replacement", &old, |day| {
            old.iter().try_for_each(|node| {
                day.add(1)?;
                day.wait(BOOT)?;
                day.drain(&[*node])
            })
        })
    }

    /// Shuts all machines down at once, as for maintenance of a site. They return with their disks.
    fn reboot(&mut self) -> Result<()> {
        let nodes = self.harness.cluster.running();
        self.event("reboot of all nodes", &nodes, |day| {
            let cluster = &mut day.harness.cluster;
            nodes.iter().for_each(|node| cluster.signal_node(*node, libc::SIGTERM));
            nodes.iter().try_for_each(|node| cluster.wait_for_exit(*node, STOP_TIMEOUT).map(drop))?;
            day.wait(BOOT)?;
            nodes.iter().try_for_each(|node| day.harness.cluster.start_node(*node))?;
            day.harness.cluster.wait_until_converged()
        })
    }

    /// Records an event around `work`. Its stalls count for all clients, because each reads from all nodes.
    fn event<T>(
        &mut self,
        label: &'static str,
        nodes: &[usize],
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        self.monitor.sample(&self.harness);
        let fault = self.harness.begin_fault(label, nodes);
        self.events.push(label);
        let result = work(self);
        self.harness.end_fault(fault);
        result
    }

    /// Random running nodes.
    fn choose(&mut self, count: usize) -> Vec<usize> {
        let mut nodes = self.harness.cluster.running();
        Rng::with_seed(self.harness.random.below(u64::MAX)).shuffle(&mut nodes);
        nodes.truncate(count);
        nodes
    }

    fn add(&mut self, count: usize) -> Result<Vec<usize>> {
        let nodes = (0..count).map(|_| self.harness.cluster.add_node()).collect::<Result<_>>()?;
        self.harness.cluster.wait_until_converged()?;
        Ok(nodes)
    }

    fn drain(&mut self, nodes: &[usize]) -> Result<()> {
        nodes.iter().for_each(|node| self.harness.cluster.begin_drain(*node));
        self.await_exits(nodes)
    }

    /// Terminates the machine of each node once that has exited.
    fn await_exits(&mut self, nodes: &[usize]) -> Result<()> {
        let (deadline, mut left) = (self.now() + SPOT_NOTICE, nodes.to_vec());
        while !left.is_empty() {
            ensure!(self.now() < deadline, "the nodes {left:?} have not exited within {SPOT_NOTICE:?}");
            self.wait(Duration::from_secs(1))?;
            let running = self.harness.cluster.running();
            let mut exited = left.extract_if(.., |node| !running.contains(node));
            exited.try_for_each(|node| self.harness.cluster.terminate(node))?;
        }
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.harness.recorder.now_us())
    }

    fn wait(&mut self, time: Duration) -> Result<()> {
        self.wait_until(self.now() + time)
    }

    /// Meanwhile takes samples, and publishes the releases that are due.
    fn wait_until(&mut self, time: Duration) -> Result<()> {
        while self.now() < time {
            self.harness.sleep(time.saturating_sub(self.now()).min(SAMPLE_INTERVAL / 2))?;
            let sampled = self.monitor.samples.last().map_or(0, |sample| sample.placement.until_us);
            if self.now() >= Duration::from_micros(sampled) + SAMPLE_INTERVAL {
                self.monitor.sample(&self.harness);
            }
            if self.now() >= self.release_interval * self.releases - self.release_interval / 4 {
                progress(&format!("publishing release {}", self.releases));
                self.farm.files.publish(&mut Rng::with_seed(self.releases.into()), &self.harness.recorder)?;
                self.farm.files.remove_releases_before(self.farm.oldest_release(self.harness.recorder.now_us()))?;
                self.releases += 1;
            }
        }
        Ok(())
    }
}
