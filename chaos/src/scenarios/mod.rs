//! The table of scenarios. Each repeatedly injects faults into a cluster under load, and sets limits on their impact.
//!
//! The seed determines every random choice, so two runs with one seed inject the same faults into the same nodes.
//! Process and network timing are not reproducible.

pub mod run;
use anyhow::{Result, anyhow};

pub use crate::harness;
use crate::{
    faults::{Fault, disks, grey, machines, network, source},
    invariants::{Limits, Verdict},
    lab::cluster,
};

/// A named set of faults with its limits.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The faults, of which each round picks one at random.
    pub faults: &'static [Fault],
    /// Limits on the faults' impact.
    pub limits: Limits,
    /// Whether the last node gets no clients.
    pub has_clientless_node: bool,
    /// Whether each node has a settable clock.
    pub has_clocks: bool,
    /// Whether the nodes run with the library that makes their disks hang or fail.
    pub has_faulty_disks: bool,
}

const fn row(name: &'static str, description: &'static str, faults: &'static [Fault], limits: Limits) -> Scenario {
    Scenario {
        name,
        description,
        faults,
        limits,
        has_clientless_node: false,
        has_clocks: false,
        has_faulty_disks: false,
    }
}

/// Limits for a crash that the balancer must detect.
const CRASH: Limits =
    Limits { stall_seconds: 6.0, max_slowdown: Some(2.0), may_reclaim: false, source_factor: 2.0, time_scale: 1.0 };
/// Limits for a graceful shutdown.
const DRAIN: Limits =
    Limits { stall_seconds: 1.0, max_slowdown: Some(2.0), may_reclaim: false, source_factor: 2.0, time_scale: 1.0 };
/// Limits for a half-failed node: 15 s, and the time that the balancer needs to detect it.
const GREY: Limits = stall_up_to(17.0);
/// Limits for a fault that may stall any client for up to `seconds`.
const fn stall_up_to(seconds: f64) -> Limits {
    Limits { stall_seconds: seconds, max_slowdown: None, may_reclaim: false, source_factor: 3.0, time_scale: 1.0 }
}

pub const ALL: &[Scenario] = &[
    row("kill-home", "kill -9 and restart of a node with clients", &[machines::kill_home], CRASH),
    Scenario {
        has_clientless_node: true,
        ..row(
            "kill-owner",
            "kill -9 of a node that owns files and has no clients",
            &[machines::kill_owner],
            stall_up_to(6.0),
        )
    },
    row("kill-follower", "kill -9 of a node that is not the leader", &[machines::kill_follower], CRASH),
    row("kill-leader", "kill -9 of the leader of the metadata store", &[machines::kill_leader], CRASH),
    row(
        "stop-cont",
        "a node is suspended for seconds, or for longer than any lease",
        &[machines::stop_and_continue],
        stall_up_to(8.0),
    ),
    row("partition", "a node is partitioned from its peers", &[network::partition], stall_up_to(25.0)),
    row(
        "one-way-partition",
        "one-way partition: a node can send to its peers but not receive",
        &[network::one_way],
        stall_up_to(25.0),
    ),
    row("slow-peer", "20 % packet loss between nodes", &[network::slow_peer], stall_up_to(25.0)),
    row("grey-network", "a follower and the leader lose the source, a peer or packets", &[grey::of_network], GREY),
    Scenario {
        has_faulty_disks: true,
        ..row("grey-disks", "a follower's and the leader's disks hang or are full", &[grey::of_disks], GREY)
    },
    row(
        "spot-drain",
        "a Spot interruption with two minutes' notice, and a replacement node",
        &[machines::spot_drain],
        DRAIN,
    ),
    row("spot-short", "a Spot interruption with 30 s notice", &[machines::spot_short], DRAIN),
    row("mass-reclaim", "all nodes but one fail at once, and restart", &[machines::mass_reclaim], stall_up_to(40.0)),
    row("scale", "scale up to twice as many nodes, and down again", &[machines::scale], DRAIN),
    row("rolling-upgrade", "drain and restart each node in turn", &[machines::rolling_upgrade], DRAIN),
    row("upgrade", "rolling upgrade from --old PATH, rollback, and a second upgrade", &[machines::upgrade], DRAIN),
    row("source-restart", "kill -9 and restart of the source", &[source::restart], stall_up_to(25.0)),
    row("source-stall", "the source is unresponsive for seconds", &[source::stall], stall_up_to(20.0)),
    row("disk-full", "the disk under a node's cache is full for a while", &[disks::full], DRAIN),
    row("bit-rot", "bits flip in a killed node's cache before it restarts", &[disks::bit_rot], CRASH),
    Scenario {
        has_clocks: true,
        ..row("clock-jump", "a node's wall clock jumps by up to an hour", &[machines::clock_jump], DRAIN)
    },
    row(
        "failover",
        "kill, freeze, partition, drain, scaling and loss of quorum, each once",
        &[each_failover],
        stall_up_to(40.0),
    ),
    Scenario { has_clocks: true, ..row("soak", "a random sequence of these faults", SOAK, stall_up_to(40.0)) },
];

fn each_failover(harness: &mut harness::Harness<'_>) -> Result<()> {
    use machines::{freeze, kill_follower, kill_leader, mass_reclaim, scale, spot_drain};
    for fault in [kill_follower, kill_leader, freeze, network::partition, spot_drain, scale, mass_reclaim] {
        fault(harness)?;
        harness.wait_for_recovery()?;
        harness.sleep(std::time::Duration::from_secs(4))?;
    }
    Ok(())
}

/// The faults of the soak test. Those that need a specially configured cluster are excluded.
const SOAK: &[Fault] = &[
    machines::kill_home,
    machines::kill_leader,
    machines::stop_and_continue,
    network::partition,
    network::one_way,
    network::slow_peer,
    machines::spot_drain,
    machines::spot_short,
    machines::mass_reclaim,
    source::restart,
    source::stall,
    disks::full,
    disks::bit_rot,
    machines::clock_jump,
];

impl Scenario {
    /// Looks up a scenario by name.
    ///
    /// # Errors
    /// Fails for an unknown name. The error lists the scenarios and suggests the closest.
    pub fn named(name: &str) -> Result<&'static Self> {
        ALL.iter().find(|scenario| scenario.name == name).ok_or_else(|| {
            let similarity = |other: &&Scenario| (strsim::jaro_winkler(other.name, name) * 1000.0) as u32;
            let nearest = ALL.iter().max_by_key(similarity).map_or("", |other| other.name);
            let names: Vec<&str> = ALL.iter().map(|scenario| scenario.name).collect();
            anyhow!("unknown scenario {name}; did you mean {nearest}? The scenarios are {}", names.join(", "))
        })
    }

    /// The limits with floating addresses, where an election adds to a crash's stall and health checks do not.
    pub fn floating_limits(&self) -> Limits {
        match self.name {
            "kill-follower" => Limits { stall_seconds: 5.0, ..self.limits },
            "grey-network" | "grey-disks" => Limits { stall_seconds: 15.0, ..self.limits },
            "kill-leader" | "kill-home" | "bit-rot" => Limits { stall_seconds: 7.0, ..self.limits },
            _ => self.limits,
        }
    }

    /// Whether a run must provide evidence for an invariant. If it does not, the run fails.
    fn must_decide(&self, invariant: &str, plan: &run::Plan) -> bool {
        let is_one_of = |names: &[&str]| names.contains(&self.name);
        match invariant {
            "one address holder" => plan.floating,
            // A client that uses TLS gets no layouts.
            "layouts recalled" => {
                plan.has_layouts() && !plan.encrypted && is_one_of(&["spot-drain", "spot-short", "scale", "failover"])
            }
            // These scenarios restart no node.
            "no growth" => {
                plan.seconds >= 300 && is_one_of(&["slow-peer", "source-restart", "source-stall", "disk-full"])
            }
            _ => true,
        }
    }

    /// Turns the inconclusive verdicts that the run had to decide into violations.
    fn fail_undecided(&self, plan: &run::Plan, verdicts: &mut [(&str, Verdict)]) {
        for (_, verdict) in verdicts.iter_mut().filter(|(invariant, _)| self.must_decide(invariant, plan)) {
            if let Verdict::Inconclusive(reason) = verdict {
                *verdict = Verdict::Broken(format!("the run had to check this, but {reason}"));
            }
        }
    }

    /// Returns the cluster options that the scenario needs.
    pub fn cluster_options(&self) -> cluster::Options {
        cluster::Options { clocks: self.has_clocks, ..cluster::Options::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_evidence_fails() {
        let (scenario, plan) = (Scenario::named("kill-home").unwrap(), run::Plan::short("kill-home", 1));
        let mut verdicts = crate::invariants::check(&crate::record::Record::default(), &scenario.limits);
        scenario.fail_undecided(&plan, &mut verdicts);
        let undecided = verdicts.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Inconclusive(_)));
        let undecided: Vec<_> = undecided.map(|(invariant, _)| *invariant).collect();
        assert_eq!(undecided, ["one address holder", "layouts recalled", "no growth"]);
        assert!(verdicts.iter().any(|(name, verdict)| *name == "no acknowledged write lost" && verdict.is_broken()));
    }

    #[test]
    fn unknown_scenario_error_lists_valid_names() {
        let message = Scenario::named("kill-hme").unwrap_err().to_string();
        assert!(message.contains("did you mean kill-home?") && message.contains("soak"), "{message}");
        assert!(ALL.iter().all(|scenario| Scenario::named(scenario.name).is_ok()));
    }
}
