//! Connects the node to the fleet controller (`forebay-deploy`), which monitors the instance and its Auto Scaling
//! group. Without `--imds` there is no controller, and AWS is never contacted.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use forebay_cluster::{join::Seeds, membership::Cluster, options::ClusterConfig};
use forebay_deploy::{MetricSample, Node, Publisher};
use forebay_meta::state::{NodeId, NodeState, Nodes};
use procfs::net::DeviceStatus;

use super::{FailingCallStatus, FleetStatus, MonitoredNode};

#[derive(Clone, Debug)]
pub struct Fleet {
    controller: Arc<forebay_deploy::Fleet>,
    publisher: Option<Publisher>,
}

impl Fleet {
    /// Starts the controller if `--imds` is given, and fills in unset configuration from the instance's metadata.
    ///
    /// # Errors
    /// Never. Only the stub for builds without `aws` fails.
    pub async fn start(config: Option<&mut ClusterConfig>) -> anyhow::Result<Option<Self>> {
        let Some((config, endpoint)) = config.and_then(|config| config.imds.clone().map(|endpoint| (config, endpoint)))
        else {
            return Ok(None);
        };
        let controller = forebay_deploy::Fleet::start(&endpoint, config.group.is_none()).await;
        match controller.machine() {
            Some(machine) => {
                config.may_vote = config.may_vote.or(Some(machine.may_vote()));
                if config.zone.is_empty() {
                    config.zone.clone_from(&machine.zone);
                }
                if config.group.is_some() {
                    config.advertise = config.advertise.or(machine.address);
                }
            }
            // The instance might be a Spot instance, so it votes only while there are too few other voters.
            None if !controller.has_imds_responded() => config.may_vote = config.may_vote.or(Some(false)),
            None => {}
        }
        let publisher = |namespace| Publisher { namespace, cluster: config.name.clone() };
        let publisher = config.cloudwatch.clone().map(publisher);
        Ok(Some(Self { controller, publisher }))
    }

    /// The group's instances as seeds, with this port.
    pub fn seeds(&self, port: u16) -> Arc<dyn Seeds> {
        Arc::new(GroupSeeds { controller: self.controller.clone(), port })
    }

    /// Waits for a termination notice. Returns the time left, if it is known.
    pub async fn until_terminating(&self) -> Option<Duration> {
        self.controller.until_terminating().await
    }

    /// Waits for a Spot interruption notice. Returns the time left.
    pub async fn until_interrupted(&self) -> Duration {
        self.controller.until_interrupted().await
    }

    /// Registers the node with the controller, just before it starts serving.
    pub fn monitor(&self, node: MonitoredNode) {
        self.controller.monitor(Arc::new(node), self.publisher.clone());
    }

    /// Notifies the controller that the node is draining.
    pub(crate) fn mark_draining(&self) {
        self.controller.mark_draining();
    }

    /// Waits until the load balancer no longer sends clients here, as far as it can be queried.
    pub(crate) async fn until_out_of_rotation(&self) {
        self.controller.until_out_of_rotation().await;
    }

    /// Notifies the group that the node has finished, if the group waits for that.
    pub async fn finish(&self) {
        self.controller.finish().await;
    }

    /// Whether this machine is an instance, or may be one whose metadata service has not answered yet.
    pub(crate) fn is_on_ec2(&self) -> bool {
        self.controller.machine().is_some() || !self.controller.has_imds_responded()
    }

    /// Makes the VPC route an address to this instance.
    pub(crate) async fn assign_address(&self, address: IpAddr) -> Result<(), String> {
        let IpAddr::V4(address) = address else { return Err("EC2 reassigns only IPv4 addresses".into()) };
        self.controller.assign_address(address).await.map_err(|failure| format!("AssignPrivateIpAddresses: {failure}"))
    }

    /// The addresses of this instance, if the instance metadata service responds.
    pub(crate) async fn addresses(&self) -> Option<Vec<IpAddr>> {
        self.controller.addresses().await.ok()
    }

    pub fn status(&self) -> FleetStatus {
        let view = self.controller.view();
        let (machine, membership) = (view.machine.as_ref(), view.membership.as_ref());
        let failing = |failing: &forebay_deploy::errors::FailingCall| FailingCallStatus {
            call: failing.call.into(),
            reason: failing.failure.reason.name().into(),
            why: failing.failure.why.clone(),
            seconds: failing.lasts.as_secs(),
        };
        FleetStatus {
            instance: machine.map(|machine| machine.instance.clone()).unwrap_or_default(),
            zone: machine.map(|machine| machine.zone.clone()).unwrap_or_default(),
            life_cycle: machine.map(|machine| machine.life_cycle.clone()).unwrap_or_default(),
            group: membership.map(|membership| membership.group.clone()).unwrap_or_default(),
            state: membership.map(|membership| membership.state.clone()).unwrap_or_default(),
            target: view.target.unwrap_or_default(),
            at_risk: view.signals.is_at_risk,
            ends: view.signals.termination().is_some(),
            troubles: view.troubles.iter().map(failing).collect(),
        }
    }
}

#[derive(Debug)]
struct GroupSeeds {
    controller: Arc<forebay_deploy::Fleet>,
    port: u16,
}

#[async_trait]
impl Seeds for GroupSeeds {
    async fn names(&self) -> Result<Vec<String>, String> {
        self.controller.peers(self.port).await.map_err(|failure| failure.to_string())
    }

    fn is_one_each(&self) -> bool {
        true
    }

    fn own_name(&self) -> Option<String> {
        Some(self.controller.own_names(self.port)?.0)
    }

    fn own_record(&self) -> Option<String> {
        Some(self.controller.own_names(self.port)?.1)
    }

    async fn not_terminated(&self, former: &[String]) -> Result<Vec<String>, String> {
        let running = self.controller.not_terminated(former, self.port).await;
        running.map_err(|failure| format!("cannot ask AWS which instances are terminated: {failure}"))
    }

    fn in_service(&self) -> Vec<String> {
        self.controller.in_service().into_iter().map(|host| format!("{host}:{}", self.port)).collect()
    }
}

/// The bytes that the busiest network interface has sent. Chunks for peers use up an instance's bandwidth just as replies
/// to clients do.
fn sent_by_interface(interfaces: &HashMap<String, DeviceStatus>) -> u64 {
    interfaces.values().filter(|it| it.name != "lo").map(|it| it.sent_bytes).max().unwrap_or(0)
}

/// The machines on which no member serves or drains. One that has joined again with an empty disk has two members.
fn broken_machines(nodes: &Nodes, is_spared: impl Fn(NodeId) -> bool) -> Vec<String> {
    let works = |id| {
        is_spared(id) || nodes.node(id).is_some_and(|it| matches!(it.state, NodeState::Serving | NodeState::Draining))
    };
    let machines = |working: bool| -> BTreeSet<&String> {
        nodes.machines().iter().filter(|(id, _)| works(**id) == working).filter_map(|(_, name)| name.as_ref()).collect()
    };
    (&machines(false) - &machines(true)).into_iter().cloned().collect()
}

impl Node for MonitoredNode {
    fn serves(&self) -> bool {
        self.health.is_serving() && self.server.may_mutate()
    }

    fn broken_peers(&self) -> Vec<String> {
        let is_leader = |cluster: &&Arc<Cluster>| self.serves() && cluster.plane.group().status().leads;
        let broken = |cluster: &Arc<Cluster>| {
            // A replacement would have the same network. That is the likely cause if several nodes are in quarantine.
            let spared = Some(cluster.quarantined()).filter(|nodes| nodes.len() > 1).unwrap_or_default();
            let is_spared = |node| spared.contains_key(&node) || cluster.is_cut_from_source(node);
            cluster.plane.read(|state| broken_machines(&state.nodes, is_spared))
        };
        self.cluster.as_ref().filter(is_leader).map(broken).unwrap_or_default()
    }

    fn figures(&self) -> MetricSample {
        let metrics = &self.server.metrics;
        let served = self.network.served();
        let sources = self.network.sources();
        let budgets = sources.iter().map(|source| source.metered.outlook().0);
        // Only budgets with a limit can run out.
        let budgets: Vec<_> = budgets.filter(|budget| budget.baseline.is_finite()).collect();
        let min = |values: &mut dyn Iterator<Item = f64>| values.reduce(f64::min);
        let nodes = self.cluster.as_ref().and_then(|cluster| cluster.view.borrow().clone());
        let nodes = nodes.map_or(1, |view| view.nodes.values().filter(|node| node.state != NodeState::Lost).count());
        let is_quarantined = self.cluster.as_ref().is_some_and(|it| it.is_quarantined());
        let interfaces = procfs::net::dev_status().unwrap_or_default();
        // The move of a store would make the group scale out again. What is not a number is not published.
        let load = |value| if self.server.is_draining() { f64::NAN } else { value };
        MetricSample {
            connections: load(metrics.connections.now() as f64),
            sent_bytes: load(metrics.sent_bytes.sum().max(sent_by_interface(&interfaces)) as f64),
            hits: (served.total() - served.source) as f64,
            misses: served.source as f64,
            budget_slope: min(&mut budgets.iter().map(|budget| budget.slope)),
            budget_hours: min(&mut budgets.iter().filter_map(|budget| budget.hours_to_empty)),
            // A departing or quarantined node has no lease, which does not mean that the quorum is lost.
            has_quorum: self.server.may_mutate() || self.server.is_draining() || is_quarantined,
            nodes: nodes as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_is_what_the_busiest_interface_sends() {
        let table = "Inter-|   Receive |  Transmit\n face |bytes packets\n    lo: 900 1 0 0 0 0 0 0 900 1 0 0 0 0 0 0\n  \
            ens5: 800 1 0 0 0 0 0 0 353 1 0 0 0 0 0 0\n  ens6: 5 1 0 0 0 0 0 0 7 1 0 0 0 0 0 0\n";
        let table: procfs::net::InterfaceDeviceStatus = procfs::FromRead::from_read(table.as_bytes()).unwrap();
        assert_eq!((sent_by_interface(&table.0), sent_by_interface(&HashMap::new())), (353, 0));
    }
}
