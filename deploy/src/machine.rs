//! Interprets instance metadata: the instance's identity and its termination signals.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::imds::{Imds, ImdsError};

/// Facts that are constant for the life of the instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The instance ID (`i-…`).
    pub instance: String,
    /// The region, such as `eu-central-1`.
    pub region: String,
    pub zone: String,
    /// The instance's IP address in its VPC.
    pub address: Option<IpAddr>,
    /// The purchasing option, such as `on-demand` or `spot`.
    pub life_cycle: String,
    /// The service domain of the AWS partition, such as `amazonaws.com`.
    pub domain: String,
}

impl Machine {
    /// Reads the instance's identity. Returns `None` if the service has none, as with one that only reports Spot
    /// interruptions.
    ///
    /// # Errors
    /// Fails if a metadata request fails.
    pub async fn read(imds: &Imds) -> Result<Option<Self>, ImdsError> {
        let (Some(instance), Some(region)) = (imds.fetch("instance-id").await?, imds.fetch("placement/region").await?)
        else {
            return Ok(None);
        };
        let address = match imds.fetch("local-ipv4").await? {
            Some(address) => Some(address),
            None => imds.fetch("ipv6").await?,
        };
        Ok(Some(Self {
            instance,
            region,
            zone: imds.fetch("placement/availability-zone").await?.unwrap_or_default(),
            address: address.and_then(|address| address.trim().parse().ok()),
            life_cycle: imds.fetch("instance-life-cycle").await?.unwrap_or_default(),
            domain: imds.fetch("services/domain").await?.unwrap_or_else(|| "amazonaws.com".into()),
        }))
    }

    /// Whether the node is eligible to vote. A Spot instance is not, as it can be reclaimed at two minutes' notice.
    pub fn may_vote(&self) -> bool {
        self.life_cycle != "spot"
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Signals {
    /// The time of an announced Spot interruption.
    pub taken_at: Option<SystemTime>,
    /// Whether there is a rebalance recommendation, which means an elevated risk of interruption.
    pub is_at_risk: bool,
    /// The target lifecycle state that the Auto Scaling group has set, or `None` if there is no group.
    pub target: Option<String>,
}

/// The reason why a node must shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// A Spot interruption at this time.
    Taken(SystemTime),
    /// The group is scaling in or replacing the instance.
    Released,
}

#[derive(Deserialize)]
struct Action {
    time: String,
}

impl Signals {
    /// Reads the current signals.
    ///
    /// # Errors
    /// Fails if a metadata request fails.
    pub async fn read(imds: &Imds) -> Result<Self, ImdsError> {
        let notice = imds.fetch("spot/instance-action").await?;
        Ok(Self {
            taken_at: notice.map(|notice| interruption_time(&notice, SystemTime::now())),
            is_at_risk: imds.fetch("events/recommendations/rebalance").await?.is_some(),
            target: imds.fetch("autoscaling/target-lifecycle-state").await?.map(|state| state.trim().to_owned()),
        })
    }

    /// Returns the reason to shut down, if there is one. A rebalance recommendation is not a reason. With Capacity
    /// Rebalancing, the group first launches a replacement and then sets the target state. Without it, shutting down
    /// would only lose a node.
    pub fn termination(&self) -> Option<Termination> {
        let is_released = self.target.as_deref() == Some("Terminated");
        self.taken_at.map(Termination::Taken).or(is_released.then_some(Termination::Released))
    }
}

/// Parses the time of an interruption notice. Assumes the standard two minutes if it cannot be parsed.
fn interruption_time(notice: &str, now: SystemTime) -> SystemTime {
    let time = serde_json::from_str::<Action>(notice).ok();
    let time = time.and_then(|action| OffsetDateTime::parse(&action.time, &Rfc3339).ok());
    time.map_or(now + Duration::from_secs(120), SystemTime::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn termination_signals_decide_whether_the_node_shuts_down() {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_505_722_920);
        let target = |state: &str| Some(state.to_owned());
        let table = [
            (None, false, None, None),
            (None, true, target("InService"), None),
            (None, false, target("InService"), None),
            (None, false, target("Standby"), None),
            (None, true, target("Terminated"), Some(Termination::Released)),
            (Some(at), false, None, Some(Termination::Taken(at))),
            // A Spot interruption takes precedence, because it has the earlier deadline.
            (Some(at), true, target("Terminated"), Some(Termination::Taken(at))),
        ];
        for (taken_at, is_at_risk, target, expected) in table {
            let signals = Signals { taken_at, is_at_risk, target };
            assert_eq!(signals.termination(), expected, "{signals:?}");
        }
    }

    #[test]
    fn spot_notice_yields_the_interruption_time() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_505_722_800);
        let json = r#"{"action": "terminate", "time": "2017-09-18T08:22:00Z"}"#;
        for (notice, seconds) in [(json, 120), (r#"{"action": "stop", "time": "soon"}"#, 120), ("", 120)] {
            assert_eq!(interruption_time(notice, now), now + Duration::from_secs(seconds), "{notice}");
        }
        assert_eq!(interruption_time(&json.replace("08:22", "08:21"), now), now + Duration::from_secs(60));
    }

    #[test]
    fn only_spot_instances_are_non_voters() {
        for (life_cycle, votes) in [("on-demand", true), ("spot", false), ("capacity-block", true), ("", true)] {
            let machine = Machine { life_cycle: life_cycle.into(), ..Machine::default() };
            assert_eq!(machine.may_vote(), votes, "{life_cycle}");
        }
    }
}
