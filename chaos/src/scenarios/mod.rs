//! The table of scenarios. Each repeatedly injects faults into a cluster under load, and sets limits on their impact.
//!
//! The seed determines every random choice, so two runs with one seed inject the same faults into the same nodes.
//! Process and network timing are not reproducible.

pub mod run;
use anyhow::{Result, anyhow};

pub use crate::stage;
use crate::{
    faults::{Fault, disks, machines, network, source},
    invariants::Allowed,
    lab::fleet,
};

/// A named set of faults with its limits.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The faults, of which each round picks one at random.
    pub faults: &'static [Fault],
    /// Limits on the faults' impact.
    pub allowed: Allowed,
    /// Whether the last node gets no clients.
    pub has_mere_owner: bool,
    /// Whether each node has a settable clock.
    pub has_clocks: bool,
}

const fn row(name: &'static str, about: &'static str, faults: &'static [Fault], allowed: Allowed) -> Scenario {
    Scenario { name, about, faults, allowed, has_mere_owner: false, has_clocks: false }
}

/// Limits for a crash that the balancer must detect.
const DEATH: Allowed =
    Allowed { stall_seconds: 6.0, others: Some(2.0), reclaims: false, source_factor: 2.0, patience: 1.0 };
/// Limits for a graceful shutdown.
const DRAIN: Allowed =
    Allowed { stall_seconds: 1.0, others: Some(2.0), reclaims: false, source_factor: 2.0, patience: 1.0 };
/// Limits for a fault that may stall any client for up to `seconds`.
const fn lasting(seconds: f64) -> Allowed {
    Allowed { stall_seconds: seconds, others: None, reclaims: false, source_factor: 3.0, patience: 1.0 }
}

pub const ALL: &[Scenario] = &[
    row("kill-home", "kill -9 of a node with clients, which comes back", &[machines::kill_home], DEATH),
    Scenario {
        has_mere_owner: true,
        ..row(
            "kill-owner",
            "kill -9 of a node that owns files and has no clients",
            &[machines::kill_owner],
            lasting(6.0),
        )
    },
    row("kill-leader", "kill -9 of the node that leads the metadata plane", &[machines::kill_leader], DEATH),
    row(
        "stop-cont",
        "a node stands still for seconds, or longer than any lease",
        &[machines::stop_and_continue],
        lasting(8.0),
    ),
    row("partition", "a node and the others hear nothing of each other", &[network::partition], lasting(25.0)),
    row("one-way-partition", "a node hears nothing of the others, which hear it", &[network::one_way], lasting(25.0)),
    row("slow-peer", "every fifth packet from node to node is lost", &[network::slow_peer], lasting(25.0)),
    row("spot-drain", "a Spot notice two minutes ahead; a new machine takes the place", &[machines::spot_drain], DRAIN),
    row("spot-short", "a Spot notice 30 s ahead", &[machines::spot_short], DRAIN),
    row("mass-reclaim", "all nodes but one die at once, and come back", &[machines::mass_reclaim], lasting(40.0)),
    row("scale", "twice as many nodes, and back", &[machines::scale], DRAIN),
    row("rolling-upgrade", "one node after the other goes and comes back anew", &[machines::rolling_upgrade], DRAIN),
    row(
        "upgrade",
        "the nodes of --old PATH, one after the other, go on with the new program, back with the old one, and on again",
        &[machines::upgrade],
        DRAIN,
    ),
    row("source-restart", "kill -9 of the source, which comes back", &[source::restart], lasting(25.0)),
    row("source-stall", "the source says nothing for seconds", &[source::stall], lasting(20.0)),
    row("disk-full", "the disk under a node's cache is full for a while", &[disks::full], DRAIN),
    row("bit-rot", "bits of a dead node's cache flip before it comes back", &[disks::bit_rot], DEATH),
    Scenario {
        has_clocks: true,
        ..row("clock-jump", "a node's wall clock jumps by up to an hour", &[machines::clock_jump], DRAIN)
    },
    Scenario { has_clocks: true, ..row("soak", "any of these, one after the other", SOAK, lasting(40.0)) },
];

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
            let likeness = |other: &&Scenario| (strsim::jaro_winkler(other.name, name) * 1000.0) as u32;
            let nearest = ALL.iter().max_by_key(likeness).map_or("", |other| other.name);
            let names: Vec<&str> = ALL.iter().map(|scenario| scenario.name).collect();
            anyhow!("no scenario {name}; did you mean {nearest}? There are {}", names.join(", "))
        })
    }

    /// Returns the fleet options that the scenario needs.
    pub fn fleet(&self) -> fleet::Options {
        fleet::Options { clocks: self.has_clocks, ..fleet::Options::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_scenario_error_lists_valid_names() {
        let told = Scenario::named("kill-hme").unwrap_err().to_string();
        assert!(told.contains("did you mean kill-home?") && told.contains("soak"), "{told}");
        assert!(ALL.iter().all(|scenario| Scenario::named(scenario.name).is_ok()));
    }
}
