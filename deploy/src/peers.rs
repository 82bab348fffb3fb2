//! Derives the DNS names of a group's instances from their IDs.
//!
//! These are resource names (`i-0123.eu-central-1.compute.internal`), which the launch template must enable with
//! `hostname_type = "resource-name"` and A records. They need no permission to describe instances, and leave DNS as the
//! only source of addresses.

use crate::machine::Machine;

/// Lifecycle states of instances that have left the group.
const DEPARTED_STATES: [&str; 3] = ["Terminated", "Detached", "Terminating:Proceed"];

/// An instance as listed by its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// The instance ID (`i-…`).
    pub id: String,
    /// The lifecycle state, such as `InService`.
    pub state: String,
}

/// Returns the instance's private DNS name.
pub fn name(instance: &str, region: &str) -> String {
    // The oldest region uses a different domain.
    let domain = if region == "us-east-1" { "ec2.internal".to_owned() } else { format!("{region}.compute.internal") };
    format!("{instance}.{domain}")
}

/// Returns the seed addresses of the group's nodes, including terminating ones, which can still admit others. Returns
/// `None` if this instance is not listed: a node that trusted such an incomplete list might conclude that it is the
/// only one and bootstrap a second cluster.
pub fn seeds(instances: &[Instance], me: &Machine, port: u16) -> Option<Vec<String>> {
    instances.iter().find(|instance| instance.id == me.instance)?;
    let present = instances.iter().filter(|instance| !DEPARTED_STATES.contains(&instance.state.as_str()));
    Some(present.map(|instance| format!("{}:{port}", name(&instance.id, &me.region))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_the_resource_names_of_instances() {
        for (region, expected) in [
            ("us-east-1", "i-1.ec2.internal"),
            ("us-east-2", "i-1.us-east-2.compute.internal"),
            ("cn-north-1", "i-1.cn-north-1.compute.internal"),
            ("us-gov-west-1", "i-1.us-gov-west-1.compute.internal"),
        ] {
            assert_eq!(name("i-1", region), expected);
        }
        let instance = |id: &str, state: &str| Instance { id: id.into(), state: state.into() };
        let group = [
            instance("i-1", "InService"),
            instance("i-2", "Terminated"),
            instance("i-3", "Pending:Wait"),
            instance("i-4", "Terminating:Wait"),
        ];
        let me =
            |instance: &str| Machine { instance: instance.into(), region: "us-east-1".into(), ..Machine::default() };
        let expected = ["i-1.ec2.internal:2051", "i-3.ec2.internal:2051", "i-4.ec2.internal:2051"];
        assert_eq!(seeds(&group, &me("i-3"), 2051).expect("it is in the list"), expected);
        assert_eq!(seeds(&group, &me("i-5"), 2051), None);
        assert_eq!(seeds(&[], &me("i-5"), 2051), None);
    }
}
