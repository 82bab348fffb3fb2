//! Connects the node to the fleet controller (`forebay-deploy`), which monitors the instance and its Auto Scaling
//! group. Without `--imds` there is no controller, and AWS is never contacted.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::{enter::Seeds, options::ClusterConfig};
use forebay_deploy::{Figures, Node, Publisher};
use forebay_meta::state::NodeState;

use super::{FleetStatus, TroubleStatus, Watched};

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
    pub async fn begin(config: Option<&mut ClusterConfig>) -> anyhow::Result<Option<Self>> {
        let Some((config, endpoint)) = config.and_then(|config| config.imds.clone().map(|endpoint| (config, endpoint)))
        else {
            return Ok(None);
        };
        let controller = forebay_deploy::Fleet::begin(&endpoint, config.group.is_none()).await;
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
            None if !controller.is_heard() => config.may_vote = config.may_vote.or(Some(false)),
            None => {}
        }
        let publisher = |namespace| Publisher { namespace, cluster: config.name.clone() };
        let publisher = config.cloudwatch.clone().map(publisher);
        Ok(Some(Self { controller, publisher }))
    }

    /// The group's instances as seeds, with this port.
    pub fn seeds(&self, port: u16) -> Arc<dyn Seeds> {
        Arc::new(Group { controller: self.controller.clone(), port })
    }

    /// Waits for a termination notice. Returns the time left, if it is known.
    pub async fn told_to_end(&self) -> Option<Duration> {
        self.controller.told_to_end().await
    }

    /// Registers the node with the controller, just before it starts serving.
    pub fn attend_to(&self, node: Watched) {
        self.controller.attend_to(Arc::new(node), self.publisher.clone());
    }

    /// Notifies the controller that the node is draining.
    pub fn leave(&self) {
        self.controller.leave();
    }

    /// Waits until the load balancer no longer sends clients here, as far as it can be queried.
    pub async fn until_out(&self) {
        self.controller.until_out().await;
    }

    /// Notifies the group that the node has finished, if the group waits for that.
    pub async fn gone(&self) {
        self.controller.gone().await;
    }

    pub fn status(&self) -> FleetStatus {
        let view = self.controller.view();
        let (machine, place) = (view.machine.as_ref(), view.membership.as_ref());
        let trouble = |trouble: &forebay_deploy::trouble::Trouble| TroubleStatus {
            call: trouble.call.into(),
            reason: trouble.failure.reason.name().into(),
            why: trouble.failure.why.clone(),
            seconds: trouble.lasts.as_secs(),
        };
        FleetStatus {
            instance: machine.map(|machine| machine.instance.clone()).unwrap_or_default(),
            zone: machine.map(|machine| machine.zone.clone()).unwrap_or_default(),
            life_cycle: machine.map(|machine| machine.life_cycle.clone()).unwrap_or_default(),
            group: place.map(|place| place.group.clone()).unwrap_or_default(),
            state: place.map(|place| place.state.clone()).unwrap_or_default(),
            target: view.target.unwrap_or_default(),
            at_risk: view.signals.is_at_risk,
            ends: view.signals.end().is_some(),
            troubles: view.troubles.iter().map(trouble).collect(),
        }
    }
}

#[derive(Debug)]
struct Group {
    controller: Arc<forebay_deploy::Fleet>,
    port: u16,
}

#[async_trait]
impl Seeds for Group {
    async fn names(&self) -> Result<Vec<String>, String> {
        self.controller.peers(self.port).await.map_err(|failure| failure.to_string())
    }

    fn is_one_each(&self) -> bool {
        true
    }
}

impl Node for Watched {
    fn serves(&self) -> bool {
        self.health.serves() && self.server.may_change()
    }

    fn figures(&self) -> Figures {
        let metrics = &self.server.metrics;
        let cache = self.network.cache().map(|cache| cache.stats());
        let sources = self.network.sources();
        let budgets = sources.iter().map(|source| source.metered.outlook().0);
        // Only budgets with a limit can run out.
        let budgets: Vec<_> = budgets.filter(|budget| budget.baseline.is_finite()).collect();
        let least = |values: &mut dyn Iterator<Item = f64>| values.reduce(f64::min);
        let nodes = self.cluster.as_ref().and_then(|cluster| cluster.view.borrow().clone());
        let nodes = nodes.map_or(1, |view| view.nodes.values().filter(|node| node.state != NodeState::Lost).count());
        Figures {
            connections: metrics.connections.now() as f64,
            sent_bytes: metrics.sent_bytes.sum() as f64,
            hits: cache.as_ref().map_or(0.0, |cache| (cache.ram.hits + cache.nvme.hits) as f64),
            misses: cache.as_ref().map_or(0.0, |cache| cache.misses as f64),
            budget_slope: least(&mut budgets.iter().map(|budget| budget.slope)),
            budget_hours: least(&mut budgets.iter().filter_map(|budget| budget.hours_to_empty)),
            // A departing node gives up its lease, which does not mean that the quorum is lost.
            has_quorum: self.server.may_change() || self.server.leaves(),
            nodes: nodes as f64,
        }
    }
}
